"""Explains for ``crowd why`` why a message is still pending, with advice for the operator.

If several reasons apply, the one that must be resolved first is reported.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from crowd.delivery.health import FAILING, failure_cause_and_advice
from crowd.delivery.scheduling.outcome import ConsumerResponse, describe_result
from crowd.delivery.scheduling.retry_state import dead_letter_number, is_pseudo_position

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.delivery.pipeline import DeliveryPipeline
    from crowd.delivery.scheduling.attempt_history import AttemptRecord
    from crowd.ledger.consumers import Consumer
    from crowd.model.message import MessageIdCodec, Position

NO_ACTION: Final = "Nothing"
"""Advice that the dashboard recognizes and hides."""


class WaitReason(msgspec.Struct, frozen=True):
    """Why a message is pending: a keyword, an explanation, advice, and the time to wait."""

    kind: str
    why: str
    do: str
    next_s: float | None = None


class MessageWithAttempts(NamedTuple):
    queue_position: Position
    """Equals `position`, or is the negative position of the message's dead letter."""
    position: Position
    attempts: Sequence[AttemptRecord]


def explain_why_pending(
    pipeline: DeliveryPipeline,
    consumer: Consumer,
    message: MessageWithAttempts,
    message_ids: MessageIdCodec,
    now_s: float,
) -> WaitReason:
    """Explain why a message is pending for a consumer that is not paused. Takes up to 10 ms."""
    scheduler, name = pipeline.scheduler, pipeline.settings.name
    if pipeline.has_invalid_definition:
        why = f"{name} {pipeline.stats.last_problem}"
        return WaitReason("definition", why, f"Correct {name} in the configuration file")
    if scheduler.is_in_flight(message.queue_position):
        return _in_flight_wait_reason(pipeline, message, now_s)
    if scheduler.breaker.is_open:
        return _open_breaker_wait_reason(pipeline, now_s)
    return _message_specific_wait_reason(
        pipeline, message, message_ids, now_s
    ) or _backlog_wait_reason(pipeline, consumer, message.position, now_s)


def _in_flight_wait_reason(
    pipeline: DeliveryPipeline, message: MessageWithAttempts, now_s: float
) -> WaitReason:
    """Include the earlier failure: a probe or retry that is slow to fail is usually in flight."""
    name = pipeline.settings.name
    why = f"in flight; {name} has not responded yet"
    if pipeline.scheduler.breaker.is_open:
        earlier = _open_breaker_wait_reason(pipeline, now_s)
        return WaitReason("under_way", f"{why}, and {earlier.why}", earlier.do, 0.0)
    if message.attempts and not message.attempts[-1].is_delivered:
        earlier = _retry_wait_reason(name, message, 0.0)
        return WaitReason("under_way", f"{why}, and the previous {earlier.why}", earlier.do, 0.0)
    return WaitReason("under_way", why, NO_ACTION, 0.0)


def _open_breaker_wait_reason(pipeline: DeliveryPipeline, now_s: float) -> WaitReason:
    reason, next_s = _suspension_reason_and_time_left(pipeline, now_s)
    name, open_s = pipeline.settings.name, now_s - pipeline.scheduler.breaker.since_s
    cause, advice = pipeline.health.open_breaker_cause_and_advice()
    kind = cause if cause in {"credentials", "asked_to_wait"} else "held"
    why = f"the circuit breaker of {name} has been open for {open_s:,.0f} s ({reason})"
    return WaitReason(kind, why, advice, next_s)


def _message_specific_wait_reason(
    pipeline: DeliveryPipeline, message: MessageWithAttempts, ids: MessageIdCodec, now_s: float
) -> WaitReason | None:
    """Return why this message is pending, if the cause is the message or its ordering key."""
    scheduler, name = pipeline.scheduler, pipeline.settings.name
    if scheduler.overflow.is_full and message.position in scheduler.overflow.positions:
        why = f"delivery to {name} failed, and {scheduler.overflow.reason}"
        return WaitReason("no_room", why, scheduler.overflow.advice)
    if message.queue_position in scheduler.queue.replay_blocked:
        return _replay_barrier_wait_reason(name, pipeline.settings.replay.of)
    if reason := _blocked_key_wait_reason(pipeline, message.queue_position, ids):
        return reason
    retry = scheduler.retry_state_of(message.queue_position)
    if retry is not None and retry.attempts:
        return _retry_wait_reason(name, message, max(0.0, retry.due_s - now_s))
    if is_pseudo_position(message.queue_position):
        return WaitReason(
            "letter", f"this dead letter is queued for redelivery to {name}", NO_ACTION
        )
    return None


