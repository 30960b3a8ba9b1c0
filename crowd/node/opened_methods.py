"""Warns of an edit after which a method of a route's path no longer needs the route's credential."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

from crowd.config.policy import ANY_METHOD
from crowd.config.route_methods import MethodTable
from crowd.model.route_pattern import parse_route_pattern

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.loader import Configuration

OpenMethods: TypeAlias = dict[str, dict[str, str]]
"""`MethodTable.open_routes` of each route with a credential."""


def open_methods_of(config: Configuration) -> OpenMethods:
    if not (paths := [each.path for each in config.policies if each.requires_auth]):
        return {}
    table = MethodTable(config)
    return {each: table.open_routes(each) for each in paths}


def opened_method_warnings(before: OpenMethods, config: Configuration) -> Iterator[str]:
    by_shape = {parse_route_pattern(path).shape: each for path, each in before.items()}
    for path, new in sorted(open_methods_of(config).items()):
        old = by_shape.get(parse_route_pattern(path).shape, new)
        if opened := [x for x in sorted(old | new) if _is_open(new, x) and not _is_open(old, x)]:
            methods = ", ".join(opened).replace(ANY_METHOD, "unlisted methods")
            yield f"route {path} is now open without authentication to {methods}; `crowd check` names the routes that serve them"


def _is_open(routes: dict[str, str], method: str) -> bool:
    return bool(routes.get(method, routes.get(ANY_METHOD)))
