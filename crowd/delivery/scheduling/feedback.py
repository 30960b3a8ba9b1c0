"""Decides which attempt results are evidence of a consumer's health, not one message's."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.delivery.scheduling.circuit_breaker import CircuitBreaker, ProbeFailureCause
from crowd.delivery.scheduling.concurrency import ConcurrencyLimiter
from crowd.delivery.scheduling.outcome import (
    AttemptFailure,
    ConsumerResponse,
    Outcome,
    describe_result,
    has_one_response_for_whole_batch,
    http_status_or_equivalent,
    is_consumer_wide_failure,
    is_overload,
    is_response_from_consumer_itself,
    is_sender_side_failure,
    is_throttling,
    may_be_caused_by_one_message,
)
from crowd.delivery.scheduling.retry_state import is_pseudo_position
from crowd.http.client.failure import FailureKind
from crowd.model.message import Position

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.delivery.scheduling.pending_queue import PendingMessageQueue
    from crowd.delivery.scheduling.retry_state import InFlightAttempt
    from crowd.delivery.scheduling.settings import SchedulerSettings

UNTRIED_URL_PROBE_S: Final = 1.0
"""Long enough to resolve that URL's host name. Each probe goes to the next address."""


class AttemptFeedback:
    """Owns a consumer's circuit breaker and concurrency limiter, and reports attempts to them.

    It calls `on_breaker_change(now_s)` when the breaker opens or closes.
    """

    def __init__(
        self,
        settings: SchedulerSettings,
        queue: PendingMessageQueue,
        on_breaker_change: Callable[[float], None],
    ) -> None:
        self._settings = settings
        self._queue = queue
        self._on_breaker_change = on_breaker_change
        is_totally_ordered = settings.order.by == "all"
        self.breaker = CircuitBreaker(settings.breaker, is_totally_ordered=is_totally_ordered)
        self.limiter = ConcurrencyLimiter(settings.concurrency, adaptive=settings.adaptive)
        self.is_unreachable = False
        """Whether the last attempt got no connection."""
        self.last_probe = Position(0)
        self.last_probe_retry_after_s: float | None = None
        self._overloaded: set[Position] = set()  # up to two messages since the last delivery

    def reconfigure(self, settings: SchedulerSettings) -> None:
        self._settings = settings
        self.breaker.reconfigure(settings.breaker, is_totally_ordered=settings.order.by == "all")
        self.limiter.reconfigure(settings.concurrency, adaptive=settings.adaptive)

    def continue_from(self, predecessor: AttemptFeedback) -> None:
        """Take over the breaker and the limiter of a scheduler that is no longer used."""
        self.breaker, self.limiter = predecessor.breaker, predecessor.limiter
        self.is_unreachable = predecessor.is_unreachable
        self.reconfigure(self._settings)

    def record_success(self, now_s: float) -> None:
        """Report a success. If the breaker closes, begin slow start with the oldest messages."""
        self._overloaded.clear()
        self.is_unreachable = False
        if self.breaker.close_on_delivery(now_s):
            self.limiter.enter_slow_start(now_s)
            self._queue.prioritize_retries(now_s, alternate_with_new=self.breaker.reopened_at_once)
            self._on_breaker_change(now_s)

    def record_failure(
        self, result: AttemptResult, outcome: Outcome, flight: InFlightAttempt, now_s: float
    ) -> None:
        """Report a failed request to the circuit breaker and the concurrency limiter.

        - A failure on crowd's side is ignored.
        - So is that of a redelivered dead letter, which has failed before, unless it tests an open
          breaker.
        - So is that of one instance while another is healthy, unless it tests an open breaker or is
          configured to open it. The pool avoids that instance, so the consumer is not failing.
        - A status that is configured to dead-letter the message counts as a success.
        """
        breaker, queue, position = self.breaker, self._queue, flight.message.position
        if is_sender_side_failure(result):
            return
        if outcome is Outcome.DEAD:
            self.record_success(now_s)
            return
        if result.is_isolated and not flight.is_probe and outcome is not Outcome.HOLD:
            return
        reason, wait_s = describe_result(result), self._settings.backoff.retry_after_s(result)
        if wait_s is not None:
            reason += f", Retry-After {wait_s:g} s"
        is_default = not (breaker.has_custom_threshold or self._settings.order.is_ordered)
        self.is_unreachable = is_default and is_consumer_wide_failure(result)
        if flight.is_probe:
            self.last_probe, self.last_probe_retry_after_s = position, wait_s
            can_try_other_message = queue.has_unattempted_messages or bool(queue.retries)
            cause = self._classify_failed_probe(result)
            breaker.record_probe_failure(
                now_s, reason, wait_s, cause=cause, can_try_other_message=can_try_other_message
            )
            queue.probe_failed_through = max(queue.probe_failed_through, position)
        elif not is_pseudo_position(position):
            is_poison = all(message.own_failures for message in flight.all_messages)
            # If only one message triggers the bug, its retries must not keep stopping the others.
            is_bug = isinstance(result, AttemptFailure) and result.kind is FailureKind.INTERNAL
            has_opened = breaker.record_failure(
                position,
                now_s,
                reason,
                wait_s,
                count_repeat_failure=is_consumer_wide_failure(result)
                or queue.is_head_of_line_blocked,
                opens_at_once=outcome is Outcome.HOLD or (is_bug and not is_poison),
                is_poison_message=is_poison,
                is_application_error=is_response_from_consumer_itself(result),
            )
            if has_opened:
                self._on_breaker_change(now_s)
        if not is_pseudo_position(position) and is_overload(result):
            self._record_overload(result, flight, now_s)
        self._probe_untried_url(result, now_s)

    def _probe_untried_url(self, result: AttemptResult, now_s: float) -> None:
        """Shorten an open breaker's pause: the response says nothing about a URL that was just added."""
        if self.breaker.is_open and isinstance(result, ConsumerResponse) and result.has_untried_url:
            self.breaker.probe_now(now_s + UNTRIED_URL_PROBE_S)

    def _record_overload(
        self, result: AttemptResult, flight: InFlightAttempt, now_s: float
    ) -> None:
        # One message that causes overload again and again must not lower the limit.
        if len(self._overloaded) < 2:
            self._overloaded.add(flight.message.position)
        throttled = is_throttling(result) and len(self._overloaded) > 1
        if throttled or not flight.message.attempts:
            self.limiter.record_overload(now_s, flight.started_s, throttled=throttled)

    def record_batch(
        self, results: Sequence[AttemptResult], outcomes: Sequence[Outcome],
        flight: InFlightAttempt, now_s: float, others_in_flight: int,
    ) -> None:  # fmt: skip
        """Report the batch request `flight`, given the results of its messages.

        Any delivery makes it a success. Otherwise a result that opens the breaker takes precedence.
        `others_in_flight` is the number of requests that are still running.
        """
        if Outcome.DELIVERED not in outcomes:
            index = outcomes.index(Outcome.HOLD) if Outcome.HOLD in outcomes else 0
            if all(outcome is Outcome.RETRY for outcome in outcomes):
                self._count_other_batch_members(results, flight)
            self.record_failure(results[index], outcomes[index], flight, now_s)
            return
        self.record_success(now_s)
        pairs = zip(results, outcomes, strict=True)
        overloads = [r for r, o in pairs if o is not Outcome.DELIVERED and is_overload(r)]
        if overloads:
            throttled = any(map(is_throttling, overloads))
            self.limiter.record_overload(now_s, flight.started_s, throttled=throttled)
        else:
            self.limiter.record_success(now_s, flight.started_s, others_in_flight)

    def _count_other_batch_members(
        self, results: Sequence[AttemptResult], flight: InFlightAttempt
    ) -> None:
        """Count a failed batch's messages after the first, which `record_failure` counts.

        Otherwise a batch that is retried unchanged would count as one message forever. Each message
        with its own error from the consumer counts at once. A shared result, such as 503, counts for
        one more message per retry, unless bisection is about to separate the messages.
        """
        first, breaker = results[0], self.breaker
        if is_sender_side_failure(first) or first.is_isolated or is_consumer_wide_failure(first):
            return
        failed = {
            message.position: result
            for message, result in zip(flight.other_messages, results[1:], strict=True)
            if not (message.own_failures or is_sender_side_failure(result))
        }
        if not has_one_response_for_whole_batch(results):
            rejected = [p for p, each in failed.items() if is_response_from_consumer_itself(each)]
            breaker.record_failed_batch_members(rejected, len(rejected))
        elif may_be_caused_by_one_message(first):
            return
        is_repeat = breaker.has_failed_since_delivery(flight.message.position)
        if is_repeat and not self._queue.is_head_of_line_blocked:  # else the first message counts
            breaker.record_failed_batch_members(list(failed), 1)

    def _classify_failed_probe(self, result: AttemptResult) -> ProbeFailureCause:
        if is_consumer_wide_failure(result):
            return ProbeFailureCause.UNREACHABLE
        status = http_status_or_equivalent(result)
        if isinstance(result, AttemptFailure) and not status:
            is_timeout = result.kind is FailureKind.TIMEOUT
            return ProbeFailureCause.TIMEOUT if is_timeout else ProbeFailureCause.OVERLOAD
        if not is_response_from_consumer_itself(result):
            return ProbeFailureCause.CLIENT if status == 429 else ProbeFailureCause.OVERLOAD
        if status < 500:
            return ProbeFailureCause.MESSAGE
        # Each probe of a consumer that is not idempotent costs a dead letter.
        is_cheap = self._settings.idempotent
        return ProbeFailureCause.HANDLER if is_cheap else ProbeFailureCause.OVERLOAD
