"""Warns of a table that can discard accepted messages, or parts of them. No I/O.

Such an edit is not refused, because it is often meant for the backlog, as when a consumer rejects a field.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.ledger.table_changes import discarding_options

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.model.definition import ConsumerDefinition


def discarding_edit_warnings(
    old: Iterable[ConsumerDefinition], new: Iterable[ConsumerDefinition]
) -> Iterator[str]:
    previous = {each.name: each for each in old}
    for table in new:
        if keys := discarding_options(previous.get(table.name, table), table):
            yield (
                f"consumer {table.name} can lose messages or parts of them by the change of {', '.join(keys)}, "
                "which applies to every member's messages, the backlog and the dead letters. If that is not "
                f"intended, undo it, and run `crowd replay {table.name}` for the messages that are still in the log"
            )
