"""Warns of an edit after which some requests of a route no longer need the route's credential."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.policy import ANY_METHOD
from crowd.config.route_methods import MethodTable
from crowd.model.route_pattern import parse_route_pattern
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration
    from crowd.node.config_record import FileDigests

type OpenMethods = dict[str, dict[str, str]]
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


def exemption_warnings(last: FileDigests, config: Configuration) -> Iterator[str]:
    """Warn of new open routes that take requests from one with a credential."""
    table, shapes = MethodTable(config), {parse_route_pattern(x).shape for x in last.routes}
    for path in (each.path for each in (*config.routes, *config.pass_through)):
        if parse_route_pattern(path).shape in shapes or not last.open_methods:
            continue
        methods = [each for each in table.first_serving([path]) if table.is_open(path, each)]
        guarded = {
            route
            for serving in map(table.first_serving, table.fallback_chains(path))
            for method, route in serving.items()
            if method in methods and last.open_methods.get(route, {}).get(method) == ""
        }
        if guarded:
            yield f"the new route {path} needs no authentication, and takes requests from {abbreviate_names(sorted(guarded))}"


def _is_open(routes: dict[str, str], method: str) -> bool:
    return bool(routes.get(method, routes.get(ANY_METHOD)))
