"""Delivery status of a consumer, for operators and metrics. This module changes no state."""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import asdict, replace

from crowd.delivery.scheduling.outcome import (
    ConsumerResponse,
    describe_result,
    describe_result_in_full,
    is_confirmation,
)
from crowd.delivery.stats import DeliveryCounters
from crowd.model.instance_status import InstanceStatus  # noqa: TC001  as below
from crowd.model.message import ConsumerId, Position  # noqa: TC001  msgspec reads the types of `DeliveryProgress`

if TYPE_CHECKING:
    from crowd.delivery.containment import PipelineFailure
    from crowd.delivery.pipeline import DeliveryPipeline
    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.ledger.queries import LedgerQueries

AWAITS_BACKLOG: Final = (
    "waiting for its consumer's earlier messages or dead letters with the same ordering keys"
)
"""The `DeliveryProgress.held` of a replay whose next messages all wait for those."""

AWAITS_REPLAY: Final = (
    "waiting for a replay's earlier messages with the same ordering keys; see `crowd replay list`"
)
"""The same for its consumer. The replay may be paused or failing."""

_OLD_RESPONSE: Final = re.compile(r"answered ([0-9]{1,3})")


class DeliveryProgress(msgspec.Struct, frozen=True):
    """One consumer's delivery status, for operators and metrics.

    Counters reset with each leadership.
    - ``held``: why no attempt can start, or ""; ``held_for_s``: the remaining time, if known.
    - ``breaker``: ``closed``, ``open``, or ``probing`` (open, with an attempt in flight);
      ``since_s``: the time since it opened or closed.
    - ``cause``: a keyword for why the breaker is open; ``do``: what the operator should do.
    - ``alarm``: dead letters are at their limit, and an operator must act.
    - ``blocked``: a message waits for a dead letter with its ordering key.
    - ``limit``: the current concurrency limit.
    - ``troubles``: for each health condition, its description, duration and advice.
    - ``last_answer``: the result of the last attempt, ``last_answer_s`` ago.
    - ``answers``: recent results with their ages in seconds, oldest first.
    - ``result_codes``: the `result_code` of each of those, for programs.
    - ``last_error``: the full text of the latest failure among them. Only this field is private.
    - ``last_error_id``: the ID of the message that failed, whose credentials that text may quote.
    - ``next_s``: the time until the next attempt, or None if none is scheduled.
    - ``per_s``: deliveries per second.
    - ``addresses``: the health of each address of an HTTP consumer.
    - ``leader``: the node that reported this status, ``age_s`` ago.
    """

    consumer: ConsumerId
    name: str
    paused: bool
    breaker: str
    held: str
    held_for_s: float | None
    alarm: bool
    watermark: Position
    cursor: Position
    backlog: int
    limit: int
    in_flight: int
    waiting: int
    in_line: int
    attempts: int
    delivered: int
    retried: int
    unknown: int
    dead: int
    last_problem: str
    troubles: dict[str, str]
    last_answer: str = ""
    last_answer_s: float | None = None
    since_s: float | None = None
    next_s: float | None = None
    per_s: float = 0.0
    leader: str | None = None
    age_s: float | None = None
    answers: tuple[tuple[str, float], ...] = ()
    cause: str = ""
    do: str = ""
    last_error: str = ""
    addresses: tuple[InstanceStatus, ...] = ()
    result_codes: tuple[int | str, ...] = ()
    last_error_id: str = ""
    blocked: bool = False


def result_code(result: AttemptResult) -> int | str:
    """Return an HTTP response's status, "confirmed" for a queue or table, or a failure's kind."""
    if is_confirmation(result):
        return "confirmed"
    return result.status if isinstance(result, ConsumerResponse) else result.kind.value


