"""Delivery scheduler for one consumer.

Combines the pending queue, circuit breaker, retry policy and limits of this package to choose the
next attempt and process its result. It does no I/O, and time and randomness are arguments.
``crowd.delivery.pipeline`` performs the attempts.

Each pending position is loaded from the ledger once, in ascending order; the cursor is the last one
loaded. From then on it is in exactly one state:

    in line -> fresh -> in flight -> delivered -> proposed -> (removed: settled in the ledger)
       |                |  ^    |                    ^
       +----------------+->waiting, dead ------------+

A message *in line* waits for an earlier one with the same key. The earlier one leaves its queue
when it is delivered, or when the ledger shows it as a dead letter. If the leader fails before that,
its successor retries the message, and nothing has overtaken it.

Letters are scheduled too, under negative pseudo-positions. A message that should be dead-lettered
when there is no letter capacity keeps waiting, and is listed in `aside`.

Invariant: a position is removed only when the ledger shows it settled. The scheduler is discarded
on loss of leadership; the next leader starts from its ledger and the replicated retry state.

Invariant: every attempt, including probes and retries, is charged to the rate limit when it starts.
A message delayed by the rate limit stays fresh or waiting, not in flight.
"""

from __future__ import annotations

import math
from collections import deque
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from crowd.delivery.scheduling.backoff import ActiveTimeClock
from crowd.delivery.scheduling.circuit_breaker import CircuitBreaker, ProbeFailureCause
from crowd.delivery.scheduling.concurrency import ConcurrencyLimiter
from crowd.delivery.scheduling.dead_letter_policy import dead_letter_reason, judged
from crowd.delivery.scheduling.outcome import (
    Answered,
    Outcome,
    in_words,
    is_consumer_wide,
    is_final,
    is_local_failure,
    is_message_specific,
    is_overload,
    is_there,
    is_throttling,
    last_words,
    may_be_content_error,
    may_have_been_processed,
    outcome_of,
)
from crowd.delivery.scheduling.pending_queue import (
    POISON_FAILURES,
    RECALLED_S,
    SAVED_RETRIES_MAX,
    PendingQueue,
)
from crowd.delivery.scheduling.retry_state import (
    FROM_EARLIER_LEADER,
    Attempt,
    InFlightAttempt,
    PendingDeadLetter,
    RetryState,
    SavedSchedulerState,
    letter_number,
    letter_place,
)
from crowd.delivery.scheduling.uncommitted_results import DEAD_MAX, UncommittedResults
from crowd.http.client.failure import FailureKind
from crowd.model.message import Position

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Container, Iterable, Sequence

    from crowd.delivery.scheduling.outcome import Answer
    from crowd.delivery.scheduling.rate_limit import AttemptRate
    from crowd.delivery.scheduling.retry_state import DeathReason
    from crowd.delivery.scheduling.settings import SchedulerSettings
    from crowd.model.message import SkippedPositions

UNBLOCK_MAX: Final = 512
"""Blocked messages examined per turn: about half a millisecond."""


