"""Finds the producers that get 200 on a route although every consumer's filter rejects them. No I/O.

This needs no guess about a name, so it covers any typo in a filter or key, a key without a consumer,
and a removed consumer. A route without any consumer has its own warning (`crowd.node.route_warnings`).

An ``exclude`` that has the producer's exact name shows that dropping it is meant, unless it has lost a consumer
of that route (`crowd.ledger.abandoned_producers`).
"""

from __future__ import annotations

from collections import defaultdict
from itertools import chain
from typing import TYPE_CHECKING

from crowd.ledger.abandoned_producers import count_exclusions_by_name, may_receive_from
from crowd.ledger.producer_names import producer_conditions
from crowd.node.producer_filters import defined_producers, lists_producers, named_producers
from crowd.node.route_edits import route_shapes
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.node.config_record import RouteShape

ProducerOnRoute = tuple[str, str]
"""A producer's name, and a route's path."""


def find_unreceived(
    consumers: Sequence[ConsumerSettings], routes: Mapping[str, RouteShape]
) -> dict[ProducerOnRoute, bool]:
    """Return each producer whose messages no subscriber can receive, and whether one of those excludes it."""
    on_every_route = [each for each in consumers if not each.routes]
    by_path = defaultdict[str, list["ConsumerSettings"]](list)
    for each in consumers:
        for path in each.routes:
            by_path[path].append(each)
    found: dict[ProducerOnRoute, bool] = {}
    common = _Subscribers(on_every_route)
    for path, shape in routes.items():
        names = defined_producers([shape]) if shape.is_stored else ()
        if not names or not (on_every_route or path in by_path):
            continue
        groups = common, _Subscribers(by_path[path])
        for name in (x for x in names if not any(each.may_receive(x) for each in groups)):
            found[name, path] = any(each.exclude(name) for each in groups)
    return found


class _Subscribers:
    """Consumers indexed by the names that they list, so that one per tenant takes linear time."""

    def __init__(self, consumers: Sequence[ConsumerSettings]) -> None:
        self._excluding = [each for each in consumers if each.exclude]
        self._by_name = defaultdict[str, list["ConsumerSettings"]](list)
        self._unlisted: list[ConsumerSettings] = []
        for each in consumers:
            if not lists_producers(each):
                self._unlisted.append(each)
                continue
            for name in named_producers(each):
                self._by_name[name].append(each)

    def may_receive(self, name: str) -> bool:
        candidates = chain(self._by_name.get(name, ()), self._unlisted)
        return any(may_receive_from(each, name) for each in candidates)

    def exclude(self, name: str) -> bool:
        return any(count_exclusions_by_name(each, name) for each in self._excluding)


def describe_producers(found: Iterable[ProducerOnRoute]) -> str:
    pairs = sorted(found)
    listed = abbreviate_names([f'"{name}" on {path}' for name, path in pairs])
    return f"the producer{'s' if pairs[1:] else ''} {listed}"


def unreceived_producer_notes(config: Configuration) -> Iterator[str]:
    """Yield no warning, because a command may have defined the missing consumer."""
    if not any(map(producer_conditions, config.consumer_settings)):
        return
    found = find_unreceived(config.consumer_settings, route_shapes(config))
    if dropped := [each for each, is_excluded in found.items() if not is_excluded]:
        yield (
            f"no consumer in this file selects {describe_producers(dropped)}. Unless a command has defined one, those "
            "messages get 200 and reach nobody, and the node warns. If that is meant, add the exact name to a consumer's `exclude`"
        )
