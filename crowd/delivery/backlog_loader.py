"""Decides when a consumer's pending messages enter its scheduler's queue, and queues them.

Invariant: nothing is queued while an earlier message could still arrive after it. That message can be
in flight from the previous leader or pipeline, in a running replay (`crowd.delivery.replay_barrier`),
a dead letter that blocks its key, or pending for a former name (`crowd.delivery.replaced_consumers`).
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from crowd.delivery.message_reader import LONG_WORK_S, REPAIR_WAIT_S
from crowd.delivery.replaced_consumers import reason_to_delay_start
from crowd.delivery.replay_filter import SCAN_EVERY_S, SCAN_MESSAGES_MAX

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.delivery.dead_letter_loader import DeadLetterLoader
    from crowd.delivery.filter_scanner import FilterScanner
    from crowd.delivery.replay_barrier import SameKeyReplayBarrier
    from crowd.delivery.replay_filter import ReplayTextFilter
    from crowd.delivery.waiting_hooks import PipelineParts, PipelineWaits
    from crowd.model.message import Position

TAKEOVER_DELAY_S: Final = 1.5
"""How long a new leader, or a replacement pipeline, waits before it starts ordered delivery. The
previous leader's lease ends half a second after its last contact with a quorum; the rest covers
requests that it had just started.
"""

GATE_POLL_S: Final = 0.01
"""How soon a write that another consumer may still reject is examined again."""

COMMIT_POLL_S: Final = 0.02
"""How often the filter checks whether an earlier pipeline's results are applied. Until then,
excluded messages count towards the backlog.
"""

_EARLIER_ATTEMPTS: Final = "waiting for earlier attempts to finish"


class BacklogLoader:
    _log = Logger()

    def __init__(
        self, parts: PipelineParts, waiting: PipelineWaits, dead_letters: DeadLetterLoader,
        text_filter: ReplayTextFilter | None, barrier: SameKeyReplayBarrier | None,
    ) -> None:  # fmt: skip
        self._consumer, self._ledger, self._scheduler = (
            parts.consumer,
            parts.ledger,
            parts.scheduler,
        )
        self._clock, self._reader, self._reporter = parts.clock, parts.reader, parts.reporter
        self._waiting, self._dead_letters, self._text_filter = waiting, dead_letters, text_filter
        self.scanner: FilterScanner | None = None
        self.has_more = False
        """Whether the ledger may have more messages to load."""
        self.load_from_s = -math.inf
        self.had_long_poll = False
        """Whether the last poll left no time for an attempt."""
        self.awaits_replaced_consumer = False
        self._may_start = False  # once true, that consumer no longer matters
        self._earlier_results_index = 0
        self._barrier = barrier
        if barrier is not None:
            parts.scheduler.queue.replay_barrier = barrier.must_wait

    # --- Delays ---

    def wait_for_earlier_attempts(self, now_s: float, results_index: int = 0) -> None:
        """Wait for `TAKEOVER_DELAY_S`, and until the log is applied up to `results_index`."""
        self.has_more = True  # so that each result causes a run at once
        self._earlier_results_index = max(self._earlier_results_index, results_index)
        self._postpone_first_attempt(_EARLIER_ATTEMPTS, now_s)

    def extend_delay_if_needed(self, now_s: float) -> None:
        if self._ledger.applied_index < self._earlier_results_index:
            if self.scanner is not None:  # it would report a delivered message as filtered out
                self.scanner.postpone_scan(now_s + COMMIT_POLL_S)
            if now_s >= self.load_from_s:
                self._postpone_first_attempt(_EARLIER_ATTEMPTS, now_s)
        elif not self._may_start and now_s >= self.load_from_s:
            self._check_replaced_consumer(now_s)

    def _check_replaced_consumer(self, now_s: float) -> None:
        state = self._ledger.consumers[self._consumer]
        reason = reason_to_delay_start(state, self._ledger)
        if bool(reason) != self.awaits_replaced_consumer:
            log = self._log.warn if reason else self._log.info
            words = reason or "no longer waits for the consumer that it replaces"
            log("consumer {consumer}: {words}", consumer=state.settings.name, words=words)
        self.awaits_replaced_consumer, self._may_start = bool(reason), not reason
        if reason:
            self._postpone_first_attempt(reason, now_s)

    def _postpone_first_attempt(self, reason: str, now_s: float, *, briefly: bool = False) -> None:
        self.load_from_s = now_s + (LONG_WORK_S if briefly else TAKEOVER_DELAY_S)
        self._scheduler.suspend_until(self.load_from_s, reason, now_s)

    def next_poll_s(self) -> float | None:
        scheduler = self._scheduler
        dues = []
        if self.scanner is not None and (scan_s := self.scanner.next_run_s()) is not None:
            dues.append(scan_s)
        may_load = self.has_more and not scheduler.paused and scheduler.can_accept_more_work
        is_delayed = self.awaits_replaced_consumer or self._dead_letters.has_unread_keys
        if is_delayed or (may_load and scheduler.message_count_to_load()):
            dues.append(self.load_from_s)
        if self._barrier and (delay_s := self._barrier.poll_delay_s()) is not None:
            dues.append(self._clock.seconds() + delay_s)
        return min(dues) if dues else None

    # --- Loading ---

    def poll(self, now_s: float) -> bool:
        """Queue more messages and dead letters if they fit; return whether to poll again at once."""
        reader, letters, self.had_long_poll = self._reader, self._dead_letters, False
        had_long_key_read, reader.key_work = reader.has_read_keys_for_long, 0
        if self._barrier is not None:
            self._barrier.poll(now_s)
        if letters.has_unread_keys and now_s >= self.load_from_s:
            was_cut_short = letters.hold_messages_behind_dead_letters()
            if letters.has_unread_keys:
                reason = "the ordering keys of the consumer's dead letters have not been loaded yet"
                self._postpone_first_attempt(reason, now_s, briefly=was_cut_short)
        letters.poll(now_s)
        # Attempts get a run before more keys are read.
        is_deferred = had_long_key_read or reader.has_read_keys_for_long
        if not is_deferred:
            self._scan_and_queue_messages(now_s)
        self.had_long_poll |= reader.has_read_keys_for_long
        return is_deferred or self.had_long_poll

    def _scan_and_queue_messages(self, now_s: float) -> None:
        ledger, scheduler, queue = self._ledger, self._scheduler, self._scheduler.queue
        if self.scanner is not None:
            queue.forget_inherited_retry_states(self.scanner.drop_filtered_out_messages(now_s))
            self.had_long_poll = self.scanner.rest_s > 0
        if now_s < self.load_from_s or self._dead_letters.has_unread_keys or self.had_long_poll:
            return
        count = scheduler.message_count_to_load()
        if count > 0 and self._text_filter is not None:
            self._queue_messages_containing_text(self._text_filter, now_s)
        elif count > 0:
            pending = self._pending_positions(queue.cursor, count)
            self._queue_messages_in_scheduler(self._loadable(pending, now_s), now_s)
            self.has_more = bool(pending) and queue.cursor < ledger.last_position
        if not count and queue.cursor < ledger.last_position:
            self.has_more = True  # load them as soon as the scheduler has capacity

    def _pending_positions(self, after: Position, limit: int) -> list[Position]:
        if self.scanner is not None:
            return self.scanner.next_passing(after, limit)
        return self._ledger.pending_positions(self._consumer, after, limit)

    def _loadable(self, pending: Sequence[Position], now_s: float) -> Sequence[Position]:
        """Return the leading messages of `pending` that may be delivered to this consumer now.

        The list ends at the first message for which a client awaits another consumer's response: if
        that consumer rejects the request, no other may receive it.
        """
        count = self._waiting.count_loadable(pending, now_s)
        if count == len(pending):
            return pending
        self.load_from_s = now_s + GATE_POLL_S
        return pending[:count]

    def _queue_messages_containing_text(self, text_filter: ReplayTextFilter, now_s: float) -> None:
        """Queue the replayed messages that contain the search text, and mark the others as done."""
        if self._scheduler.paused:
            return
        cursor = self._scheduler.queue.cursor
        pending = self._pending_positions(cursor, SCAN_MESSAGES_MAX)
        scanned, unmatched = text_filter.search_bodies(self._loadable(pending, now_s))
        delay_s = REPAIR_WAIT_S if text_filter.hit_corrupt_entry else SCAN_EVERY_S
        self.load_from_s = now_s + delay_s
        self._queue_messages_in_scheduler(scanned, now_s, unmatched)
        self.has_more = bool(pending)

    def _queue_messages_in_scheduler(
        self, pending: Sequence[Position], now_s: float, filtered_out: Sequence[Position] = ()
    ) -> None:
        """Queue the `pending` messages for delivery, except those that are `filtered_out`.

        If ordering keys must be read from the messages, only a limited number is queued per call.
        """
        keys: list[bytes | None] = []
        if self._scheduler.settings.order.key_depends_on_content:
            keys, is_corrupt = self._reader.read_ordering_keys(pending)
            if is_corrupt:
                self.load_from_s = now_s + REPAIR_WAIT_S
            pending = pending[: len(keys)]
        self._scheduler.enqueue_messages(pending, keys, filtered_out, now_s)
        if filtered_out:
            self._reporter.schedule_proposal(now_s)
