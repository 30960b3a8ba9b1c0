"""Decoding of query strings and HTML forms into text fields. No I/O.

Sources: the URL Standard, section 5.1 (``application/x-www-form-urlencoded``), and RFC 7578
(``multipart/form-data``). Every function takes linear time, and raises ValueError with a reason
that quotes nothing from the input.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

Fields = dict[str, list[str]]
"""The values of each field, in their original order."""


class ParsedForm(NamedTuple):
    text_fields: Fields
    has_files: bool = False


FIELDS_MAX: Final = 10_000
"""Maximum fields of a form or query: ten times the default of PHP and Django, about 20 ms."""

_PARAMETER: Final = re.compile(rb';[ \t]*+([\w*-]++)=(?:"((?:[^"\\]|\\.)*+)"|([^;\s]*+))')
_DISPOSITION: Final = re.compile(rb"\r\ncontent-disposition:([^\r]*)", re.IGNORECASE)
_PART_TYPE: Final = re.compile(rb"\r\ncontent-type:([^\r]*)", re.IGNORECASE)
# An allowlist, because Python also has codecs that are not character sets, some of them quadratic.
_CHARSET: Final = re.compile(
    rb"utf-?(?:16|32)(?:-?[bl]e)?|iso-?8859-\d\d?|latin-?1|(?:windows-|cp)125\d|koi8-[ru]"
    rb"|shift[_-]jis|euc-(?:jp|kr)|iso-2022-jp|gb(?:k|2312|18030)|big5"
)


def header_parameters(value: bytes) -> dict[bytes, bytes]:
    """Return the parameters of a Content-Type or Content-Disposition, by lowercase name."""
    if b";" not in value:
        return {}
    return {
        name.lower(): quoted.replace(b'\\"', b'"') or bare
        for name, quoted, bare in _PARAMETER.findall(value)
    }


def decode_text(data: bytes, charset: bytes = b"") -> str:
    """Decode text in `charset`, or else as UTF-8, or else as Windows-1252 like a legacy form."""
    if charset and _CHARSET.fullmatch(charset.lower()):
        try:
            return data.decode(charset.decode().lower())
        except (LookupError, UnicodeDecodeError):
            pass
    try:
        return data.decode()
    except UnicodeDecodeError:
        try:
            return data.decode("cp1252")
        except UnicodeDecodeError:
            return data.decode("latin-1")


def percent_decode(data: bytes, charset: bytes = b"") -> str:
    """Decode one name or value of a query string or URL-encoded form."""
    data = data.replace(b"+", b" ")
    return decode_text(unquote_to_bytes(data) if b"%" in data else data, charset)


def parse_urlencoded(data: bytes, charset: bytes = b"") -> Fields:
    _check_field_count(data)
    fields: Fields = {}
    for pair in filter(None, data.split(b"&")):
        name, _, value = pair.partition(b"=")
        fields.setdefault(percent_decode(name, charset), []).append(percent_decode(value, charset))
    return fields


def find_urlencoded_values(data: bytes, name: str, charset: bytes = b"") -> list[str]:
    """Return the values of one field with an ASCII `name`, without decoding the others."""
    _check_field_count(data)
    return [percent_decode(value, charset) for value in _field_regex(name).findall(b"&" + data)]


def _check_field_count(data: bytes) -> None:
    if len(data) >= FIELDS_MAX and data.count(b"&") >= FIELDS_MAX:
        raise ValueError(f"it has more than {FIELDS_MAX:,} fields")


@lru_cache(maxsize=4_096)  # Names come from the configuration.
def _field_regex(name: str) -> re.Pattern[bytes]:
    """Return a regex that finds field `name`, even if percent-encoded, and captures its value."""
    literals = {" ": "[ +]", "%": "%(?![0-9A-Fa-f]{2})", "+": "(?!)", "&": "(?!)", "=": "(?!)"}
    parts = (f"(?:{literals.get(each) or re.escape(each)}|(?i:%{ord(each):02x}))" for each in name)
    return re.compile(f"&{''.join(parts)}(?:=([^&]*)|(?![^&]))".encode())


def parse_multipart(data: bytes, content_type: bytes) -> ParsedForm:
    parameters = header_parameters(content_type)
    if not parameters.get(b"boundary"):
        raise ValueError("its Content-Type has no boundary")
    _, *parts = (b"\r\n" + data).split(b"\r\n--" + parameters[b"boundary"], FIELDS_MAX + 1)
    if not parts or not parts.pop().startswith(b"--"):
        raise ValueError(f"it is truncated or has more than {FIELDS_MAX:,} fields")
    fields: Fields = {}
    has_files = False
    for part in parts:
        head, separator, content = part.partition(b"\r\n\r\n")
        disposition = _DISPOSITION.search(head)
        names = header_parameters(disposition[1]) if disposition else {}
        if b"name" not in names or not (separator or head.endswith(b"\r\n")):
            raise ValueError("a part has no name or no end of headers")
        if b"filename" in names or b"filename*" in names:
            # Browsers send an empty part for a file input that was left blank.
            has_files = has_files or bool(content or names.get(b"filename"))
            continue
        part_type = _PART_TYPE.search(head)
        type_parameters = header_parameters(part_type[1]) if part_type else parameters
        charset = type_parameters.get(b"charset", b"")
        fields.setdefault(decode_text(names[b"name"]), []).append(decode_text(content, charset))
    return ParsedForm(fields, has_files)
