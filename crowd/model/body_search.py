r"""Substring search in the bodies of stored messages, across common encodings. No I/O.

Used by `crowd find` and by replay filters. A search for ``Müller`` or ``anna@example.com`` also
matches the JSON escape ``M\u00fcller``, the form encoding ``anna%40example.com``, and
gzip-compressed bodies. ASCII letters match case-insensitively.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, quote_plus

from crowd.model.content_encoding import (
    DECOMPRESS_CHUNK_BYTES,
    WBITS_BY_CODING,
    TooLargeError,
    decompress_chunks,
)
from crowd.model.errors import MalformedMessageError
from crowd.model.message import decode_message
from crowd.model.tombstone import is_tombstone

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable

    from crowd.model.message import Message

DECODED_BYTES_MAX: Final = 16 << 20
"""Maximum size of a decompressed body, equal to that of a plain one. A body that expands further is
not searched in decompressed form.
"""

CONTENT_ENCODING_HEADER: Final = b"content-encoding"


def search_text_encodings(text: str) -> tuple[bytes, ...]:
    """Return the encodings of `text` that a body or URL may contain, with ASCII lowercased."""
    found: dict[bytes, None] = {}
    for one in (text, text.lower(), text.upper()):
        quoted = json.dumps(one)[1:-1]
        plain = json.dumps(one, ensure_ascii=False)[1:-1]
        escaped = (quoted, plain, quoted.replace("/", "\\/"), plain.replace("/", "\\/"))
        for needle in (one, *escaped, quote(one, safe=""), quote(one), quote_plus(one)):
            found[needle.encode("utf-8", "surrogatepass").lower()] = None
        with suppress(UnicodeEncodeError):  # legacy HTML forms use Latin-1
            old = one.encode("latin-1")
            found |= dict.fromkeys((old.lower(), quote_plus(old).encode("ascii").lower()))
    # A spelling that contains a shorter one is redundant.
    return tuple(one for one in found if not any(o in one for o in found if o != one))


class BodySearch:
    """Incremental search for one non-empty text in message bodies.

    The search yields after each chunk so that a caller on the reactor thread can pause it: a 16 MiB
    body, plain or decompressed, takes 50 ms.
    """

    def __init__(self, text: str) -> None:
        self._needles = search_text_encodings(text)
        self._overlap = max(map(len, self._needles)) - 1

    def search(self, stored: bytes) -> Generator[int, None, bool]:
        """Search a stored message's body; the generator returns whether it contains the text.

        Each step yields the number of bytes scanned, at most about one chunk. An erased message
        never matches. A malformed message is searched as raw bytes, so that no match is missed.
        """
        if is_tombstone(stored):
            return False
        if (
            len(stored) <= DECOMPRESS_CHUNK_BYTES
        ):  # fast path: most messages are small and do not match
            yield len(stored)
            lowered = stored.lower()
            if CONTENT_ENCODING_HEADER not in lowered and not self._contains_search_text(lowered):
                return False
        try:
            message = decode_message(stored)
        except MalformedMessageError:
            return (yield from self._search_chunks((stored,)))
        coding = content_encoding_of(message)
        if coding:
            with suppress(TooLargeError, ValueError):
                return (
                    yield from self._search_chunks(
                        decompress_chunks(message.body, coding, DECODED_BYTES_MAX)
                    )
                )
        return (yield from self._search_chunks((searchable_content(message),)))

    def _search_chunks(self, parts: Iterable[bytes]) -> Generator[int, None, bool]:
        """Search `parts` for the text, reading past a match so that decompression errors surface."""
        found, before = False, b""
        for part in parts:
            for start in range(0, len(part), DECOMPRESS_CHUNK_BYTES):
                chunk = part[start : start + DECOMPRESS_CHUNK_BYTES].lower()
                yield len(chunk)
                if not found:
                    before += chunk
                    found = self._contains_search_text(before)
                    before = before[max(0, len(before) - self._overlap) :]
        return found

    def _contains_search_text(self, lowercase_data: bytes) -> bool:
        return any(one in lowercase_data for one in self._needles)


def searchable_content(message: Message) -> bytes:
    """Return the body, or the query of a bodiless GET, which carries its data there."""
    if message.method == b"GET" and not message.body:
        return message.target.partition(b"?")[2]
    return message.body


def content_encoding_of(message: Message) -> bytes:
    """Return the message's Content-Encoding if it is a supported one, otherwise ``b""``."""
    codings = (
        value.lower() for name, value in message.headers if name.lower() == CONTENT_ENCODING_HEADER
    )
    return next((coding for coding in codings if coding in WBITS_BY_CODING), b"")
