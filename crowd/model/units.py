"""Parsing and formatting of sizes, durations, rates and times, such as ``"5 s"`` and ``"200/s"``.

Invalid text raises ValueError. So does a number without a unit: 30 could mean seconds or
milliseconds. Callers check ranges.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import lru_cache
from typing import Final

SIZE_UNITS: Final = {
    "B": 1,
    "kB": 1_000,
    "KiB": 2**10,
    "MB": 1_000_000,
    "MiB": 2**20,
    "GB": 1_000_000_000,
    "GiB": 2**30,
    "TB": 1_000_000_000_000,
    "TiB": 2**40,
}
"""Bytes per unit, with SI decimal and IEC 80000-13 binary prefixes."""

DURATION_UNITS: Final = {
    "us": 1,
    "ms": 1_000,
    "s": 1_000_000,
    "min": 60_000_000,
    "h": 3_600_000_000,
    "d": 86_400_000_000,
}
"""Microseconds per unit. A day is always 24 hours."""

RATE_UNITS: Final = {"s": 1.0, "min": 60.0, "h": 3_600.0}
"""Seconds per unit."""

_SPELLINGS: Final = {
    "us": ("µs", "μs", "usec", "microsecond", "microseconds"),
    "ms": ("msec", "millisecond", "milliseconds"),
    "s": ("sec", "secs", "second", "seconds"),
    "min": ("m", "mins", "minute", "minutes"),
    "h": ("hr", "hrs", "hour", "hours"),
    "d": ("day", "days"),
    "B": ("byte", "bytes"),
}
"""Case-insensitive aliases of units. ``K`` is excluded because it could mean 1000 or 1024."""

_UNITS: Final = {
    name.lower(): unit
    for unit in (*SIZE_UNITS, *DURATION_UNITS)
    for name in (unit, *_SPELLINGS.get(unit, ()))
}

_AMOUNT = re.compile(r"([0-9][0-9_]{0,17}(?:\.[0-9]{1,9})?)\s?([^\W\d_]+)\Z")
_RATE = re.compile(r"([0-9][0-9_]{0,17}(?:\.[0-9]{1,9})?) ?(?:/|per) ?([A-Za-z]+)\Z")
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def parse_size_bytes(text: str) -> int:
    return _parse_quantity(text, SIZE_UNITS, "size")


def parse_duration_us(text: str) -> int:
    return _parse_quantity(text, DURATION_UNITS, "duration")


def parse_rate_per_s(text: str) -> float:
    """Parse a positive rate into events per second."""
    count, _, unit = normalize_rate_unit(text).partition("/")
    return float(count) / RATE_UNITS[unit.strip()]


def normalize_rate_unit(text: str) -> str:
    """Normalize a rate's unit for storage in the log: "5 per minute" becomes "5/min"."""
    match = _RATE.match(text)
    unit = match and _canonical_unit(match[2])
    if match is None or unit not in RATE_UNITS or not Decimal(match[1]):
        raise ValueError(
            f'invalid rate {text!r}; expected a rate such as "200/s", "30/min" or "10/h"'
        )
    return text if unit == match[2] and "/" in text else f"{match[1]}/{unit}"


def parse_iso_time_us(text: str) -> int:
    """Parse an ISO 8601 time, which must have a time zone, into microseconds since 1970."""
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise ValueError(
            f'invalid time {text!r}; expected a time such as "2026-11-24T12:00:00Z"'
        ) from None
    if moment.tzinfo is None:
        raise ValueError(
            f'invalid time {text!r}; expected a time zone, as in "{moment:%Y-%m-%dT%H:%M:%SZ}"'
        )
    if moment < _EPOCH:
        raise ValueError(f"invalid time {text!r}; expected 1970 or later")
    return (moment - _EPOCH) // timedelta(microseconds=1)


def format_utc_time(unix_time_us: int) -> str:
    """Format microseconds since 1970 as the ISO 8601 UTC time that is stored in the log."""
    moment = _EPOCH + timedelta(microseconds=unix_time_us)
    return f"{moment:%Y-%m-%dT%H:%M:%S.%f}".rstrip("0").rstrip(".") + "Z"


def format_timestamp(unix_time_us: int) -> bytes:
    """Format microseconds since 1970 for consumers: RFC 3339, in UTC, with six decimal places."""
    seconds, micros = divmod(unix_time_us, 1_000_000)
    return b"%b.%06dZ" % (_format_whole_seconds(seconds), micros)


@lru_cache(maxsize=64)  # consecutive messages span only a few seconds
def _format_whole_seconds(seconds: int) -> bytes:
    seconds = min(max(seconds, 0), 253_402_300_799)  # RFC 3339 has four digits for a year
    return format_utc_time(seconds * 1_000_000).removesuffix("Z").encode("ascii")


def format_count(count: int, noun: str) -> str:
    """Format a count with its noun: ``"1 message"``, ``"1,200 messages"``."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def format_duration(duration_s: float, *, coarse: bool = False) -> str:
    """Format a duration as ``"2 h 5 min"`` (at least 1 s), or if `coarse` as ``"2 hours"``."""
    if duration_s < (120 if coarse else 90):
        return f"{max(0 if coarse else 1, round(duration_s))} s"
    minutes = round(duration_s / 60)
    if not coarse:
        return f"{minutes} min" if minutes < 90 else f"{minutes // 60} h {minutes % 60} min"
    for unit, unit_s in (("days", 86_400), ("hours", 3_600)):
        if duration_s >= 2 * unit_s:
            return f"{round(duration_s / unit_s)} {unit}"
    return f"{minutes} minutes"


def _parse_quantity(text: str, units: dict[str, int], noun: str) -> int:
    match = _AMOUNT.match(text)
    unit = match and _canonical_unit(match[2])
    if match is None or unit not in units:
        names = ", ".join(units)
        raise ValueError(f"invalid {noun} {text!r}; expected a number and one of {names}")
    return int(Decimal(match[1]) * units[unit])


def _canonical_unit(name: str) -> str | None:
    """Return a unit's canonical name, or None if unknown. ``M`` is rejected: it may mean months."""
    return None if name == "M" else _UNITS.get(name.lower())
