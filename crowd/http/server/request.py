"""A producer's HTTP request, and the interfaces of its connection and streamed response."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from crowd.http.server.response import Reply

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.http.server.headers import Header, ParsedRequestHeaders
    from crowd.http.server.limits import HTTPServerLimits
    from crowd.http.server.streamed_body import StreamedRequestBody

KEEP_ALIVE_HEADER = b"Connection: keep-alive\r\n\r\n"
CLOSE_HEADER = b"Connection: close\r\n\r\n"

CLIENT_CLOSED: Final = 499
"""nginx's status, for logs and metrics, of a request whose client left before the response."""

_NOT_SENT: Final = Reply(0, (), b"", b"")


class ResponseRecorder(Protocol):
    """Receiver of every response that a server writes: exactly one call per request."""

    def record_reply(self, request: Request) -> None:
        """Record the complete response `request.sent_reply`."""

    def record_stream(self, request: Request, status: int, body_bytes: int) -> None:
        """Record a streamed or abandoned response, when it ends."""


class RequestConnection(Protocol):
    """The connection that a request arrived on: the client's address, and ways to respond."""

    transport: Any
    client: bytes
    scheme: bytes
    streamed_body: StreamedRequestBody | None
    is_write_blocked: bool
    limits: HTTPServerLimits

    @property
    def now_s(self) -> float: ...
    @property
    def date_header(self) -> bytes: ...
    def send_response(self, request: Request, response_bytes: bytes) -> None: ...
    def record_stream(self, request: Request, status: int, body_bytes: int) -> None: ...
    def start_websocket_tunnel(self, request: Request) -> StreamedRequestBody: ...
    def release_request_body(self, request: Request) -> None: ...
    def is_first_in_pipeline(self, request: Request) -> bool: ...
    def on_response_head_ready(self, request: Request) -> None: ...
    def write_stream_data(self, data: bytes) -> None: ...
    def on_stream_complete(self, request: Request) -> None: ...
    def stop_accepting_requests(self) -> None: ...
    def abort(self) -> None: ...


class ResponseStreamControl(Protocol):
    """The methods of a streamed response that its connection calls, such as for flow control."""

    deadline_s: float

    @property
    def is_awaiting_head(self) -> bool: ...
    def on_earlier_responses_sent(self) -> None: ...
    def pause(self) -> None: ...
    def resume(self) -> None: ...
    def send_error_or_abort(self, reply: Reply) -> None: ...
    def on_client_half_close(self) -> None: ...
    def on_connection_lost(self) -> None: ...


class Request(msgspec.Struct, eq=False):
    """A parsed request and the state of its response.

    - `uri`: the request target as received.
    - `raw_headers`: the headers in their original order and case. `fields` classifies them.
    - `budget_bytes`: bytes charged to the memory budget.
    - `stream`: set if the response is streamed.
    - `on_half_close`, `on_lost`: callbacks that a waiting handler may set. Until the response is
      sent, they are called when the client half-closes and when the connection is lost.
    - `endpoint` and the fields after it describe the request for a `ResponseRecorder`, and are set
      by whoever learns them. `message_id` is set once the request is stored.
    """

    connection: RequestConnection
    method: bytes
    uri: bytes
    raw_headers: list[Header]
    fields: ParsedRequestHeaders
    body: bytes
    budget_bytes: int
    keep_alive: bool
    is_http_10: bool = False
    finished: bool = False
    on_half_close: Callable[[], object] | None = None
    on_lost: Callable[[], object] | None = None
    response_bytes: bytes | None = None
    stream: ResponseStreamControl | None = None
    endpoint: str = ""
    producer: str = ""
    message_id: bytes = b""
    upstream: str = ""
    started_s: float = 0.0
    sent_reply: Reply = _NOT_SENT

    def reply(self, reply: Reply, extra: Sequence[Header] = ()) -> None:
        """Send a complete response with `extra` headers. Call at most once per request."""
        assert not self.finished, "the response was already sent"
        self.finished = True
        self.sent_reply = reply
        connection = self.connection
        head = reply.head
        for field in extra:
            head += b"%s: %s\r\n" % field
        body = reply.body if self.method != b"HEAD" else b""
        tail = KEEP_ALIVE_HEADER if self.keep_alive else CLOSE_HEADER
        connection.send_response(self, b"".join((head, connection.date_header, tail, body)))
