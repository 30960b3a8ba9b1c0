"""Memory budget for the bodies of pending requests on all connections (invariant I7). No I/O.

The budget counts bytes received, not bytes declared, so a slow body uses little of it. A body of at
most `PARSE_BYTES_MAX` never waits. A larger body is read freely while half of the budget is unused.
Beyond that it reserves its whole remainder, in FIFO order, and can then always finish.

Partial bodies could fill the budget and deadlock. To prevent that, one body at a time may exceed
the limit (the overdraft); the next may do so once that request has its response.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Generic, Protocol, TypeVar

from crowd.http.server.limits import PARSE_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Mapping

Body = TypeVar("Body")

STALL_CHECKS: Final = 4
"""Consecutive checks, 0.5 s apart, in which a body may grow by under 16 KiB while others wait. That
is 8 KiB/s: half the rate that a body of the smallest default size limit needs to arrive in time.
"""


class MemoryReservationWaiter(Protocol):
    def on_budget_granted(self) -> None:
        """Resume reading the body: the memory that it waited for is now reserved."""


class BodyMemoryBudget:
    """Byte accounting for request bodies, with a FIFO queue of pending reservations.

    `used` exceeds `bytes_max` by at most one body, plus twice `PARSE_BYTES_MAX` per connection.
    Invariant: while there are waiters, `overdraft_holder` is set, and its release admits the first.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.used = 0
        self.overdraft_holder: object | None = None
        """The one holder that may exceed the limit: a connection, and later its request."""
        self.waiting: dict[MemoryReservationWaiter, int] = {}
        """Bytes requested by each waiter, in arrival order."""

    @property
    def is_over_half_used(self) -> bool:
        """Whether over half of the budget is used, so large bodies must reserve memory first."""
        return self.used * 2 > self.bytes_max

    def charge(self, amount: int) -> None:
        """Count `amount` bytes as used, regardless of the limit."""
        self.used += amount

    def release(self, amount: int, holder: object) -> None:
        """Free the `amount` bytes that `holder` still has, and grant reservations that now fit."""
        self.used -= amount
        assert self.used >= 0, "more bytes were released than were reserved from the memory budget"
        if self.overdraft_holder is not None:
            if self.overdraft_holder is holder:
                self.overdraft_holder = None
            self._grant_queued_reservations()

    def reserve_bytes_or_enqueue(self, waiter: MemoryReservationWaiter, amount: int) -> bool:
        if not self.waiting and self._try_reserve_bytes(waiter, amount):
            return True
        self.waiting[waiter] = amount
        return False

    def transfer_overdraft(self, holder: object, successor: object) -> None:
        """If `holder` is the one body allowed to exceed the budget, make `successor` that body."""
        if self.overdraft_holder is holder:
            self.overdraft_holder = successor

    def remove_waiter(self, waiter: MemoryReservationWaiter) -> None:
        self.waiting.pop(waiter, None)

    def _try_reserve_bytes(self, waiter: MemoryReservationWaiter, amount: int) -> bool:
        if self.used + amount > self.bytes_max:
            if self.overdraft_holder is not None:
                return False
            self.overdraft_holder = waiter
        self.used += amount
        return True

    def _grant_queued_reservations(self) -> None:
        while self.waiting:
            waiter, amount = next(iter(self.waiting.items()))
            if not self._try_reserve_bytes(waiter, amount):
                return
            del self.waiting[waiter]
            waiter.on_budget_granted()


class StalledBodyDetector(Generic[Body]):
    """Detects request bodies that barely progress while other requests wait for memory.

    It counts checks instead of seconds, so that a pause of this process does not penalize
    producers.
    """

    def __init__(self) -> None:
        self._seen: dict[Body, tuple[int, int]] = {}

    def find_stalled_bodies(self, received: Mapping[Body, int]) -> list[Body]:
        """Return the stalled bodies, given the bytes received of each body that is being read."""
        seen: dict[Body, tuple[int, int]] = {}
        for body, current_bytes in received.items():
            checks, baseline_bytes = self._seen.get(body, (0, current_bytes))
            has_progressed = current_bytes - baseline_bytes >= PARSE_BYTES_MAX
            seen[body] = (0, current_bytes) if has_progressed else (checks + 1, baseline_bytes)
        self._seen = seen
        return [body for body, (checks, _) in seen.items() if checks > STALL_CHECKS]
