"""`crowd check`: validate configuration files and print their effective settings."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import msgspec

from crowd.cli.node_configs import print_config_warnings
from crowd.cli.terminal import ExitStatus, SeverityColor, colorize, print_error, print_line
from crowd.config.loader import load_with_defaults_and_warnings
from crowd.config.table_reader import REQUIRED
from crowd.model.errors import ConfigurationError

if TYPE_CHECKING:
    import argparse

    from crowd.cli.arguments import CommandParser


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Validate configuration files and print their effective settings, including defaults.",
        "crowd check /etc/crowd/node.toml",
    )
    command.add_argument("files", metavar="FILE", nargs="+")
    command.add_json_option("one JSON object per file")
    command.set_defaults(run=run_check)


def run_check(options: argparse.Namespace) -> ExitStatus:
    all_problems: list[str] = []
    for file in options.files:
        problems: tuple[str, ...] = ()
        try:
            configuration, settings, warnings = load_with_defaults_and_warnings(file)
        except ConfigurationError as error:
            configuration, settings, warnings, problems = None, (), (), error.problems
        all_problems += problems
        if options.json:
            result = {
                "file": file,
                "good": not problems,
                "problems": problems,
                "warnings": warnings,
            }
            shown = [
                msgspec.structs.replace(each, default=None) if each.default is REQUIRED else each
                for each in settings
            ]
            print_line(msgspec.json.encode(result | {"settings": shown}).decode())
        elif not problems:
            print_line(f"{file}: {colorize('valid', SeverityColor.GOOD)}")
            for setting in settings:
                default = "  (default)" if setting.is_default else ""
                print_line(f"  {setting.key} = {setting.value}{default}")
        for warning in warnings:
            print_error(f"WARNING: {file}: {warning}")  # only errors start with the file name
        if configuration is not None:
            print_config_warnings(configuration, f"{file} (checked in isolation): ")
    if not options.json:
        for problem in all_problems:
            print_error(colorize(problem, SeverityColor.BAD, sys.stderr))
    return 1 if all_problems else 0
