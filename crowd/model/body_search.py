r"""Substring search in the bodies of stored messages, across common encodings. No I/O.

Used by `crowd find` and by replay filters. A search for ``Müller`` or ``anna@example.com`` also
matches the JSON escape ``M\u00fcller``, the form encoding ``anna%40example.com``, and
gzip-compressed bodies. ASCII letters match case-insensitively.

Invariant: any text that a selector can read from a body is found, because an erasure depends on
it. Targets and headers are not searched. A body is also searched in decoded form: decompressed,
percent-decoded, converted from each character set that it names or that a consumer assumes, and
without JSON escapes, in that order.
"""

from __future__ import annotations

import json
import re
from collections.abc import Generator
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, quote_plus

from crowd.model.charset import UTF8, find_codec, lenient_decoder
from crowd.model.content_encoding import (
    CONTENT_ENCODING,
    DECODED_BYTES_MAX,
    DECOMPRESS_CHUNK_BYTES,
    TooLargeError,
    coding_of,
    decompress_chunks,
)
from crowd.model.errors import MalformedMessageError
from crowd.model.form_data import percent_decode
from crowd.model.message import decode_message
from crowd.model.tombstone import is_tombstone

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.model.message import Message

type IncrementalSearch = Generator[int, None, bool]
"""Generator that yields the bytes scanned in each step, and returns whether the text was found."""

_ESCAPE_BYTES: Final = 200
"""Bytes that can be scanned in the time that one run of JSON escapes takes to decode."""

_SLOW_CHUNK_BYTES: Final = 4 << 10
"""Chunk size for a legacy character set, whose decoder may run Python code for each byte."""

JSON_DEPTH_MAX: Final = 4
"""Levels of JSON inside a JSON string that are searched. Providers use two, rarely three."""

CHARSETS_MAX: Final = 8
"""Character sets tried per body, each in one more pass. A form normally names one."""

_ESCAPED_BYTES_MAX: Final = 32
"""Size of a character after `JSON_DEPTH_MAX` levels of escapes; for the overlap between chunks."""

