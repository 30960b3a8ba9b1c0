"""Warns of a table that can discard accepted messages, or parts of them. No I/O.

Such an edit is not refused, because it is often meant for the backlog, as when a consumer rejects a field.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import discarding_options, may_discard, unsafe_among
from crowd.node.config_edits import digest_tables

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.config.loader import Configuration
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests


def discarding_edit_warnings(
    old: Iterable[ConsumerDefinition], new: Iterable[ConsumerDefinition]
) -> Iterator[str]:
    previous = {each.name: each for each in old}
    for table in new:
        if keys := discarding_options(previous.get(table.name, table), table):
            yield discard_warning(table.name, keys)


def discard_warning(name: str, keys: Iterable[str]) -> str:
    return (
        f"consumer {name} can lose messages or parts of them by the change of {', '.join(keys)}, "
        "which applies to every member's messages, the backlog and the dead letters. If that is not "
        f"intended, undo it, and run `crowd replay {name}` for the messages that are still in the log"
    )


def discarding_edit_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name the edits that may get that warning. Digests do not show in which direction a value changes."""
    own = digest_tables(config)
    for table in config.consumer_settings:
        if before := previous.options.get(label := consumer_label(table.name)):
            changed = unsafe_among(dict(before.items() ^ own.options[label].items()), table)
            if keys := ", ".join(filter(may_discard, changed)):
                yield (
                    f"this file changes {keys} of consumer {table.name}, also for its backlog, its dead letters and "
                    "the other members' messages. If that could discard them or their fields, deliver them first, or add a new consumer instead"
                )
