"""Requests that match a guarded route's pattern but pass none of its access checks. No I/O.

They are found by asking the router, so `crowd check` cannot disagree with a node. A route's access
check is its authentication, or its ``allow_from`` if it has no authentication.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from werkzeug.exceptions import HTTPException

from crowd.config.route_methods import USUAL_METHODS
from crowd.model.request_path import BadPathError
from crowd.model.route_pattern import parse_route_pattern
from crowd.producers.route_matcher import OTHER_METHOD
from crowd.producers.route_table import OPTIONS_SUFFIX

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.producers.route_matcher import RouteMatcher

OTHER_METHODS: Final = "*"
"""Stands for the methods that no route names."""


def open_methods(matcher: RouteMatcher, route: str) -> dict[str, str]:
    """Return the methods that are open on the path of `route`, each with the route that serves it."""
    found: dict[str, str] = {}
    for path in parse_route_pattern(route).example_paths():
        found = _open_methods_of_path(matcher, route, path) | found
    return found


def open_routes_within(matcher: RouteMatcher, route: str, others: Iterable[str]) -> list[str]:
    """Return those of `others` that take precedence on some paths of `route`, and are open."""
    pattern, found = parse_route_pattern(route), []
    for other in others if pattern.names else ():
        rival = parse_route_pattern(other)
        if rival.specificity < pattern.specificity:
            path = pattern.example_path(rival)
            if (
                pattern.covers(path)
                and other in _open_methods_of_path(matcher, route, path).values()
            ):
                found.append(other)
    return found


def _open_methods_of_path(matcher: RouteMatcher, route: str, path: str) -> dict[str, str]:
    found = {}
    for name in (*USUAL_METHODS, OTHER_METHODS):
        method = OTHER_METHOD if name == OTHER_METHODS else name.encode()
        try:
            match = matcher.match(method, quote(path).encode())
        except BadPathError, HTTPException:
            continue
        if matcher.guards_of(route).authentication is not None:
            is_open = matcher.guards_of(match.endpoint).authentication is None
        else:
            routes = (match.route, *match.restricted_by)
            is_open = matcher.has_allowlist(route) and not any(map(matcher.has_allowlist, routes))
        if is_open and not match.endpoint.endswith(OPTIONS_SUFFIX):
            found[name] = match.route
    return found
