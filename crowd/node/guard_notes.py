"""Notes about requests that 0.4.0 served, and that a route's guards may now reject. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.model.route_pattern import parse_route_pattern
from crowd.producers.admission.guards import (
    RouteGuards,
    allowed_script_names,
    routes_lacking_a_guard,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration


def guard_notes(configuration: Configuration) -> Iterator[str]:
    guards = {x.path: RouteGuards() for x in (*configuration.routes, *configuration.pass_through)}
    guards |= {each.path: RouteGuards.of(each) for each in configuration.policies}
    # For each route, the routes that lack one of its guards.
    weaker = {
        route: [each for each in guards if each != route and own.adds_to(guards[each])]
        for route, own in guards.items()
    }
    if routes := [route for route in guards if any(_is_wider(x, route) for x in weaker[route])]:
        yield (
            f"the guards of {', '.join(routes)} now also cover index.php, an omitted slash and paths "
            "below a name like a script's, so a path such as /domains/a.pl/records beside /domains/<name> can get 400 "
            "or 403; to serve it as 0.4.0 did, give it a route of its own, such as /domains/<name>/records"
        )
    # No file shows whether a proxy sets the header.
    has_api = any(each.upstream for each in (*configuration.routes, *configuration.pass_through))
    if not (has_api or any(each.is_http for each in configuration.consumer_settings)):
        return
    yield (
        "if a proxy sets the header SCRIPT_NAME: it is now removed unless node.trusted_proxies lists "
        "that proxy, and its value is more than /"
    )
    if routes := [path for path, names in allowed_script_names(configuration).items() if not names]:
        yield (
            f"if a proxy sets the header SCRIPT_NAME: requests to {', '.join(routes)} now get 400; list "
            'its value there, as in script_names = ["/app"], or allow any with "*", as 0.4.0 did'
        )


def script_name_warnings(configuration: Configuration) -> Iterator[str]:
    restricted = allowed_script_names(configuration)
    for route in routes_lacking_a_guard(configuration):
        if route not in restricted:
            yield (
                f'route {route}: script_names = "*" lets a client pass the guards of other routes, '
                "unless your proxy always replaces or removes SCRIPT_NAME; list the prefixes instead"
            )


def _is_wider(route: str, guarded: str) -> bool:
    """Return whether `route` may get a path that a server takes for one of `guarded`."""
    wide, narrow = parse_route_pattern(route), parse_route_pattern(guarded)
    if not wide.names or wide.specificity <= narrow.specificity:
        return False
    pairs = zip(wide.rules[0].literal_prefix, narrow.rules[0].literal_prefix, strict=False)
    return all(first.lower() == second.lower() for first, second in pairs)
