"""Decoding of query strings and HTML forms into text fields. No I/O.

Sources: the URL Standard, section 5.1 (``application/x-www-form-urlencoded``), and RFC 7578
(``multipart/form-data``). Every function takes linear time, and raises ValueError with a reason
that quotes nothing from the input, or WorkLimitError.

A form's character set is the ``charset`` of its Content-Type, or else the value of its field
``_charset_`` (which browsers fill in) or ``charset`` (which PayPal sends), or else UTF-8. If it
names none and is not valid UTF-8, the caller's `default_charset` applies.
"""

from __future__ import annotations

import re
from binascii import a2b_qp
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.model.charset import (
    UTF8,
    decode_text,
    find_codec,
    is_plain_ascii,
    is_single_byte,
    is_utf8,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from crowd.model.work_budget import WorkBudget

    TextDecoder = Callable[[bytes, str | None, WorkBudget | None], str]

Fields = dict[str, list[str]]
"""The values of each field, in their original order."""


class ParsedForm(NamedTuple):
    """A form's text fields. Those named in ``errors`` could not be decoded, and lack their values.

    ``file_fields`` names the fields with an uploaded file. ``is_utf8`` is false if another
    character set applies to any field.
    """

    text_fields: Fields
    errors: dict[str, str]
    file_fields: frozenset[str] = frozenset()
    is_utf8: bool = True

    def values_of(self, name: str) -> list[str]:
        """Return the values of one field. Raises ValueError only if that field may be undecodable."""
        error = self.errors.get(name) or (not name.isascii() and self.errors.get(_UNKNOWN_NAME))
        if error:
            raise ValueError(error)
        if name in self.file_fields:
            raise ValueError("the field is an uploaded file")
        return self.text_fields.get(name, [])

    def all_fields(self) -> Fields:
        """Return all text fields. Raises ValueError if any is undecodable."""
        if self.errors:
            raise ValueError(next(iter(self.errors.values())))
        return self.text_fields


class _RawField(NamedTuple):
    name: bytes
    value: bytes
    charset: bytes = b""
    is_transfer_encoded: bool = False


FIELDS_MAX: Final = 10_000
"""Maximum fields of a form or query: ten times the default of PHP and Django, about 20 ms."""

_PERCENT_WORK: Final = 70
_LONE_PERCENT_WORK: Final = 130
_EQUALS_WORK: Final = 30
_FIELD_WORK: Final = 2_500
_HEAD_BYTE_WORK: Final = 40
_PARAMETER_WORK: Final = 700

_LONE_PERCENT: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_PARAMETER: Final = re.compile(rb';[ \t]*+([\w*-]++)=(?:"((?:[^"\\]|\\.)*+)"|([^;\s]*+))')
_DISPOSITION: Final = re.compile(rb"\r\ncontent-disposition:([^\r]*)", re.IGNORECASE)
_PART_TYPE: Final = re.compile(rb"\r\ncontent-type:([^\r]*)", re.IGNORECASE)
_TRANSFER_ENCODING: Final = re.compile(
    rb"\r\ncontent-transfer-encoding:[ \t]*+(?![78]bit|binary)", re.IGNORECASE
)
_UNKNOWN_NAME: Final = "\N{REPLACEMENT CHARACTER}"
"""Key in `ParsedForm.errors` for the fields whose name is undecodable."""


def header_parameters(value: bytes) -> dict[bytes, bytes]:
    """Return the parameters of a Content-Type or Content-Disposition, by lowercase name."""
    if b";" not in value:
        return {}
    return {
        name.lower(): quoted.replace(b'\\"', b'"') or bare
        for name, quoted, bare in _PARAMETER.findall(value)
    }


def percent_decode(data: bytes) -> bytes:
    """Return the bytes of one name or value of a query string or URL-encoded form."""
    data = data.replace(b"+", b" ")
    if b"%" not in data:
        return data
    # Quoted-printable has the same escapes with "=" for "%", and its decoder is written in C.
    return a2b_qp(_LONE_PERCENT.sub(b"%25", data).replace(b"=", b"%3D").replace(b"%", b"="))


def parse_urlencoded(
    data: bytes,
    charset: bytes = b"",
    budget: WorkBudget | None = None,
    default_charset: str | None = None,
    decode: TextDecoder = decode_text,
) -> ParsedForm:
    """Decode a form or a query. Only a query is short enough to need no `budget`."""
    _check_field_count(data)
    if budget is not None:
        budget.charge(3 * len(data))
        budget.charge(_FIELD_WORK * data.count(b"&") + _PERCENT_WORK * data.count(b"%"))
        if b"%" in data:
            budget.charge(_EQUALS_WORK * data.count(b"="))
        if _LONE_PERCENT.search(data):
            budget.charge(_LONE_PERCENT_WORK * data.count(b"%"))
    pairs = (pair.partition(b"=") for pair in data.split(b"&") if pair)
    fields = [_RawField(percent_decode(name), percent_decode(value)) for name, _, value in pairs]
    return _decode_fields(fields, charset, budget, default_charset, decode)


def find_ascii_values(data: bytes, name: str, budget: WorkBudget) -> list[str] | None:
    """Return the values of a URL-encoded field with an ASCII `name`, without parsing the others.

    The result is None if a value depends on the form's character set.
    """
    _check_field_count(data)
    budget.charge(10 * len(data))
    texts = []
    for encoded in _field_regex(name).findall(b"&" + data):
        budget.charge(_FIELD_WORK // 2 + _PERCENT_WORK * encoded.count(b"%"))
        value = percent_decode(encoded)
        if not is_plain_ascii(value):
            return None
        texts.append(value.decode())
    return texts


def _decode_fields(
    fields: list[_RawField],
    charset: bytes,
    budget: WorkBudget | None,
    default_charset: str | None,
    decode: TextDecoder,
    *,
    file_fields: Sequence[bytes] = (),
) -> ParsedForm:
    codec = find_codec(charset) if charset else _codec_without_label(fields, default_charset)
    if codec is not None and codec.startswith(("utf_16", "utf_32")):
        codec = UTF8  # a page in UTF-16 submits UTF-8 (Encoding Standard, section 4.3)
    files = frozenset(each.decode(codec or UTF8, "replace") for each in file_fields)
    codecs = {codec, *(find_codec(each.charset) for each in fields if each.charset)}
    form = ParsedForm({}, {}, files, is_utf8=codecs == {UTF8})
    for field in fields:
        name = _UNKNOWN_NAME
        try:
            name = decode(field.name, codec, budget)
            if field.is_transfer_encoded:  # deprecated by RFC 7578, section 4.7
                form.errors[name] = "a field has a Content-Transfer-Encoding"
                continue
            values = form.text_fields.setdefault(name, [])
            own_codec = find_codec(field.charset) if field.charset else codec
            values.append(decode(field.value, own_codec, budget))
        except ValueError as error:
            form.errors[name] = f"a field {error}"
    return form


def _codec_without_label(fields: list[_RawField], default_charset: str | None) -> str | None:
    """Return the codec of a form whose Content-Type names none."""
    labels = {each.name: each.value for each in fields if each.name in {b"_charset_", b"charset"}}
    if label := labels.get(b"_charset_"):
        return find_codec(label)
    # `charset` may be an ordinary field, as in a form that creates a database. Any bytes are valid
    # in a single-byte character set, so only the text itself can show that.
    if (label := labels.get(b"charset")) and (codec := find_codec(label)):
        return UTF8 if is_single_byte(codec) and _are_utf8(fields) else codec
    # One decision for all fields, because a short value in GBK can be valid UTF-8 by chance.
    if default_charset and not _are_utf8(each for each in fields if not each.charset):
        return find_codec(default_charset.encode())
    return UTF8


def _are_utf8(fields: Iterable[_RawField]) -> bool:
    return all(is_utf8(each.name + b"=" + each.value) for each in fields)


def _check_field_count(data: bytes) -> None:
    if len(data) >= FIELDS_MAX and data.count(b"&") >= FIELDS_MAX:
        raise ValueError(f"it has more than {FIELDS_MAX:,} fields")


@lru_cache(maxsize=4_096)  # Names come from the configuration.
def _field_regex(name: str) -> re.Pattern[bytes]:
    """Return a regex that finds field `name`, even if percent-encoded, and captures its value."""
    literals = {" ": "[ +]", "%": "%(?![0-9A-Fa-f]{2})", "+": "(?!)", "&": "(?!)", "=": "(?!)"}
    parts = (f"(?:{literals.get(each) or re.escape(each)}|(?i:%{ord(each):02x}))" for each in name)
    return re.compile(f"&{''.join(parts)}(?:=([^&]*)|(?![^&]))".encode())


def parse_multipart(
    data: bytes,
    content_type: bytes,
    budget: WorkBudget,
    default_charset: str | None = None,
    decode: TextDecoder = decode_text,
) -> ParsedForm:
    budget.charge(2 * len(data))
    parameters = header_parameters(content_type)
    if not parameters.get(b"boundary"):
        raise ValueError("its Content-Type has no boundary")
    _, *parts = (b"\r\n" + data).split(b"\r\n--" + parameters[b"boundary"], FIELDS_MAX + 1)
    if not parts or not parts.pop().startswith(b"--"):
        raise ValueError(f"it is truncated or has more than {FIELDS_MAX:,} fields")
    fields: list[_RawField] = []
    file_fields: list[bytes] = []
    for part in parts:
        head, separator, content = part.partition(b"\r\n\r\n")
        budget.charge(
            _FIELD_WORK + _HEAD_BYTE_WORK * len(head) + _PARAMETER_WORK * head.count(b";")
        )
        disposition = _DISPOSITION.search(head)
        names = header_parameters(disposition[1]) if disposition else {}
        if b"name" not in names or not (separator or head.endswith(b"\r\n")):
            raise ValueError("a part has no name or no end of headers")
        if b"filename" in names or b"filename*" in names:
            # Browsers send an empty part for a file input that was left blank.
            if content or names.get(b"filename"):
                file_fields.append(names[b"name"])
            continue
        part_type = _PART_TYPE.search(head)
        charset = header_parameters(part_type[1]).get(b"charset", b"") if part_type else b""
        is_encoded = bool(_TRANSFER_ENCODING.search(head))
        fields.append(_RawField(names[b"name"], content, charset, is_encoded))
    charset = parameters.get(b"charset", b"")
    return _decode_fields(fields, charset, budget, default_charset, decode, file_fields=file_fields)
