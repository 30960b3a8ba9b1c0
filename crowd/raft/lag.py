"""Detection of a leader whose own disk is stalled.

The leader should step down when a majority that excludes it has more of the log on disk, and its
own disk has made no progress for a second. If all disks are slow, no other node would do better, so
it stays. Reactor thread only.
"""

from __future__ import annotations

from typing import Final

LOOKS_MAX: Final = 2
"""Consecutive checks without disk progress before stepping down. Checks run every half second."""


class Lag:
    """Counts the consecutive checks in which the leader's disk was stalled behind its followers."""

    def __init__(self) -> None:
        self._durable_index = 0
        self._looks = 0

    def look(self, durable_index: int, others_index: int) -> bool:
        """Record a check and return whether the leader should step down.

        `others_index` is the highest index that is durable on a majority excluding the leader.
        """
        stands = durable_index == self._durable_index
        self._durable_index = durable_index
        self._looks = self._looks + 1 if stands and others_index > durable_index else 0
        return self._looks >= LOOKS_MAX
