"""Detection of the start and end of a burst of dead letters."""

from __future__ import annotations

from crowd.delivery.planning.flood import SPAN_S, Flood


def test_ten_within_a_minute_are_a_flood():
    flood = Flood()
    counts = []
    for second in range(12):
        flood.died(1, float(second), "answered 422")
        counts.append(flood.count)
    assert counts == [0] * 9 + [10, 11, 12]
    assert (flood.since_s, flood.why) == (0.0, "answered 422")


def test_a_few_now_and_then_are_none():
    flood = Flood()
    for number in range(100):
        flood.died(1, 10.0 * number, "answered 422")
    assert (flood.count, flood.due_s()) == (0, None)


def test_it_is_over_a_minute_after_the_last():
    flood = Flood()
    flood.died(500, 5.0, "answered 422")
    assert flood.due_s() == 5.0 + SPAN_S
    flood.look(64.0)
    assert flood.count == 500
    flood.look(65.0)
    assert flood.count == 0
    flood.died(9, 100.0, "answered 422")
    assert flood.count == 0, "the next one is counted anew"
