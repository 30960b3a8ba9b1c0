"""Calculation of Retry-After from the backlog's drain rate."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.replica.retry_after import (
    JITTER_SLOTS,
    LONG_WINDOW_S,
    MARGIN_S,
    STALLED_WAIT_MAX_S,
    WAIT_MAX_S,
    WAIT_MIN_S,
    BacklogDrainRate,
    BacklogSizeAndDrainRate,
    estimate_retry_after_s,
    with_jitter,
)

MIB = 1 << 20


def drained(*figures, every_s=1.0, since_s=100.0):
    """Return a `BacklogDrainRate` fed with these cumulative totals, one every `every_s` seconds."""
    drain = BacklogDrainRate()
    for turn, gone in enumerate(figures):
        drain.record_sample(since_s + turn * every_s, gone)
    return drain


def steady(rate, seconds, *, since=0):
    return [since + rate * second for second in range(seconds + 1)]


@pytest.mark.parametrize(
    ("figures", "rate"),
    [
        ([], 0),
        ([7], 0),
        ([7, 7, 7], 0),
        ([7, 107], 100),
        (steady(100, 5), 100),
        (steady(100, 300), 100),
        ([0] * 61 + steady(100, 10)[1:], 100),  # after an outage: uses the last 10 s
        (steady(100, 60) + [6_000] * 20, 40 * 100 / 60),  # stalled 20 s: uses the last minute
        (steady(100, 60) + [6_000] * 30, 50.0),
        (steady(100, 60) + [6_000] * 60, 0),  # stalled for a minute
        ([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 300] + [300] * 3, 30),  # in bursts
        ([*steady(100, 30), 0, 5, 10], 5),  # the ledger was replaced: measurement restarts
        ([*steady(100, 30), 0], 0),
    ],
)
def test_drain_rate_uses_short_window_or_last_minute(figures, rate):
    assert drained(*figures).drained_per_second == pytest.approx(rate, rel=0.02)


@pytest.mark.parametrize(
    ("figures", "still_s", "wait"),
    [
        ([], 0, 1),
        ([7], 0, 1),
        ([7, 7], 1, 1),
        ([7] * 13, 12, 12),
        ([7, 8] + [9] * 71, 60, STALLED_WAIT_MAX_S),
        ([7] * 600, 60, STALLED_WAIT_MAX_S),
    ],
)
def test_retry_after_equals_stall_duration_up_to_60s(figures, still_s, wait):
    drain = drained(*figures)
    assert drain.drained_per_second == 0
    assert drain.seconds_without_progress == still_s
    assert (
        BacklogSizeAndDrainRate(
            10, 10, drain.drained_per_second, 1, drain.seconds_without_progress
        ).retry_after_s
        == wait
    )


def test_idle_time_does_not_lower_drain_rate():
    drain = drained(*range(60))
    drain.record_sample(200.0, 60, is_empty=True)
    assert (drain.drained_per_second, drain.seconds_without_progress) == (0, 0)
    drain.record_sample(202.0, 100)
    assert drain.drained_per_second == 20


def test_frequent_samples_keep_rate_accurate_and_memory_limited():
    """Admission samples twice a second, and more often when urgent."""
    often = drained(*range(6_000), every_s=0.1)
    assert often.drained_per_second == pytest.approx(10, rel=0.02)
    assert len(often._samples) <= LONG_WINDOW_S + 2


@pytest.mark.parametrize(
    ("held", "bound", "rate", "least", "wait"),
    [
        (64 * MIB, 64 * MIB, MIB, 1, 1),  # 1/64 of the limit drains in one second
        (640 * MIB, 640 * MIB, MIB, 1, 10),
        (6_400 * MIB, 6_400 * MIB, MIB, 1, 10),  # the margin is capped at 10 s
        (6_500 * MIB, 6_400 * MIB, MIB, 1, 110),  # over the limit: the excess is added
        (20_480 * MIB, 20_480 * MIB, 1_000 * MIB, 1, 1),  # at least one second
        (100, 100, 50, 1, 1),
        (100, 100, 1, 1, 2),
        (100, 100, 0.1, 1, 10),  # a message every ten seconds
        (10, 10, 0.05, 1, 20),  # at least one message must drain
        (10_000, 10_000, 10, 4_000, 400),  # likewise for one message's bytes
        (100, 100, 1e-9, 1, WAIT_MAX_S),
        (100, 100, 0, 1, STALLED_WAIT_MAX_S),
        (10**15, 10**6, 0.5, 1, WAIT_MAX_S),
    ],
)
def test_retry_after_is_excess_plus_margin_divided_by_rate(held, bound, rate, least, wait):
    level = BacklogSizeAndDrainRate(held, bound, rate, least)
    assert level.is_full
    assert level.retry_after_s == wait


def test_retry_after_is_longest_wait_among_full_backlogs():
    """A limit of 0 means unlimited."""
    assert (
        estimate_retry_after_s(
            [BacklogSizeAndDrainRate(9, 10, 1.0), BacklogSizeAndDrainRate(10**9, 0, 0.0)]
        )
        == 0
    )
    assert estimate_retry_after_s([]) == 0
    assert (
        estimate_retry_after_s(
            [
                BacklogSizeAndDrainRate(10, 10, 0.1),
                BacklogSizeAndDrainRate(10, 10, 1.0),
                BacklogSizeAndDrainRate(9, 10, 0.0),
            ]
        )
        == 10
    )


@given(
    st.integers(0, 1 << 62),
    st.integers(1, 1 << 50),
    st.floats(0, 1e12, allow_nan=False),
    st.integers(1, 1 << 24),
)
def test_retry_after_is_within_limits_and_covers_excess(held, bound, rate, least):
    level = BacklogSizeAndDrainRate(held, bound, rate, least)
    wait = level.retry_after_s
    assert WAIT_MIN_S <= wait <= WAIT_MAX_S
    if rate and wait < WAIT_MAX_S:
        assert rate * wait >= held - bound
        over_s = max(0, held - bound) / rate
        assert wait <= math.ceil(over_s + max(MARGIN_S, least / rate)) + 1


@pytest.mark.parametrize(
    ("wait", "expected"),
    [(1, {1, 2}), (2, {2, 3}), (4, {4, 5, 6}), (10, set(range(10, 16))), (60, None)],
)
def test_retry_after_is_spread_evenly_up_to_half_again(wait, expected):
    waits = [with_jitter(wait, turn) for turn in range(7, 7 + JITTER_SLOTS)]
    assert min(waits) == wait
    assert max(waits) <= wait + max(1, wait // 2)
    assert len(set(waits)) == min(JITTER_SLOTS, max(1, wait // 2) + 1)
    assert expected is None or set(waits) == expected
    assert max(map(waits.count, waits)) - min(map(waits.count, waits)) <= 1
