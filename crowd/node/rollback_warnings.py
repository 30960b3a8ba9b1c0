"""Announces a reload that returns a consumer to an earlier table. No I/O.

Such a file is not withheld, because it may be a deliberate rollback. But an outdated copy looks the same,
and undoes every edit since, and every command that the member's file has copied.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.ledger.revisions import consumer_label, digest_consumer
from crowd.node.config_edits import consumers_in_force
from crowd.node.earlier_tables import as_earlier_table, precedes_own_table, reverted_options

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.node.config_record import FileDigests


def rollback_warnings(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[str]:
    """Call before `config` is logged. Options that only set the pace are not compared."""
    node, in_force = config.node.name, consumers_in_force(ledger)
    logged = ledger.revisions.digests_of(node)
    remedy = "If that is not intended, reload the file that this one replaced"
    for table in config.consumers:
        current, own = in_force.get(table.name), logged.get(consumer_label(table.name))
        earlier = as_earlier_table(table, current, ledger, recorded)
        if current is None:
            if earlier and logged and own is None:
                yield f"{earlier}. {remedy}, and repeat `crowd consumer remove {table.name}`"
        elif own != digest_consumer(current):
            # A command's table is in no file, so only the order of the member's own tables shows a rollback.
            is_command = earlier and ledger.revisions.is_from_command(current)
            if is_command and precedes_own_table(table, node, ledger, recorded):
                yield f"{earlier}. {remedy}, and repeat that `crowd consumer apply`"
        elif earlier:
            yield f"{earlier}. {remedy}"
        elif keys := reverted_options(table, current, ledger, recorded):
            yield f"the edit of consumer {table.name} also returns {', '.join(keys)} to an earlier value, as an outdated copy would. {remedy}"
