"""Evaluation of selectors on a request or stored message. No I/O.

A `MessageView` decompresses and parses a body only when a selector needs it, at most once, and
within a work budget. A value that does not exist is *absent*. A body that is corrupt, too large or
of another format is *unreadable*, which raises `UnreadableBodyError`. An empty body has no values.
A value with bytes that are invalid in its character set, or with half of a surrogate pair, is
unreadable; the other values are not. So is a form field that is an uploaded file.

``crowd.model.json_document`` evaluates JSON pointers.
"""

from __future__ import annotations

import re
from contextlib import suppress
from json import detect_encoding
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.model import content_encoding, form_data
from crowd.model.charset import (
    UTF8,
    decode_header_value,
    decode_mixed_text,
    decode_text,
    find_codec,
    is_plain_ascii,
    is_utf8,
)
from crowd.model.content_encoding import DECODED_BYTES_MAX
from crowd.model.decode_cache import MEMBER_BYTES, CacheNamespace, DecodeCache
from crowd.model.form_data import Fields, ParsedForm, header_parameters
from crowd.model.json_document import JsonDocument, SelectedTexts
from crowd.model.json_source import (
    UNCOUNTED_BYTES_MAX,
    decode_json_source,
    json_pointer_steps,
    json_to_text,
)
from crowd.model.message import Message, producer_name
from crowd.model.request_path import decode_path
from crowd.model.route_pattern import parse_route_pattern
from crowd.model.selector import ANY_ITEM, JSON_SOURCES, MessageFieldSelector, UnreadableBodyError
from crowd.model.work_budget import WorkLimitError, work_limit_for

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

_FORM_SEARCH_BYTES_MAX: Final = 16 << 10
"""A larger form is parsed once, instead of being searched for each selector."""

_CHEAP_BYTES_MAX: Final = 16 << 10
"""No selector takes more than a few milliseconds on an uncompressed body of this size."""

_FIELD_NAME_BYTE_WORK: Final = 150

WRAPPER_START: Final = b'{"crowd_base64":"'
"""Begins the object in which a batch carries a body that is not plain JSON, such as a compressed one."""

_WRAPPER_KEYS: Final = frozenset({"crowd_base64", "content_type", "content_encoding"})
_WRAPPED: Final = 'a batch wrapped the body as crowd_base64; give its sender transform = "json"'

_WORD: Final = re.compile(r"[\w-]+")
_AUTHORITY: Final = re.compile(rb"[^/?]*://[^/?]*")
_URLENCODED: Final = b"application/x-www-form-urlencoded"
_UTF8_BOM: Final = b"\xef\xbb\xbf"
_NOT_A_FORM: Final = re.compile(
    rb"""(?:\xef\xbb\xbf)?\s*+(?: [<{] | \[\s*+[\[{"]    # XML or JSON
                               | --[^\n]{0,200}+\n(?i:content-) )  # multipart
    | \xff\xfe | \xfe\xff | x[\x01\x9c\xda]              # UTF-16 or deflate
    | [^=\0-\x08\x1f]{0,64}+[\0-\x08\x1f]                # gzip, or other binary data
    """,
    re.VERBOSE,
)
"""The start of a body that is not a URL-encoded form: no encoder leaves these bytes unescaped."""


