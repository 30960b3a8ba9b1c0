"""Per-key ordering of the dead letters that are redelivered to an ordered consumer.

They go one at a time per key, in the order of their original positions. Their numbers cannot be
used, because a dead letter that fails again gets a new one.

    key unknown -> queued behind its key -> head of its key (moved to the pending queue) -> removed
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from typing import TYPE_CHECKING, Final

from crowd.delivery.scheduling.order import OrderingKeyQueues
from crowd.delivery.scheduling.retry_state import dead_letter_number

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from crowd.delivery.scheduling.retry_state import RetryState
    from crowd.model.message import Position

QUEUED_MAX: Final = 1_000
"""Dead letters queued behind their keys at which no more keys are read. Each payload is read twice:
for its key, and for the attempt.
"""


class RedeliveryOrderingQueues:
    def __init__(self) -> None:
        self._unkeyed: list[tuple[Position, RetryState]] = []  # a heap, by original position
        self._key_queues = OrderingKeyQueues()
        self._behind: dict[Position, RetryState] = {}
        self.is_complete = True
        """Whether all dead letters have been added. Until then the next one is unknown."""

    def add(self, original_position: Position, retry: RetryState) -> None:
        """Add a dead letter, unless it already waits for its ordering key."""
        if retry.position not in self._behind:
            heappush(self._unkeyed, (original_position, retry))

    @property
    def next_position_needing_key(self) -> Position | None:
        """The (negative) position of the oldest dead letter whose key is not known yet, or None."""
        if not self._unkeyed or not self.is_complete or len(self._behind) >= QUEUED_MAX:
            return None
        return self._unkeyed[0][1].position

    def enqueue_next(self, key: bytes | None) -> RetryState | None:
        """Give the oldest dead letter without a key its `key`; return it if it may be sent now."""
        _, retry = heappop(self._unkeyed)
        if self._key_queues.enqueue(retry.position, key):
            return retry
        self._behind[retry.position] = retry
        return None

    def key_of(self, position: Position) -> bytes | None:
        return self._key_queues.key_of(position)

    def release_key(self, position: Position) -> RetryState | None:
        """Remove the oldest dead letter of an ordering key; return its successor, if any."""
        head = self._key_queues.remove_head(position)
        return None if head is None else self._behind.pop(head)

    def drop_all_except(self, dead_letter_numbers: Collection[int]) -> None:
        """Drop other dead letters whose key is unknown. The caller drops the rest in their turn."""
        self._unkeyed = [
            each
            for each in self._unkeyed
            if dead_letter_number(each[1].position) in dead_letter_numbers
        ]
        heapify(self._unkeyed)

    def queued_retry_states(self) -> Iterator[RetryState]:
        yield from (retry for _, retry in self._unkeyed)
        yield from self._behind.values()
