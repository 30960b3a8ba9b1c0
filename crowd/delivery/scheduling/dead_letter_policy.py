"""Dead-letter policy: which failures count against a message, and when to give up.

`Backoff` applies the configured limits. The rules are tabulated in docs/deliver.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.delivery.scheduling.outcome import (
    REJECTIONS_MIN,
    ConsumerResponse,
    Outcome,
    is_auth_or_routing_error,
    is_consumer_wide_failure,
    is_failure_within_crowd,
    is_response_from_consumer_itself,
    retry_duration_for_error_s,
)
from crowd.delivery.scheduling.retry_state import FROM_EARLIER_LEADER

if TYPE_CHECKING:
    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.delivery.scheduling.retry_state import DeadLetterReason, RetryState
    from crowd.delivery.scheduling.settings import SchedulerSettings


class FailureAttribution(NamedTuple):
    """Whether a failed attempt was the message's own fault, and whether it uses up a retry."""

    is_caused_by_message: bool
    counts: bool


def classify_failure(
    settings: SchedulerSettings, retry: RetryState, result: AttemptResult, outcome: Outcome,
    *, deliveries_before: int, deliveries_now: int, was_breaker_open: bool,
) -> FailureAttribution:  # fmt: skip
    """Decide whether a failed attempt is the message's own fault, and counts against its retries.

    It is the message's fault if other messages were delivered since its previous failure, or since
    its first attempt started: `deliveries_before` is the consumer's total at that time. For a
    redelivered dead letter it always is. Such failures count, except authentication and routing
    errors.

    With a configured retry limit, all error responses from the consumer itself count while the
    circuit breaker is closed. The exception is the first failure after a change of leader, because
    the new leader has no history to compare it with.
    """
    if (
        outcome is Outcome.HOLD
        or is_consumer_wide_failure(result)
        or is_failure_within_crowd(result)
    ):
        return FailureAttribution(is_caused_by_message=False, counts=False)
    is_specific = retry.position < 0 or deliveries_now > max(0, deliveries_before)
    if is_auth_or_routing_error(result):
        return FailureAttribution(is_specific, counts=False)
    if is_specific or was_breaker_open or not settings.backoff.is_bounded:
        return FailureAttribution(is_specific, counts=is_specific)
    is_inherited = retry.attempts > 0 and deliveries_before == FROM_EARLIER_LEADER
    return FailureAttribution(
        is_specific, counts=is_response_from_consumer_itself(result) and not is_inherited
    )


def rejection_reason(result: AttemptResult) -> DeadLetterReason:
    """Return a dead letter's reason: "answer" for an HTTP response, otherwise "undeliverable"."""
    return "answer" if isinstance(result, ConsumerResponse) else "undeliverable"


def dead_letter_reason(
    settings: SchedulerSettings, retry: RetryState, result: AttemptResult, outcome: Outcome,
    failure: FailureAttribution, age_s: float,
) -> DeadLetterReason | None:  # fmt: skip
    """Return why to dead-letter a message, or None to retry it. `retry` includes this failure."""
    if outcome is Outcome.DEAD:
        return rejection_reason(result)
    if not any(failure):
        return None
    min_age_s = retry_duration_for_error_s(
        result, settings.overrides, is_dead_letter=retry.position < 0
    )
    is_rejected = failure.is_caused_by_message and min_age_s is not None and age_s >= min_age_s
    if is_rejected and (retry.own_failures >= REJECTIONS_MIN or not min_age_s):
        return rejection_reason(result)
    return settings.backoff.reached_retry_limit(retry.attempts - retry.uncounted, age_s)
