"""Splitting of a bulk request body into messages. No I/O.

1. In NDJSON, each line is a message.
2. In a JSON array, each element is a message. The array is the body, such as a CloudEvents batch
   (JSON format, section 4), or the value that the route's ``bulk`` selects. A body that is an
   unclosed array is rejected, because it was probably cut short.
3. Any other body is one message, as on a route without ``bulk``. That includes text in
   UTF-16, and compressed data without Content-Encoding.

Each element keeps its exact bytes, without the white space and separators around it. Its content is
left to the consumer. Only a route that validates JSON splits *strictly*, to locate syntax errors.
"""

from __future__ import annotations

import re
from contextlib import suppress
from itertools import islice
from json import JSONDecoder
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec import Raw

from crowd.model.charset import UTF8, find_codec, is_single_byte, is_utf8
from crowd.model.cloudevent import BATCH_MEDIA_TYPE, EVENT_MEDIA_TYPE
from crowd.model.command import BULK_MESSAGES_MAX
from crowd.model.form_data import header_parameters
from crowd.model.json_source import JSON_VALUES_MAX
from crowd.producers.admission.content import decompress_body, invalid_json_rejection
from crowd.producers.admission.json_boundaries import UnbalancedError, iterate_values, select_value
from crowd.producers.admission.json_check import (
    NotJsonError,
    invalid_unicode_error,
    syntax_error,
    too_deep_message,
)
from crowd.producers.admission.verdict import BulkMessageBodies, RejectionReason, RequestRejection

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.producers.admission.verdict import RequestToCheck

ELEMENTS_MAX: Final = BULK_MESSAGES_MAX
"""Maximum messages per request. It is stored in one log entry."""

ELEMENTS_WITH_ID_MAX: Final = 10_000
"""Maximum messages per request if each is deduplicated, which costs the reactor ten times as much.

Snowplow's Python tracker sends its whole buffer of this size after an outage, and retries a 413 forever.
"""

JSON: Final = b"application/json"
_NDJSON_TYPES: Final = frozenset(
    {b"application/x-ndjson", b"application/ndjson", b"application/jsonl"}
)
BULK_MEDIA_TYPES: Final = _NDJSON_TYPES | {JSON, BATCH_MEDIA_TYPE}

_ARRAY: Final = re.compile(rb"[ \t\r\n]*\[")
_BRACKET: Final = re.compile(rb"\[")
_SEVERAL_OBJECTS: Final = re.compile(rb"[\[}]\s*+\{")
_SAMPLE_BYTES: Final = 16 << 10
_SPACE: Final = b" \t\r"
_SPACES: Final = re.compile(r"[ \t\r\n]*")
_UTF_16_OR_32: Final = re.compile(
    rb"\xff\xfe|(?:\0\0)?\xfe\xff|(?:[^\0]\0){2}|(?:\0[^\0]){2}|[^\0]\0{3}|\0{3}[^\0]"
)
"""A byte order mark, or the zero bytes of the first ASCII characters (RFC 4627, section 3)."""
_COMPRESSED: Final = (b"\x1f\x8b", b"x\x01", b"x\x9c", b"x\xda", b"\x28\xb5\x2f\xfd")
"""The first bytes of gzip (RFC 1952), zlib (RFC 1950) and Zstandard (RFC 8878) data."""
_REPORTED_DEPTH: Final = 512
_check_syntax: Final = msgspec.json.Decoder(Raw).decode
_decode_lines: Final = msgspec.json.Decoder(Raw).decode_lines
_decode_array: Final = msgspec.json.Decoder(list[Raw]).decode
# Keep numbers as strings, because converting a very long one is slow.
_value_at: Final = JSONDecoder(parse_int=str, parse_float=str, strict=False).raw_decode


class MalformedBulkError(NotJsonError):
    """Invalid JSON in a bulk body. `index` is the 0-based element, or None if outside of any."""

    def __init__(self, reason: str, offset: int | None, index: int | None) -> None:
        super().__init__(reason, offset)
        self.index = index


class TooManyElementsError(Exception): ...


def split_bulk_body(
    request: RequestToCheck,
    decoded_bytes_max: int,
    pointer: str = "",
    *,
    is_strict: bool = False,
    is_ndjson: bool = False,
) -> BulkMessageBodies | RequestRejection | None:
    """Split a request's body into messages; return None if it is a single message.

    `pointer` locates the array in a JSON body. It applies whatever the media type, because browsers
    send JSON as ``text/plain``, except to CloudEvents. In NDJSON it applies to each line.
    `is_ndjson` is for senders that mislabel it.
    """
    media = request.media_type()
    if is_ndjson and media != BATCH_MEDIA_TYPE:
        media = b"application/x-ndjson"
    if not _may_be_bulk(request, media, pointer):
        return None
    body = decompress_body(request, decoded_bytes_max)
    if isinstance(body, RequestRejection):
        return body
    charset = _charset_parameter(request, body)
    if charset is None or body.startswith(_COMPRESSED):
        return None
    bodies = _split_or_reject(media, body, pointer, is_strict=is_strict)
    if bodies is None or isinstance(bodies, RequestRejection):
        return bodies
    if media == BATCH_MEDIA_TYPE:
        return BulkMessageBodies(bodies, EVENT_MEDIA_TYPE)
    return BulkMessageBodies(bodies, JSON + charset)


