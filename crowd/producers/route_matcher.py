"""Choice of a request's route, such that no spelling of a path gets past a guard. No I/O.

A route's *guards* are the checks that can reject a request (`RouteGuards`). Servers disagree on
what a path means (`crowd.model.request_path`), so crowd applies the guards of every reading.

Invariants:

- The chosen route covers every reading of the path, so a request cannot leave its route.
- A request passes the guards of each more specific route that the API might take its path for.
  ``allow_from`` guards a path for every method, and the other guards only their route's methods.
- Where ``SCRIPT_NAME`` could lead past a guard, only the route's ``script_names`` are allowed. The
  path without a listed prefix, or with another one, is one more reading (`check_script_names`).

With ``/leads``, which stores POST, beside a catch-all ``/<path:rest>``:

| request | without guards | API key on ``/leads`` | ``allow_from`` on ``/leads`` |
|---|---|---|---|
| ``POST /leads;jsessionid=1`` | ``/leads`` | ``/leads`` | ``/leads`` |
| ``POST /Leads`` | catch-all | ``/leads`` | catch-all, for listed clients |
| ``POST /x/../leads``, ``/leads.json`` | catch-all | 400 | catch-all, for listed clients |
| ``GET /leads`` | catch-all | catch-all | catch-all, for listed clients |
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

from werkzeug.exceptions import HTTPException, MethodNotAllowed

from crowd.model.request_path import (
    INDEX_SCRIPT,
    BadPathError,
    decode_path,
    fold_text,
    folded_spellings,
    is_plain,
    normalize_path,
    path_readings,
    paths_after_script_name,
    paths_without_index,
    script_paths,
    split_readings,
    with_one_leading_slash,
    without_session_id,
)
from crowd.producers.admission.guards import RouteGuards
from crowd.producers.route_table import STATUS_API, RouteTable

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

    from crowd.producers.route_table import Endpoint

_UNGUARDED: Final = RouteGuards()

OTHER_METHOD: Final = b"X-OTHER"
"""Stands for the methods that no route names."""

_CACHED_PATHS_MAX: Final = 256
"""Holds the busy paths, in a few MiB at worst."""


class RouteMatch(NamedTuple):
    """A request's Klein endpoint, its route, and the other routes whose ``allow_from`` applies."""

    endpoint: str
    route: str
    restricted_by: tuple[str, ...] = ()


