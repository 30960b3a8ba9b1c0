"""Normalization of response heads that llhttp rejects but other clients accept.

Folded headers, a space before the colon, bare LF and a repeated Content-Length (RFC 9112, sections
2.2, 5.1, 5.2 and 6.3) must not be errors, or a message that the consumer accepted would be resent
forever. The connection is not reused, because the two sides may disagree on where the body ends.
"""

from __future__ import annotations

import re
from typing import Final

_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] ([1-9][0-9]{2})(?=[ \t\r\n])")
_BLANK_LINE: Final = re.compile(rb"\r?\n\r?\n")
_FOLD: Final = re.compile(rb"\r?\n[ \t]+")
_HEADER: Final = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]+)[ \t]*:(.*)", re.DOTALL)
_CONTROLS: Final = re.compile(rb"[\x00-\x08\x0a-\x1f\x7f]")
_LENGTH: Final = re.compile(rb"[0-9]{1,18}\Z")


def normalize_response_head(received: bytes) -> bytes | None:
    """Return `received` with its head normalized, or None while the head is incomplete.

    `received` starts with the response or preceding 1xx responses. Raises ValueError if it is not
    HTTP.
    """
    heads = b""
    while True:
        received = received.lstrip(b"\r\n")
        found = _STATUS_LINE.match(received)
        if found is None and (
            b"\n" in received or not received.startswith(b"HTTP/"[: len(received)])
        ):
            raise ValueError("invalid HTTP status line")
        end = _BLANK_LINE.search(received)
        if found is None or end is None:
            return None
        heads += _rebuild_head(found[0], received[found.end() : end.start()])
        received = received[end.end() :]
        if not found[1].startswith(b"1"):
            return heads + received


def _rebuild_head(version_and_status: bytes, reason_and_headers: bytes) -> bytes:
    """Return a valid HTTP response head, with its blank line, dropping malformed header lines."""
    _, _, lines = reason_and_headers.partition(b"\n")
    headers: list[tuple[bytes, bytes]] = []
    lengths: set[bytes] = set()
    has_transfer_encoding = False
    for line in re.split(rb"\r?\n", _FOLD.sub(b" ", lines)):
        header = _HEADER.match(line)
        if header is None:
            continue
        name, value = header[1], _CONTROLS.sub(b" ", header[2]).strip()
        if name.lower() == b"content-length":
            lengths |= {length.strip() for length in value.split(b",")}
            continue
        if name.lower() == b"transfer-encoding":
            if not value:
                continue
            has_transfer_encoding = True
        headers.append((name, value))
    # Transfer-Encoding overrides Content-Length. Conflicting lengths are dropped, so the body ends
    # when the connection closes.
    if not has_transfer_encoding and len(lengths) == 1 and _LENGTH.match(length := lengths.pop()):
        headers.append((b"Content-Length", length))
    header_lines = [b"%b: %b" % pair for pair in headers]
    return b"\r\n".join([version_and_status + b" -", *header_lines, b"\r\n"])
