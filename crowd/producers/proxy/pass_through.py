# ruff: noqa: N802 - Twisted's names
"""Pass-through routes (``store = false``): a reverse proxy for every method, without the log.

When the process stops, or a reload changes their route or guards, long-lived streams are closed gracefully:

- A WebSocket client gets Close 1001 after the current frame, and its reply reaches the upstream.
- The event stream of a GET ends normally after the current event, and the client reconnects.
- Any other event stream may finish within `GRACEFUL_CLOSE_S`, and is otherwise visibly truncated.
"""

from __future__ import annotations

from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import CancelledError
from twisted.logger import Logger

from crowd.config import options
from crowd.config.route_methods import USUAL_METHODS, served_methods
from crowd.http.client.duplex import (
    EventStreamExchange,
    FullDuplexExchange,
    UnstoredRequestExchange,
    build_hop_by_hop_header_lines,
)
from crowd.http.client.failure import FailureKind
from crowd.http.long_lived import (
    EVENT_STREAM,
    GOING_AWAY,
    EventStreamBoundaryScanner,
    WebSocketFrameScanner,
    header_tokens,
)
from crowd.http.server import problems
from crowd.http.server.headers import preflight_method
from crowd.http.server.problems import problem_reply
from crowd.http.server.stream import ResponseStream, StreamPhase
from crowd.model.errors import AttemptFailedError
from crowd.producers.admission.verdict import RequestRejection
from crowd.producers.proxy.buffered_upload import BufferedUpload, should_buffer
from crowd.producers.proxy.location import make_location_rewriter
from crowd.producers.proxy.pass_through_slots import ConnectionLimitKind
from crowd.producers.proxy.reverse_proxy import ProxiedRequest, ReverseProxyRoute
from crowd.producers.replies import allowed_methods_reply

if TYPE_CHECKING:
    from collections.abc import Sequence

    from twisted.internet.defer import Deferred
    from twisted.python.failure import Failure

    from crowd.http.client.duplex import RequestBodySource
    from crowd.http.client.proxy_headers import ProxiedResponseHead
    from crowd.http.server.headers import Header
    from crowd.http.server.request import Request
    from crowd.model.clock import Clock, Timer
    from crowd.model.message import Message
    from crowd.producers.admission.verdict import AdmissionResult
    from crowd.producers.proxy.pass_through_slots import (
        PassThroughConnectionLimiter,
        RouteAndPolicy,
    )
    from crowd.producers.proxy.upstream import UpstreamRegistry
    from crowd.producers.route_admission import AdmissionChecksByRoute
    from crowd.producers.route_matcher import RouteMatcher

GRACEFUL_CLOSE_S: Final = 8.0
"""Time for a stream to end. Below the 10 s after which a stopping node resets connections."""

CLOSE_REPLY_S: Final = 2.0
"""How long the endpoints of a WebSocket get to finish the closing handshake: two round trips."""

_NEVER_FORWARDED: Final = frozenset({b"CONNECT", b"TRACE"})
"""CONNECT is for forward proxies. TRACE would echo the upstream credentials that crowd adds."""

_VALUE: Final = itemgetter(1)
_NOT_ALLOWED: Final = problem_reply(problems.NOT_ALLOWED, allow=USUAL_METHODS)
_UPLOAD_LOST: Final = problem_reply(
    problems.PASS_THROUGH_FULL,
    "The node could not keep the request body on its disk",
    retry_after_s=1,
)


def is_websocket_handshake(request: Request) -> bool:
    """Return whether a request asks for a WebSocket (RFC 6455, 4.1).

    Other upgrades are ignored: a tunnel to HTTP/2 (h2c) would let clients bypass every route's
    checks.
    """
    fields, headers = request.fields, request.raw_headers
    return (
        fields.upgrade
        and request.method == b"GET"
        and not (request.is_http_10 or fields.length or fields.transfer is not None)
        and b"upgrade" in header_tokens(headers, b"connection")
        and b"websocket" in header_tokens(headers, b"upgrade")
    )


