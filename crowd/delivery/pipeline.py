"""Delivery pipeline for one consumer: connects its scheduler, sender and statistics.

Starts the attempts that ``crowd.delivery.scheduling.scheduler`` schedules, returns their results to it,
and proposes the outcomes through ``crowd.delivery.progress_reporter``. Scheduling decisions belong in the
scheduler. Pipelines never wait for each other; the dispatcher gives them turns.
"""

from __future__ import annotations

from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from twisted.logger import Logger

from crowd.config.replays import is_replay
from crowd.delivery.client_response import (
    NO_MEMORY,
    client_result,
    gets_original_request,
    no_response,
    unavailable,
)
from crowd.delivery.health import HealthLogger
from crowd.delivery.progress_reporter import ProgressReporter, restore_retry_state
from crowd.delivery.rejection_gate import GATE_POLL_S, RejectionGate
from crowd.delivery.replay_barrier import BARRIER_POLL_S, ReplayBarrier
from crowd.delivery.replay_filter import SCAN_EVERY_S, SCAN_MESSAGES_MAX, make_replay_filter
from crowd.delivery.response_passthrough import ResponsePassthrough
from crowd.delivery.scheduling.attempt_history import RecentActivity, make_attempt_record
from crowd.delivery.scheduling.dead_letter_burst import DeadLetterBurst
from crowd.delivery.scheduling.order import ALL, Order
from crowd.delivery.scheduling.outcome import (
    Answered,
    Failed,
    Outcome,
    in_words,
    is_final,
    is_rejection,
    outcome_of,
)
from crowd.delivery.scheduling.pending_queue import LETTERS_MAX, READ_MAX
from crowd.delivery.scheduling.rate_limit import AttemptRate
from crowd.delivery.scheduling.retry_state import letter_number, letter_place
from crowd.delivery.scheduling.scheduler import DeliveryScheduler
from crowd.delivery.scheduling.settings import SchedulerSettings
from crowd.delivery.scheduling.uncommitted_results import ranges_of
from crowd.http.client.failure import FailureKind
from crowd.http.client.request import DeliveryMetadata
from crowd.model.command import Settle, SettleLetters
from crowd.model.errors import DamagedEntryError, FatalError, MalformedMessageError
from crowd.model.histogram import LatencyHistogram
from crowd.model.message import decode_message, wait_mark

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Container, Mapping, Sequence

    from twisted.internet.defer import Deferred
    from twisted.python.failure import Failure

    from crowd.delivery.entry_cache import DecodedEntryCache
    from crowd.delivery.interfaces import (
        Leadership,
        LedgerView,
        MessageSender,
        RunView,
        SenderFactory,
    )
    from crowd.delivery.memory_budget import MemoryBudget
    from crowd.delivery.replay_filter import ReplayTextFilter
    from crowd.delivery.response_waiters import ResponseWaiters, State, WaitResult
    from crowd.delivery.scheduling.attempt_history import AttemptHistory
    from crowd.delivery.scheduling.outcome import Answer
    from crowd.delivery.scheduling.retry_state import Attempt, RetryState, SavedSchedulerState
    from crowd.model.clock import Clock
    from crowd.model.definition import ConsumerDefinition
    from crowd.model.message import ConsumerId, Message, Position

REPAIR_WAIT_S: Final = 0.1
"""Delay before a corrupt message is read again. Fetching a peer's copy takes less."""

LEASE_S: Final = 1.5
"""How long a new leader waits before it starts ordered delivery. The previous leader starts no
attempt later than half a second after its last contact with a majority
(`crowd.replica.engine.FENCE_S`); the remainder covers requests that it had just started. A replacement
pipeline waits equally long.
"""

READ_BYTES_MAX: Final = 256 << 10
"""Bytes of messages decoded per turn to extract ordering keys: about a millisecond."""

BLOCKING_LETTERS_MAX: Final = 1_000
"""Maximum dead letters whose ordering keys a new leader reads. With more, it blocks the whole
consumer.
"""

LETTERS_EVERY_S: Final = 0.1
"""Interval for scanning letters, if any exist: a millisecond at the limit."""

RECHECK_LETTERS_MAX: Final = 4
"""Maximum letters rechecked after a payload arrives from a peer. Payloads mostly arrive singly and
in request order; other letters are rechecked after `LEASE_S`.
"""


_IDEMPOTENT_METHODS: Final = frozenset({b"PUT", b"DELETE"})
"""The stored methods that are idempotent by definition (RFC 9110, 9.2.2)."""


