"""`crowd journal`: print a stopped node's log as text."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from crowd.cli.terminal import ExitStatus, print_line
from crowd.storage.journal import dump_journal

if TYPE_CHECKING:
    import argparse

    from crowd.cli.arguments import CommandParser


def add_arguments(command: CommandParser) -> None:
    command.set_help_text("Print a stopped node's log as text.", "crowd journal crowd-data")
    command.add_argument("directory", metavar="DIR", help="the node's data directory")
    command.add_json_option("one JSON object per line")
    command.set_defaults(run=run_journal)


def run_journal(options: argparse.Namespace) -> ExitStatus:
    for line in dump_journal(options.directory):
        if options.json:
            is_last = line.startswith(("good", "damaged"))
            fields = {"words": line} | ({"good": line.startswith("good")} if is_last else {})
            print_line(msgspec.json.encode(fields).decode())
        else:
            print_line(line)
    return 0
