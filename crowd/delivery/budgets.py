"""Limits that all consumers share: memory for messages in flight, and time in the reactor."""

from __future__ import annotations

import math
from typing import Final

DEFAULT_LIMIT_BYTES: Final = 64 << 20

SHARE: Final = 0.2
"""Delivery's share of a saturated reactor while producers wait. With unmeasured overhead the total
is at most 30%.
"""

BURST_S: Final = 0.002
"""Bucket capacity: about twenty attempts, which delay a producer less than its fsync does."""

ITERATION_S: Final = 0.002
"""While producers wait, delivery may use the idle part of this interval regardless of its share. It
equals a burst, so the worst-case delay is the same.
"""


class InFlightMemoryBudget:
    """Limit on the bytes of all messages in flight to consumers (`limits.delivery_memory`).

    Half of the limit is first come, first served. The other half is divided equally, so slow
    consumers cannot take what a fast one needs. A consumer with nothing in flight can always start
    a request.

    Invariant: the bytes in flight are at most the limit plus one request per consumer.
    """

    def __init__(self) -> None:
        self.limit_bytes = DEFAULT_LIMIT_BYTES
        self.consumer_count = 1
        self.used_bytes = 0
        self._used_by: dict[object, int] = {}

    def has_capacity_for(self, consumer: object) -> bool:
        return self.bytes_left_for(consumer) > 0

    def bytes_left_for(self, consumer: object) -> float:
        """Return how much a consumer may reserve. Its last request may exceed that."""
        half = self.limit_bytes / 2
        own_left = half / self.consumer_count - self._used_by.get(consumer, 0)
        return max(half - self.used_bytes, own_left)

    def reserve(self, consumer: object, size_bytes: int) -> None:
        if size_bytes:  # an entry that is never released would keep its pipeline alive
            self.used_bytes += size_bytes
            self._used_by[consumer] = self._used_by.get(consumer, 0) + size_bytes

    def release(self, consumer: object, size_bytes: int) -> None:
        if consumer not in self._used_by:
            return  # a late result after `release_all`
        self.used_bytes -= size_bytes
        left = self._used_by.pop(consumer) - size_bytes
        if left:
            self._used_by[consumer] = left

    def release_all(self, consumer: object) -> None:
        """Release the bytes of a consumer whose attempts may never end."""
        self.used_bytes -= self._used_by.pop(consumer, 0)


class ReactorTimeBudget:
    """Token bucket, in seconds of work, that keeps delivery from delaying incoming requests.

    It applies only while producers wait for responses. Delivery may use the larger of a guaranteed
    `SHARE` of the reactor's time and the idle time of the last reactor iteration.

    Work is the thread's CPU time, plus waits for the disk. Elapsed time would overcharge delivery on
    a contended host: each request wakes a consumer, which may take the CPU from the node.

    Invariant: over any interval in which `available_s` is obeyed, the work done is at most `SHARE`
    of the interval, plus its idle time, `BURST_S` and the excess of the last piece of work.
    """

    def __init__(self) -> None:
        self._left_s = BURST_S
        self._refilled_s = -math.inf

    def _refill(self, now_s: float) -> None:
        if now_s > self._refilled_s:
            self._left_s = min(BURST_S, self._left_s + (now_s - self._refilled_s) * SHARE)
            self._refilled_s = now_s

    def deduct_delivery_time_s(self, seconds: float) -> None:
        """Deduct time spent on delivery. The debt is at most `BURST_S`.

        Work is also charged while the budget does not apply. Without the cap, the first request
        from a producer would then stop delivery for minutes instead of about 10 ms.
        """
        self._left_s = max(-BURST_S, self._left_s - seconds)

    def available_s(self, now_s: float, non_delivery_cpu_s: float) -> float:
        """Return how many seconds of delivery work may run now.

        `non_delivery_cpu_s` is the CPU time that the reactor has spent on other work since the last
        run.
        """
        self._refill(now_s)
        return max(self._left_s, ITERATION_S - non_delivery_cpu_s)

    def refill_delay_s(self, now_s: float) -> float:
        """Return how long throttled delivery should sleep: until half of its allowance is back.

        It is at most `ITERATION_S`, because the reactor may become idle earlier.
        """
        self._refill(now_s)
        return max(0.0, min(ITERATION_S, (BURST_S / 2 - self._left_s) / SHARE))
