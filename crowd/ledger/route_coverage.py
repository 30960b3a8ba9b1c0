"""Queries for routes and stored messages that no consumer receives."""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Final

from crowd.ledger.consumers import ALL_ROUTES
from crowd.model.message import Position

if TYPE_CHECKING:
    from collections.abc import Container, Iterable

    from crowd.ledger.consumers import Consumer
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.definition import ConsumerDefinition, RouteDefinition
    from crowd.model.subscriber import Subscriber

RECENT_US: Final = 3600 * 1_000_000
"""Log time for which unconsumed messages are reported after their route leaves the configuration.
On a quiet cluster the warning lasts longer.
"""


def routes_with_recent_unconsumed_messages(
    ledger: LedgerQueries, ignored_paths: Container[str]
) -> list[str]:
    """Return the paths of routes that recently received messages but have no consumer.

    Paths in `ignored_paths` are excluded. Messages from before the last subscription change
    or consumer removal are ignored, because they may have had a consumer. A finished replay counts
    as a removal, which clears the warning.
    """
    consumers = ledger.non_replay_consumers()
    subscribed = ledger.received_routes()
    masks = {
        path: 1 << route.id
        for path, route in ledger.routes.items()
        if path not in ignored_paths and not subscribed >> route.id & 1
    }
    if not masks:
        return []
    after = max(
        Position(0),  # there may be no consumer
        ledger.position_before_time(ledger.log_time_us - RECENT_US),
        *(consumer.position_of_last_route_change for consumer in consumers),
        *(
            Position(ledger.position_index.first_position_at_or_after(removed.index, 0) - 1)
            for removed in ledger.removed_consumers.values()
        ),
    )
    count = ledger.count_stored_messages_up_to
    return [
        path
        for path, mask in masks.items()
        if count(ledger.last_position, mask) > count(after, mask)
    ]


def kept_subscriptions(ledger: LedgerQueries) -> dict[str, list[str]]:
    """Return, by consumer, the routes that it receives only because a member's file promises them."""
    kept = {}
    for consumer in ledger.non_replay_consumers():
        defined = ledger.route_bitmask_for_paths(consumer.definition.routes)
        if mask := consumer.route_mask & ~defined:
            paths = [path for path, route in ledger.routes.items() if mask >> route.id & 1]
            kept[consumer.definition.name] = paths
    return kept


def diverted_subscriptions(ledger: LedgerQueries) -> dict[str, list[str]]:
    """Return, by consumer, its diverted routes, while more of their messages may become dead letters."""
    found = {}
    for consumer in ledger.non_replay_consumers():
        name, mask = consumer.definition.name, consumer.diverted_routes
        is_promised = mask & consumer.route_mask & ledger.promises.promised(name)
        if is_promised or (mask and consumer.end_of_backlog_on(mask)):
            found[name] = [path for path, route in ledger.routes.items() if mask >> route.id & 1]
    return found


def unconsumed_routes(ledger: LedgerQueries) -> list[str]:
    """Return the routes that a member may store, and that no consumer receives."""
    mask = ledger.promises.stored_routes() or ALL_ROUTES
    mask &= ~ledger.received_routes()
    return [path for path, route in ledger.routes.items() if mask >> route.id & 1]


def former_routes(ledger: LedgerQueries, consumer: Consumer, first: int, last: int) -> list[str]:
    """Return the routes outside a consumer's definition that may have its messages in that range.

    Settled subscriptions are forgotten, so any route that no member stores may be an old name.
    """
    stored = ledger.promises.stored_routes()
    defined = ledger.route_bitmask_for_paths(consumer.definition.routes)
    kept, retired = consumer.route_mask & ~defined, ~(stored | defined)
    after, count = (
        Position(max(first - 1, consumer.from_position)),
        ledger.count_stored_messages_up_to,
    )
    last_retired = min(last, consumer.position_of_last_route_change)

    def has_messages(mask: int) -> bool:
        end = Position(last if mask & kept else last_retired)
        return (
            bool(mask & (kept | retired)) and end > after and count(end, mask) > count(after, mask)
        )

    return [path for path, route in ledger.routes.items() if has_messages(1 << route.id)]


def routes_without_consumer(
    routes: Iterable[RouteDefinition], consumers: Iterable[Subscriber]
) -> list[str]:
    """Return the paths of the `routes` that have no consumer, except those that only proxy."""
    subscribed: set[str] = set()
    for consumer in consumers:
        if not consumer.routes:  # subscribes to all routes
            return []
        subscribed.update(consumer.routes)
    return [route.path for route in routes if route.methods and route.path not in subscribed]


def count_messages_no_consumer_will_get(
    ledger: LedgerQueries, definition: ConsumerDefinition
) -> int:
    """Count the stored messages on a new consumer's routes that would go undelivered.

    They precede its start, and no existing consumer receives them. Takes a few milliseconds at
    most.
    """
    start, count = ledger.resolve_start_position(definition.from_), 0
    rest = ledger.route_bitmask_for_paths(definition.routes)
    for other in sorted(ledger.consumers.values(), key=attrgetter("from_position")):
        if other.from_position < start and (covered := rest & other.route_mask):
            count += ledger.count_stored_messages_up_to(other.from_position, covered)
            rest ^= covered
    return count + ledger.count_stored_messages_up_to(start, rest)
