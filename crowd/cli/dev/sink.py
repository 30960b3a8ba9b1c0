"""`crowd sink`: a test consumer that records every request.

It responds with a configurable status, delay and failure rate. Each request is logged as one line
of JSON, with the body's SHA-256 instead of the body. Requests are not kept in memory, so a sink can
run for days.
"""

from __future__ import annotations

import argparse
import hashlib
import random
import socket
import time
from collections import Counter
from functools import cache
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, Protocol

import msgspec
from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

from crowd.cli.arguments import CommandParser, parse_duration_s, parse_port
from crowd.cli.dev.buffered_log import BufferedLog
from crowd.cli.dev.epoll_loop import READ, WRITE, EpollLoop
from crowd.cli.terminal import print_line

if TYPE_CHECKING:
    from collections.abc import Callable

HEADER_BYTES_MAX: Final = 1 << 20
"""Header limit per request. It only bounds the sink's memory; a node allows far less."""

_READ_BYTES: Final = 1 << 16


class SinkResponseSettings(msgspec.Struct, frozen=True):
    """Response settings of the test consumer: status, delay, and the share of requests to fail."""

    status: int = 200
    fail_ratio: float = 0.0
    delay_s: float = 0.0
    fail_status: int = 500


class RecordedRequest(msgspec.Struct, frozen=True, gc=False):
    """A request as the test consumer logs it, with its Unix time and the response status."""

    time: float
    id: str | None
    method: str
    target: str
    headers: list[tuple[str, str]]
    sha256: str
    status: int


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Run a test consumer that responds to every request and records it.",
        "crowd sink --port 8080 --fail 0.1 --log sink.jsonl",
    )
    add = command.add_argument
    add("--port", type=parse_port, required=True, help="port to listen on; 0 picks a free port")
    add("--host", default="127.0.0.1", help="address to listen on (default: 127.0.0.1)")
    add(
        "--status",
        metavar="CODE",
        type=_parse_status_code,
        default=200,
        help="response status (default: 200)",
    )
    add(
        "--fail",
        metavar="FRACTION",
        type=_parse_fraction,
        default=0.0,
        help="fraction of requests to fail, such as 0.1",
    )
    add(
        "--fail-status",
        metavar="CODE",
        type=_parse_status_code,
        default=500,
        help="response status for failed requests (default: 500)",
    )
    add(
        "--delay",
        metavar="DURATION",
        type=parse_duration_s,
        default=0.0,
        help="delay before each response, such as 50ms",
    )
    add("--log", metavar="FILE", help="append one JSON object per request to this file")
    command.set_defaults(run=run_sink)


def run_sink(options: argparse.Namespace, server: type[HTTPSinkServer] | None = None) -> int:
    """Run a sink until SIGINT or SIGTERM; return the exit status."""
    settings = SinkResponseSettings(
        options.status, options.fail, options.delay, options.fail_status
    )
    host, port, log = options.host, options.port, options.log
    loop = EpollLoop()
    loop.stop_on_signals()
    try:
        sink = (server or HTTPSinkServer)(loop, settings, host=host, port=port, log=log)
    except OSError as error:
        address = f"{host}:{port}" if log is None else f"{host}:{port} or write {log}"
        print_line(f"cannot listen on {address}: {error.strerror}")
        return 1
    print_line(f"sink listening on http://{f'[{host}]' if ':' in host else host}:{sink.port}")
    loop.run()
    sink.close()
    loop.close()
    counts = ", ".join(f"HTTP {status}: {count:,}" for status, count in sink.statuses.items())
    print_line(counts or "no requests received")
    return 0


def _parse_fraction(text: str) -> float:
    fraction = float(text)
    if not 0 <= fraction <= 1:
        raise argparse.ArgumentTypeError(f"found {text}; expected a fraction from 0 to 1")
    return fraction


def _parse_status_code(text: str) -> int:
    if not text.isdecimal() or not 200 <= int(text) <= 599:
        raise argparse.ArgumentTypeError(f"found {text!r}; expected a status from 200 to 599")
    return int(text)


class ParsedRequestHandler(Protocol):
    def __call__(self, status: int, keep_alive: bool, record: RecordedRequest | None) -> None: ...  # noqa: FBT001


class RequestReader:
    """Request parser for one connection, which calls `respond` for each request. No I/O.

    It detects only the end of a request, which saves most of the cost. The ``on_...`` methods are
    llhttp callbacks.
    """

    def __init__(self, choose_status: Callable[[], int], respond: ParsedRequestHandler) -> None:
        self._choose_status = choose_status
        self._respond = respond
        self._parser = HttpRequestParser(self)

    def try_parse(self, data: bytes) -> bool:
        """Parse received bytes; return False if they are invalid and the connection must close."""
        try:
            self._parser.feed_data(data)
        except HttpParserError, HttpParserUpgrade:
            return False
        return True

    def on_message_complete(self) -> None:
        self._respond(self._choose_status(), self._parser.should_keep_alive(), None)


