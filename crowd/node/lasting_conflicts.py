"""Keeps a member's conflict (`crowd.ledger.conflicts`) for as long as its cause. No I/O.

Log format 5 ends a conflict at any command or filter edit, because the ledger has only a digest of
the member's table. The member has the table, so it continues to respond 503:

    1. The filter in force passes "a". Member c starts on a new disk with a table for "a" and "b".
    2. Another member adds "x" to the filter. That does not decide what happens to "b".
    3. c serves again once the filter passes "b", the consumer is removed, or c loads another table.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.ledger.conflicts import drops_promised_messages
from crowd.ledger.revisions import consumer_label
from crowd.node.config_edits import consumers_in_force, digest_table

if TYPE_CHECKING:
    from crowd.config.loader import Configuration
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import Conflicts


def find_conflicts(config: Configuration, ledger: Ledger, earlier: Conflicts | None) -> Conflicts:
    """Judge each table of a logged file. `earlier` is None if an older release served it."""
    in_force, revisions = consumers_in_force(ledger), ledger.revisions

    def is_in_conflict(table: ConsumerDefinition) -> bool:
        if ledger.conflicts.has(config.node.name, table.name):
            return True
        if earlier is None or not drops_promised_messages(table, in_force.get(table.name, table)):
            return False
        # A new disk has no earlier result. But nobody can have narrowed a table that never applied.
        has_history = consumer_label(table.name) in revisions.applied_labels
        return earlier.get(digest_table(table), has_history and not revisions.was_in_force(table))

    return {digest_table(each): is_in_conflict(each) for each in config.consumers}


def routes_in_conflict(config: Configuration, conflicts: Conflicts | None) -> set[str]:
    stored, paths = {each.path for each in config.routes}, set[str]()
    for table in config.consumers:
        if conflicts and conflicts.get(digest_table(table)):
            paths |= stored.intersection(table.routes or stored)
    return paths