class DeliveryScheduler:
    """One consumer's delivery state, which exists only on the current leader."""

    def __init__(
        self,
        rules: SchedulerSettings,
        watermark: Position,
        rate: AttemptRate | None = None,
        now_s: float = 0.0,
        remembered: SavedSchedulerState | None = None,
    ) -> None:
        """Start after `watermark`, with the state `remembered` from the previous leader."""
        self.rules = rules
        self.rate = rate
        retries = _inherited(remembered, now_s) if remembered is not None else []
        self.backlog = PendingQueue(rules.order, watermark, retries)
        self.endings = UncommittedResults()
        self.hold = CircuitBreaker(rules.breaker, is_totally_ordered=rules.order.by == "all")
        self.hold.was_held = remembered is not None and remembered.held
        self.pace = ConcurrencyLimiter(rules.concurrency, adaptive=rules.adaptive)
        self.aside: set[Position] = set()
        """Messages that would be dead-lettered if there were letter capacity."""
        self.paused = False
        self.urgent: deque[Position] = deque()
        """Messages of waiting clients that go ahead of the breaker and the backlog."""
        self.is_blocked: Callable[[bytes], object] | None = None
        """Returns a true value for an ordering key whose messages must wait for a replay."""
        self.blocked: dict[Position, RetryState] = {}
        """The first messages of those keys, in the order in which they were last examined."""
        self.revision = 0
        """Incremented on every change to the state saved for the next leader."""
        self._in_flight: dict[Position, InFlightAttempt] = {}
        self._deferred: list[RetryState] = []  # deferred while their key is in flight
        self._too_much: set[Position] = set()  # up to two overloads since the last delivery
        self._overflow: list[PendingDeadLetter] = []  # not repeatable, and awaiting letter capacity
        self._probed = Position(0)  # the last probe's message
        self._probe_retry_after_s: float | None = None  # and its Retry-After
        self._is_unreachable = False  # the last attempt got no connection
        self._suspended_until_s = -math.inf
        self._suspend_reason = ""
        self._age_clock = ActiveTimeClock(remembered.aged_s if remembered else 0.0)
        self._update_age_clock(now_s)

    # --- State ------------------------------------------------------------------------------------

    @property
    def concurrency(self) -> int:
        """The configured maximum of attempts in flight."""
        return self.rules.concurrency

    @property
    def cursor(self) -> Position:
        """The last position loaded from the ledger."""
        return self.backlog.cursor

    @property
    def in_flight(self) -> int:
        """The number of attempts in flight."""
        return len(self._in_flight)

    @property
    def waiting(self) -> int:
        """The number of messages awaiting a retry."""
        return len(self.backlog.waiting)

    @property
    def in_line(self) -> int:
        """The number of messages queued behind another with the same key."""
        lines = self.backlog.lines
        return 0 if lines is None else lines.waiting

    def queue_key_of(self, position: Position) -> bytes | None:
        """Return the key of the queue that this message heads, or None."""
        lines = self.backlog.lines
        return None if lines is None else lines.key_of(position)

    @property
    def has_room(self) -> bool:
        """Whether another attempt may be in flight."""
        return len(self._in_flight) < self.pace.limit or bool(self.urgent)

    def aged_s(self, now_s: float) -> float:
        """Return the consumer's accumulated active time, by which messages age."""
        return self._age_clock.aged_s(now_s)

    def held(self, now_s: float) -> tuple[str, float | None]:
        """Return why delivery is suspended ("" if it is not) and until when, if known."""
        if self.hold.held:
            until_s = self.backlog.probe_due_s(self.hold.new_s, self.hold.until_s)
            return self.hold.why, max(until_s or self.hold.until_s, self._suspended_until_s)
        if now_s < self._suspended_until_s:
            return self._suspend_reason, self._suspended_until_s
        if len(self._overflow) >= DEAD_MAX:
            return "gets nothing: there is no room for its dead letters", None
        if self.is_stuck:
            return f"takes nothing new: it has {self.backlog.limit_reached}", None
        return "", None

    @property
    def is_stuck(self) -> bool:
        """Whether no new message is queued and a limit prevents loading more."""
        return not self.backlog.has_new and bool(self.backlog.limit_reached)

    def is_in_flight(self, place: Position) -> bool:
        """Return whether this message or letter is in flight."""
        return any(
            trial.position == place
            for flight in self._in_flight.values()
            for trial in (flight.trial, *flight.batch_members)
        )

    def retry_state_of(self, place: Position) -> RetryState | None:
        """Return the retry state of a queued message or letter, or None.

        Scans all queues: about 10 ms at the maximum size.
        """
        waits = chain(self.backlog.trials(), self._unqueued_retries())
        return next((trial for trial in waits if trial.position == place), None)

    # --- Operator actions -------------------------------------------------------------------------

    def follow(self, rules: SchedulerSettings) -> None:
        """Apply new settings with the same order. Attempts in flight are not affected."""
        assert rules.order == self.rules.order
        self.rules = rules
        self.hold.follow(rules.breaker)
        self.pace.follow(rules.concurrency, adaptive=rules.adaptive)

    def set_paused(self, now_s: float, *, paused: bool) -> None:
        """Pause or resume delivery. Messages do not age while it is paused."""
        if paused != self.paused:
            self.paused = paused
            self._update_age_clock(now_s)

    def suspend_until(self, until_s: float, why: str, now_s: float) -> None:
        """Suspend delivery until `until_s`."""
        self._suspended_until_s, self._suspend_reason = until_s, why
        self._update_age_clock(now_s)

    def _update_age_clock(self, now_s: float) -> None:
        """Run the age clock only while delivery is active."""
        stands = self.paused or self.hold.held
        self._age_clock.run_from(math.inf if stands else self._suspended_until_s, now_s)

    # --- From the ledger --------------------------------------------------------------------------

    def wants(self) -> int:
        """Return how many pending positions to load after the cursor; 0 for none."""
        leap = self.hold.leap if self.hold.held else 0
        return self.backlog.wants(leap, max(self.urgent) if self.urgent else 0)

    def take(
        self, positions: Iterable[Position], keys: Sequence[bytes | None] = (),
        others: Sequence[Position] = (), now_s: float = 0.0,
    ) -> None:  # fmt: skip
        """Load positions as `PendingQueue.take` does; `others` are settled without an attempt."""
        before = self.cursor
        self.backlog.take(positions, keys, others)
        if self._is_unreachable and self.cursor > before and not self.hold.held:
            self.backlog.prioritize_retries(
                now_s, in_turns=False
            )  # new messages must not overtake the failed ones
        self.endings.delivered += [position for position in others if position <= self.cursor]

    def applied(self, watermark: Position, is_settled: Callable[[Position], bool]) -> None:
        """Update the watermark and drop the results that the ledger has applied."""
        self.backlog.watermark = watermark
        self._on_became_letters(self.endings.applied(is_settled))

    def retry_dead_letter_proposal(self, is_settled: Callable[[Position], bool]) -> None:
        """Requeue the oldest dead-letter proposal if it had no effect."""
        self._on_became_letters(self.endings.retry_dead_letter_proposal(is_settled))

    def _on_became_letters(self, positions: Sequence[Position]) -> None:
        """Release positions that have become letters, or make them block their keys."""
        self.aside.difference_update(positions)
        backlog = self.backlog
        if self.rules.holds_dead and backlog.lines is not None:
            backlog.holding.update(filter(backlog.lines.is_head, positions))
        else:
            backlog.leave(positions)

    def skip_through(self, passed: SkippedPositions) -> None:
        """Drop messages that an operator skipped. Attempts in flight finish first."""
        self.revision += 1
        self.backlog.skip_through(passed)
        self.aside = {position for position in self.aside if position not in passed}
        self.requeue_overflow()
        self.backlog.leave(self.endings.skip_through(passed))

    def block_key(self, position: Position, key: bytes | None) -> None:
        """Make an existing dead letter block its key. Call before loading any position."""
        assert self.backlog.lines is not None
        if key is not None:
            self.backlog.lines.enter(position, key)
            self.backlog.holding.add(position)

    @property
    def holds(self) -> bool:
        """Whether any dead letter blocks its key."""
        return bool(self.backlog.holding)

    @property
    def holding(self) -> Sequence[Position]:
        """The positions of dead letters that block their keys, ascending."""
        return sorted(self.backlog.holding)

    def unblock_key(self, position: Position) -> None:
        """Unblock the key of a dead letter that no longer exists."""
        self.backlog.holding.discard(position)
        self.backlog.leave((position,))

    @property
    def has_letters(self) -> bool:
        """Whether any letter is loaded."""
        return bool(self.backlog.letters_known)

    def sync_letters(
        self, numbers: Collection[int], now_s: float,
        position_of: Callable[[int], Position] = Position,
    ) -> bool:  # fmt: skip
        """Call `PendingQueue.sync_letters`, also reloading letters whose result had no effect."""
        left = self.endings.overdue_letters(numbers, now_s)
        self.backlog.letters_known.difference_update(left)
        self.backlog.leave(map(letter_place, left))
        return self.backlog.sync_letters(numbers, now_s, self._in_flight, position_of)

    @property
    def letter_to_open(self) -> int:
        """The number of the letter whose key `open_letter` needs next, or 0."""
        lines = self.backlog.letter_lines
        return 0 if lines is None or lines.next is None else letter_number(lines.next)

    def open_letter(self, key: bytes | None) -> None:
        """Set the key of `letter_to_open`, which is attempted once it is first for that key."""
        self.backlog.open_letter(key)

    def park(self, now_s: float, limit: int) -> None:
        """Park the oldest retries as letters if they hold back the watermark.

        This keeps a straggler from pinning the log or the window. Parked letters are still retried.
        Nothing is parked during an outage or for an ordered consumer.
        """
        may = not (self.hold.held or self.endings.dead or self.aside)
        if may and self.backlog.is_crowded:
            for retry in self.backlog.pop_oldest_retries(limit):
                parked = PendingDeadLetter(
                    retry.position, "window", 0, "", retry.attempts, retry.first_s, now_s,
                    retry.spared, retry.aged_s, retry.not_before_s,
                )  # fmt: skip
                self.endings.add_dead(parked)

    # --- Attempts -----------------------------------------------------------------------------------

    def next_attempt(self, now_s: float) -> Attempt | None:
        """Return an attempt to start now and mark it as in flight, or return None."""
        if self.urgent and (retry := self._choose_urgent(now_s)) is not None:
            return self._start(retry, now_s, urgent=True)
        if not self._may_start(now_s):
            return None
        while (retry := self._choose(now_s)) is not None:
            if not self._defer_if_key_busy(retry):
                return self._start(retry, now_s)
        return None

    def _choose(self, now_s: float) -> RetryState | None:
        aged_s, hold = self._age_clock.aged_s(now_s), self.hold
        if not hold.held:
            return self.backlog.choose(now_s, aged_s)
        if now_s < (hold.new_s if self.backlog.has_new else hold.until_s):
            return None
        if not hold.skips_ahead:
            return self.backlog.choose_oldest(now_s, aged_s)
        retry = self.backlog.choose_ahead(now_s, aged_s, hold.leap, self._probed)
        if retry is None:
            hold.probe_failed(now_s, hold.why, self._probe_retry_after_s)  # the round is over
        return retry

    def _choose_urgent(self, now_s: float) -> RetryState | None:
        """Return the next waiting client's message, if concurrency and rate allow an attempt."""
        while now_s >= self._urgent_due_s():
            position = self.urgent.popleft()
            if self.backlog.remove_new(position):
                retry = RetryState(now_s, position, 0, 0, now_s, self._age_clock.aged_s(now_s))
                if not self._defer_if_key_busy(retry):
                    return retry
        return None

    def _urgent_due_s(self) -> float:
        """Return when the first urgent message may start; infinity if only an event allows it.

        Urgent attempts have the adaptive limit to themselves: retries of other clients' messages must
        not use it up. `concurrency` limits all attempts together.
        """
        if not self.urgent or self._is_stopped or len(self._in_flight) >= self.rules.concurrency:
            return math.inf
        if self.urgent[0] > self.cursor and not self.backlog.limit_reached:
            return math.inf
        if sum(flight.urgent for flight in self._in_flight.values()) >= self.pace.limit:
            return math.inf
        return (
            self._suspended_until_s
            if self.rate is None
            else max(self._suspended_until_s, self.rate.due_s())
        )

    def _defer_if_key_busy(self, retry: RetryState) -> bool:
        """Defer a message or letter whose key is in flight or replaying; return whether so.

        One deferred for a key in flight is requeued when any attempt ends. A deferred letter gets
        the next turn.
        """
        backlog = self.backlog
        if self.is_blocked is not None and self._waits_for_replay(retry):
            self.blocked[retry.position] = retry
            return True
        key = backlog.key_of(retry.position) if backlog.letters_known else None
        if key is None or all(
            backlog.key_of(each.position) != key
            for flight in self._in_flight.values()
            for each in (flight.trial, *flight.batch_members)
        ):
            return False
        self._deferred.append(retry)
        if retry.position < 0:
            backlog.prefer_letter()
        return True

    def _waits_for_replay(self, retry: RetryState) -> bool:
        key = self.backlog.key_of(retry.position)
        return key is not None and self.is_blocked is not None and bool(self.is_blocked(key))

    def unblock(self) -> None:
        """Examine some messages that wait for a replay, and requeue those now unblocked."""
        for position in list(islice(self.blocked, UNBLOCK_MAX)):
            retry = self.blocked.pop(position)
            if position not in self.backlog.passed and self._waits_for_replay(retry):
                self.blocked[position] = retry
            else:
                self.backlog.wait(retry)

    def _end(self, position: Position) -> InFlightAttempt:
        """Remove an attempt from those in flight, and requeue the deferred messages."""
        flight = self._in_flight.pop(position)
        beside, self._deferred = self._deferred, []
        for retry in beside:
            self.backlog.wait(retry)
        return flight

    def _start(self, retry: RetryState, now_s: float, *, urgent: bool = False) -> Attempt:
        """Mark a single message as in flight."""
        if not retry.attempts and retry.first_s != now_s:
            # Nothing was sent last time, and age counts from the first attempt.
            retry = replace(retry, first_s=now_s, aged_s=self._age_clock.aged_s(now_s))
        if self.rate is not None:
            self.rate.take(now_s)
        probe = self.hold.held and not urgent
        if not urgent:
            self.hold.probing = probe
        flight = InFlightAttempt(retry, now_s, probe, (), self.hold.delivered, urgent)
        self._in_flight[retry.position] = flight
        return Attempt(retry.position, retry.attempts + 1)

    def _may_start(self, now_s: float) -> bool:
        if (
            len(self._in_flight) >= self._limit
            or now_s < self._suspended_until_s
            or self._is_stopped
        ):
            return False
        return self.rate is None or self.rate.available(now_s)

    @property
    def _limit(self) -> int:
        """Maximum attempts in flight. Breaker open: 0 during a probe, else `concurrency`."""
        if not self.hold.held:
            return self.pace.limit
        return 0 if self.hold.probing else self.rules.concurrency

    @property
    def _is_stopped(self) -> bool:
        """Whether delivery is stopped until an event, as opposed to a time."""
        return self.paused or self.endings.is_full or len(self._overflow) >= DEAD_MAX

    def postpone(self, position: Position, due_s: float) -> None:
        """Requeue an attempt that was not sent, to be due at `due_s`."""
        self._put_back(self._end(position), due_s)

    def prioritize_letters(self, places: Container[Position], now_s: float) -> None:
        """Prioritize the letters at `places`, whose missing payloads have arrived."""
        self.backlog.prioritize_letters(places, now_s)

    def _put_back(self, flight: InFlightAttempt, due_s: float) -> None:
        if flight.probe:
            self.hold.probing = False
        self.backlog.wait(replace(flight.trial, due_s=due_s, not_before_s=due_s))

    def drop(self, position: Position) -> None:
        """Cancel an unsent attempt whose message the ledger has settled in the meantime.

        Also used for a letter that was removed or reassigned; it may be assigned back later.
        """
        if self._end(position).probe:
            self.hold.probing = False
        self._leave(position)
        self.backlog.letters_known.discard(letter_number(position))

    def _leave(self, position: Position) -> None:
        """Remove a finished message from `aside` and from its key queue."""
        self.aside.discard(position)
        self.backlog.leave((position,))

    def next_due_s(self) -> float | None:
        """Return when `next_attempt` will have a result, or None to wait for an event.

        A time in the past means now.
        """
        due_s = self._regular_due_s()
        if self.urgent and (urgent_s := self._urgent_due_s()) < math.inf:
            return urgent_s if due_s is None else min(due_s, urgent_s)
        return due_s

    def _regular_due_s(self) -> float | None:
        if self._is_stopped or len(self._in_flight) >= self._limit:
            return None
        hold, backlog = self.hold, self.backlog
        due_s = backlog.probe_due_s(hold.new_s, hold.until_s) if hold.held else backlog.due_s()
        if due_s is None:
            return None
        due_s = max(due_s, self._suspended_until_s)
        return due_s if self.rate is None else max(due_s, self.rate.due_s())

    # --- Responses --------------------------------------------------------------------------------

    def answered(
        self, position: Position, answer: Answer, now_s: float, draw: float,
        *, told: bool = False, given: bool = False, repeatable: bool = True,
    ) -> Outcome:  # fmt: skip
        """Complete an attempt and return its outcome. `draw` is random in [0, 1).

        `told`: a waiting producer receives this response, so a final one ends the message. `given`:
        the response is that producer's own, so a final one counts as a delivery, without affecting
        the breaker. A request that is not `repeatable` becomes a dead letter if it may have been
        processed.
        """
        flight = self._end(position)
        if not isinstance(answer, Answered) and answer.kind is FailureKind.FENCED:
            # Nothing was sent: this is neither an attempt nor evidence about the consumer.
            self._put_back(flight, now_s)
            return Outcome.RETRY
        outcome, was_held = outcome_of(answer, self.rules.answers), self.hold.held
        if given and outcome is not Outcome.DELIVERED and is_final(answer, self.rules.answers):
            self._is_unreachable = False
            if flight.probe:
                self.hold.probing = False
            self.pace.succeeded(now_s, flight.started_s, len(self._in_flight))
            self._done(position, flight.trial)
            return Outcome.DELIVERED
        if outcome is Outcome.DELIVERED:
            self._record_success(flight, now_s)
            self.pace.succeeded(now_s, flight.started_s, len(self._in_flight))
            self._done(position, flight.trial)
            return outcome
        self._hear(answer, outcome, flight, now_s)
        if told and is_final(answer, self.rules.answers):
            outcome = Outcome.DEAD
        self._failed(
            flight, flight.trial, answer, outcome, now_s, draw, was_held=was_held,
            repeatable=repeatable,
        )  # fmt: skip
        return outcome

    def _record_success(self, flight: InFlightAttempt, now_s: float) -> None:
        """Report a success to the breaker, and start recovery if it closes."""
        if flight.probe:
            self.hold.probing = False
        self._too_much.clear()
        self._is_unreachable = False
        if self.hold.record_delivery(now_s):
            self.revision += 1
            self.pace.restart(now_s)
            self.backlog.prioritize_retries(now_s, in_turns=self.hold.reopened_at_once)
            self._update_age_clock(now_s)

    def _hear(
        self, answer: Answer, outcome: Outcome, flight: InFlightAttempt, now_s: float
    ) -> None:
        """Report a failure to the breaker and the concurrency limiter.

        Local failures are ignored, as are those of letters other than probes: a letter has been
        rejected before. A status configured to dead-letter counts as a success.
        """
        position = flight.trial.position
        if is_local_failure(answer):
            if flight.probe:
                self.hold.probing = False
            return
        if outcome is Outcome.DEAD:
            self._record_success(flight, now_s)
            return
        why, asked_s = in_words(answer), self._asked_s(answer)
        if asked_s is not None:
            why += f", and asked for {asked_s:g} s"
        is_default = self.hold.has_default_threshold and not self.rules.order.any
        self._is_unreachable = is_default and is_consumer_wide(answer)
        if flight.probe:
            self._probed, self._probe_retry_after_s = position, asked_s
            has_other = self.backlog.has_new or bool(self.backlog.waiting)
            cause = self._probe_failure_cause(answer)
            self.hold.probe_failed(now_s, why, asked_s, blames=cause, has_other=has_other)
            self.backlog.probe_failed_through = max(self.backlog.probe_failed_through, position)
        elif position > 0:
            for_any = is_consumer_wide(answer) or self._has_no_alternative
            at_once = outcome is Outcome.HOLD
            is_poison = all(trial.own for trial in (flight.trial, *flight.batch_members))
            if self.hold.failed(
                position, now_s, why, asked_s,
                for_any=for_any, at_once=at_once, is_poison=is_poison, is_there=is_there(answer),
            ):  # fmt: skip
                self._update_age_clock(now_s)
        if position > 0 and is_overload(answer):
            self._report_overload(answer, flight, now_s)

    def _probe_failure_cause(self, answer: Answer) -> ProbeFailureCause:
        """Return the probable cause of a failed probe."""
        if is_consumer_wide(answer):
            return ProbeFailureCause.CONSUMER
        if not isinstance(answer, Answered):
            return (
                ProbeFailureCause.SILENCE
                if answer.kind is FailureKind.TIMEOUT
                else ProbeFailureCause.OVERLOAD
            )
        if not is_there(answer):
            return ProbeFailureCause.CLIENT if answer.status == 429 else ProbeFailureCause.OVERLOAD
        if answer.status < 500:
            return ProbeFailureCause.MESSAGE
        # Each probe of a consumer that is not idempotent costs a dead letter.
        return ProbeFailureCause.HANDLER if self.rules.idempotent else ProbeFailureCause.OVERLOAD

    @property
    def _has_no_alternative(self) -> bool:
        """Whether messages are queued behind keys and no other message can be tried."""
        return self.in_line > 0 and not (self.backlog.has_new or self.blocked)

    def _asked_s(self, answer: Answer) -> float | None:
        """Return the response's capped Retry-After delay, or None."""
        asked_s = answer.retry_after_s if isinstance(answer, Answered) else None
        return None if asked_s is None else self.rules.backoff.capped_retry_after_s(asked_s)

    def _report_overload(self, answer: Answer, flight: InFlightAttempt, now_s: float) -> None:
        """Report an overload to the limiter, unless one message causes it repeatedly."""
        if len(self._too_much) < 2:
            self._too_much.add(flight.trial.position)
        asked = is_throttling(answer) and len(self._too_much) > 1
        if asked or not flight.trial.attempts:
            self.pace.overloaded(now_s, flight.started_s, asked=asked)

    def _done(self, position: Position, retry: RetryState) -> None:
        """Record a delivery."""
        if retry.attempts:
            self.revision += 1
        if position < 0:
            number = letter_number(position)
            if number in self.backlog.letters_known:
                self.endings.concluded.append(number)
            self.backlog.leave((position,))
            return
        if position not in self.backlog.passed:  # a skipped message is already settled
            self.endings.delivered.append(position)
        self._leave(position)

    def _failed(  # noqa: PLR0913  the last three are keywords
        self, flight: InFlightAttempt, retry: RetryState, answer: Answer, outcome: Outcome, now_s: float,
        draw: float, *, was_held: bool, batch_limit: int = 0, repeatable: bool = True,
    ) -> None:  # fmt: skip
        """Schedule a retry for a failed message, or dead-letter it.

        `batch_limit` is positive if a batch shared the response. The message is then not dead-lettered,
        and if one member may be at fault, `batch_limit` limits the size of its next batch.
        """
        self.revision += 1
        failure = judged(
            self.rules,
            flight,
            retry,
            answer,
            outcome,
            delivered=self.hold.delivered,
            was_held=was_held,
        )
        is_split = batch_limit > 0 and not was_held
        is_split = is_split and (
            outcome is Outcome.DEAD or is_message_specific(answer, self.rules.answers)
        )
        attempts, uncounted = retry.attempts + 1, retry.spared + (is_split or not failure.counts)
        retry = replace(retry, own=retry.own + (failure.is_own and not is_split))
        if retry.position in self.backlog.passed:
            self._leave(retry.position)
            return
        reason: DeathReason | None
        may_repeat = repeatable or not may_have_been_processed(answer, self.rules.answers)
        if not may_repeat:
            reason, batch_limit = "answer" if isinstance(answer, Answered) else "attempts", 0
        elif not batch_limit and self._evicts_head(answer, outcome, now_s):
            reason = "answer"
        else:
            counted, age_s = attempts - uncounted, self._age_clock.aged_s(now_s) - retry.aged_s
            reason = dead_letter_reason(
                self.rules, retry, answer, outcome, failure, counted=counted, age_s=age_s
            )
        if reason is not None and not batch_limit:
            if retry.position > 0 or letter_number(retry.position) in self.backlog.letters_known:
                status = answer.status if isinstance(answer, Answered) else 0
                dead = PendingDeadLetter(
                    retry.position, reason, status, last_words(answer), attempts, retry.first_s,
                    now_s, uncounted, retry.aged_s, now_s + (self._asked_s(answer) or 0.0), may_repeat,
                )  # fmt: skip
                self.endings.add_dead(dead)
            else:
                self.backlog.leave((retry.position,))
            return
        before = retry.delivered if retry.attempts else flight.delivered
        not_before_s = now_s + (self._asked_s(answer) or 0.0)
        wait_s = 0.0 if is_split else self.rules.backoff.delay_s(attempts, draw)
        if reason is None and (was_held or not may_be_content_error(answer)):
            batch_limit = 0
        self.backlog.wait(
            replace(
                retry,
                due_s=max(not_before_s, now_s + wait_s),
                attempts=attempts,
                spared=uncounted,
                batch_limit=batch_limit or retry.batch_limit,
                delivered=before if is_local_failure(answer) else self.hold.delivered,
                not_before_s=not_before_s,
            )
        )

    def _evicts_head(self, answer: Answer, outcome: Outcome, now_s: float) -> bool:
        """Return whether to dead-letter a rejected message that blocks all other attempts."""
        if outcome is Outcome.DEAD or not self._has_no_alternative:
            return False
        refused = outcome is Outcome.RETRY and is_there(answer)
        return self.hold.evicts_head(now_s, refused=refused)

    def set_aside(self, dead: PendingDeadLetter, now_s: float) -> None:
        """Keep a message waiting because there is no capacity for its dead letter.

        The delay grows with the number of such messages, so that about one per second is retried.
        """
        if dead.position > 0:
            self.aside.add(dead.position)
        if not dead.repeatable:
            self._overflow.append(dead)
            return
        due_s = now_s + min(self.rules.backoff.longest_s, 1.0 + len(self.aside))
        due_s = max(due_s, dead.not_before_s)
        self.backlog.wait(
            RetryState(
                due_s, dead.position, dead.attempts, dead.spared, dead.first_s, dead.aged_s,
                delivered=self.hold.delivered, not_before_s=due_s,
            )
        )  # fmt: skip

    @property
    def has_overflow(self) -> bool:
        """Whether a message that must not be repeated is waiting for letter capacity."""
        return bool(self._overflow)

    def requeue_overflow(self) -> None:
        """Try again to dead-letter the messages that must not be repeated."""
        unburied, self._overflow = self._overflow, []
        for dead in unburied:
            self.endings.add_dead(dead)

    # --- For the next leader ----------------------------------------------------------------------

    def remember(self, now_s: float) -> SavedSchedulerState:
        """Return the state to replicate for the next leader."""
        running = [
            replace(trial, due_s=now_s)
            for flight in self._in_flight.values()
            for trial in (flight.trial, *flight.batch_members)
            if trial.attempts
        ]
        # Include unproposed dead messages: their letters may find no capacity.
        dead = [
            RetryState(
                max(now_s, each.not_before_s),
                each.position,
                each.attempts,
                each.spared,
                each.first_s,
                each.aged_s,
                not_before_s=each.not_before_s,
            )
            for each in self.endings.dead
        ]
        tried = self.backlog.tried([*running, *self._unqueued_retries(), *dead])
        if self.hold.held:
            tried = tuple(_without_backoff(trial, now_s) for trial in tried)
        held = self.hold.held or self.hold.was_held
        return SavedSchedulerState(self._age_clock.aged_s(now_s), tried, held)

    def _unqueued_retries(self) -> Iterable[RetryState]:
        """Return the messages that are neither in the backlog nor in flight."""
        return chain(self._deferred, islice(self.blocked.values(), SAVED_RETRIES_MAX))


def _without_backoff(retry: RetryState, now_s: float) -> RetryState:
    """Return a message's retry state for the next leader while the circuit breaker is open.

    The backoff grew because the consumer is down, so only a Retry-After is passed on. Letters and
    poison messages keep their backoff.
    """
    if retry.position < 0 or retry.own >= POISON_FAILURES:
        return retry
    return replace(retry, due_s=max(now_s, retry.not_before_s))


def _inherited(remembered: SavedSchedulerState, now_s: float) -> list[RetryState]:
    """Return the previous leader's retry states. After an outage, due messages go before new ones."""
    return [
        replace(trial, delivered=FROM_EARLIER_LEADER, due_s=RECALLED_S)
        if remembered.held and trial.position > 0 and trial.due_s <= now_s
        else replace(trial, delivered=FROM_EARLIER_LEADER)
        for trial in remembered.trials
    ]
