# ruff: noqa: N802 - Twisted's names
"""Answers that go out in pieces, as they come from elsewhere, with back-pressure.

Decides how an answer of unknown length is framed, when its source may go on, and when a
reader has had long enough. Leaves a connection's order of answers to ``channel``, and where
the pieces come from to whoever opened the stream.

    ASKED -> READY -> LIVE -> LAST -> OVER   the head came, its turn came, the end came, all went out
    any -> OVER                              cut short, or the reader went away

Invariant: nothing of a body is asked of the source before LIVE, nor while what went out before
has not been taken: a connection holds what its transport's buffer takes, 64 KiB and one piece
more.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.http.client.head import AnswerHead
    from crowd.http.server.fields import Field
    from crowd.http.server.reply import Reply
    from crowd.http.server.request import Request

_INF: Final = float("inf")
_LAST_CHUNK: Final = b"0\r\n\r\n"
_CHUNKED: Final = b"Transfer-Encoding: chunked\r\n"
_ALIVE: Final = b"Connection: keep-alive\r\n\r\n"
_CLOSE: Final = b"Connection: close\r\n\r\n"
_UPGRADE: Final = b"Upgrade: websocket\r\nConnection: Upgrade\r\n\r\n"


class Source(Protocol):
    """Where the pieces of an answer come from, once its stream is LIVE."""

    def go(self) -> None:
        """Begin to write the body."""

    def pauseProducing(self) -> None:
        """Write nothing for now."""

    def resumeProducing(self) -> None:
        """Write again."""

    def over(self, *, whole: bool) -> None:
        """Take note that the stream ended; `whole`: everything went out. Once, and the last call."""


class Phase(enum.Enum):
    """How far a stream has come."""

    ASKED = enum.auto()
    READY = enum.auto()
    LIVE = enum.auto()
    LAST = enum.auto()
    OVER = enum.auto()


class Stream:
    """The answer in pieces to one request of a channel."""

    def __init__(self, request: Request, source: Source) -> None:
        """Open the stream; the request's handler calls nothing else of the request from here on."""
        self.may_idle = False
        """Set for a response that can be silent for long, so that no failing write reveals a closed client."""
        self._half_closed = False
        self._start: Callable[[], None] | None = None
        self.phase = Phase.ASKED
        self.due_s = _INF  # when the reader is to have done something
        self._request = request
        self._channel = request.connection
        self._source = source
        self._chunked = False
        self._head = b""
        self._corked: list[bytes] | None = None
        request.stream = self
        if request.old_version:
            # Its body may have to end with the connection, so that nothing may follow.
            request.keep_alive = False
            self._channel.last()

    # --- The source's side ----------------------------------------------------------------------

    def when_first(self, start: Callable[[], None]) -> None:
        """Call `start` once all earlier requests of the connection have been answered.

        Pipelined requests that may have side effects are processed in order (RFC 9112, 9.3.2). From then on
        the request is outside the budget: the caller limits how many are in flight.
        """
        self._start = start
        if self._channel.is_first(self._request):
            self.turn()

    def begin(self, head: AnswerHead) -> None:
        """Send `head` when its turn has come."""
        if self.phase is not Phase.ASKED:
            return
        request = self._request
        framed = head.bodiless or head.length is not None or head.switches_protocol
        self._chunked = not (framed or request.old_version)
        lines = [b"HTTP/1.1 %d %b\r\n" % (head.status, head.phrase)]
        lines += [b"%b: %b\r\n" % field for field in head.fields]
        if not head.dated:
            lines.append(self._channel.date)
        if self._chunked:
            lines.append(_CHUNKED)
        lines.append(
            _UPGRADE if head.switches_protocol else _ALIVE if request.keep_alive else _CLOSE
        )
        self._head = b"".join(lines)
        self.phase = Phase.READY
        self._channel.ready(request)

    def write(self, data: bytes) -> None:
        """Send a piece of the body."""
        if self.phase is Phase.LIVE:
            self._emit(b"%x\r\n%b\r\n" % (len(data), data) if self._chunked else data)

    def end(self) -> None:
        """Take note that the body is whole."""
        if self.phase is Phase.LIVE:
            self.phase = Phase.LAST
            if self._chunked:
                self._emit(_LAST_CHUNK)
            if self._corked is None:
                self._finish()

    def truncate(self) -> None:
        """Close the connection after what was written, without marking the body as complete."""
        if self.phase is Phase.LIVE and not self._request.old_version:
            self._request.keep_alive = self._chunked = False
            self._channel.last()
            self.end()
        else:
            self.cut()

    def reject(self, reply: Reply) -> None:
        """Abandon the source, and send `reply` if no response has begun; otherwise end the connection."""
        if self.phase is Phase.ASKED:
            self.phase = Phase.OVER
            self._request.stream = self._start = None
            self._source.over(whole=False)
            self._request.reply(reply)
        else:
            self.cut()

    def cut(self) -> None:
        """End the connection; the source hears nothing more."""
        if self.phase is not Phase.OVER:
            self._close(whole=False)
            self._channel.abort()

    def reply(self, reply: Reply, extra: tuple[Field, ...] = ()) -> None:
        """Send a whole answer instead."""
        if self.phase is Phase.ASKED:
            self.phase = Phase.OVER
            request = self._request
            request.stream = None
            request.reply(reply, extra)
            self._source.over(whole=True)

    # --- The channel's side ---------------------------------------------------------------------

    def turn(self) -> None:
        """Send the head, and have the source write, if it is time for either.

        Not while answers before this one fill the transport: over TLS that says so once, and would
        take all that comes. When they are taken the channel calls again.
        """
        if self._start is not None and self.phase is Phase.ASKED:
            start, self._start = self._start, None
            start()
            if not self._request.finished:  # a whole reply has given its share back
                self._channel.release(self._request)
        if self.phase is not Phase.READY:
            return
        if self._channel.is_unread:
            self.due_s = min(self.due_s, self._channel.unread_until_s())
            return
        self.phase = Phase.LIVE
        self.due_s = _INF
        self._channel.release(self._request)
        # What is there already goes out with the head: most answers are one write.
        self._corked = [self._head]
        self._source.go()
        corked, self._corked = self._corked, None
        if self.phase is not Phase.OVER:
            self._channel.pass_on(b"".join(corked))
            self._finish()

    def pause(self) -> None:
        """Have the source wait: the reader does not take what went out."""
        self.due_s = self._channel.unread_until_s()
        if self.phase is Phase.LIVE:
            self._source.pauseProducing()

    def resume(self) -> None:
        """Have the source go on: the reader took everything."""
        self.due_s = _INF
        if self.phase is Phase.LIVE:
            self._source.resumeProducing()
        else:
            self._finish()

    def half_closed(self) -> None:
        """Start the deadline for a client that has closed its sending side, and is probably gone."""
        self._half_closed = True
        if self.phase is Phase.ASKED or (self.may_idle and not self._channel.is_unread):
            self.due_s = self._channel.gone_by_s()

    def lost(self) -> None:
        """Take note that the reader is gone."""
        if self.phase is not Phase.OVER:
            if self.phase is Phase.ASKED or self.phase is Phase.READY:
                self._channel.release(self._request)
            self._close(whole=False)

    def _emit(self, data: bytes) -> None:
        if self._half_closed and self.may_idle:
            self.half_closed()
        if self._corked is not None:
            self._corked.append(data)
        else:
            self._channel.pass_on(data)

    def _finish(self) -> None:
        """End once all went out: what a slow reader has not taken counts as under way."""
        if self.phase is Phase.LAST and not self._channel.is_unread:
            self._close(whole=True)
            self._channel.ended(self._request)

    def _close(self, *, whole: bool) -> None:
        self.phase = Phase.OVER
        self._start = None
        self._request.finished = True
        self._request.stream = None  # a cycle, with all that the source holds
        self._source.over(whole=whole)