def _may_be_bulk(request: RequestToCheck, media_type: bytes, pointer: str) -> bool:
    if media_type == BATCH_MEDIA_TYPE:
        return True
    return not is_single_cloudevent(request) and (bool(pointer) or media_type in BULK_MEDIA_TYPES)


def looks_like_batch(request: RequestToCheck) -> bool:
    """Guess whether a body that was not split has several events. This is only for a warning."""
    body = request.body
    return body.startswith(_COMPRESSED) or bool(_SEVERAL_OBJECTS.search(body, 0, _SAMPLE_BYTES))


def is_single_cloudevent(request: RequestToCheck) -> bool:
    """Return whether the request is one event, which is never split, whatever its data."""
    return request.media_type() == EVENT_MEDIA_TYPE or bool(
        request.header_values(b"ce-specversion")
    )


def _charset_parameter(request: RequestToCheck, body: bytes) -> bytes | None:
    """Return the end of the elements' Content-Type, or None if the charset prevents splitting.

    In UTF-16 and Shift_JIS, for example, a part of a character may look like a separator.
    """
    if _UTF_16_OR_32.match(body):
        return None
    content_type = b"".join(request.header_values(b"content-type")[:1])
    label = header_parameters(content_type).get(b"charset", b"")
    codec = find_codec(label)
    if codec and codec.startswith("iso2022") and b"\x1b" in body:  # valid UTF-8 too
        return None
    if codec == UTF8 or is_utf8(body):
        return b""
    return b"; charset=" + label if codec and is_single_byte(codec) else None


def _split_or_reject(
    media_type: bytes, body: bytes, pointer: str, *, is_strict: bool
) -> Sequence[Raw] | RequestRejection | None:
    bodies: Sequence[Raw] | None
    try:
        if media_type in _NDJSON_TYPES:
            bodies = split_ndjson(body) if is_strict else _find_lines(body)
            if pointer:
                bodies = _unwrap_lines(bodies, pointer)
        elif pointer and media_type != BATCH_MEDIA_TYPE:
            bodies = _split_array(_select(body, pointer, is_strict=is_strict), is_strict=is_strict)
        else:
            bodies = _split_array(body, is_strict=is_strict)
    except TooManyElementsError:
        detail = f"The limit is {ELEMENTS_MAX:,} messages; split the bulk request"
        return RequestRejection(RejectionReason.BODY, detail)
    except MalformedBulkError as error:
        return invalid_json_rejection(error, body, error.index)
    if bodies is None and is_strict and media_type == BATCH_MEDIA_TYPE:
        detail = "A CloudEvents batch must be a JSON array"
        return RequestRejection(RejectionReason.MALFORMED, detail)
    if bodies is not None and not bodies:
        return RequestRejection(RejectionReason.MALFORMED, "The bulk request contains no messages")
    return bodies


def _unwrap_lines(lines: Sequence[Raw], pointer: str) -> Sequence[Raw]:
    """Replace each line that has an array at `pointer` by its elements. Raises TooManyElementsError."""
    bodies: list[Raw] = []
    for line in lines:
        array = _select(bytes(line), pointer, is_strict=False) if _BRACKET.search(line) else b""
        elements = _find_elements(array) if _ARRAY.match(array) else None
        bodies += elements or [line]
        if len(bodies) > ELEMENTS_MAX:
            raise TooManyElementsError
    return bodies


def _select(body: bytes, pointer: str, *, is_strict: bool) -> bytes:
    """Return the value at `pointer`, or no bytes. The caller then validates the body as a whole."""
    try:
        if is_strict:
            _check_syntax(body)
            body.decode("utf-8")
        return select_value(body, pointer)
    except UnbalancedError, RecursionError, ValueError:  # msgspec's errors are ValueErrors
        return b""


def _split_array(body: bytes, *, is_strict: bool) -> Sequence[Raw] | None:
    if not _ARRAY.match(body):
        return None
    if is_strict:
        return split_json_array(body)
    if body.count(b",") <= JSON_VALUES_MAX:
        with suppress(RecursionError, ValueError):
            # Much faster than `_find_elements`, with the same result for valid JSON.
            if len(values := _decode_array(body)) <= ELEMENTS_MAX:
                return values
    found = _find_elements(body)
    return split_json_array(body) if found is None else found  # locates the error


