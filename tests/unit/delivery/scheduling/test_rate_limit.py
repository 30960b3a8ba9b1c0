"""Delivery's reactor time budget while producers wait, and the per-consumer rate limit."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.delivery.budgets import BURST_S, ITERATION_S, SHARE, ReactorTimeBudget
from crowd.delivery.scheduling.rate_limit import AttemptRateLimiter


@given(
    st.lists(st.tuples(st.floats(0, 0.01), st.floats(0, 1), st.floats(0, BURST_S)), max_size=200)
)
def test_work_stays_within_its_share_plus_idle_time(steps):
    """The upper limit is delivery's share, plus unused time, one burst and one final slice."""
    budget, now_s, worked_s, left_s = ReactorTimeBudget(), 0.0, 0.0, 0.0
    budget.available_s(0.0, 1.0)
    for pause_s, busy, wanted_s in steps:
        now_s += pause_s
        others_s = pause_s * busy
        slice_s = budget.available_s(now_s, others_s)
        if slice_s > 0:
            left_s += max(0.0, ITERATION_S - others_s)
            took_s = min(slice_s, wanted_s)
            worked_s += took_s
            now_s += took_s
            budget.deduct_delivery_time_s(took_s)
    assert worked_s <= SHARE * now_s + left_s + 2 * BURST_S + 1e-9


@given(st.floats(0, 1), st.floats(0, 100))
def test_exhausted_budget_recovers_after_the_advised_wait(spent_s, now_s):
    budget = ReactorTimeBudget()
    budget.available_s(now_s, 1.0)
    budget.deduct_delivery_time_s(spent_s)
    for _ in range(20):
        now_s += budget.refill_delay_s(now_s) + 1e-6
    assert budget.available_s(now_s, 1.0) > 0


def test_idle_time_of_a_reactor_iteration_is_not_charged():
    budget = ReactorTimeBudget()
    budget.available_s(0.0, 1.0)
    budget.deduct_delivery_time_s(3_600.0)
    assert budget.available_s(0.0, 0.0001) == pytest.approx(ITERATION_S - 0.0001)
    assert budget.available_s(0.0, ITERATION_S) <= 0


def test_debt_is_bounded():
    """Work done while no producer waited must not stall delivery once one does."""
    budget = ReactorTimeBudget()
    budget.available_s(0.0, 1.0)
    budget.deduct_delivery_time_s(3_600.0)
    assert budget.available_s(0.0101, 1.0) > 0


@given(
    per_s=st.floats(0.01, 5_000),
    burst=st.integers(1, 30),
    start_s=st.floats(0, 1e7),
    pauses=st.lists(st.tuples(st.integers(0, 40), st.floats(0, 3)), max_size=40),
)
def test_no_window_has_more_attempts_than_the_rate_and_a_burst(per_s, burst, start_s, pauses):
    """In any w seconds, at most rate * w + burst attempts start."""
    rate, now_s, taken_s = AttemptRateLimiter(per_s, burst, start_s), start_s, []
    for tries, intervals in pauses:
        for _ in range(tries):
            if rate.is_available(now_s):
                rate.consume(now_s)
                taken_s.append(now_s)
        now_s = now_s + intervals / per_s if intervals > 1 else max(now_s, rate.next_allowed_s())
    clock_s = 1e-7  # float resolution at the timestamps used here
    for first, start in enumerate(taken_s):
        for count, end in enumerate(taken_s[first:], 1):
            assert count <= per_s * (end - start + clock_s) + burst + 1e-6


@given(st.floats(0.01, 5_000), st.integers(1, 30), st.floats(0, 1e7))
def test_waiting_until_due_achieves_the_full_rate(per_s, burst, start_s):
    rate, now_s = AttemptRateLimiter(per_s, burst, start_s), start_s
    for _ in range(100):
        now_s = max(now_s, rate.next_allowed_s())
        assert rate.is_available(now_s)
        rate.consume(now_s)
    assert now_s - start_s <= 99 / per_s + 1e-6


def test_rate_limit_starts_with_one_token_and_accumulates_a_burst():
    rate = AttemptRateLimiter.from_text("200/s", 50.0)

    def burst(now_s):
        count = 0
        while rate.is_available(now_s):
            rate.consume(now_s)
            count += 1
        return count

    assert burst(50.0) == 1
    assert rate.next_allowed_s() == 50.005
    assert burst(51.0) == 20
    assert burst(60.0) == 20
    assert burst(60.0025) == 0
    assert burst(60.005) == 1


@pytest.mark.parametrize(
    ("text", "burst"), [("10/h", 1), ("10/s", 1), ("25/s", 2), ("2000/s", 200)]
)
def test_a_burst_is_a_tenth_of_a_second(text, burst):
    assert AttemptRateLimiter.from_text(text, 0.0).burst == burst


@given(st.integers(1, 5), st.lists(st.integers(0, 12), max_size=50))
def test_consuming_without_debt_behaves_like_a_token_bucket(burst, pauses):
    """Pauses are in eighths of a second, which floats represent exactly."""
    now_s, tokens = 100.0, burst
    rate = AttemptRateLimiter.full(2.0, burst, now_s)
    for pause in pauses:
        now_s, tokens = now_s + pause / 8, min(burst, tokens + 2 * pause / 8)
        assert rate.is_available(now_s) == (tokens >= 1)
        rate.consume_without_debt(now_s)
        tokens = max(0, tokens - 1)
