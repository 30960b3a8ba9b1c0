"""Detection of the start and end of a burst of dead letters."""

from __future__ import annotations

from crowd.delivery.stats import BURST_WINDOW_S, DeadLetterSpikeDetector


def test_ten_dead_letters_within_a_minute_are_a_burst():
    burst = DeadLetterSpikeDetector()
    counts = []
    for second in range(12):
        burst.record_dead_letters(1, float(second), "answered 422")
        counts.append(burst.count)
    assert counts == [0] * 9 + [10, 11, 12]
    assert (burst.since_s, burst.main_cause) == (0.0, "answered 422")


def test_occasional_dead_letters_are_not_a_burst():
    burst = DeadLetterSpikeDetector()
    for number in range(100):
        burst.record_dead_letters(1, 10.0 * number, "answered 422")
    assert (burst.count, burst.ends_at_s()) == (0, None)


def test_burst_ends_a_minute_after_the_last_dead_letter():
    burst = DeadLetterSpikeDetector()
    burst.record_dead_letters(500, 5.0, "answered 422")
    assert burst.ends_at_s() == 5.0 + BURST_WINDOW_S
    burst.reset_if_window_has_passed(64.0)
    assert burst.count == 500
    burst.reset_if_window_has_passed(65.0)
    assert burst.count == 0
    burst.record_dead_letters(9, 100.0, "answered 422")
    assert burst.count == 0, "the next burst starts from zero"


def test_burst_is_described_by_its_most_frequent_error():
    burst = DeadLetterSpikeDetector()
    burst.record_dead_letters(9, 1.0, "answered 500")
    burst.record_dead_letters(4, 2.0, "timeout")
    burst.record_dead_letters(1, 3.0, "timeout")
    assert burst.main_cause == "most often answered 500"
    burst.reset_if_window_has_passed(3.0 + BURST_WINDOW_S)
    burst.record_dead_letters(20, 100.0, "timeout")
    assert burst.main_cause == "timeout"
