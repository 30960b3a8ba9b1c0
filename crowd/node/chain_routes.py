"""Estimates which of the cluster's own routes a consumer's deliveries reach. No I/O.

crowd cannot tell whether a ``url`` leads back to it, so any target that matches a route counts. A route
whose first segment has a variable does not, because it would match most other services' URLs too.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING

from crowd.http.client.request import parse_destination
from crowd.model.request_path import decode_path, normalize_path
from crowd.model.route_overlap import OverlapIndex
from crowd.model.route_pattern import parse_route_pattern
from crowd.model.url_scheme import is_http_url

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from crowd.config.settings import ConsumerSettings


class ChainRoutes:
    """The ways between `paths`, through `consumers`."""

    def __init__(self, paths: Collection[str], consumers: Iterable[ConsumerSettings] = ()) -> None:
        self._paths, self._consumers = paths, tuple(consumers)
        self._by_first_segment: dict[str, list[str]] = {}
        for each in paths:
            self._by_first_segment.setdefault(_first_segment(each), []).append(each)
        self._rests: dict[str, OverlapIndex] = {}

    def of(self, sender: ConsumerSettings) -> set[str]:
        """Return the routes that may get a consumer's deliveries. Its own would make a loop."""
        found = set[str]()
        for target in self._targets(sender):
            routes = [target] if target in self._paths else self._candidates(target)
            found.update(x for x in routes if parse_route_pattern(x).covers(target))
        return found.difference(sender.routes)

    @cached_property
    def targets(self) -> set[str]:
        """The routes that any of the consumers leads to."""
        return {path for each in self._next_by_route.values() for path in each}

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
        if not (sender.routes and is_http_url(sender.urls[0])):
            return
        address = parse_destination(sender.urls[0], sender.path)
        if address.path is not None:
            yield decode_path(address.prefix + address.path.partition(b"?")[0])
        elif address.prefix and self._candidates(prefix := decode_path(address.prefix)):
            for route in sender.routes:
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
            for path in each.routes if reached else ():
                found.setdefault(path, set()).update(reached)
        return found


def _first_segment(path: str) -> str:
    return normalize_path(path).split("/")[1]
