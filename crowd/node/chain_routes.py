"""Decides which of the cluster's own routes a consumer's deliveries may reach. No I/O.

Those are its links (`crowd.ledger.chain_links`) and, because a link needs a delivery and log format 6, each route
that matches its target, whatever the host. A route whose first segment has a variable counts only by a link,
because it would match most other services' URLs too.
"""

from __future__ import annotations

from functools import cached_property, lru_cache
from typing import TYPE_CHECKING

from crowd.http.client.request import parse_destination
from crowd.model.definition import CONSUMERS_MAX
from crowd.model.message import Position
from crowd.model.request_path import decode_path, normalize_path
from crowd.model.route_overlap import OverlapIndex
from crowd.model.route_pattern import parse_route_pattern
from crowd.model.url_scheme import is_http_url

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer


class ChainRoutes:
    """The ways between `paths`, through `consumers`."""

    def __init__(
        self,
        paths: Collection[str],
        consumers: Iterable[ConsumerSettings] = (),
        ledger: Ledger | None = None,
    ) -> None:
        self._index, self._consumers, self._ledger = (
            _index_of(frozenset(paths)),
            tuple(consumers),
            ledger,
        )

    def of(self, sender: ConsumerSettings) -> set[str]:
        """Return the routes that may get a consumer's deliveries. Its own would make a loop."""
        return {*self._matching(sender), *self._linked(sender)}.difference(sender.routes)

    def _matching(self, sender: ConsumerSettings) -> frozenset[str]:
        return _matching_routes(self._index, sender.urls[0], sender.path, tuple(sender.routes))

    def _linked(self, sender: ConsumerSettings) -> set[str]:
        """Return its hidden links, which an edit of its address may keep, and those of a new address."""
        if (ledger := self._ledger) is None:
            return set()
        known = ledger.consumer_id(sender.name)
        senders = [ledger.consumers[known]] if known else []
        if not any(_share_address(each.settings, sender) for each in senders):
            senders += (
                x for x in ledger.non_replay_consumers() if _share_address(x.settings, sender)
            )
        return {path for each in senders for path in self._hidden(each, ledger)}

    def _hidden(self, sender: Consumer, ledger: Ledger) -> set[str]:
        """Return the links that the table in force does not show."""
        routes = ledger.chain_links.routes_of(sender.id)
        linked = {ledger.route_path(each) for each in routes}
        # The consumers of a renamed route still have its copies, and the sender has no link to its new name yet.
        retired = sum(1 << x for x in routes if ledger.route_path(x) not in self._index.paths)
        for each in ledger.non_replay_consumers() if retired else ():
            if each.end_of_backlog_on(retired):
                linked |= each.definition.subscribed_among(self._index.paths)
        return {*self._index.paths & linked} - self._matching(sender.settings)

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

    @cached_property
    def _next_by_route(self) -> dict[str, set[str]]:
        found: dict[str, set[str]] = {}
        for each in self._consumers:
            reached = self.of(each)
            for path in each.routes if reached else ():
                found.setdefault(path, set()).update(reached)
        return found


def routes_with_copies_of(positions: Collection[int], ledger: Ledger) -> set[str]:
    """Return the routes that may have stored copies of these messages, at any distance."""
    consumers, index = list(ledger.non_replay_consumers()), ledger.position_index
    chains, first = ChainRoutes(ledger.routes, (x.settings for x in consumers), ledger), set[str]()
    for each in consumers:
        if (reached := chains.of(each.settings) - first) and any(
            x < index.first
            or index.last_position_on_routes(x, x, each.route_mask)
            or each.was_subscribed_to(Position(x)) is not False
            for x in positions
        ):
            first |= reached
    return first | chains.after(first)


class _RouteIndex:
    def __init__(self, paths: frozenset[str]) -> None:
        self.paths = paths
        self._by_first_segment: dict[str, list[str]] = {}
        for each in paths:
            self._by_first_segment.setdefault(_first_segment(each), []).append(each)

    def covering(self, target: str) -> Iterator[str]:
        routes = [target] if target in self.paths else self._candidates(target)
        return (each for each in routes if parse_route_pattern(each).covers(target))

    def targets(self, url: str, path: str | None, routes: Iterable[str]) -> Iterator[str]:
        """Yield examples of a consumer's decoded paths, unless they are those of its messages."""
        address = parse_destination(url, path)
        if address.path is not None:
            yield decode_path(address.prefix + address.path.partition(b"?")[0])
        elif address.prefix and self._candidates(prefix := decode_path(address.prefix)):
            for route in routes:
                own = parse_route_pattern(route)
                examples = [own.example_path(), *self._shared_examples(prefix, route)]
                yield from (prefix + each for each in examples if own.covers(each))

    def _shared_examples(self, prefix: str, route: str) -> Iterator[str]:
        """Yield a path for each route that may take only some values of a variable."""
        if (own := parse_route_pattern(route)).names and "<" not in prefix:
            for rest in _rests_after(self, prefix).overlapping(route):
                yield own.example_path(parse_route_pattern(rest))

    def _candidates(self, target: str) -> list[str]:
        return self._by_first_segment.get(_first_segment(target), [])


_index_of = lru_cache(4)(_RouteIndex)


@lru_cache(16)
def _rests_after(index: _RouteIndex, prefix: str) -> OverlapIndex:
    return OverlapIndex(
        x.removeprefix(prefix) for x in sorted(index.paths) if x.startswith(f"{prefix}/")
    )


@lru_cache(4 * CONSUMERS_MAX)  # Each table of a command needs those of every consumer.
def _matching_routes(
    index: _RouteIndex, url: str, path: str | None, routes: tuple[str, ...]
) -> frozenset[str]:
    targets = index.targets(url, path, routes) if routes and is_http_url(url) else ()
    return frozenset(each for target in targets for each in index.covering(target))


def _share_address(one: ConsumerSettings, other: ConsumerSettings) -> bool:
    return one.path == other.path and not {*one.urls}.isdisjoint(other.urls)


def _first_segment(path: str) -> str:
    return normalize_path(path).split("/")[1]
