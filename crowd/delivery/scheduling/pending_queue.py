"""Queue of one consumer's undelivered messages.

Selects the next message among new messages, due retries and dead letters, in order per ordering
key. Messages are identified by *position*, their sequence number. The `watermark` is the position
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

from crowd.delivery.scheduling.order import ALL, OrderingKeyQueues, RedeliveryOrderingQueues
from crowd.delivery.scheduling.retry_state import (
    RetryState,
    dead_letter_number,
    dead_letter_position,
)
from crowd.model.command import RETRY_STATES_MAX
from crowd.model.message import Position, SkippedOrErasedMessages

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence

    from crowd.delivery.scheduling.backoff import RetryAgeClock
    from crowd.delivery.scheduling.circuit_breaker import CircuitBreaker
    from crowd.delivery.scheduling.order import OrderingRule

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
        order: OrderingRule,
        watermark: Position,
        age_clock: RetryAgeClock,
        inherited: Iterable[RetryState],
    ) -> None:
        self._age_clock = age_clock
        self.cursor = watermark
        self.watermark = watermark
        self.key_queues = OrderingKeyQueues() if order.is_ordered else None
        self.fresh: deque[Position] = deque()
        """Messages that have never been attempted."""
        self.probe_skipped: deque[Position] = deque()
        """Unattempted messages that breaker probes passed over. All precede those in `fresh`."""
        self.probe_failed_through = watermark
        """The highest position that failed as a probe."""
        self.retries: list[RetryState] = []  # a heap
        self.dead_letters: list[RetryState] = []  # a heap
        self.loaded_dead_letters: set[int] = set()
        self.dead_letter_order = RedeliveryOrderingQueues() if order.is_ordered else None
        self.blocking: set[Position] = set()
        """Dead-lettered messages that block their keys, anywhere in a key queue."""
        self.replay_blocking_key: Callable[[bytes], object] | None = None
        """Returns a true value for an ordering key whose messages must wait for a replay."""
        self.replay_blocked: dict[Position, RetryState] = {}  # least recently examined first
        # Load in full portions: a single free slot is not worth a query.
        self._load_size = READ_MAX if order.key_depends_on_content else FRESH_MAX
        self._inherited = {retry.position: retry for retry in inherited}  # not loaded yet
        self._beyond = watermark  # the next pending position, if it was found past the window
        self._last_was_new = False
        self._interleaves = False  # whether `probe_skipped` alternates with new messages
        self._since_letter = 0
        self._since_poison = 0
        self.skipped = SkippedOrErasedMessages()
        """Positions that an operator skipped. They are dropped if they return to the queue."""

    # --- Loading ---

    def message_count_to_load(self, limit: int = 0, needed_through: int = 0) -> int:
        """Return how many more messages to load from the ledger, at most `limit` unless that is 0.

        While new messages are queued, none are loaded. Up to position `needed_through`, neither
        that rule nor `limit` applies.
        """
        if needed_through > self.cursor:
            limit = 0
        elif self.fresh:
            return 0
        if self.exceeded_limit_text:
            return 0
        return min(limit or self._load_size, self._load_size, self.watermark + WINDOW - self.cursor)

    @property
    def exceeded_limit_text(self) -> str:
        """A description of the limit that prevents loading more messages, or ""."""
        if len(self.retries) >= WAITING_MAX:
            return f"{WAITING_MAX:,} messages are awaiting a retry"
        if self.key_queues is not None and len(self.key_queues) + self._load_size > KEY_QUEUED_MAX:
            return f"{KEY_QUEUED_MAX:,} messages are waiting for earlier messages with the same ordering key"
        # The window may have positions left after the cursor, but no pending ones.
        if max(self.cursor + 1, self._beyond) > self.watermark + WINDOW:
            return f"delivery is {WINDOW:,} messages ahead of the oldest pending message"
        return ""

    @property
    def retries_block_compaction(self) -> bool:
        """Whether old, unordered messages that keep failing prevent compaction of the Raft log."""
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
    def queued_behind_key_count(self) -> int:
        return 0 if self.key_queues is None else self.key_queues.queued_count

    @property
    def is_head_of_line_blocked(self) -> bool:
        """Whether all unattempted messages wait for earlier ones with the same ordering key."""
        return self.queued_behind_key_count > 0 and not (
            self.has_unattempted_messages or self.replay_blocked
        )

    def load_positions(
        self, positions: Iterable[Position], ordering_keys: Sequence[bytes | None] = (),
        filtered_out: Collection[Position] = (),
    ) -> None:  # fmt: skip
        """Queue the next undelivered messages, in ascending order, until `WINDOW` is reached.

        `ordering_keys` is empty unless the keys depend on content. Messages in `filtered_out` count
        as loaded, but are not queued.
        """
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
            if self.key_queues is None or self.key_queues.enqueue(
                position, ordering_keys[number] if ordering_keys else ALL
            ):
                self._enqueue(position)

    def _enqueue(self, position: Position) -> None:
        """Queue a message as new, or as a retry if the previous leader had already attempted it."""
        inherited = self._inherited.pop(position, None) if self._inherited else None
        if inherited is not None:
            heappush(self.retries, inherited)
        else:
            self.fresh.append(position)

    def drop_previous_leader_retries(self, positions: Iterable[Position]) -> None:
        """Drop the previous leader's retry states of messages that will never be loaded."""
        for position in positions if self._inherited else ():
            self._inherited.pop(position, None)

    def release_ordering_keys(self, positions: Iterable[Position]) -> None:
        """Remove messages or dead letters from their key queues, and queue their successors."""
        if self.key_queues is not None:
            for position in positions:
                if position < 0:
                    self._release_dead_letter_key(position)
                    continue
                head = self.key_queues.remove_head(position)
                if head is not None and head not in self.blocking:
                    self._enqueue(head)

    def _release_dead_letter_key(self, position: Position) -> None:
        assert self.dead_letter_order is not None
        while (retry := self.dead_letter_order.release_key(position)) is not None:
            position = retry.position
            if dead_letter_number(position) in self.loaded_dead_letters:
                heappush(self.dead_letters, retry)
                return

    def block_ordering_key(self, position: Position, key: bytes | None) -> None:
        """Make the dead-lettered message at `position` block later messages with the same `key`.

        Call it before any message is loaded, so that it is first in its key's queue.
        """
        assert self.key_queues is not None
        if key is not None:
            self.key_queues.enqueue(position, key)
            self.blocking.add(position)

    def unblock_ordering_key(self, position: Position) -> None:
        self.blocking.discard(position)
        self.release_ordering_keys((position,))

    def is_blocked_by_replay(self, position: Position) -> bool:
        key, blocking_replay = self.key_of(position), self.replay_blocking_key
        return key is not None and blocking_replay is not None and bool(blocking_replay(key))

    def requeue_messages_blocked_by_replay(self) -> None:
        """Requeue messages whose ordering key a replay has finished; checks `UNBLOCK_MAX`."""
        for position in list(islice(self.replay_blocked, UNBLOCK_MAX)):
            retry = self.replay_blocked.pop(position)
            if position not in self.skipped and self.is_blocked_by_replay(position):
                self.replay_blocked[position] = retry
            else:
                self.schedule_retry(retry)

    def drop_skipped_messages(self, skipped: SkippedOrErasedMessages) -> None:
        """Drop the messages, but not the dead letters, that an operator skipped. Takes a few ms."""
        self.skipped = skipped
        if self.key_queues is not None:
            self.key_queues.drop_skipped_messages(skipped, self.blocking)
        queued = (*self.probe_skipped, *self.fresh, *(retry.position for retry in self.retries))
        removed = [position for position in queued if position in skipped]
        self.fresh = deque(each for each in self.fresh if each not in skipped)
        self.probe_skipped = deque(each for each in self.probe_skipped if each not in skipped)
        self.retries = _heap_of(retry for retry in self.retries if retry.position not in skipped)
        self._inherited = {p: retry for p, retry in self._inherited.items() if p not in skipped}
        self.release_ordering_keys(removed)

    def sync_dead_letters(
        self, numbers: Iterable[int], now_s: float, in_flight: Container[Position],
        original_position_of: Callable[[int], Position],
    ) -> bool:  # fmt: skip
        """Add and remove queued dead letters to match `numbers`, all that are to be redelivered.

        Those whose position is `in_flight` keep their ordering key until the attempt ends. Returns
        whether all were added. If not, call again soon: no new one is attempted until then.
        """
        wanted = set(islice(numbers, DEAD_LETTERS_MAX))
        removed = self.loaded_dead_letters - wanted
        if removed:
            self.loaded_dead_letters &= wanted
            self.dead_letters = _heap_of(
                retry for retry in self.dead_letters if dead_letter_number(retry.position) in wanted
            )
            if self.dead_letter_order is not None:
                self.dead_letter_order.drop_all_except(wanted)
            self.release_ordering_keys(
                position
                for position in map(dead_letter_position, removed)
                if position not in in_flight
            )
        new = sorted(wanted - self.loaded_dead_letters)
        if self.dead_letter_order is not None:
            self.dead_letter_order.is_complete = len(new) <= LETTER_LOOKUPS_MAX
            new = new[:LETTER_LOOKUPS_MAX]
        for number in new:
            position = dead_letter_position(number)
            if position in in_flight:
                continue  # removed and added again while in flight: load it later
            self.loaded_dead_letters.add(number)
            retry = self._inherited.pop(position, None)
            retry = retry or RetryState(now_s, position, 0, 0, now_s, 0.0)
            if self.dead_letter_order is None:
                heappush(self.dead_letters, retry)
            else:
                self.dead_letter_order.add(original_position_of(number), retry)
        return self.dead_letter_order is None or self.dead_letter_order.is_complete

    @property
    def next_dead_letter_needing_key(self) -> int:
        """The number of the next dead letter whose payload must be read for its key, or 0."""
        order = self.dead_letter_order
        position = None if order is None else order.next_position_needing_key
        return 0 if position is None else dead_letter_number(position)

    def set_next_dead_letter_key(self, key: bytes | None) -> None:
        """Give `next_dead_letter_needing_key` its ordering key, and queue it under that key."""
        assert self.dead_letter_order is not None
        if (first := self.dead_letter_order.enqueue_next(key)) is not None:
            heappush(self.dead_letters, first)

    # --- Selection ---

    def initial_retry_state(self, position: Position, now_s: float) -> RetryState:
        return RetryState(now_s, position, 0, 0, now_s, self._age_clock.elapsed_s(now_s))

    def pop_new_message_if_no_retries(self) -> Position | None:
        """Pop the next new message; None if there are retries or dead letters. A fast `pop_due`."""
        if not self.fresh or self.retries or self.probe_skipped or self.dead_letters:
            return None
        self._since_poison += 1
        self._since_letter += 1
        self._last_was_new = True
        return self.fresh.popleft()

    def pop_due(self, now_s: float) -> RetryState | None:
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
            return self.initial_retry_state(self.fresh.popleft(), now_s)
        if due:
            self._last_was_new = False
            return self._pop_oldest_due_message(now_s)
        return None

    def _pop_oldest_due_message(self, now_s: float) -> RetryState:
        """Pop the first due retry or the first of `probe_skipped`, whichever is older."""
        due = _is_due(self.retries, now_s)
        if not self.probe_skipped or (due and self.retries[0].position < self.probe_skipped[0]):
            return heappop(self.retries)
        return self.initial_retry_state(self.probe_skipped.popleft(), now_s)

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

    def pop_oldest_as_breaker_probe(self, now_s: float) -> RetryState | None:
        """Pop the message that tests an open circuit breaker first: normally the oldest.

        Messages that failed while others succeeded come last, followed by dead letters.
        """
        ready = [retry for retry in self.retries if retry.not_before_s <= now_s]
        oldest = min(
            ready, key=lambda t: (t.own_failures >= POISON_FAILURES, t.position), default=None
        )
        new = self.probe_skipped or self.fresh
        if new and (
            oldest is None or oldest.own_failures >= POISON_FAILURES or new[0] < oldest.position
        ):
            return self.initial_retry_state(new.popleft(), now_s)
        if oldest is not None:
            return self._remove_retry(oldest)
        if not self.dead_letters or self.dead_letters[0].not_before_s > now_s:
            return None
        return self._pop_dead_letter(now_s)

    def pop_alternative_breaker_probe(
        self, now_s: float, distance: int, first_probe: Position
    ) -> RetryState | None:
        """Pop another message to test an open circuit breaker, in case `first_probe` was at fault.

        It is the new message `distance` places into the queue, or else another retry.
        """
        if self.has_unattempted_messages:
            if len(self.probe_skipped) < PROBE_SKIPPED_MAX:
                self.probe_skipped += [
                    self.fresh.popleft() for _ in range(min(distance, len(self.fresh)) - 1)
                ]
            return self.initial_retry_state((self.fresh or self.probe_skipped).popleft(), now_s)
        others = (t for t in self.retries if t.position != first_probe and t.not_before_s <= now_s)
        other = min(others, default=None)
        return None if other is None else self._remove_retry(other)

    def _remove_retry(self, retry: RetryState) -> RetryState:
        self.retries = _heap_of(each for each in self.retries if each is not retry)
        return retry

    def remove_unattempted_message(self, position: Position) -> bool:
        """Remove a recently loaded, unattempted message; return whether it was found."""
        for queue in (self.fresh, self.probe_skipped):
            for back, found in enumerate(islice(reversed(queue), RECENT_MAX), 1):
                if found == position:
                    del queue[-back]
                    return True
        return False

    def probe_due_s(self, breaker: CircuitBreaker) -> float | None:
        """Return when a message may next test the open circuit breaker; None if there is none."""
        if self.has_unattempted_messages:
            return breaker.next_new_message_probe_s
        heaps = (self.retries, self.dead_letters)
        earliest_s = min((heap[0].not_before_s for heap in heaps if heap), default=None)
        return None if earliest_s is None else max(breaker.next_probe_s, earliest_s)

    def pop_due_messages(self, now_s: float, *, starts_batch: bool) -> Iterator[RetryState]:
        """Dequeue and yield due messages for a batch, one at a time, without dead letters.

        It switches between new messages and retries only if it `starts_batch` or runs out of one
        kind, so batches mix them as little as possible.
        """
        if starts_batch:
            self._since_letter += 1
            self._last_was_new = not self._last_was_new
            self._defer_poison_messages(now_s)
        clock_s = self._age_clock.elapsed_s(now_s)
        while True:
            due = _is_due(self.retries, now_s) or bool(self.probe_skipped)
            if (
                self.fresh
                and not self.is_catching_up_after_outage
                and not (due and self._last_was_new)
            ):
                yield RetryState(now_s, self.fresh.popleft(), 0, 0, now_s, clock_s)
            elif due:
                yield self._pop_oldest_due_message(now_s)
            else:
                return

    def pop_due_dead_letter(self, now_s: float) -> RetryState | None:
        """Pop a due dead letter, unless dead letters have used up their share of the requests."""
        if not _is_due(self.dead_letters, now_s):
            return None
        if self._since_letter < LETTER_EVERY and self.next_message_due_s() <= now_s:
            return None
        return self._pop_dead_letter(now_s)

    def _pop_dead_letter(self, now_s: float) -> RetryState:
        """Pop the first dead letter. Its age counts from its first attempt, not from loading."""
        self._since_letter = 0
        retry = heappop(self.dead_letters)
        clock_s = self._age_clock.elapsed_s(now_s)
        return retry if retry.attempts else replace(retry, first_s=now_s, age_clock_start_s=clock_s)

    def key_of(self, position: Position) -> bytes | None:
        """Return the ordering key of a message or dead letter, if no other is ahead of it."""
        queues = self.dead_letter_order if position < 0 else self.key_queues
        return None if queues is None else queues.key_of(position)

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

    def requeue_unsent_messages(self, retries: Sequence[RetryState]) -> None:
        """Put back messages that were popped but not sent, keeping their order."""
        self.release_ordering_keys(
            retry.position for retry in retries if retry.position in self.skipped
        )
        left = [retry for retry in retries if retry.position not in self.skipped]
        new = [retry.position for retry in left if not retry.attempts]
        is_old = bool(new and self.probe_skipped) and new[0] < self.probe_skipped[0]
        (self.probe_skipped if is_old else self.fresh).extendleft(reversed(new))
        for retry in left:
            if retry.attempts:
                heappush(self.retries, retry)

    def schedule_retry(self, retry: RetryState) -> None:
        """Queue a retry, unless the message was skipped or the dead letter no longer exists."""
        if retry.position > 0 and retry.position not in self.skipped:
            heappush(self.retries, retry)
        elif retry.position < 0 and dead_letter_number(retry.position) in self.loaded_dead_letters:
            heappush(self.dead_letters, retry)
        else:
            self.release_ordering_keys((retry.position,))

    def prioritize_dead_letters(self, positions: Container[Position], now_s: float) -> None:
        """Attempt these dead letters next, before their payloads are evicted from the cache."""
        first_s = min([now_s, *(retry.due_s for retry in self.dead_letters)]) - _PRIORITY_LEAD_S
        self.dead_letters = _heap_of(
            replace(retry, due_s=first_s, not_before_s=first_s)
            if retry.position in positions
            else retry
            for retry in self.dead_letters
        )

    def prioritize_retries(self, now_s: float, *, interleave: bool) -> None:
        """Put retries before all other messages, oldest first, after the consumer recovers.

        With `interleave`, they alternate with new messages instead. That is for a consumer whose
        last recovery made no progress.

        Exempt are retries under a Retry-After, those beyond `PRIORITIZED_MAX`, and messages that
        failed while others succeeded: ten of those in a row would reopen the circuit breaker after
        every delivery.
        """
        self._interleaves = interleave
        while (
            interleave and self.probe_skipped and self.probe_skipped[-1] > self.probe_failed_through
        ):
            self.fresh.appendleft(self.probe_skipped.pop())  # the rejected run ends among these
        due_s = now_s if interleave else PRIORITY_DUE_S
        self.retries[:PRIORITIZED_MAX] = [
            retry
            if retry.not_before_s > now_s or retry.own_failures >= POISON_FAILURES
            else replace(retry, due_s=due_s)
            for retry in self.retries[:PRIORITIZED_MAX]
        ]
        heapify(self.retries)

    @property
    def is_catching_up_after_outage(self) -> bool:
        """Whether messages that an outage delayed are being sent ahead of all new ones."""
        if self.probe_skipped and not self._interleaves:
            return True
        return bool(self.retries) and self.retries[0].due_s <= PRIORITY_DUE_S

    def pop_oldest_retries(self, limit: int) -> list[RetryState]:
        """Pop up to `limit` retries that are within `PARK_SPAN` of the oldest pending message."""
        last = self.watermark + PARK_SPAN
        near = (retry for retry in self.retries if retry.position <= last)
        oldest = nsmallest(limit, near, key=lambda retry: retry.position)
        removed = {retry.position for retry in oldest}
        self.retries = _heap_of(retry for retry in self.retries if retry.position not in removed)
        return oldest

    def retry_states(self, retries_max: int | None = None) -> Iterator[RetryState]:
        """Yield all retry states, but at most `retries_max` of the messages awaiting a retry."""
        order = self.dead_letter_order
        key_queued = () if order is None else order.queued_retry_states()
        retries = islice(self.retries, retries_max)
        return chain(retries, self.dead_letters, key_queued, self._inherited.values())

    def retry_states_to_save(self, unqueued: Iterable[RetryState]) -> tuple[RetryState, ...]:
        """Return the oldest retry states, from here and `unqueued`, to pass to the next leader."""
        states = chain(unqueued, self.retry_states(SAVED_RETRIES_SCAN_MAX))
        attempted = (retry for retry in states if retry.attempts)
        return tuple(nsmallest(SAVED_RETRIES_MAX, attempted, key=lambda retry: retry.position))


def _heap_of(retries: Iterable[RetryState]) -> list[RetryState]:
    heap = list(retries)
    heapify(heap)
    return heap


def _is_due(heap: list[RetryState], now_s: float) -> bool:
    return bool(heap) and heap[0].due_s <= now_s