class RecordingRequestReader(RequestReader):
    """Request parser that also passes each request's target, headers and body hash to `respond`."""

    def on_message_begin(self) -> None:
        self._target = b""
        self._headers: list[tuple[str, str]] = []
        self._header_bytes = 0
        self._hash = hashlib.sha256()

    def on_url(self, url: bytes) -> None:
        self._target += url

    def on_header(self, name: bytes, value: bytes) -> None:
        self._header_bytes += len(name) + len(value)
        if self._header_bytes > HEADER_BYTES_MAX:
            raise ValueError("headers too large")
        self._headers.append((name.decode("latin-1"), value.decode("latin-1")))

    def on_body(self, body: bytes) -> None:
        self._hash.update(body)

    def on_message_complete(self) -> None:
        status = self._choose_status()
        ids = (value for name, value in self._headers if name.lower() == "crowd-message-id")
        record = RecordedRequest(
            time.time(), next(ids, None), self._parser.get_method().decode("latin-1"),
            self._target.decode("latin-1"), self._headers, self._hash.hexdigest(), status,
        )  # fmt: skip
        self._respond(status, self._parser.should_keep_alive(), record)


@cache
def encode_response(status: int, *, keep_alive: bool) -> bytes:
    try:
        phrase = HTTPStatus(status).phrase
    except ValueError:
        phrase = "Unknown"
    close = "" if keep_alive else "Connection: close\r\n"
    return f"HTTP/1.1 {status} {phrase}\r\nContent-Length: 0\r\n{close}\r\n".encode()


class HTTPSinkServer:
    """HTTP server that responds according to `settings`, and logs requests to `log` if given."""

    def __init__(
        self, loop: EpollLoop, settings: SinkResponseSettings, *, host: str = "127.0.0.1",
        port: int = 0, log: str | None = None, rng: random.Random | None = None,
    ) -> None:  # fmt: skip
        self.loop = loop
        self.settings = settings
        self.statuses: Counter[int] = Counter()
        self._rng = rng or random.Random()  # noqa: S311 - not used for security
        self._log = BufferedLog(log, loop) if log is not None else None
        self._encode = msgspec.json.Encoder().encode
        self.connections: set[_SinkConnection] = set()
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._listener = socket.create_server((host, port), family=family, backlog=1_024)
        self._listener.setblocking(False)
        self.port: int = self._listener.getsockname()[1]
        loop.watch(self._listener.fileno(), READ, self._accept)

    def close(self) -> None:
        for connection in list(self.connections):
            connection.close()
        self.loop.unwatch(self._listener.fileno())
        self._listener.close()
        if self._log is not None:
            self._log.close()

    def create_request_reader(self, respond: ParsedRequestHandler) -> RequestReader:
        reader_class = RequestReader if self._log is None else RecordingRequestReader
        return reader_class(self._choose_response_status, respond)

    def record_and_build_response(
        self,
        status: int,
        keep_alive: bool,  # noqa: FBT001 - a callback
        record: RecordedRequest | None,
    ) -> bytes:
        """Count and log one request; return the encoded response."""
        self.statuses[status] += 1
        if record is not None and self._log is not None:
            self._log.write_line(self._encode(record))
        return encode_response(status, keep_alive=keep_alive)

    def _choose_response_status(self) -> int:
        if self.settings.fail_ratio and self._rng.random() < self.settings.fail_ratio:
            return self.settings.fail_status
        return self.settings.status

    def _accept(self, _: int) -> None:
        try:
            while True:
                accepted, _address = self._listener.accept()
                accepted.setblocking(False)
                accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self.connections.add(_SinkConnection(self, accepted))
        except BlockingIOError:
            return  # no more pending connections


class _SinkConnection:
    """One client connection. Responses stay in order because all have the same delay."""

    def __init__(self, sink: HTTPSinkServer, accepted: socket.socket) -> None:
        self._sink = sink
        self._socket = accepted
        self._fd = accepted.fileno()
        self._reader = sink.create_request_reader(self._queue_response)
        self._out = bytearray()
        self._closing = False
        self._events = READ
        sink.loop.watch(self._fd, READ, self._on_socket_event)

    def close(self) -> None:
        if self._fd >= 0:
            self._sink.loop.unwatch(self._fd)
            self._fd = -1
            self._socket.close()
            self._sink.connections.discard(self)

    def _on_socket_event(self, events: int) -> None:
        try:
            if events & WRITE:
                self._send_buffered_responses()
                return
            data = self._socket.recv(_READ_BYTES)
        except ConnectionError:
            data = b""
        if not data:
            self.close()
        elif not self._reader.try_parse(data):
            self._closing = True
            self._write(encode_response(400, keep_alive=False))
        elif self._out:
            self._send_buffered_responses()

    def _queue_response(
        self,
        status: int,
        keep_alive: bool,  # noqa: FBT001 - a callback
        record: RecordedRequest | None,
    ) -> None:
        response = self._sink.record_and_build_response(status, keep_alive, record)
        delay_s = self._sink.settings.delay_s
        if delay_s:
            due_s = self._sink.loop.now_s() + delay_s
            self._sink.loop.call_at(
                due_s, lambda: self._write_delayed_response(response, keep_alive=keep_alive)
            )
        else:
            self._out += response  # sent in one write after the received bytes are parsed
            self._closing = self._closing or not keep_alive

    def _write_delayed_response(self, response: bytes, *, keep_alive: bool) -> None:
        if self._fd >= 0:
            self._closing = self._closing or not keep_alive
            self._write(response)

    def _write(self, response: bytes) -> None:
        self._out += response
        self._send_buffered_responses()

    def _send_buffered_responses(self) -> None:
        try:
            sent = self._socket.send(self._out)
        except BlockingIOError:
            sent = 0
        except ConnectionError:
            self.close()
            return
        del self._out[:sent]
        if not self._out and self._closing:
            self.close()
            return
        # Backpressure: stop reading requests while responses are unsent.
        events = WRITE if self._out else READ
        if events != self._events:
            self._events = events
            self._sink.loop.watch(self._fd, events, self._on_socket_event)
