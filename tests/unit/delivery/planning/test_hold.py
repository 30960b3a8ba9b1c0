"""Circuit breaker for one consumer: when it opens, and when it probes."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.delivery.planning.hold import SACRIFICED_AT, SACRIFICED_S, Blame, Hold
from crowd.model.definition import Breaker

USUAL = Breaker()


def fail(hold, position, now_s=0.0, *, for_any=False, at_once=False):
    return hold.failed(position, now_s, "so it is", for_any=for_any, at_once=at_once)


def test_ten_different_messages_in_a_row_hold_it():
    hold = Hold(USUAL)
    assert [fail(hold, position) for position in range(1, 11)] == [False] * 9 + [True]
    assert (hold.held, hold.why, hold.state) == (True, "so it is", "open")


def test_the_same_message_counts_once():
    hold = Hold(USUAL)
    assert not any(fail(hold, 1) for _ in range(100))
    assert fail(hold, 1, for_any=True) is False
    assert any(fail(hold, 1, for_any=True) for _ in range(9)), "but what any would have met"


def test_one_delivery_clears_all_that_failed_before():
    hold = Hold(USUAL)
    for start in range(0, 90, 9):
        assert not any(fail(hold, position) for position in range(start, start + 9))
        assert hold.lived(0.0) is False
    assert not hold.held


def test_where_all_is_in_one_order_the_second_failure_holds_it():
    """No other message can be tried, so further failures would add no evidence."""
    hold = Hold(USUAL, all_in_line=True)
    assert (fail(hold, 1), fail(hold, 1)) == (False, True)


def test_bounds_that_somebody_set_count_every_failure():
    hold = Hold(Breaker(failures=3))
    assert [fail(hold, 1) for _ in range(3)] == [False, False, True]


def test_a_share_that_somebody_set_holds_it_though_some_are_delivered():
    hold = Hold(Breaker(failures=4, ratio=0.5))
    hold.lived(0.0)
    assert [fail(hold, 1), hold.lived(0.0), fail(hold, 2)] == [False, False, True]
    unset = Hold(USUAL)
    for position in range(200):
        fail(unset, position)
        unset.lived(0.0)
    assert not unset.held


def test_probe_interval_grows_with_the_outage_and_not_with_the_number_of_probes():
    hold = Hold(USUAL)
    fail(hold, 1, 100.0, at_once=True)
    for outage_s, pause_s in [(1, 1), (1, 1), (2, 1), (10, 2.5), (10, 2.5), (100, 25), (900, 60)]:
        hold.probe_failed(100.0 + outage_s, "still")
        assert hold.new_s == hold.until_s == 100.0 + outage_s + pause_s
    assert hold.lived(1_100.0) is True
    fail(hold, 1, 2_000.0, at_once=True)
    assert hold.until_s == 2_001.0, "the next outage starts with the shortest interval"


@pytest.mark.parametrize(
    ("blames", "asked_s", "outage_s", "second_in_s"),
    [
        (Blame.CONSUMER, None, 600, None),
        (Blame.SILENCE, None, 10, None),
        (Blame.SILENCE, None, 600, 0),
        (Blame.OVERLOAD, None, 10, 0),
        (Blame.OVERLOAD, 30, 10, None),
        (Blame.OVERLOAD, 30, 600, 0),
        (Blame.CLIENT, 30, 10, 30),
        (Blame.MESSAGE, None, 10, 0),
    ],
)
def test_second_probe_follows_if_the_oldest_message_may_be_at_fault(
    blames, asked_s, outage_s, second_in_s
):
    hold = Hold(USUAL)
    hold.failed(1, 0.0, "down", asked_s, at_once=True)
    hold.probe_failed(outage_s, "down", asked_s, blames=blames, has_other=True)
    assert (hold.new_s - outage_s if hold.skips_ahead else None) == second_in_s
    hold.probe_failed(outage_s, "down", asked_s, blames=blames, has_other=True)
    assert not hold.skips_ahead


def test_a_head_of_a_line_is_given_up_after_ten_refusals_and_five_minutes_and_no_second_one():
    hold = Hold(USUAL, all_in_line=True)
    given_up = [hold.sacrifices(now_s, refused=True) for now_s in range(0, 3_000, 20)]
    assert given_up.index(True) * 20 == SACRIFICED_S
    assert given_up.count(True) == 1
    hold.lived(3_000.0)
    assert not hold.sacrifices(3_001.0, refused=True)
    later = [hold.sacrifices(3_400.0 + n, refused=True) for n in range(SACRIFICED_AT)]
    assert later.count(True) == 1


def test_an_outage_gives_up_nobody():
    """A connection failure or a proxy error resets the rejection count."""
    hold = Hold(USUAL, all_in_line=True)
    for now_s in range(10_000):
        assert not hold.sacrifices(now_s, refused=now_s % 9 != 0)


@pytest.mark.parametrize("failures", [1, 3, 7])
@given(heard=st.lists(st.tuples(st.booleans(), st.integers(1, 12), st.floats(0, 100)), max_size=60))
def test_it_is_held_only_after_failures_in_a_row(failures, heard):
    hold, run, now_s = Hold(Breaker(failures=failures)), 0, 0.0
    for lives, position, later_s in heard:
        now_s += later_s
        if lives:
            assert hold.lived(now_s) == (run >= failures)
            run = 0
        elif hold.held:
            hold.probe_failed(now_s, "still")
            assert hold.new_s <= hold.until_s <= now_s + 60
        else:
            run += 1
            assert fail(hold, position, now_s) == (run >= failures)
        assert hold.held == (run >= failures)
