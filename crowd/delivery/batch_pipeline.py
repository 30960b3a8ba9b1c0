"""Delivery pipeline for a consumer that receives batches.

Every request uses the batch format: a probe or a redelivered dead letter is a batch of one.
"""

from __future__ import annotations

from functools import cached_property, partial
from itertools import islice
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import fail, maybeDeferred

from crowd.delivery.formats.cloudevents_parser import estimate_event_work
from crowd.delivery.message_reader import READ_BYTES_MAX, REPAIR_WAIT_S, WORK_PER_READ_BYTE
from crowd.delivery.pipeline import DeliveryPipeline
from crowd.delivery.restricted_letters import UndeliverableError
from crowd.delivery.scheduling.batch_scheduler import BatchScheduler
from crowd.delivery.scheduling.outcome import Outcome
from crowd.http.client.request import DeliveryMetadata
from crowd.model.errors import MalformedMessageError
from crowd.model.work_budget import WORK_MAX

if TYPE_CHECKING:
    from collections.abc import Sequence

    from twisted.internet.defer import Deferred

    from crowd.delivery.formats.batch import BatchItems
    from crowd.delivery.interfaces import MessageSender
    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.delivery.scheduling.retry_state import ScheduledAttempt
    from crowd.model.message import Message, Position

READ_MESSAGES_MAX: Final = 64
"""Messages read into a batch at a time: about 0.5 ms, during which other pipelines wait."""

STORED_SIZE_DIVISOR: Final = 4
"""A message counts as the larger of its body and a quarter of its stored size. A batch therefore
uses at most four times its byte limit in memory, however large the headers are.
"""


