"""`crowd completion`: shell completion for commands, options and names."""

from __future__ import annotations

from typing import TYPE_CHECKING

import argcomplete

from crowd.cli.terminal import ExitStatus, print_line

if TYPE_CHECKING:
    import argparse

    from crowd.cli.arguments import CommandParser


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Print a shell completion script for commands, options, and consumer and member names.",
        'eval "$(crowd completion bash)"         # in ~/.bashrc',
        'eval "$(crowd completion zsh)"          # in ~/.zshrc, after compinit',
        "crowd completion fish | source          # in ~/.config/fish/config.fish",
    )
    command.add_argument("shell", choices=("bash", "zsh", "fish"))
    command.set_defaults(run=run_completion)


def run_completion(options: argparse.Namespace) -> ExitStatus:
    print_line(argcomplete.shellcode(["crowd"], shell=options.shell))
    return 0


def print_shell_completions(parser: argparse.ArgumentParser) -> None:
    argcomplete.autocomplete(parser, always_complete_options=False)
