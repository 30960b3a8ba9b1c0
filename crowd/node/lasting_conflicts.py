"""Keeps a member's conflict (`crowd.ledger.conflicts`) for as long as its cause. No I/O.

Log format 5 ends a conflict at any command or filter edit, because the ledger has only a digest of
the member's table. The member has the table, so it continues to respond 503:

    1. The filter in force passes "a". Member c starts on a new disk with a table for "a" and "b".
    2. Another member adds "x" to the filter. That does not decide what happens to "b".
    3. c serves again once the filter passes "b", the consumer is removed, or c loads another table.

Invariant: an edit overrides only a table that this disk has served for the same consumer. One that
is removed and created again is another consumer.

On a new disk, after a restore or on an outdated member, a table that does not apply may be newer than the
definition. So each of its terms (`crowd.node.table_terms`) that this disk has not served before is in
conflict too, until the definition keeps it or a command names the consumer. A table that another member's
file has superseded is exempt, so that a rollback by restarts can reach a majority. On a new disk it is not,
because new disks never complete a rollback.

If the definition discards what a table would keep, two more tables are in conflict: an earlier one that is
loaded again, which may begin a rollback, and any table once the definition is from no current file or command.

A command from before a restore or recovery overrides nothing, even on a disk that has served under it
(`crowd.ledger.command_history`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.ledger.conflicts import drops_promised_messages, undelivered_paths
from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import discarding_options
from crowd.node.config_edits import consumers_in_force, digest_table
from crowd.node.lost_edits import is_lost_edit
from crowd.node.table_terms import paths_by_broken_term

if TYPE_CHECKING:
    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import Conflicts


def find_conflicts(
    config: Configuration,
    ledger: Ledger,
    earlier: Conflicts | None,
    *,
    is_logged: bool,
    is_new_disk: bool,
) -> tuple[Conflicts, set[str]]:
    """Judge a file's tables and terms; return the results, and the paths to refuse.

    `earlier` are the last results for a logged file, or None if an older release served it.
    """
    in_force, stored = consumers_in_force(ledger), {each.path for each in config.routes}
    found, refused = {}, set[str]()
    for table in config.consumers:
        digest, consumer = digest_table(table), int(ledger.consumer_id(table.name) or 0)
        current = in_force.get(table.name, table)
        is_conflict, judged_for = (earlier or {}).get(digest, (False, None))
        if is_logged:
            is_new = earlier is not None and judged_for != consumer
            is_binding = is_conflict or (is_new and _is_undecided(table, ledger))
            is_conflict = ledger.conflicts.has(config.node.name, table.name) or (
                is_binding and drops_promised_messages(table, current)
            )
        found[digest] = is_conflict, consumer
        if is_conflict:
            refused |= table.subscribed_among(stored)
        if ledger.conflicts.is_unconfirmed(table.name):
            refused |= undelivered_paths(table, in_force.get(table.name), stored)
        for term, paths in paths_by_broken_term(table, current, stored).items():
            is_conflict = bool(paths) and _is_binding_term(
                term, table, current, ledger, earlier, is_new_disk=is_new_disk
            )
            found[term] = is_conflict, consumer
            refused.update(paths if is_conflict else ())
    return found, refused


def _is_undecided(table: ConsumerDefinition, ledger: Ledger) -> bool:
    revisions = ledger.revisions
    # A command decides nothing about a table that never applied.
    is_decided = ledger.conflicts.is_overridden(table) and revisions.was_in_force(table)
    return consumer_label(table.name) in revisions.applied_labels and not is_decided


def _is_binding_term(
    term: bytes,
    table: ConsumerDefinition,
    current: ConsumerDefinition,
    ledger: Ledger,
    earlier: Conflicts | None,
    *,
    is_new_disk: bool,
) -> bool:
    revisions = ledger.revisions
    if ledger.conflicts.is_unconfirmed(table.name):
        return True
    if earlier is None or not revisions.files or ledger.conflicts.is_overridden(table):
        return False
    is_discarding = bool(discarding_options(table, current))
    if is_discarding and is_lost_edit(table, current, ledger):
        return True
    if term in earlier:
        was_conflict, _ = earlier[term]
        return was_conflict
    is_superseded = revisions.was_in_force(table) and revisions.files_with(current)
    return not is_superseded or is_discarding or is_new_disk
