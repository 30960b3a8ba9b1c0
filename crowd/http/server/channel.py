"""One producer's HTTP/1.1 connection: flow control, response ordering and timeouts.

Invariants:

- Responses are sent in request order.
- Deadlines are absolute: receiving more bytes does not renew them.
- Memory is limited: pending requests by the pipeline depth, bodies by the shared memory budget, and
  unread responses by the transport's buffer. Reading pauses at any of these limits.

A streamed request body is outside the budget, and every read renews its deadline. It is read even
while the client does not read the response, or a client that sends everything first would deadlock.

This is the hot path, so it uses plain calls, no Deferreds, and one object per request
(docs/internals/decisions/0002-llhttp-under-klein.md).
"""

from __future__ import annotations

import enum
from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from twisted.internet.interfaces import (
    IHalfCloseableProtocol,
    IHandshakeListener,
    INegotiated,
    ISSLTransport,
    ITCPTransport,
)
from twisted.internet.protocol import connectionDone
from zope.interface import implementer

from crowd.http.server import problems
from crowd.http.server.headers import ParsedRequestHeaders
from crowd.http.server.limits import PARSE_BYTES_MAX, HTTPServerLimits
from crowd.http.server.read_timer import ReadTimer
from crowd.http.server.request import CLIENT_CLOSED, Request
from crowd.http.server.request_parser import (
    BODY,
    ENDED,
    HEAD,
    IDLE,
    REJECTED,
    TUNNEL,
    RequestParser,
)
from crowd.http.server.send_progress import SendProgress
from crowd.http.server.streamed_body import StreamedRequestBody
from crowd.http.server.trusted_proxies import normalize_peer_address
from crowd.sockets.direct_write import DirectWriteProtocol

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from twisted.python.failure import Failure

    from crowd.http.server.fair_share import Uploader
    from crowd.http.server.headers import Header
    from crowd.http.server.memory_budget import BodyMemoryBudget
    from crowd.http.server.request import ResponseRecorder, ResponseStreamControl
    from crowd.http.server.request_parser import ParserStage
    from crowd.http.server.response import Reply

_INF: Final = float("inf")
_CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
_TRUNCATED: Final = "The client closed the connection before the end of the body"
DRAIN_IDLE_S: Final = 3.0
"""Idle timeout while draining. A busy client gets "Connection: close" on a response instead, and so
does not lose a request in transit.
"""


type ErrorResponseAdapter = (
    "Callable[[bytes, bytes, Sequence[Header], Reply], tuple[Reply, tuple[Header, ...]]]"
)
"""Maps a request's method, target, headers and error to the response and its CORS headers."""


class RequestRouter(Protocol):
    check_before_body: Callable[..., Reply | None] | None
    """Admission check on a request head, which may return a rejection. None if no route has one."""
    adapt_error: ErrorResponseAdapter | None
    """Adapter of error responses for browsers. None if no route needs one."""
    streams_body: Callable[[bytes, bytes, ParsedRequestHeaders], bool] | None
    """Whether to stream the body, given a method, target and headers. None if no route does."""

    def handle(self, request: Request) -> None: ...

    def routing_error_response(self, method: bytes, target: bytes, host: bytes) -> Reply | None:
        """Return the error response if no route matches, so that the body need not be read."""

    def identify_uploader(
        self, connection: HTTPChannel, fields: ParsedRequestHeaders,
        request_line: tuple[bytes, bytes] | None,
    ) -> Uploader:  # fmt: skip
        """Return a request's client. Credentials are verified only given its method and target."""


class HTTPServerState(RequestRouter, Protocol):
    """What all server connections share. Times are reactor seconds, updated every 0.5 s."""

    limits: HTTPServerLimits
    budget: BodyMemoryBudget
    date: bytes
    """The current ``Date`` header line."""
    now_s: float
    idle_deadline_s: float
    """Deadline for a connection that becomes idle now."""
    response_deadline_s: float
    """Deadline for the response to a request that completes now."""
    draining: bool
    requests: int
    recorder: ResponseRecorder

    def schedule_flush(self, channel: HTTPChannel) -> None:
        """Call the channel's `send_responses_and_resume_reading` in the next reactor iteration."""

    def on_connection_opened(self, channel: HTTPChannel) -> None: ...

    def on_connection_closed(self, channel: HTTPChannel) -> None: ...


