"""Estimates which of the cluster's own routes a consumer's deliveries reach. No I/O.

crowd cannot tell whether a ``url`` leads back to it, so any target that matches a route counts. A route
whose first segment has a variable does not, because it would match most other services' URLs too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.http.client.request import parse_destination
from crowd.model.request_path import decode_path, normalize_path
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
        self._next: dict[str, set[str]] | None = None

    def of(self, sender: ConsumerSettings) -> set[str]:
        """Return the routes that may get a consumer's deliveries. Its own would make a loop."""
        found = set[str]()
        for target in _targets(sender):
            routes = [target] if target in self._paths else self._candidates(target)
            found.update(x for x in routes if parse_route_pattern(x).covers(target))
        return found.difference(sender.routes)

    def after(self, first: set[str]) -> set[str]:
        """Return the routes that the consumers of `first` lead to, at any distance."""
        found, waiting = set[str](), [*first]
        while waiting:
            reached = self._next_by_route().get(waiting.pop(), set()) - found
            found |= reached
            waiting += reached
        return found

    def _candidates(self, target: str) -> list[str]:
        return self._by_first_segment.get(_first_segment(target), [])

    def _next_by_route(self) -> dict[str, set[str]]:
        if self._next is None:
            self._next = {}
            for each in self._consumers:
                reached = self.of(each)
                for path in each.routes if reached else ():
                    self._next.setdefault(path, set()).update(reached)
        return self._next


def _targets(sender: ConsumerSettings) -> Iterator[str]:
    """Yield its decoded paths, with one example for each route, unless they are those of its messages."""
    if not (sender.routes and is_http_url(sender.urls[0])):
        return
    address = parse_destination(sender.urls[0], sender.path)
    if address.path is not None:
        yield decode_path(address.prefix + address.path.partition(b"?")[0])
    elif address.prefix:
        prefix = decode_path(address.prefix)
        yield from (prefix + parse_route_pattern(each).example_path() for each in sender.routes)


def _first_segment(path: str) -> str:
    return normalize_path(path).split("/")[1]
