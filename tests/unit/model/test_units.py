"""Parsing of sizes, durations, rates and times."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.model.units import (
    DURATION_UNITS,
    SIZE_UNITS,
    format_duration,
    format_utc_time,
    normalize_rate_unit,
    parse_duration_us,
    parse_iso_time_us,
    parse_rate_per_s,
    parse_size_bytes,
)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("1 MiB", 1_048_576),
        ("64MiB", 67_108_864),
        ("1.5 kB", 1_500),
        ("500_000 B", 500_000),
        ("512 KB", 512_000),
        ("1 mib", 1_048_576),
        ("2 Mb", 2_000_000),
        ("100 bytes", 100),
    ],
)
def test_sizes(text, expected):
    assert parse_size_bytes(text) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("5 s", 5_000_000),
        ("50ms", 50_000),
        ("24 h", 86_400_000_000),
        ("0.1 s", 100_000),
        ("5 sec", 5_000_000),
        ("5 S", 5_000_000),
        ("2 Minutes", 120_000_000),
        ("5m", 300_000_000),
        ("30\xa0min", 1_800_000_000),
        ("10 µs", 10),
        ("1 hour", 3_600_000_000),
        ("7 days", 604_800_000_000),
    ],
)
def test_durations(text, expected):
    assert parse_duration_us(text) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [("200/s", 200), ("30/min", 0.5), ("36 / h", 0.01), ("200/sec", 200), ("30 per minute", 0.5)],
)
def test_rates(text, expected):
    assert parse_rate_per_s(text) == pytest.approx(expected)


@pytest.mark.parametrize(
    "text", ["", "5", "s", "-1 s", "1e3 s", "5  s", "5 M", "5 s\n", "٣ s", "5 kB"]
)
def test_invalid_duration_is_rejected(text):
    with pytest.raises(ValueError, match="invalid duration"):
        parse_duration_us(text)


@pytest.mark.parametrize("text", ["512 K", "512K", "1 M", "1,5 MB"])
def test_ambiguous_size_is_rejected(text):
    """K means 1000 bytes for disks but 1024 for memory."""
    with pytest.raises(ValueError, match="a number and one of B, kB, KiB"):
        parse_size_bytes(text)


def test_rates_and_times_are_normalized_for_the_log():
    """Older versions, which accept fewer spellings, must be able to read the log."""
    assert normalize_rate_unit("200 per second") == "200/s"
    assert normalize_rate_unit("36 / h") == "36 / h"
    assert format_utc_time(parse_iso_time_us("2026-11-24T13:00:00+01:00")) == "2026-11-24T12:00:00Z"
    assert format_utc_time(parse_iso_time_us("2026-11-24 12:00:00.5Z")) == "2026-11-24T12:00:00.5Z"


@pytest.mark.parametrize("text", ["", "0/s", "200", "200/d", "1/", "/s", "-1/s"])
def test_invalid_rate_is_rejected(text):
    with pytest.raises(ValueError, match="invalid rate"):
        parse_rate_per_s(text)


@given(st.integers(0, 253_402_300_799_999_999))
def test_time_parsing_agrees_with_datetime(since_us):
    """Covers 1970 through 9999."""
    time = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=since_us)
    assert parse_iso_time_us(f"{time:%Y-%m-%dT%H:%M:%S.%fZ}") == since_us
    assert parse_iso_time_us(f"{time:%Y-%m-%dT%H:%M:%SZ}") == since_us // 10**6 * 10**6


@pytest.mark.parametrize(
    "text",
    [
        "", "2026-11-24", "2026-11-24T12:00:00", "24.11.2026", "2026-11-24T12:00:00+25:00",
        "2026-13-24T12:00:00Z", "2026-00-24T12:00:00Z", "2026-11-31T12:00:00Z",
        "2026-11-00T12:00:00Z", "2026-02-29T12:00:00Z",
        "2026-11-24T12:60:00Z", "2026-11-24T12:00:60Z", "1969-12-31T23:59:59Z",
        "2026-11-24T12:00:00Z\n",
    ],
)  # fmt: skip
def test_invalid_time_is_rejected(text):
    with pytest.raises(ValueError, match="invalid time"):
        parse_iso_time_us(text)


@given(st.text())
def test_any_text_is_a_quantity_or_a_value_error(text):
    for read in (parse_size_bytes, parse_duration_us, parse_rate_per_s, parse_iso_time_us):
        try:
            assert read(text) >= 0
        except ValueError:
            pass


@given(st.integers(0, 10**12), st.sampled_from([*SIZE_UNITS.items()]))
def test_integer_size_is_exact(number, unit):
    assert parse_size_bytes(f"{number} {unit[0]}") == number * unit[1]


@given(st.integers(0, 10**12), st.sampled_from([*DURATION_UNITS.items()]))
def test_integer_duration_is_exact(number, unit):
    assert parse_duration_us(f"{number}{unit[0]}") == number * unit[1]


@pytest.mark.parametrize(
    ("duration_s", "fine", "coarse"),
    [
        (0.2, "1 s", "0 s"),
        (89, "89 s", "89 s"),
        (100, "2 min", "100 s"),
        (120, "2 min", "2 minutes"),
        (5_400, "1 h 30 min", "90 minutes"),
        (7_500, "2 h 5 min", "2 hours"),
        (172_800, "48 h 0 min", "2 days"),
    ],
)
def test_duration_is_rounded_to_a_readable_unit(duration_s, fine, coarse):
    assert (format_duration(duration_s), format_duration(duration_s, coarse=True)) == (fine, coarse)
