"""`crowd load`: open-loop and closed-loop HTTP load generator.

With a rate, the loop is open: request n is due at n/rate, whether or not earlier ones got
a response. Its latency counts from that time, because otherwise coordinated omission would hide
pauses. With rate 0, each connection sends its next request when the previous response arrives.

A request fails if it was sent and got no response, or one other than 2xx. A refused connection
fails no request: it is retried ten times a second, and requests use the other connections. Requests
are never resent, and a failed request may still have been accepted.
"""

from __future__ import annotations

import argparse
import socket
import time
from collections import deque
from math import ceil
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import urlsplit

import msgspec

from crowd.cli.arguments import CommandParser, normalize_rate_text, parse_duration_s
from crowd.cli.dev.buffered_log import BufferedLog
from crowd.cli.dev.epoll_loop import EpollLoop
from crowd.cli.dev.load_connection import LoadConnection
from crowd.cli.dev.load_stats import LoadReport, LoadStats, RequestOutcome, format_report
from crowd.cli.output import CommandOutput, print_output
from crowd.model.errors import CrowdError, UsageError
from crowd.model.units import parse_rate_per_s

if TYPE_CHECKING:
    from collections.abc import Callable

BODY_DEFAULT: Final = b'{"message":"this is a lead message", "shop": "a23m07b23"}'

_TIMEOUT_CHECK_INTERVAL_S: Final = 0.5


class LoadTarget(msgspec.Struct, frozen=True):
    url: str
    host: str
    port: int
    authority: str
    path: str


class LoadTestSettings(msgspec.Struct, frozen=True):
    """Settings of a load test. ``rate`` is requests per second in total, or 0 for a closed loop.

    The run ends after ``seconds``, or after ``requests`` if that is set and comes first. With
    ``numbered``, each request carries a sequence number, starting at 1, in ``X-Load-Number``.
    """

    targets: tuple[LoadTarget, ...]
    rate: float = 500.0
    seconds: float = 30.0
    requests: int | None = None
    connections: int = 64
    body: bytes = BODY_DEFAULT
    headers: tuple[tuple[str, str], ...] = ()
    method: str = "POST"
    timeout_s: float = 30.0
    numbered: bool = False


class RequestTemplate(NamedTuple):
    """A serialized load-test request, split where the X-Load-Number header's value goes.

    Without ``--numbered``, `before_number` is the whole request and `after_number` is empty.
    """

    before_number: bytes
    after_number: bytes


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Generate HTTP load, and measure throughput and latency.",
        "crowd load --url http://127.0.0.1:2104/leads --rate 200 --seconds 10",
    )
    add = command.add_argument
    add(
        "--url",
        type=_parse_url_argument,
        nargs="+",
        required=True,
        help="target URLs; connections are spread evenly across them",
    )
    add(
        "--rate",
        type=_parse_rate_per_s,
        default=500.0,
        help="requests per second, or a rate such as 30/min; 0 sends as fast as responses arrive (default: 500)",
    )
    add("--seconds", type=float, default=30.0, help="duration of the run (default: 30)")
    add("--requests", type=int, help="stop early after this many requests")
    add("--connections", type=int, default=64, help="number of connections (default: 64)")
    add("--body", metavar="FILE", help="file with the request body (default: 57 bytes of JSON)")
    add("--method", default="POST", help="HTTP method (default: POST)")
    add(
        "--header",
        type=_parse_header,
        action="append",
        default=[],
        metavar="'NAME: VALUE'",
        help="request header; may be repeated",
    )
    add("--numbered", action="store_true", help="send a sequence number in X-Load-Number")
    add("--timeout", type=parse_duration_s, default=30.0, help="response timeout (default: 30s)")
    add("--log", metavar="FILE", help="append one JSON object per request to this file")
    command.add_json_option()
    command.set_defaults(run=run_load)


