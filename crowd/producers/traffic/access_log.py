"""Formats the access log of one process, as JSON lines or in the combined format. No I/O.

A node without an access log has no `AccessLogger`, so its requests do not pass through this module.
Lines are formatted in batches, and `crowd.node.log_writer` writes them.

Invariants: a line never has a request's credentials, and nothing that a client sends can end a
field or a line, or control a terminal.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime
from functools import lru_cache
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.http.server.headers import classify_headers
from crowd.http.server.trusted_proxies import identify_client
from crowd.model.printable import escape_controls_in_json
from crowd.model.struct import INTEGER_MAX
from crowd.producers.route_table import route_of_endpoint
from crowd.producers.traffic.recorder import without_userinfo

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.http.server.headers import ParsedRequestHeaders
    from crowd.http.server.request import Request
    from crowd.http.server.trusted_proxies import TrustedProxies
    from crowd.model.clock import Clock
    from crowd.producers.traffic.recorder import ResponseCounter

FLUSH_DELAY_S: Final = 0.1
BATCH_ENTRIES_MAX: Final = 128
"""A batch is formatted in under a millisecond, and stays below 4 MB with the longest fields."""

TIME_RESOLUTION_S: Final = 0.001
"""Responses within this time share a timestamp. Under load, that is a whole committed batch."""

FIELD_LENGTH_MAX: Final = 1024
"""Maximum logged length of a request target, Referer or User-Agent.

