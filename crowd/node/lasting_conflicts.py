"""Keeps a member's conflict (`crowd.ledger.conflicts`) for as long as its cause. No I/O.

Log format 5 ends a conflict at any command or filter edit, because the ledger has only a digest of
the member's table. The member has the table, so it continues to respond 503:

    1. The filter in force passes "a". Member c starts on a new disk with a table for "a" and "b".
    2. Another member adds "x" to the filter. That does not decide what happens to "b".
    3. c serves again once the filter passes "b", the consumer is removed, or c loads another table.

Invariant: an edit overrides only a table that this disk has served for the same consumer. One that
is removed and created again is another consumer.

After a restore, the definition itself may be outdated. So a table is then also in conflict if that
definition would send its messages elsewhere, or delete them earlier.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.ledger.conflicts import drops_promised_messages
from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import diverts_or_deletes_messages
from crowd.node.config_edits import consumers_in_force, digest_table

if TYPE_CHECKING:
    from crowd.config.loader import Configuration
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import Conflicts


def find_conflicts(config: Configuration, ledger: Ledger, earlier: Conflicts | None) -> Conflicts:
    """Judge each table of a logged file. `earlier` is None if an older release served it."""
    in_force, node, found = consumers_in_force(ledger), config.node.name, {}
    for table in config.consumers:
        digest, consumer = digest_table(table), ledger.consumer_id(table.name) or 0
        current, is_conflict = (
            in_force.get(table.name, table),
            ledger.conflicts.has(node, table.name),
        )
        if earlier is not None and current != table:
            was_conflict, judged_for = earlier.get(digest, (False, None))
            if was_conflict:
                is_conflict |= _continues(table, current, ledger)
            elif judged_for != consumer:
                is_conflict |= _begins(table, current, ledger)
        found[digest] = is_conflict, int(consumer)
    return found


def _continues(table: ConsumerDefinition, current: ConsumerDefinition, ledger: Ledger) -> bool:
    return drops_promised_messages(table, current) or _is_diverted_by_restore(
        table, current, ledger
    )


def _begins(table: ConsumerDefinition, current: ConsumerDefinition, ledger: Ledger) -> bool:
    revisions = ledger.revisions
    if consumer_label(table.name) not in revisions.applied_labels:
        return not revisions.files_with(current) and _is_diverted_by_restore(table, current, ledger)
    # A command decides nothing about a table that never applied.
    is_decided = ledger.conflicts.is_overridden(table) and revisions.was_in_force(table)
    return drops_promised_messages(table, current) and not is_decided


def _is_diverted_by_restore(
    table: ConsumerDefinition, current: ConsumerDefinition, ledger: Ledger
) -> bool:
    is_restored = bool(ledger.ids.origins and ledger.revisions.files)
    is_decided = ledger.conflicts.is_overridden(table)
    return is_restored and not is_decided and diverts_or_deletes_messages(table, current)


def routes_in_conflict(config: Configuration, conflicts: Conflicts | None) -> set[str]:
    stored, paths = {each.path for each in config.routes}, set[str]()
    refused = {digest for digest, (is_conflict, _) in (conflicts or {}).items() if is_conflict}
    for table in config.consumers if refused else ():
        if digest_table(table) in refused:
            paths |= stored.intersection(table.routes or stored)
    return paths
