"""Queue of one consumer's undelivered messages.

Selects the next message among new messages, due retries and dead letters, in order per ordering
key. Messages are identified by position. The `watermark` is the position
up to which none is pending, and the `cursor` is the last position loaded from the ledger.

Each loaded position is either with the scheduler or in exactly one place here: behind an earlier
message of its key, `fresh`, `probe_skipped`, `retries`, `replay_blocked` or `dead_letters`.

Invariant: cursor - watermark <= WINDOW, and the key queues hold at most KEY_QUEUED_MAX positions,
so memory use is limited however large the backlog is.
"""

from __future__ import annotations

import math
from collections import deque
from heapq import heapify, heappop, heappush, heapreplace, nsmallest
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from crowd.delivery.scheduling.order import ALL, DeadLetterQueuesByOrderingKey, OrderingKeyQueues
from crowd.delivery.scheduling.retry_state import (
    PendingMessage,
    dead_letter_number,
    dead_letter_pseudo_position,
    is_pseudo_position,
)
from crowd.model.command import RETRY_STATES_MAX
from crowd.model.message import Position, SkippedOrErasedMessages

if TYPE_CHECKING:
    from collections.abc import (
        Callable,
        Collection,
        Container,
        Iterable,
        Iterator,
        Mapping,
        Sequence,
    )

    from crowd.delivery.scheduling.backoff import RetryDurationStopwatch
    from crowd.delivery.scheduling.circuit_breaker import CircuitBreaker
    from crowd.delivery.scheduling.order import OrderingKeyExtractor
    from crowd.delivery.scheduling.retry_state import MessageToDeadLetter

WINDOW: Final = 1_000_000
"""Maximum distance from watermark to cursor. One failing message pins the watermark, and a new
leader rereads everything after it.
"""

WAITING_MAX: Final = 100_000
"""Maximum messages awaiting a retry, about 25 MB. At the limit no new message is loaded."""

PARK_AT: Final = 100_000
"""Distance from the watermark beyond which an unordered consumer's oldest retries are parked (moved
out of the log), so that the log can be compacted (docs/internals/delivery.md).
"""

FRESH_MAX: Final = 256
"""Positions per ledger query: enough to amortize the query, few enough to keep in memory."""

PROBE_SKIPPED_MAX: Final = 100_000
"""Maximum messages skipped by probes, about 4 MB. Beyond it, probes advance one by one."""

RECENT_MAX: Final = 8_192
"""How far back to search for a waiting client's message: twice the limit on waiting clients."""

KEY_QUEUED_MAX: Final = 500_000
"""Maximum positions in key queues (about 20 MB): limits the lookahead past failing keys."""

READ_MAX: Final = 64
"""Positions per query if messages must be read for their keys: typically about 0.5 ms."""

_PRIORITY_LEAD_S: Final = 1e-3
"""How much earlier than the others a prioritized dead letter is due."""

PRIORITY_DUE_S: Final = -1.0
"""Due time of prioritized retries. It precedes any clock time, so they sort by position."""

PRIORITIZED_MAX: Final = 10_000
"""Retries prioritized at once, in a few milliseconds. An outage fails one message per second, so
this is exceeded only when many messages are rejected individually.
"""

DEAD_LETTERS_MAX: Final = 10_000
"""Maximum dead letters loaded for delivery, about 2 MB; the rest stay in the ledger."""

LETTER_LOOKUPS_MAX: Final = 500
"""Dead letters whose original positions are looked up per call, in a few milliseconds."""

LETTER_EVERY: Final = 8
"""While messages are due, dead letters get at most one in `LETTER_EVERY` + 1 attempts."""

POISON_FAILURES: Final = 2
"""Message-specific failures after which a message is treated as a poison message."""

POISON_DELAY_S: Final = 1.0
"""Extra delay for a poison message while new messages wait, except for one in `LETTER_EVERY` + 1
attempts. Poison messages thus get at most a ninth of a busy consumer's attempts.
"""

POISON_DEFERRED_MAX: Final = 64
"""Poison messages deferred per call, at a few microseconds each."""

PARK_SPAN: Final = 10_000
"""Only retries within this many positions of the watermark are parked."""

SAVED_RETRIES_MAX: Final = 2_000
"""Maximum retry states per report: at worst about 60 KB per second. The oldest are chosen, and the
next leader treats the other messages as new.
"""

