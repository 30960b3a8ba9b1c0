"""Dead-letter policy: which failures count against a message, and when to give up.

`Backoff` applies the configured limits. The rules are in docs/reference/delivery-rules.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.delivery.scheduling.outcome import (
    REJECTIONS_MIN,
    ConsumerResponse,
    Outcome,
    http_status_or_equivalent,
    is_auth_or_routing_error,
    is_consumer_wide_failure,
    is_response_from_consumer_itself,
    is_sender_side_failure,
    retry_time_before_dead_letter_s,
)
from crowd.delivery.scheduling.retry_state import FROM_EARLIER_LEADER, is_pseudo_position

if TYPE_CHECKING:
    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.delivery.scheduling.retry_state import DeadLetterReason, PendingMessage
    from crowd.delivery.scheduling.settings import SchedulerSettings


class MessageFaultVerdict(NamedTuple):
    """Whether a failed attempt was the message's own fault, and whether it uses up a retry."""

    is_caused_by_message: bool
    counts: bool


def classify_failure(
    settings: SchedulerSettings, message: PendingMessage, result: AttemptResult, outcome: Outcome,
    *, prior_delivery_count: int, delivery_count: int, was_breaker_open: bool,
) -> MessageFaultVerdict:  # fmt: skip
    """Decide whether a failed attempt is the message's own fault, and counts against its retries.

    - The message is at fault if the consumer accepted others since the message last failed, or was
      first sent: `delivery_count` exceeds `prior_delivery_count`. A redelivered dead letter is
      always at fault.
    - Such a failure counts, unless it is an authentication or routing error.
    - With a configured retry limit, every error from the consumer itself counts while the circuit
      breaker is closed, except the first under a new leader, which has no history to compare.
    """
    if (
        outcome is Outcome.HOLD
        or is_consumer_wide_failure(result)
        or is_sender_side_failure(result)
    ):
        return MessageFaultVerdict(is_caused_by_message=False, counts=False)
    is_letter = is_pseudo_position(message.position)
    is_specific = is_letter or delivery_count > max(0, prior_delivery_count)
    if is_auth_or_routing_error(result):
        return MessageFaultVerdict(is_specific, counts=False)
    if is_specific or was_breaker_open or not settings.backoff.is_bounded:
        return MessageFaultVerdict(is_specific, counts=is_specific)
    is_inherited = message.attempts > 0 and prior_delivery_count == FROM_EARLIER_LEADER
    return MessageFaultVerdict(
        is_specific, counts=is_response_from_consumer_itself(result) and not is_inherited
    )


def count_every_response(
    failure: MessageFaultVerdict, result: AttemptResult, *, is_probe: bool
) -> MessageFaultVerdict:
    """Apply `retry.max_attempts`: any response counts, but no probe of an open breaker does."""
    has_response = http_status_or_equivalent(result) > 0
    return failure._replace(counts=not is_probe and (has_response or failure.counts))


def rejection_reason(result: AttemptResult) -> DeadLetterReason:
    """Return the public reason code: "answer" for an HTTP error response, else "undeliverable"."""
    return "answer" if isinstance(result, ConsumerResponse) else "undeliverable"


def dead_letter_reason(
    settings: SchedulerSettings, message: PendingMessage, result: AttemptResult, outcome: Outcome,
    failure: MessageFaultVerdict, age_s: float,
) -> DeadLetterReason | None:  # fmt: skip
    """Return why to dead-letter `message`, which includes this failure, or None to retry it."""
    if outcome is Outcome.DEAD:
        return rejection_reason(result)
    if not any(failure):
        return None
    min_age_s = retry_time_before_dead_letter_s(
        result, settings.overrides, is_dead_letter=is_pseudo_position(message.position)
    )
    is_rejected = failure.is_caused_by_message and min_age_s is not None and age_s >= min_age_s
    if is_rejected and (message.own_failures >= REJECTIONS_MIN or not min_age_s):
        return rejection_reason(result)
    return settings.backoff.reached_retry_limit(message.attempts - message.uncounted, age_s)
