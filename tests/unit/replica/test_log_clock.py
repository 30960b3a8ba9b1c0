"""Log time advances with elapsed time and is robust against one wrong wall clock."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.replica.log_clock import LOST_PEER_S, SLEW_DIVISOR, TRUSTED_JUMP_US, EntryTimestampClock

WALL = 1_700_000_000_000_000
S = 1_000_000
HOUR = 3_600 * S
YEAR = 365 * 24 * HOUR


def test_the_first_stamp_is_the_wall_clock():
    clock = EntryTimestampClock()
    assert clock.jump_to_quorum_wall_clock(WALL, 0.0, 1) == 0
    assert clock.next_timestamp_us(WALL, 0.0) == WALL


def test_first_stamp_follows_majority_of_clocks():
    """It may be preceded by another leader's entries that are not known to be committed."""
    clock = EntryTimestampClock()
    clock.record_peer_clock("b", WALL, 0.0)
    clock.record_peer_clock("c", WALL + S, 0.0)
    assert clock.jump_to_quorum_wall_clock(WALL + HOUR, 0.0, 3) == 0
    assert clock.next_timestamp_us(WALL + HOUR, 0.0) == WALL + S


@pytest.mark.parametrize("wrong", [-YEAR, -HOUR, HOUR, YEAR])
def test_wrong_leader_clock_slews_log_time_by_one_thousandth(wrong):
    clock = EntryTimestampClock()
    clock.next_timestamp_us(WALL, 10.0)
    for step in range(1, 1_001):
        clock.next_timestamp_us(WALL + wrong, 10.0 + step)
    slew = S if wrong > 0 else -S
    assert clock.peek_next_timestamp_us(WALL + wrong, 1_010.0) == WALL + 1_000 * S + slew


def test_read_does_not_advance_log_time():
    clock = EntryTimestampClock()
    clock.next_timestamp_us(WALL, 10.0)
    assert [clock.peek_next_timestamp_us(WALL + YEAR, 11.0) for _ in range(5)] == [
        WALL + S + S // SLEW_DIVISOR
    ] * 5
    assert clock.next_timestamp_us(WALL + S, 11.0) == WALL + S


def test_new_leader_continues_from_last_entry_by_monotonic_clock():
    clock = EntryTimestampClock()
    clock.advance_to(WALL, 100.0)
    assert clock.next_timestamp_us(WALL + HOUR, 3_700.0) == WALL + HOUR


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        (HOUR, (HOUR,), HOUR),
        (HOUR, (HOUR, HOUR), HOUR),
        (HOUR, (YEAR, HOUR), HOUR),
        (HOUR, (YEAR,), HOUR),
        (YEAR, (HOUR, HOUR), HOUR),
        (YEAR, (HOUR,), HOUR),
        (HOUR, (-YEAR, HOUR), HOUR),
        (HOUR, (-YEAR,), 0),
        (-YEAR, (HOUR, HOUR), HOUR),
        (HOUR, (), 0),
        (YEAR, (YEAR,), YEAR),
        (YEAR, (YEAR + HOUR, 2 * YEAR), -YEAR - HOUR),
    ],
)
def test_majority_of_clocks_determines_downtime(own, others, expected):
    """One wrong clock of three has no effect; two that agree can advance log time by any amount."""
    clock = EntryTimestampClock()
    clock.advance_to(WALL, 5.0)
    for number, ahead in enumerate(others):
        clock.record_peer_clock(str(number), WALL + ahead, 5.0)
    assert clock.jump_to_quorum_wall_clock(WALL + own, 5.0, 3) == expected
    assert clock.next_timestamp_us(WALL + own, 5.0) == WALL + max(0, expected)


def test_peer_clock_is_extrapolated_and_dropped_on_disconnection():
    clock = EntryTimestampClock()
    clock.advance_to(WALL, 0.0)
    clock.record_peer_clock("b", WALL + HOUR, 1.0)
    assert (
        clock.jump_to_quorum_wall_clock(WALL + YEAR, 11.0, 3) == HOUR - S - 11 * S // SLEW_DIVISOR
    )
    clock.on_peer_lost("b", 11.0)
    assert clock.jump_to_quorum_wall_clock(WALL + YEAR, 12.0 + LOST_PEER_S, 3) == 0


@pytest.mark.parametrize(("after_s", "jumps"), [(1.0, True), (LOST_PEER_S + 1, False)])
def test_voter_that_fails_before_the_first_entry_still_shows_the_downtime(after_s, jumps):
    clock = EntryTimestampClock()
    clock.advance_to(WALL, 0.0)
    clock.record_peer_clock("b", WALL + HOUR, 0.0)
    clock.on_peer_lost("b", 0.0)
    assert (clock.jump_to_quorum_wall_clock(WALL + HOUR, after_s, 3) > HOUR // 2) == jumps


def test_lost_peer_does_not_count_beside_a_connected_majority():
    clock = EntryTimestampClock()
    clock.advance_to(WALL, 0.0)
    clock.record_peer_clock("b", WALL + HOUR, 0.0)
    clock.record_peer_clock("c", WALL, 0.0)
    clock.on_peer_lost("b", 0.0)
    assert clock.jump_to_quorum_wall_clock(WALL + HOUR, 0.0, 3) == 0


def test_single_node_trusts_clock_jump_of_up_to_one_week():
    """A larger jump may be a wrong clock; ignoring it only keeps data longer."""
    clock = EntryTimestampClock()
    clock.advance_to(WALL, 0.0)
    assert (
        clock.jump_to_quorum_wall_clock(WALL + TRUSTED_JUMP_US + 1, 0.0, 1) == -TRUSTED_JUMP_US - 1
    )
    assert clock.next_timestamp_us(WALL + TRUSTED_JUMP_US + 1, 0.0) == WALL
    assert clock.jump_to_quorum_wall_clock(WALL + TRUSTED_JUMP_US, 0.0, 1) == TRUSTED_JUMP_US
    assert clock.next_timestamp_us(WALL + TRUSTED_JUMP_US, 0.0) == WALL + TRUSTED_JUMP_US


@given(
    st.lists(st.tuples(st.integers(0, 2**62), st.floats(0, 100)), min_size=1, max_size=50),
)
def test_stamps_are_monotonic_and_track_elapsed_time(steps):
    clock, now = EntryTimestampClock(), 0.0
    last = clock.next_timestamp_us(WALL, now)
    for wall, passed in steps:
        now += passed
        stamped = clock.next_timestamp_us(wall, now)
        passed_us = passed * 1e6
        assert stamped >= last
        assert abs(stamped - last - passed_us) <= passed_us / SLEW_DIVISOR + 2
        last = stamped
