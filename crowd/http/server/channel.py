"""One producer's connection: requests in, answers out in their order.

Decides when the connection is read, when answers leave, and when a silent or slow producer is
let go. Leaves to ``request_parser`` what a request is, to ``crowd/producers/router`` who answers it, and to
``listener`` the clock and the sockets.

Invariants: answers leave in the order of their requests. A deadline is absolute: more bytes do
not renew it. What the connection holds is bounded: requests unanswered, bodies by the budget,
answers unread by the transport's buffer; at a bound it is not read.

A streamed body (``upload``) is outside the budget, and its deadline is renewed by every read. It belongs to
the last request in the queue, and is read even while the client does not read the response: a client that
reads only after it has sent everything would deadlock otherwise.

This is the hot path: plain calls, no Deferred of its own, one object for a request.
``docs/internals/decisions/0002-llhttp-under-klein.md`` has the measurements.
"""

from __future__ import annotations

import enum
from collections import deque
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.interfaces import (
    IHalfCloseableProtocol,
    IHandshakeListener,
    INegotiated,
    ISSLTransport,
    ITCPTransport,
)
from twisted.internet.protocol import Protocol as TwistedProtocol
from twisted.internet.protocol import connectionDone
from twisted.logger import Logger
from zope.interface import implementer

from crowd.http.server import problems
from crowd.http.server.fields import Fields
from crowd.http.server.limits import SLICE_BYTES
from crowd.http.server.proxies import plain
from crowd.http.server.request import Request
from crowd.http.server.request_parser import RequestParser, Stage
from crowd.http.server.stream import Phase
from crowd.http.server.upload import Upload

if TYPE_CHECKING:
    from twisted.python.failure import Failure

    from crowd.http.server.fields import Field
    from crowd.http.server.reply import Reply
    from crowd.http.server.shared import Shared

_INF: Final = float("inf")
_CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
_TRUNCATED: Final = "the client closed the connection before the end of the body"
DRAIN_IDLE_S: Final = 3.0
"""How long a kept connection may still bring a request while the node drains. Whoever posts more
often than that hears "Connection: close" with an answer, and loses no request that was on its way
when the connection ended."""


class Pause(enum.Flag):
    """Why a connection is not read."""

    NONE = 0
    PIPELINE = enum.auto()
    """Too many of its requests are unanswered."""
    BUDGET = enum.auto()
    """The bodies of all connections together fill their bound: a large one waits for room, and who
    has requests unanswered for their answers."""
    UNREAD = enum.auto()
    """The producer does not read its answers."""
    UPLOAD = enum.auto()
    """The upstream is not ready for more of a streamed body."""


