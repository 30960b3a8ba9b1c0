r"""Substring search in the bodies of stored messages, across common encodings. No I/O.

Used by `crowd find` and by replay filters. A search for ``Müller`` or ``anna@example.com`` also
matches the JSON escape ``M\u00fcller``, the form encoding ``anna%40example.com``, and
gzip-compressed bodies. ASCII letters match case-insensitively.
"""

from __future__ import annotations

import json
from collections.abc import Generator
from contextlib import suppress
from typing import TYPE_CHECKING, Final, TypeAlias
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
    from collections.abc import Iterable

    from crowd.model.message import Message

IncrementalSearch: TypeAlias = Generator[int, None, bool]
"""Generator that yields the bytes scanned in each step, and returns whether the text was found."""

DECODED_BYTES_MAX: Final = 16 << 20
"""Maximum size of a decompressed body, equal to that of a plain one. A body that expands further is
not searched in decompressed form.
"""

CONTENT_ENCODING_HEADER: Final = b"content-encoding"


def escaped_variants_of_text(text: str) -> tuple[bytes, ...]:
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
        self._needles = escaped_variants_of_text(text)
        self._overlap = max(map(len, self._needles)) - 1

    def search(self, encoded_message: bytes) -> IncrementalSearch:
        """Search a message's body for the text, in steps of at most about one chunk.

        An erased message never matches. A malformed one is searched as raw bytes, to miss no match.
        """
        if is_tombstone(encoded_message):
            return False
        if len(encoded_message) <= DECOMPRESS_CHUNK_BYTES:  # fast path: small and without a match
            yield len(encoded_message)
            lowered = encoded_message.lower()
            if CONTENT_ENCODING_HEADER not in lowered and not self._contains_search_text(lowered):
                return False
        try:
            message = decode_message(encoded_message)
        except MalformedMessageError:
            return (yield from self._search_chunks((encoded_message,)))
        if coding := content_encoding_of(message):
            with suppress(TooLargeError, ValueError):
                chunks = decompress_chunks(message.body, coding, DECODED_BYTES_MAX)
                return (yield from self._search_chunks(chunks))
        return (yield from self._search_chunks((searchable_content(message),)))

    def _search_chunks(self, parts: Iterable[bytes]) -> IncrementalSearch:
        """Search `parts` for the text, reading past a match to detect decompression errors."""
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
