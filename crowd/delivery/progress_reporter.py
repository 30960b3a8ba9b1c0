"""Batches one consumer's delivery outcomes and retry state into Raft proposals.

Proposals can be lost in a leader change. The next leader then finds the same messages pending and
attempts them again, as delivery is at least once (I4).
"""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING, Final, Literal

from msgspec.structs import replace
from twisted.logger import Logger

from crowd.delivery.restricted_letters import keep_restriction
from crowd.delivery.scheduling.outcome import (
    ConsumerResponse,
    dead_letter_error_text,
    describe_result,
)
from crowd.delivery.scheduling.retry_state import (
    PendingMessage,
    SavedSchedulerState,
    dead_letter_number,
    dead_letter_pseudo_position,
    is_pseudo_position,
)
from crowd.delivery.scheduling.uncommitted_results import SpaceNeeded
from crowd.model.command import (
    DEAD_LETTER_BATCH_MAX,
    REJECT_BATCH_MAX,
    REJECT_SINCE,
    UNCONFIRMED_REASON,
    CreateDeadLetters,
    DeadLetterPayload,
    MarkMessagesDelivered,
    PurgeDeadLetters,
    RecordConsumerRejections,
    RemoveDeliveredDeadLetters,
    StoredRetryState,
    StoreRetryStates,
    UpgradeLogFormat,
)
from crowd.model.message import ConsumerId

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from crowd.delivery.interfaces import RaftLeaderOperations
    from crowd.delivery.message_reader import MessageReader
    from crowd.delivery.scheduling.attempt_history import AttemptHistory
    from crowd.delivery.scheduling.retry_state import MessageToDeadLetter
    from crowd.delivery.scheduling.scheduler import DeliveryScheduler
    from crowd.delivery.stats import DeadLetterSpikeDetector
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import Position

SETTLE_EVERY_S: Final = 0.1
"""How long outcomes are batched: at most ten entries per second per consumer, and a leader crash
repeats at most a tenth of a second of deliveries.
"""

OVERFLOW_RETRY_S: Final = 1.0
"""How often a full dead-letter queue is checked for space."""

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
    """An unapplied proposal to create dead letters, which counts against their capacity."""

    def __init__(self, payloads: Sequence[DeadLetterPayload], now_s: float) -> None:
        self.last_position = payloads[-1].position
        self.count = len(payloads)
        self.detail_bytes = sum(len(payload.detail.encode()) for payload in payloads)
        self.message_bytes = sum(len(payload.message) for payload in payloads)
        self.since_s = now_s


