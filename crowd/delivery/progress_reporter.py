"""Batches one consumer's deliveries, dead letters and retry state into Raft proposals.

Proposals can be lost in a leader change. The next leader then finds the same messages pending and
attempts them again (I4).
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final, Literal

from msgspec.structs import replace

from crowd.delivery.rejections import RejectedWriteProposer
from crowd.delivery.scheduling.outcome import ConsumerResponse, dead_letter_error_text
from crowd.delivery.scheduling.retry_state import (
    RetryState,
    SavedSchedulerState,
    dead_letter_number,
    dead_letter_position,
)
from crowd.model.command import (
    DEAD_LETTER_BATCH_MAX,
    CreateDeadLetters,
    DeadLetterPayload,
    SettleDeadLetters,
    SettleMessages,
    StoredRetryState,
    StoreRetryStates,
)
from crowd.model.message import ConsumerId

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.delivery.interfaces import Leadership
    from crowd.delivery.message_reader import MessageReader
    from crowd.delivery.scheduling.attempt_history import AttemptHistory
    from crowd.delivery.scheduling.retry_state import PendingDeadLetter
    from crowd.delivery.scheduling.scheduler import DeliveryScheduler
    from crowd.ledger.queries import LedgerQueries

SETTLE_EVERY_S: Final = 0.1
"""How long outcomes are batched: at most ten entries per second per consumer, and a leader crash
repeats at most a tenth of a second of deliveries.
"""

OVERFLOW_RETRY_S: Final = 1.0
"""How often a message that must not be repeated is offered to a full dead-letter queue again."""

SETTLE_AT: Final = 500
"""Outcomes that trigger an immediate proposal: one per 0.1 s at 5,000 deliveries per second."""

SETTLE_PROPOSED_MAX: Final = 8
"""Maximum uncommitted proposals per pipeline. While commits stall, outcomes accumulate instead."""

LETTERS_BYTES_MAX: Final = 512 << 10
"""Message bytes per `CreateDeadLetters`: half of a typical entry. A larger message goes alone."""

PARKED_MAX: Final = 16
"""Maximum messages parked at once to free the window. Each may require reading a log entry."""

SAVE_STATE_EVERY_S: Final = 1.0
"""Interval between proposals of retry state. A leader crash loses at most a second of failures."""


LETTERS_TIMEOUT_S: Final = 5.0
"""A `CreateDeadLetters` without effect after this long is proposed again: other dead letters may
have used up the capacity. Duplicates are harmless, and a commit takes milliseconds.
"""


class _DeadLetterProposal:
    """Size of a Raft proposal to create dead letters, counted against capacity until it is applied."""

    def __init__(self, payloads: Sequence[DeadLetterPayload], now_s: float) -> None:
        self.last_position = payloads[-1].position
        self.count = len(payloads)
        self.detail_bytes = sum(len(payload.detail.encode()) for payload in payloads)
        self.message_bytes = sum(len(payload.message) for payload in payloads)
        self.since_s = now_s


class ProgressReporter:
    def __init__(
        self,
        consumer: ConsumerId,
        scheduler: DeliveryScheduler,
        ledger: LedgerQueries,
        leadership: Leadership,
        reader: MessageReader,
        history: AttemptHistory,
    ) -> None:
        self._consumer = consumer
        self._scheduler = scheduler
        self._uncommitted = scheduler.uncommitted
        self._ledger = ledger
        self._leadership = leadership
        self._reader = reader
        self._history = history
        self._due_s: float | None = None
        self._is_urgent = False
        self._overflow_retry_s = float("-inf")
        self.rejections = RejectedWriteProposer(consumer, ledger, leadership)
        self._saved_revision = scheduler.revision
        self._save_s = float("-inf")
        self._proposals: list[_DeadLetterProposal] = []
        self.dead_bytes_max = 0

    def schedule_flush(self, now_s: float) -> None:
        if self._due_s is None or self._due_s > now_s + SETTLE_EVERY_S:
            self._due_s = now_s + SETTLE_EVERY_S

    def expedite(self, now_s: float) -> None:
        """Propose delivery outcomes early, for a waiting client: once earlier ones have committed.

        Under load this is group commit: one entry carries what ended during the previous commit.
        """
        self._is_urgent = True
        self.schedule_flush(now_s)

    @property
    def _should_skip_batching_delay(self) -> bool:
        is_idle = not self._uncommitted.proposals_in_flight
        return self._is_urgent and is_idle and not self.rejections.awaits_format_upgrade

    def due_s(self) -> float | None:
        """Return when to next propose outcomes or retry state to Raft, or None if nothing is due."""
        if self._should_skip_batching_delay:
            return float("-inf")
        due_s = self._due_s
        if self._scheduler.overflow.unrepeatable:
            due_s = self._overflow_retry_s if due_s is None else min(due_s, self._overflow_retry_s)
        if self._uncommitted.proposals_in_flight >= SETTLE_PROPOSED_MAX:
            due_s = None
        if self._proposals:
            again_s = self._proposals[0].since_s + LETTERS_TIMEOUT_S
            due_s = again_s if due_s is None else min(due_s, again_s)
        if self._scheduler.revision == self._saved_revision:
            return due_s
        return self._save_s if due_s is None else min(due_s, self._save_s)

    def flush_if_due(self, now_s: float, *, at_once: bool = False) -> None:
        """Propose outcomes and retry state when due, when a batch is full, or if `at_once`."""
        scheduler = self._scheduler
        scheduler.park_retries_blocking_compaction(now_s, PARKED_MAX)
        if self._proposals:
            self._recheck_dead_letter_proposals(now_s)
        if scheduler.overflow.unrepeatable and now_s >= self._overflow_retry_s:
            self._overflow_retry_s = now_s + OVERFLOW_RETRY_S
            scheduler.overflow.retry_dead_lettering()
        if self._uncommitted.dead:
            self.schedule_flush(now_s)
        if self._due_s is not None:
            due = at_once or self._due_s <= now_s or self._should_skip_batching_delay
            if due or len(self._uncommitted.delivered) + len(self._uncommitted.dead) >= SETTLE_AT:
                self._due_s = None if self._propose_outcomes(now_s) else now_s + SETTLE_EVERY_S
        if scheduler.revision != self._saved_revision and (at_once or self._save_s <= now_s):
            self._propose_retry_state(now_s)

    def _propose_outcomes(self, now_s: float) -> bool:
        """Propose rejections, deliveries and dead letters to Raft; return whether all were proposed."""
        if self.rejections.awaits_format_upgrade:
            return False
        self._is_urgent = False
        if not self.rejections.propose_message_rejections():
            return False
        done = (
            self._propose_deliveries(),
            self._propose_dead_letters(now_s),
            self._propose_delivered_dead_letters(now_s),
        )
        self.rejections.propose_dead_letter_rejections(
            {dead.position for dead in self._uncommitted.dead}
        )
        return all(done)

    def _propose_deliveries(self) -> bool:
        """Propose to Raft that delivered messages are done; return whether all were proposed."""
        results = self._uncommitted
        while results.delivered and results.proposals_in_flight < SETTLE_PROPOSED_MAX:
            command = SettleMessages(self._consumer, results.delivered_ranges_to_propose())
            if not self._leadership.propose(command):
                return False
            results.on_deliveries_proposed()
        return not results.delivered

    def _propose_delivered_dead_letters(self, now_s: float) -> bool:
        """Propose the removal of redelivered dead letters; return whether all were proposed."""
        redelivered = self._uncommitted.redelivered[:DEAD_LETTER_BATCH_MAX]
        if not redelivered:
            return True
        if not self._leadership.propose(
            SettleDeadLetters(self._consumer, tuple(sorted(redelivered)))
        ):
            return False
        self._uncommitted.on_redeliveries_proposed(len(redelivered), now_s)
        return not self._uncommitted.redelivered

    # --- Dead letters ---

    def _propose_dead_letters(self, now_s: float) -> bool:
        """Propose turning failed messages into dead letters; return whether none is left.

        A message that does not fit in the dead-letter queue stays pending, and the others proceed.
        """
        results = self._uncommitted
        while results.dead and results.proposals_in_flight < SETTLE_PROPOSED_MAX:
            results.drop_stale_dead_letters(self._is_dead_letter_pending)
            if not results.dead:
                break
            payloads = self._next_dead_letter_batch(now_s)
            if payloads is None:
                self._scheduler.defer_dead_letter(results.dead.pop(0), now_s)
                continue
            if not payloads:
                return False
            ordered = tuple(sorted(payloads, key=lambda payload: payload.position))
            owner = self._original_consumer(results.dead[0])
            target = ConsumerId(0) if owner == self._consumer else self._consumer
            if not self._leadership.propose(CreateDeadLetters(owner, ordered, target)):
                return False
            if results.dead[0].position > 0:
                self._proposals.append(_DeadLetterProposal(ordered, now_s))
            results.on_dead_letters_proposed(len(payloads), now_s)
        return not results.dead

    def _is_dead_letter_pending(self, number: int) -> bool:
        letter = self._ledger.dead_letters.get(number)
        return letter is not None and letter.target == self._consumer

    def _original_consumer(self, dead: PendingDeadLetter) -> ConsumerId:
        """Return the message's original consumer: a dead letter may be replayed to another."""
        if dead.position > 0:
            return self._consumer
        return self._ledger.dead_letters[dead_letter_number(dead.position)].consumer

    def _recheck_dead_letter_proposals(self, now_s: float) -> None:
        """Forget the dead-letter proposals that took effect, and retry one that timed out."""
        is_unapplied = self._uncommitted.is_being_dead_lettered
        self._proposals = [each for each in self._proposals if is_unapplied(each.last_position)]
        if self._proposals and self._proposals[0].since_s + LETTERS_TIMEOUT_S <= now_s:
            is_settled = partial(self._ledger.is_settled, self._consumer)
            self._scheduler.retry_dead_letter_proposal(is_settled)
            self._proposals = [each for each in self._proposals if is_unapplied(each.last_position)]
            for proposal in self._proposals:
                proposal.since_s = now_s

    def _next_dead_letter_batch(self, now_s: float) -> list[DeadLetterPayload] | None:
        """Return the payloads for the next proposal that creates dead letters.

        Returns None if the first does not fit in the dead-letter queue, and an empty list if it is
        unreadable.
        """
        ledger, in_flight, overflow = self._ledger, self._proposals, self._scheduler.overflow
        total_bytes = ledger.dead_letters.stored_bytes(self._consumer)
        total_bytes += sum(each.message_bytes for each in in_flight)
        detail_bytes = sum(each.detail_bytes for each in in_flight)
        count = sum(each.count for each in in_flight)
        payloads: list[DeadLetterPayload] = []
        entry_bytes = 0
        for dead in map(self._attach_last_failure, self._uncommitted.dead[:DEAD_LETTER_BATCH_MAX]):
            is_letter = dead.position < 0
            if payloads and is_letter:
                break  # proposed alone: it may belong to another consumer
            stored = self._reader.read_payload(dead.position)
            if stored is None:
                break
            entry_bytes += len(stored) + len(dead.error_text.encode())
            if payloads and entry_bytes > LETTERS_BYTES_MAX:
                break
            payload = self._dead_letter_payload(dead, stored, now_s)
            count += 1
            detail_bytes += len(dead.error_text.encode())
            if not ledger.dead_letters.has_capacity(count, detail_bytes):
                overflow.reason = "the cluster's dead-letter queue is full"
                return payloads or None
            if is_letter:
                return [payload]  # its payload is already stored
            total_bytes += len(stored)
            if total_bytes > self.dead_bytes_max:
                overflow.reason = "the consumer's dead-letter queue is full"
                return payloads or None
            payloads.append(payload)
        return payloads

    def _attach_last_failure(self, dead: PendingDeadLetter) -> PendingDeadLetter:
        """Fill in the last error of a message being parked (moved out of the log), from the history."""
        is_parked = dead.reason == "window"
        result = self._history.last_failure(self._consumer, dead.position) if is_parked else None
        if result is None:
            return dead
        status = result.status if isinstance(result, ConsumerResponse) else 0
        return replace(dead, status=status, error_text=dead_letter_error_text(result))

    def _dead_letter_payload(
        self, dead: PendingDeadLetter, stored: bytes, now_s: float
    ) -> DeadLetterPayload:
        first_us = _to_log_time_us(dead.retry.first_s, now_s, self._leadership.log_time_us())
        last_us = _to_log_time_us(dead.last_s, now_s, self._leadership.log_time_us())
        state: Literal["dead", "parked"] = "parked" if dead.reason == "window" else "dead"
        position = dead.position
        if position < 0:
            position = self._ledger.dead_letters[dead_letter_number(position)].position
        return DeadLetterPayload(
            position, state, dead.reason, dead.status, dead.error_text, dead.retry.attempts,
            first_us, last_us, stored,
        )  # fmt: skip

    # --- Retry state for the next leader ---

    def _propose_retry_state(self, now_s: float) -> None:
        state, log_us = self._scheduler.export_state(now_s), max(0, self._leadership.log_time_us())
        retries = []
        for retry in state.retries:
            position, letter = retry.position, 0
            if position < 0:
                letter = dead_letter_number(position)
                known = self._ledger.dead_letters.get(letter)
                if known is None:
                    continue
                position = known.position
            retries.append(
                StoredRetryState(
                    position,
                    letter,
                    retry.attempts,
                    _to_log_time_us(retry.first_s, now_s, log_us),
                    _to_log_time_us(retry.due_s, now_s, log_us),
                    retry.uncounted,
                    round(retry.age_clock_start_s * 1e6),
                )
            )
        retries.sort(key=lambda retry: (retry.position, retry.letter))
        # The next leader determines for itself how long the breaker stays open.
        command = StoreRetryStates(
            self._consumer,
            int(state.breaker_open),
            0,
            round(state.age_clock_s * 1e6),
            tuple(retries),
        )
        if self._leadership.propose(command):
            self._saved_revision = self._scheduler.revision
        self._save_s = now_s + SAVE_STATE_EVERY_S


def _to_log_time_us(at_s: float, now_s: float, log_time_us: int) -> int:
    return max(0, log_time_us + round((at_s - now_s) * 1e6))


def restore_retry_state(
    command: StoreRetryStates | None, now_s: float, log_time_us: int
) -> SavedSchedulerState | None:
    """Convert a previous leader's retry state to this node's clock.

    `now_s` and `log_time_us` must denote the same instant.
    """
    if command is None:
        return None

    def at_s(time_us: int) -> float:
        return now_s + (time_us - log_time_us) / 1e6

    retries = tuple(
        RetryState(
            at_s(retry.due_us),
            dead_letter_position(retry.letter) if retry.letter else retry.position,
            retry.attempts,
            retry.uncounted_attempts,
            at_s(retry.first_us),
            retry.aged_us / 1e6,
        )
        for retry in command.retry_states
    )
    return SavedSchedulerState(command.aged_us / 1e6, retries, command.opened > 0)
