"""Memory budget for the bodies of pending requests on all connections (invariant I7). No I/O.

The budget counts bytes received, not bytes declared, so a slow body uses little of it. A body of at
most `PARSE_BYTES_MAX` never waits. A larger body is read freely while half of the budget is unused.
Beyond that it reserves its whole remainder, and can then always finish. Reservations wait in a FIFO
queue, which `fair_share` reorders when several clients compete.

Partial bodies could fill the budget and deadlock. To prevent that, one body at a time may exceed
the limit; the next may do so once that request has its response.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, Final, Protocol

from crowd.http.server.limits import PARSE_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


STALL_CHECKS: Final = 4
"""Consecutive checks, 0.5 s apart, in which a body may grow by under 16 KiB while others wait. That
is 8 KiB/s: half the rate that a body of the smallest default size limit needs to arrive in time.
"""


class MemoryReservationWaiter(Protocol):
    def on_body_memory_reserved(self) -> None:
        """Resume reading the body: the memory that it waited for is now reserved."""


class BodyMemoryBudget:
    """Byte accounting for request bodies, with a queue of pending reservations.

    `used` exceeds `bytes_max` by at most one body, plus twice `PARSE_BYTES_MAX` per connection.
    Invariant: reservations wait only while one body exceeds the limit (`over_limit_body_owner`), and
    releasing that body admits the first of them.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.used = 0
        self.over_limit_body_owner: object | None = None
        """Owner of the one body that may exceed the limit: a connection, and later its request."""
        self.waiting: OrderedDict[MemoryReservationWaiter, int] = OrderedDict()
        """Bytes requested by each waiter, in the order in which they will be granted."""
        self._checks_waited: dict[MemoryReservationWaiter, int] = {}

    @property
    def is_over_half_used(self) -> bool:
        """Whether over half of the budget is used, so large bodies must reserve memory first."""
        return self.used * 2 > self.bytes_max

    def charge(self, size_bytes: int) -> None:
        """Count `size_bytes` as used, regardless of the limit."""
        self.used += size_bytes

    def release(self, size_bytes: int, body_owner: object) -> None:
        """Free all the bytes that one body holds, and grant the reservations that now fit."""
        self.used -= size_bytes
        assert self.used >= 0, "more bytes were released than were reserved from the memory budget"
        if self.over_limit_body_owner is not None:
            if self.over_limit_body_owner is body_owner:
                self.over_limit_body_owner = None
            self._grant_queued_reservations()

    def reserve_bytes_or_enqueue(self, waiter: MemoryReservationWaiter, size_bytes: int) -> bool:
        if not self.waiting and self._try_reserve_bytes(waiter, size_bytes):
            return True
        self.waiting[waiter] = size_bytes
        return False

    def transfer_body_ownership(self, old_owner: object, new_owner: object) -> None:
        """Record that a body has passed from its connection to its request, which will release it.

        This matters only for the one body that is allowed to exceed the memory limit.
        """
        if self.over_limit_body_owner is old_owner:
            self.over_limit_body_owner = new_owner

    def remove_waiter(self, waiter: MemoryReservationWaiter) -> None:
        self.waiting.pop(waiter, None)
        self._checks_waited.pop(waiter, None)

    def move_to_front(self, waiters: Sequence[MemoryReservationWaiter]) -> None:
        """Put `waiters` first in the queue, and grant the reservations that then fit."""
        for waiter in reversed(waiters):
            self.waiting.move_to_end(waiter, last=False)
        self._grant_queued_reservations()

    def count_check_and_find_overdue(self, checks_min: int) -> set[MemoryReservationWaiter]:
        """Count one periodic check; return the waiters that have waited for `checks_min`."""
        self._checks_waited = {each: self._checks_waited.get(each, 0) + 1 for each in self.waiting}
        return {each for each, checks in self._checks_waited.items() if checks >= checks_min}

    def _try_reserve_bytes(self, waiter: MemoryReservationWaiter, size_bytes: int) -> bool:
        if self.used + size_bytes > self.bytes_max:
            if self.over_limit_body_owner is not None:
                return False
            self.over_limit_body_owner = waiter
        self.used += size_bytes
        return True

    def _grant_queued_reservations(self) -> None:
        while self.waiting:
            waiter, size_bytes = next(iter(self.waiting.items()))
            if not self._try_reserve_bytes(waiter, size_bytes):
                return
            self.remove_waiter(waiter)
            waiter.on_body_memory_reserved()


class StalledBodyDetector[Body]:
    """Detects request bodies that barely progress while other requests wait for memory.

    It counts checks instead of seconds, so that a pause of this process does not penalize
    producers.
    """

    def __init__(self) -> None:
        self._seen: dict[Body, tuple[int, int]] = {}

    def find_stalled_bodies(self, received_bytes: Mapping[Body, int]) -> list[Body]:
        """Return the stalled bodies, given the bytes received of each body that is being read."""
        seen: dict[Body, tuple[int, int]] = {}
        for body, current_bytes in received_bytes.items():
            checks, baseline_bytes = self._seen.get(body, (0, current_bytes))
            has_progressed = current_bytes - baseline_bytes >= PARSE_BYTES_MAX
            seen[body] = (0, current_bytes) if has_progressed else (checks + 1, baseline_bytes)
        self._seen = seen
        return [body for body, (checks, _) in seen.items() if checks > STALL_CHECKS]