def _replay_barrier_wait_reason(name: str, replay_of: str | None) -> WaitReason:
    if replay_of is not None:
        why = f"it waits for an earlier message or dead letter of {replay_of} with the same ordering key"
        return WaitReason("key", why, f"See `crowd consumer show {replay_of}`")
    why = f"a replay to {name} must first deliver earlier messages with the same ordering key"
    return WaitReason(
        "key",
        why,
        "See `crowd replay list`: the replay may be paused, blocked or failing. Cancelling it can leave older values",
    )


def _blocked_key_wait_reason(
    pipeline: DeliveryPipeline, queue_position: Position, ids: MessageIdCodec
) -> WaitReason | None:
    if is_pseudo_position(queue_position):
        earlier = pipeline.dead_letters.held_behind.get(dead_letter_number(queue_position))
        if earlier is None:
            return None
        why = f"it waits for dead letter {earlier}, an earlier message with the same ordering key"
        return WaitReason("key", why, f"Replay or purge that first: see `crowd dlq show {earlier}`")
    head = pipeline.earlier_message_with_same_key(queue_position)
    if head is None:
        return None
    head_id, order = ids.id_for_position(head), pipeline.settings.order
    why = f"it is queued behind message {head_id}, which has the same ordering key ({order})"
    if head in pipeline.scheduler.queue.blocking:
        why += " and is a dead letter"
    return WaitReason("key", why, f"Resolve the blocking message first: see `crowd why {head_id}`")


def _retry_wait_reason(name: str, message: MessageWithAttempts, retry_in_s: float) -> WaitReason:
    if not message.attempts:
        why = f"delivery to {name} failed under a previous leader"
        return WaitReason("fails", why, FAILING[1].format(name=name), retry_in_s)
    result = message.attempts[-1].result
    kind, advice = failure_cause_and_advice(result, name)
    why = f"delivery to {name} failed: {describe_result(result)}"
    if isinstance(result, ConsumerResponse) and result.retry_after_s is not None:
        why += f", Retry-After {result.retry_after_s:g} s"
    return WaitReason(kind, why, advice, retry_in_s)


def _suspension_reason_and_time_left(
    pipeline: DeliveryPipeline, now_s: float
) -> tuple[str, float | None]:
    """Return why no attempt can start (or ""), and the remaining seconds if known."""
    reason, until_s = pipeline.scheduler.suspension_reason_and_end_s(now_s)
    return reason, None if until_s is None else max(0.0, until_s - now_s)


def _backlog_wait_reason(
    pipeline: DeliveryPipeline, consumer: Consumer, position: Position, now_s: float
) -> WaitReason:
    scheduler, stats, name = pipeline.scheduler, pipeline.stats, pipeline.settings.name
    reason, next_s = _suspension_reason_and_time_left(pipeline, now_s)
    if reason:
        may_last = scheduler.is_pending_queue_full or pipeline.loader.awaits_replaced_consumer
        advice = f"See `crowd consumer show {name}`" if may_last else NO_ACTION
        return WaitReason("backlog", f"delivery to {name} is suspended: {reason}", advice, next_s)
    ahead = max(0, min(consumer.backlog, position - scheduler.queue.watermark) - 1)
    if not ahead:
        return WaitReason("next", f"this message is next to be delivered to {name}", NO_ACTION, 0.0)
    why = f"this message is in the backlog of {name}, with up to {ahead:,} ahead of it"
    if per_s := stats.activity.throughput_per_s(now_s, stats.counts.delivered):
        why += f"; the delivery rate is {per_s:,g} per second"
    advice = f"Wait, or raise the `concurrency` of {name}"
    if scheduler.rate is not None:
        advice = f"Wait, or raise the `rate` of {name} (now {pipeline.settings.rate})"
    return WaitReason("backlog", why, advice)
