"""The HTTP methods that a route serves. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.config.policy import ANY_METHOD

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.model.definition import RouteDefinition

USUAL_METHODS: Final = ("DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PUT")
"""The methods that ``Allow`` lists for a route that accepts every method. Access rules log their digests."""

READ_METHODS: Final = ("GET", "HEAD", "OPTIONS")


def served_methods(route: RouteDefinition) -> Sequence[str] | None:
    """Return those that it stores or proxies, or None for all."""
    if ANY_METHOD in route.methods:
        return None
    return (*route.methods, *(READ_METHODS if route.reads == "proxy" else ()))