def run_load(options: argparse.Namespace, generator: type[LoadGenerator] | None = None) -> int:
    if options.connections < 1 or options.rate < 0 or options.seconds <= 0:
        raise UsageError(
            "--connections and --seconds must be positive, and --rate must not be negative"
        )
    settings = LoadTestSettings(
        targets=tuple(dict.fromkeys(options.url)),
        rate=options.rate,
        seconds=options.seconds,
        requests=options.requests,
        connections=options.connections,
        body=Path(options.body).read_bytes() if options.body else BODY_DEFAULT,
        headers=tuple(options.header),
        method=options.method,
        timeout_s=options.timeout,
        numbered=options.numbered,
    )
    loop = EpollLoop()
    loop.stop_on_signals()
    load = (generator or LoadGenerator)(loop, settings, log=options.log)
    load.start()
    loop.run()
    report = load.finish()
    loop.close()
    status = 0 if report.succeeded else 1
    return print_output(options, lambda: CommandOutput(report, format_report(report), status))


def _parse_url_argument(text: str) -> LoadTarget:
    try:
        return parse_target(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _parse_rate_per_s(text: str) -> float:
    try:
        return float(text)  # unlike other commands' rates, this one may be 0
    except ValueError:
        return parse_rate_per_s(normalize_rate_text(text))


def _parse_header(text: str) -> tuple[str, str]:
    name, colon, value = text.partition(":")
    if not colon or not name.strip() or not text.isprintable():
        raise argparse.ArgumentTypeError(f"found {text!r}; expected 'NAME: VALUE'")
    return name.strip(), value.strip()


def parse_target(url: str) -> LoadTarget:
    parts = urlsplit(url)
    if parts.scheme != "http" or not parts.hostname or not url.isascii() or " " in url:
        raise ValueError(f"found {url!r}; expected a URL such as 'http://127.0.0.1:2104/leads'")
    path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    return LoadTarget(url, parts.hostname, parts.port or 80, parts.netloc, path)


def build_request_template(settings: LoadTestSettings, target: LoadTarget) -> RequestTemplate:
    headers = {"Host": target.authority, "Content-Type": "application/json"}
    given = {name.lower() for name, _ in settings.headers}
    lines = [f"{name}: {value}" for name, value in headers.items() if name.lower() not in given]
    lines += [f"{name}: {value}" for name, value in settings.headers]
    lines.append(f"Content-Length: {len(settings.body)}")
    head = "\r\n".join([f"{settings.method} {target.path} HTTP/1.1", *lines])
    if settings.numbered:
        return RequestTemplate(f"{head}\r\nX-Load-Number: ".encode(), b"\r\n\r\n" + settings.body)
    return RequestTemplate(f"{head}\r\n\r\n".encode() + settings.body, b"")


def resolve_host(host: str) -> str:
    """Return a host's IPv4 address; an IPv6 literal is returned unchanged. Raises CrowdError."""
    try:
        return host if ":" in host else socket.gethostbyname(host)
    except OSError as error:
        raise CrowdError(f"cannot resolve {host}: {error.strerror}; check --url") from error


class LoadGenerator:
    """HTTP load generator for one test. Call `start`, then run the loop until this stops it."""

    def __init__(
        self,
        loop: EpollLoop,
        settings: LoadTestSettings,
        *,
        log: str | None = None,
        resolve: Callable[[str], str] = resolve_host,
    ) -> None:
        # Resolve once, before the run: a lookup blocks the loop, and would be measured as latency.
        addresses = [(resolve(target.host), target.port) for target in settings.targets]
        self._loop = loop
        self._settings = settings
        self._log = BufferedLog(log, loop) if log is not None else None
        self._idle: deque[LoadConnection] = deque()
        self._sent = 0
        self._is_sending = True
        self.stats = LoadStats([target.url for target in settings.targets])
        indexes = (number % len(addresses) for number in range(settings.connections))
        self._connections = [
            LoadConnection(loop, self, index, addresses[index], capture_ids=log is not None)
            for index in indexes
        ]
        self._templates = [build_request_template(settings, target) for target in settings.targets]

    def start(self) -> None:
        self._start_s = self._loop.now_s()
        self._end_s = self._start_s + self._settings.seconds
        self._unix_offset_s = time.time() - self._start_s
        self.stats.record_start_time(self._start_s)
        for connection in self._connections:
            connection.connect()
        if self._settings.rate:
            self._on_send_timer()
        self._check_timeouts()

    def finish(self) -> LoadReport:
        """Close the connections and the log; return the results so far."""
        for connection in self._connections:
            connection.close()
        if self._log is not None:
            self._log.close()
        return self.stats.build_report(self._loop.now_s())

    def build_request(self, url_index: int, request_number: int) -> bytes:
        head, rest = self._templates[url_index]
        return head + b"%d" % request_number + rest if rest else head

    # --- LoadConnectionCallbacks ----------------------------------------------------

    def on_connection_idle(self, connection: LoadConnection) -> None:
        """Send the next request on an idle connection, now or when it is due."""
        if not self._settings.rate:
            now_s = self._loop.now_s()
            if self._is_past_end_of_run(now_s):
                self._stop_sending()
            else:
                self._send_request(connection, now_s)
            return
        self._idle.append(connection)
        self._send_due_requests()

    def on_request_finished(self, connection: LoadConnection, outcome: RequestOutcome) -> None:
        self.stats.record_outcome(connection.url_index, outcome)
        if self._log is not None:
            url = self._settings.targets[connection.url_index].url
            self._log.write_line(outcome.to_log_line(self._unix_offset_s, url))
        if not self._is_sending and self._is_idle():
            self._loop.stop()

    # --- Scheduling --------------------------------------------------------------------------

    def _on_send_timer(self) -> None:
        self._send_due_requests()
        if self._is_sending:
            next_s = self._start_s + self._sent / self._settings.rate
            # If no connection is idle, the next response triggers the send; this timer only polls.
            wait_s = next_s if self._idle else max(next_s, self._loop.now_s() + 0.01)
            self._loop.call_at(wait_s, self._on_send_timer)

    def _send_due_requests(self) -> None:
        now_s = self._loop.now_s()
        idle, rate = self._idle, self._settings.rate
        while idle:
            due_s = self._start_s + self._sent / rate
            if due_s > now_s:
                return
            if self._is_past_end_of_run(due_s):
                self._stop_sending()
                return
            connection = idle.popleft()
            if connection.usable:
                self._send_request(connection, due_s)

    def _send_request(self, connection: LoadConnection, due_s: float) -> None:
        self._sent += 1
        connection.send(self.build_request(connection.url_index, self._sent), due_s)

    def _is_past_end_of_run(self, due_s: float) -> bool:
        requests = self._settings.requests
        return not (due_s < self._end_s and (requests is None or self._sent < requests))

    def _stop_sending(self) -> None:
        if self._is_sending:
            self._is_sending = False
            self.stats.mark_end_of_sending(min(self._loop.now_s(), self._end_s))
            if self._is_idle():
                self._loop.stop()

    def _is_idle(self) -> bool:
        return not any(connection.busy for connection in self._connections)

    def _check_timeouts(self) -> None:
        now_s = self._loop.now_s()
        # In an open loop, requests that were due before the end may still be sent late: for up to
        # one timeout, and only if some target is reachable.
        connected = not all(connection.last_error for connection in self._connections)
        grace_s = self._settings.timeout_s if self._settings.rate and connected else 0.0
        if now_s >= self._end_s + grace_s:
            self._count_unsent_requests()
            self._stop_sending()
        for connection in self._connections:
            connection.check_timeout(now_s - self._settings.timeout_s)
        self._loop.call_at(now_s + _TIMEOUT_CHECK_INTERVAL_S, self._check_timeouts)

    def _count_unsent_requests(self) -> None:
        """Count as failed the requests that the fixed rate made due but that got no connection."""
        if self._is_sending and self._settings.rate:
            due = ceil(self._settings.rate * self._settings.seconds)
            if self._settings.requests is not None:
                due = min(due, self._settings.requests)
            self.stats.unsent = max(0, due - self._sent)
            self.stats.connection_errors = tuple(
                sorted({connection.last_error for connection in self._connections} - {""})
            )
