"""Interfaces through which a route's handler lets a client wait. ``crowd.waiting`` implements them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Mapping

    from crowd.http.server.headers import Header
    from crowd.http.server.request import Request
    from crowd.model.clock import Clock
    from crowd.model.message import Position, RouteId


class Acknowledge(Protocol):
    def __call__(self, status_headers: tuple[Header, ...], *, is_delivered: bool) -> None:
        """Send crowd's own response, which confirms that the message is stored."""


class RequestWait(Protocol):
    """One client's wait for the consumer's response."""

    def start(
        self, request: Request, position: Position, message_id: bytes,
        headers: tuple[Header, ...], acknowledge: Acknowledge, *, is_duplicate: bool,
    ) -> None:  # fmt: skip
        """Wait for a stored message's delivery, then respond to `request` or call `acknowledge`.

        `headers` are added to the response. Nothing is sent if the client disconnects meanwhile.
        """


class RouteWaits(Protocol):
    """Decides which requests wait."""

    @property
    def timeouts_s(self) -> Mapping[str, float]:
        """The longest wait of each route that has one, by path."""

    @property
    def upstream_routes(self) -> Container[str]:
        """Paths of the routes with ``response_from = "upstream"``, where every client waits."""

    def prepare_wait_and_headers(
        self, request: Request, route_path: str, route: RouteId, headers: list[Header],
        *, has_cors: bool,
    ) -> tuple[RequestWait | None, list[Header]]:  # fmt: skip
        """Return the request's wait, if it has one, and the headers to store with its message."""


type RouteWaitsFactory = Callable[[Mapping[str, float], Clock, Container[str]], RouteWaits]
"""Returns the `RouteWaits` for a configuration's `timeouts_s` and `upstream_routes`."""
