"""Table of the producer API's endpoints, searched by decoded path in order of precedence. No I/O.

An endpoint is a Klein handler for some methods of one route. The table is indexed by the literal
segments with which a pattern begins, so a search tries only the patterns that share them.

Invariant: the order is that of Werkzeug, Klein's router. Of two endpoints that match the same
requests, the first one wins. A trailing slash is optional, but an exact match wins.
"""

from __future__ import annotations

import re
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from werkzeug.exceptions import HTTPException, MethodNotAllowed, NotFound

from crowd.config.route_methods import USUAL_METHODS
from crowd.model.request_path import fold_text, with_one_leading_slash
from crowd.model.route_order import precedence, tie_breakers
from crowd.model.route_pattern import parse_route_pattern

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from klein import Klein

    from crowd.model.route_pattern import PathRule, Rank, RoutePattern

    _Test = tuple[Callable[[str], object], "Endpoint | None"]
    """A predicate on a path, and the result of a search if it holds."""

READS_SUFFIX: Final = " reads"
"""Endpoint suffix of a route's proxied reads."""

OPTIONS_SUFFIX: Final = " options"
"""Endpoint suffix of a route's OPTIONS requests."""


STATUS_API: Final = "/.crowd"


class Endpoint(NamedTuple):
    """A Klein endpoint. `methods` is None for every method."""

    name: str
    pattern: RoutePattern
    methods: frozenset[bytes] | None

    @property
    def route(self) -> str:
        return route_of_endpoint(self.name)

    def allows(self, method: bytes) -> bool:
        return self.methods is None or method in self.methods


class _RankedRule(NamedTuple):
    endpoint: Endpoint
    rule: PathRule
    places: list[int]


def endpoints_of(app: Klein) -> list[Endpoint]:
    return [
        Endpoint(
            rule.endpoint,
            parse_route_pattern(rule.rule),
            None if rule.methods is None else frozenset(map(str.encode, rule.methods)),
        )
        for rule in app.url_map.iter_rules()
    ]


@lru_cache(maxsize=4096)
def route_of_endpoint(endpoint: str) -> str:
    """Return the path of the route that an endpoint belongs to; "/.crowd" for crowd's own."""
    if endpoint.startswith(".crowd "):
        return STATUS_API
    return endpoint.removesuffix(READS_SUFFIX).removesuffix(OPTIONS_SUFFIX)


class RouteTable:
    """Finds the endpoints of a path. With `is_folded`, paths are `request_path.folded_spellings`."""

    def __init__(self, endpoints: Sequence[Endpoint], *, is_folded: bool = False) -> None:
        self._is_folded = is_folded
        by_prefix: dict[str, list[_RankedRule]] = {"": []}
        for entry in _ranked_entries(endpoints):
            prefix = "/".join(["", *entry.rule.literal_prefix])
            by_prefix.setdefault(fold_text(prefix) if is_folded else prefix, []).append(entry)
        # By prefix: the entries in order, for a path without and with a trailing slash.
        self._by_prefix = _ordered_with_ancestors(by_prefix)
        methods = {name for each in endpoints for name in each.methods or ()}
        self._by_method = {each: self._tests_for(each) for each in methods}
        self._for_other_methods = self._tests_for(b"")
        prefixes = "|".join(map(re.escape, sorted(by_prefix, key=len, reverse=True)))
        # The empty prefix matches every path that starts with a slash, so the result is not None.
        self._longest_prefix: Callable[[str], Any] = re.compile(f"(?:{prefixes})(?![^/])").match

    def matches(self, path: str) -> Iterator[Endpoint]:
        """Yield the endpoints that match `path`, whatever their methods, most specific first."""
        path = with_one_leading_slash(path)
        for entry in self._by_prefix[self._longest_prefix(path)[0]][path[-1] == "/"]:
            if (entry.rule.folded_regex if self._is_folded else entry.rule.regex).fullmatch(path):
                yield entry.endpoint

    def find(self, method: bytes, path: str) -> Endpoint | None:
        """Return the most specific endpoint of `path` that allows the upper-case `method`.

        This is `matches` for the hot path, where `path` must start with exactly one slash.
        """
        by_prefix = self._by_method.get(method, self._for_other_methods)
        for is_match, endpoint in by_prefix[self._longest_prefix(path)[0]][path[-1] == "/"]:
            if is_match(path):
                return endpoint
        return None

    def allowed_methods(self, path: str) -> tuple[str, ...]:
        allowed: set[str] = set()
        for endpoint in self.matches(path):
            if endpoint.methods is None:
                return USUAL_METHODS
            allowed.update(map(bytes.decode, endpoint.methods))
        return tuple(sorted(allowed))

    def error_for(self, method: bytes, path: str) -> HTTPException:
        """Return Werkzeug's 404 or 405 exception for a request that `find` has no endpoint for."""
        endpoints = list(self.matches(path))
        if endpoints and not any(each.allows(method) for each in endpoints):
            return MethodNotAllowed(self.allowed_methods(path))
        return NotFound()

    def _tests_for(self, method: bytes) -> dict[str, list[list[_Test]]]:
        return {
            prefix: [list(_tests(entries, method)) for entries in orders]
            for prefix, orders in self._by_prefix.items()
        }


def _tests(entries: Iterable[_RankedRule], method: bytes) -> Iterator[_Test]:
    for endpoint, rule, _ in entries:
        if not endpoint.allows(method):
            continue
        if rule.has_ranges:
            yield rule.accepts, endpoint
        # A number out of range must not fall through to a route with fewer checks.
        yield rule.regex.fullmatch, None if rule.has_ranges else endpoint


def _ranked_entries(endpoints: Sequence[Endpoint]) -> Iterator[_RankedRule]:
    for each, places in zip(endpoints, tie_breakers(x.pattern for x in endpoints), strict=True):
        yield from map(partial(_RankedRule, each), each.pattern.rules, places, strict=False)


def _ordered_with_ancestors(
    by_prefix: dict[str, list[_RankedRule]],
) -> dict[str, list[list[_RankedRule]]]:
    """Sort each prefix's entries, and append those of its shorter prefixes, which rank lower."""
    ordered: dict[str, list[list[_RankedRule]]] = {}
    for prefix in sorted(by_prefix, key=len):
        parent = prefix
        while parent and parent not in ordered:
            parent = parent.rpartition("/")[0]
        ordered[prefix] = [
            sorted(by_prefix[prefix], key=partial(_sort_key, has_slash=has_slash)) + inherited
            for has_slash, inherited in zip(
                (False, True), ordered.get(parent, [[], []]), strict=True
            )
        ]
    return ordered


def _sort_key(entry: _RankedRule, *, has_slash: bool) -> list[Rank]:
    return precedence(entry.rule, entry.places, path_has_slash=has_slash)
