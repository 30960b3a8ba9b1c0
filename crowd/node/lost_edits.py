"""Limits the rollback that follows the loss of the only member with a narrower filter. No I/O.

The ledger then applies the other members' whole table, although nobody has edited it:

    1. `crowd consumer apply` corrects the URL. The files of a and b keep the old one.
    2. c gets the corrected table, and a filter. Then c is removed, or loses its disk.
    3. The table of a and b would undo the filter, and the correction too.

Invariant: that rollback undoes no command, and discards no backlog. From log format 6 on, the ledger
omits a table that a command replaced. In the other cases, no node logs such a file. The members respond 503
once no logged file has the filter (`crowd.node.foreign_selections`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.codec import decode_consumer
from crowd.ledger.filter_history import may_exclude_more
from crowd.ledger.table_changes import (
    discards_at_delivery,
    options_discarding_backlog,
    unsafe_options,
)
from crowd.model.command import COMMAND_HISTORY_SINCE
from crowd.node.config_edits import consumers_in_force

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition


def is_lost_edit(table: ConsumerDefinition, current: ConsumerDefinition, ledger: Ledger) -> bool:
    """Return whether `current` was lost with its member or disk, so that nobody is rolling it out."""
    revisions = ledger.revisions
    is_decided = revisions.is_from_command(current) or ledger.conflicts.is_overridden(table)
    return bool(revisions.files) and not (is_decided or revisions.files_with(current))


def unsafe_rollbacks(tables: Iterable[ConsumerDefinition], ledger: Ledger) -> list[str]:
    """Return the names of the `tables` that have a wider filter, but must not apply without an edit."""
    in_force = consumers_in_force(ledger)
    pairs = ((in_force.get(each.name, each), each) for each in tables)
    return [
        table.name
        for current, table in pairs
        if may_exclude_more(table, current)
        and (
            _may_undo_command(current, table, ledger)
            or discards_at_delivery(options_discarding_backlog(current, table, is_rollback=True))
        )
    ]


def _may_undo_command(
    current: ConsumerDefinition, table: ConsumerDefinition, ledger: Ledger
) -> bool:
    if ledger.format >= COMMAND_HISTORY_SINCE:
        return ledger.revisions.is_replaced_by_command(table)
    # Any difference may be a command's. One within `filter` must pass, because it is the reason for the rollback.
    old, new = decode_consumer(current), decode_consumer(table)
    return ({*old.routes}, old.exclude) != ({*new.routes}, new.exclude) or bool(
        {*unsafe_options(current, table)} - {"dead_letter.max_age"}
    )


def lost_edit_cause(name: str) -> str:
    return (
        f"the filter of consumer {name} is from a lost member, but the file's table cannot replace it: "
        "that could also undo a command, or discard messages"
    )


def lost_edit_remedy(name: str) -> str:
    return f"take the table from `crowd consumer show {name}`, correct its filter, and run `crowd consumer apply` with it and any other consumer that has a lost filter. Then copy it into every file"
