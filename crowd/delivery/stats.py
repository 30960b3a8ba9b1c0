"""Delivery statistics of one consumer. They are in memory, and reset with each leader."""

from __future__ import annotations

import math
from collections import Counter, deque
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from crowd.delivery.scheduling.attempt_history import RecentDeliveryActivity, make_attempt_record
from crowd.delivery.scheduling.outcome import AttemptFailure, Outcome, describe_result
from crowd.delivery.scheduling.retry_state import dead_letter_number
from crowd.http.client.failure import FailureKind
from crowd.model.histogram import LatencyHistogram
from crowd.model.message import Position

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.delivery.scheduling.attempt_history import AttemptHistory
    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import ConsumerId

BURST_MIN: Final = 10
"""Dead letters within `BURST_WINDOW_S` that start a burst. Fewer are normal."""

BURST_WINDOW_S: Final = 60.0
"""The window for detecting a burst of dead letters, and the quiet time that ends one."""

BURST_CAUSES_MAX: Final = 64
"""Distinct errors counted per burst. An error's text may vary, and the main one appears early."""


class DeliveryCounters(msgspec.Struct):
    """One consumer's delivery attempts, by outcome. ``unknown`` ones may have caused duplicates."""

    attempts: int = 0
    delivered: int = 0
    retried: int = 0
    unknown: int = 0
    dead: int = 0


class DeadLetterSpikeDetector:
    """Detects many dead letters in a short time. `count` is 0 outside a burst."""

    def __init__(self) -> None:
        self.count = 0
        self.since_s = 0.0
        self._times_s: deque[float] = deque(maxlen=BURST_MIN)
        self._recent_errors: deque[str] = deque(maxlen=BURST_MIN)
        self._causes: Counter[str] = Counter()

    @property
    def main_cause(self) -> str:
        """The most frequent error of the current burst."""
        ((error, _),) = self._causes.most_common(1)
        return error if len(self._causes) == 1 else f"most often {error}"

    def record_dead_letters(self, count: int, now_s: float, error: str) -> None:
        self._times_s.extend([now_s] * min(count, BURST_MIN))
        self._recent_errors.extend([error] * min(count, BURST_MIN))
        if self.count:
            self.count += count
            if error in self._causes or len(self._causes) < BURST_CAUSES_MAX:
                self._causes[error] += count
        elif len(self._times_s) == BURST_MIN and self._times_s[0] >= now_s - BURST_WINDOW_S:
            self.count, self.since_s = max(count, BURST_MIN), self._times_s[0]
            self._causes = Counter(self._recent_errors)
            self._causes[error] += self.count - BURST_MIN

    def ends_at_s(self) -> float | None:
        """Return when the burst ends unless another dead letter follows; None outside a burst."""
        return self._times_s[-1] + BURST_WINDOW_S if self.count else None

    def reset_if_window_has_passed(self, now_s: float) -> None:
        if self.count and now_s >= self._times_s[-1] + BURST_WINDOW_S:
            self.count = 0
            self._times_s.clear()


class DeliveryStats:
    def __init__(
        self, consumer: ConsumerId, ledger: LedgerQueries, history: AttemptHistory,
        log_time_us: Callable[[], int], now_s: float,
    ) -> None:  # fmt: skip
        self.counts = DeliveryCounters()
        self.attempt_times = LatencyHistogram()
        self.delays = LatencyHistogram()
        """Message age at delivery. Replayed messages may be weeks old, and are not included."""
        self.burst = DeadLetterSpikeDetector()
        self.activity = RecentDeliveryActivity(now_s)
        self.last_problem = ""
        self._last_failed = Position(0)
        self._consumer = consumer
        self._ledger = ledger
        self._history = history
        self._log_time_us = log_time_us
        self._log_offset_s = 0.0  # log time minus the pipeline's clock
        self._offset_expires_s = -math.inf

    @property
    def has_dead_letter_burst(self) -> bool:
        """Whether many dead letters were created recently, and not all were replayed or purged."""
        return bool(self.burst.count and self._ledger.dead_letters.stored_bytes(self._consumer))

    @property
    def last_failed_id(self) -> str:
        """The message ID of the latest failure in `activity`, which must have one."""
        return self._ledger.ids.id_for_position(self._last_failed)

    def record_attempt(
        self, position: Position, result: AttemptResult, outcome: Outcome, now_s: float,
        started_s: float | None = None, received_us: int = 0,
    ) -> None:  # fmt: skip
        """Add an attempt to the history; a dead letter's goes under its original message.

        With `started_s`, its duration is recorded too. With `received_us`, the time at which the
        message was accepted, so is the age of a delivered message.
        """
        if isinstance(result, AttemptFailure) and result.kind is FailureKind.FENCED:
            return  # nothing was sent
        is_delivered = outcome is Outcome.DELIVERED
        if started_s is not None:
            self.attempt_times.observe(now_s - started_s)
            if received_us and is_delivered:
                self.record_ages_at_delivery((received_us,), now_s)
        record = make_attempt_record(result, now_s, is_delivered=is_delivered)
        consumer = self._consumer
        if position < 0:
            letter = self._ledger.dead_letters.get(dead_letter_number(position))
            if letter is None:
                return
            consumer, position = letter.consumer, letter.position
            if consumer != self._consumer and (own := self._ledger.consumers.get(self._consumer)):
                record = replace(record, replayed_to=own.settings.name)
        self.activity.attempts.append(record)
        if not is_delivered:
            self._last_failed = position
        self._history.record(consumer, position, record)

    def record_ages_at_delivery(self, received_us: Sequence[int], now_s: float) -> None:
        """Record the time from acceptance to delivery; zero if clock skew makes it negative."""
        # Read log time only once a second: it costs as much as the rest of this method.
        if now_s >= self._offset_expires_s:
            self._offset_expires_s = now_s + 1.0
            self._log_offset_s = self._log_time_us() / 1e6 - now_s
        at_s = now_s + self._log_offset_s
        if len(received_us) == 1:
            self.delays.observe(max(0.0, at_s - received_us[0] / 1e6))
        else:
            ages_s = [max(0.0, at_s - us / 1e6) for us in sorted(received_us)]
            self.delays.observe_sorted_descending(ages_s)

    def count_result(
        self, result: AttemptResult, outcome: Outcome, *, is_dead_lettered: bool
    ) -> None:
        if outcome is Outcome.DELIVERED:
            self.counts.delivered += 1
            self.last_problem = ""
        else:
            self.count_batch([result], [outcome], int(is_dead_lettered))

    def count_batch(
        self,
        results: Sequence[AttemptResult],
        outcomes: Sequence[Outcome],
        dead_count: int,
    ) -> None:
        """Count a batch's outcomes. `dead_count` of its failed messages become dead letters."""
        delivered = outcomes.count(Outcome.DELIVERED)
        failed = len(outcomes) - delivered - dead_count
        unknown = min(failed, outcomes.count(Outcome.UNKNOWN))
        self.counts.delivered += delivered
        self.counts.unknown += unknown
        self.counts.retried += failed - unknown
        pairs = zip(results, outcomes, strict=True)
        failure = next((each for each, outcome in pairs if outcome is not Outcome.DELIVERED), None)
        self.last_problem = "" if failure is None else describe_result(failure)
        self.counts.dead += dead_count
