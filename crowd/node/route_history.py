"""The routes that serve and check a request in each file of the access history. No I/O.

A *mask* has one bit for each file in `AccessHistory`, and a last one for the compared file, so one
pass covers the whole history. ``test_grants.py`` compares the result with the router.
"""

from __future__ import annotations

from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.access_rules import (
    ADDRESS,
    DURATIONS,
    IS_SET,
    METHODS,
    OPEN_METHODS,
    ORIGINS,
    PERMISSIONS,
)
from crowd.config.policy import ANY_METHOD
from crowd.model.access import CREDENTIAL
from crowd.model.route_pattern import parse_route_pattern

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


_OTHER_METHODS: Final = ANY_METHOD.encode()


def union(masks: Iterable[int]) -> int:
    return reduce(or_, masks, 0)


class RouteHistory:
    """One path in all the files."""

    def __init__(self, path: str, options: dict[str, dict[bytes, int]]) -> None:
        pattern = parse_route_pattern(path)
        self.path, self.shape, self.specificity = path, pattern.shape, pattern.specificity
        self.options = options

    def mask(self, option: str, value: bytes = IS_SET) -> int:
        """Return the files that allow the value or, without one, that check the option."""
        if not value and option in PERMISSIONS:
            return self.mask(METHODS)
        values = self.options.get(option, {})
        if value and option in DURATIONS:
            return union(mask for x, mask in values.items() if x and float(x) >= float(value))
        return values.get(value, 0)

    def guarded(self) -> int:
        return self.mask(CREDENTIAL) | self.mask(ADDRESS)

    def serving(self, method: bytes) -> int:
        return self.mask(METHODS, method) | self.mask(METHODS, _OTHER_METHODS)

    def checking(self, option: str, method: bytes) -> int:
        return self.serving(method) & self.mask(option) & ~self.mask(OPEN_METHODS, method)

    def authenticating(self, method: bytes) -> int:
        return self.checking(CREDENTIAL, method)


type Sources = tuple[tuple[RouteHistory, int], ...]
"""Routes, each with the files in which it applies to a request."""


class RequestGuards(NamedTuple):
    """The routes that serve a request, and that check its credential, address and origin."""

    servers: Sources
    authenticators: Sources
    allowlists: Sources
    origin_lists: Sources
    is_misspelled: bool


def _first_of(routes: Iterable[tuple[RouteHistory, int]]) -> Sources:
    """Keep, for each file, only the first route that applies in it."""
    found, taken = [], 0
    for route, files in routes:
        if files & ~taken:
            found.append((route, files & ~taken))
            taken |= files
    return tuple(found)


def resolve_request(routes: Sources, missed: int, method: bytes) -> Iterator[RequestGuards]:
    """Follow `crowd.producers.route_matcher` for a path that all the ordered `routes` match.

    The request's spelling, such as ``/ADMIN``, does not match the first `missed` of them.
    """
    serving = [(each, files & each.serving(method)) for each, files in routes]
    chosen = _first_of(serving[missed:])
    more_specific = [
        (each, files & union(mask for x, mask in chosen if each.specificity < x.specificity))
        for each, files in routes
    ]
    guards = tuple((x, m) for x, files in more_specific if (m := files & x.authenticating(method)))
    moved = union(mask for _, mask in guards)  # from an open route to one with a credential
    stays = tuple((x, mask & (x.authenticating(method) | ~moved)) for x, mask in chosen)
    both = stays + (guards if missed else _first_of(guards))
    authenticators = tuple((x, mask & x.authenticating(method)) for x, mask in both)
    # Only the most specific list applies, but to every method.
    allowlists = chosen + _first_of((x, files & x.mask(ADDRESS)) for x, files in more_specific)
    origins = tuple(
        (x, m)
        for x, files in (*stays, *more_specific)
        if (m := files & x.checking(ORIGINS, method))
    )
    # A client that passes the guard of a missed route can use the usual spelling anyway.
    request = RequestGuards(
        stays if missed else both, authenticators, allowlists, origins, missed > 0
    )
    yield request
    if usual := tuple(x for x in _first_of(serving[:missed]) if ADDRESS in x[0].options):
        yield request._replace(allowlists=allowlists + usual)  # one reading has the usual spelling
