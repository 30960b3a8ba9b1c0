"""The HTTP methods that a route serves, and the routes that get the others. No I/O."""

from __future__ import annotations

from functools import cache, lru_cache, partial
from typing import TYPE_CHECKING, Final, Protocol

from crowd.config.policy import ANY_METHOD
from crowd.model.route_overlap import OverlapIndex
from crowd.model.route_pattern import parse_route_pattern
from crowd.model.route_regions import may_share_path

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from crowd.config.configuration import Configuration

USUAL_METHODS: Final = ("DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PUT")
"""The methods that ``Allow`` lists for a route that accepts every method."""

ALL_METHODS: Final = (*USUAL_METHODS, ANY_METHOD)

READ_METHODS: Final = ("GET", "HEAD", "OPTIONS")


class HasMethods(Protocol):
    @property
    def methods(self) -> Sequence[str]: ...

    @property
    def reads(self) -> str: ...


def served_methods(route: HasMethods) -> Sequence[str] | None:
    """Return those that it stores or proxies, or None for all."""
    if ANY_METHOD in route.methods:
        return None
    return (*route.methods, *(READ_METHODS if route.reads == "proxy" else ()))


def _with_head(methods: Sequence[str] | None) -> Sequence[str] | None:
    """Add HEAD to GET, as Werkzeug does."""
    return (*methods, "HEAD") if methods and "GET" in methods else methods


class MethodTable:
    """Finds the route of each method. In a result, `ANY_METHOD` stands for those without an entry.

    A router takes too long to build for this. ``test_route_methods.py`` compares the two.
    """

    def __init__(self, config: Configuration) -> None:
        routes = *config.routes, *config.pass_through
        self._methods = {each.path: _with_head(served_methods(each)) for each in routes}
        self.fallback_chains = _cached_chains(tuple(self._methods))
        self._authenticated = {each.path for each in config.policies if each.requires_auth}
        self._open_reads = {each.path for each in config.routes if each.reads == "proxy"}
        self._by_shape: dict[str, list[str]] = {}
        for path in self._methods:
            self._by_shape.setdefault(parse_route_pattern(path).shape, []).append(path)

    def of_same_shape(self, path: str) -> list[str]:
        """Return the routes that differ from `path` at most in their variables' names."""
        return self._by_shape.get(parse_route_pattern(path).shape, [])

    def first_serving(self, routes: Iterable[str]) -> dict[str, str]:
        found: dict[str, str] = {}
        for each in routes:
            if (methods := self._methods[each]) is None:
                return dict.fromkeys(ALL_METHODS, each) | found
            found = dict.fromkeys(methods, each) | found
        return found

    def serving(self, path: str, method: str) -> set[str]:
        """Return the routes that get the requests of `path`, which need not be a route itself."""
        found: set[str] = set()
        for chain in self.fallback_chains(path):
            routes = [x for x in (*self.of_same_shape(path), *chain) if self.serves(x, method)]
            ranks = {each: parse_route_pattern(each).specificity for each in routes}
            found.update(each for each in routes if ranks[each] == ranks[routes[0]])  # with ties
        return found

    def serves(self, route: str, method: str) -> bool:
        methods = self._methods[route]
        return methods is None or method in methods

    def open_routes(self, path: str) -> dict[str, str]:
        """Return the route that serves `path` without a credential, or "" if the method needs one."""
        found: dict[str, str] = {}
        for chain in self.fallback_chains(path):
            for method, route in self.first_serving((*self.of_same_shape(path), *chain)).items():
                found[method] = found.get(method) or (route if self.is_open(route, method) else "")
        return found

    def is_open(self, route: str, method: str) -> bool:
        return self.is_open_read(route, method) or route not in self._authenticated

    def is_open_read(self, route: str, method: str) -> bool:
        return route in self._open_reads and method in READ_METHODS


@lru_cache(maxsize=2)
def _cached_chains(paths: tuple[str, ...]) -> Callable[[str], list[list[str]]]:
    """Return a cache that a reload fills in its thread, which spares the reactor most of the work."""
    return cache(partial(_fallback_chains, OverlapIndex(paths)))


def _fallback_chains(patterns: OverlapIndex, path: str) -> list[list[str]]:
    """Return the other routes, no more specific, that match the requests of `path`, in order of precedence.

    The first chain has those that match all of them. Each other one adds a route that matches some.
    """
    own = parse_route_pattern(path)
    ranked = sorted(
        (pattern.specificity, each)
        for each in patterns.overlapping(path)
        if own.specificity <= (pattern := parse_route_pattern(each)).specificity
        and pattern.shape != own.shape
        and may_share_path(path, each)
    )
    examples = own.example_paths() if ranked else []
    full = [x for x in ranked if all(map(parse_route_pattern(x[1]).covers, examples))]
    chains = full, *(sorted([*full, each]) for each in ranked if each not in full)
    return [[route for _, route in each] for each in chains]
