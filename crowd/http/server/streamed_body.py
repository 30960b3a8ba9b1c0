"""A request body, or the client's side of a WebSocket, that is forwarded while it arrives.

Invariant: at most `PARSE_BYTES_MAX` is buffered here. The client's connection is not read while
there is buffered data and no sink, or while the sink has paused it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.http.server.response import Reply


class StreamedBodyConnection(Protocol):
    """The client connection from which `streamed_body` is being read."""

    streamed_body: StreamedRequestBody | None

    def pause_streamed_body(self) -> None: ...
    def resume_streamed_body(self) -> None: ...
    def send_100_continue(self) -> None: ...
    def on_streamed_body_complete(self, *, keep_alive: bool) -> None: ...


class RequestBodySink(Protocol):
    """The receiver of a streamed body. `finish` is only called if the body is complete."""

    def write(self, data: bytes) -> None:
        """Receive a non-empty part of the body."""

    def finish(self) -> None: ...


class StreamedRequestBody:
    """A request body that is forwarded as it arrives. `length` is its Content-Length, if any."""

    def __init__(
        self,
        channel: StreamedBodyConnection,
        length: int | None,
        *,
        keep_alive: bool,
        expects_continue: bool = False,
    ) -> None:
        self.length = length
        self.expects_continue = expects_continue
        """Whether the client is still waiting for 100 (Continue)."""
        self.check_chunk: Callable[[bytes], Reply | None] | None = None
        """Gets each chunk before it is appended. A response rejects the request."""
        self._channel = channel
        self._keep_alive = keep_alive
        self._sink: RequestBodySink | None = None
        self._chunks: list[bytes] = []
        self._paused = False
        self.is_complete = False

    @property
    def awaits_request_body(self) -> bool:
        """Whether forwarding is waiting for the client to send more, not for the upstream."""
        return self._sink is not None and not (self._paused or self.expects_continue)

    # --- Called by the parser and the channel -----------------------------------------------------

    def append(self, data: bytes) -> None:
        """Buffer a part of the body until `flush`, so that tiny chunks become one write."""
        self.expects_continue = False
        self._chunks.append(data)

    def flush(self) -> None:
        """Write the buffered data to the sink, or pause the client until there is one."""
        if not self._chunks:
            return
        if self._sink is None:
            self.pause()
        else:
            chunks, self._chunks = self._chunks, []
            self._sink.write(b"".join(chunks))

    def finish(self) -> None:
        self.is_complete = True
        self.expects_continue = False
        if self._channel.streamed_body is self:
            self._channel.on_streamed_body_complete(keep_alive=self._keep_alive)
        self._flush_and_finish_sink()

    # --- Called by the sink -----------------------------------------------------------------------

    def start_forwarding(self, sink: RequestBodySink) -> None:
        """Write the request body to `sink`: what is buffered now, and the rest as it arrives."""
        self._sink = sink
        self.resume()
        self._flush_and_finish_sink()

    def stop_forwarding(self) -> None:
        """Stop passing the body to the sink. The rest is discarded once the response is sent."""
        self._sink = None

    def send_100_continue(self) -> None:
        """Send 100 (Continue) if the client is waiting for it."""
        if self.expects_continue and self._channel.streamed_body is self:
            self.expects_continue = False
            self._channel.send_100_continue()

    def pause(self) -> None:
        self._paused = True
        if self._channel.streamed_body is self:
            self._channel.pause_streamed_body()

    def resume(self) -> None:
        self._paused = False
        if self._channel.streamed_body is self:
            self._channel.resume_streamed_body()

    def _flush_and_finish_sink(self) -> None:
        self.flush()
        if self.is_complete and self._sink is not None:
            sink, self._sink = self._sink, None
            sink.finish()