class ProgressReporter:
    _log = Logger()

    def __init__(
        self,
        consumer: ConsumerId,
        scheduler: DeliveryScheduler,
        ledger: LedgerQueries,
        leadership: RaftLeaderOperations,
        reader: MessageReader,
        history: AttemptHistory,
        burst: DeadLetterSpikeDetector,
    ) -> None:
        self._burst = burst
        self._consumer = consumer
        self._scheduler = scheduler
        self._uncommitted = scheduler.uncommitted
        self._ledger = ledger
        self._leadership = leadership
        self._reader = reader
        self._history = history
        self._due_s = math.inf
        self._is_urgent = False
        self._overflow_retry_s = -math.inf
        self._is_upgrading = False
        self._rejected: list[Position] = []  # writes whose clients got the rejection
        self._rejected_dead: list[Position] = []  # the same, but kept as dead letters
        self._saved_revision = scheduler.revision
        self._save_s = -math.inf
        self._proposals: list[_DeadLetterProposal] = []
        self._has_logged_eviction = False
        self.dead_bytes_max = 0

    def schedule_proposal(self, now_s: float) -> None:
        self._due_s = min(self._due_s, now_s + SETTLE_EVERY_S)

    def propose_soon(self, now_s: float) -> None:
        """Skip the batching delay: propose as soon as the earlier proposals have committed.

        Under load this is group commit: one entry has the outcomes from during the previous commit.
        """
        self._is_urgent = True
        self.schedule_proposal(now_s)

    @property
    def _is_due_now(self) -> bool:
        is_idle = not self._uncommitted.proposals_in_flight
        return self._is_urgent and is_idle and not self._awaits_log_format_upgrade

    @property
    def has_unproposed_deliveries(self) -> bool:
        """Whether a delivery, or a rejection that awaits a log format upgrade, is not proposed."""
        results = self._uncommitted
        return bool(results.delivered or results.redelivered) or self._awaits_log_format_upgrade

    def next_proposal_s(self) -> float | None:
        if self._is_due_now:
            return -math.inf
        due_s = self._due_s
        if self._scheduler.overflow.unrepeatable or self._scheduler.overflow.needs:
            due_s = min(due_s, self._overflow_retry_s)
        if self._uncommitted.proposals_in_flight >= SETTLE_PROPOSED_MAX:
            due_s = math.inf
        if self._proposals:
            due_s = min(due_s, self._proposals[0].since_s + LETTERS_TIMEOUT_S)
        if self._scheduler.revision != self._saved_revision:
            due_s = min(due_s, self._save_s)
        return None if due_s == math.inf else due_s

    def propose_if_due(self, now_s: float, *, force: bool = False) -> None:
        """Propose deliveries, dead letters and retry state to Raft if due, or if `force`."""
        scheduler = self._scheduler
        scheduler.dead_letter_inherited_failures()
        scheduler.move_old_retries_out_of_log(now_s, PARKED_MAX)
        if self._proposals:
            self._retry_stale_proposals(now_s)
        overflow = scheduler.overflow
        if (overflow.unrepeatable or overflow.needs) and now_s >= self._overflow_retry_s:
            self._overflow_retry_s = now_s + OVERFLOW_RETRY_S
            self._retry_messages_that_fit(now_s)
            overflow.requeue_as_dead_letters()
        if self._uncommitted.dead:
            self.schedule_proposal(now_s)
        if self._due_s < math.inf:
            due = force or self._due_s <= now_s or self._is_due_now
            if due or len(self._uncommitted.delivered) + len(self._uncommitted.dead) >= SETTLE_AT:
                is_complete = self._propose_results(now_s)
                self._due_s = math.inf if is_complete else now_s + SETTLE_EVERY_S
        if scheduler.revision != self._saved_revision and (force or self._save_s <= now_s):
            self._propose_retry_state(now_s)

    def _propose_results(self, now_s: float) -> bool:
        if self._awaits_log_format_upgrade:
            return False
        self._is_urgent = False
        # A rejection must precede the entry that settles its message, but follow its dead letter.
        if not self._try_propose_upstream_rejections(self._rejected, are_dead_letters=False):
            return False
        self._rejected = []
        done = (
            self._propose_deliveries(),
            self._propose_dead_letters(now_s),
            self._propose_removals(now_s),
        )
        unproposed = {dead.position for dead in self._uncommitted.dead}
        proposed = [each for each in self._rejected_dead if each not in unproposed]
        self._rejected_dead = [each for each in self._rejected_dead if each in unproposed]
        self._try_propose_upstream_rejections(proposed, are_dead_letters=True)
        return all(done)

    def _propose_deliveries(self) -> bool:
        results = self._uncommitted
        while results.delivered and results.proposals_in_flight < SETTLE_PROPOSED_MAX:
            command = MarkMessagesDelivered(self._consumer, results.delivered_ranges_to_propose())
            if not self._leadership.try_propose(command):
                return False
            results.on_delivered_ranges_proposed()
        return not results.delivered

    def _propose_removals(self, now_s: float) -> bool:
        """Propose deleting the redelivered dead letters; return whether all were proposed."""
        redelivered = self._uncommitted.redelivered[:DEAD_LETTER_BATCH_MAX]
        if not redelivered:
            return True
        command = RemoveDeliveredDeadLetters(self._consumer, tuple(sorted(redelivered)))
        if not self._leadership.try_propose(command):
            return False
        self._uncommitted.on_dead_letter_removals_proposed(len(redelivered), now_s)
        return not self._uncommitted.redelivered

    # --- Rejected writes ---

    def ensure_log_can_store_rejections(self) -> bool:
        """Return whether the Raft log can record that a consumer rejected a client's request.

        Proposes a format upgrade if needed, which is impossible while a member is disconnected or
        runs an older version.
        """
        if self._ledger.format >= REJECT_SINCE or self._is_upgrading:
            return True
        if not self._leadership.formats.describe_upgrade_blockers(REJECT_SINCE):
            self._is_upgrading = self._leadership.try_propose(UpgradeLogFormat(REJECT_SINCE))
        return self._is_upgrading

    def queue_upstream_rejection(self, position: Position, *, is_dead_letter: bool) -> None:
        """Queue for the Raft log that this consumer rejected a waiting client's request.

        `ensure_log_can_store_rejections` must have returned True.
        """
        (self._rejected_dead if is_dead_letter else self._rejected).append(position)

    @property
    def _awaits_log_format_upgrade(self) -> bool:
        """Whether the log format is too old to store the queued rejections of clients' requests.

        No delivery result is proposed meanwhile, because a message's rejection must be logged
        first.
        """
        return bool(self._rejected or self._rejected_dead) and self._ledger.format < REJECT_SINCE

    def _try_propose_upstream_rejections(
        self, positions: list[Position], *, are_dead_letters: bool
    ) -> bool:
        ordered = tuple(sorted(set(positions)))
        return all(
            self._leadership.try_propose(
                RecordConsumerRejections(
                    self._consumer, ordered[start : start + REJECT_BATCH_MAX], are_dead_letters
                )
            )
            for start in range(0, len(ordered), REJECT_BATCH_MAX)
        )

    # --- Dead letters ---

    def _propose_dead_letters(self, now_s: float) -> bool:
        """Propose turning failed messages into dead letters; return whether none is left.

        A message that does not fit in the dead-letter queue stays pending, and the others proceed.
        """
        results = self._uncommitted
        while results.dead and results.proposals_in_flight < SETTLE_PROPOSED_MAX:
            results.drop_stale_dead_letters(self._is_own_dead_letter)
            if not results.dead:
                break
            payloads = self._next_payloads(now_s)
            if payloads is None:
                self._scheduler.on_dead_letter_queue_full(results.dead.pop(0), now_s)
                continue
            if not payloads:
                return False
            ordered = tuple(sorted(payloads, key=lambda payload: payload.position))
            owner = self._consumer_before_replay(results.dead[0])
            target = ConsumerId(0) if owner == self._consumer else self._consumer
            if not self._leadership.try_propose(CreateDeadLetters(owner, ordered, target)):
                return False
            if not is_pseudo_position(results.dead[0].position):
                self._proposals.append(_DeadLetterProposal(ordered, now_s))
                self._count_in_burst(ordered, now_s)
            results.on_dead_letters_proposed(len(payloads), now_s)
        return not results.dead

    def _count_in_burst(self, payloads: Iterable[DeadLetterPayload], now_s: float) -> None:
        """Count new dead letters here, since a failed attempt creates none if the queue is full."""
        for each in payloads:
            if each.state == "dead" and each.reason != UNCONFIRMED_REASON:
                result = self._history.last_failure(self._consumer, each.position)
                cause = each.reason if result is None else describe_result(result)
                self._burst.record_dead_letters(1, now_s, cause)

    def _retry_messages_that_fit(self, now_s: float) -> None:
        """End the backoff of the messages for which the dead-letter queue has space again."""
        if self._proposals:
            return  # the ledger does not include them yet
        letters, limit_bytes = self._ledger.dead_letters, self.dead_bytes_max
        free_bytes = limit_bytes - letters.stored_bytes(self._consumer)
        scheduler = self._scheduler
        if fitting := scheduler.overflow.pop_fitting(free_bytes, limit_bytes, letters.has_capacity):
            scheduler.queue.advance_retries({each: max(now_s, s) for each, s in fitting.items()})

    def _is_own_dead_letter(self, letter_number: int) -> bool:
        letter = self._ledger.dead_letters.get(letter_number)
        return letter is not None and letter.target == self._consumer

    def _consumer_before_replay(self, dead: MessageToDeadLetter) -> ConsumerId:
        """Return the consumer that a failed message was first meant for, before any redelivery."""
        if not is_pseudo_position(dead.position):
            return self._consumer
        return self._ledger.dead_letters[dead_letter_number(dead.position)].consumer

    def _retry_stale_proposals(self, now_s: float) -> None:
        """Forget the dead-letter proposals that took effect, and retry one that timed out."""
        is_unapplied = self._uncommitted.is_being_dead_lettered
        self._proposals = [each for each in self._proposals if is_unapplied(each.last_position)]
        if self._proposals and self._proposals[0].since_s + LETTERS_TIMEOUT_S <= now_s:
            is_settled = partial(self._ledger.is_settled, self._consumer)
            self._scheduler.requeue_unstored_dead_letters(is_settled)
            self._proposals = [each for each in self._proposals if is_unapplied(each.last_position)]
            for proposal in self._proposals:
                proposal.since_s = now_s

    def _next_payloads(self, now_s: float) -> list[DeadLetterPayload] | None:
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
        entry_bytes, full_reason, advice = 0, "", "Replay or purge dead letters"
        for dead in map(self._attach_last_failure, self._uncommitted.dead[:DEAD_LETTER_BATCH_MAX]):
            is_letter = is_pseudo_position(dead.position)
            if payloads and is_letter:
                break  # proposed alone: it may belong to another consumer
            stored = self._reader.read_message_or_dead_letter(dead.position)
            if stored is None:
                break
            entry_bytes += len(stored) + len(dead.error_text.encode())
            if payloads and entry_bytes > LETTERS_BYTES_MAX:
                break
            payload = self._dead_letter_payload(dead, stored, now_s)
            count += 1
            detail_bytes += len(payload.detail.encode())
            if not ledger.dead_letters.has_capacity(count, detail_bytes):
                full_reason = "the cluster's dead-letter queue is full"
                advice += " of any consumer"
                break
            if is_letter:
                return [payload]  # its payload is already stored
            total_bytes += len(stored)
            if len(stored) > self.dead_bytes_max:
                full_reason = (
                    f"the message at position {dead.position} needs {len(stored):,} bytes, "
                    "which is more than the consumer's whole dead-letter queue"
                )
                advice = "Raise `dead_letter.max_bytes`"
                break
            if total_bytes > self.dead_bytes_max:
                if not payloads and self._evict_copies(payload, total_bytes - self.dead_bytes_max):
                    return [payload]
                full_reason = "the consumer's dead-letter queue is full"
                advice += ", or raise `dead_letter.max_bytes`"
                break
            payloads.append(payload)
        if payloads or not full_reason:
            return payloads
        need = SpaceNeeded(
            len(payload.message),
            len(payload.detail.encode()),
            dead.to_pending_message(now_s).due_s,
        )
        overflow.on_no_space(dead.position, need, full_reason, advice)
        return None

    def _evict_copies(self, payload: DeadLetterPayload, missing_bytes: int) -> bool:
        """Propose deleting unconfirmed copies to make space for `payload`; return whether it fits.

        Only for an oversized message (see `dead_letter_expiry`), or a dead letter whose half of the
        queue an oversized copy uses. Proposals apply in order, so the limit is never exceeded.
        """
        letters, consumer = self._ledger.dead_letters, self._consumer
        oversized = letters.oversized_copy(consumer, self.dead_bytes_max)
        may_evict = len(payload.message) > self.dead_bytes_max // 2 or (
            oversized is not None and payload.reason != UNCONFIRMED_REASON
        )
        is_enough = missing_bytes <= letters.redirects(consumer).unconfirmed_bytes
        if not (may_evict and is_enough) or payload.state == "parked":
            return False
        if self._leadership.has_unapplied_replay():
            return False
        candidates = letters.unconfirmed_to_evict(consumer, DEAD_LETTER_BATCH_MAX - 1)
        numbers: list[int] = []
        for number in dict.fromkeys([oversized.number, *candidates] if oversized else candidates):
            numbers.append(number)
            missing_bytes -= letters[number].size
            if missing_bytes <= 0:
                break
        if not self._leadership.try_propose(PurgeDeadLetters("operator", tuple(sorted(numbers)))):
            return False
        if not self._has_logged_eviction:
            self._has_logged_eviction = True
            self._log.warn(
                "consumer {consumer} has messages larger than half of `dead_letter.max_bytes`, so "
                "unconfirmed copies are deleted to make space from now on; raise that limit",
                consumer=self._ledger.consumers[consumer].settings.name,
            )
        return missing_bytes <= 0  # if one command was not enough, the next attempt continues

    def _attach_last_failure(self, dead: MessageToDeadLetter) -> MessageToDeadLetter:
        """Add the last attempt's error to a failing message that is copied out of the Raft log.

        Such a *parked* message is stored like a dead letter, but still retried. Others are
        unchanged.
        """
        is_parked = dead.reason == "window"
        result = self._history.last_failure(self._consumer, dead.position) if is_parked else None
        if result is None:
            return dead
        status = result.status if isinstance(result, ConsumerResponse) else 0
        return replace(dead, status=status, error_text=dead_letter_error_text(result))

    def _dead_letter_payload(
        self, dead: MessageToDeadLetter, stored: bytes, now_s: float
    ) -> DeadLetterPayload:
        first_us = _to_log_time_us(
            dead.message.first_s, now_s, self._leadership.current_log_timestamp_us()
        )
        last_us = _to_log_time_us(dead.last_s, now_s, self._leadership.current_log_timestamp_us())
        state: Literal["dead", "parked"] = "parked" if dead.reason == "window" else "dead"
        position, detail = dead.position, dead.error_text
        if is_pseudo_position(position):
            letter = self._ledger.dead_letters[dead_letter_number(position)]
            position, detail = letter.position, keep_restriction(letter, dead.reason, detail)
        return DeadLetterPayload(
            position, state, dead.reason, dead.status, detail, dead.message.attempts,
            first_us, last_us, stored,
        )  # fmt: skip

    # --- Retry state for the next leader ---

    def _propose_retry_state(self, now_s: float) -> None:
        state, log_us = (
            self._scheduler.export_state(now_s),
            max(0, self._leadership.current_log_timestamp_us()),
        )
        retries = []
        for retry in state.retries:
            position, number = retry.position, dead_letter_number(retry.position)
            if number:
                if (letter := self._ledger.dead_letters.get(number)) is None:
                    continue
                position = letter.position
            first_us = _to_log_time_us(retry.first_s, now_s, log_us)
            due_us = _to_log_time_us(retry.due_s, now_s, log_us)
            start_us = round(retry.stopwatch_start_s * 1e6)
            stored = StoredRetryState(
                position, number, retry.attempts, first_us, due_us, retry.uncounted, start_us
            )
            retries.append(stored)
        retries.sort(key=lambda retry: (retry.position, retry.letter))
        # The next leader determines for itself how long the breaker stays open.
        is_open, clock_us = int(state.breaker_open), round(state.stopwatch_s * 1e6)
        command = StoreRetryStates(self._consumer, is_open, 0, clock_us, tuple(retries))
        if self._leadership.try_propose(command):
            self._saved_revision = self._scheduler.revision
        self._save_s = now_s + SAVE_STATE_EVERY_S


def _to_log_time_us(at_s: float, now_s: float, now_log_time_us: int) -> int:
    return max(0, now_log_time_us + round((at_s - now_s) * 1e6))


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
        PendingMessage(
            at_s(retry.due_us),
            dead_letter_pseudo_position(retry.letter) if retry.letter else retry.position,
            retry.attempts,
            retry.uncounted_attempts,
            at_s(retry.first_us),
            retry.aged_us / 1e6,
        )
        for retry in command.retry_states
    )
    return SavedSchedulerState(command.aged_us / 1e6, retries, command.opened > 0)