In the combined format it applies after escaping, because GoAccess splits lines above 4 KiB.
"""

METHOD_LENGTH_MAX: Final = 64

_PERCENT, _EQUALS, _AT_SIGN = b"%=@"  # searching bytes for an integer is several times as fast
_REFERER: Final = re.compile(rb"([^/?#@]*//)?(?:[^/?#]*@)?([^?#&;]*)")
"""Captures what precedes the user and password, and what follows them up to any parameters."""

_PARTIAL_ESCAPE: Final = re.compile(r"\\x?.?\Z")
_UNSAFE: Final = re.compile(r'[^ -~]|["\\]')
_SAFE: Final = bytes(each for each in range(128) if not _UNSAFE.match(chr(each)))
_UNSAFE_UNQUOTED: Final = re.compile(r'[^!-~]|["\\\[\]]')
_MONTHS: Final = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")  # fmt: skip

_NO_ADDRESS: Final = "0.0.0.0"  # noqa: S104  not an address to listen on
"""Analyzers require an address, which a client on a UNIX socket does not have."""

_encode_json_lines: Final = msgspec.json.Encoder().encode_lines


class AccessLogEntry(msgspec.Struct, gc=False):
    """One line of the access log. The fields are documented in docs/reference/logs.md.

    Bytes from the client are decoded as Latin-1, which cannot fail and loses nothing.
    """

    time: datetime
    client: str
    method: str
    target: str
    protocol: str
    host: str
    route: str
    status: int
    problem: str
    request_bytes: int | None
    response_bytes: int
    duration_s: float
    producer: str
    message_id: str
    upstream: str
    referer: str
    user_agent: str


class AccessLogger:
    """A `ResponseRecorder` that passes each response to `counter`, and then logs it.

    `write` receives complete lines. Reactor thread only.
    """

    def __init__(
        self, clock: Clock, wall_s: Callable[[], float], counter: ResponseCounter,
        proxies: TrustedProxies | None, log_format: str, write: Callable[[bytes], None],
    ) -> None:  # fmt: skip
        self._clock = clock
        self._now_s = clock.seconds
        self._wall_s = wall_s
        self._counter = counter
        self._proxies = proxies
        self._format = format_combined_lines if log_format == "combined" else format_json_lines
        self._write = write
        self._entries: list[AccessLogEntry] = []
        self._time, self._time_expires_s = datetime.fromtimestamp(0, UTC), float("-inf")
        self._mask = counter.mask

    def timed(self, handle: Callable[[Request], None]) -> Callable[[Request], None]:
        """Return a request handler that records the start time, and then calls `handle`."""
        now_s = self._now_s

        def handle_timed(request: Request) -> None:
            request.started_s = now_s()
            handle(request)

        return handle_timed

    def record_reply(self, request: Request) -> None:
        self._counter.record_reply(request)
        reply = request.sent_reply
        body_bytes = 0 if request.method == b"HEAD" else len(reply.body)
        self._log(request, reply.status, reply.error.problem if reply.error else "", body_bytes)

    def record_stream(self, request: Request, status: int, body_bytes: int) -> None:
        self._counter.record_stream(request, status, body_bytes)
        self._log(request, status, "", body_bytes)

    def flush(self) -> None:
        if self._entries:
            entries, self._entries = self._entries, []
            self._write(self._format(entries))

    def _log(self, request: Request, status: int, problem: str, body_bytes: int) -> None:
        client = request.connection.client
        if self._proxies is not None:
            client = identify_client(self._proxies, request.connection, request.fields).address
        target = request.uri
        if _EQUALS in target or _PERCENT in target or _AT_SIGN in target:
            target = self._without_credentials(target)
        # Much faster than a loop over the headers, and clients use no other spellings.
        headers = dict(request.raw_headers)
        referer = headers.get(b"Referer") or headers.get(b"referer")
        agent = headers.get(b"User-Agent") or headers.get(b"user-agent", b"")
        started_s, entries = request.started_s, self._entries
        fields = request.fields if started_s else _fields_of_undispatched(request)
        if not entries:
            self._clock.callLater(FLUSH_DELAY_S, self.flush)
        now_s = self._now_s()
        if now_s >= self._time_expires_s:
            self._time = datetime.fromtimestamp(self._wall_s(), UTC)
            self._time_expires_s = now_s + TIME_RESOLUTION_S
        entries.append(
            AccessLogEntry(
                self._time,
                client.decode("latin-1"),
                request.method[:METHOD_LENGTH_MAX].decode("latin-1") if target else "",
                target[:FIELD_LENGTH_MAX].decode("latin-1"),
                "HTTP/1.0" if request.is_http_10 else "HTTP/1.1",
                fields.host[:FIELD_LENGTH_MAX].decode("latin-1"),
                route_of_endpoint(request.endpoint),
                status,
                problem,
                None if fields.transfer else fields.length or 0,
                body_bytes,
                (now_s - started_s) * 1e6 // 1 / 1e6 if started_s else 0.0,
                request.producer,
                request.message_id.decode(),
                request.upstream,
                _referer_without_credentials(referer) if referer else "",
                agent[:FIELD_LENGTH_MAX].decode("latin-1"),
            )
        )
        if len(entries) >= BATCH_ENTRIES_MAX:
            self.flush()

    def _without_credentials(self, target: bytes) -> bytes:
        path, mark, query = target.partition(b"?")
        text = (without_userinfo(path) + mark + query)[:FIELD_LENGTH_MAX].decode("latin-1")
        return self._mask.mask_url(text).encode("latin-1")


def _referer_without_credentials(referer: bytes) -> str:
    match = _REFERER.match(referer)
    assert match is not None, "every part is optional"
    return b"".join(match.groups(b""))[:FIELD_LENGTH_MAX].decode("latin-1")


def _fields_of_undispatched(request: Request) -> ParsedRequestHeaders:
    """Return what is usable of the headers of a request that was rejected while it was read."""
    try:
        fields = classify_headers(request.raw_headers)
    except ValueError:
        return request.fields
    return fields if 0 <= (fields.length or 0) <= INTEGER_MAX else request.fields


def format_json_lines(entries: Sequence[AccessLogEntry]) -> bytes:
    return escape_controls_in_json(_encode_json_lines(entries))


def format_combined_lines(entries: Sequence[AccessLogEntry]) -> bytes:
    """Format entries as Apache's and nginx's combined format, with the producer as the user."""
    lines, time, time_text = [], None, ""
    for each in entries:
        request = f"{each.method} {each.target} {each.protocol}" if each.target else "-"
        referer = each.referer or "-"
        agent = each.user_agent or "-"
        # Checking is ten times as fast as substituting, and nearly all requests need no escapes.
        if f"{request}{referer}{agent}".encode().translate(None, _SAFE):
            method, target, referer, agent = map(
                _escape_field, (each.method, each.target, referer, agent)
            )
            request = f"{method} {target} {each.protocol}" if target else "-"
        user = _UNSAFE_UNQUOTED.sub(_escape, each.producer) if each.producer else "-"
        if each.time is not time:
            time, time_text = each.time, _format_time(each.time.timestamp() // 1)
        lines.append(
            f'{each.client or _NO_ADDRESS} - {user} [{time_text}] "{request}" {each.status} '
            f'{each.response_bytes} "{referer}" "{agent}"\n'
        )
    return "".join(lines).encode("ascii")


def _escape_field(text: str) -> str:
    return _PARTIAL_ESCAPE.sub("", _UNSAFE.sub(_escape, text)[:FIELD_LENGTH_MAX])


def _escape(character: re.Match[str]) -> str:
    r"""Escape a character as nginx does: ``\x22``."""
    text = character[0]
    data = text.encode("latin-1" if text <= "\xff" else "utf-8", "replace")
    return "".join(f"\\x{byte:02X}" for byte in data)


@lru_cache(maxsize=2)
def _format_time(time_s: float) -> str:
    time = datetime.fromtimestamp(time_s, UTC)
    return (
        f"{time:%d}/{_MONTHS[time.month - 1]}/{time:%Y:%H:%M:%S} +0000"  # %b depends on the locale
    )
