"""Shares the leader's time among the consumers' delivery pipelines (docs/internals/delivery.md).

In one *run*, every pipeline that has a new event or a due timer polls the ledger and may start one
attempt. The rest of the time slice goes to those pipelines in order of backlog, smallest first.

A run follows immediately when entries are applied. One is also scheduled when a response leaves
work to do, and at the earliest due time of any pipeline. Only the watchdog runs while idle. While
producers are waiting, a budget limits delivery to the time that the reactor's other work leaves.

Every call into a pipeline is a boundary for exceptions: see ``crowd.delivery.containment``.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace
from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from crowd.delivery.batch_pipeline import BatchPipeline
from crowd.delivery.budgets import InFlightMemoryBudget, ReactorTimeBudget
from crowd.delivery.containment import (
    ATTEMPT_GRACE_S,
    ATTEMPT_TIMEOUTS_MAX,
    PROBATION_S,
    LostAttemptError,
    PipelineFailure,
)
from crowd.delivery.dead_letter_expiry import DeadLetterExpiry
from crowd.delivery.message_reader import (
    LONG_WORK_S,
    LogEntryMessageCache,
    ParsedMessageCache,
    SharedMessageCache,
)
from crowd.delivery.pipeline import DeliveryPipeline, PipelineDependencies
from crowd.delivery.scheduling.attempt_history import AttemptHistory
from crowd.delivery.status import consumer_progress
from crowd.model.clock import cpu_clock_of
from crowd.model.errors import FatalError

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Sequence

    from crowd.config.settings import ConsumerSettings
    from crowd.delivery.interfaces import RaftLeaderOperations, SenderFactory
    from crowd.delivery.scheduling.uncommitted_results import SpaceNeeded
    from crowd.delivery.status import DeliveryProgress
    from crowd.delivery.waiting_hooks import WaitingHooks
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.clock import Clock, Timer
    from crowd.model.message import ConsumerId, Position

REST_S: Final = 0.01
"""Pause after a run that overran its slice by `LONG_WORK_S`. Each applied entry starts a run, so
several long ones could otherwise follow each other before the reactor reads from its peers.
"""

TIME_SLICE_S: Final = 0.005
"""Maximum length of a run: the same as for applying entries, and a tenth of a heartbeat."""

GROUP_MAX: Final = 32
"""Attempts that start together: the default `concurrency`."""

ATTEMPT_START_S: Final = 0.0001
"""Approximate time to start an attempt, so that a group fits into the rest of its time slice."""

LEASE_POLL_S: Final = 0.05
"""Polling interval while the leader lease is not valid: at most one heartbeat interval."""

DRAIN_S: Final = 3.0
"""How long shutdown waits for attempts in flight. Attempts that take longer are repeated."""

DRAIN_COMMIT_S: Final = 1.0
"""How long shutdown then waits for the commit of results that clients wait for."""

DRAIN_POLL_S: Final = 0.02

SUPERVISE_EVERY_S: Final = 1.0
"""Interval for restarting failed pipelines and ending their alerts, while there are any."""

WATCHDOG_EVERY_S: Final = 60.0
"""Interval for finding lost attempts."""


class Dispatcher(Service):
    """Delivers accepted messages while this node is the leader. Used in the reactor thread only."""

    _log = Logger()
    name = "dispatcher"

    def __init__(
        self,
        clock: Clock,
        rng: random.Random,
        ledger: LedgerQueries,
        leadership: RaftLeaderOperations,
        senders: SenderFactory,
        waiting: WaitingHooks,
        has_waiting_producers: Callable[[], bool],
        on_fatal: Callable[[FatalError], None],
    ) -> None:
        """Create an idle dispatcher. `clock` is monotonic.

        While `has_waiting_producers()`, delivery is throttled in favour of accepting messages.
        `on_fatal` is called at most once, if the log or the ledger is broken.
        """
        self._clock = clock
        self._ledger = ledger
        self._leadership = leadership
        self._has_waiting_producers = has_waiting_producers
        self._on_fatal = on_fatal
        self._cpu_time_s = cpu_clock_of(clock)
        self._run_ended_s = 0.0  # thread CPU time when the last run ended or was deferred
        self._responses_s = 0.0  # CPU time spent handling responses since then
        entries = LogEntryMessageCache(self._read_log_entry)
        self.awaited = waiting.waiters
        self.attempts = AttemptHistory()
        self.memory = InFlightMemoryBudget()
        self.awaited.should_ack_early = self._should_ack_client_early
        self._deps = PipelineDependencies(
            clock, rng, ledger, leadership, entries, senders, waiting.for_pipeline, self.attempts,
            self.memory, self._request_dispatch_run, self._is_dispatch_run_due,
            self._on_pipeline_error, ParsedMessageCache(ledger), SharedMessageCache(ledger),
            self._may_have_reached_others, self.pipeline,
        )  # fmt: skip
        self._pipelines: dict[ConsumerId, DeliveryPipeline] = {}
        self._has_superseded_pipeline = False
        self.failures: dict[ConsumerId, PipelineFailure] = {}
        """Consumers whose pipeline failed, until a new one works. Callers must not modify it."""
        self._supervise_s = float("-inf")
        self._watchdog: Timer | None = None
        self._is_leader = False
        self.since_s = 0.0
        """When this node last started delivering, or became a leader that may not deliver yet."""
        self.delay_reason = ""
        self._draining = False
        self._failed = False
        self._is_running = False
        self._timer: Timer | None = None
        self._timer_due_s = 0.0
        self._rest_until_s = float("-inf")
        self._rotation = 0
        self._ran_out_of_time = False
        self._expiry = DeadLetterExpiry(ledger, leadership, self._waiting_copies)
        self.budget = ReactorTimeBudget()

    # --- Events ---

    def delay_delivery(self, reason: str) -> None:
        """Record why this leader has not called `start_delivering`, for the consumers' status."""
        if not self._is_leader:
            self.since_s = self.since_s if self.delay_reason else self._clock.seconds()
            self.delay_reason = reason

    def start_delivering(self) -> None:
        """Start delivery, once this node is the leader *and* has applied earlier terms' entries.

        Only attempts whose outcomes never reached the Raft log are then repeated (invariant I4).
        """
        if self._is_leader or self._draining or self._failed:
            return
        self._is_leader, self.delay_reason = True, ""
        self.since_s = self._clock.seconds()
        self._log.info("started delivering messages")
        self.on_entries_applied()

    def stop_delivering(self) -> None:
        """Stop, ignoring the results of attempts in flight. The next leader repeats them."""
        self.delay_reason = ""
        if not self._is_leader:
            return
        self._is_leader = False
        self._log.info("stopped delivering messages")
        self._close_pipelines(abort_in_flight=False)

    def on_entries_applied(self) -> None:
        """Start delivering new messages at once; scheduling it would add 1 to 2 ms of latency."""
        if self._is_leader:
            self._sync_pipelines_with_consumers()
            if not self._is_running:
                self._run_pipelines_within_time_budget()

    def on_dead_letters_fetched(self) -> None:
        """Retry dead letters whose payloads were missing, after some arrived from a peer."""
        for pipeline in self._pipelines.values():
            pipeline.needs_poll = True
            pipeline.dead_letters.on_payload_fetched()
            if pipeline.dead_letters.missing_payloads:
                self._request_dispatch_run()

    def retry_now(self, consumer: ConsumerId, position: Position | None) -> int:
        """Call `DeliveryScheduler.retry_now` for a consumer that has a `pipeline`."""
        pipeline = self._pipelines[consumer]
        count = pipeline.scheduler.retry_now(self._clock.seconds(), position)
        pipeline.needs_poll = True
        self._request_dispatch_run()
        return count

    def propose_pending_progress(self) -> None:
        """Propose all delivery outcomes and retry state to Raft, before a leadership transfer."""
        for pipeline in self.pipelines():
            try:
                pipeline.propose_results_before_handover(self._clock.seconds())
            except Exception as error:  # noqa: BLE001  only this consumer is affected
                self._on_pipeline_error(pipeline, error)

    def record_reactor_time_s(self, seconds: float) -> None:
        """Count CPU time spent on consumers' responses against delivery's share of the reactor."""
        self._responses_s += seconds  # charged by the next run

    # --- Lifecycle ---

    def start_watchdog(self) -> None:
        """Check for lost attempts periodically, even if no event triggers a run.

        A deadline per attempt would cost a timer for every message.
        """
        self._watchdog = self._clock.callLater(WATCHDOG_EVERY_S, self.start_watchdog)
        if self._is_leader:
            self._request_dispatch_run()

    def stopService(self) -> Deferred[None]:  # noqa: N802  Twisted's name
        """Stop starting attempts, wait up to `DRAIN_S` for the others, and propose outcomes.

        Stop the dispatcher before the engine, so that the engine hands over a complete log.
        """
        super().stopService()  # type: ignore[no-untyped-call]  # Twisted's
        self._draining = True
        if self._watchdog is not None:
            self._watchdog.cancel()
            self._watchdog = None
        drained: Deferred[None] = Deferred()
        self._drain_in_flight(self._clock.seconds() + DRAIN_S, drained)
        return drained

    def _drain_in_flight(self, until_s: float, drained: Deferred[None]) -> None:
        now_s = self._clock.seconds()
        is_busy = any(pipeline.scheduler.in_flight_count for pipeline in self._pipelines.values())
        if now_s < until_s and (is_busy or self.awaited.has_response_awaiting_commit):
            self._clock.callLater(DRAIN_POLL_S, self._drain_in_flight, until_s, drained)
            return
        self.propose_pending_progress()
        self._drain_commits(now_s + DRAIN_COMMIT_S, drained)

    def _drain_commits(self, until_s: float, drained: Deferred[None]) -> None:
        """Let clients get the results of aborted attempts, which the next leader does not have."""
        if self._clock.seconds() < until_s and self.awaited.has_response_awaiting_commit:
            self._clock.callLater(DRAIN_POLL_S, self._drain_commits, until_s, drained)
            return
        self.awaited.leave_waiters_to_next_leader()
        self._is_leader = False
        self._close_pipelines(abort_in_flight=True)
        drained.callback(None)

    def _should_ack_client_early(self, consumer: ConsumerId, position: Position) -> bool:
        pipeline = self._pipelines.get(consumer)
        if pipeline is not None:
            try:
                return pipeline.waiting.should_ack_early(position)
            except Exception as error:  # noqa: BLE001  only this consumer is affected
                self._on_pipeline_error(pipeline, error)
        return consumer in self.failures

    def _may_have_reached_others(self, api: ConsumerId, position: Position) -> bool:
        """Return whether a consumer other than `api` may have been sent a message, by any leader."""
        for consumer, state in self._ledger.consumers.items():
            pipeline = self._pipelines.get(consumer)
            if consumer == api or not (pipeline is None or pipeline.may_have_sent(position)):
                continue
            try:
                if state.may_be_recipient_of(position):
                    return True
            except LookupError:  # skipped and compacted during the attempt, so its route is unknown
                return True
        return False

    def _close_pipelines(self, *, abort_in_flight: bool) -> None:
        for pipeline in self.pipelines():
            pipeline.close(abort=abort_in_flight)
        self._pipelines.clear()
        self.failures.clear()
        self._deps.entries.clear()
        self._deps.views.clear()
        self._deps.shared.clear()
        self.awaited.clear()
        self.attempts.clear()
        self._cancel_scheduled_run()

    def _sync_pipelines_with_consumers(self) -> None:
        """Create, update and close pipelines to match the ledger's consumers.

        Only pipelines whose consumer has changes are polled, so a message's cost depends on its own
        consumers alone.
        """
        for removed in self._pipelines.keys() - self._ledger.consumers.keys():
            self._pipelines.pop(removed).close()
            self.awaited.remove_consumer(removed)
        self._has_superseded_pipeline = False
        self.memory.consumer_count = len(self._ledger.consumers)
        for consumer, state in self._ledger.consumers.items():
            pipeline = self._pipelines.get(consumer)
            if pipeline is None or pipeline.seen_changes != state.change_count:
                try:
                    self._sync_pipeline(state, pipeline)
                except Exception as error:  # noqa: BLE001  only this consumer is affected
                    self._fail_consumer(consumer, error)
                if self._failed:
                    return

    def _sync_pipeline(self, state: Consumer, pipeline: DeliveryPipeline | None) -> None:
        consumer = state.id
        if pipeline is None:
            failure, now_s = self.failures.get(consumer), self._clock.seconds()
            if failure is not None and now_s < failure.restart_s(state):
                # Outcomes that the failed pipeline had proposed may still be committed.
                self.awaited.notify_waiters_of_committed(consumer, self._ledger, now_s)
                return
            pipeline = self._start_pipeline(consumer, state.settings)
            for each in self.pipelines() if state.replay_of else ():
                each.needs_poll |= each.settings.name == state.replay_of  # for its `ReplayHandover`
        elif pipeline.settings is not state.settings:
            if pipeline.settings.idempotent and not state.settings.idempotent:
                pipeline.senders.forbid_resends()
            if pipeline.can_reconfigure(state.settings):
                pipeline.reconfigure(state.settings)
            elif pipeline.supersede(state.settings):
                pipeline = self._start_pipeline(consumer, state.settings, pipeline)
            else:
                self._has_superseded_pipeline = True
                return  # `seen_changes` stays behind, so the next call tries again
        pipeline.seen_changes = state.change_count
        pipeline.needs_poll = True

    def _start_pipeline(
        self,
        consumer: ConsumerId,
        settings: ConsumerSettings,
        predecessor: DeliveryPipeline | None = None,
    ) -> DeliveryPipeline:
        pipeline_type = DeliveryPipeline if settings.batch is None else BatchPipeline
        self._pipelines[consumer] = pipeline_type(consumer, settings, self._deps, predecessor)
        return self._pipelines[consumer]

    # --- Failures ---

    def _on_pipeline_error(self, pipeline: DeliveryPipeline, error: BaseException) -> None:
        if self._pipelines.get(pipeline.consumer) is pipeline or isinstance(error, FatalError):
            self._fail_consumer(pipeline.consumer, error)
        else:  # a late result, which its successor does not depend on
            self._log_error("a closed delivery pipeline failed", pipeline.settings.name, error)

    def _fail_consumer(self, consumer: ConsumerId, error: BaseException) -> None:
        """Discard a consumer's pipeline until its restart, or stop the node for a FatalError."""
        if isinstance(error, FatalError):
            self._stop_on_fatal_error(error)
            return
        pipeline, state = self._pipelines.pop(consumer, None), self._ledger.consumers.get(consumer)
        if pipeline is not None:
            pipeline.close(abort=True)
            self.memory.release_all(pipeline)
        if state is None or not self._is_leader:
            return
        now_s, has_sent = self._clock.seconds(), bool(pipeline and pipeline.stats.counts.attempts)
        earlier = self.failures.get(consumer)
        failure = PipelineFailure.after(earlier, error, state, now_s, has_sent=has_sent)
        self.failures[consumer] = failure
        self._log_error(f"delivery has stopped. {failure.advice}", state.settings.name, error)
        self._supervise_s = min(self._supervise_s, now_s + SUPERVISE_EVERY_S)
        self._request_dispatch_run(SUPERVISE_EVERY_S)

    def _log_error(self, text: str, consumer_name: str, error: BaseException) -> None:
        failure = Failure(error)  # type: ignore[no-untyped-call]  # Twisted's
        self._log.failure(
            "consumer {consumer}: {words}", failure, consumer=consumer_name, words=text
        )

    def _supervise_pipelines(self, now_s: float) -> None:
        """Fail the pipelines that lost an attempt, restart failed ones, and end their alerts."""
        for pipeline in self.pipelines():
            limit_s = ATTEMPT_TIMEOUTS_MAX * pipeline.longest_timeout_s + ATTEMPT_GRACE_S
            if now_s > pipeline.scheduler.oldest_attempt_started_s + limit_s:
                self._fail_consumer(pipeline.consumer, LostAttemptError())
        if self.failures and not self._draining:
            self._sync_pipelines_with_consumers()
        for consumer, failure in list(self.failures.items()):
            if consumer not in self._ledger.consumers:
                del self.failures[consumer]
                self.awaited.remove_consumer(consumer)
            elif self._has_recovered(consumer, now_s):
                del self.failures[consumer]
                name = failure.settings.name
                self._log.info("consumer {consumer}: delivery has restarted", consumer=name)
        self._supervise_s = now_s + (SUPERVISE_EVERY_S if self.failures else WATCHDOG_EVERY_S)

    def _has_recovered(self, consumer: ConsumerId, now_s: float) -> bool:
        """Return whether a restarted pipeline has run for a while, and has got a result if it can."""
        pipeline, state = self._pipelines.get(consumer), self._ledger.consumers[consumer]
        if pipeline is None or now_s < pipeline.stats.activity.since_s + PROBATION_S:
            return False
        return bool(pipeline.stats.activity.attempts) or state.paused or not state.backlog

    # --- Runs ---

    def _request_dispatch_run(self, within_s: float = 0.0) -> None:
        """Schedule a pass over the pipelines, unless one is running. Requests are coalesced."""
        if not self._is_running:
            self._schedule_run(within_s)

    def _is_dispatch_run_due(self, now_s: float) -> bool:
        return self._timer is not None and self._timer_due_s <= now_s

    def _schedule_run(self, delay_s: float) -> None:
        next_s = self._clock.seconds() + delay_s
        if self._timer is not None:
            if self._timer_due_s <= next_s:
                return
            self._timer.cancel()
        self._timer_due_s = next_s
        self._timer = self._clock.callLater(delay_s, self._on_run_timer)

    def _on_run_timer(self) -> None:
        self._timer = None
        self._run_pipelines_within_time_budget()

    def _cancel_scheduled_run(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _run_pipelines_within_time_budget(self) -> None:
        if not self._is_leader:
            return
        started_s, started_cpu_s = self._clock.seconds(), self._cpu_time_s()
        if self._timer_due_s <= started_s:
            self._cancel_scheduled_run()  # this run replaces the scheduled one
        if started_s < self._rest_until_s:
            self._schedule_run(self._rest_until_s - started_s)
            return
        if self._responses_s:
            self.budget.deduct_delivery_time_s(self._responses_s)
        slice_s = TIME_SLICE_S
        # Producers that wait for a consumer's response gain nothing from throttling delivery.
        if self._has_waiting_producers() and not self.awaited.waiter_count:
            non_delivery_cpu_s = max(0.0, started_cpu_s - self._run_ended_s - self._responses_s)
            slice_s = self.budget.available_s(started_s, non_delivery_cpu_s)
            if slice_s <= 0:
                self._run_ended_s, self._responses_s = started_cpu_s, 0.0
                self._schedule_run(self.budget.refill_delay_s(started_s))
                return
        self._is_running = True
        try:
            delay_s = self._run_due_pipelines(started_s, slice_s)
        except Exception as error:  # noqa: BLE001  not from a pipeline, so any may be affected
            for consumer in list(self._pipelines):
                self._fail_consumer(consumer, error)
            if isinstance(error, FatalError):
                self._stop_on_fatal_error(error)
            delay_s = SUPERVISE_EVERY_S
        finally:
            self._is_running = False
            # Any response during the run is already part of its time.
            self._run_ended_s, self._responses_s = self._cpu_time_s(), 0.0
            self.budget.deduct_delivery_time_s(self._run_ended_s - started_cpu_s)
        if self._run_ended_s - started_cpu_s > TIME_SLICE_S + LONG_WORK_S:
            self._rest_until_s = self._clock.seconds() + REST_S
        if delay_s is not None and self._is_leader:
            self._schedule_run(delay_s)

    def _read_log_entry(self, index: int) -> Sequence[bytes]:
        """Read an entry's messages, and charge any wait for the disk, which blocks producers too."""
        started_s, started_cpu_s = self._clock.seconds(), self._cpu_time_s()
        messages = self._leadership.reader.read_messages(index)
        cpu_s = self._cpu_time_s() - started_cpu_s  # the run is charged for this part
        self.budget.deduct_delivery_time_s(max(0.0, self._clock.seconds() - started_s - cpu_s))
        return messages

    def _stop_on_fatal_error(self, error: FatalError) -> None:
        if self._failed:
            return
        self._failed = True
        self._is_leader = False
        self._close_pipelines(abort_in_flight=True)
        self._on_fatal(error)

    def _run_due_pipelines(self, started_s: float, slice_s: float) -> float | None:
        """Run the pipelines that have work; return the seconds to the next run; None if idle."""
        if started_s >= self._supervise_s:
            self._supervise_pipelines(started_s)
        if self._has_superseded_pipeline:
            self._sync_pipelines_with_consumers()
        consumers = self._ledger.consumers
        existing = [
            pipeline for consumer, pipeline in self._pipelines.items() if consumer in consumers
        ]
        pipelines = self._sort_pipelines_for_scheduling(
            [pipeline for pipeline in existing if pipeline.is_due_to_run(started_s)]
        )
        if started_s >= self._expiry.due_s and not self._draining:
            self._expiry.purge_expired(started_s)
        may_start = self._run_pipelines_while_leased(pipelines, started_s, started_s + slice_s)
        if self._draining:
            return None
        for pipeline in pipelines:
            try:
                pipeline.due_s = pipeline.next_run_s()
            except Exception as error:  # noqa: BLE001  only this consumer is affected
                self._on_pipeline_error(pipeline, error)
        if not may_start:
            return LEASE_POLL_S
        if any(pipeline.needs_poll for pipeline in pipelines):
            return 0.0  # an attempt completed synchronously
        dues = [pipeline.due_s for pipeline in existing if pipeline.due_s is not None]
        if self._ledger.dead_letters:
            dues.append(self._expiry.due_s)
        if self.failures:
            dues.append(self._supervise_s)
        return max(0.0, min(dues) - self._clock.seconds()) if dues else None

    def _waiting_copies(self, consumer: ConsumerId) -> list[SpaceNeeded]:
        pipeline = self._pipelines.get(consumer)
        return [] if pipeline is None else pipeline.scheduler.overflow.waiting_copies()

    def _sort_pipelines_for_scheduling(
        self, pipelines: list[DeliveryPipeline]
    ) -> list[DeliveryPipeline]:
        """Return the order in which to serve the consumers' pipelines: smallest backlog first.

        If the last run used up its time, rotate the list instead, so that no consumer starves.
        """
        if not self._ran_out_of_time:
            consumers = self._ledger.consumers
            return sorted(pipelines, key=lambda pipeline: consumers[pipeline.consumer].backlog)
        self._rotation = (self._rotation + 1) % max(1, len(pipelines))
        return [*pipelines[self._rotation :], *pipelines[: self._rotation]]

    def _run_pipelines_while_leased(
        self, pipelines: Sequence[DeliveryPipeline], now_s: float, slice_ends_s: float
    ) -> bool:
        """Load and send each consumer's due messages; return False if the leader lease is invalid.

        Every consumer may start one attempt. The time left until `slice_ends_s` goes to the
        smallest backlogs, so a shortage only slows consumers that are already behind. Replays come
        last, unless their consumer waits for them. The lease is checked before every group of attempts (I4). Once the slice is overrun
        by `LONG_WORK_S`, the other consumers wait for the next run.
        """
        may_start, active = not self._draining, []
        self._ran_out_of_time = False
        for pipeline in pipelines:
            if now_s > slice_ends_s + LONG_WORK_S:
                pipeline.needs_poll = self._ran_out_of_time = True
                continue
            pipeline.needs_poll = False
            try:
                pipeline.load_changes_from_ledger(now_s)
                pipeline.report_progress(now_s)
                if may_start and (now_s >= slice_ends_s or pipeline.loader.had_long_poll):
                    self._ran_out_of_time = True
                    now_s = self._clock.seconds()
                    continue
                may_start = may_start and self._leadership.lease.is_valid()
                if may_start and (pipeline.has_low_priority or pipeline.try_start_attempts(now_s)):
                    active.append(pipeline)
            except Exception as error:  # noqa: BLE001  only this consumer is affected
                self._on_pipeline_error(pipeline, error)
            if self._failed:
                return False
            now_s = self._clock.seconds()
        consumers = self._ledger.consumers
        for pipeline in sorted(
            active, key=lambda each: (each.has_low_priority, consumers[each.consumer].backlog)
        ):
            while now_s < slice_ends_s:
                if not self._leadership.lease.is_valid():
                    return False
                count_max = min(GROUP_MAX, math.ceil((slice_ends_s - now_s) / ATTEMPT_START_S))
                try:
                    if not pipeline.try_start_attempts(now_s, count_max):
                        break
                except Exception as error:  # noqa: BLE001  only this consumer is affected
                    self._on_pipeline_error(pipeline, error)
                    break
                now_s = self._clock.seconds()
        return may_start

    # --- Queries ---

    def pipelines(self) -> tuple[DeliveryPipeline, ...]:
        return tuple(self._pipelines.values())

    def progress_of_consumers(self) -> tuple[DeliveryProgress, ...]:
        """Return each consumer's delivery status, by id. A follower reports them as idle."""
        ledger, pipelines, now_s = self._ledger, self._pipelines, self._clock.seconds()
        reports = (
            consumer_progress(ledger, each, pipelines.get(each), self.failures.get(each), now_s)
            for each in sorted(ledger.consumers)
        )
        return tuple(replace(x, held=x.held or self.delay_reason) for x in reports)

    def pipeline(self, consumer: ConsumerId) -> DeliveryPipeline | None:
        """Return a consumer's pipeline, if this node delivers to it. Callers must not modify it."""
        return self._pipelines.get(consumer)
