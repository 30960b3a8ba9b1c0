"""Splitting of a bulk request body into messages. No I/O.

Supported formats are NDJSON (one value per line), a JSON array, and a CloudEvents batch (JSON
format, section 4), which is also an array.

Each element keeps its exact bytes and is parsed only to find its end. Duplicate keys, oversized
numbers and escapes are left to the consumer, unless the route's ``content`` policy checks them.
Whitespace and separators between elements are dropped.
"""

from __future__ import annotations

import re
from json import JSONDecoder
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec import Raw

from crowd.model.cloudevent import BATCH_MEDIA_TYPE, EVENT_MEDIA_TYPE
from crowd.producers.admission.content import decompress_body, invalid_json_rejection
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

ELEMENTS_MAX: Final = 4_096
"""Maximum messages per request, which limits the work per log entry."""

BYTES_MAX: Final = 1 << 20
"""Maximum size of a bulk body. A log entry could not hold more."""

JSON: Final = b"application/json"
_NDJSON_TYPES: Final = frozenset(
    {b"application/x-ndjson", b"application/ndjson", b"application/jsonl"}
)
BULK_MEDIA_TYPES: Final = _NDJSON_TYPES | {JSON, BATCH_MEDIA_TYPE}

_ARRAY: Final = re.compile(rb"[ \t\r\n]*\[")
_SPACE: Final = b" \t\r"
_SPACES: Final = re.compile(r"[ \t\r\n]*")
_REPORTED_DEPTH: Final = 512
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
    request: RequestToCheck, decoded_bytes_max: int
) -> BulkMessageBodies | RequestRejection | None:
    """Split a request's body into messages; return None if it is a single message.

    Unless it is a CloudEvents batch, a request with a ``ce-specversion`` header is a single event
    whose body is the event's data.
    """
    media = request.media_type()
    if media not in BULK_MEDIA_TYPES or (
        media != BATCH_MEDIA_TYPE and request.header_values(b"ce-specversion")
    ):
        return None
    body = decompress_body(request, decoded_bytes_max)
    if isinstance(body, RequestRejection):
        return body
    if media == JSON and not _ARRAY.match(body):
        return None
    bodies = _split_by_media_type(media, body)
    if isinstance(bodies, RequestRejection):
        return bodies
    return BulkMessageBodies(bodies, EVENT_MEDIA_TYPE if media == BATCH_MEDIA_TYPE else JSON)


def _split_by_media_type(media_type: bytes, body: bytes) -> Sequence[Raw] | RequestRejection:
    if len(body) > BYTES_MAX:
        detail = f"The limit is {BYTES_MAX:,} bytes; split the bulk request"
        return RequestRejection(RejectionReason.BODY, detail)
    if media_type == BATCH_MEDIA_TYPE and not _ARRAY.match(body):
        detail = "A CloudEvents batch must be a JSON array"
        return RequestRejection(RejectionReason.MALFORMED, detail)
    try:
        bodies = split_ndjson(body) if media_type in _NDJSON_TYPES else split_json_array(body)
    except TooManyElementsError:
        detail = f"The limit is {ELEMENTS_MAX:,} messages; split the bulk request"
        return RequestRejection(RejectionReason.BODY, detail)
    except MalformedBulkError as error:
        return invalid_json_rejection(error, body, error.index)
    return bodies or RequestRejection(
        RejectionReason.MALFORMED, "The bulk request contains no messages"
    )


def split_ndjson(body: bytes) -> Sequence[Raw]:
    """Return the JSON value on each line, or raise MalformedBulkError or TooManyElementsError.

    Blank lines are skipped, but count towards the limit.
    """
    body = body.removesuffix(b"\n")
    # Split instead of counting, because `bytes.count` scans byte by byte.
    lines = body.split(b"\n", ELEMENTS_MAX) if body else []
    if len(lines) > ELEMENTS_MAX:
        raise TooManyElementsError
    try:
        values = _decode_lines(body)
    except (RecursionError, UnicodeDecodeError, msgspec.MsgspecError):
        return _parse_lines(lines)
    # The decoder also accepts values that share a line or span lines; this rules both out.
    if len(values) == len(lines) and body.isascii() and b"\n".join(values) == body:
        return values
    return _parse_lines(lines)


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
        except (ValueError, RecursionError):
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
