"""Pre-serialized HTTP responses. ``Date`` and ``Connection`` are added at send time. No I/O."""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from crowd.http.server.headers import Header


NO_CONTENT: Final = 204

LENGTHLESS: Final = frozenset({NO_CONTENT, 304})
"""Statuses sent without a body or Content-Length (RFC 9110, 8.6)."""


class ErrorSummary(msgspec.Struct, frozen=True, gc=False):
    """The problem that one of crowd's own error responses reports, for metrics and logs.

    `lacks_credential` means that the request had none of the credentials that its route requires.
    """

    status: int
    problem: str
    title: str
    detail: str
    lacks_credential: bool = False


class Reply(msgspec.Struct, frozen=True, gc=False):
    """A complete response. `head` is the serialized status line and headers.

    `error` is set on crowd's own error responses, and on a redirect that replaces one.
    """

    status: int
    headers: tuple[Header, ...]
    body: bytes
    head: bytes
    error: ErrorSummary | None = None


_PHRASES: Final = {status.value: status.phrase.encode("ascii") for status in HTTPStatus}


def reason_phrase(status: int) -> bytes:
    return _PHRASES.get(status, b"")


def make_reply(
    status: int, headers: tuple[Header, ...], body: bytes, error: ErrorSummary | None = None
) -> Reply:
    """Build a response, adding Content-Length unless `status` is in `LENGTHLESS`."""
    lines = [b"HTTP/1.1 %d %s\r\n" % (status, reason_phrase(status))]
    lines += [b"%s: %s\r\n" % field for field in headers]
    if status not in LENGTHLESS:
        lines.append(b"Content-Length: %d\r\n" % len(body))
    return Reply(status, headers, body, b"".join(lines), error)
