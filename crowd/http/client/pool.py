"""Connection pool for one consumer or upstream: the IAgent under treq.

It enforces connect, response and idle timeouts, and sends an `HTTPExchange`'s bytes unchanged
(invariant I9; docs/internals/decisions/0007-treq-over-own-agent.md).

NTLM and Negotiate authenticate the connection (RFC 4559, section 6), so any later request on it
would run as that user. Such a request gets a dedicated connection, which is kept only after a 401,
and only for the same client's next handshake step.

Invariant: open connections never exceed the peak number of concurrent exchanges, plus
`AUTH_CONNECTIONS_MAX`. An idle connection is used before a new one is opened.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.protocol import Factory
from twisted.web.iweb import IAgent
from zope.interface import implementer

from crowd.http.client.connection import ClientConnection, HTTPExchange
from crowd.http.client.endpoint import CONNECT_TIMEOUT_S
from crowd.http.client.failure import FailureKind
from crowd.model.errors import AttemptFailedError
from crowd.sockets.error_text import describe_failure

if TYPE_CHECKING:
    from collections.abc import Callable

    from twisted.python.failure import Failure

    from crowd.http.client.endpoint import ClientEndpoint
    from crowd.model.clock import Clock, Timer

IDLE_S: Final = 4.0
"""Below the 5 s idle timeout of Node.js and Apache, so that requests rarely race with a close."""

CONNECTION_AGE_MAX_S: Final = 30.0
"""Makes a DNS change take effect within a minute, even under steady traffic."""

TIMEOUT_CHECK_S: Final = 0.5
"""Maximum interval between timeout checks. One shared timer avoids a per-request cost."""

TIMEOUT_CHECK_MIN_S: Final = 0.02

IMMEDIATE_WRITES_MAX: Final = 8
"""Up to this many exchanges in flight, a request is written immediately, which saves a millisecond
on a busy leader. Above it, writes are batched per reactor iteration, so that the consumer wakes
once.
"""

AUTH_CONNECTIONS_MAX: Final = 256
"""Maximum connections reserved for unfinished handshakes. The oldest is evicted."""


class _ClientConnectionFactory(Factory):
    noisy = False  # do not log every connection

    def __init__(self, connection: ClientConnection) -> None:
        self._connection = connection

    def buildProtocol(self, addr: Any) -> ClientConnection:  # noqa: ARG002, N802  Twisted's names
        return self._connection


@implementer(IAgent)
class Pool:
    """HTTP/1.1 connection pool for one server, which runs `HTTPExchange`s and times them out."""

    def __init__(
        self,
        clock: Clock,
        endpoint: ClientEndpoint,
        timeout_s: float,
        *,
        secure: bool,
        may_send: Callable[[], bool] | None = None,
        record_time: Callable[[float], None] | None = None,
        concurrency_max: float = float("inf"),
    ) -> None:
        """Create an empty pool.

        `timeout_s` limits an exchange, including connecting and a retry on another connection. For
        a streamed response it applies to the head and then to each chunk. `may_send` checks the
        leader lease just before writing. `record_time` receives the time spent processing
        responses. Exchanges beyond `concurrency_max` are queued; the caller must limit their
        number.
        """
        self.clock = clock
        self._endpoint = endpoint
        self.timeout_s = timeout_s
        self.secure = secure
        self._may_send = may_send
        self.record_time = record_time
        self.concurrency_max = concurrency_max
        self._check_interval_s = min(TIMEOUT_CHECK_S, max(TIMEOUT_CHECK_MIN_S, timeout_s / 10))
        self._open: set[ClientConnection] = set()
        self._idle: list[ClientConnection] = []  # subset of `_open`
        self._auth_connections: dict[object, ClientConnection] = {}  # subset of `_open`
        self._connecting: dict[HTTPExchange, Deferred[Any]] = {}
        self._queued: deque[HTTPExchange] = deque()
        self._unsent: list[tuple[ClientConnection, HTTPExchange]] = []  # for the next iteration
        self._check_timer: Timer | None = None
        self._closed = False

    @property
    def origin(self) -> str:
        """Scheme, host and port of the server, as the start of a URL."""
        return f"{'https' if self.secure else 'http'}://{self._endpoint.authority}"

    # --- IAgent -----------------------------------------------------------------------------------

    def request(
        self,
        method: bytes,  # noqa: ARG002  the exchange has it in its original case
        uri: bytes,  # noqa: ARG002  the exchange has the target's original bytes
        headers: Any = None,  # noqa: ARG002  only treq's Accept-Encoding, which is not sent
        bodyProducer: Any = None,  # noqa: N803  Twisted's name
    ) -> Deferred[Any]:
        """Send an `HTTPExchange`. Fires with its response, or fails with AttemptFailedError.

        Fires within the timeout plus `TIMEOUT_CHECK_S`. The timeout starts when the exchange leaves
        the queue, where it waits at most one further timeout. Cancelling aborts the exchange.
        """
        exchange = bodyProducer
        if not isinstance(exchange, HTTPExchange):
            raise TypeError(f"expected an HTTPExchange, found {exchange!r}")
        deferred = exchange.deferred = Deferred(self._cancel_exchange)
        if self._closed:
            exchange.fail(AttemptFailedError(FailureKind.STOPPED, "the connection pool is closed"))
        elif self._is_full:
            self._queued.append(exchange)
        else:
            self._start_exchange(exchange)
        return deferred

    @property
    def _is_full(self) -> bool:
        in_flight = len(self._connecting) + len(self._open) - len(self._idle)
        return in_flight >= self.concurrency_max

    def _start_exchange(self, exchange: HTTPExchange) -> None:
        now_s = self.clock.seconds()
        exchange.deadline_s = now_s + self.timeout_s
        if exchange.ntlm_client_key is not None:
            connection = self._auth_connections.pop(exchange.ntlm_client_key, None)
        else:
            connection = self._idle.pop() if self._idle else None
            if (
                connection is not None
                and now_s + IDLE_S - connection.deadline_s > exchange.idle_s_max
            ):
                connection.close_idle()
                connection = None
        if connection is None:
            self._connect(exchange)
            return
        exchange.reused = True
        connection.assign_exchange(exchange)
        if len(self._open) - len(self._idle) <= IMMEDIATE_WRITES_MAX:
            self._send_unless_lease_expired(connection, exchange)
            return
        if not self._unsent:
            self.clock.callLater(0, self._flush_unsent_requests)
        self._unsent.append((connection, exchange))

    def _flush_unsent_requests(self) -> None:
        unsent, self._unsent = self._unsent, []
        for connection, exchange in unsent:
            if connection.exchange is exchange:  # otherwise the connection has closed
                self._send_unless_lease_expired(connection, exchange)

    def _send_unless_lease_expired(
        self, connection: ClientConnection, exchange: HTTPExchange
    ) -> None:
        # The leader lease may have expired since the attempt began, if the process was suspended.
        if self._may_send is None or self._may_send():
            connection.send_request(exchange)
        else:
            connection.abort()
            exchange.fail(
                AttemptFailedError(FailureKind.FENCED, "this node may no longer be the leader")
            )

    def close(self) -> None:
        """Reject new exchanges, and close each connection once it is idle."""
        self._closed = True
        for connection in [*self._idle, *self._auth_connections.values()]:
            connection.close_idle()

    def abort(self) -> None:
        """Abort all connections; exchanges fail as STOPPED."""
        self.close()
        for exchange in [*self._queued, *self._connecting]:
            self._fail_unconnected_exchange(
                exchange, FailureKind.STOPPED, "delivery from this node is stopping"
            )
        for connection in list(self._open):
            connection.abort_with_error(FailureKind.STOPPED, "delivery from this node is stopping")
        if self._check_timer is not None:
            self._check_timer.cancel()
            self._check_timer = None

    def _cancel_exchange(self, deferred: Deferred[Any]) -> None:
        """Abort the request whose `deferred` was cancelled."""
        # Search for the exchange: a canceller that referred to it would form a reference cycle.
        for connection in self._open:
            if connection.exchange is not None and connection.exchange.deferred is deferred:
                connection.abort_with_error(FailureKind.STOPPED, "cancelled")
                return
        for exchange in [*self._queued, *self._connecting]:
            if exchange.deferred is deferred:
                self._fail_unconnected_exchange(exchange, FailureKind.STOPPED, "cancelled")

    def _fail_unconnected_exchange(
        self, exchange: HTTPExchange, kind: FailureKind, reason: str
    ) -> None:
        exchange.fail(AttemptFailedError(kind, reason))
        connecting = self._connecting.get(exchange)
        if connecting is not None:
            connecting.cancel()
        elif exchange in self._queued:
            self._queued.remove(exchange)

    # --- Connecting -------------------------------------------------------------------------------

    def _connect(self, exchange: HTTPExchange) -> None:
        now_s = self.clock.seconds()
        exchange.reused = False
        exchange.connect_until_s = min(exchange.deadline_s, now_s + CONNECT_TIMEOUT_S)
        connection = ClientConnection(self, exchange)
        connection.deadline_s = exchange.connect_until_s
        connection.reusable_until_s = now_s + CONNECTION_AGE_MAX_S
        connecting = self._endpoint.connect(_ClientConnectionFactory(connection))
        self._connecting[exchange] = connecting
        connecting.addCallback(self._on_connected, exchange)
        connecting.addErrback(self._on_connect_failed, exchange)
        self._schedule_timeout_check()

    def _on_connected(self, connection: ClientConnection, exchange: HTTPExchange) -> None:
        del self._connecting[exchange]
        if not connection.is_closed:
            self._open.add(connection)

    def _on_connect_failed(self, reason: Failure, exchange: HTTPExchange) -> None:
        del self._connecting[exchange]
        error = reason.value
        if not isinstance(error, AttemptFailedError):
            error = AttemptFailedError(FailureKind.CONNECT, describe_failure(reason))
        exchange.fail(error)

    def on_connection_ready(self, connection: ClientConnection) -> None:
        exchange = connection.exchange
        if exchange is None or exchange.deferred is None:
            connection.abort()
        else:
            connection.assign_exchange(exchange)
            self._send_unless_lease_expired(connection, exchange)

    # --- Connection reuse -------------------------------------------------------------------------

    def on_connection_released(
        self, connection: ClientConnection, exchange: HTTPExchange | None
    ) -> None:
        now_s = self.clock.seconds()
        connection.deadline_s = now_s + IDLE_S
        if (
            exchange is None
            or exchange.closes_connection
            or not connection.is_reusable
            or self._closed
        ):
            connection.abort()
        elif (
            exchange.ntlm_client_key is not None
        ):  # the age limit does not apply during a handshake
            self._pin_connection_for_auth_handshake(connection, exchange.ntlm_client_key)
        elif now_s < connection.reusable_until_s:
            self._idle.append(connection)
        else:
            connection.close_idle()
        if self._queued:
            self._start_queued_exchanges()

    def _pin_connection_for_auth_handshake(
        self, connection: ClientConnection, ntlm_client_key: object
    ) -> None:
        if connection.status != 401 or ntlm_client_key in self._auth_connections:
            connection.abort()
            return
        if len(self._auth_connections) >= AUTH_CONNECTIONS_MAX:
            next(iter(self._auth_connections.values())).abort()
        connection.ntlm_client_key = ntlm_client_key
        self._auth_connections[ntlm_client_key] = connection

    def on_connection_broken(
        self, connection: ClientConnection, exchange: HTTPExchange, error: AttemptFailedError
    ) -> None:
        """Retry once on a new connection if a reused one broke before any response byte.

        The server most likely closed it while idle. If it did process the request, the duplicate is
        acceptable: reads are idempotent (RFC 9110, 9.2.2), and messages are delivered at least once
        with the same id (invariant I4).
        """
        got_no_response = error.kind == FailureKind.BROKEN and connection.received == 0
        if (
            got_no_response and exchange.reused and not exchange.no_retry and not self._closed
            and exchange.deferred is not None and self.clock.seconds() < exchange.deadline_s
        ):  # fmt: skip
            exchange.no_retry = True
            self._connect(exchange)
            self.remove_connection(connection)
        else:
            self.remove_connection(connection)
            exchange.on_connection_error(connection, error)

    def remove_connection(self, connection: ClientConnection) -> None:
        self._open.discard(connection)
        if connection in self._idle:
            self._idle.remove(connection)
        if self._auth_connections.get(connection.ntlm_client_key) is connection:
            del self._auth_connections[connection.ntlm_client_key]
        if self._queued:
            self._start_queued_exchanges()

    def _start_queued_exchanges(self) -> None:
        while self._queued and not self._is_full:
            self._start_exchange(self._queued.popleft())

    # --- Deadlines --------------------------------------------------------------------------------

    def _schedule_timeout_check(self) -> None:
        if self._check_timer is None and (self._open or self._connecting or self._queued):
            self._check_timer = self.clock.callLater(self._check_interval_s, self._check_timeouts)

    def _check_timeouts(self) -> None:
        self._check_timer = None
        now_s = self.clock.seconds()
        for exchange in [each for each in self._connecting if each.connect_until_s <= now_s]:
            self._fail_unconnected_exchange(exchange, FailureKind.CONNECT, "connection timed out")
        for connection in list(self._open):
            active = connection.exchange
            if active is None:
                if connection.deadline_s <= now_s and connection.closing:
                    connection.abort()
                elif connection.deadline_s <= now_s:
                    connection.close_idle()
            elif connection.deadline_s > now_s or active.awaits_request_body:
                active.on_slow_response(connection)
            elif connection.is_ready:
                reason = f"{active.timeout_text} within {self.timeout_s:g} s"
                connection.abort_with_error(FailureKind.TIMEOUT, reason)
            else:
                connection.abort_with_error(FailureKind.TLS, "TLS handshake timed out")
        self._start_queued_exchanges()
        self._schedule_timeout_check()
