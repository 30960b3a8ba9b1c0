"""Compares what a file admits with the members' earlier files, request by request. No I/O.

A *grant* is one value that a route allows for some of its requests, such as a key or a network, or
the absence of a check. Another file

- *has* it, if a route with the same pattern allows that value for those requests;
- *lacks* it, if it rejects that value there, or no longer serves the requests of a route that has checks
  or may have been replaced by such a route, or leaves those of a removed route with checks to an open one;
- otherwise does neither, as when a wider route admits the same clients.

See `crowd.node.route_history` for masks.
"""

from __future__ import annotations

import json
from itertools import islice
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.access_rules import (
    ADDRESS,
    DURATIONS,
    IS_SET,
    METHODS,
    ORIGINS,
    PERMISSIONS,
    PLACES,
    parent_option,
)
from crowd.model.access import CREDENTIAL
from crowd.model.route_order import precedence
from crowd.model.route_overlap import OverlapIndex
from crowd.model.route_pattern import parse_route_pattern
from crowd.model.route_regions import matching_rules
from crowd.node.route_history import (
    RequestGuards,
    RouteHistory,
    Sources,
    resolve_request,
    union,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.ledger.access_history import AccessHistory
    from crowd.model.access import AccessRule

PAIRS_MAX: Final = 4_096
"""Limits the time for which a comparison occupies the reactor."""

_ALL_FILES: Final = -1
_NAME_NO_CLIENT: Final = {ORIGINS, *PERMISSIONS, *DURATIONS}
"""A removed route may return with the same values of these options."""


class Grant(NamedTuple):
    path: str
    option: str
    value: bytes
    """Empty for the absence of the check."""
    has: int
    lacks: int
    rejected_by: Sources = ()
    methods: tuple[bytes, ...] = ()

    def rejecting_route(self, change: int) -> str:
        """Return "" if that file lacks the grant because it does not serve the requests."""
        return next((route.path for route, mask in self.rejected_by if mask >> change & 1), "")


class FileComparison:
    def __init__(self, rules: set[AccessRule], history: AccessHistory) -> None:
        own = self._own = 1 << len(history.changes)
        masks = history.masks | {each: history.masks.get(each, 0) | own for each in rules}
        options: dict[str, dict[str, dict[bytes, int]]] = {}
        for (path, option, value), mask in masks.items():
            options.setdefault(path, {}).setdefault(option, {})[value] = mask
        self._routes = {path: RouteHistory(path, options[path]) for path in sorted(options)}
        self._index = OverlapIndex(self._routes)
        self._own_paths = {x.path for x in self._routes.values() if x.mask(METHODS) & own}
        edited = self._edited_paths()
        pairs = list(islice(self._edited_pairs(edited), PAIRS_MAX + 1))
        self._regions = [*((x,) for x in edited & self._own_paths), *pairs]
        self.is_complete = len(pairs) <= PAIRS_MAX
        self._guarded = {each.guarded() for each in self._routes.values()}

    def has_route(self, path: str, change: int) -> bool:
        return bool(self._routes[path].mask(METHODS) >> change & 1)

    def removed_grants(self) -> Iterator[Grant]:
        """Yield the file's grants that some file has, and a later one lacks."""
        yield from self._removed_credentials()
        forms = {
            form
            for each in self._regions
            for form in matching_rules(each, tuple(self._index.overlapping(*each)))
        }
        orders = {self._order(each, path_has_slash=x) for each in forms for x in (False, True)}
        # Any guard, even a rate limit, moves a request to a more specific route of lower precedence.
        orders |= {tuple(sorted(each, key=lambda x: x[0].specificity)) for each in orders}
        requests: dict[RequestGuards, set[bytes]] = {}
        for order in orders:
            ranks = [each.specificity for each, _ in order]
            for method in {x for each, _ in order for x in each.options[METHODS] if x}:
                found = (
                    x for n in {*map(ranks.index, ranks)} for x in resolve_request(order, n, method)
                )
                for request in found:
                    requests.setdefault(request, set()).add(method)
        for request, methods in requests.items():
            for server in (x for x, mask in request.servers if mask & self._own):
                yield from self._grants_of(server, request, tuple(methods))

    def _order(self, rules: Iterable[tuple[str, int]], *, path_has_slash: bool) -> Sources:
        """Sort by precedence. A route appears once for each place that it has had."""
        ranked = []
        for path, index in rules:
            route, rule = self._routes[path], parse_route_pattern(path).rules[index]
            for places, mask in route.options[PLACES].items():
                key = precedence(rule, json.loads(places)[index], path_has_slash=path_has_slash)
                ranked.append((key, (route, mask)))
        return tuple(each for _, each in sorted(ranked, key=itemgetter(0)))

    def _removed_credentials(self) -> Iterator[Grant]:
        """Yield those that have left a whole file, which count even on a route that it never had."""
        anywhere: dict[bytes, int] = {}
        for route in self._routes.values():
            for value, mask in route.options.get(CREDENTIAL, {}).items():
                anywhere[value] = anywhere.get(value, 0) | mask
        for route in self._routes.values():
            not_open = (self._own - 1) & (~route.mask(METHODS) | route.mask(CREDENTIAL))
            for value in self._own_values(route, CREDENTIAL):
                has, lacks = anywhere[value], not_open & ~anywhere[value]
                if _is_removed(has, lacks):
                    yield Grant(route.path, CREDENTIAL, value, has, lacks, ((route, lacks),))

    def _edited_pairs(self, edited: set[str]) -> Iterator[tuple[str, ...]]:
        for path in sorted(edited):
            others = (x for x in self._index.overlapping(path) if x > path or x not in edited)
            yield from ((path, x) for x in others if not self._own_paths.isdisjoint((path, x)))

    def _edited_paths(self) -> set[str]:
        """Omit the routes that have only gained credentials since they first appeared."""
        routes = self._routes.values()
        shapes = {each.shape for each in routes if self._is_edited(each)}
        return {each.path for each in routes if each.shape in shapes}

    def _is_edited(self, route: RouteHistory) -> bool:
        present = route.mask(METHODS)
        return any(
            mask + (mask & -mask) != 2 * self._own  # it has a gap, or ends before the compared file
            or (mask != present and not (option == CREDENTIAL and value))
            for option, values in route.options.items()
            for value, mask in values.items()
        )

    def _own_values(self, route: RouteHistory, option: str) -> list[bytes]:
        return [x for x in route.options.get(option, {}) if x and route.mask(option, x) & self._own]

    def _grants_of(
        self, server: RouteHistory, request: RequestGuards, methods: tuple[bytes, ...]
    ) -> Iterator[Grant]:
        same = union(mask for x, mask in request.servers if x.shape == server.shape)
        unserved = (self._own - 1) & ~union(mask for _, mask in request.servers)
        if server.guarded() & self._own:
            # An open route that takes a removed one's requests may lead to another API.
            opened = union(mask & ~x.guarded() for x, mask in request.servers)
            unserved |= opened & ~same & ~server.mask(METHODS)
        if request.is_misspelled:
            unserved = 0  # the usual spelling shows whether the route is gone
        if unserved and not server.guarded() & self._own:
            # Any route that was first guarded after this one appeared may have replaced it.
            unserved &= union(x for x in self._guarded if x & -x > same & -same)
        for option, sources, scope in self._checks_of(request):
            for value, allowing, rejecting in self._values_of(option, sources):
                # The credential, or its absence, stands for the route itself.
                stands_for_route = option == CREDENTIAL or (value and option not in _NAME_NO_CLIENT)
                lacks = union(x for _, x in rejecting) | (unserved if stands_for_route else 0)
                if _is_removed(has := same & scope & allowing & ~lacks, lacks):
                    yield Grant(server.path, option, value, has, lacks, rejecting, methods)

    def _checks_of(self, request: RequestGuards) -> Iterator[tuple[str, Sources, int]]:
        """Yield each option, its routes, and the files in which its absence means anything."""
        sources = request.authenticators
        yield ADDRESS, request.allowlists, _ALL_FILES
        yield CREDENTIAL, sources, _ALL_FILES
        yield ORIGINS, request.origin_lists, _ALL_FILES
        for option in sorted({x for each, _ in (*request.servers, *sources) for x in each.options}):
            kind = option.partition(" ")[0]
            if kind in PERMISSIONS:
                yield option, request.servers, _ALL_FILES
            if not (parent := parent_option(kind)):
                continue
            if (scope := union(mask & each.mask(parent) for each, mask in sources)) & self._own:
                yield option, sources, scope

    def _values_of(self, option: str, sources: Sources) -> Iterator[tuple[bytes, int, Sources]]:
        """Yield each value of the compared file, the files that list it, and the routes that reject it."""
        checks = tuple((each, mask & each.mask(option)) for each, mask in sources)
        own = [each for each, mask in checks if mask & self._own]
        if not own:
            yield IS_SET, _ALL_FILES, checks
        for value in {x for each in own for x in self._own_values(each, option)}:
            shapes = [each.shape for each in own if each.mask(option, value) & self._own]
            if option == CREDENTIAL and len(shapes) < len(own):
                continue  # the request needs each route's credential
            listing = _ALL_FILES
            for shape in shapes:
                listing &= union(m & x.mask(option, value) for x, m in checks if x.shape == shape)
            # Of two lists that both apply, one may have a wider network than the other.
            omitting = ((x, mask & ~x.mask(option, value)) for x, mask in checks)
            yield value, listing, tuple(x for x in omitting if not x[1] & self._own)


def _is_removed(has: int, lacks: int) -> bool:
    """Return whether a file that lacks a grant follows the first that has it."""
    return 0 < has & -has < lacks