class BatchPipeline(DeliveryPipeline):
    scheduler: BatchScheduler
    _scheduler_type = BatchScheduler

    @cached_property
    def _batched_messages(self) -> dict[Position, Message]:
        return {}

    def try_start_attempts(self, now_s: float, count_max: int = 1) -> bool:
        """Start a due request or fill the pending batch; return whether any work was done."""
        sender, scheduler = self.senders.current, self.scheduler
        if sender is None or self.is_superseded or not self._deps.memory.has_capacity_for(self):
            return False
        if scheduler.breaker.is_open:
            return super().try_start_attempts(now_s, count_max)
        letter = scheduler.next_dead_letter_attempt(now_s)
        if letter is not None:
            if loaded := self._load_attempt(letter, now_s):
                self._send_group([loaded], sender)
            return True
        if not scheduler.is_full:
            if self._try_add_due_messages_to_batch(now_s):
                return True
            loader = self.loader
            if (
                loader.has_more
                and loader.load_from_s <= now_s
                and scheduler.message_count_to_load()
            ):
                return False  # the next ledger poll adds messages or shows that there are no more
        return self._send_batch_if_due(sender, now_s)

    def _try_add_due_messages_to_batch(self, now_s: float) -> bool:
        """Read due messages into the batch being filled; return whether any were due."""
        scheduler, messages = self.scheduler, self._batched_messages
        if messages and not scheduler.batched_count:
            messages.clear()  # the scheduler returned them to its queue
        read_bytes, found_any = 0, False
        limits, views = self.settings.batch, self._reader.views
        assert limits is not None
        parses_events = self.settings.format != "request" or limits.format == "cloudevents"
        for retry in islice(scheduler.pop_due_messages_for_batch(now_s), READ_MESSAGES_MAX):
            found_any = True
            position = retry.position
            if self._no_longer_needs_delivery(position, is_retry=retry.attempts > 0):
                scheduler.mark_in_flight_without_batch(retry, now_s)
                scheduler.cancel_attempt(position)
                continue
            stored = self._reader.read_encoded_unless_corrupt(position)
            if stored is None:
                scheduler.mark_in_flight_without_batch(retry, now_s)
                scheduler.postpone(position, now_s + REPAIR_WAIT_S)
                continue
            try:
                message = self._decode_for_sending(position, stored)
            except (MalformedMessageError, UndeliverableError) as error:
                self.stats.counts.attempts += 1
                scheduler.mark_in_flight_without_batch(retry, now_s)
                self._fail_as_undeliverable(position, error)
                break  # finding that out may have taken a whole time slice
            read_bytes += self._reader.bytes_processed_to_decode(position, stored)
            size_bytes = max(len(message.body), len(stored) // STORED_SIZE_DIVISOR)
            if parses_events or views is not None:
                # The sender encodes a batch in one go, and may read each event and key for that.
                # So a message also takes the share of the batch that it takes of a work budget.
                work = estimate_event_work(message) if parses_events else 0
                read_bytes += work // WORK_PER_READ_BYTE
                work += self._reader.work_of(position)
                size_bytes = max(size_bytes, limits.bytes * work // WORK_MAX)
            messages[position] = message
            scheduler.add_to_batch(retry, size_bytes, now_s)
            if read_bytes >= READ_BYTES_MAX:
                break
        return found_any

    def _send_batch_if_due(self, sender: MessageSender, now_s: float) -> bool:
        select_settled = partial(self._deps.ledger.select_settled, self.consumer)
        batch = self.scheduler.next_batch(now_s, select_settled)
        if batch:
            self._send_batch(batch, sender)
        return batch is not None

    def _send_batch(self, batch: Sequence[ScheduledAttempt], sender: MessageSender) -> None:
        self.stats.counts.attempts += len(batch)
        ids, messages = self._deps.ledger.ids, self._batched_messages
        repeatable = self.scheduler.settings.idempotent
        positions, items = [attempt.position for attempt in batch], []
        for position, attempt in zip(positions, batch, strict=True):
            message_id, message = ids.id_for_position(position), messages.pop(position)
            metadata = DeliveryMetadata(
                message_id, position, attempt.number, self.is_replay, False, repeatable,
                trace=self._tracer.trace_for(position, message), definition=self._definition_mark,
            )  # fmt: skip
            items.append((message, metadata))
        self.waiting.before_send_batch(items)
        size = sum(len(message.body) for message, _ in items)
        received_us = [message.received_us for message, _ in items]
        self._deps.memory.reserve(self, size)
        try:
            deferred = sender.attempt_batch(items)
        except Exception:  # noqa: BLE001  handled like a failed Deferred
            deferred = fail()
        started_s = self._deps.clock.seconds()
        # With one result for all, the batch is bisected until an unencodable message is alone.
        deferred.addErrback(
            lambda failure: [self._errors.failure_to_result(failure)] * len(positions)
        )
        deferred.addCallback(self._on_batch_results, positions, size, started_s, received_us)
        deferred.addErrback(self._on_handler_error)

    def _attempt_each(
        self, sender: MessageSender, items: BatchItems
    ) -> list[Deferred[AttemptResult]]:
        batches = [maybeDeferred(sender.attempt_batch, [item]) for item in items]
        return [each.addCallback(lambda results: results[0]) for each in batches]

    def _on_batch_results(
        self, results: Sequence[AttemptResult], positions: Sequence[Position], size_bytes: int,
        started_s: float, received_us: Sequence[int],
    ) -> None:  # fmt: skip
        self._deps.memory.release(self, size_bytes)
        if self._closed:
            return  # the next leader or pipeline repeats the attempt
        deps, scheduler, stats = self._deps, self.scheduler, self.stats
        now_s = deps.clock.seconds()
        dead_before = len(scheduler.uncommitted.dead)
        outcomes = scheduler.complete_batch(positions[0], results, now_s, deps.rng.random())
        dead = scheduler.uncommitted.dead[dead_before:]
        for position, result, outcome in zip(positions, results, outcomes, strict=True):
            stats.record_attempt(position, result, outcome, now_s)
        stats.attempt_times.observe(now_s - started_s)
        pairs = zip(outcomes, received_us, strict=True)
        delivered_us = [us for outcome, us in pairs if outcome is Outcome.DELIVERED]
        if delivered_us and not self.is_replay:
            stats.record_ages_at_delivery(delivered_us, now_s)
        stats.count_batch(results, outcomes, len(dead))
        if dead or delivered_us:
            self._reporter.schedule_proposal(now_s)
        if not scheduler.settings.idempotent:
            self._reporter.propose_soon(now_s)
        self.waiting.on_batch_results(positions, results, outcomes, dead, now_s)
        self._request_poll()