class MessageView:
    """Lazy reader of header, query, path, form and JSON values from one request or message.

    `route` is the path pattern of its route, which ``path:NAME`` needs, or a function that finds it
    given the decoded path and NAME. `producer` is the name of the authenticated producer, if any.
    `bytes_max` limits the size of a decompressed body. `work_limit` replaces the usual budget.
    `default_charset` is that of a body or query that names none and is not valid UTF-8.

    A view that is used more than once needs ``cache.start_evaluation()`` before each use.
    """

    __slots__ = (
        "_bytes_max", "_raw_body", "cache", "default_charset", "headers", "producer", "route", "target",
    )  # fmt: skip

    _decode_text = staticmethod(decode_text)

    def __init__(
        self, target: bytes, headers: Sequence[tuple[bytes, bytes]], body: bytes,
        route: str | Callable[[str, str], str] = "", producer: str = "",
        bytes_max: int = DECODED_BYTES_MAX, work_limit: int | None = None,
        default_charset: str | None = None,
    ) -> None:  # fmt: skip
        self.target = target
        self.headers = headers
        self.route = route
        self.producer = producer
        self.default_charset = default_charset
        self._raw_body = body
        self._bytes_max = bytes_max
        self.cache = DecodeCache(work_limit_for(len(body)) if work_limit is None else work_limit)

    @classmethod
    def from_message(cls, message: Message, route: str = "") -> MessageView:
        if type(message) is MessageWithParseCache:
            return message.view
        return cls(message.target, message.headers, message.body, route, producer_name(message))

    def with_default_charset(self, default_charset: str | None) -> MessageView:
        """Return a view of the same request. It shares the cache only if the charset is the same."""
        if default_charset == self.default_charset:
            return self
        return MessageView(
            self.target, self.headers, self._raw_body, self.route, self.producer, self._bytes_max,
            self.cache.budget.limit, default_charset,
        )  # fmt: skip

    def for_consumer(self, default_charset: str | None, work_limit_us: int | None) -> MessageView:
        """Return a new view of the same request, with a consumer's options."""
        return MessageView(
            self.target, self.headers, self._raw_body, self.route, self.producer, self._bytes_max,
            work_limit_for(len(self._raw_body), work_limit_us), default_charset,
        )  # fmt: skip

    def as_mixed_text(self, selector: MessageFieldSelector) -> MessageView | None:
        """Return a view that uses `decode_mixed_text`, within the current evaluation's budget.

        The result is None if that cannot affect `selector`. Raises UnreadableBodyError.
        """
        if not self._uses_legacy_charset(selector):
            return None
        view = _MixedTextView(
            self.target, self.headers, self._raw_body, bytes_max=self._bytes_max,
            default_charset=self.default_charset,
        )  # fmt: skip
        view.cache = CacheNamespace(self.cache, "mixed ")
        return view

    def _uses_legacy_charset(self, selector: MessageFieldSelector) -> bool:
        if selector.source == "query":
            return not self.cache.get("query", self._parse_query).is_utf8
        if not selector.reads_body:
            return False
        if self.is_form:
            # JSON can be mislabelled as a form, which then cannot be parsed.
            try:
                return not self._form().is_utf8
            except WorkLimitError:
                raise
            except UnreadableBodyError:
                pass
        body = self.body()
        return self.transcoded_body() is not body and detect_encoding(body) == "utf-8"

    @property
    def may_be_expensive(self) -> bool:
        return len(self._raw_body) > _CHEAP_BYTES_MAX or bool(
            content_encoding.coding_of(self.headers)
        )

    def select_text(self, selector: MessageFieldSelector) -> str | None:
        """Return the value that `selector` names as text, or None if it is absent or JSON's null.

        A JSON string loses its quotes; other JSON values are returned as written. Repeated headers
        are joined with commas (RFC 9110, 5.2). Of a repeated field, the first value is returned.
        The items of a ``*`` step must all have the same value.
        """
        if selector.source in JSON_SOURCES:
            return json_to_text(self._document(selector).select_single(_pointer(selector)))
        values = self.select_values_as_text(selector)
        if selector.source == "header" and values:
            return ", ".join(values)
        return values[0] if values else None

    def select_values_as_text(self, selector: MessageFieldSelector) -> Sequence[str]:
        """Return all values that `selector` names: array items, or repeated headers or fields."""
        source, name = selector.source, selector.name
        if source in JSON_SOURCES:
            texts, error, _ = self.select_readable_items(selector)
            if error:
                raise UnreadableBodyError(error)
            return texts
        if source == "header":
            return self._header_texts(name)
        if source == "query":
            return _field_values(self.cache.get("query", self._parse_query), name, "query")
        if source == "form":
            return self._form_values(name)
        if source == "path":
            value = self._path_variable(name)
            return () if value is None else (value,)
        return (self.producer,) if self.producer else ()

    def select_readable_items(self, selector: MessageFieldSelector) -> SelectedTexts:
        """Return the JSON values that can be read, even if others cannot.

        Raises UnreadableBodyError if none can, because of the body or the way to the first ``*``.
        """
        return self._document(selector).select_texts(_pointer(selector))

    def select_in_arrays(self, selector: MessageFieldSelector) -> SelectedTexts:
        """Return the JSON values that `selector` would give if each array item were a message."""
        return self._document(selector).select_in_arrays(_pointer(selector))

    def select_json(self, selector: MessageFieldSelector, *, single: bool = False) -> bytes | None:
        """Return the selected value as JSON, or None if absent. Non-JSON sources give strings.

        A ``*`` step gives an array, with null for each item that lacks the value. With `single`, it
        gives the value that all items must have in common.
        """
        if selector.source in JSON_SOURCES:
            document, pointer = self._document(selector), _pointer(selector)
            raw = document.select_single(pointer) if single else document.select_source(pointer)
            return None if raw is None else decode_json_source(raw).encode()
        text = self.select_text(selector)
        return None if text is None else msgspec.json.encode(text)

    def may_have_value(self, selector: MessageFieldSelector) -> bool:
        """Return whether a selector that cannot be applied could concern this message after all.

        It cannot if the whole body is readable, as JSON or as a form, and one of the selector's keys
        is nowhere in it. For ``json:/data/test``, that rules out ``[{"data": 1}]`` and ``a=1``, but
        not ``[{"data": {"test": 1}}]``, ``data[test]=1`` or XML.
        """
        if not selector.reads_body:
            return True
        try:
            if selector.source == "form-json" and self.is_form:
                return self._document(selector).has_all_keys(_keys_of(selector))
            return self._whole_body_as_json().has_all_keys(_keys_of(selector))
        except UnreadableBodyError:
            return True

    def _whole_body_as_json(self) -> JsonDocument:
        if not self.is_form:
            if (body := self.transcoded_body()).startswith(WRAPPER_START):
                raise UnreadableBodyError(_WRAPPED)
            return JsonDocument(body, "", self.cache)
        if self.form_has_files():
            raise UnreadableBodyError("the form has an uploaded file")
        source = self.cache.get("form as JSON", self._encode_form, self.form_fields())
        return JsonDocument(source, "?", self.cache)

    def _encode_form(self, fields: Fields) -> bytes:
        """Return a form as JSON that also has each word of its field names as a key."""
        # Any data can be labelled as a form, and is then one long name.
        if not any(value.strip("=") for values in fields.values() for value in values):
            raise UnreadableBodyError("the form has no values")
        self.cache.budget.charge(_FIELD_NAME_BYTE_WORK * sum(map(len, fields)))
        source = msgspec.json.encode([fields, dict.fromkeys(_WORD.findall(" ".join(fields)))])
        self.cache.budget.charge(4 * len(source))
        self.cache.add_size(len(source))
        return source

    @property
    def path(self) -> bytes:
        """The request's path, not percent-decoded."""
        target = self.target if self.target[:1] == b"/" else _AUTHORITY.sub(b"", self.target, 1)
        return target.partition(b"?")[0]

    def header_values(self, lowercase_name: bytes) -> list[bytes]:
        size, values = len(lowercase_name), []
        for name, value in self.headers:
            if len(name) == size and name.lower() == lowercase_name:
                values.append(value)
        return values

    def body(self) -> bytes:
        """Return the body, decompressed according to its Content-Encoding."""
        coding = content_encoding.coding_of(self.headers)
        if not (coding and self._raw_body):
            return self._raw_body
        return self.cache.get("body", self._decompress_body, coding)

    def utf8_body(self) -> bytes:
        """Return the decompressed body in UTF-8, without a byte order mark."""
        body = self.transcoded_body()
        if not body.isascii():
            self._decode_body(body, UTF8)
        return body

    def transcoded_body(self) -> bytes:
        """Like `utf8_body`, but a body that should already be UTF-8 is not validated."""
        body = self.body()
        if len(body) <= UNCOUNTED_BYTES_MAX and _is_ascii_text(body):
            return body
        return self.cache.get("utf8", self._convert_body_to_utf8, body)

    @property
    def is_form(self) -> bool:
        """Whether the body is a URL-encoded or multipart form. Raises UnreadableBodyError.

        The Content-Type alone does not decide, because clients such as curl use it by default.
        """
        essence = self._content_type().partition(b";")[0].strip().lower()
        if essence == _URLENCODED:
            return self.cache.get("is form", self._looks_like_form, self.body())
        return essence == b"multipart/form-data"

    def form_fields(self) -> Fields:
        """Return the text fields of a form. Uploaded files are omitted: see `form_has_files`."""
        try:
            return self._form().all_fields()
        except ValueError as error:
            raise UnreadableBodyError(f"the form cannot be read: {error}") from None

    def form_has_files(self) -> bool:
        return bool(self._form().file_fields)

    def _form(self) -> ParsedForm:
        body = self.body()
        if not body:
            return ParsedForm({}, {})
        if not self.is_form:
            raise UnreadableBodyError("the body is not a form")
        return self.cache.get("form", self._parse_form, body)

    def _looks_like_form(self, body: bytes) -> bool:
        # The pattern skips any amount of leading white space.
        self.cache.budget.charge(0 if body[:1].isalnum() else 4 * len(body))
        return not _NOT_A_FORM.match(body)

    def _add_fields_to_cache_size(self, fields: Fields, encoded_fields: bytes) -> None:
        self.cache.add_size(len(encoded_fields) + MEMBER_BYTES * sum(map(len, fields.values())))

    def _content_type(self) -> bytes:
        for name, value in self.headers:
            if len(name) == 12 and name.lower() == b"content-type":
                return value
        return b""

    def route_for_variable(self, name: str) -> str:
        """Return the pattern by which ``path:NAME`` is read, or "" if none is known."""
        route = self.route
        return route if isinstance(route, str) else route(decode_path(self.path), name)

    def _path_variable(self, name: str) -> str | None:
        path, route = decode_path(self.path), self.route_for_variable(name)
        variables = parse_route_pattern(route).variables(path) if route else None
        if variables is None:
            raise UnreadableBodyError("no route is known that matches the message's path")
        return variables.get(name)

    def _header_texts(self, name: str) -> Sequence[str]:
        try:
            return [decode_header_value(value) for value in self.header_values(name.encode())]
        except ValueError as error:
            raise UnreadableBodyError(f"the header {error}") from None

    def _form_values(self, name: str) -> Sequence[str]:
        if name.isascii() and self._content_type() == _URLENCODED:  # fast path: no full parsing
            body = self.body()
            if len(body) <= _FORM_SEARCH_BYTES_MAX and not _NOT_A_FORM.match(body):
                with suppress(ValueError):
                    body = body.removeprefix(_UTF8_BOM)
                    values = form_data.find_ascii_values(body, name, self.cache.budget)
                    if values is not None:
                        return values
        return _field_values(self._form(), name, "form")

    def _decompress_body(self, coding: bytes) -> bytes:
        try:
            body = content_encoding.decompress(
                self._raw_body, coding, self._bytes_max, self.cache.budget
            )
        except content_encoding.UnsupportedCodingError:
            reason = "the body's Content-Encoding is not gzip or deflate"
        except content_encoding.TooLargeError:
            reason = f"the body exceeds {self._bytes_max:,} bytes when decompressed"
        except ValueError as error:
            reason = f"the body cannot be decompressed: {error}"
        else:
            self.cache.add_size(len(body))
            return body
        raise UnreadableBodyError(reason)

    def _convert_body_to_utf8(self, body: bytes) -> bytes:
        if _is_ascii_text(body):
            return body
        self.cache.budget.charge(len(body))
        is_json = body[:64].lstrip()[:1] in {b"{", b"["} and b"\0" not in body[:2]
        if is_json and not body.isascii():  # ASCII gets here only with ISO-2022-JP's escapes
            with suppress(UnicodeDecodeError):
                body.decode()
                return body  # JSON in UTF-8, whatever charset is declared (RFC 8259, 11)
        self.cache.add_size(len(body))
        encoding = detect_encoding(body)
        if encoding == "utf-8-sig":
            return body.removeprefix(_UTF8_BOM)
        if encoding == "utf-8":  # no byte order mark or zero bytes, so the label decides
            label = header_parameters(self._content_type()).get(b"charset", b"")
            if not label and self.default_charset and not is_utf8(body):
                label = self.default_charset.encode()
            codec = find_codec(label)
            return body if codec == UTF8 else self._decode_body(body, codec).encode()
        self.cache.budget.charge(2 * len(body))
        try:
            return body.decode(encoding).encode()
        except UnicodeError:
            raise UnreadableBodyError(f"the body is not valid {encoding}") from None

    def _parse_query(self) -> ParsedForm:
        query = self.target.partition(b"?")[2]
        try:
            form = form_data.parse_urlencoded(
                query, default_charset=self.default_charset, decode=self._decode_text
            )
        except ValueError as error:
            raise UnreadableBodyError(f"the query cannot be read: {error}") from None
        self._add_fields_to_cache_size(form.text_fields, query)
        return form

    def _parse_form(self, body: bytes) -> ParsedForm:
        content_type, budget = self._content_type(), self.cache.budget
        try:
            if content_type[:1] in b"mM":
                form = form_data.parse_multipart(
                    body, content_type, budget, self.default_charset, self._decode_text
                )
            else:
                charset = header_parameters(content_type).get(b"charset", b"")
                form = form_data.parse_urlencoded(
                    body.removeprefix(_UTF8_BOM),
                    charset,
                    budget,
                    self.default_charset,
                    self._decode_text,
                )
        except ValueError as error:
            raise UnreadableBodyError(f"the form cannot be read: {error}") from None
        self._add_fields_to_cache_size(form.text_fields, body)
        return form

    def _decode_body(self, body: bytes, codec: str | None) -> str:
        try:
            return self._decode_text(body, codec, self.cache.budget)
        except ValueError as error:
            raise UnreadableBodyError(f"the body {error}") from None

    def _document(self, selector: MessageFieldSelector) -> JsonDocument:
        """Return the JSON that a selector's pointer applies to: the body, or a form field."""
        if selector.source == "json":
            body = self.transcoded_body()
            if body.startswith(WRAPPER_START) and _reads_wrapped_body(selector):
                raise UnreadableBodyError(_WRAPPED)
            return JsonDocument(body, "", self.cache)
        name = selector.name.partition("/")[0]
        values = self._form_values(name)
        if len(values) > 1:
            raise UnreadableBodyError("the form field is repeated")
        source = self.cache.get(f"field {name}", self._encode_field, values[0]) if values else b""
        try:
            document = JsonDocument(source, f"#{name}", self.cache)
            if source:
                document.validate()
        except WorkLimitError:
            raise
        except UnreadableBodyError:
            raise UnreadableBodyError("the form field cannot be read as JSON") from None
        return document

    def _encode_field(self, text: str) -> bytes:
        self.cache.budget.charge(len(text))
        return text.strip().encode()


