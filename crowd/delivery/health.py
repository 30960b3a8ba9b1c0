"""Health conditions of a consumer, and advice for the operator on failed attempts.

The descriptions appear in ``/readyz``, the CLI, alerts and the dashboard. The log gets one line when
a condition starts and one when it clears.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from crowd.delivery.formats.elasticsearch import NEEDS_CREATE, is_index_unwritable
from crowd.delivery.scheduling.outcome import ConsumerResponse, is_auth_or_routing_error
from crowd.http.client.failure import FailureKind
from crowd.http.server.problems import EDIT_IN_PROGRESS, NO_CONSUMER, NO_QUORUM
from crowd.model.log_throttle import LogThrottle
from crowd.model.redirect_location import SUCCESS_REDIRECTS

if TYPE_CHECKING:
    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.delivery.scheduling.scheduler import DeliveryScheduler
    from crowd.delivery.stats import DeliveryStats

CONDITIONS: Final = {
    "held": "has recovered: circuit breaker closed",
    "refuses": "is no longer rejecting many messages",
    "no_room": "has space in the dead-letter queue again",
    "stuck": "is receiving new messages again",
}
"""The public name of each health condition, with the text that is logged when it clears."""

BREAKER_LOG_AFTER_S: Final = 2.0
"""Delay before logging an open breaker: a rate-limited API opens and closes it every second."""

SKIP_LOG_EVERY_S: Final = 60.0
"""A full backlog can skip every message for hours."""

_AUTO_RETRY: Final = ". Pending messages are retried automatically"
_CREDENTIALS: Final = "credentials", "Check the `auth` and `headers` of {name}" + _AUTO_RETRY
_ROUTING: Final = "misplaced", "Check the `url` and `path` of {name}" + _AUTO_RETRY
_LOOP: Final = (
    "misplaced",
    "Check that the `url` of {name} does not lead back to crowd, and that no other consumer's `url` leads to its routes "
    "by mistake; see Loops in the HTTP API reference" + _AUTO_RETRY,
)
_DEAD_END: Final = (
    "misplaced",
    "The `url` and `path` of {name} lead to a crowd route without a consumer; correct them, or give that route one"
    + _AUTO_RETRY,
)
_UNFINISHED_EDIT: Final = (
    "misplaced",
    "{name} delivers to its own cluster, where an edit has not reached every member; if that lasts, give all of them the same file, or remove a lost one. If its table and route were deleted, apply the table with the new `path`"
    + _AUTO_RETRY,
)
_THROTTLED: Final = (
    "asked_to_wait",
    "No action is needed unless the throttling persists; then scale up {name} or lower its `rate`",
)
_CROWD_REFUSES: Final = (
    "asked_to_wait",
    "{name} delivers to a crowd node that cannot store on that route; if that lasts, see `crowd status` for its cluster"
    + _AUTO_RETRY,
)
_OWN_PROBLEMS: Final = {
    NO_CONSUMER: _DEAD_END,
    EDIT_IN_PROGRESS: _UNFINISHED_EDIT,
    NO_QUORUM: _CROWD_REFUSES,
}
_DATA_STREAM: Final = (
    "misplaced",
    'Set `elasticsearch.action = "create"` for {name}. If the option is not set, crowd switches automatically',
)
_UNWRITABLE_INDEX: Final = (
    "misplaced",
    "Open the index of {name} or remove its write block, which a full disk can cause" + _AUTO_RETRY,
)
_REJECTED: Final = (
    "refused",
    "Check the response from {name}. A message that it keeps rejecting while it accepts others becomes a dead letter, which you can replay",
)
_IF_PROCESSED: Final = {
    409: ". If 409 means that it already has the message, list that status in `on_status.success`",
    **dict.fromkeys(
        SUCCESS_REDIRECTS,
        ". If the redirect means success, list its location in `on_redirect.success`",
    ),
}
FAILING: Final = "fails", "Check the logs of {name} for that time" + _AUTO_RETRY
REPORT_BUG: Final = "This is a bug in crowd: report it with the traceback in the leader's log"
_FAILURE_CAUSES: Final = {
    FailureKind.INTERNAL: ("internal", REPORT_BUG + _AUTO_RETRY),
    FailureKind.CONNECT: (
        "unreachable",
        "Check that {name} is running and its `url` is correct" + _AUTO_RETRY,
    ),
    FailureKind.TLS: (
        "certificate",
        "Check the `tls` settings of {name}, and that its certificate matches its `url`"
        + _AUTO_RETRY,
    ),
    FailureKind.UNSIGNED: (
        "credentials",
        "Check that the leader can read the secrets configured for {name}" + _AUTO_RETRY,
    ),
    FailureKind.TOKEN: (
        "credentials",
        "Check the token endpoint, and the `auth.oauth2` settings of {name}" + _AUTO_RETRY,
    ),
    FailureKind.MISPLACED: (
        "misplaced",
        "Check the `url`, credentials and write permissions of {name}, and its queue, topic or table, if it has one"
        + _AUTO_RETRY,
    ),
    FailureKind.DENIED: (
        "misplaced",
        "Check the permissions, partitions or bindings of {name}" + _AUTO_RETRY,
    ),
    FailureKind.REFUSED: _REJECTED,
    FailureKind.BUSY: (
        "asked_to_wait",
        "If this persists, check the quotas, replicas, memory and disk space of {name}, or lower its `rate`",
    ),
}


def failure_cause_and_advice(result: AttemptResult, consumer_name: str) -> tuple[str, str]:
    """Return a failed attempt's cause, such as "unreachable", and advice for the operator."""
    if result == NEEDS_CREATE:
        cause, advice = _DATA_STREAM
    elif not isinstance(result, ConsumerResponse):
        cause, advice = _FAILURE_CAUSES.get(result.kind, FAILING)
    elif is_index_unwritable(result):
        cause, advice = _UNWRITABLE_INDEX
    elif result.status == 508:
        cause, advice = _LOOP
    elif own := [x for x in _OWN_PROBLEMS if x.describes(result.status, result.body_excerpt)]:
        cause, advice = _OWN_PROBLEMS[own[0]]
    elif result.status in {401, 403, 407}:
        cause, advice = _CREDENTIALS
    elif is_auth_or_routing_error(result):
        cause, advice = _ROUTING
    elif result.status == 429 or result.retry_after_s is not None:
        cause, advice = _THROTTLED
    elif 400 <= result.status <= 499 and result.status not in {408, 425}:
        cause, advice = _REJECTED
    else:
        cause, advice = FAILING
    if isinstance(result, ConsumerResponse):
        advice += _IF_PROCESSED.get(result.status, "")
    return cause, advice.format(name=consumer_name)