class PipelineDependencies(NamedTuple):
    """Dependencies shared by all pipelines.

    `wake(within_s=0)` schedules the dispatcher's next slice. `fail` reports an error that must stop
    the node.
    """

    clock: Clock
    chance: random.Random
    ledger: LedgerView
    leadership: Leadership
    entries: DecodedEntryCache
    senders: SenderFactory
    awaited: ResponseWaiters
    attempts: AttemptHistory
    memory: MemoryBudget
    wake: Callable[..., None]
    fail: Callable[[FatalError], None]


class DeliveryCounters(msgspec.Struct):
    """A pipeline's counters for this leadership. ``unknown`` attempts may have caused duplicates."""

    attempts: int = 0
    delivered: int = 0
    retried: int = 0
    unknown: int = 0
    dead: int = 0


class DeliveryTimings:
    """Histograms of attempt duration and of message age at delivery, for this leadership.

    Replayed messages may be weeks old, so only their attempt durations count.
    """

    def __init__(self, log_time_us: Callable[[], int]) -> None:
        self.attempts = LatencyHistogram()
        self.delays = LatencyHistogram()
        self._log_time_us = log_time_us
        self._log_s = 0.0  # log time minus the pipeline's clock
        self._read_s = float("-inf")

    def delivered(self, received_us: Sequence[int], now_s: float) -> None:
        """Record the delivery of one or more messages, given arrival times in microseconds since 1970.

        Log time is read only once a second, because that costs as much as the rest of this method.
        A negative age, caused by clock skew, counts as zero.
        """
        if now_s >= self._read_s:
            self._read_s = now_s + 1.0
            self._log_s = self._log_time_us() / 1e6 - now_s
        at_s = now_s + self._log_s
        if len(received_us) == 1:
            self.delays.note(max(0.0, at_s - received_us[0] / 1e6))
        else:
            self.delays.record_descending([max(0.0, at_s - us / 1e6) for us in sorted(received_us)])