def _find_elements(array: bytes) -> Sequence[Raw] | None:
    """Return the elements, or None if the array is not closed. Raises TooManyElementsError."""
    try:
        values = list(map(Raw, islice(iterate_values(array), ELEMENTS_MAX + 1)))
    except UnbalancedError:
        return None
    if len(values) > ELEMENTS_MAX:
        raise TooManyElementsError
    return values


def _find_lines(body: bytes) -> Sequence[Raw]:
    """Return the lines that are not blank. Raises TooManyElementsError."""
    lines = (line.strip(_SPACE) for line in _split_lines(body.removesuffix(b"\n")))
    return list(map(Raw, filter(None, lines)))


def split_ndjson(body: bytes) -> Sequence[Raw]:
    """Return the JSON value on each line, or raise MalformedBulkError or TooManyElementsError.

    Blank lines are skipped, but count towards the limit.
    """
    body = body.removesuffix(b"\n")
    lines = _split_lines(body)
    try:
        values = _decode_lines(body)
    except RecursionError, UnicodeDecodeError, msgspec.MsgspecError:
        return _parse_lines(lines)
    # The decoder also accepts values that share a line or span lines; this rules both out.
    if len(values) == len(lines) and body.isascii() and b"\n".join(values) == body:
        return values
    return _parse_lines(lines)


def _split_lines(body: bytes) -> list[bytes]:
    # Split instead of counting, because `bytes.count` scans byte by byte.
    lines = body.split(b"\n", ELEMENTS_MAX) if body else []
    if len(lines) > ELEMENTS_MAX:
        raise TooManyElementsError
    return lines


def _parse_lines(lines: Sequence[bytes]) -> Sequence[Raw]:
    """Parse each line separately: the slow path, which handles whitespace and locates errors."""
    found: list[Raw] = []
    start = 0
    for line in lines:
        value = line.strip(_SPACE)
        if value:
            line_offset = start + len(line) - len(line.lstrip(_SPACE))
            found.append(_parse_line(value, line_offset, len(found)))
        start += len(line) + 1
    return found


def _parse_line(line: bytes, offset_in_body: int, element_index: int) -> Raw:
    """Return the single JSON value in one line of NDJSON, or raise MalformedBulkError."""
    try:
        values = _decode_lines(line)
        line.decode("utf-8")
    except RecursionError:
        error = NotJsonError(too_deep_message(_REPORTED_DEPTH), 0)
    except UnicodeDecodeError:
        error = invalid_unicode_error(line)
    except msgspec.MsgspecError as decode_error:
        error = syntax_error(str(decode_error), line)
    else:
        if len(values) == 1:
            return values[0]
        error = NotJsonError("a line has more than one JSON value", 0)
    offset = None if error.offset is None else offset_in_body + error.offset
    raise MalformedBulkError(error.reason, offset, element_index)


def split_json_array(body: bytes) -> Sequence[Raw]:
    """Return the array's raw elements, or raise MalformedBulkError or TooManyElementsError."""
    if body.count(b",") > JSON_VALUES_MAX:
        _find_elements(body)  # stops at the limit; the decoder would allocate millions of elements
    try:
        values = _decode_array(body)
        if not body.isascii():
            body.decode("utf-8")
    except RecursionError:
        error, valid_bytes = NotJsonError(too_deep_message(_REPORTED_DEPTH)), len(body)
    except UnicodeDecodeError:
        error = invalid_unicode_error(body)
        valid_bytes = error.offset or 0
    except msgspec.MsgspecError as decode_error:
        error = syntax_error(str(decode_error), body)
        valid_bytes = len(body) if error.offset is None else error.offset
    else:
        if len(values) > ELEMENTS_MAX:
            raise TooManyElementsError
        return values
    raise MalformedBulkError(
        error.reason, error.offset, _array_index_at_byte_offset(body, valid_bytes)
    )


def _array_index_at_byte_offset(body: bytes, offset: int) -> int | None:
    """Return the index of the element that contains byte `offset`; earlier bytes must be valid."""
    opened = _ARRAY.match(body)
    if opened is None:
        return None
    # Latin-1 maps each byte to one character, so offsets are preserved.
    text = body[:offset].decode("latin-1")
    at = opened.end()
    for index in range(ELEMENTS_MAX):
        at = _skip_spaces(text, at)
        try:
            _, end = _value_at(text, at)
        except ValueError, RecursionError:
            return None if body[at : at + 1] in {b"", b"]"} else index
        end = _skip_spaces(text, end)
        separator = text[end : end + 1]
        if separator != ",":
            # Either data follows the array, or the error is at the end of this element.
            return None if separator == "]" and _skip_spaces(text, end + 1) < len(text) else index
        at = end + 1
    raise TooManyElementsError


def _skip_spaces(text: str, offset: int) -> int:
    found = _SPACES.match(text, offset)
    assert found is not None, "the whitespace pattern must match at any offset"
    return found.end()
