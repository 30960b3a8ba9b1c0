"""Concurrency limits for routes that are only proxied (``store = false``), per process.

Ordinary requests and long-lived streams (WebSockets, event streams) have separate limits, so that
idle streams do not block logins. Routes that store messages count against neither.

Invariant: pass-through connections never use more than half of the process's file descriptors. Each
takes two, so each of the two limits is capped at an eighth of them. Temporary files get another
eighth (`crowd.producers.proxy.spool_storage`).
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Final, Protocol

from crowd.sockets import descriptors

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from crowd.config.policy import AdmissionPolicy
    from crowd.model.definition import RouteDefinition
    from crowd.producers.route_matcher import RouteMatcher

    RouteAndPolicy = tuple[RouteDefinition, AdmissionPolicy | None]

DESCRIPTORS_PER_SLOT: Final = 8


class ConnectionLimitKind(enum.StrEnum):
    """Which limit a connection counts against. The value is its key in ``[limits]``."""

    REQUEST = "max_proxy_requests"
    STREAM = "max_streams"


class InFlightPassThroughRequest(Protocol):
    """A pass-through request in flight. `route_config` is that of its route when it began."""

    route_config: RouteAndPolicy

    def lacks_guard_of(self, matcher: RouteMatcher) -> bool:
        """Return whether this is a stream that would now have to pass a further guard."""

    def close_gracefully(self) -> None:
        """End the request at a message boundary if it is a WebSocket or an event stream."""


class PassThroughConnectionLimiter:
    """Limits the concurrent requests on routes that only proxy (``store = false``).

    WebSockets and Server-Sent Events count against a separate limit.
    """

    def __init__(
        self, requests_max: int, streams_max: int,
        descriptors_max: Callable[[], int] = descriptors.open_file_soft_limit,
    ) -> None:  # fmt: skip
        self._configured = {
            ConnectionLimitKind.REQUEST: requests_max,
            ConnectionLimitKind.STREAM: streams_max,
        }
        self._descriptors_max = descriptors_max  # a node raises it after this is built
        self._kind_by_request: dict[InFlightPassThroughRequest, ConnectionLimitKind] = {}
        self._in_use = dict.fromkeys(ConnectionLimitKind, 0)
        self._route_configs: frozenset[RouteAndPolicy] | None = None
        self.matcher: RouteMatcher | None = None
        """That of the last reload."""

    def in_use(self, kind: ConnectionLimitKind) -> int:
        return self._in_use[kind]

    def limit(self, kind: ConnectionLimitKind) -> int:
        configured, descriptors_max = self._configured[kind], self._descriptors_max()
        if descriptors_max < 0:  # unlimited
            return configured
        return min(configured, descriptors_max // DESCRIPTORS_PER_SLOT)

    def describe_limit(self, kind: ConnectionLimitKind) -> str:
        """Return the error text for a client that hit the `kind` limit, with how to raise it."""
        limit = self.limit(kind)
        setting = f"limits.{kind.value}" if limit == self._configured[kind] else "ulimit -n"
        return f"The limit of {limit:,} connections per process is reached; raise {setting}"

    def acquire(self, request: InFlightPassThroughRequest, kind: ConnectionLimitKind) -> bool:
        """Count `request` against the `kind` limit; return False if that limit is reached.

        A request that turns into a stream thereby moves from one limit to the other.
        """
        held = self._kind_by_request.get(request)
        if held is not kind and self._in_use[kind] >= self.limit(kind):
            return False
        if held is not None:
            self._in_use[held] -= 1
        self._kind_by_request[request] = kind
        self._in_use[kind] += 1
        return True

    def release(self, request: InFlightPassThroughRequest) -> None:
        held = self._kind_by_request.pop(request, None)
        if held is not None:
            self._in_use[held] -= 1

    def is_obsolete(self, request: InFlightPassThroughRequest) -> bool:
        """Return whether a reload changed its route or guarded its path, or the process is stopping."""
        if self._route_configs is not None and request.route_config not in self._route_configs:
            return True
        return self.matcher is not None and request.lacks_guard_of(self.matcher)

    def close_streams_of_obsolete_routes(
        self, current_route_configs: Iterable[RouteAndPolicy]
    ) -> None:
        """Close the WebSockets and event streams of routes that are not configured as before."""
        self._route_configs = frozenset(current_route_configs)
        for request in list(self._kind_by_request):
            if self.is_obsolete(request):
                request.close_gracefully()
