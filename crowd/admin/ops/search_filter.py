"""Search criteria and matching for `crowd find`. No I/O.

``crowd.model.body_search`` supplies the encodings in which a text may appear. Most of a log does
not match, so `MessageMatcher.may_match` first scans the raw bytes at about 300 MB/s, which is
over ten times as fast as decoding each message. It needs an ASCII letter or digit in the text.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

import msgspec

from crowd.model.body_search import (
    BodySearch,
    escaped_variants_of_text,
    searchable_content,
)
from crowd.model.content_encoding import DECODED_BYTES_MAX, TooLargeError, coding_of, decompress
from crowd.model.header_classes import IDEMPOTENCY_KEY
from crowd.model.key_scope import parse_idempotency_key
from crowd.model.message import INTERNAL_HEADER_NAMES, decode_message
from crowd.model.struct import INTEGER_MAX
from crowd.model.tombstone import is_tombstone

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.model.message import Message

type State = Literal[
    "waiting", "delivered", "rejected", "dead", "parked", "replay", "filtered", "unconfirmed"
]
"""A message's delivery state. ``waiting`` (pending) includes ``parked`` and ``replay``, and
``delivered`` includes ``unconfirmed``.
"""

EXCERPT_BYTES: Final = 160
_EXCERPT_LEAD_BYTES: Final = 40
"""Bytes of context before the match in an excerpt."""

TARGET_MAX: Final = 200
"""Maximum characters of the request target in a one-line summary."""


def matches_state_filter(dead_letter_state: str, state_filter: State | None) -> bool:
    """Return whether a dead letter passes a ``--state`` filter; None passes all.

    ``waiting`` matches those that are still retried (parked) or queued for redelivery (replay).
    """
    general = {"dead": "dead", "unconfirmed": "delivered"}.get(dead_letter_state, "waiting")
    return state_filter in {None, dead_letter_state, general}


class UndecodableBodyError(Exception):
    """The search text may be in a part of a message's body that crowd cannot decode."""


class SearchCriteria(msgspec.Struct, frozen=True, array_like=True):
    """Search criteria. A message must match every criterion that is set.

    ``text`` is searched for in the body, and ``path`` in the request target. ``header`` is a header
    name or ``name: text``. ``key`` is the complete Idempotency-Key. The message was accepted at or
    after ``since_us`` and before ``until_us`` (log time, in microseconds since 1970). It is in
    ``state`` for ``consumer``, or for any consumer if that is None. Its position is strictly
    between ``after`` and ``before``, and it was accepted on ``route``. ``newest_first`` reverses
    the order of the results. ``text`` is also searched for in each of ``default_charsets``.
    """

    text: str = ""
    header: str = ""
    path: str = ""
    key: str = ""
    since_us: int = 0
    until_us: int = INTEGER_MAX
    state: State | None = None
    consumer: str | None = None
    after: int = 0
    before: int = INTEGER_MAX
    route: str = ""
    newest_first: bool = False
    default_charsets: tuple[str, ...] = ()


class MessageSummary(msgspec.Struct, frozen=True, array_like=True):
    method: str
    target: str
    body_bytes: int
    excerpt: str
    received_us: int


class MessageMatcher:
    """Matcher that tests a stored message's body, headers, path and idempotency key."""

    def __init__(self, criteria: SearchCriteria) -> None:
        name, _, value = criteria.header.partition(":")
        self._header_name = name.strip().lower().encode("latin-1", "replace")
        self._header_text = escaped_variants_of_text(value.strip()) if value.strip() else ()
        self._text = escaped_variants_of_text(criteria.text) if criteria.text else ()
        self._path = escaped_variants_of_text(criteria.path) if criteria.path else ()
        self._key = criteria.key.encode("utf-8")
        self._required_spellings: list[tuple[bytes, ...]] = [
            each
            for each in ((self._header_name,) if name else (), self._header_text, self._path)
            if each
        ]
        self._body_search = (
            BodySearch(criteria.text, criteria.default_charsets) if criteria.text else None
        )
        if criteria.key:
            is_plain = not {'"', "\\"} & set(criteria.key)  # these two may be stored escaped
            self._required_spellings.append((IDEMPOTENCY_KEY,))
            self._required_spellings += [(self._key.lower(),)] if is_plain else []

    @property
    def has_content_criteria(self) -> bool:
        """Whether the search filters by body text, header, path or idempotency key."""
        return bool(self._required_spellings or self._text)

    def may_match(self, lowercase_data: bytes, start: int, end: int) -> bool:
        """Prefilter lowercased log bytes: return False if no message in ``[start:end]`` can match."""
        find = lowercase_data.find
        return all(
            any(find(one, start, end) >= 0 for one in each) for each in self._required_spellings
        ) and (self._body_search is None or self._body_search.may_match(lowercase_data, start, end))

    def match(self, stored: bytes) -> MessageSummary | None:
        """Return the summary of an encoded message, or None if it does not match.

        Raises MalformedMessageError, or UndecodableBodyError if it cannot tell.
        """
        if is_tombstone(stored):
            return None
        if self.has_content_criteria:
            lowered = stored.lower()
            if not self.may_match(lowered, 0, len(lowered)):
                return None
        message = decode_message(stored)
        if not self._matches_path_and_headers(message):
            return None
        if self._body_search and not _is_in_decoded_body(self._body_search, message):
            return None
        body = _decoded_body(message)
        # The excerpt starts at the beginning if the text appears only after further decoding.
        offset = _find_first_occurrence(body.lower(), self._text) if self._text else 0
        begin = max(0, offset - _EXCERPT_LEAD_BYTES)
        excerpt = body[begin : begin + EXCERPT_BYTES].decode("utf-8", "replace")
        return MessageSummary(
            message.method.decode("latin-1"),
            message.target[:TARGET_MAX].decode("latin-1"),
            len(message.body),
            excerpt.strip("\ufffd"),  # drop characters split by the slice
            message.received_us,
        )

    def _matches_path_and_headers(self, message: Message) -> bool:
        if self._path and _find_first_occurrence(message.target.lower(), self._path) < 0:
            return False
        if (
            self._key
            and parse_idempotency_key(list(_header_values(message, IDEMPOTENCY_KEY))) != self._key
        ):
            return False
        if not self._header_name:
            return True
        values = _header_values(message, self._header_name)
        return any(
            not self._header_text or _find_first_occurrence(value.lower(), self._header_text) >= 0
            for value in values
        )


def _is_in_decoded_body(search: BodySearch, message: Message) -> bool:
    steps = search.search_message(message)
    try:
        while True:
            next(steps)
    except StopIteration as end:
        if end.value is None:
            raise UndecodableBodyError from None
        return bool(end.value)


def _find_first_occurrence(lowercase_data: bytes, spellings: Iterable[bytes]) -> int:
    """Return the offset where any encoding of the search text first occurs, or -1."""
    return min((at for one in spellings if (at := lowercase_data.find(one)) >= 0), default=-1)


def _header_values(message: Message, name: bytes) -> Iterable[bytes]:
    return (v for n, v in message.headers if n.lower() == name and n not in INTERNAL_HEADER_NAMES)


def _decoded_body(message: Message) -> bytes:
    """Return the decompressed body, or the raw body if it cannot be decompressed."""
    body = searchable_content(message)
    try:
        return decompress(body, coding_of(message.headers), DECODED_BYTES_MAX)
    except TooLargeError, ValueError:
        return body
