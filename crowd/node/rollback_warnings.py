"""Announces a reload that returns a consumer to an earlier table. No I/O.

Such a file is not withheld, because it may be a deliberate rollback. But an outdated copy looks the same,
and undoes every edit and command since.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.ledger.revisions import consumer_label, digest_consumer
from crowd.ledger.table_changes import unsafe_options, unsafe_selections
from crowd.node.config_edits import consumers_in_force

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger


def rollback_warnings(config: Configuration, ledger: Ledger) -> Iterator[str]:
    """Call before `config` is logged. Options that only set the pace get no warning."""
    revisions, in_force = ledger.revisions, consumers_in_force(ledger)
    logged = revisions.digests_of(config.node.name)
    for table in config.consumers:
        current = in_force.get(table.name, table)
        if current == table or logged.get(consumer_label(table.name)) != digest_consumer(current):
            continue
        keys = {*unsafe_options(current, table), *unsafe_selections(current, table)}
        keys |= unsafe_selections(table, current)
        if keys and (number := revisions.version_number(digest_consumer(table))):
            yield (
                f"consumer {table.name} returns to its table of revision {number}, which undoes the later change of "
                f"{', '.join(sorted(keys))}. If this file is outdated, reload the current one now"
            )
