"""Warnings about an edit of the routes that changes what ``idempotency``, ``order`` or ``transform`` reads. No I/O.

They need no cluster, so `crowd check` has them too. `crowd.node.stale_selectors` decides which edits a node refuses.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.config.restrictions import BULK, restrictions_by_route
from crowd.config.selector_uses import consumer_selectors, route_selectors
from crowd.config.stored_values import value_read_by
from crowd.node.producer_filters import possible_renames
from crowd.node.route_edits import moves_variable, route_shapes
from crowd.node.route_moves import route_moves

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from crowd.config.configuration import Configuration
    from crowd.model.definition import RouteDefinition
    from crowd.model.selector import MessageFieldSelector
    from crowd.node.config_record import FileDigests, MessageShape, RouteShape

ID_REMEDY: Final = (
    "give `idempotency` selectors that are unique to each stored message, among all senders. If the current "
    "ones are, remove that option in this edit, and restore it in the next"
)
TRANSFORM_REMEDY: Final = (
    "adapt its `transform` in the same edit, or add an unused value to confirm it. If the file has no table "
    "for it, first load the previous file with the one from `crowd consumer show`, or run `crowd consumer remove`"
)
ORDER_REMEDY: Final = (
    'set its order = "all" in this edit, and restore it once every member has the edit and the '
    "earlier messages and dead letters are delivered"
)


def routes_and_predecessors(
    config: Configuration, old: Mapping[str, RouteShape]
) -> Iterator[tuple[RouteDefinition, str]]:
    """Yield each stored route with each route that stored some of its requests, which may be itself."""
    routes, moves = (
        {each.path: each for each in config.routes},
        route_moves(old, route_shapes(config)),
    )
    for path in (x for x, each in old.items() if each.is_stored):
        moved = (each.path for each in moves.leaving(path) if each.was_stored and each.is_stored)
        yield from ((routes[each], path) for each in (path, *moved) if each in routes)


def changed_selector_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    shapes, consumers = route_shapes(config), config.consumer_settings
    orders = [
        (each, x) for each in consumers for key, x in consumer_selectors(each) if key == "order"
    ]
    with_ids = {each.path for each in config.policies if each.idempotency != "header"}
    for route, old_path in routes_and_predecessors(config, previous.routes):
        path = route.path
        old, new = previous.routes[old_path].message, shapes[path].message
        if old is None or new is None or (old, old_path) == (new, path):
            continue
        if path in with_ids and old.producers and not new.producers:
            yield (
                f"the senders of route {path} may now share its provider IDs, and an event that repeats "
                f"another sender's ID is discarded. A node may refuse the edit; {ID_REMEDY}"
            )
        for each in route_selectors(route):
            if not each.reads_producer and may_change_value(each, old, new):
                yield (
                    f"route {path} deduplicates by {each}, which may now be another value, so events "
                    f"could be discarded. A node may refuse the edit; {ID_REMEDY}"
                )
        for consumer, each in orders:
            is_moved = each.source == "path" and moves_variable(each.name, old_path, path)
            if consumer.subscribes_to(path) and (is_moved or may_change_value(each, old, new)):
                yield (
                    f"consumer {consumer.name} is ordered by {each}, which may change on {path}, so new messages "
                    f"can overtake its backlog. A node may refuse the edit; {ORDER_REMEDY}"
                )


def envelope_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    for path, selectors in _bulk_edits(previous, config):
        for each in selectors:
            yield (
                f"route {path} now stores only the items of {each}, so no consumer gets the other fields "
                "of a request. If one needs them, remove `bulk`, or have the producer repeat them in each item"
            )


def _bulk_edits(
    previous: FileDigests, config: Configuration
) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield each route whose ``bulk`` selector changes, with the new one if it has any."""
    own, before = restrictions_by_route(config), previous.restrictions
    for route, old_path in routes_and_predecessors(config, previous.routes):
        if old_path in before and before[old_path].get(BULK) != own[route.path].get(BULK):
            yield route.path, own[route.path].get(BULK, ())


def changed_body_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    for path, _ in _bulk_edits(previous, config):
        yield f"this file changes `bulk` on {path}. A node refuses that if a consumer reads those bodies with an unedited `transform`; {TRANSFORM_REMEDY}"


def may_change_value(selector: MessageFieldSelector, old: MessageShape, new: MessageShape) -> bool:
    if selector.reads_producer:
        return bool(possible_renames(old.producers, new.producers))
    return old.values.get(value_read_by(selector)) != new.values.get(value_read_by(selector))
