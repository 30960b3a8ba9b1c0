"""Asks before a command that normally delivers messages hands them to ``void:``.

Only a terminal gets the prompt, so that scripts keep working. They get a warning.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from crowd.cli.consumer_queries import count_redeliveries
from crowd.cli.terminal import is_interactive, print_error, print_line, require_confirmation
from crowd.model.units import format_count
lazy from crowd.config.destinations import VOID, destination_of

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterable, Iterator

    from crowd.cli.admin_client import JsonObject


def may_prompt(options: argparse.Namespace) -> bool:
    return not (options.yes or options.json) and is_interactive()


def void_consumers(consumers: Iterable[JsonObject]) -> list[JsonObject]:
    return [each for each in consumers if destination_of(each["url"]) is VOID]


def confirm_discard(name: str, messages: str) -> None:
    """Raise CrowdError unless the user agrees."""
    print_line(
        f"{name} would discard {messages}, because its `url` is `void:`. If it needs them, first apply its destination"
    )
    require_confirmation("Discard them? Type yes: ")


@contextmanager
def resuming(name: str, consumers: Iterable[JsonObject], *, prompts: bool) -> Iterator[None]:
    """Guard the resumption of a replay, or of a consumer and its replays. `consumers` are from before it."""
    paused = (x for x in consumers if name in {x["name"], x.get("replay_of")} and x["paused"])
    count = sum(each["backlog"] + count_redeliveries(each) for each in void_consumers(paused))
    messages = format_count(count, "pending message")
    if count and prompts:
        confirm_discard(name, messages)
    yield
    if count:
        print_error(
            f"warning: {name} now discards {messages}, because its `url` is `void:`. "
            "If it needs them, apply its destination, and run `crowd replay` while they are in the log"
        )
