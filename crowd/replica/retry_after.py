"""Estimation of ``Retry-After`` from the rate at which a backlog drains. No I/O.

The rate is computed from the replicated totals of delivered, skipped and dead-lettered messages.
Every node applies the same entries, so all nodes give nearly the same estimate.
``crowd.replica.backpressure`` determines when a backlog is full.

The rate is the higher of the averages over the last `SHORT_WINDOW_S` and `LONG_WINDOW_S`. The short
window reacts quickly when a consumer recovers, and the long one bridges the pauses of a bursty
consumer. Overestimating costs a producer one more rejection; underestimating makes it wait
needlessly. Periods with an empty backlog say nothing about the rate and are excluded.
"""

from __future__ import annotations

import math
from collections import deque
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from collections.abc import Sequence

SHORT_WINDOW_S: Final = 10.0
LONG_WINDOW_S: Final = 60.0
SAMPLE_INTERVAL_S: Final = 1.0
"""Sampling interval, which gives about 60 samples. No rate is computed over a shorter period."""
WAIT_MIN_S: Final = 1
WAIT_MAX_S: Final = 3_600
"""Maximum Retry-After. No estimate is meaningful beyond an hour."""
STALLED_WAIT_MAX_S: Final = 60
"""Maximum Retry-After while nothing drains. Below it, the wait equals the length of the stall."""
MARGIN_SHARE: Final = 64
"""A producer should return when the backlog is 1/64 below its limit, so that slightly earlier
producers have not refilled it. `MARGIN_S` caps this margin.
"""
MARGIN_S: Final = 10.0
"""Maximum time to drain the margin: once some messages fit, waiting longer is pointless."""
JITTER_SLOTS: Final = 16
"""Number of groups over which the retries of simultaneously rejected producers are spread."""
_JITTER_STRIDE: Final = 5
"""Coprime with `JITTER_SLOTS`, so consecutive producers land far apart and every slot is used."""


class _DrainedTotalAtTime(msgspec.Struct, frozen=True, gc=False):
    at_s: float
    drained: int


class BacklogDrainRate:
    """Estimator of how fast a backlog drains, from a cumulative count of bytes or messages."""

    def __init__(self) -> None:
        self._samples: deque[_DrainedTotalAtTime] = deque()

    def record_sample(self, now_s: float, total_drained: int, *, is_empty: bool = False) -> None:
        """Record how much has left the backlog so far, at monotonic time `now_s`.

        May be called at any frequency. The history is reset if the backlog `is_empty`, or if the
        total decreased, which means that the state was replaced by a snapshot.
        """
        samples = self._samples
        if is_empty or (samples and total_drained < samples[-1].drained):
            samples.clear()
        if len(samples) > 1 and samples[-1].at_s - samples[-2].at_s < SAMPLE_INTERVAL_S:
            samples.pop()
        samples.append(_DrainedTotalAtTime(now_s, total_drained))
        while now_s - samples[0].at_s > LONG_WINDOW_S:
            samples.popleft()

    @property
    def drained_per_second(self) -> float:
        """Bytes or messages that leave the backlog per second; 0 if stalled or not yet known."""
        samples = self._samples
        if not samples:
            return 0.0
        since_s = samples[-1].at_s - SHORT_WINDOW_S
        recent = next(each for each in samples if each.at_s >= since_s)
        return max(
            _drained_per_second_between(samples[0], samples[-1]),
            _drained_per_second_between(recent, samples[-1]),
        )

    @property
    def seconds_without_progress(self) -> float:
        """Seconds since the backlog last drained at all, up to about `LONG_WINDOW_S`."""
        samples = self._samples
        if not samples:
            return 0.0
        first = next(each for each in samples if each.drained == samples[-1].drained)
        return samples[-1].at_s - first.at_s

    def with_size_and_limit(
        self, size: int, limit: int, message_size: int
    ) -> BacklogSizeAndDrainRate:
        """Combine this drain rate with a backlog's size and limit, to estimate Retry-After.

        All arguments are in bytes, or all count messages, in which case `message_size` is 1.
        """
        return BacklogSizeAndDrainRate(
            size, limit, self.drained_per_second, message_size, self.seconds_without_progress
        )


def _drained_per_second_between(first: _DrainedTotalAtTime, last: _DrainedTotalAtTime) -> float:
    elapsed_s = last.at_s - first.at_s
    return (last.drained - first.drained) / elapsed_s if elapsed_s >= SAMPLE_INTERVAL_S else 0.0


class BacklogSizeAndDrainRate(msgspec.Struct, frozen=True, gc=False):
    """A backlog's `size`, `limit` and drain `rate` per second, for estimating Retry-After.

    The unit is bytes or messages. `smallest` is the least amount that frees capacity, about one
    message. If the rate is 0, `stalled_s` is how long the backlog has been stalled.
    """

    size: int
    limit: int
    rate: float
    smallest: int = 1
    stalled_s: float = LONG_WINDOW_S

    @property
    def is_full(self) -> bool:
        """Whether the limit is reached. A limit of 0 means unlimited."""
        return 0 < self.limit <= self.size

    @property
    def retry_after_s(self) -> int:
        """Estimated seconds until the backlog has room, from `WAIT_MIN_S` to `WAIT_MAX_S`."""
        if self.rate <= 0:
            return min(max(math.ceil(self.stalled_s), WAIT_MIN_S), STALLED_WAIT_MAX_S)
        margin = max(self.smallest, min(self.limit / MARGIN_SHARE, self.rate * MARGIN_S))
        excess = max(0, self.size - self.limit) + margin
        return max(math.ceil(min(excess / self.rate, WAIT_MAX_S)), WAIT_MIN_S)


def estimate_retry_after_s(backlogs: Sequence[BacklogSizeAndDrainRate]) -> int:
    """Return the estimated seconds until none of `backlogs` is full, or 0 if none is full now."""
    return max((each.retry_after_s for each in backlogs if each.is_full), default=0)


def with_jitter(retry_after_s: int, jitter_seed: int) -> int:
    """Return `retry_after_s` plus a deterministic jitter, so that producers do not retry at once.

    The jitter ranges up to half of `retry_after_s`, and spans at least one second.
    """
    slot = jitter_seed * _JITTER_STRIDE % JITTER_SLOTS
    return retry_after_s + slot * (max(1, retry_after_s // 2) + 1) // JITTER_SLOTS
