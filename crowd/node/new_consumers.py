"""Warns of the stored messages that a file's new consumer skips, and that no other one gets. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.ledger.route_coverage import count_messages_no_consumer_will_get
from crowd.model.units import format_count
from crowd.node.config_edits import known_consumer_names
from crowd.node.unconsumed_routes import unconsumed_route_warnings

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger


def skipped_message_warnings(config: Configuration, ledger: Ledger) -> Iterator[str]:
    """Call before `config` is logged. `crowd.node.recreated_consumers` reports a name that returns."""
    known = known_consumer_names(ledger)
    for table in (each for each in config.consumers if each.name not in known):
        if count := count_messages_no_consumer_will_get(ledger, table):
            yield (
                f"the new consumer {table.name} skips {format_count(count, 'earlier message')} that no current "
                f"consumer gets. If it needs them, run `crowd replay {table.name} --since TIME` soon: log compaction may delete them"
            )
    yield from unconsumed_route_warnings(config, ledger)
