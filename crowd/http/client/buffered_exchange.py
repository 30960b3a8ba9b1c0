"""Exchange that delivers a message to a consumer and buffers the response.

A complete response head determines the outcome, unless the caller needs the body. If the body is
slow, the delivery is reported at the pool's next timeout check, so that a failover or shutdown does
not resend the message. The rest is still read until the deadline, and counts towards the consumer's
concurrency: closing the connection could abort work that the consumer is still doing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from twisted.web.http_headers import Headers

from crowd.http.client.connection import HTTPExchange, TwistedResponseAdapter
from crowd.http.client.failure import FailureKind
from crowd.http.client.lenient_head import normalize_response_head
from crowd.http.client.proxy_headers import has_header
from crowd.http.client.request import CONNECTION_CLOSE

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.http.client.connection import ClientConnection
    from crowd.http.client.server_queue import ServerQueue
    from crowd.model.errors import AttemptFailedError

RESPONSE_BYTES_MAX: Final = 64 << 10
"""Response bytes read by default. The status determines the outcome; the rest is not needed."""

ERROR_BODY_BYTES_MAX: Final = 1_024
"""Body bytes kept of a non-2xx response: enough for an error message."""

_RETRY_AFTER: Final = b"retry-after"
_KEPT_HEADERS: Final = frozenset({_RETRY_AFTER, b"date", b"location"})

SMALL_RESPONSE_BYTES: Final = 1 << 20
"""A response up to this size needs no slot: 32 MiB in all at the default concurrency."""

LARGE_RESPONSES_MAX: Final = 2
"""Each holds up to 16 MiB."""


class LargeResponseSemaphore:
    """Semaphore that limits how many large responses of one consumer are buffered at a time.

    Only `LARGE_RESPONSES_MAX` responses may grow beyond `SMALL_RESPONSE_BYTES`. The other
    connections stop reading. A slot's holder has a deadline, so none waits forever.
    """

    def __init__(self) -> None:
        self._queue: list[ClientConnection] = []

    def acquire_or_pause_reading(self, connection: ClientConnection) -> None:
        """Let the connection buffer a large response, or pause it until it may. Idempotent."""
        if connection not in self._queue:
            self._queue.append(connection)
            if len(self._queue) > LARGE_RESPONSES_MAX:
                connection.pause_reading()

    def release(self, connection: ClientConnection) -> None:
        """Free the connection's slot, or remove the connection from the queue."""
        if connection in self._queue:
            held_slot = self._queue.index(connection) < LARGE_RESPONSES_MAX
            self._queue.remove(connection)
            if held_slot and len(self._queue) >= LARGE_RESPONSES_MAX:
                self._queue[LARGE_RESPONSES_MAX - 1].resume_reading()


class BufferedResponse(TwistedResponseAdapter):
    """A buffered response, whose body may be truncated.

    `headers` has only `_KEPT_HEADERS`, and only for a non-2xx status or with Retry-After.
    `raw_headers` has all headers as received. `is_complete` means that `body` is complete.
    """

    def __init__(self, connection: ClientConnection, body: bytes, *, is_complete: bool) -> None:
        self.code = connection.status
        self.instance = connection.instance
        self.raw_headers = connection.headers
        self.body = body
        self.is_complete = is_complete
        self.length = len(body)
        self.is_plain = connection.status < 300 and not has_header(self.raw_headers, _RETRY_AFTER)
        """Whether the status alone decides the outcome: 2xx without Retry-After."""
        if not self.is_plain:
            self.headers = Headers()
            for name, value in connection.headers:
                if name.lower() in _KEPT_HEADERS:
                    self.headers.addRawHeader(name, value)


