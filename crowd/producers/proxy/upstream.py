"""Upstreams of proxied requests: client, concurrency limit and metrics."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import fail
from twisted.logger import Logger

from crowd.config import options
from crowd.delivery.credentials import Credentials
from crowd.delivery.formats.encoder import replace_headers
from crowd.http.client.client import Client
from crowd.http.client.endpoint import make_endpoint
from crowd.http.client.failure import FailureKind
from crowd.http.client.pool import Pool
from crowd.http.client.proxy_headers import build_upstream_request_head
from crowd.http.client.request import parse_destination
from crowd.http.client.streaming_exchange import StreamedResponseExchange
from crowd.model.definition import url_origin
from crowd.model.errors import AttemptFailedError, SecretUnreadableError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from twisted.internet.defer import Deferred

    from crowd.http.client.endpoint import ClientEndpoint
    from crowd.http.client.request import HTTPAddress
    from crowd.model.clock import Clock
    from crowd.model.definition import RouteDefinition
    from crowd.model.message import Message

LOG_EVERY_S: Final = 10.0
"""Minimum interval between failure log lines, because an upstream that is down fails every read."""

_FAILURE_LABELS: Final[dict[str, str]] = {
    FailureKind.CONNECT: "unreachable",
    FailureKind.TLS: "unreachable",
    FailureKind.UNSIGNED: "unreachable",
    FailureKind.TIMEOUT: "slow",
    **{kind: kind.value for kind in (
        FailureKind.BROKEN, FailureKind.MALFORMED, FailureKind.LARGE, FailureKind.BUSY,
        FailureKind.LOOP, FailureKind.GONE, FailureKind.STOPPED,
    )},
}  # fmt: skip
"""The values of the label ``why`` of ``crowd_read_failures_total``."""


_STATUS_CLASSES: Final = ("2xx", "2xx", "2xx", "3xx", "4xx", *["5xx"] * 5)
"""By first digit. An accepted WebSocket (101) is a success, and a status above 599 a failure."""


class ReadCounters:
    """Counters of proxied reads since startup, shared by all upstreams of a node."""

    def __init__(self) -> None:
        self.in_flight = 0
        self.seconds = 0.0
        self.body_bytes = 0
        self.responses: dict[str, int] = {"2xx": 0, "3xx": 0, "4xx": 0, "5xx": 0}
        self.failures: dict[str, int] = dict.fromkeys(_FAILURE_LABELS.values(), 0)

    def count_response(self, status: int) -> None:
        """Count a response by status class, whether it came from the upstream or from crowd."""
        self.responses[_STATUS_CLASSES[status // 100]] += 1

    def count_failure(self, kind: str) -> None:
        self.failures[_FAILURE_LABELS[kind]] += 1


class Upstream:
    """Client for one upstream, limited to `reads_max` concurrent reads."""

    _log = Logger()

    def __init__(
        self, clock: Clock, route: RouteDefinition, endpoint: ClientEndpoint, reads_max: int,
        counters: ReadCounters,
    ) -> None:  # fmt: skip
        """Create the client without connecting. Raises ValueError for an invalid upstream URL."""
        assert route.upstream is not None, "a proxied route must have an upstream URL"
        self.url = route.upstream
        self.counters = counters
        self._clock = clock
        self._reads_max = reads_max
        self._in_flight = 0
        self._destination = parse_destination(
            route.upstream, None, preserves_host_header=options.UPSTREAM_KEEP_HOST.value_in(route)
        )
        secure = self._destination.scheme == "https"
        self._pool = Pool(clock, endpoint, route.timeout_us / 1e6, secure=secure)
        self._client = Client(self._pool)
        self._credentials = Credentials(options.UPSTREAM_LOGIN, route, clock.seconds)
        self._unlogged = 0
        self._next_log_s = 0.0

    @property
    def is_at_concurrency_limit(self) -> bool:
        return self._in_flight >= self._reads_max

    def acquire_slot(self) -> float:
        """Count a request as in flight; return the start time to pass to `release_slot`."""
        self._in_flight += 1
        self.counters.in_flight += 1
        return self._clock.seconds()

    def release_slot(self, started_s: float) -> None:
        self._in_flight -= 1
        self.counters.in_flight -= 1
        self.counters.seconds += self._clock.seconds() - started_s

    def send_request(
        self, message: Message, via_nodes: Iterable[bytes], client_connection: object = None,
        hop_by_hop: bytes = b"",
        exchange: Callable[[bytes, bytes, object], StreamedResponseExchange] = StreamedResponseExchange,
    ) -> Deferred[Any]:  # fmt: skip
        """Send a request. Fires with a treq response once the head arrives; cancelling aborts it.

        `via_nodes` lists the nodes that it has passed, `client_connection` is for NTLM, and
        `hop_by_hop` has additional header lines. Fails with AttemptFailedError.
        """
        try:
            auth_headers = self._credentials.auth_headers()
        except SecretUnreadableError as error:
            return fail(AttemptFailedError(FailureKind.UNSIGNED, str(error)))
        if auth_headers:
            message = replace_headers(message, auth_headers)
        head, uses_connection_auth = build_upstream_request_head(
            message, self._destination, via_nodes, hop_by_hop
        )
        auth_client = client_connection if uses_connection_auth else None
        return self._client.send_request(exchange(head, message.body, auth_client))

    def report_failure(self, error: AttemptFailedError, what: str) -> None:
        """Count a failed request, and log it at most once per `LOG_EVERY_S`."""
        self.counters.count_failure(error.kind)
        self._unlogged += 1
        now_s = self._clock.seconds()
        if now_s >= self._next_log_s:
            self._next_log_s = now_s + LOG_EVERY_S
            self._log.warn(
                "{what} {upstream} failed: {why}: {words} ({count} since the last report)",
                what=what, upstream=url_origin(self.url), why=_FAILURE_LABELS[error.kind],
                words=error.detail, count=self._unlogged,
            )  # fmt: skip
            self._unlogged = 0

    def close(self) -> None:
        self._pool.close()

    def abort(self) -> None:
        self._pool.abort()


class UpstreamRegistry:
    """Registry of a node's upstreams. Routes with the same URL and settings share one."""

    def __init__(
        self, reactor: Any, reads_max: int,
        endpoint_for: Callable[[Any, HTTPAddress, RouteDefinition], ClientEndpoint] = make_endpoint,
    ) -> None:  # fmt: skip
        self.counters = ReadCounters()
        self._reactor = reactor
        self._endpoint_for = endpoint_for
        self._reads_max = reads_max
        self._by_key: dict[tuple[Any, ...], Upstream] = {}

    def get_or_create(self, route: RouteDefinition) -> Upstream:
        """Return a route's upstream, creating it if needed. Raises ValueError if it is invalid."""
        key = _upstream_key(route)
        if key not in self._by_key:
            assert route.upstream is not None, "a proxied route must have an upstream URL"
            endpoint = self._endpoint_for(
                self._reactor, parse_destination(route.upstream, None), route
            )
            self._by_key[key] = Upstream(
                self._reactor, route, endpoint, self._reads_max, self.counters
            )
        return self._by_key[key]

    def close_unused_upstreams(self, routes: Iterable[RouteDefinition]) -> None:
        kept = {_upstream_key(route) for route in routes if route.upstream is not None}
        for key in [key for key in self._by_key if key not in kept]:
            self._by_key.pop(key).close()

    def abort(self) -> None:
        for upstream in self._by_key.values():
            upstream.abort()


def _upstream_key(route: RouteDefinition) -> tuple[Any, ...]:
    return (route.upstream, route.timeout_us, route.reach, route.proof, route.options)
