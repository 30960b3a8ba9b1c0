"""`crowd journal`: print a stopped node's log as text."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.tools.arguments import add_json, explain

if TYPE_CHECKING:
    import argparse


def add_arguments(command: argparse.ArgumentParser) -> None:
    """Add the arguments of `crowd journal`."""
    explain(command, "Print a stopped node's log as text.", "crowd journal crowd-data")
    command.add_argument("directory", metavar="DIR", help="the node's directory")
    add_json(command, "one JSON object a line")
    command.set_defaults(run=_run)


def _run(options: argparse.Namespace) -> int:
    import msgspec

    from crowd.storage.journal import describe
    from crowd.tools.terminal import say

    for line in describe(options.directory):
        if options.json:
            is_last = line.startswith(("good", "damaged"))
            facts = {"words": line} | ({"good": line.startswith("good")} if is_last else {})
            say(msgspec.json.encode(facts).decode())
        else:
            say(line)
    return 0