class DeliveryPipeline:
    """Delivery to one consumer, while this node is the leader."""

    news = -1
    """The last seen value of the consumer's change counter in the ledger."""
    last_problem = ""
    _is_replaced = False
    _letters_skipped = False
    _opening_s: float | None = None  # when to retry reading the next letter's key
    _successes = 0  # deliveries that the circuit breaker has counted
    _log = Logger()

    def __init__(
        self,
        consumer: ConsumerId,
        definition: ConsumerDefinition,
        deps: PipelineDependencies,
        before: SavedSchedulerState | None = None,
    ) -> None:
        """Start from the ledger's state, or from the state `before` of a replaced pipeline."""
        self.consumer = consumer
        self.definition, self.is_replay = definition, is_replay(definition)
        self.counts, self.times = DeliveryCounters(), DeliveryTimings(deps.leadership.log_time_us)
        self.burst = DeadLetterBurst()
        self._health_logger = HealthLogger(self._log)
        self.needs_turn = True
        """Whether an event since the last turn requires another turn."""
        self.due_s: float | None = None
        """When the next turn is due even without an event, as computed in the last turn."""
        self._deps = deps
        self._sender_factory: list[MessageSender] = []  # the previous sender and the current one
        self._sender: MessageSender | None = None
        self._closed = False
        self._more = False
        self._letters_s = float("-inf")  # time of the next letter scan
        self._missing: dict[Position, None] = {}  # letters whose payloads are missing locally
        self._came = 0  # how many of them may have arrived
        self._rate_text = ""
        self._run: RunView | None = None  # log location of the last read message and its neighbours
        self._mark, self._replay_filter = (
            (wait_mark(consumer),),
            make_replay_filter(definition, self._stored),
        )
        ledger, leadership = deps.ledger, deps.leadership
        now_s = deps.clock.seconds()
        self.activity = RecentActivity(now_s)
        settings = _scheduler_settings(definition)
        remembered = before
        if before is None:
            log_us = leadership.log_time_us()
            remembered = restore_retry_state(ledger.remembered(consumer), now_s, log_us)
        if remembered is not None:
            waiting = tuple(filter(self._is_still_pending, remembered.trials))
            remembered = msgspec.structs.replace(remembered, trials=waiting)
        watermark = ledger.watermark(consumer)
        self.plan = self._make_scheduler(settings, watermark, now_s, remembered)
        self._passed = ledger.consumers[consumer].passed  # already covered by the watermark
        self._read_from_s = float("-inf")
        if before is not None or settings.order.any:
            self._more = True
            self._read_from_s = now_s + LEASE_S
            self.plan.suspend_until(self._read_from_s, "waits for the leader before to end", now_s)
        self._reports = ProgressReporter(
            consumer, self.plan, ledger, leadership, self._bytes_of, deps.attempts.last_failure
        )
        self._reports.dead_bytes_max = definition.dead.bytes_max
        self._passthrough = ResponsePassthrough(
            consumer, self.plan, deps.awaited, ledger, deps.clock, self._message
        )
        self._gate = RejectionGate(consumer, ledger, deps.awaited, self._stored)
        self._barrier = self._make_barrier()
        self._awaited_letter, self._awaited_until_s = 0, now_s
        self._read: set[int] = set()  # existing letters whose keys have been read
        self._keys_unknown = settings.order.any and settings.holds_dead  # for existing letters
        self._told = leadership.proposed_index()  # includes a previous pipeline's proposals
        self._make_sender()

    def _make_barrier(self) -> ReplayBarrier | None:
        """Return the barrier that keeps new messages behind replayed ones, if there is an order."""
        order = self.plan.rules.order
        if self.is_replay or not order.any:
            return None
        key = self._key if order.reads else None
        barrier = ReplayBarrier(self.definition.name, self._deps.ledger, self._stored, key)
        self.plan.is_blocked = barrier.blocking
        return barrier

    def _make_scheduler(
        self,
        settings: SchedulerSettings,
        watermark: Position,
        now_s: float,
        remembered: SavedSchedulerState | None,
    ) -> DeliveryScheduler:
        return DeliveryScheduler(settings, watermark, None, now_s, remembered)

    def _is_still_pending(self, retry: RetryState) -> bool:
        """Return whether restored retry state is still pending; stale state would never be dequeued."""
        ledger, number = self._deps.ledger, letter_number(retry.position)
        if not number:
            return not ledger.is_settled(self.consumer, retry.position)
        return number in ledger.letters and ledger.letters[number].target == self.consumer

    def fits(self, definition: ConsumerDefinition) -> bool:
        """Return whether `redefine` can apply a definition without replacing the pipeline.

        The ordering and the use of batches must be unchanged, and existing letters must not start
        to block their keys.
        """
        ours = self.definition
        same_way = (definition.batch is None) == (ours.batch is None)
        same_way = same_way and definition.order == ours.order
        begins_to_hold = definition.on_dead == "hold" and ours.on_dead != "hold"
        return same_way and not (begins_to_hold and self.plan.rules.order.any)

    def redefine(self, definition: ConsumerDefinition) -> None:
        """Apply a definition for which `fits` is true. Attempts in flight keep the old settings."""
        self.definition = definition
        self.plan.follow(_scheduler_settings(definition))
        self._reports.dead_bytes_max = definition.dead.bytes_max
        self.needs_turn = True
        self._make_sender()

    def _make_sender(self) -> None:
        if self._sender is not None:
            self._sender.close()
        try:
            Order.from_text(self.definition.order)
            self._apply_rate_limit()
            self._sender = self._deps.senders(self.definition)
        except ValueError as error:
            # Configurations are validated before they are proposed, so the proposing node was less
            # strict.
            self._sender = None
            self._report_problem(f"cannot be attempted: {error}")
        else:
            for older in self._sender_factory[:-1]:
                older.abort()
            self._sender_factory = [*self._sender_factory[-1:], self._sender]

    @property
    def is_broken(self) -> bool:
        """Whether the definition is unusable; `last_problem` has the reason."""
        return self._sender is None

    def _apply_rate_limit(self) -> None:
        """Apply the definition's rate limit; raise ValueError if it is invalid."""
        text = self.definition.rate or ""
        if text != self._rate_text:
            # An unchanged rate keeps its limiter, so that redefining does not reset the usage.
            now_s = self._deps.clock.seconds()
            self.plan.rate = AttemptRate.from_text(text, now_s) if text else None
            self._rate_text = text

    # --- Turns ---

    def is_turn_due(self, now_s: float) -> bool:
        """Return whether an event or a due timer requires a turn."""
        return self.needs_turn or (self.due_s is not None and self.due_s <= now_s)

    def look(self, now_s: float) -> None:
        """Catch up with the ledger, and queue new messages if the scheduler has capacity."""
        ledger, scheduler = self._deps.ledger, self.plan
        known = ledger.consumers[self.consumer]
        paused = known.paused or self._sender is None
        if paused != scheduler.paused:
            scheduler.set_paused(now_s, paused=paused)
        scheduler.applied(
            ledger.watermark(self.consumer),
            lambda position: ledger.is_settled(self.consumer, position),
        )
        if known.passed is not self._passed:
            self._passed = known.passed
            scheduler.skip_through(known.passed)
        self._deps.awaited.look(self.consumer, ledger, now_s)
        self._passthrough.look(now_s)
        if self._barrier is not None:
            self._barrier.advance()
            scheduler.unblock()
        self._poll_letters(now_s)
        self._read_letter_keys(now_s)
        if self._came:
            self._recheck_missing_letters(now_s)
        if now_s < self._read_from_s or self._keys_unknown:
            return
        wanted = scheduler.wants()
        if wanted > 0 and self._replay_filter is not None:
            self._load_filtered(self._replay_filter, now_s)
        elif wanted > 0:
            pending = ledger.pending(self.consumer, scheduler.cursor, wanted)
            if scheduler.rules.order.reads:
                self._load_with_keys(self._past_gate(pending, now_s), now_s)
            else:
                scheduler.take(self._past_gate(pending, now_s), now_s=now_s)
            self._more = bool(pending) and scheduler.cursor < ledger.tip
            if not pending:
                self._passthrough.caught_up()
        if not wanted and scheduler.cursor < ledger.tip:
            self._more = True  # read them as soon as the scheduler has capacity

    def _past_gate(self, pending: Sequence[Position], now_s: float) -> Sequence[Position]:
        """Return the pending messages before the first one that another consumer may still reject."""
        count = self._gate.passing(pending, self._passthrough.old_through, now_s)
        if count == len(pending):
            return pending
        self._read_from_s = now_s + GATE_POLL_S
        return pending[:count]

    def _load_filtered(self, replay_filter: ReplayTextFilter, now_s: float) -> None:
        """Queue the messages that match a replay's filter, and settle the others."""
        scheduler = self.plan
        if scheduler.paused:
            return
        pending = self._deps.ledger.pending(self.consumer, scheduler.cursor, SCAN_MESSAGES_MAX)
        scanned, others = replay_filter.scan(self._past_gate(pending, now_s))
        self._read_from_s = now_s + (REPAIR_WAIT_S if replay_filter.is_damaged else SCAN_EVERY_S)
        if scheduler.rules.order.reads:
            self._load_with_keys(scanned, now_s, others)
        else:
            scheduler.take(scanned, (), others, now_s)
        if others:
            self._reports.heard(now_s)
        self._more = bool(pending)

    def start_one(self, now_s: float) -> bool:
        """Start one attempt if one is due; return whether one was."""
        sender = self._sender
        if sender is None or not self._has_memory:
            return False
        attempt = self.plan.next_attempt(now_s)
        if attempt is None:
            return False
        if attempt.position < 0:
            self._start_letter(attempt, sender)
        else:
            self._start(attempt, sender, now_s)
        return True

    @property
    def _has_memory(self) -> bool:
        """Whether the memory budget allows a request. If not, one is in flight, and its end wakes the lane."""
        return self._deps.memory.allows(self)

    def next_due_s(self) -> float | None:
        """Return when the next turn is due, or None if only an event requires one."""
        scheduler = self.plan
        dues = [self._reports.due_s(), scheduler.next_due_s() if self._has_memory else None]
        if self._more and not scheduler.paused and scheduler.has_room and scheduler.wants():
            dues.append(self._read_from_s)
        if self._keys_unknown:
            dues.append(self._read_from_s)
        if self._letters_skipped:
            dues.append(self._letters_s)
        if self._barrier is not None and (self._barrier.is_reading or scheduler.blocked):
            delay_s = 0.0 if self._barrier.is_reading else BARRIER_POLL_S
            dues.append(self._deps.clock.seconds() + delay_s)
        dues += scheduler.endings.letters_due_s(), self._deps.awaited.due_s(self.consumer)
        dues += self.burst.due_s(), self._opening_s, self._passthrough.due_s()
        return min((due_s for due_s in dues if due_s is not None), default=None)

    # --- Ordering ---

    def _load_with_keys(
        self, pending: Sequence[Position], now_s: float, others: Sequence[Position] = ()
    ) -> None:
        """Queue the readable prefix of `pending` with keys; `others` are settled unsent."""
        keys: list[bytes | None] = []
        read_bytes = 0
        for position in pending:
            stored = self._stored(position)
            if stored is None:
                self._read_from_s = now_s + REPAIR_WAIT_S
                break
            keys.append(self._key(stored))
            read_bytes += len(stored)
            if read_bytes > READ_BYTES_MAX:
                break
        self.plan.take(pending[: len(keys)], keys, others, now_s)

    def _key(self, stored: bytes) -> bytes | None:
        try:
            return self.plan.rules.order.key(decode_message(stored))
        except MalformedMessageError:
            return None  # its attempt will fail as undeliverable

    def _stored(self, position: Position) -> bytes | None:
        """Return a stored message. If it is corrupt, request a repair and return None."""
        deps, run = self._deps, self._run
        is_stale = run is None or run.index <= deps.ledger.released_index  # it may be relocated
        if run is None or is_stale or not run.first <= position <= run.last:
            run = self._run = deps.ledger.run(position)
        try:
            return deps.entries.message(run.index, run.offset + position - run.first)
        except DamagedEntryError as error:
            deps.leadership.damaged(error)
            return None

    def _bytes_of(self, place: Position) -> bytes | None:
        """Return the stored message for a position or for a letter's pseudo-position."""
        if place > 0:
            return self._stored(place)
        return self._deps.leadership.letter(letter_number(place))

    def _load_blocked_keys(self, now_s: float) -> None:
        """Block the keys of existing letters, delaying delivery until all of them can be read.

        This includes letters that a previous pipeline proposed and that are not applied yet.
        """
        if now_s < self._read_from_s:
            return
        ledger = self._deps.ledger
        unread = list(ledger.letters_of(self.consumer, 0, BLOCKING_LETTERS_MAX + 1))
        if len(unread) <= BLOCKING_LETTERS_MAX:
            unread = [n for n in unread if n not in self._read and not self._block_letter_key(n)]
        self._keys_unknown = bool(unread) or ledger.applied_index < self._told
        if self._keys_unknown:
            self._read_from_s = now_s + LEASE_S
            self.plan.suspend_until(
                self._read_from_s, "cannot tell yet what its letters hold", now_s
            )

    def _block_letter_key(self, number: int) -> bool:
        """Block a letter's ordering key; return False if its payload is missing locally."""
        stored = self._deps.leadership.letter(number)
        if stored is None:
            return False
        self.plan.block_key(self._deps.ledger.letters[number].position, self._key(stored))
        self._read.add(number)
        return True

    def head_before(self, position: Position) -> Position | None:
        """Return the message with the same ordering key that blocks `position`, or None."""
        lines = self.plan.backlog.lines
        message = None if lines is None else self._message(position)
        if lines is None or message is None:
            return None
        return lines.head_before(position, self.plan.rules.order.key(message))

    # --- Letters ------------------------------------------------------------------------------------

    def _poll_letters(self, now_s: float) -> None:
        """Queue the letters to be attempted, and unblock keys whose letters no longer exist."""
        ledger, scheduler = self._deps.ledger, self.plan
        if self._keys_unknown:
            self._load_blocked_keys(now_s)
        self._letters_skipped = now_s < self._letters_s
        if self._letters_skipped:
            return
        numbers = ledger.letters_due(self.consumer, 0, LETTERS_MAX)
        if numbers or scheduler.has_letters:
            whole = scheduler.sync_letters(
                numbers, now_s, lambda number: ledger.letters[number].position
            )
            self._letters_skipped = not whole
        if self._missing:
            there = {letter_place(number) for number in numbers}
            self._missing = {place: None for place in self._missing if place in there}
        for position in scheduler.holding if scheduler.holds else ():
            if not scheduler.rules.holds_dead or not ledger.is_letter(self.consumer, position):
                scheduler.unblock_key(position)
        if numbers or scheduler.holds:
            self._letters_s = now_s + LETTERS_EVERY_S

    def _read_letter_keys(self, now_s: float) -> None:
        """Read the ordering keys of the next letters in sequence, while payloads are available.

        A letter whose payload is still missing after `LEASE_S` proceeds without a key.
        """
        scheduler, self._opening_s = self.plan, None
        for _ in range(READ_MAX):
            number = scheduler.letter_to_open
            if not number:
                return
            key: bytes | None = ALL
            if scheduler.rules.order.reads:
                stored = self._deps.leadership.letter(number)
                if stored is None and number != self._awaited_letter:
                    self._awaited_letter, self._awaited_until_s = number, now_s + LEASE_S
                if stored is None and now_s < self._awaited_until_s:
                    self._missing[letter_place(number)] = None
                    self._opening_s = self._awaited_until_s
                    return
                key = None if stored is None else self._key(stored)
            scheduler.open_letter(key)
        self._opening_s = now_s

    def on_letters_received(self) -> bool:
        """Recheck missing letter payloads in the next turn; return whether any are missing."""
        self._came += RECHECK_LETTERS_MAX
        self.needs_turn = True
        return bool(self._missing)

    def _recheck_missing_letters(self, now_s: float) -> None:
        """Make letters due whose payloads may have arrived, in the order they were requested."""
        if self._missing:
            here = set(islice(self._missing, self._came))
            for place in here:
                del self._missing[place]
            self.plan.prioritize_letters(here, now_s)
        self._came = 0

    def _start_letter(self, attempt: Attempt, sender: MessageSender) -> None:
        deps, number = self._deps, attempt.letter
        letter = deps.ledger.letters.get(number)
        if letter is None or letter.target != self.consumer:  # the last scan may be stale
            self._missing.pop(attempt.position, None)
            self.plan.drop(attempt.position)
            return
        stored = deps.leadership.letter(number)
        if stored is None:
            self._missing[attempt.position] = None
            self.plan.postpone(attempt.position, deps.clock.seconds() + LEASE_S)
            return
        self._missing.pop(attempt.position, None)
        self._send(attempt, sender, stored, letter.position, replay=letter.state == "replay")

    # --- Waiting clients ---

    def defers_response(self, position: Position) -> bool:
        """Return whether a message's waiter is told at once that the response is delayed."""
        is_deferred = self._passthrough.defers_response(position)
        if self.plan.urgent:
            self._request_turn()
        return is_deferred

    def _request_turn(self) -> None:
        self.needs_turn = True
        self._deps.wake()

    def _on_slow_body(self, position: Position) -> None:
        self._passthrough.record_slow_body(position)
        self._request_turn()

    def _message(self, position: Position) -> Message | None:
        """Return a decoded message, or None if it is corrupt or malformed."""
        stored = self._stored(position)
        try:
            return None if stored is None else decode_message(stored)
        except MalformedMessageError:
            return None

    def _await_waiter(self, answer: Answer, position: Position) -> Answer | Deferred[Answer]:
        """Delay handling a rejection while its producer may be about to request the response."""
        answers = self.plan.rules.answers
        is_refusal = is_rejection(answer, answers) or is_final(answer, answers)
        if is_refusal and outcome_of(answer, answers) is not Outcome.DELIVERED:
            return self._passthrough.await_waiter(answer, position)
        return answer

    # --- Attempts -----------------------------------------------------------------------------------

    def _is_settled_meanwhile(self, position: Position, *, again: bool) -> bool:
        """Return whether a message was settled after it was queued; `again` marks a retry.

        A newly queued message is pending. One that waited may have been settled by an operator, or
        by the previous pipeline's last proposals.
        """
        scheduler, ledger = self.plan, self._deps.ledger
        may_be = again or scheduler.rules.order.any or position <= scheduler.backlog.watermark
        may_be = may_be or ledger.is_rejected(position)
        return may_be and ledger.is_settled(self.consumer, position)

    def _start(self, attempt: Attempt, sender: MessageSender, now_s: float) -> None:
        """Start an attempt, or postpone it until the corrupt log entry is repaired."""
        scheduler, position = self.plan, attempt.position
        if self._is_settled_meanwhile(position, again=attempt.number > 1):
            scheduler.drop(position)
            return
        stored = self._stored(position)
        if stored is None:
            scheduler.postpone(position, now_s + REPAIR_WAIT_S)
            return
        if attempt.number == 1 and (
            not scheduler.rules.order.any or scheduler.rules.order.by == "all"
        ):
            self._passthrough.record_first_attempt(
                position
            )  # else the delay may be specific to its key
        self._send(attempt, sender, stored, position)

    def _send(
        self, attempt: Attempt, sender: MessageSender, stored: bytes, position: Position,
        *, replay: bool = False,
    ) -> None:  # fmt: skip
        self.counts.attempts += 1
        replay = replay or self.is_replay
        try:
            message = decode_message(stored)
        except MalformedMessageError as error:
            self._answered(Failed(FailureKind.UNDELIVERABLE, str(error)), attempt.position)
            return
        headers = message.headers[-2:]
        repeatable = self.plan.rules.idempotent or (
            self._is_original and message.method in _IDEMPOTENT_METHODS
        )
        # Letters are never awaited: their producers got a response long ago.
        awaited = headers[-1:] == self._mark and attempt.position > 0
        metadata = DeliveryMetadata(
            self._deps.ledger.ids.of(position), position, attempt.number, replay, awaited,
            repeatable, partial(self._on_slow_body, position) if awaited else None,
        )  # fmt: skip
        # Waiters register quickly, so by the time of a retry the waiter table is reliable.
        awaited = awaited and (
            attempt.number == 1 or self._deps.awaited.asks(self.consumer, position)
        )
        own = metadata.awaited and self._passthrough.is_responder_for(headers)
        if own and not repeatable:
            self._passthrough.record_unrepeatable(position)
        memory = self._deps.memory
        memory.reserve(self, len(stored))
        answered = self._ask(sender, message, metadata).addCallback(
            memory.release, self, len(stored)
        )
        if own:
            answered.addCallback(self._await_waiter, position)
        started_s = self._deps.clock.seconds(), 0 if replay else message.received_us
        answered.addCallback(
            self._answered, attempt.position, awaited=awaited, own=own, began=started_s,
            marked=metadata.awaited, repeatable=repeatable,
        )  # fmt: skip
        answered.addErrback(self._on_handler_error)

    def _ask(
        self, sender: MessageSender, message: Message, metadata: DeliveryMetadata
    ) -> Deferred[Answer]:
        """Send one message. `BatchPipeline` overrides this to send it as a batch of one."""
        return sender.attempt(message, metadata)

    def _answered(
        self, answer: Answer, position: Position, *, awaited: bool = False, own: bool = False,
        began: tuple[float, int] | None = None, marked: bool = False, repeatable: bool = True,
    ) -> None:  # fmt: skip
        """Process an attempt's result. Called once per attempt, in the reactor.

        `awaited` means that a client waits for the result, and `own` that the producer gets the
        response as its own, whatever the status. `marked` means that the client was to wait for
        this consumer. `began` has the attempt's start time and the message's arrival time in
        microseconds since 1970, or 0.
        """
        if self._closed:
            self._on_late_results({position: answer}, {position} if awaited or own else set())
            return
        deps, scheduler = self._deps, self.plan
        now_s = deps.clock.seconds()
        dead, was_open = len(scheduler.endings.dead), scheduler.hold.held
        if own:
            awaited = self._passthrough.is_expected(position)
        else:
            awaited = awaited or deps.awaited.asks(self.consumer, position)
        key = scheduler.queue_key_of(position)
        is_heard = own and self._passthrough.is_heard(position) and _has_response(answer)
        is_rejected = marked and is_rejection(answer, scheduler.rules.answers)
        is_rejected = is_rejected and (is_heard if own else self._passthrough.may_receive(position))
        is_logged = is_rejected and self._reports.rejections.prepare()
        given = is_heard and (is_logged or not is_rejected)  # else it becomes a dead letter
        outcome = scheduler.answered(
            position, answer, now_s, deps.chance.random(), given=given, repeatable=repeatable,
            told=is_heard or (awaited and not own),
        )  # fmt: skip
        self._note(position, answer, outcome, now_s, began)
        has_died = len(scheduler.endings.dead) > dead
        self._passthrough.record_key_result(
            key, failed=outcome is not Outcome.DELIVERED and not has_died
        )
        self._count_result(position, answer, outcome, now_s, has_died=has_died, was_open=was_open)
        if is_logged and (has_died or outcome is Outcome.DELIVERED):
            self._reports.rejections.add(position, as_letter=has_died)
        if marked:
            self._passthrough.record_end(position)
        if not repeatable:
            self._reports.expedite(
                now_s
            )  # until it is logged, the next leader would repeat the request
        if awaited and has_died:
            self._ended("dead", position, answer, now_s)
        elif awaited and own and outcome is Outcome.DELIVERED:
            self._ended("rejected" if is_logged else "delivered", position, answer, now_s)
        elif awaited and own:
            deps.awaited.notify_deferred(self.consumer, position, now_s)
        elif awaited and outcome is Outcome.DELIVERED:
            result = self._response("delivered", answer)
            deps.awaited.delivered(self.consumer, position, result, now_s)
        self.needs_turn = True
        rests = outcome is Outcome.DELIVERED and not self._more and scheduler.next_due_s() is None
        log_s = self._reports.due_s() if rests else None  # only the outcome remains to be proposed
        deps.wake(0.0 if log_s is None else max(0.0, log_s - now_s))

    def _count_result(
        self, place: Position, answer: Answer, outcome: Outcome, now_s: float,
        *, has_died: bool, was_open: bool,
    ) -> None:  # fmt: skip
        """Count a single attempt's result, and pass it to the circuit breaker's bypass."""
        if outcome is Outcome.DELIVERED:
            self.counts.delivered += 1
            self.last_problem = ""
            self._reports.heard(now_s)
        else:
            if has_died:
                self._on_dead_lettered(1, now_s, answer)
            elif outcome is Outcome.UNKNOWN:
                self.counts.unknown += 1
            else:
                self.counts.retried += 1
            self.last_problem = in_words(answer)
        if self.plan.hold.delivered != self._successes:
            self._successes = self.plan.hold.delivered
            self._passthrough.record_success(was_open=was_open)
        elif outcome is not Outcome.DELIVERED and place > 0 and self._is_original:
            self._passthrough.record_failure(place, answer, outcome)

    def _note(
        self, place: Position, answer: Answer, outcome: Outcome, now_s: float,
        started_s: tuple[float, int] | None,
    ) -> None:  # fmt: skip
        """Record an attempt's result and duration; for a letter, under its original message."""
        if isinstance(answer, Failed) and answer.kind is FailureKind.FENCED:
            return  # nothing was sent
        if started_s is not None:
            self.times.attempts.note(now_s - started_s[0])
            if started_s[1] and outcome is Outcome.DELIVERED:
                self.times.delivered((started_s[1],), now_s)
        whose, position = self.consumer, place
        if place < 0:
            letter = self._deps.ledger.letters.get(letter_number(place))
            if letter is None:
                return
            whose, position = letter.consumer, letter.position
        tried = make_attempt_record(answer, now_s, is_done=outcome is Outcome.DELIVERED)
        self.activity.tried.append(tried)
        self._deps.attempts.note(whose, position, tried)

    def _on_dead_lettered(self, count: int, now_s: float, answer: Answer) -> None:
        """Count new dead letters and schedule their proposal."""
        self.counts.dead += count
        self.burst.died(count, now_s, in_words(answer))
        self._reports.heard(now_s)

    def _ended(self, state: State, position: Position, answer: Answer, now_s: float) -> None:
        """Expedite the outcome's proposal; waiters get the response once it is committed."""
        self._deps.awaited.ended(self.consumer, position, self._response(state, answer), now_s)
        self._reports.expedite(now_s)

    def _response(self, state: State, answer: Answer) -> WaitResult:
        """Return what a waiting client gets for an attempt that left its message in `state`."""
        if isinstance(answer, Failed) and outcome_of(answer) is Outcome.UNKNOWN:
            return no_response(state, answer)
        result = client_result(state, answer)
        has_room = self._deps.awaited.has_capacity_for(result)
        return result if has_room else unavailable(state, NO_MEMORY)

    @property
    def _is_original(self) -> bool:
        return gets_original_request(self.definition)

    def _on_handler_error(self, failure: Failure) -> None:
        """Stop the node: after an error in a result handler, the scheduler's state is inconsistent."""
        self._log.failure("an answer could not be taken", failure)
        self._deps.fail(FatalError(f"delivery failed: {failure.getErrorMessage()}"))

    def _report_problem(self, reason: str) -> None:
        self.last_problem = reason
        self._log.warn("consumer {consumer} {words}", consumer=self.definition.name, words=reason)

    # --- Outcomes -------------------------------------------------------------------------------------

    def settle(self, now_s: float, *, at_once: bool = False) -> None:
        """Propose outcomes and retry state when they are due, or immediately if `at_once`."""
        self._reports.send(now_s, at_once=at_once)
        self.burst.look(now_s)
        self.activity.look(now_s, self.counts.delivered)
        self._health_logger.look(self, now_s)

    @property
    def breaker_open_s(self) -> float:
        """How long the circuit breaker has been open; 0 if it is closed."""
        hold = self.plan.hold
        return self._deps.clock.seconds() - hold.since_s if hold.held else 0.0

    @property
    def no_room(self) -> str:
        """A description of the limit that prevents storing more dead letters."""
        return self._reports.no_room

    # --- Shutdown ---

    def abandon_unrepeatable(self) -> None:
        """Abort the requests in flight if the consumer is not idempotent, so they become dead letters.

        Call it before the lane's last outcomes are proposed: its successor would send them again.
        """
        if not self.plan.rules.idempotent:
            for sender in self._sender_factory:
                sender.abort()
            self._make_sender()  # an aborted one would fail every later attempt without sending it

    def close_for_replacement(self) -> None:
        """Close for a replacement, whose delayed start lets late successes be settled."""
        self._is_replaced = True
        self.close()

    def _on_late_results(
        self, answers: Mapping[Position, Answer], awaited: Container[Position]
    ) -> None:
        """Propose deliveries that succeeded after this pipeline was replaced."""
        deps, now_s = self._deps, self._deps.clock.seconds()
        settings, done = self.plan.rules.answers, []
        for position, answer in answers.items() if self._is_replaced else ():
            if outcome_of(answer, settings) is Outcome.DELIVERED:
                done.append(position)
                self._note(position, answer, Outcome.DELIVERED, now_s, None)
                if position in awaited or deps.awaited.asks(self.consumer, position):
                    result = self._response("delivered", answer)
                    deps.awaited.ended(self.consumer, position, result, now_s)
        if messages := sorted(position for position in done if position > 0):
            deps.leadership.propose(Settle(self.consumer, ranges_of(messages)))
        if letters := sorted(letter_number(position) for position in done if position < 0):
            deps.leadership.propose(SettleLetters(self.consumer, tuple(letters)))

    def close(self, *, at_once: bool = False) -> None:
        """Close the pipeline. Attempts in flight finish unreported, or are aborted if `at_once`."""
        self._closed = True
        for sender in self._sender_factory:
            if at_once:
                sender.abort()
            else:
                sender.close()


def _has_response(answer: Answer) -> bool:
    """Return whether a waiting client can get a response, or an error that replaces it."""
    return isinstance(answer, Answered) and (answer.whole is not None or bool(answer.dropped))


def _scheduler_settings(definition: ConsumerDefinition) -> SchedulerSettings:
    """Return a definition's scheduler settings.

    An invalid order becomes ``all`` and gets no sender.
    """
    try:
        return SchedulerSettings.from_definition(definition)
    except ValueError:
        return SchedulerSettings.from_definition(msgspec.structs.replace(definition, order="all"))
