"""Delivery scheduler for one consumer: chooses the next attempt and processes its result.

It combines the pending queue, circuit breaker, retry policy and limits of this package. It does no
I/O, and time and randomness are arguments.

Each undelivered message is loaded from the ledger once, in ascending order of position (sequence
number). From then on it is in exactly one state:

    behind key -> fresh -> in flight -> delivered -> proposed -> (removed: applied to the ledger)
       |                   |  ^    |                    ^
       +-------------------+->retrying, dead -----------+

A *fresh* message has never been attempted. A message *behind its key* waits for an earlier one with
the same ordering key. The earlier one releases the key when it is delivered, or when the ledger
shows it as a dead letter. If the leader fails before that, its successor retries the message, and
nothing has overtaken it. Dead letters that are to be redelivered have negative *pseudo-positions*.

Invariant: a message is removed only when the ledger shows that it needs no more delivery. The
scheduler is discarded on loss of leadership; the next leader starts from its ledger and the
replicated retry state.

Invariant: every attempt, including probes and retries, is charged to the rate limit when it starts.
A message delayed by the rate limit stays fresh or retrying, not in flight.
"""

from __future__ import annotations

import math
from collections import deque
from itertools import chain, islice
from typing import TYPE_CHECKING

from msgspec.structs import replace

from crowd.delivery.scheduling.backoff import RetryDurationStopwatch
from crowd.delivery.scheduling.burst import BurstSlots
from crowd.delivery.scheduling.dead_letter_policy import (
    classify_failure,
    count_every_response,
    dead_letter_reason,
    rejection_reason,
)
from crowd.delivery.scheduling.feedback import AttemptFeedback
from crowd.delivery.scheduling.outcome import (
    ClientErrorAction,
    ConsumerResponse,
    Outcome,
    dead_letter_error_text,
    is_caused_by_message,
    is_failure_returned_to_client,
    is_rejected_as_too_large,
    is_response_from_consumer_itself,
    is_sender_side_failure,
    is_unconfirmed_delivery,
    is_unrepeatable_redirect,
    may_be_caused_by_one_message,
    may_have_been_processed,
    outcome_of,
)
from crowd.delivery.scheduling.pending_queue import (
    POISON_FAILURES,
    PRIORITY_DUE_S,
    SAVED_RETRIES_MAX,
    PendingMessageQueue,
)
from crowd.delivery.scheduling.retry_state import (
    FROM_EARLIER_LEADER,
    InFlightAttempt,
    MessageToDeadLetter,
    PendingMessage,
    SavedSchedulerState,
    ScheduledAttempt,
    dead_letter_number,
    dead_letter_pseudo_position,
    is_pseudo_position,
)
from crowd.delivery.scheduling.uncommitted_results import (
    DEAD_MAX,
    MessagesAwaitingDeadLetterSpace,
    UncommittedDeliveryResults,
)
from crowd.http.client.failure import FailureKind
from crowd.model.command import UNCONFIRMED_REASON
from crowd.model.message import Position

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence

    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.delivery.scheduling.rate_limit import AttemptRateLimiter
    from crowd.delivery.scheduling.retry_state import DeadLetterReason
    from crowd.delivery.scheduling.settings import SchedulerSettings
    from crowd.model.message import SkippedOrErasedMessages

type AttemptKey = tuple[Position, float]
"""Identifies an attempt: the position of its first message, and when it started."""


