"""Redaction and excerpt of an HTTP consumer's error body, which may be compressed.

A delivery carries the producer's ``Accept-Encoding``, so the producer chooses the coding.

Invariant: if a consumer has secrets, compressed bytes that crowd could not search go no further.
"""

from __future__ import annotations

import re
from codecs import getincrementaldecoder
from typing import TYPE_CHECKING, Final

from crowd.delivery.redaction import redact_secrets
from crowd.delivery.waiting_hooks import BODY_BYTES_MAX
from crowd.http.client.buffered_exchange import ERROR_BODY_BYTES_MAX
from crowd.model.content_encoding import (
    CONTENT_ENCODING,
    DECOMPRESS_CHUNK_BYTES,
    TooLargeError,
    coding_of,
    decompress_chunks,
    decompress_raw_deflate,
)
from crowd.model.header_classes import describes_body

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.credentials.signing import Secret
    from crowd.http.client.buffered_exchange import BufferedResponse

UNREADABLE: Final = b"(a compressed body that crowd cannot read)"

_COMPRESSED_STARTS: Final = (b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"x\x01", b"x\x9c", b"x\xda")
"""The magic numbers of gzip, zstd and zlib, which reveal a coding that the headers omit."""

_TEXT_TYPE: Final = re.compile(rb"text/|json|xml", re.IGNORECASE)
_BINARY_BYTE: Final = re.compile(rb"[\x00-\x08\x0b\x0e-\x1a\x1c-\x1f]")
"""A "binary data byte" of the WHATWG's MIME Sniffing standard."""


def redact_error_body(response: BufferedResponse, secrets: Sequence[Secret]) -> bytes:
    """Redact `response` in place, for a waiting client, and return an excerpt of its text.

    A compressed body is replaced by its text only if it contains a secret, and by `UNREADABLE` if
    it could contain one that crowd cannot see.
    """
    text, is_complete = response.body, response.is_complete
    if text and (coding := coding_of(response.raw_headers)):
        bytes_max = BODY_BYTES_MAX if secrets else DECOMPRESS_CHUNK_BYTES
        text, is_decoded = _decompress_start(text, coding, bytes_max)
        if not (text or is_decoded):  # it may be plain text with a wrong header
            if secrets and not _is_utf8(response.body):
                return _withhold_body(response)
            response.body = redact_secrets(response.body, secrets, is_truncated=not is_complete)
            return response.body[:ERROR_BODY_BYTES_MAX] if response.body.isascii() else UNREADABLE
        if secrets and is_complete and not is_decoded:  # a client may be able to decode the rest
            return _withhold_body(response)
        is_complete = is_complete and is_decoded
    if secrets and _has_undeclared_coding(text, response):
        return _withhold_body(response)
    redacted = redact_secrets(text, secrets, is_truncated=not is_complete)
    if redacted != text:
        response.body, response.is_complete = redacted, is_complete
        response.raw_headers = [
            each for each in response.raw_headers if each[0].lower() != CONTENT_ENCODING
        ]
    return redacted[:ERROR_BODY_BYTES_MAX]


def _has_undeclared_coding(text: bytes, response: BufferedResponse) -> bool:
    if text.startswith(_COMPRESSED_STARTS):
        return True
    # Brotli and raw deflate have no magic number, and show only as binary data in place of text.
    start = text[:ERROR_BODY_BYTES_MAX]
    if _is_utf8(start) or not _BINARY_BYTE.search(start):
        return False
    types = [value for name, value in response.raw_headers if name.lower() == b"content-type"]
    return any(map(_TEXT_TYPE.search, types))


def _withhold_body(response: BufferedResponse) -> bytes:
    """Replace the body of `response` with `UNREADABLE`, and return that."""
    kept = [each for each in response.raw_headers if not describes_body(each[0])]
    response.raw_headers = [*kept, (b"Content-Type", b"text/plain")]
    response.body = UNREADABLE
    return UNREADABLE


def _is_utf8(body: bytes) -> bool:
    """Return whether `body` is UTF-8, which may be cut off within a character."""
    try:
        getincrementaldecoder("utf-8")().decode(body)
    except UnicodeDecodeError:
        return False
    return True


def _decompress_start(body: bytes, coding: bytes, bytes_max: int) -> tuple[bytes, bool]:
    """Return as much of `body` as can be decompressed, and whether that is all of it."""
    text = bytearray()
    try:
        for chunk in decompress_chunks(body, coding, bytes_max):
            text += chunk
    except ValueError, TooLargeError:
        if coding == b"deflate" and (raw := decompress_raw_deflate(body, bytes_max)):
            return raw, True
        return bytes(text), False
    return bytes(text), True
