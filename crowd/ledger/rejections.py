"""Positions of writes that the upstream rejected while their client waited for the response.

A rejected write is never replayed and never reported as delivered.

Invariant: every rejected position above `horizon` is in the set. Nothing is known about positions
at or below it, so no consumer or replay may start there, and none is reported as delivered.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.ledger.ranges import RangeSet
from crowd.ledger.snapshot_header import SnapshotFields, decode_ranges, require_consistent_snapshot
from crowd.model.command import REJECT_SINCE
from crowd.model.message import Position

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.ledger.snapshot_header import SnapshotHeader

RANGES_MAX: Final = 131_072
"""Maximum ranges of rejected positions: 2 MiB in each checkpoint and digest."""

DROPPED_AT_ONCE: Final = 64
"""Rejections evicted at a time, since removing from the front of an array moves the rest."""


class ConsumerRejectedMessages:
    """Size-limited set of the messages that a consumer rejected while their client waited.

    The oldest are dropped: nothing is known about the messages up to position ``horizon``.
    """

    def __init__(self, ranges_max: int = RANGES_MAX) -> None:
        self.horizon = Position(0)
        self._ranges_max = ranges_max
        self._positions = RangeSet()

    def __contains__(self, position: int) -> bool:
        return position in self._positions

    def add(self, position: Position) -> None:
        """Record that a consumer rejected a message. If the set is full, forget the oldest ones."""
        if position <= self.horizon:
            return
        self._positions.add(position, position)
        if len(self._positions) > self._ranges_max:
            self.discard_through(Position(self._positions.values_after(0, DROPPED_AT_ONCE)[-1]))

    def discard(self, position: Position) -> None:
        """Forget that a consumer rejected a message, because an operator is redelivering it."""
        self._positions.discard(position, position)

    def discard_through(self, position: Position) -> None:
        """Forget which of the messages up to `position` a consumer rejected."""
        rejected = self._positions
        last = position if position in rejected else rejected.end_of_last_range_below(position)
        if last is not None:
            self.horizon = Position(last)
            self._positions.discard_through(last)

    def rejected_ranges_after(self, position: Position) -> Iterator[tuple[int, int]]:
        """Yield the position ranges of writes that a consumer rejected, ending after `position`."""
        return ((first, last) for first, last in self._positions if last > position)

    def snapshot_state(self) -> SnapshotFields:
        """Return which messages consumers rejected, for a snapshot; empty if none ever was."""
        if not (self.horizon or self._positions):
            return []
        return [self.horizon, self._positions.to_bytes()]

    def restore(self, header: SnapshotHeader) -> None:
        if not header.accepted.rejected:
            return
        self.horizon, ranges = header.accepted.rejected
        self._positions = decode_ranges(ranges, "rejected positions")
        require_consistent_snapshot(
            header.format >= REJECT_SINCE,
            self.horizon <= header.accepted.last_position,
            not self._positions.overlaps(0, self.horizon),
            not self._positions.values_after(header.accepted.last_position, 1),
            part="rejections",
        )
