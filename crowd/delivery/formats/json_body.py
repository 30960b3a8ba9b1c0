"""Embedding of message bodies in JSON (RFC 8259).

A JSON body loses only the white space between tokens: numbers and key order are preserved. Other
bodies are wrapped in base64.
"""

from __future__ import annotations

import re
from base64 import b64encode
from functools import lru_cache
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.model.message_view import WRAPPER_START

if TYPE_CHECKING:
    from crowd.model.message import Message

_PRINTABLE = re.compile(rb"[\x20-\x7e]+\Z")
_CHARSETS: Final = frozenset({"utf-8", "utf8", "us-ascii"})


def compact_json(body: bytes) -> bytes | None:
    """Return `body` as single-line UTF-8 JSON, or None if it is not valid JSON.

    Escaped lone surrogates, and nesting beyond the recursion limit of about 1,000, count as
    invalid.
    """
    try:
        text = msgspec.json.format(body, indent=-1)
        if not text.isascii():
            text.decode("utf-8")  # the formatter does not validate the contents of strings
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None
    return text


def is_nested_too_deeply(body: bytes) -> bool:
    """Return whether `body` reaches the recursion limit before any syntax error."""
    try:
        msgspec.json.decode(body, type=msgspec.Raw)
    except (ValueError, RecursionError) as error:
        return isinstance(error, RecursionError)
    return False


def find_header(message: Message, lowercase_name: bytes) -> bytes | None:
    length = len(lowercase_name)
    for name, value in message.headers:
        if len(name) == length and name.lower() == lowercase_name:
            return value
    return None


def quote_json_string(text: bytes) -> bytes:
    """Return printable ASCII as a JSON string."""
    if b"\\" in text or b'"' in text:
        text = text.replace(b"\\", b"\\\\").replace(b'"', b'\\"')
    return b'"%b"' % text


def media_type(message: Message) -> bytes | None:
    """Return the Content-Type, or None if it is missing or not printable ASCII."""
    value = find_header(message, b"content-type")
    return value if value is not None and _PRINTABLE.match(value) else None


def content_coding(message: Message) -> bytes | None:
    """Return the Content-Encoding, or None if it is missing or not printable ASCII."""
    value = find_header(message, b"content-encoding")
    return value if value is not None and _PRINTABLE.match(value) else None


@lru_cache(maxsize=256)  # bounded because producers control the value; few occur in practice
def is_json_type(content_type: bytes) -> bool:
    """Return whether a printable ASCII Content-Type denotes UTF-8 JSON."""
    essence, _, parameters = content_type.decode("ascii").lower().partition(";")
    essence = essence.strip()
    if not (essence in {"application/json", "text/json"} or essence.endswith("+json")):
        return False
    for parameter in parameters.split(";"):
        name, _, value = parameter.partition("=")
        if name.strip() == "charset" and value.strip().strip('"') not in _CHARSETS:
            return False
    return True


def wrap_body_as_base64(message: Message) -> bytes:
    """Return a single-line JSON object that holds an arbitrary body in base64.

    The form is ``{"crowd_base64":"...","content_type":"...","content_encoding":"..."}``. The last
    two members are present only if the message has those headers.
    """
    parts = [WRAPPER_START, b64encode(message.body), b'"']
    content_type, encoding = media_type(message), content_coding(message)
    if content_type is not None:
        parts.append(b',"content_type":' + quote_json_string(content_type))
    if encoding is not None:
        parts.append(b',"content_encoding":' + quote_json_string(encoding))
    parts.append(b"}")
    return b"".join(parts)
