"""Detects an edit of a table that would also undo an operator's command. No I/O.

    1. `crowd consumer apply` raises ``dead_letter.max_age``. The files keep the lower value.
    2. An operator edits ``timeout`` in the files. The whole table would delete dead letters.

Invariant: only an edit of the same option replaces a command's value, if that is unsafe. An
edit of a collection does not, because it may only add to the file's outdated items.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import unsafe_options, unsafe_selections
from crowd.node.config_edits import digest_options, digest_table, edited_tables

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests

_COLLECTIONS: Final = {"routes", "filter", "exclude", "headers", "forward_headers"}


def tables_that_undo(
    commanded: Mapping[str, ConsumerDefinition],
    tables: Iterable[ConsumerDefinition],
    since_baseline: Sequence[FileDigests],
) -> set[str]:
    """Return the labels of the edited `tables` that kept an unsafe difference from `commanded`."""
    baseline, edited, labels = since_baseline[0], edited_tables(since_baseline), set()
    for table in tables:
        current, label = commanded.get(table.name, table), consumer_label(table.name)
        if label not in edited or baseline.tables.get(label) in {None, digest_table(current)}:
            continue
        after = digest_options(table)
        before = baseline.options.get(label, after)  # the record of an older release shows no edit
        keys = *unsafe_options(current, table), *unsafe_selections(current, table)
        missed = [key for key in keys if before.get(key) != digest_options(current).get(key)]
        if any(key in _COLLECTIONS or before.get(key) == after.get(key) for key in missed):
            labels.add(label)
    return labels