class BufferedExchange(HTTPExchange):
    """One HTTP request to a consumer; its Deferred fires with a `BufferedResponse`.

    Up to `body_max` bytes of the body are kept. With 0, only the start of a non-2xx body is kept.
    `awaited` means that a client is waiting for the whole response. If `body_max` is set without
    `awaited`, a 2xx body carries the result, and an incomplete one fails the exchange.
    """

    timeout_text = "no complete response"
    slots: LargeResponseSemaphore | None = None
    on_slow_body: Callable[[], None] | None = None
    """Called periodically while the body of an awaited 2xx response is still arriving."""
    server_queue: ServerQueue | None = None
    """Set if the request is sent during a burst."""
    _body: list[bytes] | None = None
    _body_bytes = 0
    _is_truncated = False
    _is_normalized = False
    _partial_head = b""

    def __init__(
        self, head: bytes, body: bytes, body_max: int = 0, *, awaited: bool = False
    ) -> None:
        self.head = head
        self.body = body
        self.body_max = body_max
        self.awaited = awaited
        self.closes_connection = CONNECTION_CLOSE in head

    def on_response_bytes_received(self, connection: ClientConnection, data: bytes) -> None:
        if not connection.head_complete:
            self._partial_head += data
            if connection.parser_rejected:
                self._normalize_head(connection)
        if connection.body_chunks:
            self._buffer_body(connection)
        if connection.is_complete:
            response = self._build_response(connection)
            connection.headers = []  # freed now, while they are in the CPU's cache
            connection.release_to_pool()  # may start the next exchange at once
            self.succeed(response)
        elif connection.protocol_error:
            connection.abort_with_error(FailureKind.MALFORMED, connection.protocol_error)
        elif self._exceeds_size_limit(connection):
            self._is_truncated = True
            connection.is_complete = connection.head_complete  # complete enough for the caller
            reason = f"the response headers exceed {RESPONSE_BYTES_MAX:,} bytes"
            connection.abort_with_error(FailureKind.MALFORMED, reason)
        elif self.slots is not None and self._body_bytes > SMALL_RESPONSE_BYTES:
            self.slots.acquire_or_pause_reading(connection)

    def _exceeds_size_limit(self, connection: ClientConnection) -> bool:
        """Return whether so much of the response has arrived that the rest must not be read."""
        if self.awaited and connection.head_complete:  # allow as much again for chunk framing
            return (
                self._is_truncated or connection.received > RESPONSE_BYTES_MAX + 2 * self.body_max
            )
        return connection.received > RESPONSE_BYTES_MAX + (0 if self.awaited else self.body_max)

    def _normalize_head(self, connection: ClientConnection) -> None:
        if self._is_normalized:
            return
        try:
            response = normalize_response_head(self._partial_head)
        except ValueError:
            return
        connection.protocol_error = ""
        if response is not None:
            self._is_normalized = True
            connection.restart_parser(response)

    def _buffer_body(self, connection: ClientConnection) -> None:
        chunks, connection.body_chunks = connection.body_chunks, []
        body_max = self.body_max or (ERROR_BODY_BYTES_MAX if connection.status >= 300 else 0)
        if not body_max:
            self._is_truncated = True
            return
        data = b"".join(chunks)
        if self._body_bytes + len(data) > body_max:
            data = data[: body_max - self._body_bytes]
            self._is_truncated = True
        self._body = self._body or []
        self._body.append(data)
        self._body_bytes += len(data)

    def on_connection_error(self, connection: ClientConnection, error: AttemptFailedError) -> None:
        """Fail with `error`, unless the part of the response that the caller needs has arrived."""
        if connection.is_complete or self._is_partial_response_usable(connection):
            self.succeed(self._build_response(connection))
        else:
            self.fail(error)

    def on_slow_response(self, connection: ClientConnection) -> None:
        """Stop waiting for the slow body of a 2xx or 3xx response, if the caller does not need it.

        If the caller does need the body of a 2xx, `on_slow_body` is called instead.
        """
        if self.server_queue is not None and not connection.head_complete:
            self.server_queue.extend_deadline(connection, self.deadline_s)
        if (
            connection.status < 400
            and not self.awaited
            and self._is_partial_response_usable(connection)
        ):
            self.succeed(self._build_response(connection))
        elif self.on_slow_body is not None and connection.status // 100 == 2:
            self.on_slow_body()

    def _is_partial_response_usable(self, connection: ClientConnection) -> bool:
        is_enough = connection.status >= 300 or self.awaited or not self.body_max
        return connection.head_complete and is_enough

    def _build_response(self, connection: ClientConnection) -> BufferedResponse:
        """Return the response received so far, and release its `LargeResponseSemaphore` slot."""
        if self.slots is not None:
            self.slots.release(connection)
        body, self._body = b"".join(self._body or ()), None
        return BufferedResponse(
            connection, body, is_complete=connection.is_complete and not self._is_truncated
        )
