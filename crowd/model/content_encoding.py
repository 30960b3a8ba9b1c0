"""Size-limited decompression of bodies that have a Content-Encoding. No I/O.

This is the only module that interprets that header. Bodies are decompressed only for
inspection; they are stored and delivered unchanged. The size limit guards against decompression
bombs: 1 MiB can expand to 1 GiB.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.model.work_budget import WorkBudget

CONTENT_ENCODING: Final = b"content-encoding"

DECODED_BYTES_MAX: Final = 16 << 20
"""Maximum size of a stored body once decompressed, equal to that of a plain one."""

GZIP: Final = 16 + zlib.MAX_WBITS
ZLIB: Final = zlib.MAX_WBITS

WBITS_BY_CODING: Final = {b"gzip": GZIP, b"x-gzip": GZIP, b"deflate": ZLIB}
"""zlib's ``wbits`` for each content coding. HTTP's ``deflate`` is the zlib format (RFC 9110,
section 8.4.1).
"""

MEMBERS_MAX: Final = 64
"""Maximum members in a gzip body. Some programs write a few; an empty one takes only 20 bytes."""


DECOMPRESS_CHUNK_BYTES: Final = 64 << 10
"""Maximum size of a decompressed chunk, which takes about 0.2 ms to produce."""


_INPUT_BYTE_WORK: Final = 10
_OUTPUT_BYTE_WORK: Final = 2


class UnsupportedCodingError(ValueError):
    """The body has an unknown content coding, or more than one."""


class TooManyMembersError(ValueError):
    """A gzip body, which may be valid, has more than `MEMBERS_MAX` members."""


class TooLargeError(Exception):
    """The decompressed body exceeds the size limit."""


def coding_of(headers: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Return a body's content codings in lowercase, joined with commas; empty if it has none.

    Empty list elements and ``identity`` do not count (RFC 9110, sections 5.6.1.2 and 8.4).
    """
    codings: list[bytes] = []
    for name, value in headers:
        if len(name) == len(CONTENT_ENCODING) and name.lower() == CONTENT_ENCODING:
            codings += map(bytes.strip, value.lower().split(b","))
    if not codings:
        return b""
    return b", ".join([each for each in codings if each not in {b"", b"identity"}])


def decompress(
    body: bytes, coding: bytes, bytes_max: int, budget: WorkBudget | None = None
) -> bytes:
    """Decompress `body`. `coding` is a result of `coding_of`; without one, no limit applies.

    Raises TooLargeError if the result exceeds `bytes_max`, UnsupportedCodingError, WorkLimitError,
    and ValueError if the body is invalid, truncated or followed by trailing data.
    """
    if not coding:
        return body
    if budget is None:
        return b"".join(decompress_chunks(body, coding, bytes_max))
    budget.charge(_INPUT_BYTE_WORK * len(body))
    chunks = []
    for chunk in decompress_chunks(body, coding, bytes_max):
        budget.charge(_OUTPUT_BYTE_WORK * len(chunk))
        chunks.append(chunk)
    return b"".join(chunks)


def decompress_chunks(body: bytes, coding: bytes, bytes_max: int) -> Iterator[bytes]:
    """Decompress a `body` that has a `coding`, in chunks of at most `DECOMPRESS_CHUNK_BYTES`.

    Raises the same errors as `decompress`, possibly only after the last chunk.
    """
    if coding not in WBITS_BY_CODING:
        raise UnsupportedCodingError
    window, bytes_left = WBITS_BY_CODING[coding], bytes_max
    # The input is chunked too, because zlib copies the unconsumed input on every call.
    pending, rest = b"", memoryview(body)
    for _ in range(MEMBERS_MAX):
        decoder = zlib.decompressobj(window)
        while not decoder.eof:
            if not pending:
                pending, rest = bytes(rest[:DECOMPRESS_CHUNK_BYTES]), rest[DECOMPRESS_CHUNK_BYTES:]
            try:
                chunk = decoder.decompress(pending, DECOMPRESS_CHUNK_BYTES)
            except zlib.error as error:
                raise ValueError(str(error)) from None
            pending = decoder.unconsumed_tail
            bytes_left -= len(chunk)
            if bytes_left < 0:
                raise TooLargeError
            if not (chunk or pending or rest or decoder.eof):
                raise ValueError("the compressed data is truncated")
            yield chunk
        pending = decoder.unused_data
        if not (pending or rest):
            return
        if window != GZIP:
            raise ValueError("unexpected data after the end of the compressed stream")
    raise TooManyMembersError(
        f"it has more than {MEMBERS_MAX} gzip members; compress it as one stream"
    )


def decompress_raw_deflate(body: bytes, bytes_max: int) -> bytes | None:
    """Decompress ``deflate`` without the zlib wrapper, which some servers omit (RFC 9110, 8.4.1.2).

    Returns None unless `body` is one complete stream, because plain text can begin like one.
    """
    decoder = zlib.decompressobj(-ZLIB)
    try:
        text = decoder.decompress(body, bytes_max)
    except zlib.error:
        return None
    return text if decoder.eof and not decoder.unused_data else None