class ReadPauseReason(enum.Enum):
    PIPELINE = enum.auto()
    """Too many pipelined requests await their responses."""
    BUDGET = enum.auto()
    """The memory budget is exhausted; wait for a reservation, or for pending responses."""
    UNREAD = enum.auto()
    """The client is not reading its responses."""
    STREAMED_BODY = enum.auto()
    """The upstream is not ready for more of a streamed body."""


class BodyProgress(NamedTuple):
    """How much of a request body has arrived, for detecting a stalled upload.

    `deadline_s`, the body's read deadline, distinguishes successive bodies on one connection.
    """

    deadline_s: float
    received_bytes: int


@implementer(IHalfCloseableProtocol, IHandshakeListener)
class HTTPChannel(DirectWriteProtocol):
    """Server side of one HTTP/1.1 connection: reads pipelined requests and responds in order.

    It has no timer of its own: `HTTPChannelFactory` calls `on_deadline_expired` at `deadline_s`.

    It is one class because reading, responding and timing out all change the same request queue,
    pause flags and deadline. At most `PARSE_BYTES_MAX` of input is parsed at a time.
    """

    _send_progress: SendProgress | None = None  # created when a write first times out
    _uploader: Uploader | None = None  # of the current body, once memory is scarce
    _is_draining = False

    def __init__(self, server: HTTPServerState) -> None:
        self._server = server
        self.limits = server.limits
        self._budget = server.budget
        self._parser = RequestParser(server.limits, self, self._start_streamed_request)
        self._queue: deque[Request] = deque()
        self._is_parsing = False
        self._is_closed = False
        self._is_half_closed = False
        self._is_closing = False
        self._write_some = None
        self._pause_reasons: set[ReadPauseReason] = set()
        self._unparsed: list[bytes] = []  # input buffered while reading is paused
        self._declared_bytes = 0  # maximum size of the current body
        self._budget_bytes = 0  # budget held by the current body, if it arrives in several reads
        self._timer = ReadTimer(server.limits)
        # Method, target and headers of the last large body, until it has to reserve memory.
        self._large_head: tuple[bytes, bytes, ParsedRequestHeaders] | None = None
        self._awaits_continue: tuple[bytes, bytes, bytes] | None = None  # method, target, Host
        self._is_handshaking = False
        self.streamed_body: StreamedRequestBody | None = None  # while one is being read
        self.is_write_blocked = False  # the write buffer is full
        self._discard_until_s = 0.0  # after an early response
        self.client = b""
        self.scheme = b"http"
        self.deadline_s = 0.0

    @property
    def date_header(self) -> bytes:
        return self._server.date

    @property
    def now_s(self) -> float:
        return self._server.now_s

    # --- Transport callbacks ----------------------------------------------------------------------

    def connectionMade(self) -> None:
        transport = self.transport
        self.client = normalize_peer_address(str(getattr(transport.getPeer(), "host", "")))
        if ISSLTransport.providedBy(transport) or INegotiated.providedBy(transport):
            self.scheme = b"https"
            self._is_handshaking = True
        elif ITCPTransport.providedBy(transport):
            transport.setTcpNoDelay(True)
            self._write_some = getattr(transport, "writeSomeData", None)
        if getattr(transport, "over_tls", False):  # the load balancer terminated TLS
            self.scheme = b"https"
        transport.registerProducer(self, True)
        self.deadline_s = self._server.idle_deadline_s
        if self._is_handshaking:  # the handshake has the same deadline as a request head
            self.deadline_s = self._server.now_s + self.limits.head_s
        self._server.on_connection_opened(self)

    def handshakeCompleted(self) -> None:
        self._is_handshaking = False
        if self._parser.stage is IDLE:
            self.deadline_s = self._server.idle_deadline_s

    @property
    def is_idle(self) -> bool:
        """Whether no handshake, request or response is in progress."""
        parser = self._parser
        if parser.is_pipeline_full:  # buffered input may hold more requests
            return False
        return parser.stage is IDLE and not (self._queue or self._is_handshaking)

    def dataReceived(self, data: bytes) -> None:
        if self._pause_reasons or len(data) > PARSE_BYTES_MAX:
            self._unparsed.append(data)
            self._parse_buffered_input()
        else:
            self._parse_input(data)

    def readConnectionLost(self) -> None:
        """Handle the client's half-close: respond to the complete requests, then close.

        A client that half-closes during a proxied request is either gone or expects a prompt
        response, so the upstream gets only a short deadline.
        """
        self._is_half_closed = True
        self._parse_buffered_input()
        for request in self._queue:
            if request.on_half_close is not None:
                request.on_half_close()
        if (stream := self._current_stream) is not None:
            stream.on_client_half_close()
            self._set_deadline(self.deadline_s if stream.deadline_s == _INF else stream.deadline_s)

    def writeConnectionLost(self) -> None:
        """Do nothing: the client's close or the linger timeout ends the connection."""

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Release resources. Dispatched requests continue, and keep their share of the budget."""
        del reason
        self._is_closed = True
        self._server.on_connection_closed(self)
        self._budget.remove_waiter(self)
        self._budget.release(self._budget_bytes, self)
        self._budget_bytes = 0
        self._unparsed.clear()
        self._parser.close()
        self.streamed_body = None
        for request in self._queue:
            if request.stream is not None:
                request.stream.on_connection_lost()
            if request.on_lost is not None:
                request.on_lost()
                if request.message_id and not request.finished:  # it was waiting for a consumer
                    self.record_stream(request, CLIENT_CLOSED, 0)
        self._queue.clear()

    def pauseProducing(self) -> None:
        """Apply backpressure: the write buffer is full because the client is not reading."""
        self.is_write_blocked = True
        if self.streamed_body is None:
            self._pause_reading(ReadPauseReason.UNREAD)
        if (stream := self._current_stream) is not None:
            stream.pause()
            self._set_deadline(stream.deadline_s)

    def resumeProducing(self) -> None:
        self.is_write_blocked = False
        self._pause_reasons.discard(ReadPauseReason.UNREAD)
        self._server.schedule_flush(self)
        if (stream := self._current_stream) is not None:
            self.deadline_s = self._server.response_deadline_s
            stream.resume()
            self._set_deadline(self.deadline_s)

    def stopProducing(self) -> None:
        """Nothing to do: connectionLost follows."""

    # --- Request parser callbacks -----------------------------------------------------------------

    def check_request_head(
        self,
        body_bytes_max: int,
        method: bytes,
        target: bytes,
        fields: ParsedRequestHeaders,
        *,
        expects_continue: bool,
    ) -> Reply | None:
        """Run the checks that need no request body; return an error, or None to read the body."""
        check_before_body = self._server.check_before_body
        if check_before_body is not None:
            reply = check_before_body(
                self, method, target, fields, expects_continue=expects_continue
            )
            if reply is not None:
                return reply
        self._declared_bytes = body_bytes_max
        if body_bytes_max > PARSE_BYTES_MAX:
            self._large_head = (method, target, fields)
        if expects_continue:
            self._awaits_continue = (method, target, fields.host)
        return None

    def on_request(
        self, method: bytes, target: bytes, headers: list[Header], fields: ParsedRequestHeaders,
        body: bytes, keep_alive: bool,  # noqa: FBT001 - positional for speed
    ) -> None:  # fmt: skip
        budget_bytes = len(body) + self.limits.request_bytes
        self._budget.charge(budget_bytes)
        server = self._server
        server.requests += 1
        if server.draining or self._is_draining:
            keep_alive = False
            self._parser.stop_parsing()
        is_http_10 = self._parser.is_http_10
        request = Request(
            self, method, target, headers, fields, body, budget_bytes, keep_alive, is_http_10
        )
        if self._budget_bytes:
            self._release_body_read_reservation(request)
        self._timer.stage = self._awaits_continue = None
        queue = self._queue
        queue.append(request)
        if len(queue) >= self.limits.pipeline_max:
            self._parser.is_pipeline_full = True
        server.handle(request)

    def on_request_rejected(self, reply: Reply) -> None:
        """Send the error `reply` after all earlier responses, then close the connection."""
        if self.streamed_body is not None:
            self._reject_streamed_body(reply)
            return
        self._budget.remove_waiter(self)
        partial = self._parser.partial_request
        fields = ParsedRequestHeaders([], self._parser.complete_head)
        request = Request(self, *partial, fields, b"", 0, False)
        self._release_body_read_reservation(request)
        self._awaits_continue = None
        self._unparsed.clear()
        self._queue.append(request)
        self._timer.stage = None
        self._set_deadline(self._server.response_deadline_s)
        adapt_error = self._server.adapt_error
        request.reply(*((reply, ()) if adapt_error is None else adapt_error(*partial, reply)))

    # --- Streamed request bodies ------------------------------------------------------------------

    def _start_streamed_request(
        self, method: bytes, target: bytes, headers: list[Header], fields: ParsedRequestHeaders,
        *, keep_alive: bool, expects_continue: bool,
    ) -> StreamedRequestBody | None:  # fmt: skip
        """Dispatch a request before its body arrives, and return the object to feed the body to.

        Returns None, and does nothing, unless the request's route streams request bodies.
        """
        server = self._server
        if server.streams_body is None or not server.streams_body(method, target, fields):
            return None
        server.requests += 1
        # Keep-alive is decided when the body ends: there is none if the response has begun by then.
        request = Request(self, method, target, headers, fields, b"", 0, False)
        request.is_http_10 = self._parser.is_http_10
        keep_alive = keep_alive and not request.is_http_10
        streamed_body = self.streamed_body = StreamedRequestBody(
            self, fields.length, keep_alive=keep_alive, expects_continue=expects_continue
        )
        self._timer.stage = None
        self._queue.append(request)
        server.handle(request)
        return streamed_body

    def start_websocket_tunnel(self, request: Request) -> StreamedRequestBody:
        """Pass all input after `request` on as raw WebSocket bytes. Call it from its handler."""
        request.keep_alive = False
        self._parser.is_pipeline_full = False
        self.streamed_body = StreamedRequestBody(self, None, keep_alive=False)
        self._parser.start_websocket_tunnel(self.streamed_body)
        return self.streamed_body

    def pause_streamed_body(self) -> None:
        self._pause_reading(ReadPauseReason.STREAMED_BODY)

    def resume_streamed_body(self) -> None:
        if ReadPauseReason.STREAMED_BODY in self._pause_reasons:
            self._pause_reasons.discard(ReadPauseReason.STREAMED_BODY)
            self._server.schedule_flush(self)

    def send_100_continue(self) -> None:
        self.write(_CONTINUE)
        self._server.schedule_flush(self)  # this starts the body's deadline

    def on_streamed_body_complete(self, *, keep_alive: bool) -> None:
        """End a streamed request body; read the next request unless the connection will close."""
        self.resume_streamed_body()
        self.streamed_body = self._timer.stage = None
        request = self._queue[-1]
        awaits_head = request.stream is not None and request.stream.is_awaiting_head
        is_draining = self._server.draining or self._is_draining
        request.keep_alive = keep_alive and awaits_head and not is_draining
        if not request.keep_alive:
            self._parser.stop_parsing()
        elif len(self._queue) >= self.limits.pipeline_max:
            self._parser.is_pipeline_full = True
        if self.is_write_blocked:
            self._pause_reading(ReadPauseReason.UNREAD)

    def _reject_streamed_body(self, reply: Reply) -> None:
        stream = self._queue[-1].stream
        self._discard_streamed_body()
        if stream is not None:
            stream.send_error_or_abort(reply)

    def _discard_streamed_body(self) -> None:
        """Read and drop the rest of a streamed body, so that the client can read the response."""
        self.resume_streamed_body()
        self.streamed_body = self._timer.stage = None
        self._parser.discard_remaining_input()
        self._discard_until_s = self._server.now_s + self.limits.discard_s

    def _extend_body_discard_deadline(self) -> None:
        """Keep the connection open while the client is still sending a discarded body."""
        if self._discard_until_s and not self._queue:
            idle_deadline_s = self._server.now_s + self.limits.discard_idle_s
            self.deadline_s = min(idle_deadline_s, self._discard_until_s)

    # --- Reading ----------------------------------------------------------------------------------

    def _parse_input(self, data: bytes) -> None:
        """Parse `data` up to the pipeline limit, then send the responses that are ready."""
        parser = self._parser
        if parser.stage is REJECTED or parser.stage is ENDED:
            self._extend_body_discard_deadline()
            return
        self._is_parsing = True
        consumed = parser.feed(data)
        self._is_parsing = False
        queue = self._queue
        if parser.stage is IDLE:
            self.deadline_s = self._server.response_deadline_s
        if queue:
            if queue[0].response_bytes is not None:
                self._flush_ready_responses()
            if parser.is_pipeline_full:
                if consumed < len(data):
                    self._unparsed.insert(0, data[consumed:])
                self._pause_reading(ReadPauseReason.PIPELINE)
                self._server.schedule_flush(self)  # some responses may already be ready
        elif parser.stage is IDLE:
            self.deadline_s = self._server.idle_deadline_s
        if parser.stage is HEAD or parser.stage is BODY:
            self._on_request_partly_received(parser.stage)
        if queue and self._budget.used > self._budget.bytes_max and self.streamed_body is None:
            self._pause_until_memory_is_free()

    def _parse_buffered_input(self) -> None:
        rest = self._unparsed
        while rest and not self._pause_reasons:
            data = rest.pop(0)
            if len(data) > PARSE_BYTES_MAX:
                rest.insert(0, data[PARSE_BYTES_MAX:])
                data = data[:PARSE_BYTES_MAX]
            self._parse_input(data)
        if self._is_half_closed and not rest:
            self._close_after_pending_responses()

    def _close_after_pending_responses(self) -> None:
        if self.streamed_body is not None and self._parser.stage is TUNNEL:
            self.streamed_body.finish()
        elif self.streamed_body is not None:
            self._reject_streamed_body(problems.problem_reply(problems.BAD_REQUEST, _TRUNCATED))
        self._parser.stop_parsing()
        if self._queue:
            self._queue[-1].keep_alive = False
            if self._timer.stage is not None:  # abandon the incomplete request
                self._timer.stage = None
                self._set_deadline(self._server.response_deadline_s)
        else:
            self._close_after_flush()

    def _on_request_partly_received(self, stage: ParserStage) -> None:
        """Start the read timeout of a request whose remainder has yet to arrive.

        The body bytes so far are forwarded if the body is streamed, and otherwise counted against
        the memory budget.
        """
        if self.streamed_body is not None:
            self._timer.stage = BODY
            self._timer.restart_body_timeout(self._server.now_s)
            self._set_deadline(_INF)
            self.streamed_body.flush()
            return
        if stage is not self._timer.stage:
            self._timer.start(stage, self._server.now_s)
            self._set_deadline(_INF)
        if stage is BODY:
            self._charge_memory_budget()
            waits = self in self._budget.waiting
            if self._awaits_continue is not None and not (waits or self._queue):
                self._send_100_continue_or_reject(*self._awaits_continue)

    def _set_deadline(self, latest_s: float) -> None:
        """Time out at the earliest of `latest_s`, the read deadline and the response stream's.

        The last two are independent. A streaming response gives the request after it no extra time,
        and a new request gives no extra time to a client that is not reading.
        """
        if self._timer.stage is not None:
            latest_s = min(latest_s, self._timer.deadline_s)
        stream = self._queue[0].stream if self._queue else None
        if stream is not None:
            latest_s = min(latest_s, stream.deadline_s)
        self.deadline_s = latest_s

    def _send_100_continue_or_reject(self, method: bytes, target: bytes, host: bytes) -> None:
        self._awaits_continue = None
        reply = self._server.routing_error_response(method, target, host)
        if reply is None:
            self.write(_CONTINUE)
        else:
            self._parser.reject(reply)

    # --- Backpressure -----------------------------------------------------------------------------

    def on_body_memory_reserved(self) -> None:
        """Resume reading: memory has been reserved for the whole body."""
        self._budget_bytes = self._declared_bytes + self.limits.request_bytes
        self._resume_after_memory_wait()

    def _charge_memory_budget(self) -> None:
        """Count the part of a request body received so far against the server's memory budget.

        If over half of the budget is in use, memory for the rest of a large body is reserved in
        advance, and reading pauses until that succeeds. A request without a route gets its error
        instead, so that it cannot keep the memory from messages.
        """
        budget, received = self._budget, self._parser.body_bytes
        total_bytes = self._declared_bytes + self.limits.request_bytes
        if self._budget_bytes == total_bytes or self in budget.waiting:
            return
        budget_bytes = received + self.limits.request_bytes
        budget.charge(budget_bytes - self._budget_bytes)
        self._budget_bytes = budget_bytes
        is_large = received >= PARSE_BYTES_MAX or (
            self._awaits_continue and self._declared_bytes > PARSE_BYTES_MAX
        )
        if is_large and budget.is_over_half_used:
            if reply := self._route_and_identify_large_body():
                self._parser.reject(reply)
            elif budget.reserve_bytes_or_enqueue(self, total_bytes - budget_bytes):
                self._budget_bytes = total_bytes
            else:
                self._pause_until_memory_is_free()

    def _route_and_identify_large_body(self) -> Reply | None:
        """Determine whose share of the budget the body uses; return an error if it has no route."""
        if self._large_head is None:
            return None
        (method, target, fields), self._large_head = self._large_head, None
        self._uploader = self._server.identify_uploader(self, fields, (method, target))
        return self._server.routing_error_response(method, target, fields.host)

    @property
    def uploader(self) -> Uploader:
        """Client of the body being read. It counts as anonymous until the body reserves memory.

        Verifying the tokens of all connections in one periodic check could take seconds.
        """
        if self._uploader is None:
            fields = ParsedRequestHeaders([], self._parser.complete_head)
            self._uploader = self._server.identify_uploader(self, fields, None)
        return self._uploader

    @property
    def held_bytes(self) -> int:
        return self._budget_bytes

    def _release_body_read_reservation(self, request: Request) -> None:
        """Release the memory reserved for reading a body, now that `request` accounts for it."""
        budget_bytes, self._budget_bytes = self._budget_bytes, 0
        self._uploader = None
        self._budget.transfer_body_ownership(self, request)
        self._budget.release(budget_bytes, self)

    def _pause_until_memory_is_free(self) -> None:
        """Pause reading until budget is free. The wait does not count against the read deadline."""
        if ReadPauseReason.BUDGET not in self._pause_reasons:
            self._pause_reading(ReadPauseReason.BUDGET)
            if self._timer.stage is not None:
                self._timer.suspend(self._server.now_s, self._server.response_deadline_s)
                self._set_deadline(_INF)

    def _resume_after_memory_wait(self) -> None:
        self._timer.stage = None
        self._pause_reasons.discard(ReadPauseReason.BUDGET)
        self._server.schedule_flush(self)

    @property
    def large_body_progress(self) -> BodyProgress | None:
        """Progress of the request body being read; None if under 16 KiB or reading is paused."""
        if self._pause_reasons or self._budget_bytes <= PARSE_BYTES_MAX + self.limits.request_bytes:
            return None
        return BodyProgress(self._timer.deadline_s, self._parser.body_bytes)

    def evict_body(self) -> None:
        """Respond 503 to a request whose incomplete body holds memory that other requests wait for."""
        self._parser.reject(problems.memory_budget_full_reply())

    def _pause_reading(self, reason: ReadPauseReason) -> None:
        if not self._pause_reasons:
            self.transport.pauseProducing()
        self._pause_reasons.add(reason)

    def send_responses_and_resume_reading(self) -> None:
        """Send the responses that are ready, and resume reading unless backpressure applies."""
        if self._is_closed:
            return
        self._flush_ready_responses()
        paused = self._pause_reasons
        if ReadPauseReason.PIPELINE in paused and len(self._queue) * 2 <= self.limits.pipeline_max:
            paused.discard(ReadPauseReason.PIPELINE)
            self._parser.is_pipeline_full = False
        if paused:
            return
        stage = self._parser.stage
        if stage is HEAD or stage is BODY:
            self._on_request_partly_received(stage)
        self._parse_buffered_input()
        if not (paused or self._is_half_closed or self._is_closing):
            self.transport.resumeProducing()

    # --- Responses --------------------------------------------------------------------------------

    def send_response(self, request: Request, response_bytes: bytes) -> None:
        """Send a serialized response, once all earlier pipelined responses have been sent."""
        self._server.recorder.record_reply(request)
        self._budget.release(request.budget_bytes, request)
        queue = self._queue
        if len(queue) == 1 and not self._is_parsing:
            queue.clear()
            self.write(response_bytes)
            self._on_response_sent(request)
        elif not self._is_closed:
            request.response_bytes = response_bytes
            if queue[0] is request and not self._is_parsing:
                self._server.schedule_flush(self)  # batch this iteration's responses

    def record_stream(self, request: Request, status: int, body_bytes: int) -> None:
        self._server.recorder.record_stream(request, status, body_bytes)

    def _flush_ready_responses(self) -> None:
        queue = self._queue
        responses: list[bytes] = []
        done: list[Request] = []
        while queue and queue[0].response_bytes is not None:
            request = queue.popleft()
            responses.append(request.response_bytes or b"")
            done.append(request)
        if responses:
            self.write(b"".join(responses))
            for request in done:
                self._on_response_sent(request)
        if queue and queue[0].stream is not None and not self._is_closing:
            queue[0].stream.on_earlier_responses_sent()

    def _on_response_sent(self, request: Request) -> None:
        if not request.keep_alive:
            self._close_with_linger()
        elif not self._queue:
            if (
                self._pause_reasons
                and ReadPauseReason.BUDGET in self._pause_reasons
                and self not in self._budget.waiting
            ):
                self._resume_after_memory_wait()
            if self._parser.stage is IDLE:
                self.deadline_s = self._server.idle_deadline_s
            elif self._awaits_continue is not None:
                self._on_request_partly_received(self._parser.stage)

    # --- Streamed responses (`stream.ResponseStream`) ---------------------------------------------

    @property
    def _current_stream(self) -> ResponseStreamControl | None:
        """The response to the oldest pending request, if that response is streamed."""
        return self._queue[0].stream if self._queue else None

    def stop_accepting_requests(self) -> None:
        if self.streamed_body is None:
            self._parser.stop_parsing()

    def is_first_in_pipeline(self, request: Request) -> bool:
        return self._queue[0] is request

    def on_response_head_ready(self, request: Request) -> None:
        if self._queue and self._queue[0] is request:
            if self._is_parsing:
                self._server.schedule_flush(self)
            elif not self._is_closing and request.stream is not None:
                request.stream.on_earlier_responses_sent()

    def release_request_body(self, request: Request) -> None:
        request.body = b""
        self._budget.release(request.budget_bytes, request)
        request.budget_bytes = 0

    def write_stream_data(self, data: bytes) -> None:
        """Send part of a streamed response, and restart the timeout for a silent response."""
        self._set_deadline(self._server.response_deadline_s)
        self.write(data)

    def on_stream_complete(self, request: Request) -> None:
        if self._queue and self._queue[0] is request:
            self._queue.popleft()
            self._on_response_sent(request)
            if (
                self._queue
                or self._pause_reasons
                or self._is_half_closed
                or self._parser.stage is not IDLE
            ):
                self._server.schedule_flush(self)

    # --- Closing ----------------------------------------------------------------------------------

    def _close_with_linger(self) -> None:
        """Close, lingering so that a rejected client that is still sending can read the error."""
        self.deadline_s = self._server.now_s + self.limits.linger_s
        if self.streamed_body is not None and self._parser.stage is not TUNNEL:
            self._discard_streamed_body()
        self.streamed_body = None
        is_rejected = self._parser.stage is REJECTED and not self._is_half_closed
        if is_rejected:
            self._extend_body_discard_deadline()
        if is_rejected and self.scheme == b"http" and not self._is_closed:
            half_close = getattr(self.transport, "loseWriteConnection", None)
            if half_close is not None:
                half_close()
                return
        if not (is_rejected and self._discard_until_s):
            self._close_after_flush()

    def _close_after_flush(self) -> None:
        """Close once the write buffer is empty. Idempotent: a half-close can trigger it again."""
        if not self._is_closing:
            self._is_closing = True
            self.transport.unregisterProducer()
            self.transport.loseConnection()

    def drain(self) -> None:
        """Close after the pending responses, or within `DRAIN_IDLE_S` if the connection is idle.

        A request that is already in transit is served as the connection's last.
        """
        self._is_draining = True
        if self._parser.stage is IDLE and not self._unparsed:
            if self._queue:
                self._close_after_pending_responses()
            else:
                self.deadline_s = min(self.deadline_s, self._server.now_s + DRAIN_IDLE_S)

    def on_deadline_expired(self) -> None:
        """Handle a timeout: close the connection, reject the request, or allow more time."""
        now_s, stage = self._server.now_s, self._parser.stage
        stream = self._current_stream
        if stage is IDLE and not self._queue:
            self.deadline_s = now_s + self.limits.linger_s
            self._parser.stop_parsing()
            self._close_after_flush()
        elif self._discard_until_s and not (self._queue or self._is_closing):
            self._discard_until_s = 0.0
            self.deadline_s = now_s + self.limits.linger_s
            self._close_after_flush()
        elif stream is not None and stream.deadline_s <= now_s:
            self._abort_unless_client_is_receiving(stream)
        elif self.streamed_body is not None and not self.streamed_body.awaits_request_body:
            self._timer.restart_body_timeout(now_s)
            self._set_deadline(self._server.response_deadline_s)
        elif self._timer.stage is not None and self._timer.deadline_s <= now_s:
            if ReadPauseReason.BUDGET in self._pause_reasons:
                self._parser.reject(problems.memory_budget_full_reply())
            elif self.streamed_body is None and self._timer.try_extend_body_deadline(
                self._parser.body_bytes, now_s
            ):
                self._set_deadline(_INF)
            else:
                self._parser.reject(problems.problem_reply(problems.TOO_SLOW))
        elif stage is HEAD or stage is BODY:
            self._set_deadline(self._server.response_deadline_s)
            self._on_request_partly_received(stage)
        elif stream is not None:  # the upstream request has its own timeouts
            self._set_deadline(self._server.response_deadline_s)
        else:
            self._abort_unless_client_is_receiving(None)

    def _abort_unless_client_is_receiving(self, stream: ResponseStreamControl | None) -> None:
        """Reset the connection, unless that would truncate a response that is still being read."""
        if self._send_progress is None:
            self._send_progress = SendProgress()
        sock = getattr(self.transport, "socket", None)  # also through TLS and PROXY protocol
        now_s = self._server.now_s
        if not self._send_progress.is_receiving(sock, now_s):
            self.abort()
        elif stream is None:  # the end of the last response is in the kernel's buffer
            self.deadline_s = now_s + self.limits.linger_s
        else:
            stream.deadline_s = now_s + self.limits.unread_s
            self._set_deadline(_INF)

    def abort(self) -> None:
        self.transport.abortConnection()
