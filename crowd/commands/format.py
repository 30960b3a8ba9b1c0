"""`crowd format`: upgrade the log format, which rules out a downgrade."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.tools.arguments import (
    add_node_options,
    add_verb,
    add_verbs,
    add_wait,
    add_yes,
    explain,
    ports_of,
    wait_of,
)
from crowd.tools.terminal import confirmed, print_error

if TYPE_CHECKING:
    import argparse


def add_arguments(command: argparse.ArgumentParser) -> None:
    """Add the arguments of `crowd format`."""
    explain(command, "Give up the way back to the version before.", "crowd format raise")
    raising = add_verb(
        add_verbs(command), "raise", "let the log use its newest format, which ends the way back to the version before", _raise,
        "crowd format raise --yes",
    )  # fmt: skip
    add_yes(raising)
    add_wait(raising)
    add_node_options(raising)


def _raise(options: argparse.Namespace) -> int:
    from crowd.tools.format import raise_format

    wait = wait_of(options)
    if not options.yes:
        wait.tell("no node can go back to the version before once the log has the newest format")
        if not confirmed("Raise it? Type yes: "):
            print_error("nothing was changed")
            return 1
    raise_format(ports_of(options), wait)
    return 0