def _accepts_only_event_stream(headers: list[Header]) -> bool:
    if EVENT_STREAM not in b"".join(map(_VALUE, headers)).lower():  # much faster than parsing
        return False
    return header_tokens(headers, b"accept") == [EVENT_STREAM]


class PassThroughRoute(ReverseProxyRoute):
    """Reverse proxy for a route that stores nothing (``store = false``).

    Unlike its base class, it forwards writes and WebSockets too, and it authenticates and rate
    limits requests first.
    """

    _log = Logger()

    def __init__(
        self, route_config: RouteAndPolicy, upstreams: UpstreamRegistry,
        admissions: AdmissionChecksByRoute, limiter: PassThroughConnectionLimiter,
    ) -> None:  # fmt: skip
        super().__init__(route_config[0], upstreams, admissions)
        self.route_config = route_config
        self.clock: Clock = upstreams.reactor
        self.limiter = limiter
        self.request_storage = upstreams.spool_storage
        self.request_buffering = options.REQUEST_BUFFERING.value_or_default(route_config[0])
        self._options_reply = allowed_methods_reply(USUAL_METHODS)
        methods = served_methods(route_config[0])
        proxies_get = methods is None or "GET" in methods
        self.locations = make_location_rewriter(route_config[0]) if proxies_get else None
        self._is_early_success_logged = False

    @property
    def matcher(self) -> RouteMatcher:
        return self._admissions.matcher

    def report_early_success(self, status: int) -> None:
        """Log, once, that the upstream accepted a chunked upload that it cannot have read."""
        if self._is_early_success_logged:
            return
        self._is_early_success_logged = True
        remedy = "set `request_buffering = true` on the route"
        self._log.warn(
            "route {route}: the upstream responded {status} before a chunked upload had ended, so it "
            "may have processed an empty or partial body. If it cannot read chunked bodies, like "
            "Django under WSGI, {remedy}",
            route=self.route_config[0].path, status=status, remedy=remedy,
        )  # fmt: skip

    def handle_request(self, request: Request) -> None:
        admission, forwarded = self._admission, request.fields.forwarded
        if request.method.upper() in _NEVER_FORWARDED:
            request.reply(_NOT_ALLOWED)
            return
        is_preflight = request.method == b"OPTIONS" and preflight_method(forwarded) is not None
        if is_preflight and admission is not None and admission.has_cors:
            request.reply(self._admissions.preflight_reply(request.uri, forwarded))
            return
        cors_headers: tuple[Header, ...] = ()
        if admission is not None:
            # The rate limit, the CORS policy and authentication do not need the body.
            head = self._admissions.request_to_check(
                request.connection, request.method, request.fields
            )
            verdict = admission.check_without_validating_body(head)
            if isinstance(verdict, RequestRejection):
                check = admission.check_without_validating_body
                if recheck := self._admissions.recheck_with_fresh_keys(
                    admission, verdict, check, head
                ):
                    self._forward_if_admitted(request, recheck, admission.cors_headers(forwarded))
                    return
                reply = self._admissions.rejection_reply(verdict)
                request.reply(reply, admission.cors_headers(forwarded))
                return
            forwarded, cors_headers = verdict.headers, verdict.cors_headers
            request.producer = verdict.producer_name
        headers = self._header_filter.filter_headers(request, forwarded)
        proxied = PassThroughRequest(self, request, cors_headers)
        stream = ResponseStream(request, proxied)
        stream.call_when_first_in_pipeline(
            partial(self._forward, request, headers, proxied, stream)
        )

    def _forward_if_admitted(
        self, request: Request, checked: Deferred[AdmissionResult], cors_headers: tuple[Header, ...]
    ) -> None:
        # The streamed body must be taken over now. It is not read until the request is forwarded.
        proxied = PassThroughRequest(self, request, cors_headers)
        stream = ResponseStream(request, proxied)

        def resume(verdict: AdmissionResult) -> None:
            if isinstance(verdict, RequestRejection):
                reply = self._admissions.rejection_reply(verdict)
                stream.send_complete_response(reply, cors_headers)
                return
            request.producer = verdict.producer_name
            headers = self._header_filter.filter_headers(request, verdict.headers)
            stream.call_when_first_in_pipeline(
                partial(self._forward, request, headers, proxied, stream)
            )

        checked.addCallback(resume)


