"""CloudEvents 1.0 over HTTP: media types, and the encoding of attributes in headers. No I/O.

Per section 3.1.3.2 of the HTTP binding, a value is UTF-8, percent-encodes the characters that a
header cannot carry, and may be quoted.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import unquote_to_bytes

EVENT_MEDIA_TYPE: Final = b"application/cloudevents+json"
BATCH_MEDIA_TYPE: Final = b"application/cloudevents-batch+json"

_QUOTED: Final = re.compile(rb'"((?:[^"\\]|\\.)*)"\Z')
_ESCAPED: Final = re.compile(rb"\\(.)")
_NOT_PLAIN: Final = re.compile(rb'[^\x21-\x7e]|[%"]')


def decode_header_value(value: bytes) -> str:
    """Decode a header value into an attribute. Raises UnicodeDecodeError if it is not UTF-8."""
    quoted = _QUOTED.match(value)
    return unquote_to_bytes(value if quoted is None else _ESCAPED.sub(rb"\1", quoted[1])).decode()


def encode_header_value(attribute: bytes) -> bytes:
    return _NOT_PLAIN.sub(lambda match: b"%%%02X" % match[0][0], attribute)
