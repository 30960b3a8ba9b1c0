"""Rate limit on delivery attempts: those of a consumer, or those that bypass its breaker.

Uses GCRA, the generic cell rate algorithm (ITU-T I.371, annex A, virtual scheduling), which stores
one timestamp and needs no refills. It is equivalent to a token bucket of size ``burst``.
"""

from __future__ import annotations

import math
from typing import Final

from crowd.model.units import parse_rate_per_s

RATE_BURST_S: Final = 0.1
"""Burst allowance of a rate limit. It makes up for late timers, so that the rate is reached."""


class AttemptRateLimiter:
    """GCRA rate limiter for delivery attempts.

    Invariant: any window of w seconds has at most ``per_s`` * w + ``burst`` attempts, plus the
    remainder of one batch. Times are integer nanoseconds and the interval is rounded up, so that
    accumulated rounding errors cannot exceed the rate.
    """

    def __init__(self, per_s: float, burst: int, start_s: float) -> None:
        """Start with one attempt available, so that a change of leader adds no burst."""
        assert per_s > 0
        assert burst >= 1
        self.per_s = per_s
        self.burst = burst
        self._interval_ns = math.ceil(1e9 / per_s)
        self._tolerance_ns = (burst - 1) * self._interval_ns
        # GCRA's theoretical arrival time: the next due time if attempts were evenly spaced.
        self._arrival_ns = math.ceil(start_s * 1e9) + self._tolerance_ns

    @classmethod
    def from_text(cls, text: str, start_s: float) -> AttemptRateLimiter:
        """Parse a rate such as ``"200/s"``; raise ValueError if it is invalid."""
        per_s = parse_rate_per_s(text)
        return cls(per_s, max(1, int(per_s * RATE_BURST_S)), start_s)

    @classmethod
    def full(cls, per_s: float, burst: int, start_s: float) -> AttemptRateLimiter:
        """Start with the whole burst available."""
        limiter = cls(per_s, burst, start_s)
        limiter._arrival_ns = math.floor(start_s * 1e9)
        return limiter

    def next_allowed_s(self) -> float:
        return (self._arrival_ns - self._tolerance_ns) / 1e9

    def is_available(self, now_s: float) -> bool:
        return self.next_allowed_s() <= now_s

    def consume(self, now_s: float, count: int = 1) -> None:
        """Count attempts against the limit. One must be allowed; any excess delays later ones."""
        assert self.is_available(now_s), (
            "is_available() must be true before an attempt is counted against the rate limit"
        )
        self._arrival_ns = max(self._arrival_ns, math.ceil(now_s * 1e9)) + self._interval_ns * count

    def consume_without_debt(self, now_s: float) -> None:
        """Count a past attempt, allowed or not. The next is allowed within one interval."""
        now_ns = math.floor(now_s * 1e9)  # rounded down, so that a whole burst fits in one instant
        arrival_ns = min(max(self._arrival_ns, now_ns), now_ns + self._tolerance_ns)
        self._arrival_ns = arrival_ns + self._interval_ns
