"""RangeSet against a plain set of integers."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from crowd.ledger.ranges import RangeSet

TOP = 60
RANGE = st.tuples(st.integers(0, TOP), st.integers(0, 12)).map(lambda r: (r[0], r[0] + r[1]))
STEPS = st.lists(st.tuples(st.sampled_from(["add", "discard", "cut"]), RANGE), max_size=25)


def built(steps):
    ranges, model = RangeSet(), set()
    for what, (first, last) in steps:
        if what == "add":
            ranges.add(first, last)
            model |= set(range(first, last + 1))
        elif what == "discard":
            ranges.discard(first, last)
            model -= set(range(first, last + 1))
        else:
            ranges.discard_through(first)
            model = {value for value in model if value > first}
    return ranges, model


def runs(values):
    """Return the maximal runs of consecutive values, as inclusive ranges."""
    found = []
    for value in sorted(values):
        if found and found[-1][1] == value - 1:
            found[-1] = (found[-1][0], value)
        else:
            found.append((value, value))
    return found


@given(STEPS)
def test_contents_match_a_plain_set(steps):
    ranges, model = built(steps)
    assert [value for value in range(TOP + 15) if value in ranges] == sorted(model)
    assert list(ranges) == runs(model)
    assert len(ranges) == len(runs(model))
    assert ranges.value_count() == len(model)


@given(STEPS, STEPS)
def test_equal_sets_encode_to_equal_bytes(one, other):
    (left, left_model), (right, right_model) = built(one), built(other)
    assert (left == right) == (left_model == right_model)
    assert (left.to_bytes() == right.to_bytes()) == (left_model == right_model)
    again = RangeSet()
    for value in sorted(left_model, reverse=True):
        again.add(value, value)
    assert again.to_bytes() == left.to_bytes()


@given(STEPS, STEPS)
def test_union_merges_disjoint_sets(one, other):
    (left, left_model), (right, right_model) = built(one), built(other)
    for first, last in runs(left_model):
        right.discard(first, last)
    left.union_update(right)
    assert list(left) == runs(left_model | right_model)


@given(STEPS, RANGE)
def test_gaps_are_the_missing_values(steps, queried):
    ranges, model = built(steps)
    first, last = queried
    assert list(ranges.gaps(first, last)) == runs(set(range(first, last + 1)) - model)
    assert ranges.overlaps(first, last) == bool(model.intersection(range(first, last + 1)))


@given(STEPS, st.integers(0, TOP + 15), st.integers(0, 20))
def test_values_returns_the_lowest_above_a_given_value(steps, after, limit):
    ranges, model = built(steps)
    assert ranges.values_after(after, limit) == [v for v in sorted(model) if v > after][:limit]


@given(STEPS, st.integers(0, TOP + 15))
def test_neighbours_of_a_value(steps, value):
    ranges, model = built(steps)
    stored = runs(model)
    assert ranges.end_of_containing_range(value) == next(
        (b for a, b in stored if a <= value <= b), None
    )
    assert ranges.end_of_last_range_below(value) == next(
        (b for _, b in reversed(stored) if b < value), None
    )


def test_encoding_is_big_endian_half_open_ranges():
    ranges = RangeSet()
    ranges.add(3, 4)
    assert ranges.to_bytes() == (3).to_bytes(8, "big") + (5).to_bytes(8, "big")
    assert repr(ranges) == "RangeSet(3-4)"
