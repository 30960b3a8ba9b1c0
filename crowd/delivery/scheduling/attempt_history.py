"""Recent attempt history, used to explain why a message has not been delivered.

The history is only in the leader's memory, so a new leader starts with none. Failures and
deliveries are stored separately, or a busy consumer's deliveries would evict another's failures.
``crowd.delivery.wait_reasons`` interprets the history.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from crowd.delivery.scheduling.outcome import ConsumerResponse

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.model.message import ConsumerId, Position

FAILED_MAX: Final = 2_000
"""Most recently failed messages kept: about 5 MB with their attempts."""

PER_MESSAGE_MAX: Final = 5
"""Attempts kept per message. Repeated failures are mostly alike."""

EXCERPT_BYTES_MAX: Final = 200
"""Response body bytes kept: enough for an error message."""

DELIVERED_MAX: Final = 10_000
"""Deliveries kept: about 2 MB, or ten seconds at 1,000 per second."""

RECENT_ATTEMPTS_MAX: Final = 12
"""Recent attempts shown in each consumer's status."""

SPAN_S: Final = 10.0
"""Throughput is averaged over one to two times this interval."""


class AttemptRecord(msgspec.Struct, frozen=True, gc=False):
    """One finished delivery attempt: its result, end time (leader's clock) and success."""

    at_s: float
    result: AttemptResult
    is_delivered: bool
    replayed_to: str = ""
    """The recipient, if it is not the consumer whose dead letter this is."""
    earlier_failures: int = 0
    """Set only for a failure. It includes those whose records were evicted."""


class AttemptHistory:
    """In-memory record of all consumers' recent delivery attempts, for ``crowd why``."""

    def __init__(self) -> None:
        self._failed: OrderedDict[tuple[ConsumerId, Position], tuple[AttemptRecord, ...]] = (
            OrderedDict()
        )
        self._delivered: deque[tuple[ConsumerId, Position, AttemptRecord]] = deque(
            maxlen=DELIVERED_MAX
        )

    def record(self, consumer: ConsumerId, position: Position, attempt: AttemptRecord) -> None:
        if attempt.is_delivered:
            self._delivered.append((consumer, position, attempt))
            return
        key = consumer, position
        before = self._failed.pop(key, ())
        if before:
            attempt = replace(attempt, earlier_failures=before[-1].earlier_failures + 1)
        self._failed[key] = (*before[1 - PER_MESSAGE_MAX :], attempt)
        if len(self._failed) > FAILED_MAX:
            self._failed.popitem(last=False)

    def last_failure(self, consumer: ConsumerId, position: Position) -> AttemptResult | None:
        failed = self._failed.get((consumer, position))
        return None if failed is None else failed[-1].result

    def attempts_for(self, position: Position) -> dict[ConsumerId, tuple[AttemptRecord, ...]]:
        """Return a message's attempts by consumer, oldest first. Takes about 1 ms."""
        found = {
            consumer: records
            for (consumer, other), records in self._failed.items()
            if other == position
        }
        for consumer, other, record in self._delivered:
            if other == position:
                found[consumer] = (*found.get(consumer, ()), record)
        return found

    def clear(self) -> None:
        self._failed.clear()
        self._delivered.clear()


def count_attempts(records: Sequence[AttemptRecord]) -> int:
    return records[0].earlier_failures + len(records) if records else 0


def make_attempt_record(
    result: AttemptResult, now_s: float, *, is_delivered: bool
) -> AttemptRecord:
    """Return the record of an attempt that just ended, with the response body truncated."""
    if isinstance(result, ConsumerResponse) and (
        result.headers_and_body is not None or len(result.body_excerpt) > EXCERPT_BYTES_MAX
    ):
        result = replace(
            result, headers_and_body=None, body_excerpt=result.body_excerpt[:EXCERPT_BYTES_MAX]
        )
    return AttemptRecord(now_s, result, is_delivered)


class RecentDeliveryActivity:
    """One consumer's latest delivery attempts and deliveries per second, for status reports."""

    def __init__(self, now_s: float) -> None:
        self.since_s = now_s
        self.attempts: deque[AttemptRecord] = deque(maxlen=RECENT_ATTEMPTS_MAX)
        self._older = self._newer = (now_s, 0)

    def sample_throughput(self, now_s: float, delivered_total: int) -> None:
        since_s = now_s - self._newer[0]
        if since_s >= SPAN_S:
            now = (now_s, delivered_total)
            self._older, self._newer = now if since_s >= 2 * SPAN_S else self._newer, now

    def throughput_per_s(self, now_s: float, delivered_total: int) -> float:
        at_s, before = self._older
        return round((delivered_total - before) / max(1.0, now_s - at_s), 1)