@implementer(IHalfCloseableProtocol, IHandshakeListener)
class Channel(TwistedProtocol):
    """A connection. `deadline_s` is when `expired` is due."""

    log = Logger()
    transport: Any

    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        self._limits = shared.limits
        self._budget = shared.budget
        self._request_parser = RequestParser(shared.limits, self, self._stream_body)
        self._queue: deque[Request] = deque()
        self._feeding = False
        self._lost = False
        self._read_lost = False
        self._hung_up = False
        self._write: Any = None  # the transport's writeSomeData, while everything went out
        self._pause = Pause.NONE
        self._rest: list[bytes] = []  # input that waits for the end of a pause
        self._announced = 0  # bytes of the body that is being read, at most
        self._held = 0  # bytes of the budget for it, if it comes in pieces
        self._watched: Stage | None = None  # what is read of a request, a head or a body, if any
        self._read_by_s = _INF  # when that is to be there
        self._waits = False  # for room: Pause.BUDGET, cheaper to ask
        self._left_s: float | None = None  # what a request that waited has left of its time
        self._came = 0  # bytes of the body when that was last put off
        self._expecting: tuple[bytes, bytes, bytes] | None = None  # who waits for 100 (Continue)
        self._shakes_hands = False
        self.upload: Upload | None = None  # the streamed body that is being read
        self.is_unread = False  # whether the transport's write buffer is full
        self._discard_until_s = 0.0  # after an early response
        self.client = b""
        self.scheme = b"http"
        self.deadline_s = 0.0

    @property
    def date(self) -> bytes:
        """The line of the ``Date`` field, now."""
        return self._shared.date

    # --- The transport's calls -------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Start to watch the connection."""
        transport = self.transport
        self.client = plain(str(getattr(transport.getPeer(), "host", "")))
        if ISSLTransport.providedBy(transport) or INegotiated.providedBy(transport):
            self.scheme = b"https"
            self._shakes_hands = True
        elif ITCPTransport.providedBy(transport):
            transport.setTcpNoDelay(True)
            self._write = getattr(transport, "writeSomeData", None)
        if getattr(transport, "over_tls", False):  # as far as the balancer
            self.scheme = b"https"
        transport.registerProducer(self, True)
        self.deadline_s = self._shared.idle_by_s
        if self._shakes_hands:  # as absolute as a head's
            self.deadline_s = self._shared.now_s + self._limits.head_s
        self._shared.opened(self)

    def handshakeCompleted(self) -> None:
        """Wait for a request: TLS is there."""
        self._shakes_hands = False
        if self._request_parser.stage is Stage.BETWEEN:
            self.deadline_s = self._shared.idle_by_s

    @property
    def is_idle(self) -> bool:
        """Whether nothing is due on it, from either side."""
        request_parser = self._request_parser
        if request_parser.is_full:  # there may be more that it goes on with in a moment
            return False
        return request_parser.stage is Stage.BETWEEN and not (self._queue or self._shakes_hands)

    def dataReceived(self, data: bytes) -> None:
        """Take what the producer sent."""
        if self._pause or len(data) > SLICE_BYTES:
            self._rest.append(data)
            self._feed_rest()
        else:
            self._feed(data)

    def readConnectionLost(self) -> None:
        """Answer what is complete, then close: the producer sends no more.

        A reader that does so is gone, or else waits for nothing more than an answer that comes
        soon: not for long is an upstream kept busy for it.
        """
        self._read_lost = True
        self._feed_rest()
        for request in self._queue:
            if request.half_closed is not None:
                request.half_closed()
        stream = self._queue[0].stream if self._queue else None
        if stream is not None:
            stream.half_closed()
            self._due_by(self.deadline_s if stream.due_s == _INF else stream.due_s)

    def writeConnectionLost(self) -> None:
        """Nothing to do: after a refusal we only wait for the producer to go, or the sweep."""

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Forget the connection. Requests that were handed on are decided without it.

        They keep their part of the budget until then: their messages are still held.
        """
        del reason
        self._lost = True
        self._shared.closed(self)
        self._budget.forget(self)
        self._budget.give(self._held, self)
        self._held = 0
        self._rest.clear()
        self._request_parser.close()
        self.upload = None
        for request in self._queue:
            if request.stream is not None:
                request.stream.lost()
            if request.lost is not None:
                request.lost()
        self._queue.clear()

    def pauseProducing(self) -> None:
        """Stop reading: the producer does not read its answers."""
        self.is_unread = True
        if self.upload is None:
            self._pause_for(Pause.UNREAD)
        stream = self._queue[0].stream if self._queue else None
        if stream is not None:
            stream.pause()
            self._due_by(stream.due_s)

    def resumeProducing(self) -> None:
        """Read again: the answers went out."""
        self.is_unread = False
        self._pause &= ~Pause.UNREAD
        self._shared.soon(self)
        stream = self._queue[0].stream if self._queue else None
        if stream is not None:
            self.deadline_s = self._shared.answer_by_s
            stream.resume()
            self._due_by(self.deadline_s)

    def stopProducing(self) -> None:
        """Nothing to do: connectionLost follows."""

    # --- The request parser's calls -----------------------------------------------------------------

    def head(
        self, body_bytes: int, method: bytes, target: bytes, fields: Fields, *, expects: bool
    ) -> Reply | None:
        """Take note of a body before it is read, unless its sender may not pass."""
        at_head = self._shared.at_head
        if at_head is not None:
            reply = at_head(self, method, target, fields, waits=expects)
            if reply is not None:
                return reply
        self._announced = body_bytes
        if expects:
            self._expecting = (method, target, fields.host)
        return None

    def request(
        self, method: bytes, target: bytes, headers: list[Field], fields: Fields,
        body: bytes, alive: bool,  # noqa: FBT001 - the hot path passes it by position
    ) -> None:  # fmt: skip
        """Have a request answered."""
        held = len(body) + self._limits.request_bytes
        self._budget.take(held)
        shared = self._shared
        shared.requests += 1
        if shared.draining:
            alive = False
            self._request_parser.end()
        request = Request(self, method, target, headers, fields, body, held, alive)
        if self._request_parser.old_version:
            request.old_version = True
        if self._held:
            self._hand_on(request)
        self._watched = None
        self._expecting = None
        queue = self._queue
        queue.append(request)
        if len(queue) >= self._limits.pipeline_max:
            self._request_parser.is_full = True
        shared.handle(request)

    def refused(self, reply: Reply) -> None:
        """Send `reply` when its turn comes, and end the connection."""
        if self.upload is not None:
            self._fail_upload(reply)
            return
        self._budget.forget(self)
        asked = self._request_parser.asked
        request = Request(self, asked[0], b"", [], Fields([]), b"", 0, False)
        self._hand_on(request)
        self._expecting = None
        self._rest.clear()
        self._queue.append(request)
        self._watched = None
        self._due_by(self._shared.answer_by_s)
        shown = self._shared.shown
        request.reply(*((reply, ()) if shown is None else shown(*asked, reply)))

    # --- Streamed request bodies (`upload.Upload`) ----------------------------------------------------

    def _stream_body(
        self, method: bytes, target: bytes, headers: list[Field], fields: Fields,
        *, alive: bool, expects: bool,
    ) -> Upload | None:  # fmt: skip
        """Dispatch a request before its body, if its handler takes the body as a stream."""
        shared = self._shared
        if shared.streams_body is None or not shared.streams_body(method, target):
            return None
        shared.requests += 1
        # A response that begins before the body has ended closes the connection: see `upload_ended`.
        request = Request(self, method, target, headers, fields, b"", 0, False)
        request.old_version = self._request_parser.old_version
        alive = alive and not request.old_version
        upload = self.upload = Upload(self, fields.length, keep_alive=alive, expects=expects)
        self._watched = None
        self._queue.append(request)
        shared.handle(request)
        return upload

    def tunnel(self, request: Request) -> Upload:
        """Return all input behind `request` as its body. Call it from the request's handler."""
        request.keep_alive = False
        self._request_parser.is_full = False
        upload = self.upload = Upload(self, None, keep_alive=False, expects=False)
        self._request_parser.tunnel(upload)
        return upload

    def pause_upload(self) -> None:
        """Stop reading the streamed body."""
        self._pause_for(Pause.UPLOAD)

    def resume_upload(self) -> None:
        """Continue reading the streamed body."""
        if Pause.UPLOAD in self._pause:
            self._pause &= ~Pause.UPLOAD
            self._shared.soon(self)

    def send_continue(self) -> None:
        """Send 100 (Continue) for the request whose turn it is."""
        self._send(_CONTINUE)
        self._shared.soon(self)  # which starts the body's deadline

    def upload_ended(self, *, keep_alive: bool) -> None:
        """Go on to the next request, unless the response has already announced the connection's end."""
        self.resume_upload()
        self.upload = self._watched = None
        request = self._queue[-1]
        unanswered = request.stream is not None and request.stream.phase is Phase.ASKED
        request.keep_alive = keep_alive and unanswered and not self._shared.draining
        if not request.keep_alive:
            self._request_parser.end()
        elif len(self._queue) >= self._limits.pipeline_max:
            self._request_parser.is_full = True
        if self.is_unread:
            self._pause_for(Pause.UNREAD)

    def _watch_upload(self, upload: Upload) -> None:
        """Forward what was parsed of a streamed body, and renew its deadline."""
        self._watched = Stage.BODY
        self._read_by_s = self._shared.now_s + self._limits.body_s
        self._due_by(_INF)
        upload.flush()

    def _fail_upload(self, reply: Reply) -> None:
        """End a request whose streamed body is malformed, truncated or stalled."""
        stream = self._queue[-1].stream
        self._discard_upload()
        if stream is not None:
            stream.reject(reply)

    def _discard_upload(self) -> None:
        """Read and drop the rest of a streamed body, so that the client gets to read the response."""
        self.resume_upload()
        self.upload = self._watched = None
        self._request_parser.discard()
        self._discard_until_s = self._shared.now_s + self._limits.discard_s

    def _linger(self) -> None:
        """Keep the connection open while the client is still sending a discarded body."""
        if self._discard_until_s and not self._queue:
            idle_by_s = self._shared.now_s + self._limits.discard_idle_s
            self.deadline_s = min(idle_by_s, self._discard_until_s)

    # --- Reading ------------------------------------------------------------------------------------

    def _feed(self, data: bytes) -> None:
        """Hand on at most one slice, as far as there is a place for its requests.

        Then send what was answered meanwhile.
        """
        request_parser = self._request_parser
        if request_parser.stage is Stage.REFUSED or request_parser.stage is Stage.ENDED:
            self._linger()
            return
        self._feeding = True
        taken = request_parser.feed(data)
        self._feeding = False
        queue = self._queue
        if request_parser.stage is Stage.BETWEEN:
            self.deadline_s = self._shared.answer_by_s
        if queue:
            if queue[0].wire is not None:
                self._flush()
            if request_parser.is_full:
                self._stop_at(data, taken)
        elif request_parser.stage is Stage.BETWEEN:
            self.deadline_s = self._shared.idle_by_s
        if request_parser.stage is Stage.HEAD or request_parser.stage is Stage.BODY:
            self._partial(request_parser.stage)
        if queue and self._budget.used > self._budget.bytes_max and self.upload is None:
            self._wait()

    def _stop_at(self, data: bytes, taken: int) -> None:
        """Keep what of a slice came behind the last request for which there was a place."""
        if taken < len(data):
            self._rest.insert(0, data[taken:])
        self._pause_for(Pause.PIPELINE)
        self._shared.soon(self)  # some may be answered by now

    def _feed_rest(self) -> None:
        """Go on with the input that waits, until it is used up or the connection pauses."""
        rest = self._rest
        while rest and not self._pause:
            data = rest.pop(0)
            if len(data) > SLICE_BYTES:
                rest.insert(0, data[SLICE_BYTES:])
                data = data[:SLICE_BYTES]
            self._feed(data)
        if self._read_lost and not rest:
            self._last_request()

    def _last_request(self) -> None:
        """Close once everything that was read is answered."""
        if self.upload is not None and self._request_parser.stage is Stage.TUNNEL:
            self.upload.finish()
        elif self.upload is not None:
            self._fail_upload(problems.problem_reply(problems.BAD_REQUEST, _TRUNCATED))
        self._request_parser.end()
        if self._queue:
            self._queue[-1].keep_alive = False
            if self._watched is not None:  # what was begun is nobody's
                self._watched = None
                self._due_by(self._shared.answer_by_s)
        else:
            self._hang_up()

    def _partial(self, stage: Stage) -> None:
        """Set the deadline of a request that is not complete, once for its head and its body.

        And see that there is room for the rest of a body.
        """
        if self.upload is not None:
            self._watch_upload(self.upload)
            return
        if stage is not self._watched:
            self._watched = stage
            self._came = 0
            limits = self._limits
            wait_s = limits.head_s if stage is Stage.HEAD else limits.body_s
            if self._left_s is not None:
                wait_s, self._left_s = self._left_s, None
            self._read_by_s = self._shared.now_s + wait_s
            self._due_by(_INF)
        if stage is Stage.BODY:
            self._weigh()
            waits = self in self._budget.waiting
            if self._expecting is not None and not (waits or self._queue):
                self._continue(*self._expecting)

    def _due_by(self, by_s: float) -> None:
        """Be looked at by then, or when what is read or what is taken is due, if that is sooner.

        Neither moves the other: an answer that flows gives a request behind it no more time, nor
        does a request give more to a reader that takes nothing.
        """
        if self._watched is not None:
            by_s = min(by_s, self._read_by_s)
        stream = self._queue[0].stream if self._queue else None
        if stream is not None:
            by_s = min(by_s, stream.due_s)
        self.deadline_s = by_s

    def _continue(self, method: bytes, target: bytes, host: bytes) -> None:
        """Ask for the body, unless the answer is certain without it."""
        self._expecting = None
        reply = self._shared.refusal(method, target, host)
        if reply is None:
            self._send(_CONTINUE)
        else:
            self._request_parser.refuse(reply)

    # --- Back-pressure ------------------------------------------------------------------------------

    def admitted(self) -> None:
        """Go on: there is room for all that is announced, and it was taken."""
        self._held = self._announced + self._limits.request_bytes
        self._go_on()

    def _weigh(self) -> None:
        """Hold what came of a body, and ask for room for the rest of a large one if that is short."""
        budget, came = self._budget, self._request_parser.body_bytes
        whole = self._announced + self._limits.request_bytes
        if self._held == whole or self in budget.waiting:
            return
        held = came + self._limits.request_bytes
        budget.take(held - self._held)
        self._held = held
        is_large = came >= SLICE_BYTES or (self._expecting and self._announced > SLICE_BYTES)
        if is_large and budget.is_tight:
            if budget.ask(self, whole - held):
                self._held = whole
            else:
                self._wait()

    def _hand_on(self, request: Request) -> None:
        """Have a request, which holds what it needs, end what was held while it came in pieces."""
        held, self._held = self._held, 0
        self._budget.pass_on(self, request)
        self._budget.give(held, self)

    def _wait(self) -> None:
        """Stop reading until there is room. That time is not the producer's."""
        if not self._waits:
            self._waits = True
            self._pause_for(Pause.BUDGET)
            if self._watched is not None:
                self._left_s = self._read_by_s - self._shared.now_s
                self._read_by_s = self._shared.answer_by_s
                self._due_by(_INF)

    def _go_on(self) -> None:
        """Read again after `_wait`, once nothing else stands against it."""
        self._waits = False
        self._watched = None
        self._pause &= ~Pause.BUDGET
        self._shared.soon(self)

    @property
    def coming(self) -> tuple[float, int] | None:
        """The large body that is being read, if any: when it is to be there, and what came of it."""
        if self._pause or self._held <= SLICE_BYTES + self._limits.request_bytes:
            return None
        return self._read_by_s, self._request_parser.body_bytes

    def make_room(self) -> None:
        """Refuse the request that is being read: it hardly comes, and others wait."""
        self._request_parser.refuse(problems.in_flight_full())

    def _pause_for(self, why: Pause) -> None:
        if not self._pause:
            self.transport.pauseProducing()
        self._pause |= why

    def turn(self) -> None:
        """Send what is ready, and read on if nothing stands against it. See `Shared.soon`."""
        if self._lost:
            return
        self._flush()
        if Pause.PIPELINE in self._pause and len(self._queue) * 2 <= self._limits.pipeline_max:
            self._pause &= ~Pause.PIPELINE
            self._request_parser.is_full = False
        if self._pause:
            return
        stage = self._request_parser.stage
        if stage is Stage.HEAD or stage is Stage.BODY:
            self._partial(stage)
        self._feed_rest()
        if not (self._pause or self._read_lost or self._hung_up):
            self.transport.resumeProducing()

    # --- Answers --------------------------------------------------------------------------------------

    def answered(self, request: Request, wire: bytes) -> None:
        """Send an answer now if it is the only one due, or else when its turn has come."""
        self._budget.give(request.held, request)
        queue = self._queue
        if len(queue) == 1 and not self._feeding:
            queue.clear()
            self._send(wire)
            self._after(request)
        elif not self._lost:
            request.wire = wire
            if queue[0] is request and not self._feeding:
                self._shared.soon(self)  # the others' answers come in the same turn

    def _flush(self) -> None:
        """Send all answers whose turn has come, in one write."""
        queue = self._queue
        out: list[bytes] = []
        done: list[Request] = []
        while queue and queue[0].wire is not None:
            request = queue.popleft()
            out.append(request.wire or b"")
            done.append(request)
        if out:
            self._send(b"".join(out))
            for request in done:
                self._after(request)
        if queue and queue[0].stream is not None and not self._hung_up:
            queue[0].stream.turn()

    def _send(self, data: bytes) -> None:
        """Write, at once where the transport can.

        That saves two epoll_ctl and a turn of the reactor, 9 us for an answer. What does not
        go out at once, and everything after it, goes through the transport's buffer.
        """
        if self._write is not None:
            sent = self._write(data)
            if sent == len(data):
                return
            self._write = None
            if isinstance(sent, int):
                data = data[sent:]
        self.transport.write(data)

    def _after(self, request: Request) -> None:
        """See what an answer that went out means for the connection."""
        if not request.keep_alive:
            self._close()
        elif not self._queue:
            if self._waits and self not in self._budget.waiting:
                self._go_on()
            if self._request_parser.stage is Stage.BETWEEN:
                self.deadline_s = self._shared.idle_by_s
            elif self._expecting is not None:
                self._partial(self._request_parser.stage)

    # --- An answer in pieces (`stream.Stream`) --------------------------------------------------------

    def last(self) -> None:
        """Take no more requests."""
        if self.upload is None:
            self._request_parser.end()

    def is_first(self, request: Request) -> bool:
        """Return whether all requests before `request` have been answered."""
        return self._queue[0] is request

    def ready(self, request: Request) -> None:
        """Have an answer in pieces begin now, or when its turn comes."""
        if self._queue and self._queue[0] is request:
            if self._feeding:
                self._shared.soon(self)
            elif not self._hung_up and request.stream is not None:
                request.stream.turn()

    def release(self, request: Request) -> None:
        """Give back what a request held of the budget: its body was passed on."""
        request.body = b""
        self._budget.give(request.held, request)
        request.held = 0

    def pass_on(self, data: bytes) -> None:
        """Send bytes of the answer whose turn it is."""
        self._due_by(self._shared.answer_by_s)
        self._send(data)

    def ended(self, request: Request) -> None:
        """Go on with the answers after one in pieces, all of which went out."""
        if self._queue and self._queue[0] is request:
            self._queue.popleft()
            self._after(request)
            self._shared.soon(self)

    def gone_by_s(self) -> float:
        """Return when a client that has closed its sending side is considered gone."""
        return self._shared.now_s + self._limits.gone_s

    def unread_until_s(self) -> float:
        """Return when a reader is to have taken what the transport holds from now on."""
        return self._shared.now_s + self._limits.unread_s

    # --- The end --------------------------------------------------------------------------------------

    def _close(self) -> None:
        """Close, giving a refused producer, which may still be sending, time to read why."""
        self.deadline_s = self._shared.now_s + self._limits.linger_s
        if self.upload is not None and self._request_parser.stage is not Stage.TUNNEL:
            self._discard_upload()
        self.upload = None
        refused = self._request_parser.stage is Stage.REFUSED and not self._read_lost
        if refused:
            self._linger()
        if refused and self.scheme == b"http" and not self._lost:
            half = getattr(self.transport, "loseWriteConnection", None)
            if half is not None:
                half()
                return
        if not (refused and self._discard_until_s):
            self._hang_up()

    def _hang_up(self) -> None:
        """Close when everything that was written has gone out. Nothing happens after the first time.

        One turn may find two reasons: the last answer went out, and the producer sends no more.
        """
        if not self._hung_up:
            self._hung_up = True
            self.transport.unregisterProducer()
            self.transport.loseConnection()

    def drain(self) -> None:
        """Close after the answers that are due; an idle connection a moment later.

        A request may be on its way already: it is answered, as the connection's last.
        """
        if self._request_parser.stage is Stage.BETWEEN and not self._rest:
            if self._queue:
                self._last_request()
            else:
                self.deadline_s = min(self.deadline_s, self._shared.now_s + DRAIN_IDLE_S)

    def expired(self) -> None:
        """End what took too long: the connection, or the request that is being read."""
        now_s, stage = self._shared.now_s, self._request_parser.stage
        stream = self._queue[0].stream if self._queue else None
        if stage is Stage.BETWEEN and not self._queue:
            self.deadline_s = now_s + self._limits.linger_s
            self._request_parser.end()
            self._hang_up()
        elif self._discard_until_s and not (self._queue or self._hung_up):
            self._discard_until_s = 0.0
            self.deadline_s = now_s + self._limits.linger_s
            self._hang_up()
        elif stream is not None and stream.due_s <= now_s:
            self.abort()
        elif self.upload is not None and not self.upload.waits_for_client:
            self._read_by_s = now_s + self._limits.body_s
            self._due_by(self._shared.answer_by_s)
        elif self._watched is not None and self._read_by_s <= now_s:
            if self._waits:
                self._request_parser.refuse(problems.in_flight_full())
            elif self._watched is Stage.BODY and self.upload is None and self._flows():
                self._read_by_s = now_s + self._limits.body_s
                self._due_by(_INF)
            else:
                self._request_parser.refuse(problems.problem_reply(problems.TOO_SLOW))
        elif stage is Stage.HEAD or stage is Stage.BODY:
            self._due_by(self._shared.answer_by_s)
            self._partial(stage)
        elif stream is not None:
            self._due_by(self._shared.answer_by_s)  # its upstream has deadlines of its own
        else:
            self.abort()

    def _flows(self) -> bool:
        """Tell whether enough of a body came since this was asked last, or since it began."""
        came, before = self._request_parser.body_bytes, self._came
        self._came = came
        return came - before >= self._limits.body_bytes_per_s * self._limits.body_s

    def abort(self) -> None:
        """End the connection at once."""
        self.transport.abortConnection()
