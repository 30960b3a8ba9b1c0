"""Checkpoint retention: the count is limited and the base checkpoint (floor) advances."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from crowd.storage.checkpoints.retention import (
    checkpoints_to_delete,
    choose_next_log_start,
)


class Kept:
    """Applies the retention policy as the store does, without a disk."""

    def __init__(self) -> None:
        self.indices: list[int] = []
        self.base: int | None = None
        self.index = self.released = 0

    def take(self, step: int) -> None:
        self.index += step
        self.indices.append(self.index)
        self.settle()

    def release(self, index: int) -> None:
        self.released = max(self.released, index)
        self.settle()

    def settle(self) -> None:
        moved = choose_next_log_start(self.indices, self.base, self.released)
        self.base = self.base if moved is None else moved
        gone = checkpoints_to_delete(self.indices, self.base)
        self.indices = [index for index in self.indices if index not in gone]


@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("take"), st.integers(1, 9)),
            st.tuples(st.just("release"), st.integers(0, 60)),
        ),
        max_size=40,
    )
)
def test_at_most_three_are_kept_and_base_never_exceeds_released_index(operations):
    kept = Kept()
    for kind, number in operations:
        before = (list(kept.indices), kept.base)
        if kind == "take":
            kept.take(number)
        else:
            kept.release(min(number, kept.index))
        assert len(kept.indices) <= 3
        if kept.index:
            assert kept.indices[-1] == kept.index
        if kept.base is not None:
            assert kept.base <= kept.released
            assert kept.base == kept.indices[0]
            assert before[1] is None or kept.base >= before[1]
        assert not [i for i in kept.indices if (kept.base or -1) < i <= kept.released]
        # The next base checkpoint is not evicted by a newer checkpoint.
        above = [i for i in before[0] if before[1] is None or i > before[1]]
        if above and above[0] > kept.released:
            assert above[0] in kept.indices


@given(st.integers(1, 200), st.lists(st.integers(1, 9), min_size=30, max_size=60))
def test_base_advances_under_permanent_backlog(lag, steps):
    """If the released index trails by `lag`, the base trails it by at most `lag` + two steps."""
    kept = Kept()
    for step in steps * 8:
        kept.take(step)
        kept.release(kept.index - lag)
        if kept.index > 2 * lag + 18:
            assert kept.base is not None
            assert kept.base >= kept.released - lag - 18


@given(st.lists(st.integers(1, 9), min_size=3, max_size=60))
def test_base_is_at_most_two_checkpoints_behind_when_releases_keep_up(steps):
    kept = Kept()
    taken = [0, 0]
    for step in steps:
        kept.take(step)
        taken.append(kept.index)
        kept.release(taken[-2])
        assert (kept.base or 0) >= taken[-3]
