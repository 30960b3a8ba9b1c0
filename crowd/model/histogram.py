"""Latency histogram. No I/O.

It is updated for every message, so it is a plain list and a sum: a library histogram would take a
lock on each update. ``crowd.admin.prometheus`` exports it.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

BOUNDS_S: Final = (
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 15.0, 60.0, 600.0, 3600.0,
)  # fmt: skip
"""Upper bounds of the buckets of every histogram, spanning an fsync to a one-hour consumer outage.
Each extra bucket would add time series for every consumer.
"""


class LatencyHistogram:
    """Counts of durations per bucket, and their sum in seconds. The last bucket is unbounded."""

    __slots__ = ("counts", "seconds")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.seconds = 0.0

    def observe(self, took_s: float) -> None:
        self.counts[bisect_left(BOUNDS_S, took_s)] += 1
        self.seconds += took_s

    def observe_sorted_descending(self, took_s: Sequence[float]) -> None:
        """Record a non-empty sequence of durations, sorted in descending order.

        Durations that end together span few buckets, so each bucket's share is found by bisection.
        """
        ascending_s, counted = took_s[::-1], 0
        last = bisect_left(BOUNDS_S, took_s[0])
        for bucket in range(bisect_left(BOUNDS_S, took_s[-1]), last):
            end = bisect_right(ascending_s, BOUNDS_S[bucket])
            self.counts[bucket] += end - counted
            counted = end
        self.counts[last] += len(took_s) - counted
        self.seconds += sum(took_s)