class ConsumerHealth:
    _log = Logger()

    def __init__(
        self, name: str, scheduler: DeliveryScheduler, stats: DeliveryStats, *, is_replay: bool
    ) -> None:
        self._name = name
        self._scheduler = scheduler
        self._stats = stats
        self._is_replay = is_replay
        self._logged_s: dict[str, float] = {}  # the start of each logged, active condition
        self._skip_throttle = LogThrottle(SKIP_LOG_EVERY_S)

    def continue_from(self, predecessor: ConsumerHealth) -> None:
        """Log the end of the conditions that a replaced pipeline logged, and not their start again."""
        self._logged_s, self._skip_throttle = predecessor._logged_s, predecessor._skip_throttle

    def log_full_backlog(self, skipped_total: int, now_s: float) -> None:
        if self._skip_throttle.allow(now_s):
            self._log.warn(
                'consumer {consumer}: its backlog is full, so `when_full = "skip"` drops new messages '
                "({total} skipped in total). To send them later, use `crowd replay {consumer} --since TIME`",
                consumer=self._name, total=skipped_total,
            )  # fmt: skip

    @property
    def reports_open_breaker(self) -> bool:
        """A replay leaves that to its consumer, unless it keeps the consumer from trying."""
        scheduler = self._scheduler
        is_reported = not self._is_replay or scheduler.queue.blocks_consumer
        return scheduler.breaker.is_open and is_reported

    def _active_problem_names(self) -> list[str]:
        scheduler = self._scheduler
        is_open = scheduler.breaker.is_open and self.reports_open_breaker
        burst, overflow = self._stats.has_dead_letter_burst, scheduler.overflow.is_full
        flags = is_open, burst, overflow, scheduler.is_pending_queue_full
        if not any(flags):
            return []
        return [condition for condition, flag in zip(CONDITIONS, flags, strict=True) if flag]

    def describe_health_problems(self, now_s: float) -> dict[str, str]:
        return {
            each: self.describe_health_problem(each, now_s) for each in self._active_problem_names()
        }

    def describe_health_problem(self, problem_name: str, now_s: float) -> str:
        scheduler, burst, name = self._scheduler, self._stats.burst, self._name
        if problem_name == "held":
            reason, probe_s = scheduler.suspension_reason_and_end_s(now_s)
            return (
                f"circuit breaker open for {now_s - scheduler.breaker.since_s:,.0f} s ({reason}); next "
                f"attempt in {max(0.0, (probe_s or now_s) - now_s):,.0f} s. {self.open_breaker_cause_and_advice()[1]}"
            )
        if problem_name == "refuses":
            return (
                f"{burst.count:,} messages became dead letters in {now_s - burst.since_s:,.0f} s "
                f"({burst.main_cause}). See `crowd dlq list --consumer {name}`"
            )
        if problem_name == "no_room":
            return (
                f"{len(scheduler.overflow.positions):,} failed messages remain pending because "
                f"{scheduler.overflow.reason}. {scheduler.overflow.advice}"
            )
        return (
            f"delivery of new messages has stopped because {scheduler.queue.queue_full_reason}. Fix the cause of the oldest "
            f"message's failure, or skip it with `crowd consumer skip {name}`"
        )

    def open_breaker_cause_and_advice(self) -> tuple[str, str]:
        """Return why the circuit breaker is open, such as "unreachable", and what to do."""
        attempts = self._stats.activity.attempts
        if not attempts:  # it opened under an earlier leader
            return "held", f"Check that {self._name} is running, and its `url` and credentials"
        cause, advice = failure_cause_and_advice(attempts[-1].result, self._name)
        if self._scheduler.queue.blocks_consumer:
            advice += f". The consumer's new messages wait for this replay; `crowd replay cancel {self._name}` releases them, but can leave older values"
        return cause, advice

    def log_changes(self, now_s: float) -> None:
        active, logged_s = self._active_problem_names(), self._logged_s
        if not (active or logged_s):
            return
        opened_s = self._scheduler.breaker.since_s
        is_brief = now_s - opened_s < BREAKER_LOG_AFTER_S
        for condition, cleared in CONDITIONS.items():
            if condition in logged_s and condition not in active:
                text = f"{cleared} after {now_s - logged_s.pop(condition):,.0f} s"
                self._log.info("consumer {consumer} {words}", consumer=self._name, words=text)
            elif condition in active and condition not in logged_s:
                if condition == "held" and is_brief:
                    continue
                logged_s[condition] = opened_s if condition == "held" else now_s
                text = self.describe_health_problem(condition, now_s)
                self._log.warn("consumer {consumer}: {words}", consumer=self._name, words=text)
