"""The position index against a plain list of (index, offset, route, size)."""

from __future__ import annotations

import random
import tracemalloc
from itertools import groupby

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.ledger.position_index import LogLocation, PositionIndex
from tests.unit.ledger.history import row_count

MESSAGE = st.tuples(
    st.integers(1, 4), st.integers(0, 9), st.sampled_from([True, True, True, False])
)
BATCHES = st.lists(
    st.tuples(st.integers(1, 3), st.lists(MESSAGE, min_size=1, max_size=6)), max_size=30
)
"""Batches as (index increment, messages); a message is (route, size, is stored)."""


def built(batches):
    rows, model, index = PositionIndex(chunk_rows=5), [], 0
    for step, batch in batches:
        index += step
        routes, sizes, stored = zip(*batch, strict=True)
        omitted = [slot for slot, kept in enumerate(stored) if not kept]
        if len(omitted) == len(batch):
            continue
        first = rows.append_batch(index, routes, sizes, omitted)
        assert first == len(model) + 1
        model += [
            (index, offset, route, size) for offset, (route, size, kept) in enumerate(batch) if kept
        ]
    return rows, model


def rows_of(model):
    """Group the model into runs of adjacent messages with the same entry and route."""

    def run(numbered):
        position, (index, offset, route_id, _) = numbered
        return index, route_id, offset - position

    return groupby(enumerate(model), key=run)


@given(BATCHES)
def test_every_position_maps_to_its_log_location(batches):
    rows, model = built(batches)
    assert rows.last == len(model)
    for position, (index, offset, route, _) in enumerate(model, 1):
        assert rows.locate(position) == LogLocation(index, offset, route)
        run = rows.log_span_containing(position)
        assert run.first <= position <= run.last
        assert {rows.log_span_containing(p) for p in range(run.first, run.last + 1)} == {run}
    for beyond in (0, len(model) + 1):
        with pytest.raises(LookupError):
            rows.locate(beyond)


@given(BATCHES, st.integers(0, 31), st.integers(1, 80), st.integers(0, 80))
def test_matches_are_the_positions_of_those_routes(batches, routes, first, length):
    rows, model = built(batches)
    last = first + length
    expected = [
        position
        for position, (_, _, route, _) in enumerate(model, 1)
        if first <= position <= last and routes >> route & 1
    ]
    runs = list(rows.position_ranges_on_routes(first, last, routes))
    assert [position for a, b in runs for position in range(a, b + 1)] == expected
    assert rows.last_position_on_routes(first, last, routes) == (expected[-1] if expected else None)
    count, size = rows.count_messages_and_bytes(first, last, routes)
    assert count == len(expected)
    # A row's bytes are split evenly among its messages, so partial spans sum to the total.
    assert size == sum(
        rows.count_messages_and_bytes(position, position, routes)[1] for position in expected
    )
    if first == 1 and last >= len(model):
        assert size == sum(size for _, _, route, size in model if routes >> route & 1)
    if routes & 0b11110 == 0b11110:
        assert size == rows.total_bytes_through(last) - rows.total_bytes_through(first - 1)


@given(BATCHES, st.integers(0, 90), st.integers(0, 90))
def test_last_position_up_to_an_entry_is_found(batches, below, index):
    """Dropping rows does not change it, as long as the rows above the entry remain."""
    rows, model = built(batches)
    expected = sum(at <= index for at, *_ in model)
    assert rows.last_message_position_at_log_index(index) == expected
    rows.drop_log_entries_below(min(below, index + 1))
    assert rows.last_message_position_at_log_index(index) == expected


@given(BATCHES)
def test_byte_totals_are_exact_at_entry_boundaries(batches):
    rows, model = built(batches)
    total = 0
    assert rows.total_bytes_through(0) == 0
    for position, (index, _, _, size) in enumerate(model, 1):
        before, total = total, total + size
        if position == len(model) or model[position][0] != index:
            assert rows.total_bytes_through(position) == total
        assert rows.total_bytes_through(position) >= rows.total_bytes_through(position - 1)
        assert before <= total
    assert rows.bytes_total == total


@given(BATCHES, st.integers(0, 90))
def test_compaction_drops_only_runs_below_the_index(batches, below):
    rows, model = built(batches)
    complete = [rows.total_bytes_through(position) for position in range(len(model) + 1)]
    rows.drop_log_entries_below(below)
    assert all(index < below for index, *_ in model[: rows.first - 1])
    for position in range(rows.first, len(model) + 1):
        index, offset, route, _ = model[position - 1]
        assert rows.locate(position) == LogLocation(index, offset, route)
        assert rows.total_bytes_through(position) == complete[position]
    if rows.first > 1:
        with pytest.raises(LookupError):
            rows.locate(rows.first - 1)
    assert rows.total_bytes_through(rows.first - 1) == complete[rows.first - 1]
    assert row_count(rows) == sum(1 for _ in rows_of(model[rows.first - 1 :]))
    kept = [
        p for a, b in rows.position_ranges_on_routes(1, len(model), -1) for p in range(a, b + 1)
    ]
    assert kept == list(range(rows.first, len(model) + 1))


@pytest.mark.long
def test_a_run_costs_less_than_three_bytes():
    """Millions of messages that arrived one by one must fit in memory (I7).

    The open chunk has a fixed cost, which is negligible at this row count.
    """
    rng = random.Random(1)
    count, index = 300_000, 0
    rows = PositionIndex()
    tracemalloc.start()
    try:
        for _ in range(count):
            index += rng.choice((1, 1, 1, 2))
            rows.append_batch(index, (rng.choice((1, 2)),), (rng.randrange(300, 400),))
        grown, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert grown < count * 3