_LABEL_BYTES_MAX: Final = 512
_GZIP_MAGIC: Final = b"\x1f\x8b\x08"
_TRANSFER_ENCODING_HEADER: Final = b"content-transfer-encoding"
_TRANSFER_ENCODING: Final = re.compile(rb"\ncontent-transfer-encoding:[ \t]*+(?:base64|quoted-)")
_ALPHANUMERIC: Final = re.compile(r"[A-Za-z0-9]+")
_CHARSET: Final = re.compile(
    rb'charset(?:_|%5f)?(?:="?|"?\r\n(?:[^\r\n]{1,200}+\r\n){0,4}+\r\n)([\w.:-]{1,40})'
)
"""The label in a lowercase ``charset`` parameter, or in a form field ``_charset_`` or ``charset``."""
_JSON_ESCAPES: Final = re.compile(rb'(?:\\(?:u[0-9a-fA-F]{4}|["\\/bfnrt]))++')
_decode_json: Final = json.JSONDecoder().raw_decode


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
    body, plain or decompressed, takes 50 ms, and several times that if it has escapes.

    `default_charsets` are the values of the consumers' ``default_charset``.
    """

    def __init__(self, text: str, default_charsets: Iterable[str] = ()) -> None:
        self._default_codecs = [find_codec(each.encode()) for each in default_charsets]
        self._needles = escaped_variants_of_text(text)
        self._is_ascii = text.isascii()
        self._overlap = max(_ESCAPED_BYTES_MAX * len(text), *map(len, self._needles))
        # Every supported encoding leaves a run of ASCII letters and digits as it is, spaces it with
        # zero bytes, or escapes one of its characters.
        run = max(_ALPHANUMERIC.findall(text), key=len, default="").lower()
        spaced = (zeros.join(run).encode() for zeros in ("", "\0", "\0\0\0"))
        self._markers = (*spaced, CONTENT_ENCODING, _TRANSFER_ENCODING_HEADER, _GZIP_MAGIC)
        codes = b"|".join(sorted({b"%x" % ord(each) for each in run + run.upper()}))
        self._escapes = [re.compile(each % codes) for each in (rb"u00(?:%b)", rb"%%(?:%b)")]

    def may_match(self, lowercase_data: bytes, start: int, end: int) -> bool:
        """Return False if no encoded message in ``[start:end]`` needs to be searched."""
        return any(lowercase_data.find(each, start, end) >= 0 for each in self._markers) or any(
            each.search(lowercase_data, start, end) for each in self._escapes
        )

    def search(self, encoded_message: bytes) -> IncrementalSearch:
        """Search a message's body for the text, in steps of at most about one chunk.

        An erased message never matches. A malformed one is searched as raw bytes, to miss no match.
        """
        if is_tombstone(encoded_message):
            return False
        if len(encoded_message) <= DECOMPRESS_CHUNK_BYTES:  # fast path: small and without a match
            yield len(encoded_message)
            if not self.may_match(encoded_message.lower(), 0, len(encoded_message)):
                return False
        try:
            message = decode_message(encoded_message)
        except MalformedMessageError:
            return (yield from self._search_chunks(_split(encoded_message)))
        return bool((yield from self.search_message(message)))

    def search_message(self, message: Message) -> Generator[int, None, bool | None]:
        """Like `search`, but return None if the text may be in a part that cannot be decoded."""
        body = searchable_content(message)
        chunks, is_complete = yield from _decompress(message, body)
        if not is_complete and (yield from self._search_chunks(_split(body))):
            return True
        if (yield from self._search_chunks(chunks)):
            return True
        content_type = b";".join(_header_values(message, b"content-type")).lower()
        labels, has_escapes = dict.fromkeys(_CHARSET.findall(content_type)), False
        previous = b""
        for chunk in chunks:
            yield len(chunk)
            window = previous[-_LABEL_BYTES_MAX:] + chunk.lower()
            previous = window
            has_escapes = has_escapes or b"%" in chunk or b"+" in chunk
            if len(labels) <= CHARSETS_MAX:
                labels |= dict.fromkeys(_CHARSET.findall(window))
            if content_type.startswith(b"multipart/") and _TRANSFER_ENCODING.search(window):
                is_complete = False
        codecs = [find_codec(each) for each in labels]
        declared = map(find_codec, _CHARSET.findall(content_type))
        if not self._is_ascii and (None in declared or len(codecs) > CHARSETS_MAX):
            is_complete = False
        detected = json.detect_encoding(b"".join(chunks[:4])[:4])
        others = filter(None, (*codecs[:CHARSETS_MAX], *self._default_codecs))
        for codec in dict.fromkeys((detected, *others)):
            if codec.startswith(("utf_16", "utf_32")):
                continue  # `detected` has the byte order
            for source in (chunks, _percent_decode(chunks)) if has_escapes else (chunks,):
                texts = map(lenient_decoder(codec), source if codec == UTF8 else _subdivide(source))
                is_slow = codec != UTF8 or source is not chunks
                try:
                    if (yield from self._search_chunks(map(str.encode, texts), is_slow=is_slow)):
                        return True
                except UnicodeError:  # an overlong ISO-2022 escape sequence at the end of a chunk
                    is_complete = False
        return False if is_complete else None

    def _search_chunks(
        self, chunks: Iterable[bytes], *, is_slow: bool = False
    ) -> IncrementalSearch:
        """Search consecutive chunks, as they are and after each level of JSON escapes.

        If producing them `is_slow`, their bytes count sixteen times.
        """
        before = b""
        for chunk in chunks:
            yield min(len(chunk) * (16 if is_slow else 1), DECOMPRESS_CHUNK_BYTES)
            window = before + chunk
            before = window[-self._overlap :]
            for depth in range(JSON_DEPTH_MAX):
                lowered = window.lower()
                if any(each in lowered for each in self._needles):
                    return True
                if b"\\" not in window or depth == JSON_DEPTH_MAX - 1:
                    break
                window, count = _JSON_ESCAPES.subn(_unescape_json, window)
                yield _ESCAPE_BYTES * count
        return False


def _split(data: bytes) -> list[bytes]:
    size = DECOMPRESS_CHUNK_BYTES
    return [data[start : start + size] for start in range(0, len(data), size)]


def _subdivide(chunks: Iterable[bytes]) -> Iterator[bytes]:
    for chunk in chunks:
        for start in range(0, len(chunk), _SLOW_CHUNK_BYTES):
            yield chunk[start : start + _SLOW_CHUNK_BYTES]


def _decompress(message: Message, body: bytes) -> Generator[int, None, tuple[list[bytes], bool]]:
    """Return the chunks of the decompressed body, and whether they are all of its content."""
    coding = b"gzip" if body.startswith(_GZIP_MAGIC) else coding_of(message.headers)
    if not coding:
        return _split(body), True
    chunks: list[bytes] = []
    with suppress(TooLargeError, ValueError):
        for chunk in decompress_chunks(body, coding, DECODED_BYTES_MAX):
            yield len(chunk)
            chunks.append(chunk)
        return chunks, True
    if any(chunks):
        return chunks, False
    # The header may be wrong: compressed data is practically never valid UTF-8.
    text = lenient_decoder(UTF8)(body[:DECOMPRESS_CHUNK_BYTES])
    return _split(body), "\N{REPLACEMENT CHARACTER}" not in text


def _percent_decode(chunks: Iterable[bytes]) -> Iterator[bytes]:
    pending = b""
    for chunk in chunks:
        data = pending + chunk
        cut = data.find(b"%", max(0, len(data) - 2))  # an escape that the next chunk completes
        data, pending = (data, b"") if cut < 0 else (data[:cut], data[cut:])
        yield percent_decode(data)
    yield percent_decode(pending)


def _unescape_json(escapes: re.Match[bytes]) -> bytes:
    text: str = _decode_json(f'"{escapes[0].decode()}"')[0]
    return text.encode("utf-8", "surrogatepass")


def _header_values(message: Message, lowercase_name: bytes) -> Iterator[bytes]:
    return (value for name, value in message.headers if name.lower() == lowercase_name)


def searchable_content(message: Message) -> bytes:
    """Return the body, or the query of a bodiless GET, which carries its data there."""
    if message.method == b"GET" and not message.body:
        return message.target.partition(b"?")[2]
    return message.body
