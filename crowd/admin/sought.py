"""What an operator looks for among stored messages, and whether one of them is that. Pure.

Decides what counts as found. Leaves how a text may be spelt to ``crowd/model/body_text``, where messages are read to
``crowd/admin/searcher``, and what became of them to the ledger.

Most of a log is not what is looked for, so it is passed over in large pieces (`Sought.may_be_in`): a gigabyte a second,
where decoding each message would take a hundred times as long.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, TypeAlias

import msgspec

from crowd.model.blank import is_blank
from crowd.model.body_text import CODED, DECODED_BYTES_MAX, spellings
from crowd.model.coding import WINDOWS, TooLargeError, decode
from crowd.model.message import MARKS, decode_message
from crowd.model.value import INTEGER_MAX
from crowd.producers.idempotency import read_key

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.model.message import Message

State: TypeAlias = Literal["waiting", "delivered", "rejected", "dead", "parked", "replay"]
"""``parked`` and ``replay`` select those waiting messages that are letters in that state."""

EXCERPT_BYTES: Final = 160
_AHEAD_BYTES: Final = 40
"""How much of an excerpt stands before what was found."""

TARGET_SHOWN: Final = 200
"""Characters of a target that a line has room for; the whole message has all."""

_KEY: Final = b"idempotency-key"


class Wanted(msgspec.Struct, frozen=True, array_like=True):
    """Which messages are meant: those for which all that is given is true.

    ``text`` is in the body, ``path`` in the target. ``header`` is a field's name, or ``name: text``. ``key`` is
    the whole Idempotency-Key. Accepted at or after ``since_us`` and before ``until_us``, in microseconds since
    1970 of the log's time. In ``state`` for ``consumer``, or for any where none is named. Behind position ``after``,
    and below position ``before``.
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


class Found(msgspec.Struct, frozen=True, array_like=True):
    """What is shown of a message in one line."""

    method: str
    target: str
    body_bytes: int
    excerpt: str
    received_us: int


class Sought:
    """Tells whether a message is what is `wanted`, by its content alone."""

    def __init__(self, wanted: Wanted) -> None:
        name, _, value = wanted.header.partition(":")
        self._name = name.strip().lower().encode("latin-1", "replace")
        self._value = spellings(value.strip()) if value.strip() else ()
        self._text = spellings(wanted.text) if wanted.text else ()
        self._path = spellings(wanted.path) if wanted.path else ()
        self._key = wanted.key.encode("utf-8")
        self._needed: list[tuple[bytes, ...]] = [
            each for each in ((self._name,) if name else (), self._value, self._path) if each
        ]
        if self._text:
            self._needed.append((*self._text, CODED))
        if wanted.key:
            is_plain = not {'"', "\\"} & set(wanted.key)  # others may stand there with backslashes
            self._needed.append((_KEY,))
            self._needed += [(self._key.lower(),)] if is_plain else []

    @property
    def is_picky(self) -> bool:
        """Whether the content matters at all."""
        return bool(self._needed)

    def may_be_in(self, lowered: bytes, start: int, end: int) -> bool:
        """Return whether stored messages within start-end may be meant; `lowered` is in lower case."""
        find = lowered.find
        return all(any(find(one, start, end) >= 0 for one in each) for each in self._needed)

    def look(self, stored: bytes) -> Found | None:
        """Return what is shown of a stored message, None if it is not meant.

        Raises MalformedMessageError if it is none.
        """
        if is_blank(stored):
            return None
        if self._needed:
            lowered = stored.lower()
            if not self.may_be_in(lowered, 0, len(lowered)):
                return None
        message = decode_message(stored)
        if not self._fits_head(message):
            return None
        body = _plain_body(message)
        place = 0
        if self._text:
            place = _first(body.lower(), self._text)
            if place < 0:
                return None
        begin = max(0, place - _AHEAD_BYTES)
        excerpt = body[begin : begin + EXCERPT_BYTES].decode("utf-8", "replace")
        return Found(
            message.method.decode("latin-1"),
            message.target[:TARGET_SHOWN].decode("latin-1"),
            len(message.body),
            excerpt.strip("\ufffd"),  # characters that were cut through
            message.received_us,
        )

    def _fits_head(self, message: Message) -> bool:
        if self._path and _first(message.target.lower(), self._path) < 0:
            return False
        if self._key and read_key(list(_values(message, _KEY))) != self._key:
            return False
        if not self._name:
            return True
        values = _values(message, self._name)
        return any(not self._value or _first(value.lower(), self._value) >= 0 for value in values)


def _first(lowered: bytes, spelt: Iterable[bytes]) -> int:
    """Return where the first of these stands, -1 if none does."""
    return min((at for one in spelt if (at := lowered.find(one)) >= 0), default=-1)


def _values(message: Message, name: bytes) -> Iterable[bytes]:
    return (v for n, v in message.headers if n.lower() == name and n not in MARKS)


def _plain_body(message: Message) -> bytes:
    """Return a body without its coding, or as it came where that cannot be."""
    for coding in _values(message, CODED):
        if coding.lower() in WINDOWS:
            try:
                return decode(message.body, coding.lower(), DECODED_BYTES_MAX)
            except (TooLargeError, ValueError):
                break
    return message.body