class PassThroughRequest(ProxiedRequest):
    """One pass-through request, from admission until both bodies have ended."""

    _log_subject = "pass-through request to"
    _slot_kind = ConnectionLimitKind.REQUEST
    _is_long_lived = _close_sent = False
    _frames: WebSocketFrameScanner | None = None
    _events: EventStreamBoundaryScanner | None = None  # only if the client will reconnect
    _close_timer: Timer | None = None
    _buffered: BufferedUpload | None = None

    def __init__(self, route: PassThroughRoute, request: Request, cors: tuple[Header, ...]) -> None:
        """Take over the request's streamed body. Call it from the request's handler."""
        super().__init__(route, cors)
        self._route = route
        self._locations = route.locations
        self.route_config = route.route_config
        self._clock = route.clock
        self._limiter = route.limiter
        self._upgrades = request.fields.upgrade and is_websocket_handshake(request)
        channel = request.connection
        self._upload = (
            channel.start_websocket_tunnel(request) if self._upgrades else channel.streamed_body
        )
        self._method, self._target = request.method, request.uri
        if self._upgrades or _accepts_only_event_stream(request.fields.forwarded):
            self._slot_kind = ConnectionLimitKind.STREAM

    def acquire_slot_or_reject(self, stream: ResponseStream) -> bool:
        """Acquire a concurrency slot until the stream closes, or respond 503 and return False."""
        if self._limiter.acquire(self, self._slot_kind):
            return True
        detail = self._limiter.describe_limit(self._slot_kind)
        self._upstream.report_failure(
            AttemptFailedError(FailureKind.BUSY, detail), self._log_subject
        )
        self.respond_without_upstream(
            stream, problem_reply(problems.PASS_THROUGH_FULL, detail, retry_after_s=1)
        )
        return False

    def _send_upstream(
        self, message: Message, visited_node_ids: Sequence[bytes], client_connection: object
    ) -> Deferred[Any]:
        # Without Via, because nginx and IIS do not compress the response to a request that has it.
        if self._upload is None:
            is_stream = self._slot_kind is ConnectionLimitKind.STREAM
            exchange = EventStreamExchange if is_stream else UnstoredRequestExchange
            return self._upstream.send_request(
                message, visited_node_ids, client_connection, b"", exchange, adds_via=False
            )
        send = partial(self._send_with_body, message, visited_node_ids, client_connection)
        storage, setting = self._route.request_storage, self._route.request_buffering
        if (
            self._upgrades
            or storage is None
            or not should_buffer(self._upload, storage, setting=setting)
        ):
            return send(self._upload)
        buffered = self._buffered = BufferedUpload(self._upload, storage, self._on_upload_lost)
        received = buffered.receive(requires_length=bool(setting))

        def send_unless_revoked(_: object) -> Deferred[Any]:
            if self._access_recheck.reject_if_revoked(self):
                raise CancelledError
            return send(buffered)

        return received.addCallback(send_unless_revoked)

    def _on_upload_lost(self, reason: str) -> None:
        self._upstream.report_failure(
            AttemptFailedError(FailureKind.BUSY, reason), self._log_subject
        )
        if self._stream is not None:
            self.send_error_or_abort(self._stream, _UPLOAD_LOST)

    def _send_with_body(
        self, message: Message, visited_node_ids: Sequence[bytes], client_connection: object,
        source: RequestBodySource,
    ) -> Deferred[Any]:  # fmt: skip
        headers = tuple(each for each in message.headers if each[0].lower() != b"content-length")
        message = msgspec.structs.replace(message, headers=headers)
        hop = build_hop_by_hop_header_lines(source, is_websocket=self._upgrades)
        exchange = partial(
            FullDuplexExchange,
            source=source,
            is_websocket=self._upgrades,
            on_early_success=self._route.report_early_success,
        )
        return self._upstream.send_request(
            message, visited_node_ids, client_connection, hop, exchange, adds_via=False
        )

    def _start_streaming(self, stream: ResponseStream, head: ProxiedResponseHead) -> None:
        if head.switches_protocol:
            self._is_long_lived = True
            self._frames = WebSocketFrameScanner()
        elif head.length is None and header_tokens(head.headers, b"content-type") == [EVENT_STREAM]:
            self._is_long_lived = True
            if self._method == b"GET" and not header_tokens(head.headers, b"content-encoding"):
                self._events = EventStreamBoundaryScanner()
        if self._is_long_lived:
            stream.may_idle = True
            # It is too late to reject it, so without a free stream slot it keeps its own.
            self._limiter.acquire(self, ConnectionLimitKind.STREAM)
        super()._start_streaming(stream, head)

    def start_body(self) -> None:
        super().start_body()
        if self._is_long_lived and self._limiter.is_obsolete(self):
            self.close_gracefully()

    def dataReceived(self, data: bytes) -> None:
        is_closing = self._close_timer is not None
        if self._frames is not None:
            # Nothing may follow a Close frame, so a closing WebSocket stays at that boundary.
            data = data[: self._frames.scan(data, stop_at_frame_end=is_closing)]
        elif self._events is not None:
            self._events.scan(data)
        if data:
            super().dataReceived(data)
        if is_closing:
            self._close_if_at_ws_or_sse_boundary()

    def connectionLost(self, reason: Failure) -> None:
        """Relay the end of the upstream's response. A timed-out WebSocket gets a Close frame."""
        error = reason.value
        is_idle = isinstance(error, AttemptFailedError) and error.kind == FailureKind.TIMEOUT
        if is_idle and self._frames is not None and self._stream is not None:
            idle = AttemptFailedError(FailureKind.TIMEOUT, "WebSocket idle for route.timeout")
            self._upstream.report_failure(idle, self._log_subject)
            self._send_close_frame(self._stream, self._frames)
            self._stream.end()
        else:
            super().connectionLost(reason)

    def on_stream_closed(self, *, complete: bool) -> None:
        """Free the request's share of the concurrency limit, and stop any upstream response."""
        self._limiter.release(self)
        if self._close_timer is not None and self._close_timer.active():
            self._close_timer.cancel()
        if self._upload is not None:
            (self._buffered or self._upload).stop_forwarding()
            self._buffered = None
        # Long-lived streams usually end with a client disconnect, which is not a failure.
        self._failure_reported |= self._is_long_lived
        super().on_stream_closed(complete=complete)
        if complete and self._response is not None:
            self._response.stopProducing()
        self._response = self._upload = None  # reference cycles, which hold both sockets' buffers

    # --- Shutdown and reload ----------------------------------------------------------------------

    @property
    def is_unbounded(self) -> bool:
        return super().is_unbounded or not (self._upload is None or self._upload.is_complete)

    def lacks_guard_of(self, matcher: RouteMatcher) -> bool:
        own = self._route.matcher
        if matcher is own or not self._is_long_lived:
            return False
        return matcher.adds_guard_to(own, self._method, self._target)

    def close_gracefully(self) -> None:
        """Close a WebSocket or event stream at its next boundary. Ignore other requests."""
        stream = self._stream
        is_live = stream is not None and stream.phase is StreamPhase.STREAMING
        if stream is not None and is_live and self._is_long_lived and self._close_timer is None:
            self._close_timer = self._clock.callLater(GRACEFUL_CLOSE_S, stream.close_as_incomplete)
            self._close_if_at_ws_or_sse_boundary()

    def _close_if_at_ws_or_sse_boundary(self) -> None:
        stream = self._stream
        if stream is None:
            return
        if self._events is not None and self._events.is_between_events:
            stream.end()
        elif self._frames is not None and self._send_close_frame(stream, self._frames):
            if self._close_timer is not None and self._close_timer.active():
                self._close_timer.cancel()
            self._close_timer = self._clock.callLater(CLOSE_REPLY_S, stream.end)

    def _send_close_frame(self, stream: ResponseStream, frames: WebSocketFrameScanner) -> bool:
        """Send Close 1001, once and only between frames; return whether it was sent."""
        if self._close_sent or frames.saw_close or not frames.is_between_frames:
            return False
        self._close_sent = True
        stream.write(GOING_AWAY)
        return True
