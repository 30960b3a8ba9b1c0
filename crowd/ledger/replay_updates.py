"""Passes a consumer's changes on to its running replays.

Starting a replay confirms the filter and destination of that time. On the routes that the consumer
restricts (`crowd.ledger.former_filters`, `crowd.ledger.diverted_routes`), it confirms no later ones.

These rules are part of the log format.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.replays import inherit_consumer_settings
from crowd.ledger.diverted_routes import adds_destination
from crowd.ledger.filter_history import NO_FILTER, FilterText, changes_filter

if TYPE_CHECKING:
    from crowd.ledger.consumers import Consumer


def follow_consumer(replay: Consumer, consumer: Consumer, log_format: int) -> None:
    """Update `replay`. The consumer's own restrictions must be up to date."""
    old, lost = replay.definition, consumer.former_filters.routes
    new = inherit_consumer_settings(old, consumer.definition)
    replay.set_former_filter(~lost, NO_FILTER)
    replay.taken_routes = consumer.taken_routes
    replay.diverted_routes &= consumer.diverted_routes | consumer.taken_routes
    if new == old:
        return
    if changes_filter(old, new):
        replay.set_former_filter(lost & ~replay.former_filters.routes, FilterText.of(old))
    if adds_destination(old, new):
        replay.diverted_routes |= consumer.diverted_routes
    replay.redefine(new, log_format)
