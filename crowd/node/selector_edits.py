"""Warnings about an edit of the routes that changes what ``idempotency`` or ``order`` reads. No I/O.

Unlike a filter (`crowd.node.stale_filters`), these options are usually right without an edit, and have
no way to confirm one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.selector_uses import consumer_selectors, route_selectors
from crowd.config.stored_values import value_read_by
from crowd.node.producer_filters import possible_renames
from crowd.node.route_edits import route_shapes

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.loader import Configuration
    from crowd.model.selector import MessageFieldSelector
    from crowd.node.config_record import FileDigests, MessageShape


def changed_selector_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    shapes, consumers = route_shapes(config), config.consumer_settings
    orders = [
        (each, x) for each in consumers for key, x in consumer_selectors(each) if key == "order"
    ]
    with_ids = {each.path for each in config.policies if each.idempotency != "header"}
    for route in config.routes:
        path = route.path
        old, new = previous.routes.get(path, shapes[path]).message, shapes[path].message
        if old is None or new is None or old == new:
            continue
        if path in with_ids and old.producers and not new.producers:
            yield (
                f"the senders of route {path} may now share its provider IDs, and an event that repeats "
                "another sender's ID is discarded; add a selector for the sender to `idempotency`"
            )
        for each in route_selectors(route):
            if not each.reads_producer and _may_change(each, old, new):
                yield (
                    f"route {path} deduplicates by {each}, which may now be another value; unless it "
                    "is unique to each stored message, events are discarded"
                )
        for consumer, each in orders:
            if path in (consumer.routes or [path]) and _may_change(each, old, new):
                yield (
                    f"consumer {consumer.name} is ordered by {each}, which may change on {path}, so new messages "
                    'can overtake its backlog; set order = "all" until the earlier ones are delivered'
                )


def _may_change(selector: MessageFieldSelector, old: MessageShape, new: MessageShape) -> bool:
    if selector.reads_producer:
        return bool(possible_renames(old.producers, new.producers))
    return old.values.get(value_read_by(selector)) != new.values.get(value_read_by(selector))
