"""Adapters that parse the same bytes with crowd's parser and with h11, for differential tests."""

from __future__ import annotations

import re
from typing import Any, NamedTuple

import h11

from crowd.http.server.limits import PARSE_BYTES_MAX, HTTPServerLimits
from crowd.http.server.request_parser import ParserStage, RequestParser

LIMITS = HTTPServerLimits()


class Seen(NamedTuple):
    """The parts of a request that are compared."""

    method: bytes
    target: bytes
    body: bytes


class Parsed:
    """Collects crowd's parse results; implements `crowd.http.server.request_parser.ParserCallbacks`."""

    def __init__(self) -> None:
        self.requests: list[Seen] = []
        self.refusals: list[int] = []

    def check_request_head(self, *_: Any, **__: Any) -> None:
        pass

    def on_request(
        self, method: bytes, target: bytes, headers: Any, fields: Any, body: bytes, alive: object
    ) -> None:
        assert not self.refusals, "nothing follows a refusal"
        self.requests.append(Seen(method, target, body))

    def on_request_rejected(self, reply: Any) -> None:
        self.refusals.append(reply.status)


def parse_with_crowd(pieces: list[bytes]) -> tuple[list[Seen], list[int]]:
    """Return the requests that crowd parses, and the status with which it rejects the rest."""
    receiver = Parsed()
    request_parser = RequestParser(LIMITS, receiver)
    for piece in pieces:
        for at in range(0, len(piece), PARSE_BYTES_MAX):
            if request_parser.stage not in (ParserStage.ENDED, ParserStage.REJECTED):
                request_parser.feed(piece[at : at + PARSE_BYTES_MAX])
    return receiver.requests, receiver.refusals


def is_comparable(data: bytes) -> bool:
    """Return whether the parsers should agree on `data`.

    h11 rejects a number with many leading zeros, and whitespace before a chunk extension.
    """
    return b"0" * 15 not in data and re.search(rb"[0-9A-Fa-f][ \t]+;", data) is None


def parse_with_h11(data: bytes) -> tuple[list[Seen], bool]:
    """Return the requests that h11 parses, and whether it rejects the rest.

    Harmless irregularities are normalized first (docs/internals/decisions/0012-strict-requests.md).
    """
    found: list[Seen] = []
    while True:
        line, data = _normalize(data.lstrip(b"\r\n"))
        request, data, is_accepting = _parse_first_with_h11(data)
        if request is None:
            return found, not is_accepting
        found.append(request if line is None else Seen(*line, request.body))
        if not is_accepting:
            return found, False


_LINE = re.compile(rb"([^\s:/\"(),]+)[ \t]+([!-\xff]+)[ \t]+HTTP/1\.([0-9]{1,2}) *\r\n")


def _normalize(data: bytes) -> tuple[tuple[bytes, bytes] | None, bytes]:
    """Return the method and target, and `data` normalized for h11.

    The normalized head has a plain request line, one Host and no control characters.
    """
    line = _LINE.match(data)
    if line is None:
        return None, data
    head, end, rest = data[line.end() - 2 :].partition(b"\r\n\r\n")
    head = re.sub(rb"(?i)\r\nhost:[^\r\n]*(?=\r\n|\Z)", b"", head)
    head = re.sub(rb"[\x01-\x08\x0b\x0c\x0e-\x1f\x7f]", b"x", head)
    version = b"1.0" if int(line[3]) == 0 else b"1.1"
    return (line[1], line[2]), b"POST / HTTP/%s\r\nHost: a%s%s%s" % (version, head, end, rest)


def _parse_first_with_h11(data: bytes) -> tuple[Seen | None, bytes, bool]:
    """Return the first request in `data` or None, the remaining bytes, and whether to continue."""
    connection = h11.Connection(h11.SERVER, max_incomplete_event_size=1 << 20)
    connection.receive_data(data)
    method = target = body = version = b""
    while True:
        try:
            event = connection.next_event()
        except h11.RemoteProtocolError:
            return None, b"", False
        if isinstance(event, h11.Request):
            method, target, version = event.method, event.target, event.http_version
        elif isinstance(event, h11.Data):
            body += bytes(event.data)
        elif isinstance(event, h11.EndOfMessage):
            connection.send(h11.Response(status_code=404, headers=[("Content-Length", "0")]))
            connection.send(h11.EndOfMessage())
            is_accepting = connection.our_state is h11.DONE and connection.their_state is h11.DONE
            is_accepting = is_accepting or version == b"1.0"  # h11 lacks HTTP/1.0 keep-alive
            return Seen(method, target, body), connection.trailing_data[0], is_accepting
        else:
            return None, b"", True
