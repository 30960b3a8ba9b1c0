"""Warnings about a route that another one of equal rank leaves without requests. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.policy import ANY_METHOD
from crowd.config.route_methods import MethodTable, served_methods
from crowd.model.route_pattern import parse_route_pattern

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration


def shadowed_route_warnings(config: Configuration) -> Iterator[str]:
    table = MethodTable(config)
    for route in (*config.routes, *config.pass_through):
        served = table.first_serving(table.of_same_shape(route.path))
        rivals = {
            served.get(x) or served[ANY_METHOD] for x in served_methods(route) or [ANY_METHOD]
        }
        if rivals and route.path not in rivals:
            yield (
                f"route {route.path} gets no requests, because {min(rivals)} matches the same ones and "
                "comes first; remove one of them, or give them different methods"
            )


def bare_prefix_warnings(config: Configuration) -> Iterator[str]:
    """Name the routes that were shadowed up to 0.5.0, such as ``/a/`` after ``/a/<path:rest>``."""
    wildcards: dict[tuple[str, ...], str] = {}
    for route in (*config.routes, *config.pass_through):
        rule = parse_route_pattern(route.path).rules[-1]
        shapes = tuple(each.shape for each in rule.segments)
        if rule.is_bare_prefix:
            wildcards.setdefault(shapes, route.path)
        elif rule.has_trailing_slash and shapes in wildcards:
            yield (
                f"route {route.path} now gets its requests, with only its own guards; up to 0.5.0, "
                f"{wildcards[shapes]} and its consumers got those of its methods. "
                f"To keep that, remove route {route.path} before you upgrade, or subscribe them to it"
            )