class RouteMatcher:
    """Chooses among `endpoints`. `guards` are by route path.

    `url_paths` are those of the upstreams' and consumers' URLs, which precede a request's path.
    `script_names` is the result of `allowed_script_names`.
    """

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        guards: Mapping[str, RouteGuards],
        url_paths: Collection[bytes] = (),
        script_names: Mapping[str, Collection[bytes]] | None = None,
    ) -> None:
        self._url_paths = url_paths
        self._script_names = script_names or {}
        self.mounts = {
            each.name: names for each in endpoints if (names := self._script_names.get(each.route))
        }
        """By endpoint: the ``script_names`` of its route, if it lists any."""
        self._table = RouteTable(endpoints)
        self._guards = {route: each for route, each in guards.items() if each != _UNGUARDED}
        guarded = [each for each in endpoints if each.route in self._guards]
        self._guarded = RouteTable(guarded, is_folded=True)
        self._cuts = _cuts_by_joined_prefix(guarded)
        self._joined_prefixes = tuple(self._cuts)
        indexes = [each for each in guarded if each.route.lower().endswith(INDEX_SCRIPT)]
        self._guarded_indexes = RouteTable(indexes, is_folded=True) if indexes else None
        most_specific = min((each.pattern.specificity for each in guarded), default=None)
        # The endpoints that no guarded route is more specific than.
        self._final_matches = {
            each.name: RouteMatch(each.name, each.route)
            for each in endpoints
            if most_specific is None or each.pattern.specificity <= most_specific
        }
        named = frozenset({OTHER_METHOD}.union(*(each.methods or () for each in endpoints)))
        self._named_methods = named
        self.overridable: dict[str, set[bytes]] = {}
        """By endpoint: the methods that may have more guards than POST on some of its paths."""
        for each in endpoints:
            for rival in guarded if each.allows(b"POST") else ():
                if self._may_add_guards(each, rival):
                    self.overridable.setdefault(each.name, set()).update(rival.methods or named)
        self._probe_cached = lru_cache(_CACHED_PATHS_MAX)(self._probe_overrides)

    def match(self, method: bytes, target: bytes) -> RouteMatch:
        """Choose a request's route. Raises BadPathError, or Werkzeug's 404 or 405 exception."""
        path = target.partition(b"?")[0]
        if is_plain(path) and method.isupper():
            chosen = self._table.find(method, path.decode())
            if chosen and (found := self._final_matches.get(chosen.name)):
                return found
        return self._choose(method, without_session_id(path))

    def route_of(self, method: bytes, target: bytes) -> str:
        """Return the path of the route that matches a request, or "" if there is none."""
        try:
            return self.match(method, target).route
        except BadPathError, HTTPException:
            return ""

    def adds_guard_to(self, earlier: RouteMatcher, method: bytes, target: bytes) -> bool:
        """Return whether this may reject a request that `earlier` admitted."""
        try:
            passed = earlier._applied_guards(method, target)
            return any(each not in passed for each in self._applied_guards(method, target))
        except BadPathError, HTTPException:
            return True

    def _applied_guards(self, method: bytes, target: bytes) -> tuple[object, ...]:
        endpoint, route, others = self.match(method, target)
        routes = route, *others, *self.check_script_names(endpoint, method, target)
        allowlists = (self.guards_of(each).allow_from for each in routes)
        return (*self.guards_of(endpoint).checks, *filter(None, allowlists))

    def admits_anyone(self, endpoint: str, route: str) -> bool:
        return self.guards_of(endpoint).authentication is None and not self.has_allowlist(route)

    def allowed_methods(self, target: bytes) -> tuple[str, ...]:
        text = decode_path(target.partition(b"?")[0])
        return self._table.allowed_methods(text) or self._table.allowed_methods(
            normalize_path(text)
        )

    def require_listed_script_name(self, route: str, script_name: bytes) -> None:
        """Raise BadPathError unless a trusted proxy may send `script_name` on `route`."""
        if route in self._script_names and script_name not in self._script_names[route]:
            raise BadPathError(
                f"The SCRIPT_NAME header {script_name[:80].decode('latin-1')!a} is not in script_names of the "
                f"route {route[:80]!a}. List the prefix that your proxy sets, or have the proxy remove the header"
            )

    def check_script_names(self, endpoint: str, method: bytes, target: bytes) -> tuple[str, ...]:
        """Return the routes whose ``allow_from`` applies to the path that follows a listed prefix.

        Raises BadPathError if that path has a check that `endpoint` lacks. Gunicorn serves it in
        place of `target`, even without the header if the prefix is in its environment.
        """
        path, mounts = target.partition(b"?")[0], self.mounts.get(endpoint, ())
        routes: list[str] = []
        for rest in paths_after_script_name(path, mounts, self._url_paths):
            routes += self._check_shortened_path(endpoint, method, path, rest)
        return tuple(routes)

    def _check_shortened_path(
        self, endpoint: str, method: bytes, path: bytes, rest: bytes
    ) -> tuple[str, ...]:
        applied = self.guards_of(endpoint).checks
        try:
            served = self.match(method, rest)
        except HTTPException:
            return self._check_unrouted_path(method.upper(), without_session_id(rest), applied)
        guards = self.guards_of(served.endpoint)
        required = guards.checks
        # A catch-all also matches the shortened paths of an API that really is mounted there. As
        # for other readings, a less specific route then adds only its access checks.
        if any(each.name == served.endpoint for each in self._table.matches(decode_path(path))):
            required = () if guards.authentication is None else (guards.authentication,)
        if any(each not in applied for each in required):
            raise _script_name_skips(served.route)
        return tuple(filter(self.has_allowlist, (served.route, *served.restricted_by)))

    def _check_unrouted_path(
        self, method: bytes, path: bytes, applied: tuple[object, ...]
    ) -> tuple[str, ...]:
        """Do `check_script_names` for a shortened `path` that only the API may have a route for."""
        readings = path_readings(path)
        spellings = folded_spellings([*readings, *split_readings(path, readings)])
        rivals = map(self._guarded.matches, (*spellings, *script_paths(spellings)))
        restricted_by: list[str] = []
        for matches in (*rivals, *self._index_matches(spellings)):
            found = list(matches)
            if bypassed := self._first_with_other_checks(method, found, applied):
                raise _script_name_skips(bypassed.route)
            restricted_by += [each.route for each in found if self.has_allowlist(each.route)][:1]
        return tuple(restricted_by)

    def check_method_override(self, method: bytes, target: bytes, override: bytes) -> None:
        """Raise BadPathError if a request would have further guards with the method `override`."""
        try:
            actual = self.match(method, target)
        except HTTPException:
            return
        try:
            requested = self.match(override.upper(), target)
        except HTTPException:
            requested = actual
        applied = self.guards_of(actual.endpoint).checks
        skipped = {
            requested.route,
            *requested.restricted_by,
            *self.check_script_names(actual.endpoint, override.upper(), target),
        } - {
            actual.route,
            *actual.restricted_by,
            *self.check_script_names(actual.endpoint, method, target),
        }
        if any(map(self.has_allowlist, skipped)) or any(
            each not in applied for each in self.guards_of(requested.endpoint).checks
        ):
            raise BadPathError(
                "The request overrides its method with one that has other checks; send that method "
                "itself, or give POST the same checks"
            )

    def has_guarded_override(self, endpoint: str, target: bytes) -> bool:
        """Return whether `check_method_override` rejects any method for a POST to `endpoint`."""
        return (endpoint in self.overridable or endpoint in self.mounts) and self._probe_cached(
            endpoint, target.partition(b"?")[0]
        )

    def _probe_overrides(self, endpoint: str, path: bytes) -> bool:
        methods = self._named_methods if endpoint in self.mounts else self.overridable[endpoint]
        try:
            for method in methods:
                self.check_method_override(b"POST", path, method)
        except BadPathError:
            return True
        return False

    def _may_add_guards(self, posted: Endpoint, rival: Endpoint) -> bool:
        """Return False if no override can lead from `posted` to a further guard of `rival`."""
        if rival.methods == frozenset({b"POST"}) or rival.route == posted.route:
            return False
        if rival.allows(b"POST") and rival.pattern.specificity < posted.pattern.specificity:
            return False  # its guards apply to the POST itself
        applied = self.guards_of(posted.name).checks
        return self.has_allowlist(rival.route) or any(
            each not in applied for each in self.guards_of(rival.name).checks
        )

    def _choose(self, raw_method: bytes, path: bytes) -> RouteMatch:
        method, readings = raw_method.upper(), path_readings(path)
        # Servers disagree on whether the response to "head" has a body.
        if method == b"HEAD" != raw_method:
            raise MethodNotAllowed(self.allowed_methods(path))
        by_reading = [self._table.find(method, with_one_leading_slash(each)) for each in readings]
        chosen = by_reading[0]
        if any(each is not chosen for each in by_reading):
            chosen = self._find_covering(method, readings, by_reading)
        if chosen is None:
            raise self._table.error_for(method, normalize_path(readings[0]))
        splits = split_readings(path, readings)
        by_reading += [self._table.find(method, with_one_leading_slash(each)) for each in splits]
        candidates = [each for each in by_reading if each is not None]
        spellings = folded_spellings([*readings, *splits])
        return self._apply_guards(method, readings, spellings, chosen, candidates)

    def _find_covering(
        self, method: bytes, readings: Sequence[str], by_reading: Sequence[Endpoint | None]
    ) -> Endpoint | None:
        """Return the most specific endpoint that covers all of a path's differing readings."""
        for endpoint in self._table.matches(normalize_path(readings[0])):
            if endpoint.allows(method) and all(map(endpoint.pattern.covers, readings)):
                return endpoint
        if by_reading[0] is None:
            return None
        other = next(
            text
            for text, each in zip(readings, by_reading, strict=True)
            if each is not by_reading[0]
        )
        raise BadPathError(
            f"The path is ambiguous: some servers read it as {other[:80]!a}, outside this route"
        )

    def _apply_guards(
        self, method: bytes, readings: Sequence[str], spellings: Collection[str], chosen: Endpoint,
        candidates: list[Endpoint],
    ) -> RouteMatch:  # fmt: skip
        """Move a request to the guarded route that it means, if its `chosen` one lacks a guard.

        `candidates` are the endpoints that each reading alone would get.
        """
        restricted_by, bypassed = self._more_specific_guards(method, spellings, chosen)
        if bypassed is None:
            bypassed = self._first_with_other_authentication(candidates, chosen)
            # Moving to a less specific route would leave the checks of this one behind.
            if bypassed and (
                self.guards_of(chosen.name).checks or STATUS_API in {chosen.route, bypassed.route}
            ):
                raise _guards_differ(bypassed)
        if bypassed is not None:
            if any(bypassed.pattern.variables(each) is None for each in readings):
                raise _guards_differ(bypassed)
            return self._apply_guards(method, readings, spellings, bypassed, candidates)
        restricted_by += [each.route for each in candidates if self.has_allowlist(each.route)]
        others = tuple(each for each in dict.fromkeys(restricted_by) if each != chosen.route)
        return RouteMatch(chosen.name, chosen.route, others)

    def _first_with_other_authentication(
        self, candidates: Iterable[Endpoint], chosen: Endpoint
    ) -> Endpoint | None:
        applied = None, self.guards_of(chosen.name).authentication
        for each in candidates:
            is_reserved = each.route == STATUS_API != chosen.route
            if is_reserved or self.guards_of(each.name).authentication not in applied:
                return each
        return None

    def _more_specific_guards(
        self, method: bytes, spellings: Collection[str], chosen: Endpoint
    ) -> tuple[list[str], Endpoint | None]:
        """Return the routes whose ``allow_from`` applies, and an endpoint with a missing check."""
        applied = self.guards_of(chosen.name).checks
        restricted_by: list[str] = []
        bypassed = None
        # A route that continues after a script is compared only up to the script.
        rivals = [(self._guarded.matches(each), chosen.pattern.specificity) for each in spellings]
        rivals += [
            (self._guarded.matches(each), chosen.pattern.specificity[: each.count("/")])
            for each in script_paths(spellings)
        ]
        if INDEX_SCRIPT not in chosen.route.lower():  # otherwise it has a route of its own
            rivals += [
                (each, chosen.pattern.specificity) for each in self._index_matches(spellings)
            ]
        rivals += [
            (self._guarded.matches(each), chosen.pattern.specificity)
            for each in self._paths_with_restored_slash(spellings, chosen)
        ]
        for matches, specificity in rivals:
            found = [each for each in matches if each.pattern.specificity < specificity]
            # As among routes, the most specific list replaces the others.
            restricted_by += [each.route for each in found if self.has_allowlist(each.route)][:1]
            bypassed = bypassed or self._first_with_other_checks(method, found, applied)
        return restricted_by, bypassed

    def _paths_with_restored_slash(
        self, spellings: Collection[str], chosen: Endpoint
    ) -> Iterator[str]:
        """Yield ``/app/admin`` for ``/appadmin``, unless `chosen` names that segment itself.

        Gunicorn cuts the prefix ``/app`` even within a segment, and Flask adds the slash.
        """
        for spelling in spellings:
            if not spelling.startswith(self._joined_prefixes):
                continue
            named_depth = len(chosen.pattern.rules[0].literal_prefix)
            for prefix, cuts in self._cuts.items():
                if spelling.startswith(prefix) and prefix.count("/") > named_depth:
                    yield from (f"{spelling[:cut]}/{spelling[cut:]}" for cut in cuts)

    def _index_matches(self, spellings: Collection[str]) -> Iterator[Iterator[Endpoint]]:
        """Yield the guarded endpoints of each path that differs only by ``/index.php``."""
        yield from map(self._guarded.matches, paths_without_index(spellings))
        if self._guarded_indexes is not None:
            for each in spellings:
                yield self._guarded_indexes.matches(each + INDEX_SCRIPT)

    def _first_with_other_checks(
        self, method: bytes, endpoints: Iterable[Endpoint], applied: tuple[object, ...]
    ) -> Endpoint | None:
        for each in endpoints:
            checks = self.guards_of(each.name).checks
            if each.allows(method) and any(check not in applied for check in checks):
                return each
        return None

    def has_allowlist(self, route: str) -> bool:
        return self._guards.get(route, _UNGUARDED).has_allowlist

    def guards_of(self, endpoint: str) -> RouteGuards:
        """Return an endpoint's guards. Those of a stored route's reads and OPTIONS have none."""
        return self._guards.get(endpoint, _UNGUARDED)


def _cuts_by_joined_prefix(endpoints: Iterable[Endpoint]) -> dict[str, set[int]]:
    """Map each literal start of a route, folded and without its last slash, to that slash's offset."""
    cuts: dict[str, set[int]] = {}
    for endpoint in endpoints:
        mount = ""
        for segment in map(fold_text, endpoint.pattern.rules[0].literal_prefix):
            if mount and segment:
                cuts.setdefault(mount + segment, set()).add(len(mount))
            mount += f"/{segment}"
    return cuts


def _script_name_skips(route: str) -> BadPathError:
    return BadPathError(
        "The path is ambiguous: without a prefix in script_names, it belongs to the route "
        f"{route[:80]!a}, which has other checks. Spell it as that route does, or begin every route of this API with the prefix"
    )


def _guards_differ(guarded: Endpoint) -> BadPathError:
    return BadPathError(
        f"The path is ambiguous: some servers take it for the route {guarded.route[:80]!a}, which has "
        "other checks. Spell it as that route does. If it is another resource, give it a route of its own; "
        "if a variable may contain slashes, declare it as <path:name>"
    )