SAVED_RETRIES_SCAN_MAX: Final = 10_000
"""Retries examined for one report, which limits it to a few milliseconds."""

UNBLOCK_MAX: Final = 512
"""Messages blocked by a replay that are re-examined per call: about half a millisecond."""

assert SAVED_RETRIES_MAX <= RETRY_STATES_MAX


class PendingMessageQueue:
    """Chooses which of one consumer's undelivered messages is attempted next."""

    def __init__(
        self,
        order: OrderingKeyExtractor,
        watermark: Position,
        retry_stopwatch: RetryDurationStopwatch,
        inherited: Iterable[PendingMessage],
    ) -> None:
        self._retry_stopwatch = retry_stopwatch
        self.cursor = watermark
        self.watermark = watermark
        self.key_queues = OrderingKeyQueues() if order.is_ordered else None
        self.fresh: deque[Position] = deque()
        """Messages that have never been attempted."""
        self.probe_skipped: deque[Position] = deque()
        """Unattempted messages that breaker probes passed over. All precede those in `fresh`."""
        self.probe_failed_through = watermark
        """The highest position that failed as a probe."""
        self.retries: list[PendingMessage] = []  # a heap
        self.dead_letters: list[PendingMessage] = []  # a heap
        self.loaded_dead_letters: set[int] = set()
        self.dead_letter_order = DeadLetterQueuesByOrderingKey() if order.is_ordered else None
        self.blocking: set[Position] = set()
        """Dead-lettered messages that block their keys. Each is a head of its key's queue."""
        self.replay_barrier: Callable[[bytes, Position], bool] | None = None
        """`crowd.delivery.replay_barrier.SameKeyReplayBarrier.must_wait`, if the consumer is ordered."""
        self.blocks_consumer = False
        """Whether this is a replay's queue, and messages of its consumer wait at their barrier."""
        self.replay_blocked: dict[Position, PendingMessage] = {}  # least recently examined first
        # Load in full portions: a single free slot is not worth a query.
        self._load_size = READ_MAX if order.key_depends_on_content else FRESH_MAX
        self._inherited = {message.position: message for message in inherited}  # not loaded yet
        self.inherited_failures: dict[Position, MessageToDeadLetter] = {}
        """A replaced pipeline's failures that must not be sent again. Each waits for its turn like
        any message, because only the head of a key queue can become a dead letter.
        """
        self.due_failures: list[MessageToDeadLetter] = []
        """Those whose turn has come: they are dead-lettered instead of attempted."""
        self._beyond = watermark  # the next pending position, if it was found past the window
        self._last_was_new = False
        self._interleaves = False  # whether `probe_skipped` alternates with new messages
        self._since_letter = 0
        self._since_poison = 0
        self.skipped = SkippedOrErasedMessages()
        """Positions that an operator skipped. They are dropped if they return to the queue."""

    # --- Loading ---

    def message_count_to_load(self, count_max: int = 0, required_through_position: int = 0) -> int:
        """Return how many more undelivered messages to read from the ledger into this queue.

        Normally that is 0 while unattempted messages are queued, and at most a non-zero
        `count_max`. Both rules are suspended until `required_through_position` has been loaded.
        """
        if required_through_position > self.cursor:
            count_max = 0
        elif self.fresh:
            return 0
        if self.queue_full_reason:
            return 0
        window_left = self.watermark + WINDOW - self.cursor
        return min(count_max or self._load_size, self._load_size, window_left)

    @property
    def queue_full_reason(self) -> str:
        """A sentence on the limit that keeps this queue from taking more messages, or ""."""
        if len(self.retries) >= WAITING_MAX:
            return f"{WAITING_MAX:,} messages are awaiting a retry"
        if self.key_queues is not None and len(self.key_queues) + self._load_size > KEY_QUEUED_MAX:
            return f"{KEY_QUEUED_MAX:,} messages are waiting for earlier messages with the same ordering key"
        # The window may have positions left after the cursor, but no pending ones.
        if max(self.cursor + 1, self._beyond) > self.watermark + WINDOW:
            return f"delivery is {WINDOW:,} messages ahead of the oldest pending message"
        return ""

    @property
    def old_retries_prevent_log_compaction(self) -> bool:
        """Whether failing messages hold back Raft log compaction, and may be moved out of the log.

        Always false for a consumer with ordered delivery.
        """
        behind = max(self.cursor + 1, self._beyond) - self.watermark
        is_pinned = behind > PARK_AT and not self.probe_skipped
        return is_pinned and bool(self.retries) and self.key_queues is None

    @property
    def has_unattempted_messages(self) -> bool:
        return bool(self.fresh or self.probe_skipped)

    @property
    def retrying_count(self) -> int:
        return len(self.retries)

    @property
    def blocked_by_ordering_count(self) -> int:
        return 0 if self.key_queues is None else self.key_queues.queued_count

    @property
    def is_blocked_by_dead_letter(self) -> bool:
        """Whether a message waits for a dead letter with its key, even for one that is being replayed."""
        queues = self.key_queues
        if queues is None or not queues.queued_count:
            return False
        return any(map(queues.has_message_queued_behind, self.blocking))

    @property
    def is_head_of_line_blocked(self) -> bool:
        """Whether all unattempted messages wait for earlier ones with the same ordering key."""
        return (self.blocked_by_ordering_count > 0 or self.blocks_consumer) and not (
            self.has_unattempted_messages or self.replay_blocked
        )

    def enqueue_messages(
        self, positions: Sequence[Position], ordering_keys: Sequence[bytes | None] = (),
        filtered_out: Collection[Position] = (),
    ) -> None:  # fmt: skip
        """Queue the next undelivered messages, in ascending order, until `WINDOW` is reached.

        `ordering_keys` is empty unless the keys depend on content. Messages in `filtered_out` count
        as loaded, but are not queued.
        """
        is_plain = self.key_queues is None and not (
            filtered_out or self._inherited or self.inherited_failures
        )
        if (
            is_plain
            and positions
            and self.cursor < positions[0] <= positions[-1] <= self.watermark + WINDOW
        ):
            self.fresh.extend(positions)  # only a shortcut: the loop would do the same
            self.cursor = positions[-1]
            return
        for number, position in enumerate(positions):
            assert position > self.cursor, (
                "message positions must be loaded once, in ascending order"
            )
            if position > self.watermark + WINDOW:
                self._beyond = position
                break
            self.cursor = position
            if position in filtered_out:
                continue
            if self.key_queues is None or self.key_queues.enqueue_and_check_if_first(
                position, ordering_keys[number] if ordering_keys else ALL
            ):
                self._enqueue(position)

    def _enqueue(self, position: Position) -> None:
        """Queue a message as new, or as a retry if the previous leader had already attempted it."""
        inherited = self._inherited.pop(position, None) if self._inherited else None
        if position in self.inherited_failures:
            self.due_failures.append(self.inherited_failures.pop(position))
        elif inherited is not None:
            heappush(self.retries, inherited)
        else:
            self.fresh.append(position)

    def _enqueue_dead_letter(self, message: PendingMessage) -> None:
        if message.position in self.inherited_failures:
            self.due_failures.append(self.inherited_failures.pop(message.position))
        else:
            heappush(self.dead_letters, message)

    def forget_inherited_retry_states(self, positions: Iterable[Position]) -> None:
        """Drop the previous leader's retry states of messages that will never be loaded."""
        for position in positions if self._inherited or self.inherited_failures else ():
            self._inherited.pop(position, None)
            self.inherited_failures.pop(position, None)

    def unblock_ordered_successors(self, positions: Iterable[Position]) -> None:
        """Mark messages as settled, so that the next with each one's ordering key can be sent."""
        if self.key_queues is not None:
            for position in positions:
                if position < 0:
                    self._unblock_next_dead_letter(position)
                    continue
                head = self.key_queues.remove_head_and_get_next(position)
                if head is not None:
                    self._enqueue(head)

    def _unblock_next_dead_letter(self, position: Position) -> None:
        assert self.dead_letter_order is not None
        while (message := self.dead_letter_order.remove_head_and_get_next(position)) is not None:
            position = message.position
            if dead_letter_number(position) in self.loaded_dead_letters:
                self._enqueue_dead_letter(message)
                return

    def block_ordering_key(
        self, dead_letter_position: Position, ordering_key: bytes | None
    ) -> None:
        """Make the dead-lettered message at `position` block later messages with the same `key`.

        Call it before any message is loaded, so that it is first in its key's queue.
        """
        assert self.key_queues is not None
        if ordering_key is not None and dead_letter_position not in self.blocking:
            self.key_queues.add_head(dead_letter_position, ordering_key)
            self.blocking.add(dead_letter_position)

    def unblock_ordering_key(self, position: Position) -> None:
        self.blocking.discard(position)
        self.unblock_ordered_successors((position,))

    def must_wait_for_replay_of_key(self, position: Position) -> bool:
        """Return whether a message must follow one of a replay or, in a replay, one of its consumer."""
        key, barrier = self.ordering_key_of(position), self.replay_barrier
        return key is not None and barrier is not None and barrier(key, position)

    def requeue_messages_blocked_by_replay(self) -> None:
        """Requeue the messages that no longer wait at the replay barrier.

        One call examines at most `UNBLOCK_MAX` messages.
        """
        for position in list(islice(self.replay_blocked, UNBLOCK_MAX)):
            message = self.replay_blocked.pop(position)
            if position not in self.skipped and self.must_wait_for_replay_of_key(position):
                self.replay_blocked[position] = message
            else:
                self.schedule_retry(message)

    def drop_skipped_messages(self, skipped: SkippedOrErasedMessages) -> None:
        """Drop the messages, but not the dead letters, that an operator skipped. Takes a few ms."""
        self.skipped = skipped
        if self.key_queues is not None:
            self.key_queues.drop_skipped_messages(skipped)
        queued = (*self.probe_skipped, *self.fresh, *(message.position for message in self.retries))
        removed = [position for position in queued if position in skipped]
        self.fresh = deque(each for each in self.fresh if each not in skipped)
        self.probe_skipped = deque(each for each in self.probe_skipped if each not in skipped)
        self.retries = _heap_of(
            message for message in self.retries if message.position not in skipped
        )
        inherited = chain(self._inherited, self.inherited_failures)
        self.forget_inherited_retry_states([each for each in inherited if each in skipped])
        self.unblock_ordered_successors(removed)

    def set_dead_letters_to_redeliver(
        self, dead_letter_numbers: Iterable[int], now_s: float, in_flight: Container[Position],
        message_position_of: Callable[[int], Position],
    ) -> bool:  # fmt: skip
        """Replace the set of dead letters to redeliver; return whether all of them are queued.

        On False, call again soon: no new one is attempted until then. A removed dead letter that is
        `in_flight` blocks its ordering key until the attempt ends. `message_position_of` maps a
        dead letter's number to its message's position.
        """
        wanted = set(islice(dead_letter_numbers, DEAD_LETTERS_MAX))
        removed = self.loaded_dead_letters - wanted
        if removed:
            self.loaded_dead_letters &= wanted
            self.dead_letters = _heap_of(
                message
                for message in self.dead_letters
                if dead_letter_number(message.position) in wanted
            )
            if self.dead_letter_order is not None:
                self.dead_letter_order.drop_all_except(wanted)
            self.unblock_ordered_successors(
                position
                for position in map(dead_letter_pseudo_position, removed)
                if position not in in_flight
            )
        new = sorted(wanted - self.loaded_dead_letters)
        if self.dead_letter_order is not None:
            self.dead_letter_order.is_complete = len(new) <= LETTER_LOOKUPS_MAX
            new = new[:LETTER_LOOKUPS_MAX]
        for number in new:
            position = dead_letter_pseudo_position(number)
            if position in in_flight:
                continue  # removed and added again while in flight: load it later
            self.loaded_dead_letters.add(number)
            message = self._inherited.pop(position, None)
            message = message or PendingMessage(now_s, position, 0, 0, now_s, 0.0)
            if self.dead_letter_order is None:
                self._enqueue_dead_letter(message)
            else:
                self.dead_letter_order.add(message_position_of(number), message)
        return self.dead_letter_order is None or self.dead_letter_order.is_complete

    @property
    def dead_letter_awaiting_ordering_key(self) -> int:
        """The number of the next dead letter whose ordering key must be read from storage, or 0."""
        order = self.dead_letter_order
        position = None if order is None else order.next_without_ordering_key
        return 0 if position is None else dead_letter_number(position)

    def set_dead_letter_ordering_key(self, ordering_key: bytes | None) -> None:
        """Supply the ordering key of the oldest dead letter that lacks one, so it can be sent."""
        assert self.dead_letter_order is not None
        if (
            first := self.dead_letter_order.enqueue_oldest_unkeyed_letter(ordering_key)
        ) is not None:
            self._enqueue_dead_letter(first)

    # --- Selection ---

    def new_pending_message(self, position: Position, now_s: float) -> PendingMessage:
        return PendingMessage(now_s, position, 0, 0, now_s, self._retry_stopwatch.elapsed_s(now_s))

    def pop_unattempted_if_nothing_else(self) -> Position | None:
        """Pop the next never-attempted message; None if retries or dead letters compete with it."""
        if not self.fresh or self.retries or self.probe_skipped or self.dead_letters:
            return None
        self._since_poison += 1
        self._since_letter += 1
        self._last_was_new = True
        return self.fresh.popleft()

    def pop_due(self, now_s: float) -> PendingMessage | None:
        """Pop the next due message. New messages and retries alternate, so that neither starves."""
        if self.is_catching_up_after_outage:
            return self._pop_oldest_due_message(now_s)
        self._defer_poison_messages(now_s)
        due = _is_due(self.retries, now_s) or bool(self.probe_skipped)
        letter_next = self._since_letter >= LETTER_EVERY or not (due or self.fresh)
        if letter_next and _is_due(self.dead_letters, now_s):
            return self._pop_dead_letter(now_s)
        self._since_letter += 1
        if self.fresh and not (due and self._last_was_new):
            self._last_was_new = True
            return self.new_pending_message(self.fresh.popleft(), now_s)
        if due:
            self._last_was_new = False
            return self._pop_oldest_due_message(now_s)
        return None

    def _pop_oldest_due_message(self, now_s: float) -> PendingMessage:
        """Pop a due retry or a message that circuit breaker probes skipped, whichever is older."""
        due = _is_due(self.retries, now_s)
        if not self.probe_skipped or (due and self.retries[0].position < self.probe_skipped[0]):
            return heappop(self.retries)
        return self.new_pending_message(self.probe_skipped.popleft(), now_s)

    def _defer_poison_messages(self, now_s: float) -> None:
        """Postpone repeatedly failing messages while new ones wait; see `POISON_DELAY_S`."""
        if not self.fresh:
            return
        self._since_poison += 1
        for _ in range(POISON_DEFERRED_MAX) if self.retries else ():
            if not _is_due(self.retries, now_s) or self.retries[0].own_failures < POISON_FAILURES:
                return
            if self._since_poison > LETTER_EVERY:
                self._since_poison = 0
                return
            later = replace(self.retries[0], due_s=now_s + POISON_DELAY_S)
            heapreplace(self.retries, later)

    def pop_oldest_as_breaker_probe(self, now_s: float) -> PendingMessage | None:
        """Pop the message that tests an open circuit breaker first: normally the oldest.

        Messages that failed while others succeeded come last, followed by dead letters.
        """
        ready = [message for message in self.retries if message.not_before_s <= now_s]
        oldest = min(
            ready, key=lambda t: (t.own_failures >= POISON_FAILURES, t.position), default=None
        )
        new = self.probe_skipped or self.fresh
        if new and (
            oldest is None or oldest.own_failures >= POISON_FAILURES or new[0] < oldest.position
        ):
            return self.new_pending_message(new.popleft(), now_s)
        if oldest is not None:
            return self._remove_retry(oldest)
        if not self.dead_letters or self.dead_letters[0].not_before_s > now_s:
            return None
        return self._pop_dead_letter(now_s)

    def pop_other_message_as_probe(
        self, now_s: float, nth_unattempted: int, failed_probe_position: Position
    ) -> PendingMessage | None:
        """Pop another message to test an open circuit breaker, in case the last one was at fault.

        It is the nth unattempted message, counted from 1, or a retry if all have been attempted.
        """
        if self.has_unattempted_messages:
            if len(self.probe_skipped) < PROBE_SKIPPED_MAX:
                self.probe_skipped += [
                    self.fresh.popleft() for _ in range(min(nth_unattempted, len(self.fresh)) - 1)
                ]
            return self.new_pending_message((self.fresh or self.probe_skipped).popleft(), now_s)
        others = (
            t
            for t in self.retries
            if t.position != failed_probe_position and t.not_before_s <= now_s
        )
        other = min(others, default=None)
        return None if other is None else self._remove_retry(other)

    def _remove_retry(self, message: PendingMessage) -> PendingMessage:
        self.retries = _heap_of(each for each in self.retries if each is not message)
        return message

    def remove_unattempted_message(self, position: Position) -> bool:
        """Remove an unattempted message, searching only the newest; return whether it was found."""
        for queue in (self.fresh, self.probe_skipped):
            for back, found in enumerate(islice(reversed(queue), RECENT_MAX), 1):
                if found == position:
                    del queue[-back]
                    return True
        return False

    def probe_due_s(self, breaker: CircuitBreaker) -> float | None:
        """Return when to send the next probe of the open `breaker`; None if nothing is queued."""
        if self.has_unattempted_messages:
            return breaker.next_new_message_probe_s
        heaps = (self.retries, self.dead_letters)
        earliest_s = min((heap[0].not_before_s for heap in heaps if heap), default=None)
        return None if earliest_s is None else max(breaker.next_probe_s, earliest_s)

    def pop_due_messages(self, now_s: float, *, starts_batch: bool) -> Iterator[PendingMessage]:
        """Dequeue and yield due messages for a batch, one at a time, without dead letters.

        It switches between new messages and retries only if it `starts_batch` or runs out of one
        kind, so batches mix them as little as possible.
        """
        if starts_batch:
            self._since_letter += 1
            self._last_was_new = not self._last_was_new
            self._defer_poison_messages(now_s)
        clock_s = self._retry_stopwatch.elapsed_s(now_s)
        while True:
            due = _is_due(self.retries, now_s) or bool(self.probe_skipped)
            if (
                self.fresh
                and not self.is_catching_up_after_outage
                and not (due and self._last_was_new)
            ):
                yield PendingMessage(now_s, self.fresh.popleft(), 0, 0, now_s, clock_s)
            elif due:
                yield self._pop_oldest_due_message(now_s)
            else:
                return

    def pop_due_dead_letter(self, now_s: float) -> PendingMessage | None:
        """Pop a due dead letter, unless dead letters have used up their share of the requests."""
        if not _is_due(self.dead_letters, now_s):
            return None
        if self._since_letter < LETTER_EVERY and self.next_message_due_s() <= now_s:
            return None
        return self._pop_dead_letter(now_s)

    def _pop_dead_letter(self, now_s: float) -> PendingMessage:
        """Pop the dead letter due soonest. Its first redelivery starts its retry time limit."""
        self._since_letter = 0
        message = heappop(self.dead_letters)
        if message.attempts:
            return message
        clock_s = self._retry_stopwatch.elapsed_s(now_s)
        return replace(message, first_s=now_s, stopwatch_start_s=clock_s)

    def ordering_key_of(self, position: Position) -> bytes | None:
        """Return a message's ordering key; None if it has none or waits for an earlier message."""
        queues = self.dead_letter_order if position < 0 else self.key_queues
        return None if queues is None else queues.ordering_key_of(position)

    def give_next_turn_to_dead_letters(self) -> None:
        self._since_letter = LETTER_EVERY

    def next_attempt_due_s(self) -> float | None:
        """Return when the next message or dead letter is due (possibly past), or None."""
        due_s = self.next_message_due_s()
        if self.dead_letters:
            due_s = min(due_s, self.dead_letters[0].due_s)
        return None if due_s == math.inf else due_s

    def next_message_due_s(self) -> float:
        """Return when the next message, excluding dead letters, is due; infinity for never."""
        if self.has_unattempted_messages:
            return -math.inf
        return self.retries[0].due_s if self.retries else math.inf

    def requeue_unsent_messages(self, messages: Sequence[PendingMessage]) -> None:
        """Put back `messages`, which were dequeued but never sent, keeping their order."""
        self.unblock_ordered_successors(
            message.position for message in messages if message.position in self.skipped
        )
        left = [message for message in messages if message.position not in self.skipped]
        new = [message.position for message in left if not message.attempts]
        is_old = bool(new and self.probe_skipped) and new[0] < self.probe_skipped[0]
        (self.probe_skipped if is_old else self.fresh).extendleft(reversed(new))
        for message in left:
            if message.attempts:
                heappush(self.retries, message)

    def schedule_retry(self, message: PendingMessage) -> None:
        """Queue a retry, unless the message was skipped or the dead letter no longer exists."""
        if not is_pseudo_position(message.position) and message.position not in self.skipped:
            heappush(self.retries, message)
        elif (
            is_pseudo_position(message.position)
            and dead_letter_number(message.position) in self.loaded_dead_letters
        ):
            heappush(self.dead_letters, message)
        else:
            self.unblock_ordered_successors((message.position,))

    def move_dead_letters_to_front(self, positions: Container[Position], now_s: float) -> None:
        """Attempt these dead letters next, before their payloads are evicted from the cache."""
        first_s = min([now_s, *(message.due_s for message in self.dead_letters)]) - _PRIORITY_LEAD_S
        self.dead_letters = _heap_of(
            replace(message, due_s=first_s, not_before_s=first_s)
            if message.position in positions
            else message
            for message in self.dead_letters
        )

    def make_retries_due(self, now_s: float, position: Position | None) -> int:
        """Make the retry at `position`, or every retry, due by `now_s`; return how many there are.

        Takes about 50 ms at `WAITING_MAX`.
        """
        count = 0

        def due(message: PendingMessage) -> PendingMessage:
            nonlocal count
            if position not in {None, message.position}:
                return message
            count += 1
            return replace(message, due_s=min(message.due_s, now_s), not_before_s=-math.inf)

        self.retries = _heap_of(map(due, self.retries))
        self.dead_letters = _heap_of(map(due, self.dead_letters))
        self._inherited = {each: due(message) for each, message in self._inherited.items()}
        return count

    def advance_retries(self, due_s: Mapping[Position, float]) -> None:
        """Make the retries of these messages due at the given times, unless they are due earlier."""

        def advance(message: PendingMessage) -> PendingMessage:
            if (at_s := due_s.get(message.position, math.inf)) >= message.due_s:
                return message
            return replace(message, due_s=at_s, not_before_s=min(message.not_before_s, at_s))

        self.retries = _heap_of(map(advance, self.retries))

    def prioritize_retries(self, now_s: float, *, alternate_with_new: bool) -> None:
        """Make the retries due now, oldest first, because the consumer has recovered.

        They go before all unattempted messages, unless `alternate_with_new` is set for a consumer
        whose last recovery made no progress.

        Exempt are retries under a Retry-After, those beyond `PRIORITIZED_MAX`, and messages that
        failed while others succeeded: ten of those in a row would reopen the circuit breaker after
        every delivery.
        """
        self._interleaves = alternate_with_new
        while (
            alternate_with_new
            and self.probe_skipped
            and self.probe_skipped[-1] > self.probe_failed_through
        ):
            self.fresh.appendleft(self.probe_skipped.pop())  # the rejected run ends among these
        due_s = now_s if alternate_with_new else PRIORITY_DUE_S
        self.retries[:PRIORITIZED_MAX] = [
            message
            if message.not_before_s > now_s or message.own_failures >= POISON_FAILURES
            else replace(message, due_s=due_s)
            for message in self.retries[:PRIORITIZED_MAX]
        ]
        heapify(self.retries)

    @property
    def is_catching_up_after_outage(self) -> bool:
        """Whether the consumer has recovered, and the messages it missed go before newer ones."""
        if self.probe_skipped and not self._interleaves:
            return True
        return bool(self.retries) and self.retries[0].due_s <= PRIORITY_DUE_S

    def pop_oldest_retries(self, limit: int) -> list[PendingMessage]:
        """Pop up to `limit` failing messages near the start of the backlog, oldest first."""
        last = self.watermark + PARK_SPAN
        near = (message for message in self.retries if message.position <= last)
        oldest = nsmallest(limit, near, key=lambda message: message.position)
        removed = {message.position for message in oldest}
        self.retries = _heap_of(
            message for message in self.retries if message.position not in removed
        )
        return oldest

    def retry_states(self, retries_max: int | None = None) -> Iterator[PendingMessage]:
        """Yield up to `retries_max` queued retries, then dead letters and inherited retries."""
        order = self.dead_letter_order
        key_queued = () if order is None else order.queued_retry_states()
        retries = islice(self.retries, retries_max)
        return chain(retries, self.dead_letters, key_queued, self._inherited.values())

    def retry_states_to_save(
        self, dequeued_messages: Iterable[PendingMessage]
    ) -> tuple[PendingMessage, ...]:
        """Return the oldest failed messages, queued or dequeued, to pass to the next leader."""
        states = chain(dequeued_messages, self.retry_states(SAVED_RETRIES_SCAN_MAX))
        attempted = (message for message in states if message.attempts)
        return tuple(nsmallest(SAVED_RETRIES_MAX, attempted, key=lambda message: message.position))


def _heap_of(retries: Iterable[PendingMessage]) -> list[PendingMessage]:
    heap = list(retries)
    heapify(heap)
    return heap


def _is_due(heap: list[PendingMessage], now_s: float) -> bool:
    return bool(heap) and heap[0].due_s <= now_s
