"""Upstreams of proxied requests: client, concurrency limit and metrics."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import fail
from twisted.logger import Logger

from crowd.config import options
from crowd.config.codec import decode_upstream
from crowd.credentials.files import file_versions
from crowd.credentials.http_auth import HTTPAuthCredentials, replace_headers
from crowd.http.client.endpoint import make_endpoint
from crowd.http.client.failure import FailureKind
from crowd.http.client.pool_factory import make_pool, parse_destinations
from crowd.http.client.proxy_headers import build_upstream_request_head
from crowd.http.client.streaming_exchange import StreamedResponseExchange
from crowd.model.errors import AttemptFailedError, SecretUnreadableError
from crowd.model.instance_status import merge_statuses, with_outage
from crowd.model.log_throttle import LogThrottle
from crowd.producers.proxy.access_recheck import AccessRecheck

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from twisted.internet.defer import Deferred

    from crowd.http.client.pool_factory import EndpointFactory
    from crowd.model.clock import Clock
    from crowd.model.definition import RouteDefinition
    from crowd.model.instance_status import InstanceStatus
    from crowd.model.message import Message
    from crowd.producers.proxy.spool_storage import SpoolStorage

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

StartTimeSeconds = float


class ProxyMetrics:
    """Metrics of proxied requests since startup, shared by all upstreams of a process."""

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

    def metric_samples(self) -> dict[str, float]:
        samples = {
            "crowd_reads_in_flight": self.in_flight,
            "crowd_read_seconds_total": self.seconds,
            "crowd_read_body_bytes_total": self.body_bytes,
        }
        for status, count in self.responses.items():
            samples[f'crowd_read_answers_total{{status="{status}"}}'] = count
        for why, count in self.failures.items():
            samples[f'crowd_read_failures_total{{why="{why}"}}'] = count
        return samples


class Upstream:
    """HTTP client for one upstream service, with a limit on concurrent GET, HEAD and OPTIONS."""

    _log = Logger()

    def __init__(self, registry: UpstreamRegistry, route: RouteDefinition) -> None:
        """Create the client without connecting. Raises ValueError for an invalid upstream URL."""
        assert route.upstream is not None, "a proxied route must have an upstream URL"
        service = decode_upstream(route)
        self.name = ", ".join(service.origins)
        first, *others = service.origins
        self._short_name = f"{first} and {len(others)} more" if others else first
        self.file_versions = file_versions(service)
        self.counters = registry.counters
        clock = registry.reactor
        self._clock: Clock = clock
        self._reads_max = registry.reads_max
        self._in_flight = 0
        destinations = parse_destinations(service)
        self._destination = destinations[0]
        keepalive = options.KEEPALIVE.value_or_default(route)
        if keepalive is None:  # a TLS handshake costs much more than a request
            keepalive = self._destination.scheme == "https"
        self.pool = make_pool(
            clock, destinations, service, registry.endpoint_for, keepalive=keepalive
        )
        self._credentials = HTTPAuthCredentials(service, clock.seconds)
        self._unlogged = 0
        self._log_throttle = LogThrottle(LOG_EVERY_S)

    @property
    def is_at_concurrency_limit(self) -> bool:
        return self._in_flight >= self._reads_max

    def record_request_start(self) -> StartTimeSeconds:
        """Count a request as in flight; return the start time to pass to `record_request_end`."""
        self._in_flight += 1
        self.counters.in_flight += 1
        return self._clock.seconds()

    def record_request_end(self, started_s: StartTimeSeconds) -> None:
        self._in_flight -= 1
        self.counters.in_flight -= 1
        self.counters.seconds += self._clock.seconds() - started_s

    def send_request(
        self, message: Message, visited_node_ids: Iterable[bytes], client_connection: object = None,
        extra_header_lines: bytes = b"",
        make_exchange: Callable[..., StreamedResponseExchange] = StreamedResponseExchange,
        *, adds_via: bool = True,
    ) -> Deferred[Any]:  # fmt: skip
        """Send a request. Fires with the response once its head arrives; cancelling aborts it.

        `visited_node_ids` are the crowd nodes that it has passed, for loop detection.
        `client_connection` ties NTLM authentication to one client. `extra_header_lines` are
        serialized hop-by-hop headers. `make_exchange` builds the object that writes the request and
        reads the response. Fails with AttemptFailedError.
        """
        try:
            auth_headers = self._credentials.auth_headers()
        except SecretUnreadableError as error:
            return fail(AttemptFailedError(FailureKind.UNSIGNED, str(error)))
        if auth_headers:
            message = replace_headers(message, auth_headers)
        head, uses_connection_auth = build_upstream_request_head(
            message, self._destination, visited_node_ids, extra_header_lines, adds_via=adds_via
        )
        ntlm_client_key = client_connection if uses_connection_auth else None
        return self.pool.send(make_exchange(head, message.body, ntlm_client_key))

    def instance_statuses(self) -> list[InstanceStatus]:
        return with_outage(self.pool.balancer.statuses(), self._short_name)

    def report_failure(self, error: AttemptFailedError, log_prefix: str) -> None:
        """Count a failed request, and log it at most once per `LOG_EVERY_S`."""
        self.counters.count_failure(error.kind)
        self._unlogged += 1
        if self._log_throttle.allow(self._clock.seconds()):
            is_named_by_url = self.pool.balancer.only_instance or not error.address
            upstream = self.name if is_named_by_url else error.address
            self._log.warn(
                "{what} {upstream} failed: {why}: {words} ({count} since the last report)",
                what=log_prefix, upstream=upstream, why=_FAILURE_LABELS[error.kind],
                words=error.detail, count=self._unlogged,
            )  # fmt: skip
            self._unlogged = 0


@dataclass(eq=False)
class UpstreamRegistry:
    """Registry of a process's upstreams. Routes with the same URL and settings share one.

    `reads_max` limits each upstream's concurrent GET, HEAD and OPTIONS requests. `node_id`
    identifies this node in the Crowd-Through header of proxied requests, for loop detection.
    Without `spool_storage`, no body is buffered.
    """

    reactor: Any
    reads_max: int
    node_id: bytes
    endpoint_for: EndpointFactory = make_endpoint
    spool_storage: SpoolStorage | None = None

    def __post_init__(self) -> None:
        self.counters = ProxyMetrics()
        self.access_recheck = AccessRecheck(self.reactor)
        self._by_key: dict[tuple[Any, ...], Upstream] = {}
        self._replaced: list[Upstream] = []  # in use until the next router is activated

    def get_or_create(self, route: RouteDefinition) -> Upstream:
        """Return a route's upstream; a new one if a file with its credentials has changed.

        Raises ValueError if it is invalid.
        """
        key = _upstream_cache_key(route)
        current = self._by_key.get(key)
        if current is not None and current.file_versions != file_versions(decode_upstream(route)):
            self._replaced.append(self._by_key.pop(key))
        if key not in self._by_key:
            self._by_key[key] = Upstream(self, route)
        return self._by_key[key]

    def close_unused_upstreams(self, routes: Iterable[RouteDefinition]) -> None:
        kept = {_upstream_cache_key(route) for route in routes if route.upstream is not None}
        for key in [key for key in self._by_key if key not in kept]:
            # An admitted request may still wait for its body, a signing key or an earlier request.
            self._by_key.pop(key).pool.drain()
        while self._replaced:
            self._replaced.pop().pool.drain()

    def instance_statuses(self) -> tuple[InstanceStatus, ...]:
        upstreams = list(self._by_key.values())
        return merge_statuses(status for each in upstreams for status in each.instance_statuses())

    def abort(self) -> None:
        for upstream in (*self._by_key.values(), *self._replaced):
            upstream.pool.abort()


def _upstream_cache_key(route: RouteDefinition) -> tuple[Any, ...]:
    return (route.upstream, route.timeout_us, route.reach, route.proof, route.options)
