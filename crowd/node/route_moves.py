"""Finds the requests that an edit moves from one route to another. No I/O.

A request moves if a route is added or removed, changes its methods, or changes places with one of equal
rank. A check moves it too: ``/a/`` belongs to ``/a/<path:rest>``, unless ``/a`` has a check which that lacks.
The checks of consumers and selectors take their pairs of routes from here; `crowd.node.grants` compares access.

A route that takes only some of the paths that two others share is ignored, so a reported move may have
no request. Misspellings that follow a route's checks, such as ``/Leads``, are not compared.
``test_route_moves.py`` confirms against the router that no other move is missed.
"""

from __future__ import annotations

from functools import cache, lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from crowd.config.policy import ANY_METHOD
from crowd.config.route_methods import served_methods
from crowd.model.route_order import precedence, tie_breakers
from crowd.model.route_overlap import OverlapIndex
from crowd.model.route_pattern import parse_route_pattern
from crowd.model.route_regions import matching_rules, may_share_path

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from crowd.node.config_record import RouteShape

    _Shapes = tuple[tuple[str, RouteShape], ...]

_NEVER_STORED: Final = frozenset({"HEAD", "OPTIONS"})
"""A route that proxies these also serves GET, which stands for them."""


class Move(NamedTuple):
    old_path: str
    path: str
    was_stored: bool
    is_stored: bool


class _Route(NamedTuple):
    served: frozenset[str]
    stored: frozenset[str]
    checks: frozenset[str]
    is_stored: bool
    places: list[list[int]]

    def checks_on(self, method: str) -> frozenset[str]:
        """Return none for the reads that a stored route proxies."""
        return self.checks if method in self.stored or not self.is_stored else frozenset()


def route_moves(old: Mapping[str, RouteShape], new: Mapping[str, RouteShape]) -> RouteMoves:
    """Compare two files, whose routes are in the order in which they were written."""
    return _cached_moves(_in_router_order(old, new), _in_router_order(new, old))


def _in_router_order(shapes: Mapping[str, RouteShape], other: Mapping[str, RouteShape]) -> _Shapes:
    """Assume that unknown checks equal those of the `other` file."""
    ordered = sorted(shapes.items(), key=lambda each: not each[1].is_stored)
    return tuple(
        (
            path,
            replace(
                x, message=None, checks=other.get(path, x).checks if x.checks is None else x.checks
            ),
        )
        for path, x in ordered
    )


@lru_cache(maxsize=8)  # the checks of one reload compare the same few files
def _cached_moves(old: _Shapes, new: _Shapes) -> RouteMoves:
    return RouteMoves(*((old, new) if old != new else ((), ())))


class RouteMoves:
    def __init__(self, old: _Shapes, new: _Shapes) -> None:
        self._old, self._new = _routes_of(old), _routes_of(new)
        self._edited = {x for x in self._old | self._new if self._old.get(x) != self._new.get(x)}
        self._index = OverlapIndex(self._new | self._old)
        self._edited_index = OverlapIndex(x for x in self._new if x in self._edited)
        self.leaving = cache(self._find_leaving)
        """Returns the moves of one route's requests."""

    def given_up(self) -> Iterator[Move]:
        """Yield the moves to an existing route, from one that is removed or loses a method."""
        for path, old in self._old.items():
            new = self._new.get(path)
            if new is None or not all(_has(new.served, each) for each in old.served):
                yield from (each for each in self.leaving(path) if each.path in self._old)

    def between_kept_routes(self) -> Iterator[Move]:
        """Yield the moves between routes that both files have."""
        for path in (each for each in self._old if each in self._new):
            yield from (each for each in self.leaving(path) if each.path in self._old)

    def _find_leaving(self, old_path: str) -> list[Move]:
        index = self._index if old_path in self._edited else self._edited_index
        rivals = index.overlapping(old_path) if old_path in self._old else ()
        paths = (
            x for x in rivals if x != old_path and x in self._new and may_share_path(old_path, x)
        )
        return [move for each in paths for move in sorted({*self._between(old_path, each)})]

    def _between(self, old_path: str, path: str) -> Iterator[Move]:
        region, old, new = (old_path, path), self._old[old_path], self._new[path]
        for rules in matching_rules(region, tuple(self._index.overlapping(*region))):
            orders = (_orders(each, rules) for each in (self._old, self._new))
            for before, after in zip(*orders, strict=True):
                for method in (old.served | new.served) - _NEVER_STORED:
                    if (_chosen(before, method), _chosen(after, method)) == region:
                        yield Move(old_path, path, method in old.stored, method in new.stored)


def _routes_of(shapes: _Shapes) -> dict[str, _Route]:
    routes, places = {}, tie_breakers(parse_route_pattern(path) for path, _ in shapes)
    for (path, shape), each in zip(shapes, places, strict=True):
        served = served_methods(shape)
        routes[path] = _Route(
            frozenset((ANY_METHOD,) if served is None else served),
            frozenset(shape.methods if shape.is_stored else ()),
            frozenset(shape.checks or ()),
            shape.is_stored,
            each,
        )
    return routes


def _has(methods: frozenset[str], method: str) -> bool:
    return method in methods or ANY_METHOD in methods


def _orders(
    routes: Mapping[str, _Route], rules: Iterable[tuple[str, int]]
) -> Iterator[list[tuple[str, _Route]]]:
    """Yield a file's matching `rules` by precedence, for a path without and with a trailing slash."""
    present = [
        (x, parse_route_pattern(x).rules[i], routes[x].places[i]) for x, i in rules if x in routes
    ]
    for has_slash in (False, True):
        ranked = sorted(
            (precedence(rule, at, path_has_slash=has_slash), x) for x, rule, at in present
        )
        yield [(path, routes[path]) for _, path in ranked]


def _chosen(routes: Iterable[tuple[str, _Route]], method: str) -> str:
    """Follow `crowd.producers.route_matcher`: the first route, or a more specific one with a further check."""
    chosen, checks = "", frozenset[str]()
    for path, route in (each for each in routes if _has(each[1].served, method)):
        if not chosen or (
            route.checks_on(method) - checks
            and parse_route_pattern(path).specificity < parse_route_pattern(chosen).specificity
        ):
            chosen, checks = path, route.checks_on(method)
    return chosen
