"""Sparse index from log time to position, so that a consumer can start at a given time.

Invariant: a sample (t, p) means that every position up to p was accepted at or before t, and every
later one at or after t. Times never decrease and positions increase.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from crowd.ledger.byte_order import array_from_bytes, array_to_bytes
from crowd.ledger.snapshot_header import TIME_SAMPLES_MAX, require_consistent_snapshot
from crowd.model.message import Position

if TYPE_CHECKING:
    from crowd.ledger.snapshot_header import SnapshotHeader

SAMPLE_EVERY_US: Final = 60_000_000
"""Sampling interval for a quiet log: one minute of log time, sampled at the next message."""

SAMPLE_EVERY_POSITIONS: Final = 4_096
"""Sampling interval for a busy log, in positions: at most a few seconds of delivery."""


class TimeToPositionIndex:
    """Sparse map from acceptance time to position, coarser for older times."""

    def __init__(self) -> None:
        self._times_us = array("Q")
        self._positions = array("Q")
        self.due_us = 0
        """Log time at which the next sample is due, unless `due_position` is reached first."""
        self.due_position = 0

    def add_sample(self, log_time_us: int, last_position: int) -> None:
        """Record that the messages after `last_position` are accepted from `log_time_us` on.

        Call this before accepting a batch, once `due_us` or `due_position` is reached. At
        `TIME_SAMPLES_MAX`, every second sample of the older half is dropped, which can only make a
        lookup return an earlier position.
        """
        if len(self._positions) == TIME_SAMPLES_MAX:
            del self._times_us[1 : TIME_SAMPLES_MAX // 2 : 2]
            del self._positions[1 : TIME_SAMPLES_MAX // 2 : 2]
        self._times_us.append(log_time_us)
        self._positions.append(last_position)
        self._update_due_time_and_position()

    def position_before(self, time_us: int) -> Position:
        """Return a position that precedes every message accepted at or after `time_us`.

        Returns 0 if no sample is older than `time_us`.
        """
        slot = bisect_left(self._times_us, time_us)
        return Position(self._positions[slot - 1] if slot else 0)

    def discard_through(self, position: Position) -> None:
        """Forget the acceptance times of the messages up to `position`."""
        slot = bisect_right(self._positions, position)
        del self._times_us[:slot], self._positions[:slot]
        self._update_due_time_and_position()

    def _update_due_time_and_position(self) -> None:
        if self._positions:
            self.due_us = self._times_us[-1] + SAMPLE_EVERY_US
            self.due_position = self._positions[-1] + SAMPLE_EVERY_POSITIONS
        else:
            self.due_us = self.due_position = 0

    def snapshot_state(self) -> bytes:
        """Serialize the samples: all times, then all positions, as big-endian 8-byte integers."""
        return array_to_bytes(self._times_us + self._positions, "big")

    def restore(self, header: SnapshotHeader) -> None:
        require_consistent_snapshot(len(header.time_index) % 16 == 0, part="time index")
        both = array_from_bytes("Q", header.time_index, "big")
        half = len(both) // 2
        self._times_us, self._positions = both[:half], both[half:]
        require_consistent_snapshot(
            all(one <= other for one, other in pairwise(self._times_us)),
            all(one < other for one, other in pairwise(self._positions)),
            not half or self._times_us[-1] <= header.applied.log_time_us,
            not half or header.compactable.position <= self._positions[0],
            not half or self._positions[-1] < header.accepted.last_position,
            part="time index",
        )
        self._update_due_time_and_position()