def with_result_codes(report: DeliveryProgress) -> DeliveryProgress:
    """Complete the report of a leader with release 0.4 or older, which sends only descriptions.

    Those releases write ``answered 503...``, ``confirmed`` or ``KIND: detail``.
    """
    if report.result_codes:
        return report
    texts = [text for text, _ in report.answers] or filter(None, [report.last_answer])
    codes = [
        int(found[1]) if (found := _OLD_RESPONSE.match(text)) else text.partition(":")[0]
        for text in texts
    ]
    return replace(report, result_codes=tuple(codes))


def consumer_progress(
    ledger: LedgerQueries, consumer: ConsumerId, pipeline: DeliveryPipeline | None,
    failure: PipelineFailure | None, now_s: float,
) -> DeliveryProgress:  # fmt: skip
    """Return a consumer's status. `pipeline` is None on a follower, and after a `failure`."""
    state, watermark = ledger.consumers[consumer], ledger.delivery_watermark(consumer)
    idle = DeliveryProgress(
        consumer=consumer,
        name=state.settings.name,
        paused=state.paused,
        breaker="closed",
        held="",
        held_for_s=None,
        alarm=False,
        watermark=watermark,
        cursor=watermark,
        backlog=state.backlog,
        limit=state.settings.concurrency,
        in_flight=0,
        waiting=0,
        in_line=0,
        last_problem="",
        troubles={},
        **asdict(DeliveryCounters()),
    )
    progress = idle if pipeline is None else _add_pipeline_stats_to_progress(idle, pipeline, now_s)
    if failure is None:
        return progress
    wait_s = max(0.0, failure.restart_s(state) - now_s)
    return replace(
        progress,
        breaker="open" if pipeline is None else "probing",
        held=failure.reason,
        held_for_s=None if wait_s == math.inf else wait_s,
        last_problem=failure.reason,
        troubles={**progress.troubles, "held": failure.describe(now_s)},
        since_s=now_s - failure.since_s,
        cause="internal",
        do=failure.advice,
    )


def _add_pipeline_stats_to_progress(
    from_ledger: DeliveryProgress, pipeline: DeliveryPipeline, now_s: float
) -> DeliveryProgress:
    scheduler, stats, activity = pipeline.scheduler, pipeline.stats, pipeline.stats.activity
    reason, until_s = scheduler.suspension_reason_and_end_s(now_s)
    next_s = scheduler.next_due_s()
    is_idle = next_s is None and not (reason or scheduler.in_flight_count)
    if is_idle and scheduler.queue.replay_blocked:
        reason = AWAITS_BACKLOG if pipeline.is_replay else AWAITS_REPLAY
    recent = tuple((describe_result(each.result), now_s - each.at_s) for each in activity.attempts)
    failures = [each.result for each in activity.attempts if not each.is_delivered]
    cause, advice = (
        pipeline.health.open_breaker_cause_and_advice() if scheduler.breaker.is_open else ("", "")
    )
    return replace(
        from_ledger,
        breaker=scheduler.breaker.state,
        held=reason,
        held_for_s=None if until_s is None else max(0.0, until_s - now_s),
        alarm=scheduler.overflow.is_full,
        cursor=scheduler.queue.cursor,
        limit=scheduler.limiter.limit,
        in_flight=scheduler.in_flight_count,
        waiting=scheduler.queue.retrying_count,
        in_line=scheduler.queue.blocked_by_ordering_count,
        blocked=scheduler.queue.is_blocked_by_dead_letter,
        last_problem=stats.last_problem,
        troubles=pipeline.health.describe_health_problems(now_s),
        last_answer=recent[-1][0] if recent else "",
        last_answer_s=recent[-1][1] if recent else None,
        since_s=now_s - max(activity.since_s, scheduler.breaker.since_s),
        next_s=None if next_s is None else max(0.0, next_s - now_s),
        per_s=activity.throughput_per_s(now_s, stats.counts.delivered),
        answers=recent,
        result_codes=tuple(result_code(each.result) for each in activity.attempts),
        addresses=pipeline.instance_statuses(),
        cause=cause,
        do=advice,
        last_error=describe_result_in_full(failures[-1]) if failures else "",
        last_error_id=stats.last_failed_id if failures else "",
        **asdict(stats.counts),
    )
