# ruff: noqa: N802 - Twisted's names
"""Streamed responses with backpressure, and a deadline for slow clients.

    AWAITING_HEAD -> READY   the response head is available
    READY -> STREAMING       all earlier responses have been sent
    READY -> FLUSHING        likewise, if the whole body came with the head
    STREAMING -> FLUSHING    the source has ended the body
    FLUSHING -> CLOSED       everything has been sent
    any -> CLOSED            aborted, or the client disconnected

Invariant: the source writes only while STREAMING and while the transport's buffer has capacity. A
connection therefore buffers at most 64 KiB plus one chunk.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Final, Protocol

from crowd.http.server.request import CLIENT_CLOSED, CLOSE_HEADER, KEEP_ALIVE_HEADER

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.http.client.proxy_headers import ProxiedResponseHead
    from crowd.http.server.headers import Header
    from crowd.http.server.request import Request
    from crowd.http.server.response import Reply

_INF: Final = float("inf")
_LAST_CHUNK: Final = b"0\r\n\r\n"
_CHUNKED: Final = b"Transfer-Encoding: chunked\r\n"
_UPGRADE: Final = b"Upgrade: websocket\r\nConnection: Upgrade\r\n\r\n"


class ResponseBodySource(Protocol):
    def start_body(self) -> None:
        """Start writing the body; all earlier pipelined responses have been sent."""

    def pauseProducing(self) -> None: ...

    def resumeProducing(self) -> None: ...

    def on_stream_closed(self, *, complete: bool) -> None:
        """Release resources; called exactly once. `complete` means that everything was sent."""


class StreamPhase(enum.Enum):
    AWAITING_HEAD = enum.auto()
    READY = enum.auto()
    STREAMING = enum.auto()
    FLUSHING = enum.auto()
    CLOSED = enum.auto()


# Looking up an enum member takes three times as long as looking up a module global.
_AWAITING_HEAD, _READY, _STREAMING, _FLUSHING, _CLOSED = StreamPhase


class ResponseStream:
    """A response that is written to the client while its body is still being produced."""

    phase = _AWAITING_HEAD
    deadline_s = _INF  # deadline for a slow or half-closed client
    may_idle = False
    """Set if the response may be silent for long, so that no failed write reveals a close."""
    _half_closed = _chunked = _is_complete = False
    _start: Callable[[], None] | None = None
    _head = b""  # followed by the body if `_is_complete`
    _corked: list[bytes] | None = None
    _status = CLIENT_CLOSED  # until the head is available
    _body_bytes = 0

    def __init__(self, request: Request, source: ResponseBodySource) -> None:
        """Attach the stream to `request`. The handler must then respond only through the stream."""
        self.request = request
        self._channel = request.connection
        self._source = source
        request.stream = self
        if request.is_http_10:
            # An HTTP/1.0 body may be delimited by closing the connection, so no request may follow.
            request.keep_alive = False
            self._channel.stop_accepting_requests()

    # --- Called by the source ---------------------------------------------------------------------

    def call_when_first_in_pipeline(self, start: Callable[[], None]) -> None:
        """Call `start` once all earlier requests have their responses (RFC 9112, 9.3.2).

        The request's body then stops counting against the server's memory budget, so the caller
        must limit how many requests it has started.
        """
        self._start = start
        if self._channel.is_first_in_pipeline(self.request):
            self.on_earlier_responses_sent()

    def send_head(self, head: ProxiedResponseHead, body: bytes | None = None) -> None:
        """Send the response head once all earlier responses have been sent.

        If given, `body` is the whole body and fits one write, so nothing is streamed.
        """
        if self.phase is not _AWAITING_HEAD:
            return
        request = self.request
        end = KEEP_ALIVE_HEADER if request.keep_alive else CLOSE_HEADER
        if head.length is None:
            if head.switches_protocol:
                end = _UPGRADE
            elif not (head.bodiless or request.is_http_10):
                self._chunked = True
                end = _CHUNKED + end
        if body is not None:
            self._is_complete = True
            self._body_bytes = len(body)
            if self._chunked:
                body = b"%x\r\n%b\r\n%b" % (len(body), body, _LAST_CHUNK) if body else _LAST_CHUNK
            end += body
        date = b"" if head.dated else self._channel.date_header
        self._head = b"HTTP/1.1 %d %b\r\n%b%b%b" % (head.status, head.phrase, head.lines, date, end)
        self.phase = _READY
        self._status = head.status
        self._channel.on_response_head_ready(request)

    def write(self, data: bytes) -> None:
        if self.phase is _STREAMING:
            self._body_bytes += len(data)
            self._write_or_buffer(b"%x\r\n%b\r\n" % (len(data), data) if self._chunked else data)

    def end(self) -> None:
        if self.phase is _STREAMING:
            self.phase = _FLUSHING
            if self._chunked:
                self._write_or_buffer(_LAST_CHUNK)
            if self._corked is None:
                self._finish_stream_if_drained()

    def close_as_incomplete(self) -> None:
        """Close the connection after what was written, without marking the body as complete."""
        if self.phase is _STREAMING and not self.request.is_http_10:
            self.request.keep_alive = self._chunked = False
            self._channel.stop_accepting_requests()
            self.end()
        else:
            self.abort()

    def send_error_or_abort(self, reply: Reply) -> None:
        """Send the error `reply` if no response has begun; otherwise abort the connection."""
        if self.phase is _AWAITING_HEAD:
            self.phase = _CLOSED
            self.request.stream = self._start = None
            self._source.on_stream_closed(complete=False)
            self.request.reply(reply)
        else:
            self.abort()

    def abort(self) -> None:
        """Abort the connection, and end the stream as incomplete."""
        if self.phase is not _CLOSED:
            self._close(complete=False)
            self._channel.abort()

    def send_complete_response(self, reply: Reply, extra: tuple[Header, ...] = ()) -> None:
        """Send a complete response instead of streaming, unless the stream has already begun."""
        if self.phase is _AWAITING_HEAD:
            self.phase = _CLOSED
            request = self.request
            request.stream = None
            request.reply(reply, extra)
            self._source.on_stream_closed(complete=True)

    # --- Called by the channel --------------------------------------------------------------------

    @property
    def is_awaiting_head(self) -> bool:
        return self.phase is _AWAITING_HEAD

    def on_earlier_responses_sent(self) -> None:
        """Send the response head, if available, and ask the source for the body.

        The connection calls this once all earlier responses have been sent, and again when its
        write buffer has drained. Nothing is sent while that buffer is full: a TLS transport signals
        a full buffer only once, and would then buffer the whole body.
        """
        if self._start is not None and self.phase is _AWAITING_HEAD:
            start, self._start = self._start, None
            start()
            if not self.request.finished:  # a complete reply has already released its budget
                self._channel.release_request_body(self.request)
        if self.phase is not _READY:
            return
        if self._channel.is_write_blocked:
            unread_until_s = self._channel.now_s + self._channel.limits.unread_s
            self.deadline_s = min(self.deadline_s, unread_until_s)
            return
        self.deadline_s = _INF
        self._channel.release_request_body(self.request)
        data, self._head = self._head, b""
        if self._is_complete:
            self.phase = _FLUSHING
        else:
            self.phase = _STREAMING
            self._corked = [data]  # the available body data goes in the same write as the head
            self._source.start_body()
            data, self._corked = b"".join(self._corked), None
        if self.phase is not _CLOSED:
            self._channel.write_stream_data(data)
            self._finish_stream_if_drained()

    def pause(self) -> None:
        """Pause the response body and start the slow-client deadline: the write buffer is full."""
        self.deadline_s = self._channel.now_s + self._channel.limits.unread_s
        if self.phase is _STREAMING:
            self._source.pauseProducing()

    def resume(self) -> None:
        """Resume writing the response body, or finish the stream: the write buffer has drained."""
        self.deadline_s = _INF
        if self.phase is _STREAMING:
            self._source.resumeProducing()
        else:
            self._finish_stream_if_drained()

    def on_client_half_close(self) -> None:
        """Start a short timeout: the client closed its sending side, and is probably gone."""
        self._half_closed = True
        if self.phase is _AWAITING_HEAD or (self.may_idle and not self._channel.is_write_blocked):
            self.deadline_s = self._channel.now_s + self._channel.limits.half_closed_s

    def on_connection_lost(self) -> None:
        if self.phase is not _CLOSED:
            if self.phase is _AWAITING_HEAD or self.phase is _READY:
                self._channel.release_request_body(self.request)
            self._close(complete=False)

    def _write_or_buffer(self, data: bytes) -> None:
        if self._half_closed and self.may_idle:
            self.on_client_half_close()
        if self._corked is not None:
            self._corked.append(data)
        else:
            self._channel.write_stream_data(data)

    def _finish_stream_if_drained(self) -> None:
        """End the stream once the write buffer has drained. Until then it counts as in flight."""
        if self.phase is _FLUSHING and not self._channel.is_write_blocked:
            self._close(complete=True)
            self._channel.on_stream_complete(self.request)

    def _close(self, *, complete: bool) -> None:
        self.phase = _CLOSED
        self._start = None
        self.request.finished = True
        self.request.stream = None  # break the reference cycle, which keeps the source alive
        self._channel.record_stream(self.request, self._status, self._body_bytes)
        self._source.on_stream_closed(complete=complete)
