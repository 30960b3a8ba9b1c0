"""Detects the rename of an ordered consumer that has a backlog. No I/O.

A new name is a new consumer, which starts with the next message. Its deliveries would overtake the old
one's backlog at their common destination, so `crowd.node.withheld_file` refuses the file until that is delivered.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.ledger.revisions import consumer_label
from crowd.node.consumer_warnings import destination_identity
from crowd.node.discarding_edits import end_of_old_backlog

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.loader import Configuration
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.node.config_record import FileDigests
    from crowd.node.discarding_edits import Moment

RENAME_REMEDY: Final = (
    "keep the old name until its backlog and any blocking dead letters are delivered. If their order does not matter, first run "
    "`crowd consumer apply` with the new table"
)


class RenamedConsumer(NamedTuple):
    old: str
    new: str
    position: int
    """The end of the old one's backlog; 0 if it has none."""
    letter: DeadLetterEntry | None
    """A dead letter that blocks one of its keys."""


def find_renamed_consumers(
    config: Configuration, ledger: Ledger, now: Moment
) -> Iterator[RenamedConsumer]:
    listed = {each.name for each in config.consumers}
    dropped = [
        each
        for each in ledger.non_replay_consumers()
        if each.settings.name not in listed and each.settings.order != "none"
    ]
    for table in config.consumer_settings if dropped else ():
        if table.order == "none" or ledger.consumer_id(table.name) is not None:
            continue
        for each in dropped:
            if destination_identity(each.settings) != destination_identity(table):
                continue
            end, letter = end_of_old_backlog(each, ledger, now), _blocking_letter(each, ledger)
            if end or letter:
                yield RenamedConsumer(each.settings.name, table.name, end, letter)


def _blocking_letter(consumer: Consumer, ledger: Ledger) -> DeadLetterEntry | None:
    if consumer.settings.on_dead_letter != "block":
        return None
    numbers = ledger.dead_letters.dead_letter_numbers_of(consumer.id, 0, 1)
    return ledger.dead_letters[numbers[0]] if numbers else None


def renamed_consumer_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name the edits that may be refused. A record has no destinations."""
    labels = {consumer_label(each.name) for each in config.consumers}
    for table in config.consumer_settings if previous.options.keys() - labels else ():
        if table.order != "none" and consumer_label(table.name) not in previous.tables:
            yield (
                f"if consumer {table.name} replaces an ordered one with the same destination and a backlog, "
                f"a node refuses this file; {RENAME_REMEDY}"
            )
