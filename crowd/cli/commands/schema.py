"""`crowd schema`: print the JSON Schema of the configuration file."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from crowd.cli.terminal import ExitStatus, print_line
from crowd.config.file_schema import file_schema

if TYPE_CHECKING:
    import argparse

    from crowd.cli.arguments import CommandParser


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Print a JSON Schema of the configuration file, for completion and validation in editors.",
        "crowd schema > crowd.schema.json",
    )
    command.set_defaults(run=run_schema)


def run_schema(_: argparse.Namespace) -> ExitStatus:
    print_line(json.dumps(file_schema(), indent=2))
    return 0