class _MixedTextView(MessageView):
    __slots__ = ()

    _decode_text = staticmethod(decode_mixed_text)


class MessageWithParseCache(Message, frozen=True, gc=False):
    """A message with a cache (``view``) of the values parsed from the request as it was received.

    A modified copy shares the cache, so selectors still see the original request. ``work_spent``
    is the part of the view's budget that an attempt has used before the message is encoded.
    """

    view: MessageView
    work_spent: int = 0


def work_left_for(message: Message) -> int:
    """Return the budget for encoding a message for its destination."""
    if type(message) is MessageWithParseCache:
        return message.view.cache.budget.limit - message.work_spent
    return work_limit_for(len(message.body))


def with_work_spent(message: Message, work: int) -> Message:
    assert type(message) is MessageWithParseCache
    return msgspec.structs.replace(message, work_spent=work)


def _pointer(selector: MessageFieldSelector) -> str:
    """Return a selector's pointer, rooted at "" for the body and at "#NAME" for a form field."""
    return selector.name if selector.source == "json" else f"#{selector.name}"


def _reads_wrapped_body(selector: MessageFieldSelector) -> bool:
    return any(each not in _WRAPPER_KEYS for each in _keys_of(selector)[:1])


def _keys_of(selector: MessageFieldSelector) -> list[str]:
    """Return the object keys that JSON must have to hold the value that a selector means."""
    if selector.source == "form":
        # A name such as ``user[role]`` may be one key or several.
        return [selector.name] if _WORD.fullmatch(selector.name) else []
    steps = json_pointer_steps(_pointer(selector))
    return [e.object_key for e in steps if e.array_index is None and e.object_key != ANY_ITEM]


def _is_ascii_text(body: bytes) -> bool:
    return is_plain_ascii(body) and b"\0" not in body[:2]  # UTF-16 and UTF-32 have zero bytes


def _field_values(form: ParsedForm, name: str, source: str) -> Sequence[str]:
    try:
        return form.values_of(name)
    except ValueError as error:
        raise UnreadableBodyError(f"the {source} cannot be read: {error}") from None
