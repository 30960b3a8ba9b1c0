"""The duration histogram uses Prometheus bucket semantics."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.model.histogram import BOUNDS_S, LatencyHistogram

TIMES = st.floats(0, 10_000) | st.sampled_from(BOUNDS_S)


@given(st.lists(TIMES, min_size=1, max_size=20))
def test_buckets_are_inclusive_for_single_and_batch_observations(times):
    times.sort(reverse=True)
    one_by_one, together = LatencyHistogram(), LatencyHistogram()
    for took_s in times:
        one_by_one.observe(took_s)
    together.observe_sorted_descending(times)
    assert together.counts == one_by_one.counts
    assert together.seconds == pytest.approx(one_by_one.seconds)
    for offset, bound_s in enumerate(BOUNDS_S):
        assert sum(one_by_one.counts[: offset + 1]) == sum(took_s <= bound_s for took_s in times)
