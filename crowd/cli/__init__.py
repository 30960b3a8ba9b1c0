"""Entry point of the `crowd` command.

Exit status: 0 on success, 1 on failure, 2 for invalid arguments, 130 after Ctrl-C. Each command is
one module in ``commands`` or ``dev``; the other modules here are shared between commands.
"""

from __future__ import annotations

import os
import sys
from difflib import get_close_matches
from importlib import import_module
from typing import TYPE_CHECKING, Final

from crowd import __version__
from crowd.cli.arguments import CommandParser
from crowd.cli.terminal import print_error
from crowd.model.errors import ConfigurationError, CrowdError, UsageError

if TYPE_CHECKING:
    from collections.abc import Sequence

COMMANDS: Final = {
    "init": "generate configuration files and certificates",
    "check": "validate configuration files",
    "test": "show what a configuration would do with a request",
    "run": "run a node in the foreground",
    "reload": "reload a local node's configuration",
    "schema": "print the JSON Schema of configuration files",
    "key": "generate an API key for a producer",
    "status": "show the status of the cluster",
    "member": "list, add or remove cluster members",
    "format": "upgrade the log format",
    "consumer": "list, configure, pause or remove consumers",
    "why": "explain why a message has not been delivered",
    "find": "search messages by content and delivery state",
    "rejected": "list recently rejected requests",
    "erase": "permanently erase the content of messages",
    "replay": "redeliver the messages of a time range",
    "dlq": "list, replay or purge dead letters",
    "backup": "take a full or incremental backup",
    "restore": "create a new cluster from a backup",
    "recover": "recover from a permanent loss of quorum",
    "journal": "print a stopped node's log as text",
    "repair": "repair a stopped node's corrupt data",
    "sink": "run a test consumer that records requests",
    "load": "generate HTTP load and measure latency",
    "completion": "generate a shell completion script",
}
"""Each command's summary for `crowd --help`. ``crowd.cli.commands`` explains how to add one."""

_DEV_COMMANDS: Final = frozenset({"sink", "load"})

RENAMED_COMMANDS: Final = {
    "dead": "dlq",
    "dlq orders": "dlq jobs",
    "consumer waiting": "consumer pending",
}
"""Old commands, which keep working, and their names in `--help`. Applied in this order."""

_ADVICE_FOR_USUAL_COMMANDS: Final = {
    **dict.fromkeys(("validate", "configtest", "lint"), "did you mean `crowd check FILE`?"),
    **dict.fromkeys(("start", "serve", "server"), "did you mean `crowd run`?"),
    "version": "did you mean `crowd --version`?",
    "stop": "to stop a node, send it SIGTERM: `kill PID`",
}
"""Commands of Caddy, nginx and similar programs, and how to do the same with crowd."""

_SIMILARITY_MIN: Final = 0.75
"""Accepts a typo in a command of four letters, but few unrelated words."""

EXIT_INTERRUPTED: Final = 130
"""The shell's conventional exit status after SIGINT."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command; return the exit status."""
    if arguments is None and "_ARGCOMPLETE" in os.environ:
        _handle_shell_completion()
    argv = _with_new_command_names(sys.argv[1:] if arguments is None else arguments)
    command = _first_positional_argument(argv)
    parser = build_parser(command)
    if argv[:1] == [command] and command not in COMMANDS:
        parser.error(f"unknown command {command!r}; {_advice_for_unknown_command(command)}")
    options = parser.parse_args(argv)
    try:
        status: int = options.run(options)
    except (UsageError, ValueError) as error:  # invalid argument
        print_error(str(error))
        return 2
    except ConfigurationError as error:
        for problem in error.problems:
            print_error(problem)
        return 1
    except BrokenPipeError:
        # The reader closed the pipe (`| head`). Redirect stdout so that the flush at exit succeeds.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except (CrowdError, OSError) as error:
        print_error(str(error))
        return 1
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    return status


def build_parser(only_command: str | None = None) -> CommandParser:
    """Return the argument parser. With `only_command`, no other command's module is imported."""
    parser = CommandParser(
        prog="crowd",
        description="Set up, run and operate a crowd cluster.",
        epilog="Run `crowd COMMAND --help` for options and examples.",
    )
    parser.add_argument("--version", action="version", version=f"crowd {__version__}")
    commands = parser.add_subparsers(title="commands", required=True, metavar="COMMAND")
    for name, summary in COMMANDS.items():
        command = commands.add_parser(name, help=summary)
        if only_command in {None, name}:
            package = "dev" if name in _DEV_COMMANDS else "commands"
            import_module(f"crowd.cli.{package}.{name}").add_arguments(command)
    return parser


def _advice_for_unknown_command(command: str) -> str:
    advice = {name: f"did you mean `crowd {name}`?" for name in COMMANDS}
    advice |= _ADVICE_FOR_USUAL_COMMANDS
    matches = get_close_matches(command.lower(), advice, 1, _SIMILARITY_MIN)
    return advice[matches[0]] if matches else "`crowd --help` lists the commands"


def _with_new_command_names(arguments: Sequence[str]) -> list[str]:
    words = list(arguments)
    for old, new in RENAMED_COMMANDS.items():
        length = len(old.split())
        if words[:length] == old.split():
            words[:length] = new.split()
    return words


def _first_positional_argument(arguments: Sequence[str]) -> str:
    return next((argument for argument in arguments if not argument.startswith("-")), "")


def _handle_shell_completion() -> None:
    line = os.environ.get("COMP_LINE", "")
    program, *words = line.split(" ")
    if len(words) > 1 and os.environ.get("COMP_POINT") == str(len(line)):
        line = " ".join([program, *_with_new_command_names(words[:-1]), words[-1]])
        os.environ.update(COMP_LINE=line, COMP_POINT=str(len(line)))
    command = _first_positional_argument(line.split()[1:])
    import_module("crowd.cli.commands.completion").print_shell_completions(build_parser(command))
