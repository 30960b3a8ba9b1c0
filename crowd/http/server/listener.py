# ruff: noqa: N802 - Twisted's names
"""Listening ports for producers, and the state shared by their connections.

One timer checks all connection deadlines, instead of one timer per request. Accepting pauses under
overload. On shutdown the listener stops accepting and lets requests in flight finish.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, cast

import msgspec
from twisted.application.service import Service
from twisted.internet.defer import Deferred, FirstError, gatherResults
from twisted.internet.interfaces import IProtocolNegotiationFactory
from twisted.internet.protocol import Factory
from twisted.internet.task import LoopingCall, deferLater
from twisted.logger import Logger
from twisted.web.http import datetimeToString
from zope.interface import implementer

from crowd.http.server.channel import HTTPChannel
from crowd.http.server.fair_share import share_budget
from crowd.http.server.memory_budget import BodyMemoryBudget, StalledBodyDetector
from crowd.sockets.descriptors import (
    DescriptorMonitor,
    is_near_open_file_limit,
    open_file_soft_limit,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from twisted.internet.interfaces import IAddress
    from twisted.python.failure import Failure

    from crowd.http.server.channel import RequestRouter
    from crowd.http.server.limits import HTTPServerLimits
    from crowd.http.server.request import Request, ResponseRecorder
    from crowd.model.clock import Clock

ACCEPT_QUEUED_S: Final = 0.05
"""Time at shutdown to accept the kernel's queued connections, which a close would reset."""

IDLE_WHEN_FULL_S: Final = 5.0
"""Idle timeout while the connection limit is reached and other clients are waiting."""

SHARED_AT_ONCE_MAX: Final = 1_000
"""Connections up to which the memory budget is shared out without a pause: about 20 ms."""

TIMEOUT_CHECK_S: Final = 0.5
"""Interval of deadline checks. Deadlines span seconds; checking 20,000 connections takes 2 ms."""

REACTOR_LAG_MAX_S: Final = 0.5
"""Reactor lag above which accepting pauses. It corresponds to about 10,000 queued requests."""


