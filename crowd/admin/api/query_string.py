"""Strict parsing of admin query strings: repeated and unknown keys are rejected. No I/O."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.admin.api.routing import quote_untrusted_input
from crowd.model.message import parse_message_id
from crowd.model.struct import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class QueryParams:
    """Strict reader of query parameters. After the last read, call `reject_unknown_keys`."""

    def __init__(self, values: dict[bytes, list[bytes]]) -> None:
        self._values = dict(values)
        self._read_keys: list[str] = []

    def get_text(self, key: str) -> str | None:
        """Return a parameter, or None if it is absent; raise ValueError if it is repeated."""
        self._read_keys.append(key)
        values = self._values.pop(key.encode("ascii"), [])
        if len(values) > 1:
            raise ValueError(f"{key}: the parameter is given {len(values)} times; expected it once")
        return values[0].decode("utf-8", "replace") if values else None

    def get_choice(self, key: str, choices: tuple[str, ...]) -> Any:
        """Return a parameter that must be in `choices`, or None if it is absent."""
        text = self.get_text(key)
        if text is not None and text not in choices:
            raise ValueError(
                f"{key}: found {quote_untrusted_input(text)}; expected one of {', '.join(choices)}"
            )
        return text

    def get_int(self, key: str, default: int, minimum: int, maximum: int) -> int:
        """Return an integer parameter between `minimum` and `maximum`, inclusive."""
        text = self.get_text(key)
        if text is None:
            return default
        # Check the length first: int() rejects thousands of digits with an error text of its own.
        is_number = text.isascii() and text.isdecimal() and len(text) <= 19
        if not is_number or not minimum <= int(text) <= maximum:
            raise ValueError(
                f"{key}: found {quote_untrusted_input(text)}; expected an integer from {minimum:,} to {maximum:,}"
            )
        return int(text)

    def reject_unknown_keys(self) -> None:
        """Raise ValueError if the request has a parameter that no `get_*` call has read."""
        for key in self._values:
            known = ", ".join(self._read_keys)
            raise ValueError(
                f"{quote_untrusted_input(key)}: unknown query parameter; expected one of {known}"
            )


class TimeAndPositionRange(msgspec.Struct, frozen=True):
    """A selection of messages by acceptance time and by position. Both ranges are half-open."""

    since_us: int
    until_us: int
    first: int
    end: int


def parse_since_and_until(
    since: str | None, until: str | None, position_for_message_id: Callable[[str], int | None]
) -> TimeAndPositionRange:
    """Parse the ``since`` and ``until`` parameters, each a time or a message ID.

    `position_for_message_id` returns an ID's position, or None for another cluster's ID.
    Raises ValueError.
    """

    def parse_limit(key: str, text: str | None, default: int) -> tuple[int, int]:
        try:
            parse_message_id(text or "")
        except ValueError:
            return _parse_time_us(key, text, default), default
        position = position_for_message_id(text or "")
        if position is None:
            raise ValueError(f"{key}: the message ID {text} belongs to another cluster")
        return default, position

    since_us, first = parse_limit("since", since, 0)
    until_us, end = parse_limit("until", until, INTEGER_MAX)
    return TimeAndPositionRange(since_us, until_us, first, end)


def _parse_time_us(key: str, text: str | None, default: int) -> int:
    """Parse an ISO 8601 time with a zone into microseconds since 1970. Raises ValueError."""
    if text is None:
        return default
    try:
        # Subtracting from a time without a zone raises TypeError.
        moment_us = (datetime.fromisoformat(text) - _EPOCH) // timedelta(microseconds=1)
    except ValueError, TypeError, OverflowError:
        raise ValueError(
            f"{key}: found {quote_untrusted_input(text)}; expected a time with a time zone, such as "
            "'2026-11-24T12:00:00Z'"
        ) from None
    return max(0, moment_us)