class DeliveryScheduler:
    def __init__(
        self,
        settings: SchedulerSettings,
        watermark: Position,
        rate: AttemptRateLimiter | None = None,
        now_s: float = 0.0,
        saved: SavedSchedulerState | None = None,
        predecessor: DeliveryScheduler | None = None,
    ) -> None:
        """Schedule the messages after position `watermark`; all earlier ones are settled.

        `saved` is the retry state that the previous leader replicated, or that `predecessor`
        exported. A predecessor also hands over its circuit breaker and concurrency limit.
        """
        self.settings = settings
        self.rate = rate
        saved = saved or SavedSchedulerState(0.0, ())
        was_breaker_open = saved.breaker_open
        retries = [
            _restore_retry_state(each, now_s, was_breaker_open=was_breaker_open)
            for each in saved.retries
        ]
        if predecessor is None:  # the new breaker counts deliveries from 0
            retries = [replace(each, deliveries_at_failure=FROM_EARLIER_LEADER) for each in retries]
        self.retry_stopwatch = RetryDurationStopwatch(saved.stopwatch_s)
        self.queue = PendingMessageQueue(settings.order, watermark, self.retry_stopwatch, retries)
        self.uncommitted = UncommittedDeliveryResults()
        self.overflow = MessagesAwaitingDeadLetterSpace(self.uncommitted)
        self._feedback = AttemptFeedback(settings, self.queue, self._on_breaker_change)
        self._feedback.breaker.was_open = was_breaker_open
        if predecessor is not None:
            self._feedback.continue_from(predecessor._feedback)  # noqa: SLF001  the same class
        self.breaker, self.limiter = self._feedback.breaker, self._feedback.limiter
        self.paused = False
        self.bypass_queue: deque[Position] = deque()
        """Messages of waiting clients that bypass the circuit breaker and the backlog."""
        self.burst = BurstSlots()
        self.revision = 0
        """Incremented on every change to the state that is saved for the next leader."""
        self._in_flight: dict[Position, InFlightAttempt] = {}
        self._burst_count = 0  # the size of `burst.in_flight`, without a call on the hot path
        self._deferred: list[PendingMessage] = []  # their ordering key is in flight
        self._suspended_until_s = -math.inf
        self._suspend_reason = ""
        self._destination_changed_s = -math.inf
        self._pause_or_resume_retry_stopwatch(now_s)

    # --- State ---

    @property
    def in_flight_count(self) -> int:
        return len(self._in_flight)

    @property
    def oldest_attempt_started_s(self) -> float:
        """When the oldest attempt in flight started; infinity if there is none."""
        return min((flight.started_s for flight in self._in_flight.values()), default=math.inf)

    @property
    def can_accept_more_work(self) -> bool:
        has_slot = len(self._in_flight) - self._burst_count < self.limiter.limit
        return has_slot or bool(self.bypass_queue or self.burst.candidates)

    @property
    def is_pending_queue_full(self) -> bool:
        return not self.queue.has_unattempted_messages and bool(self.queue.queue_full_reason)

    def suspension_reason_and_end_s(self, now_s: float) -> tuple[str, float | None]:
        """Return why no message is being sent ("" if delivery runs) and until when, if known."""
        breaker = self.breaker
        if breaker.is_open:
            until_s = self.queue.probe_due_s(breaker)
            return breaker.reason, max(until_s or breaker.next_probe_s, self._suspended_until_s)
        if now_s < self._suspended_until_s:
            return self._suspend_reason, self._suspended_until_s
        if len(self.overflow.unrepeatable) >= DEAD_MAX:
            return "the dead-letter queue is full", None
        return self.queue.queue_full_reason if self.is_pending_queue_full else "", None

    def attempts_in_flight(self) -> set[AttemptKey]:
        return {(position, flight.started_s) for position, flight in self._in_flight.items()}

    def is_in_flight(self, position: Position) -> bool:
        flights = self._in_flight.values()
        return any(
            message.position == position for flight in flights for message in flight.all_messages
        )

    def positions_without_proposed_result(self) -> list[Position]:
        """Return the messages that are in flight, or whose delivery is not proposed yet."""
        in_flight = (x.position for each in self._in_flight.values() for x in each.all_messages)
        return [*in_flight, *self.uncommitted.delivered]

    def has_blocking_letter_before(self, position: Position, ordering_key: bytes) -> bool:
        """Include the proposed dead letters, which the ledger may have applied since the last poll."""
        queues = self.queue.key_queues
        if queues is None or not self.settings.dead_letters_block:
            return False
        return queues.has_dead_letter_before(position, ordering_key) or any(
            each.position < position and queues.ordering_key_of(each.position) == ordering_key
            for each in self.uncommitted.unstored_dead_letters()
        )

    def retry_state_of(self, position: Position) -> PendingMessage | None:
        """Return a queued message's retry state, or None. Scans all queues: up to about 10 ms."""
        retries = chain(self.queue.retry_states(), self._dequeued_unsent_messages())
        return next((message for message in retries if message.position == position), None)

    def reconfigure(self, settings: SchedulerSettings) -> None:
        assert settings.order == self.settings.order
        if settings.burst_concurrency < self.settings.burst_concurrency:
            self.burst.drop_candidates()  # they were admitted under the higher limit
        self.settings = settings
        self._feedback.reconfigure(settings)

    def set_paused(self, now_s: float, *, paused: bool) -> None:
        if paused != self.paused:
            self.paused = paused
            self.burst.drop_candidates()
            self._pause_or_resume_retry_stopwatch(now_s)

    def suspend_until(self, until_s: float, reason: str, now_s: float) -> None:
        self._suspended_until_s, self._suspend_reason = until_s, reason
        self._pause_or_resume_retry_stopwatch(now_s)

    def retry_now(self, now_s: float, position: Position | None) -> int:
        """End the delay of one message's retry, or of all if None; return how many it concerns.

        This overrides backoff, Retry-After and an open breaker's pause, but nothing that protects
        order or limits load. The attempts count like any other.
        """
        self.revision += 1
        self.breaker.probe_now(now_s)
        return self.queue.make_retries_due(now_s, position)

    def on_destination_changed(self, now_s: float) -> None:
        """End the delays that the old destination caused, and those that its late results cause."""
        self._destination_changed_s = now_s
        self.retry_now(now_s, None)

    def on_destination_succeeded(self, now_s: float) -> None:
        """Count another scheduler's delivery to the same destination like one of its own."""
        self._feedback.record_success(now_s)

    def _on_breaker_change(self, now_s: float) -> None:
        self.burst.drop_candidates()  # after an outage, the oldest messages go first
        if not self.breaker.is_open:
            self.revision += 1
        self._pause_or_resume_retry_stopwatch(now_s)

    def _pause_or_resume_retry_stopwatch(self, now_s: float) -> None:
        """Stop the `retry.max_duration` clock while delivery is paused, suspended or the breaker is open."""
        is_stopped = self.paused or self.breaker.is_open
        self.retry_stopwatch.pause_until(math.inf if is_stopped else self._suspended_until_s, now_s)

    # --- Input from the ledger ---

    def message_count_to_load(self) -> int:
        stride = self.breaker.stride if self.breaker.is_open else 0
        required_through_position = self.burst.last_candidate
        if self.bypass_queue:
            required_through_position = max(required_through_position, *self.bypass_queue)
        return self.queue.message_count_to_load(stride, required_through_position)

    def enqueue_messages(
        self, positions: Sequence[Position], ordering_keys: Sequence[bytes | None] = (),
        filtered_out: Sequence[Position] = (), now_s: float = 0.0,
    ) -> None:  # fmt: skip
        """Queue undelivered messages. Those in `filtered_out` count as delivered, unsent."""
        queue, before = self.queue, self.queue.cursor
        queue.enqueue_messages(positions, ordering_keys, filtered_out)
        if self._feedback.is_unreachable and queue.cursor > before and not self.breaker.is_open:
            queue.prioritize_retries(
                now_s, alternate_with_new=False
            )  # new messages must not overtake them
        self.uncommitted.delivered += [each for each in filtered_out if each <= queue.cursor]

    def on_entries_applied(
        self, backlog_starts_after: Position, is_settled: Callable[[Position], bool]
    ) -> None:
        self.queue.watermark = backlog_starts_after
        self._on_dead_lettered(self.uncommitted.drop_applied_proposals(is_settled))

    def requeue_unstored_dead_letters(self, is_settled: Callable[[Position], bool]) -> None:
        self._on_dead_lettered(self.uncommitted.requeue_unstored_dead_letters(is_settled))

    def _on_dead_lettered(self, positions: Sequence[Position]) -> None:
        """Release the ordering keys of new dead letters, or block them if `on_dead` is ``hold``."""
        self.overflow.positions.difference_update(positions)
        queue = self.queue
        if self.settings.dead_letters_block and queue.key_queues is not None:
            queue.blocking.update(filter(queue.key_queues.try_keep_head, positions))
        else:
            queue.unblock_ordered_successors(positions)

    def drop_skipped_messages(self, skipped: SkippedOrErasedMessages) -> None:
        """Drop the messages that an operator skipped. Attempts in flight finish first."""
        self.revision += 1
        self.queue.drop_skipped_messages(skipped)
        self.overflow.positions = {each for each in self.overflow.positions if each not in skipped}
        self.overflow.requeue_as_dead_letters()
        self.dead_letter_inherited_failures()
        self.queue.unblock_ordered_successors(self.uncommitted.drop_skipped_messages(skipped))

    def set_dead_letters_to_redeliver(
        self, dead_letter_numbers: Collection[int], now_s: float,
        message_position_of: Callable[[int], Position] = Position,
    ) -> bool:  # fmt: skip
        """Replace the set of dead letters to redeliver; on False, call again to queue the rest.

        `message_position_of` maps a dead letter's number to its message's position. A dead letter
        is queued again if the result of its last redelivery never took effect in the ledger.
        """
        overdue = self.uncommitted.pop_timed_out_dead_letters(dead_letter_numbers, now_s)
        self.queue.loaded_dead_letters.difference_update(overdue)
        self.queue.unblock_ordered_successors(map(dead_letter_pseudo_position, overdue))
        return self.queue.set_dead_letters_to_redeliver(
            dead_letter_numbers, now_s, self._in_flight, message_position_of
        )

    def dead_letter_inherited_failures(self) -> None:
        """Queue the predecessor's failures whose turn has come to be proposed as dead letters."""
        while self.queue.due_failures:
            self.uncommitted.add_dead_letter(self.queue.due_failures.pop(0))

    def move_old_retries_out_of_log(self, now_s: float, limit: int) -> None:
        """Copy the oldest failing messages to the dead-letter store, so the log can be compacted.

        Such *parked* messages are still retried. Nothing is parked during an outage or for an
        ordered consumer.
        """
        is_allowed = not (self.breaker.is_open or self.uncommitted.dead or self.overflow.positions)
        if is_allowed and self.queue.old_retries_prevent_log_compaction:
            for message in self.queue.pop_oldest_retries(limit):
                self.uncommitted.add_dead_letter(
                    MessageToDeadLetter(message, "window", 0, "", now_s)
                )

    # --- Starting attempts ---

    def next_attempt(self, now_s: float) -> ScheduledAttempt | None:
        """Return an attempt to start now and mark it as in flight, or None if none may start.

        A healthy consumer without ordering, retries or a rate limit just gets its next unattempted
        message. This is only a shortcut: `select_next_attempt` would do the same.
        """
        breaker, queue = self.breaker, self.queue
        if (
            breaker.is_open or self.bypass_queue or self.rate is not None
            or queue.key_queues is not None
            or len(self._in_flight) >= self.limiter.limit
            or now_s < self._suspended_until_s or self._is_stopped
            or (position := queue.pop_unattempted_if_nothing_else()) is None
        ):  # fmt: skip
            return self.select_next_attempt(now_s)
        breaker.probing = False
        message = PendingMessage(
            now_s, position, 0, 0, now_s, self.retry_stopwatch.elapsed_s(now_s)
        )
        self._in_flight[position] = InFlightAttempt(message, now_s, breaker.delivered)
        return ScheduledAttempt(position, 1)

    def select_next_attempt(self, now_s: float) -> ScheduledAttempt | None:
        """Choose a due message, mark it as in flight and return its attempt, or return None."""
        if (
            self.bypass_queue
            and (message := self._pop_message_of_waiting_client(now_s)) is not None
        ):
            return self._mark_in_flight(message, now_s, bypasses_breaker=True)
        if not self._may_start_attempt(now_s):
            return self._next_burst_attempt(now_s) if self.burst.candidates else None
        while (message := self._pop_next_message_to_attempt(now_s)) is not None:
            if not self._defer_if_ordering_key_busy(message):
                return self._mark_in_flight(message, now_s)
        return None

    def _pop_next_message_to_attempt(self, now_s: float) -> PendingMessage | None:
        breaker, queue = self.breaker, self.queue
        if not breaker.is_open:
            return queue.pop_due(now_s)
        is_new = queue.has_unattempted_messages
        if now_s < (breaker.next_new_message_probe_s if is_new else breaker.next_probe_s):
            return None
        if not breaker.is_second_probe:
            return queue.pop_oldest_as_breaker_probe(now_s)
        message = queue.pop_other_message_as_probe(now_s, breaker.stride, self._feedback.last_probe)
        if message is None:  # the round of probes is over
            wait_s = self._feedback.last_probe_retry_after_s
            breaker.record_probe_failure(now_s, breaker.reason, wait_s)
        return message

    def _pop_message_of_waiting_client(self, now_s: float) -> PendingMessage | None:
        """Pop a message that skips the backlog and an open breaker because its client waits."""
        while now_s >= self._waiting_client_attempt_due_s():
            position = self.bypass_queue.popleft()
            if self.queue.remove_unattempted_message(position):
                message = self.queue.new_pending_message(position, now_s)
                if not self._defer_if_ordering_key_busy(message):
                    return message
        return None

    def _waiting_client_attempt_due_s(self) -> float:
        """Return when a waiting client's message may be sent; infinity if it awaits an event.

        Such requests have the adaptive concurrency limit to themselves, so that other clients'
        retries cannot use it up. The configured `concurrency` limits all requests together.
        """
        is_full = len(self._in_flight) - self._burst_count >= self.settings.concurrency
        if not self.bypass_queue or self._is_stopped or is_full:
            return math.inf
        if self.bypass_queue[0] > self.queue.cursor and not self.queue.queue_full_reason:
            return math.inf
        bypassing = sum(flight.bypasses_breaker for flight in self._in_flight.values())
        if bypassing >= self.limiter.limit:
            return math.inf
        allowed_s = -math.inf if self.rate is None else self.rate.next_allowed_s()
        return max(self._suspended_until_s, allowed_s)

    def allow_burst(self, position: Position, limit: int) -> bool:
        """Let a waiting client's message use one of `limit` burst slots; return if it needs one."""
        if not self.queue.has_unattempted_messages:
            self.burst.drop_candidates_through(self.queue.cursor)
        if position in self._in_flight or self.breaker.is_open or self.paused:
            return False
        self.burst.add_candidate(position, limit)
        return len(self._in_flight) - self._burst_count >= self.limiter.limit

    def _next_burst_attempt(self, now_s: float) -> ScheduledAttempt | None:
        while now_s >= self._burst_attempt_due_s():
            position = self.burst.pop_candidate()
            if self.queue.remove_unattempted_message(position):
                message = self.queue.new_pending_message(position, now_s)
                if not self._defer_if_ordering_key_busy(message):
                    self.burst.in_flight.add(position)
                    self._burst_count += 1
                    return self._mark_in_flight(message, now_s)
        return None

    def _burst_attempt_due_s(self) -> float:
        """Return when a burst attempt may start; infinity if it awaits an event or is not needed."""
        position = self.burst.next_candidate
        has_regular_slot = len(self._in_flight) - self._burst_count < self.limiter.limit
        if position is None or position > self.queue.cursor or has_regular_slot or self._is_stopped:
            return math.inf
        fresh = self.queue.fresh
        if fresh and fresh[0] < position and fresh[0] <= self.burst.old_through:
            return math.inf
        rate_s = -math.inf if self.rate is None else self.rate.next_allowed_s()
        return max(self._suspended_until_s, rate_s)

    def _defer_if_ordering_key_busy(self, message: PendingMessage) -> bool:
        """Set a message aside, and return True, if another with its ordering key must go first.

        The other message is in flight, or still to be sent by a replay or by this replay's consumer.
        """
        queue = self.queue
        if queue.replay_barrier is not None and queue.must_wait_for_replay_of_key(message.position):
            queue.replay_blocked[message.position] = message
            return True
        key = queue.ordering_key_of(message.position) if queue.loaded_dead_letters else None
        if key is None or all(
            queue.ordering_key_of(each.position) != key
            for flight in self._in_flight.values()
            for each in flight.all_messages
        ):
            return False
        self._deferred.append(message)
        if is_pseudo_position(message.position):
            queue.give_next_turn_to_dead_letters()
        return True

    def _mark_in_flight(
        self, message: PendingMessage, now_s: float, *, bypasses_breaker: bool = False
    ) -> ScheduledAttempt:
        if not message.attempts and message.first_s != now_s:
            # Nothing was sent last time, and age counts from the first attempt.
            message = replace(
                message, first_s=now_s, stopwatch_start_s=self.retry_stopwatch.elapsed_s(now_s)
            )
        if self.rate is not None:
            self.rate.consume(now_s)
        is_probe = self.breaker.is_open and not bypasses_breaker
        if not bypasses_breaker:
            self.breaker.probing = is_probe
        flight = InFlightAttempt(message, now_s, self.breaker.delivered, is_probe, bypasses_breaker)
        self._in_flight[message.position] = flight
        return ScheduledAttempt(message.position, message.attempts + 1)

    def _may_start_attempt(self, now_s: float) -> bool:
        is_full = len(self._in_flight) - self._burst_count >= self._in_flight_limit
        if is_full or now_s < self._suspended_until_s or self._is_stopped:
            return False
        return self.rate is None or self.rate.is_available(now_s)

    @property
    def _in_flight_limit(self) -> int:
        if not self.breaker.is_open:
            return self.limiter.limit
        return 0 if self.breaker.probing else self.settings.concurrency

    @property
    def _is_stopped(self) -> bool:
        """Whether delivery is paused, or too many dead letters are not yet stored."""
        is_overflowing = len(self.overflow.unrepeatable) >= DEAD_MAX
        return self.paused or self.uncommitted.is_full or is_overflowing

    def next_due_s(self) -> float | None:
        """Return when the next attempt may start (possibly past), or None if it awaits an event."""
        due_s = self._queued_attempt_due_s()
        if self.burst.candidates and (burst_s := self._burst_attempt_due_s()) < math.inf:
            due_s = burst_s if due_s is None else min(due_s, burst_s)
        if self.bypass_queue and (bypass_s := self._waiting_client_attempt_due_s()) < math.inf:
            return bypass_s if due_s is None else min(due_s, bypass_s)
        return due_s

    def _queued_attempt_due_s(self) -> float | None:
        if self._is_stopped or len(self._in_flight) - self._burst_count >= self._in_flight_limit:
            return None
        if self.breaker.is_open:
            due_s = self.queue.probe_due_s(self.breaker)
        else:
            due_s = self.queue.next_attempt_due_s()
        if due_s is None:
            return None
        due_s = max(due_s, self._suspended_until_s)
        return due_s if self.rate is None else max(due_s, self.rate.next_allowed_s())

    # --- Ending attempts ---

    def _end_attempt(self, position: Position) -> InFlightAttempt:
        """Remove an in-flight attempt, and requeue messages that waited for an ordering key."""
        flight = self._in_flight.pop(position)
        if position in self.burst.in_flight:
            self.burst.in_flight.remove(position)
            self._burst_count -= 1
        if flight.is_probe:
            self.breaker.probing = False
        if self._deferred:
            deferred, self._deferred = self._deferred, []
            for message in deferred:
                self.queue.schedule_retry(message)
        return flight

    def postpone(self, position: Position, due_s: float) -> None:
        """Requeue an attempt that was not sent. It counts as neither attempt nor failure."""
        message = self._end_attempt(position).message
        self.queue.schedule_retry(replace(message, due_s=due_s, not_before_s=due_s))

    def cancel_attempt(self, position: Position) -> None:
        """End an attempt without sending it, because its message was skipped, erased or purged."""
        self._end_attempt(position)
        self._forget_message(position)
        self.queue.loaded_dead_letters.discard(dead_letter_number(position))

    def _forget_message(self, position: Position) -> None:
        self.overflow.positions.discard(position)
        self.queue.unblock_ordered_successors((position,))

    def complete_attempt(
        self, position: Position, result: AttemptResult, now_s: float, random_fraction: float,
        *, on_client_error: ClientErrorAction = ClientErrorAction.RETRY, safe_to_resend: bool = True,
    ) -> Outcome:  # fmt: skip
        """Process an attempt's result and return its outcome. `random_fraction` is for jitter.

        Unless `safe_to_resend`, a request that may have been processed becomes a dead letter.
        """
        if not isinstance(result, ConsumerResponse) and result.kind is FailureKind.FENCED:
            self.postpone(position, now_s)
            return Outcome.RETRY
        flight, overrides = self._end_attempt(position), self.settings.overrides
        outcome, was_breaker_open = outcome_of(result, overrides), self.breaker.is_open
        if outcome is Outcome.DELIVERED:
            self._feedback.record_success(now_s)
        elif on_client_error is ClientErrorAction.SETTLE and is_failure_returned_to_client(
            result, overrides
        ):
            self._feedback.is_unreachable = False
        else:
            self._feedback.record_failure(result, outcome, flight, now_s)
            if on_client_error is ClientErrorAction.DEAD_LETTER and is_failure_returned_to_client(
                result, overrides
            ):
                outcome = Outcome.DEAD
            self._retry_or_dead_letter(
                flight, flight.message, result, outcome, now_s, random_fraction,
                was_breaker_open=was_breaker_open, safe_to_resend=safe_to_resend,
            )  # fmt: skip
            return outcome
        self.limiter.record_success(now_s, flight.started_s, len(self._in_flight))
        is_seen = on_client_error is ClientErrorAction.SETTLE
        is_redirect = isinstance(result, ConsumerResponse) and result.redirect is not None
        if is_redirect and not is_seen and is_unconfirmed_delivery(result, overrides):
            self._keep_unconfirmed(flight.message, result, now_s)
        else:
            self._mark_delivered(flight.message)
        return Outcome.DELIVERED

    def _keep_unconfirmed(
        self, message: PendingMessage, result: AttemptResult, now_s: float
    ) -> None:
        """Settle a message by storing its copy, so that no failover can settle it without one."""
        if message.position in self.queue.skipped:
            self._mark_delivered(message)
            return
        self.revision += bool(message.attempts)
        message = replace(message, attempts=message.attempts + 1)
        self._dead_letter(message, UNCONFIRMED_REASON, result, now_s, may_repeat=False)

    def _mark_delivered(self, message: PendingMessage) -> None:
        position = message.position
        if message.attempts:
            self.revision += 1
        if position < 0:
            number = dead_letter_number(position)
            if number in self.queue.loaded_dead_letters:
                self.uncommitted.redelivered.append(number)
        elif position not in self.queue.skipped:  # a skipped message is already settled
            self.uncommitted.delivered.append(position)
        self._forget_message(position)

    def _retry_or_dead_letter(  # noqa: PLR0913  the last three are keywords
        self, flight: InFlightAttempt, message: PendingMessage, result: AttemptResult,
        outcome: Outcome, now_s: float, random_fraction: float, *, was_breaker_open: bool,
        batch_limit: int = 0, safe_to_resend: bool = True,
    ) -> None:  # fmt: skip
        """Schedule a retry of `message`, which failed in request `flight`, or dead-letter it.

        A positive `batch_limit` means that the result is for a whole batch. The message is then
        retried unless resending is unsafe; if one message may have caused the failure, in a batch of
        at most that size. For the other parameters, see `complete_attempt`.
        """
        self.revision += 1
        settings, queue, delivered = self.settings, self.queue, self.breaker.delivered
        if message.position in queue.skipped:
            self._forget_message(message.position)
            return
        before = message.deliveries_at_failure if message.attempts else flight.deliveries_at_start
        failure = classify_failure(
            settings,
            message,
            result,
            outcome,
            prior_delivery_count=before,
            delivery_count=delivered,
            was_breaker_open=was_breaker_open,
        )
        if settings.counts_every_response:
            failure = count_every_response(failure, result, is_probe=flight.is_probe)
        is_split = batch_limit > 0 and self._splits_batch(
            result, outcome, was_breaker_open=was_breaker_open
        )
        if is_sender_side_failure(result):  # no evidence: keep comparing with the earlier count
            delivered = before
        message = replace(
            message,
            attempts=message.attempts + 1,
            uncounted=message.uncounted + (is_split or not failure.counts),
            own_failures=message.own_failures + (failure.is_caused_by_message and not is_split),
            deliveries_at_failure=delivered,
            not_before_s=now_s + (settings.backoff.retry_after_s(result) or 0.0),
        )
        reason: DeadLetterReason | None
        safe_to_resend &= not is_unrepeatable_redirect(result, settings.overrides)
        may_repeat = safe_to_resend or not may_have_been_processed(result, settings.overrides)
        if not may_repeat:
            reason = "answer" if isinstance(result, ConsumerResponse) else "attempts"
            batch_limit = 0
        elif not batch_limit and self._should_dead_letter_head_of_line(result, outcome, now_s):
            reason = rejection_reason(result)
        else:
            age_s = self.retry_stopwatch.elapsed_s(now_s) - message.stopwatch_start_s
            reason = dead_letter_reason(settings, message, result, outcome, failure, age_s)
        if reason is None or batch_limit:
            delay_s = settings.backoff.jittered_delay_s(message.attempts, random_fraction)
            if not batch_limit or (
                reason is None and _keeps_batch_size(result, was_breaker_open=was_breaker_open)
            ):
                batch_limit = message.batch_limit
            due_s = max(message.not_before_s, now_s if is_split else now_s + delay_s)
            self._schedule_retry(
                replace(message, due_s=due_s, batch_limit=batch_limit), flight, now_s
            )
        else:
            self._dead_letter(message, reason, result, now_s, may_repeat=may_repeat)

    def _schedule_retry(
        self, message: PendingMessage, flight: InFlightAttempt, now_s: float
    ) -> None:
        if flight.started_s < self._destination_changed_s:  # the new one has not been tried
            message = replace(message, due_s=now_s, not_before_s=-math.inf)
            self.breaker.probe_now(now_s)
        self.queue.schedule_retry(message)

    def _splits_batch(
        self, result: AttemptResult, outcome: Outcome, *, was_breaker_open: bool
    ) -> bool:
        """Return whether a batch's failure is due to one message, which bisection must find."""
        if was_breaker_open:
            return False
        return outcome is Outcome.DEAD or is_caused_by_message(result, self.settings.overrides)

    def _dead_letter(
        self, message: PendingMessage, reason: DeadLetterReason, result: AttemptResult,
        now_s: float, *, may_repeat: bool,
    ) -> None:  # fmt: skip
        number = dead_letter_number(message.position)
        if not number or number in self.queue.loaded_dead_letters:
            status = result.status if isinstance(result, ConsumerResponse) else 0
            text = dead_letter_error_text(result, may_repeat=may_repeat)
            dead = MessageToDeadLetter(message, reason, status, text, now_s, may_repeat)
            self.uncommitted.add_dead_letter(dead)
        else:
            # A dead letter that is no longer to be redelivered, such as a purged one.
            self.queue.unblock_ordered_successors((message.position,))

    def _should_dead_letter_head_of_line(
        self, result: AttemptResult, outcome: Outcome, now_s: float
    ) -> bool:
        """Return whether to dead-letter a rejected message that blocks all other attempts."""
        if outcome is Outcome.DEAD or not self.queue.is_head_of_line_blocked:
            return False
        is_rejected = outcome is Outcome.RETRY and is_response_from_consumer_itself(result)
        is_too_large = is_rejected_as_too_large(result, self.settings.overrides)
        return self.breaker.should_dead_letter_head_of_line(
            now_s, is_rejected=is_rejected, is_too_large=is_too_large
        )

    def on_dead_letter_queue_full(self, dead: MessageToDeadLetter, now_s: float) -> None:
        """Keep a failed message pending because the dead-letter queue is full.

        The delay grows with the number of such messages, so that about one per second is retried.
        """
        if not is_pseudo_position(dead.position):
            self.overflow.positions.add(dead.position)
        if not dead.safe_to_resend:
            self.overflow.unrepeatable.append(dead)
            return
        delay_s = min(self.settings.backoff.max_delay_s, 1.0 + len(self.overflow.positions))
        message = dead.to_pending_message(now_s + delay_s)
        if dead.reason == "window":  # only parking failed, so it can still be the first probe
            message = replace(dead.message, due_s=message.due_s)
        else:
            message = replace(
                message, deliveries_at_failure=self.breaker.delivered, not_before_s=message.due_s
            )
        self.queue.schedule_retry(message)

    # --- State for the next leader ---

    def export_state(self, now_s: float) -> SavedSchedulerState:
        flights = self._in_flight.values()
        running = [
            replace(message, due_s=now_s) for flight in flights for message in flight.all_messages
        ]
        # Unproposed dead letters are included, because the dead-letter queue may be full.
        dead = [each.to_pending_message(now_s) for each in self.uncommitted.dead]
        unqueued = [*running, *self._dequeued_unsent_messages(), *dead]
        retries = self.queue.retry_states_to_save(unqueued)
        if self.breaker.is_open:
            retries = tuple(_make_due_after_outage(message, now_s) for message in retries)
        is_open = self.breaker.is_open or self.breaker.was_open
        return SavedSchedulerState(self.retry_stopwatch.elapsed_s(now_s), retries, is_open)

    def unrepeatable_failures(self) -> list[MessageToDeadLetter]:
        """Return the messages that must not be sent again, but are not yet dead letters."""
        failures = chain(
            self.overflow.unrepeatable, self.uncommitted.unstored_dead_letters(),
            self.queue.due_failures, self.queue.inherited_failures.values(),
        )  # fmt: skip
        return [dead for dead in failures if not dead.safe_to_resend]

    def _dequeued_unsent_messages(self) -> Iterable[PendingMessage]:
        """Return the retry states of messages that were dequeued, but are not in flight."""
        return chain(self._deferred, islice(self.queue.replay_blocked.values(), SAVED_RETRIES_MAX))


def _keeps_batch_size(result: AttemptResult, *, was_breaker_open: bool) -> bool:
    """Return whether a batch's failure is no reason to retry its messages in smaller batches."""
    return was_breaker_open or not may_be_caused_by_one_message(result)


def _make_due_after_outage(message: PendingMessage, now_s: float) -> PendingMessage:
    """Drop a retry delay that grew during an outage, keeping only its Retry-After.

    Dead letters, and messages that failed while others were delivered, keep their delay.
    """
    if is_pseudo_position(message.position) or message.own_failures >= POISON_FAILURES:
        return message
    return replace(message, due_s=max(now_s, message.not_before_s))


def _restore_retry_state(
    message: PendingMessage, now_s: float, *, was_breaker_open: bool
) -> PendingMessage:
    """Adapt the retry state that an earlier scheduler saved.

    If the circuit breaker was open, a message that is already due goes before unattempted ones.
    """
    is_delayed_by_outage = (
        was_breaker_open and not is_pseudo_position(message.position) and message.due_s <= now_s
    )
    due_s = PRIORITY_DUE_S if is_delayed_by_outage else message.due_s
    return replace(message, due_s=due_s)
