"""Decides which of the cluster's own routes a consumer's deliveries may reach. No I/O.

Those are its links (`crowd.ledger.chain_links`) and, because a link needs a delivery and log format 6, each route
that matches its target, whatever the host. A route whose first segment has a variable counts only by a link,
because it would match most other services' URLs too.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING

from crowd.http.client.request import parse_destination
from crowd.ledger.chain_links import has_same_address
from crowd.model.request_path import decode_path, normalize_path
from crowd.model.route_overlap import OverlapIndex
from crowd.model.route_pattern import parse_route_pattern
from crowd.model.url_scheme import is_http_url

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger


class ChainRoutes:
    """The ways between `paths`, through `consumers`. A consumer's own route counts only among `loops`."""

    def __init__(
        self,
        paths: Collection[str],
        consumers: Iterable[ConsumerSettings] = (),
        ledger: Ledger | None = None,
        loops: Collection[str] = (),
    ) -> None:
        self._paths, self._consumers = paths, tuple(consumers)
        self._ledger, self._loops = ledger, loops
        self._by_first_segment: dict[str, list[str]] = {}
        for each in paths:
            self._by_first_segment.setdefault(_first_segment(each), []).append(each)
        self._rests: dict[str, OverlapIndex] = {}

    def of(self, sender: ConsumerSettings) -> set[str]:
        """Return the routes that may get a consumer's deliveries."""
        found = set[str]()
        for target in self._targets(sender):
            routes = [target] if target in self._paths else self._candidates(target)
            found.update(x for x in routes if parse_route_pattern(x).covers(target))
        refused = sender.subscribed_among(found).difference(self._loops)
        return found - refused | self._linked(sender)

    def _linked(self, sender: ConsumerSettings) -> set[str]:
        if (ledger := self._ledger) is None or not (known := ledger.consumer_id(sender.name)):
            return set()
        current = ledger.consumers[known]
        routes = ledger.chain_links.routes_of(current)
        if not (routes and has_same_address(current.settings, sender)):
            return set()
        return {path for path, route in ledger.routes.items() if route.id in routes}

    @cached_property
    def targets(self) -> set[str]:
        """The routes that any of the consumers leads to."""
        return {path for each in self._next_by_route.values() for path in each}

    def around(self, consumer: ConsumerSettings) -> set[str]:
        """Return the routes to which a consumer sends copies, or else those from which it gets any."""
        return self.of(consumer) or consumer.subscribed_among(self.targets)

    def after(self, first: set[str]) -> set[str]:
        """Return the routes that the consumers of `first` lead to, at any distance."""
        found, waiting = set[str](), [*first]
        while waiting:
            reached = self._next_by_route.get(waiting.pop(), set()) - found
            found |= reached
            waiting += reached
        return found

    def _targets(self, sender: ConsumerSettings) -> Iterator[str]:
        """Yield examples of its decoded paths, unless they are those of its messages."""
        if not is_http_url(sender.urls[0]):
            return
        address = parse_destination(sender.urls[0], sender.path)
        if address.path is not None:
            yield decode_path(address.prefix + address.path.partition(b"?")[0])
        elif address.prefix and self._candidates(prefix := decode_path(address.prefix)):
            for route in sender.routes or (self._paths if self._loops else ()):
                own = parse_route_pattern(route)
                examples = [own.example_path(), *self._shared_examples(prefix, route)]
                yield from (prefix + each for each in examples if own.covers(each))

    def _shared_examples(self, prefix: str, route: str) -> Iterator[str]:
        """Yield a path for each route that may take only some values of a variable."""
        if not (own := parse_route_pattern(route)).names:
            return
        if prefix not in self._rests:
            longer = (x for x in self._candidates(prefix) if x.startswith(f"{prefix}/"))
            self._rests[prefix] = OverlapIndex(
                x.removeprefix(prefix) for x in longer if "<" not in prefix
            )
        for rest in self._rests[prefix].overlapping(route):
            yield own.example_path(parse_route_pattern(rest))

    def _candidates(self, target: str) -> list[str]:
        return self._by_first_segment.get(_first_segment(target), [])

    @cached_property
    def _next_by_route(self) -> dict[str, set[str]]:
        found: dict[str, set[str]] = {}
        for each in self._consumers:
            reached = self.of(each)
            for path in each.subscribed_among(self._paths) if reached else ():
                found.setdefault(path, set()).update(reached)
        return found


def _first_segment(path: str) -> str:
    return normalize_path(path).split("/")[1]
