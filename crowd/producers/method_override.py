"""Search for the methods that a request names in a header, its query or its body. No I/O.

Rack, Symfony, Laravel, Spring and Express can treat a POST as the method in its ``_method`` field.
Their parsers disagree, so the search accepts every spelling that one of them does.

Invariant: a method is reported no later than with the chunk that completes its name. An upload can
therefore be forwarded while it is searched, and no prefix that the API gets has an unchecked method.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from crowd.config.route_methods import USUAL_METHODS
from crowd.model.content_encoding import DECODED_BYTES_MAX, TooLargeError, coding_of, decompress
from crowd.model.form_data import header_parameters, percent_decode
from crowd.model.header_classes import normalize_name
from crowd.model.request_path import BadPathError
from crowd.model.work_budget import WorkBudget, WorkLimitError, work_limit_for

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.http.server.headers import Header

_OVERRIDES_MAX: Final = 4
"""Limits the routing work for one request. Clients name one method."""

_VALUE_BYTES_MAX: Final = 64
"""Enough for any method, even if percent-encoded."""

_OVERLAP_BYTES: Final = 2 * _VALUE_BYTES_MAX
"""Bytes that are searched again with the next chunk: the longest name and value."""

_PART_HEAD_BYTES_MAX: Final = 4096
"""Below the 5 KiB at which PHP splits a header line."""

_BYTE_WORK: Final = 16
_FIELD_WORK: Final = 5_000
_HEAD_BYTE_WORK: Final = 200


def _escapable(text: bytes, escape: bytes) -> bytes:
    """Return a pattern for `text` in lower-cased input, where any character may be escaped."""
    pairs = zip(text, text.upper(), strict=True)
    return b"".join(b"(?:%c|%b(?:%x|%x))" % (low, escape, low, up) for low, up in pairs)


# PHP reads "." as "_", skips leading spaces and ends a name at NUL. Rack and qs strip brackets.
_FORM_NAME: Final = re.compile(
    rb"(?:_|\.|%5f|%2e)" + _escapable(b"method", b"%") + rb"(?=[=\[\]\0]|%00|%5b|%5d)"
)
_FORM_NAME_STARTS: Final = (b"&", b";", b" ", b"+", b"[", b"]", b"%20", b"%5b", b"%5d", b"\xbb\xbf")
_JSON_NAME: Final = re.compile(b'"%b"' % _escapable(b"_method", rb"\\u00"))
_JSON_VALUE: Final = re.compile(rb'\s*+(?::[^",}]*+(?:"[^"]*+)?|\Z)')
# Parsers disagree on the syntax around a part's name, so it counts anywhere in the headers.
_PART_NAME: Final = re.compile(rb"(?<![\w-])[_.]method(?![\w.-])")
# Folded lines, RFC 2047 words and RFC 2231 names could each hide a name.
_PART_HEAD: Final = re.compile(rb"(?:\r\n[\w-]++:[^\r\n]*+)*+")
_ENCODED_PART_NAME: Final = re.compile(rb"\bname(?:\*|\s*+=[^;=\r]*+=\?)")
_ENCODED_PART: Final = re.compile(rb"content-transfer-encoding:\s*+(?![78]bit|binary)")
_MULTIPART: Final = re.compile(
    rb"""(?ix) multipart/[\w-]++ (?: ;\ *+ (?:charset|type|start|start-info) = [\w"/+<>@.-]++ )*+
    ;\ *+ boundary=(?: [\w'()+./:=?*-]{1,200}+ | "(?!\ ) [\w'()+./:=?*\ -]{1,200}+ (?<!\ )" )
    (?: ;(?!.*boundary).* )?"""
)
_OTHER_CHARSET: Final = re.compile(
    rb'charset\s*+=[\s"]*+'
    rb"(?!utf-?8|(?:us-)?ascii|iso-?8859|latin|windows-|cp125|shift.jis|euc-|gb|big5|koi8)"
)
_METHOD_NAME: Final = re.compile(rb"[A-Z]++(?:-[A-Z]++)*+")  # Rack ends a value at "--" too
_INCOMPLETE_METHODS: Final = frozenset(
    each[:length].encode() for each in USUAL_METHODS for length in range(len(each))
)
"""A chunk may end within a method's name. The next one reports the complete name."""

_INCOMPLETE_ESCAPE: Final = re.compile(rb"%\w?\Z")
_QUERY_FIELD: Final = re.compile(
    rb"(?i)(?:\A|[&;])[ \[\]]*+[_.]method(?:[\[\]\0][^=&;]*+)?=([^&;]*)"
)


def overrides_in_head(header_values: Iterable[bytes], target: bytes) -> set[bytes]:
    """Return the methods in a request's override headers and query. Raises BadPathError."""
    query = percent_decode(target.partition(b"?")[2])
    return _limited(_method_names([*header_values, *_QUERY_FIELD.findall(query)]))


class BodyOverrideScanner:
    """Finds the ``_method`` fields of one body. Raises BadPathError if the body is unreadable.

    With `is_split`, parts of the body become JSON messages, whatever its Content-Type.
    """

    def __init__(self, headers: Sequence[Header], *, is_split: bool = False) -> None:
        types = [value for name, value in headers if normalize_name(name) == b"content-type"]
        self._type = b"\n".join(types)
        lowered = self._type.lower()
        # Rack reads a body without a type as a form.
        has_type = all(b"/" in each for each in types) and any(
            name.lower() == b"content-type" for name, _ in headers
        )
        self._is_form = not has_type or b"urlencoded" in lowered
        self._is_json = not has_type or is_split or b"json" in lowered
        self._is_multipart = b"multipart/" in lowered
        self.may_have_fields = self._is_form or self._is_json or self._is_multipart
        self._coding = coding_of(headers)
        self._delimiter = b""
        self._overlap, self._undecided_part = b"&", b""
        self._found: set[bytes] = set()

    def scan_body(self, body: bytes) -> set[bytes]:
        """Return the methods in a complete body, which may be compressed."""
        budget = WorkBudget(work_limit_for(len(body)))
        methods = self.scan_chunk(body, budget)  # PHP and Rack ignore Content-Encoding
        if not self._coding:
            return methods
        try:
            body = decompress(body, self._coding, DECODED_BYTES_MAX, budget)
        except ValueError, TooLargeError, WorkLimitError:
            raise _unreadable("it is not valid gzip or deflate, or expands too much") from None
        self._overlap, self._undecided_part = b"&", b""
        return methods | self.scan_chunk(body, budget)

    def scan_chunk(self, chunk: bytes, budget: WorkBudget | None = None) -> set[bytes]:
        """Return the methods that the next chunk of an uncompressed body adds."""
        if _OTHER_CHARSET.search(self._type.lower()):
            raise _unreadable("its charset is not compatible with ASCII")
        budget, values = budget or WorkBudget(), set[bytes]()
        try:
            if self._is_form or self._is_json:
                values.update(self._text_values(chunk, budget))
            if self._is_multipart:
                values.update(self._part_values(chunk, budget))
        except WorkLimitError:
            raise _unreadable("it is too large or has too many fields") from None
        added = _method_names(values) - _INCOMPLETE_METHODS - self._found
        self._found = _limited(self._found | added)
        return added

    def _text_values(self, chunk: bytes, budget: WorkBudget) -> Iterator[bytes]:
        budget.charge(_BYTE_WORK * len(chunk) * (self._is_form + self._is_json))
        text = self._overlap + chunk.lower()
        self._overlap = text[-_OVERLAP_BYTES:]
        for name in _FORM_NAME.finditer(text) if self._is_form else ():
            budget.charge(_FIELD_WORK)
            if text.endswith(_FORM_NAME_STARTS, 0, name.start()):
                value = _plain(text[name.end() : name.end() + _VALUE_BYTES_MAX].partition(b"&")[0])
                yield _plain(percent_decode(_INCOMPLETE_ESCAPE.sub(b"", value)))
        for name in _JSON_NAME.finditer(text) if self._is_json else ():
            budget.charge(_FIELD_WORK)
            if member := _JSON_VALUE.match(text, name.end(), name.end() + _VALUE_BYTES_MAX):
                yield _plain(member[0]).partition(b'"')[2]

    def _part_values(self, chunk: bytes, budget: WorkBudget) -> Iterator[bytes]:
        if not self._delimiter:
            if not _MULTIPART.fullmatch(self._type):
                raise _unreadable("its multipart boundary is missing or ambiguous")
            self._delimiter = b"--" + header_parameters(self._type)[b"boundary"]
        data, delimiter = self._undecided_part + chunk, self._delimiter
        self._undecided_part = data[-len(delimiter) :]
        start = -1
        while (start := data.find(delimiter, start + 1)) >= 0:
            offset = start + len(delimiter)
            part = data[offset : offset + _PART_HEAD_BYTES_MAX + 2 * _VALUE_BYTES_MAX]
            head, separator, content = part.removeprefix(b"--").partition(b"\r\n\r\n")
            budget.charge(_FIELD_WORK + (_HEAD_BYTE_WORK if separator else 2) * len(head))
            lines = head.rstrip()
            if len(head) > _PART_HEAD_BYTES_MAX or lines.count(b"\n") != lines.count(b"\r\n"):
                raise _unreadable("a part's headers are too long or lack CRLF")
            if part.startswith(b"\r\n\r\n"):  # Rack would read the content as headers
                raise _unreadable("a part has no headers")
            if separator:
                if not _is_override_part(head.lower()):
                    continue
                value, separator, _ = content.partition(b"\r\n--")
                yield _plain(value.removesuffix(b"\r\n-"))
            if not separator:
                self._undecided_part = data[start:]
                return


def _is_override_part(head: bytes) -> bool:
    unescaped = percent_decode(head.replace(b"\\", b""))
    if not _PART_HEAD.fullmatch(head) or _ENCODED_PART_NAME.search(unescaped):
        raise _unreadable("a part has folded headers or an encoded name")
    is_override = bool(_PART_NAME.search(unescaped))
    if is_override and (_ENCODED_PART.search(head) or _OTHER_CHARSET.search(head)):
        raise _unreadable("that field is encoded")
    return is_override


def _plain(value: bytes) -> bytes:
    # Some letters outside ASCII have an ASCII letter as their upper case.
    if len(value) >= _VALUE_BYTES_MAX or not value.isascii() or b"\\" in value or b"\0" in value:
        raise _unreadable("that field is not a plain method name")
    return value


def _method_names(values: Iterable[bytes]) -> set[bytes]:
    return set(_METHOD_NAME.findall(b",".join(values).upper()))


def _limited(methods: set[bytes]) -> set[bytes]:
    if len(methods) > _OVERRIDES_MAX:
        raise BadPathError("The request overrides its method several times")
    return methods


def _unreadable(reason: str) -> BadPathError:
    return BadPathError(
        "Another method has other checks on this path, so the body is searched for a _method field, "
        f"but {reason}. Correct the body, or give every method of the path the same checks"
    )
