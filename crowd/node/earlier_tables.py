"""Recognizes a consumer's table that was in force before. No I/O.

Such a table is a rollback or an outdated copy, and its content does not show which. It applies on a member
that had the definition in force, because that member goes back (`crowd.node.rollback_warnings`). It needs a
command as confirmation in these cases:

- A command replaced the member's own table (`crowd.node.undone_commands`).
- The node is the first of a restored or recovered cluster. A rollback by restarts takes a majority, so that
  one machine with an old image changes nothing, but that node alone is a majority.
- A node starts with it, and the ledger would take it for a new table, which needs no majority.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.ledger.revisions import consumer_label, digest_consumer
from crowd.ledger.table_changes import sets_pace, unsafe_options, unsafe_selections
from crowd.model.command import COMMAND_HISTORY_SINCE
from crowd.node.config_edits import consumers_in_force, digest_options, edited_tables

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests


class EarlierTable(NamedTuple):
    """A table that `revision` last put in force. Without `options`, its consumer has been removed."""

    consumer: str
    revision: int
    options: Sequence[str]

    def __str__(self) -> str:
        undone = f"change of {', '.join(self.options)}" if self.options else "removal"
        return f"consumer {self.consumer} returns to its table of revision {self.revision}, which undoes the later {undone}"


def as_earlier_table(
    table: ConsumerDefinition,
    current: ConsumerDefinition | None,
    ledger: Ledger,
    recorded: Sequence[FileDigests],
) -> EarlierTable | None:
    """Return None if `table` was never in force, or differs from `current` only in the pace."""
    keys = [] if current is None else _changes_beyond_pace(current, table)
    if current is not None and not keys:
        return None
    number = _last_revision_with(table, ledger, recorded)
    return EarlierTable(table.name, number, keys) if number else None


def precedes_own_table(
    table: ConsumerDefinition, node: str, ledger: Ledger, recorded: Sequence[FileDigests]
) -> bool:
    """Return whether `table` was in force before the one that the member has logged."""
    own = ledger.revisions.digests_of(node).get(consumer_label(table.name))
    return 0 < _last_revision_with(table, ledger, recorded) < ledger.revisions.version_number(own)


def edits_to_earlier_tables(
    config: Configuration,
    ledger: Ledger,
    recorded: Sequence[FileDigests],
    since_logged: Sequence[FileDigests],
) -> Iterator[EarlierTable]:
    """`since_logged` are the versions of `config`, and the first shows what is edited."""
    edited, in_force = edited_tables(since_logged), consumers_in_force(ledger)
    for table in (x for x in config.consumers if consumer_label(x.name) in edited):
        if earlier := as_earlier_table(table, in_force.get(table.name), ledger, recorded):
            yield earlier


def is_unrecognized_rollback(
    table: ConsumerDefinition, node: str, ledger: Ledger, recorded: Sequence[FileDigests]
) -> bool:
    """Return whether the ledger would apply an earlier table that only one member starts with.

    It does if the pace differs. Below log format 6, it also does for a removed consumer.
    """
    revisions = ledger.revisions
    if len(ledger.members) < 2 or node not in revisions.files:
        return False
    is_known = revisions.was_in_force(table)
    if ledger.consumer_id(table.name) is not None:
        return not is_known and precedes_own_table(table, node, ledger, recorded)
    label = consumer_label(table.name)
    is_deleted = any(label not in revisions.digests_of(each) for each in revisions.files)
    return is_deleted and not (is_known and ledger.format >= COMMAND_HISTORY_SINCE)


def reverted_options(
    table: ConsumerDefinition,
    current: ConsumerDefinition,
    ledger: Ledger,
    recorded: Sequence[FileDigests],
) -> list[str]:
    """Return the options that an edit of others also returns to a value of this node's earlier files."""
    label = consumer_label(table.name)
    in_force, after = digest_options(current), digest_options(table)
    changed = _changes_beyond_pace(current, table)
    logged = (x for x in recorded if x.file_hash in ledger.revisions.history and label in x.options)
    for options in (each.options[label] for each in logged):
        differing = [x for x in changed if options.get(x) != in_force.get(x)]
        if differing and all(options.get(x) == after.get(x) for x in differing):
            return differing
    return []


def _changes_beyond_pace(current: ConsumerDefinition, table: ConsumerDefinition) -> list[str]:
    selections = unsafe_selections(current, table) | unsafe_selections(table, current)
    return sorted(x for x in {*unsafe_options(current, table), *selections} if not sets_pace(x))


def _last_revision_with(
    table: ConsumerDefinition, ledger: Ledger, recorded: Sequence[FileDigests]
) -> int:
    """Return 0 if none had the table. Only this node's own files show one that differs in the pace."""
    history, options = ledger.revisions.history, _without_pace(digest_options(table))
    similar = (
        history[each.file_hash].number
        for each in recorded
        if each.file_hash in history
        and _without_pace(each.options.get(consumer_label(table.name), {})) == options
    )
    return ledger.revisions.version_number(digest_consumer(table)) or max(similar, default=0)


def _without_pace(options: Mapping[str, bytes]) -> dict[str, bytes]:
    return {key: digest for key, digest in options.items() if not sets_pace(key)}
