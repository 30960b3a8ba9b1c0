"""Announces a reload that returns a consumer to an earlier table. No I/O.

Such a file is not withheld, because it may be a deliberate rollback. But an outdated copy looks the same,
and undoes every edit and command since.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.ledger.revisions import consumer_label, digest_consumer
from crowd.ledger.table_changes import sets_pace, unsafe_options, unsafe_selections
from crowd.node.config_edits import consumers_in_force, digest_options

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests


def rollback_warnings(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[str]:
    """Call before `config` is logged. Options that only set the pace are not compared."""
    logged, in_force = ledger.revisions.digests_of(config.node.name), consumers_in_force(ledger)
    for table in config.consumers:
        current = in_force.get(table.name, table)
        own, number_of = logged.get(consumer_label(table.name)), ledger.revisions.version_number
        has_current = own == digest_consumer(current)
        # A command's table is in no file, so only the order of the member's own tables shows a rollback.
        undoes_command = not has_current and ledger.revisions.is_from_command(current)
        goes_back = 0 < number_of(digest_consumer(table)) < number_of(own)
        if current == table or not (has_current or (undoes_command and goes_back)):
            continue
        changed = {*unsafe_options(current, table), *unsafe_selections(current, table)}
        keys = sorted(x for x in changed | unsafe_selections(table, current) if not sets_pace(x))
        if keys and (number := _earlier_revision(table, ledger, recorded)):
            yield (
                f"consumer {table.name} returns to its table of revision {number}, which undoes the later change of "
                f"{', '.join(keys)}. If that is not intended, reload the file that this one replaced"
                + (", and repeat that `crowd consumer apply`" if undoes_command else "")
            )


def _earlier_revision(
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