class ConnectionLimit:
    """Backpressure on accepting connections (invariant I7).

    At the connection limit, or while the reactor lags, new clients wait in the kernel's accept
    queue. Accepting and then closing would lose their requests; accepting too many would time out
    everyone. `on_change` is called whenever `is_accepting` changes.
    """

    def __init__(self, connections_max: int) -> None:
        self._stop_at = connections_max
        # Hysteresis: resuming after every close would cost two system calls per connection.
        self._resume_at = connections_max - max(1, connections_max // 20)
        self._is_full = False
        self._is_lagging = False
        self.lacks_descriptors = False
        self.pauses = 0
        """Number of times accepting was paused, for metrics."""
        self.is_accepting = True
        self.on_change: Callable[[], None] = lambda: None

    @property
    def is_full(self) -> bool:
        """Whether the connection limit is reached or file descriptors are low."""
        return self._is_full or self.lacks_descriptors

    def record_connection_count(self, connections: int) -> None:
        if connections >= self._stop_at:
            self._is_full = True
        elif connections <= self._resume_at:
            self._is_full = False
        self._update_is_accepting()

    def record_reactor_lag(self, lag_s: float) -> None:
        self._is_lagging = lag_s > REACTOR_LAG_MAX_S
        self._update_is_accepting()

    def set_low_on_file_descriptors(self, *, is_low: bool) -> None:
        self.lacks_descriptors = is_low
        self._update_is_accepting()

    def _update_is_accepting(self) -> None:
        is_accepting = not (self.is_full or self._is_lagging)
        if is_accepting != self.is_accepting:
            self.is_accepting = is_accepting
            self.pauses += not is_accepting
            self.on_change()


class _NullRecorder:
    def record_reply(self, request: Request) -> None:
        """Record nothing."""

    def record_stream(self, request: Request, status: int, body_bytes: int) -> None:
        """Record nothing."""


@implementer(IProtocolNegotiationFactory)
class HTTPChannelFactory(Factory):
    """Factory of the server's connections, and the state they share (`HTTPServerState`)."""

    noisy = False
    log = Logger()

    def __init__(
        self,
        clock: Clock,
        router: RequestRouter,
        limits: HTTPServerLimits,
        wall_s: Callable[[], float],
    ) -> None:
        self.limits = limits
        self.descriptors = DescriptorMonitor()
        self._logged_shortage = False
        self.budget = BodyMemoryBudget(limits.in_flight_bytes_max)
        self.set_router(router)
        self.recorder: ResponseRecorder = _NullRecorder()
        self.draining = False
        self.connections_refused = 0
        self.requests = 0  # incremented by `HTTPChannel`
        self.connection_limit = ConnectionLimit(limits.connections_max)
        self._stall_detector: StalledBodyDetector[tuple[HTTPChannel, float]] = StalledBodyDetector()
        self._is_sharing_budget = False
        self._last_check_s = clock.seconds()
        self._clock = clock
        self._wall_s = wall_s
        self._open: set[HTTPChannel] = set()
        self._scheduled: dict[HTTPChannel, None] = {}  # an ordered set
        self._drained: Deferred[None] | None = None
        self._check_timer = LoopingCall(self.check_timeouts)
        self._check_timer.clock = cast("Any", clock)
        self._update_cached_time()

    def set_router(self, router: RequestRouter) -> None:
        """Send new requests to `router`. Requests in flight are not affected."""
        self.routing_error_response = router.routing_error_response
        self.identify_uploader = router.identify_uploader
        self.handle: Callable[[Request], None] = router.handle
        self.check_before_body = router.check_before_body
        self.adapt_error = router.adapt_error
        self.streams_body = router.streams_body

    def buildProtocol(self, addr: IAddress | None) -> HTTPChannel | None:
        """Return a new channel, or None if draining or out of connections or file descriptors."""
        del addr
        connections_max = self.limits.connections_max + self.limits.connections_over
        if self.draining or len(self._open) >= connections_max or is_near_open_file_limit():
            self.connections_refused += 1
            return None
        return HTTPChannel(self)

    def acceptableProtocols(self) -> list[bytes]:
        """Offer ALPN (RFC 7301), or Twisted fails the handshake of clients such as curl."""
        return [b"http/1.1", b"http/1.0"]

    def count_rejected_connection(self) -> None:
        self.connections_refused += 1

    def start(self) -> None:
        self._update_cached_time()
        self._last_check_s = self.now_s
        self._check_timer.start(TIMEOUT_CHECK_S, now=False)

    def drain(self) -> Deferred[None]:
        """Close all connections gracefully; the Deferred fires when the last one has closed."""
        self.draining = True
        done: Deferred[None] = Deferred()
        self._drained = done
        for channel in list(self._open):
            channel.drain()
        self._notify_if_connections_closed()
        return done

    def abort(self) -> None:
        for channel in list(self._open):
            channel.abort()

    def stop(self) -> None:
        if self._check_timer.running:
            self._check_timer.stop()

    def check_timeouts(self) -> None:
        """Enforce connection deadlines, measure reactor lag, and drop stalled or idle clients."""
        self._update_cached_time()
        now_s = self.now_s
        self.connection_limit.record_reactor_lag(now_s - self._last_check_s - TIMEOUT_CHECK_S)
        if self.connection_limit.lacks_descriptors and self.descriptors.may_resume_accepting():
            self.connection_limit.set_low_on_file_descriptors(is_low=False)
        self._last_check_s = now_s
        for channel in [each for each in self._open if each.deadline_s <= now_s]:
            channel.on_deadline_expired()
        self._reject_stalled_request_bodies()
        if self.budget.waiting and not self._is_sharing_budget:
            self._run_sharing_steps(share_budget(self.budget, self._channels_with_budget))
        if self.connection_limit.is_full:
            idle_deadline_s = now_s + self.limits.idle_s - IDLE_WHEN_FULL_S
            for channel in [each for each in self._open if each.deadline_s <= idle_deadline_s]:
                if channel.is_idle:
                    channel.on_deadline_expired()

    def _channels_with_budget(self) -> list[HTTPChannel]:
        return [each for each in self._open if each.held_bytes]

    def _run_sharing_steps(self, steps: Iterator[None]) -> None:
        self._is_sharing_budget = False
        for _ in steps:
            if len(self._open) > SHARED_AT_ONCE_MAX:
                self._is_sharing_budget = True
                self._clock.callLater(0, self._run_sharing_steps, steps)
                return

    def _reject_stalled_request_bodies(self) -> None:
        received = {}
        for channel in self._open if self.budget.waiting else ():
            if (progress := channel.large_body_progress) is not None:
                received[channel, progress.deadline_s] = progress.received_bytes
        for channel, _ in self._stall_detector.find_stalled_bodies(received):
            channel.evict_body()

    @property
    def connection_count(self) -> int:
        return len(self._open)

    # --- Called by connections --------------------------------------------------------------------

    def schedule_flush(self, channel: HTTPChannel) -> None:
        if not self._scheduled:
            self._clock.callLater(0, self._flush_scheduled_channels)
        self._scheduled[channel] = None

    def on_connection_opened(self, channel: HTTPChannel) -> None:
        self._open.add(channel)
        limit = self.connection_limit
        limit.record_connection_count(len(self._open))
        if limit.lacks_descriptors or not self.descriptors.should_pause_accepting():
            return
        limit.set_low_on_file_descriptors(is_low=True)
        if not self._logged_shortage:
            self._logged_shortage = True
            self.log.warn(  # noqa: G010  Twisted's logger
                "low on file descriptors ({connections} connections, limit {limit}): new "
                "connections wait until idle ones close; raise ulimit -n (logged only once)",
                connections=len(self._open), limit=open_file_soft_limit(),
            )  # fmt: skip

    def on_connection_closed(self, channel: HTTPChannel) -> None:
        self._open.discard(channel)
        if not self.connection_limit.is_accepting:
            self.connection_limit.record_connection_count(len(self._open))
        self._scheduled.pop(channel, None)
        self._notify_if_connections_closed()

    def _flush_scheduled_channels(self) -> None:
        due, self._scheduled = self._scheduled, {}
        for channel in due:
            channel.send_responses_and_resume_reading()

    def _update_cached_time(self) -> None:
        now_s = self._clock.seconds()
        self.now_s = now_s
        self.idle_deadline_s = now_s + self.limits.idle_s
        self.response_deadline_s = now_s + self.limits.response_s
        self.date = b"Date: %s\r\n" % datetimeToString(self._wall_s())  # type: ignore[no-untyped-call]  # Twisted's

    def _notify_if_connections_closed(self) -> None:
        if self._drained is not None and not self._open:
            drained, self._drained = self._drained, None
            drained.callback(None)


class TLSOrProxyProtocolEndpoint(msgspec.Struct, frozen=True):
    """Endpoint with a layer below HTTP (TLS or PROXY protocol), which `wrap_factory` adds."""

    endpoint: Any
    wrap_factory: Callable[[Any], Any]

    def listen(self, factory: Any) -> Deferred[Any]:
        listening: Deferred[Any] = self.endpoint.listen(self.wrap_factory(factory))
        return listening


class ProducerListener(Service):
    """Service that listens for producers. `listening` fires with the ports or the first error."""

    log = Logger()

    def __init__(
        self, clock: Clock, endpoints: Sequence[Any],
        producers: HTTPChannelFactory, *, drain_s: float,
    ) -> None:  # fmt: skip
        self.producers = producers
        self.listening: Deferred[list[Any]] = Deferred()
        self._clock = clock
        self._endpoints = endpoints
        self._drain_s = drain_s
        self._ports: list[Any] = []
        self._is_delayed = False

    def delay_accepting(self, until: Deferred[None]) -> None:
        """Leave new connections in the kernel's queue until then. Call before `startService`."""
        self._is_delayed = True
        until.addCallback(self._on_delay_ended)

    def _on_delay_ended(self, _result: None) -> None:
        self._is_delayed = False
        self._enforce_connection_limit()

    def startService(self) -> None:
        super().startService()  # type: ignore[no-untyped-call]  # Twisted's
        self.producers.connection_limit.on_change = self._enforce_connection_limit
        self.producers.start()
        opening = [endpoint.listen(self.producers) for endpoint in self._endpoints]
        for each in opening:
            each.addCallback(self._on_port_opened)
        all_open = gatherResults(opening, consumeErrors=True)
        all_open.addCallbacks(self.listening.callback, self._on_listen_failed)

    def stopService(self) -> Deferred[None]:
        """Stop accepting, finish requests in flight for at most `drain_s`, then abort the rest."""
        super().stopService()  # type: ignore[no-untyped-call]  # Twisted's
        return Deferred.fromCoroutine(self._close_ports_and_drain(accept_queued=True))

    def shut_down_within(self, within_s: float) -> Deferred[None]:
        """Stop listening at once, and abort requests that are unfinished after `within_s`."""
        super().stopService()  # type: ignore[no-untyped-call]  # Twisted's
        self._drain_s = within_s
        return Deferred.fromCoroutine(self._close_ports_and_drain(accept_queued=False))

    async def _close_ports_and_drain(self, *, accept_queued: bool) -> None:
        ports, self._ports = self._ports, []
        if accept_queued:
            for port in ports:
                stop_queueing_new_connections(port)
            await deferLater(cast("Any", self._clock), ACCEPT_QUEUED_S)
        for port in ports:
            await port.stopListening()
        abort_timer = self._clock.callLater(self._drain_s, self.producers.abort)
        await self.producers.drain()
        if abort_timer.active():
            abort_timer.cancel()
        self.producers.stop()

    def _enforce_connection_limit(self) -> None:
        """Pause or resume accepting. While paused, new connections wait in the kernel's queue."""
        for port in self._ports:
            if self.producers.connection_limit.is_accepting and not self._is_delayed:
                port.startReading()
            else:
                port.stopReading()

    def _on_listen_failed(self, failure: Failure) -> None:
        error = failure.value
        assert isinstance(error, FirstError), "gatherResults fails only with FirstError"
        self.listening.errback(error.subFailure)

    def _on_port_opened(self, port: Any) -> Any:
        self._ports.append(port)
        if self._is_delayed:
            port.stopReading()
        return port


def stop_queueing_new_connections(listening_port: Any) -> None:
    """Make the kernel ignore new handshakes, so that clients retry and find the port closed."""
    listening = getattr(listening_port, "socket", None)
    if listening is not None:
        listening.listen(0)
