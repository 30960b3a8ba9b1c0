"""Expiry of dead letters: the leader proposes to purge those past their maximum age.

It keeps those that its own file would keep, until the operator has decided whether that file applies.

It also evicts unconfirmed messages beyond their limits, which leave half of the space to real dead
letters, and as many more as new copies need: otherwise a healthy consumer would stop. Eviction
begins with the most common location, which is normally the page of success.

A message is *oversized* if it needs more than half of the queue. Space that was freed for it here
would go to smaller copies first, so `ProgressReporter` evicts for it as it stores it. An oversized
copy does not count toward the copies' half, or it would be evicted at once, after all the others.

A purge deletes in any state, so nothing is evicted while a replay is in the log but not applied.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from crowd.ledger.dead_letter_records import RECORDS_BYTES_MAX, RECORDS_MAX
from crowd.model.command import DEAD_LETTER_BATCH_MAX, PurgeDeadLetters

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.delivery.interfaces import RaftLeaderOperations
    from crowd.delivery.scheduling.uncommitted_results import SpaceNeeded
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import ConsumerId

EXPIRE_EVERY_S: Final = 60.0
"""Interval for checking dead letters for expiry, while any exist. Their maximum age is in days."""

EXPIRE_MAX: Final = 100
"""Dead letters expired at once, which takes a millisecond. The rest follow a second later."""

EVICT_EVERY_S: Final = 1.0
"""Interval for checking the limits of unconfirmed messages, while any exist."""

UNCONFIRMED_MAX: Final = RECORDS_MAX // 2
"""Maximum unconfirmed messages in a cluster, divided evenly among the consumers that have any."""

UNCONFIRMED_RECORD_BYTES_MAX: Final = RECORDS_BYTES_MAX // 2
"""Maximum size of their records, divided likewise. Long error texts reach this limit first."""


class DeadLetterExpiry:
    _log = Logger()

    def __init__(
        self, ledger: LedgerQueries, leadership: RaftLeaderOperations,
        waiting_copies: Callable[[ConsumerId], list[SpaceNeeded]],
    ) -> None:  # fmt: skip
        self._ledger = ledger
        self._leadership = leadership
        self._waiting_copies = waiting_copies
        self._expire_s = self._evict_s = -math.inf
        self._evicting: set[ConsumerId] = set()  # those whose first eviction was logged

    @property
    def due_s(self) -> float:
        """When to call `purge_expired` next."""
        letters = self._ledger.dead_letters
        return self._evict_s if letters and letters.consumers_with_unconfirmed() else self._expire_s

    def purge_expired(self, now_s: float) -> None:
        # Set first, so that an error does not end every run.
        self._expire_s, self._evict_s = now_s + EXPIRE_EVERY_S, now_s + EVICT_EVERY_S
        numbers = self._ledger.expired_dead_letters(
            self._leadership.current_log_timestamp_us(),
            EXPIRE_MAX,
            self._leadership.undecided_tables(),
        )
        if numbers and self._leadership.try_propose(PurgeDeadLetters("age", tuple(numbers))):
            self._log.info(
                "purging {count} expired dead letters ({first} to {last})",
                first=numbers[0],
                last=numbers[-1],
                count=len(numbers),
            )
        if len(numbers) == EXPIRE_MAX:
            self._expire_s = now_s + 1.0
        consumers = self._ledger.dead_letters.consumers_with_unconfirmed()
        if consumers and not self._leadership.has_unapplied_replay():
            for consumer in consumers:
                self._evict_unconfirmed(consumer, len(consumers))
        self._evicting.intersection_update(consumers)

    def _missing_space(self, consumer: ConsumerId, max_bytes: int) -> tuple[int, int]:
        """Return the number and the size of the old copies that waiting copies must replace.

        That is at most half of them, unless one copy needs more, so that a rare location survives
        a burst. A copy that is too large even alone replaces nothing, and an oversized one no bytes.
        """
        letters = self._ledger.dead_letters
        index, free_bytes = letters.redirects(consumer), max_bytes - letters.stored_bytes(consumer)
        usable_bytes = free_bytes + index.unconfirmed_bytes
        needs = [n for n in self._waiting_copies(consumer) if n.message_bytes <= usable_bytes]
        if not needs:
            return 0, 0
        count = 0
        if not letters.has_capacity(len(needs), sum(need.detail_bytes for need in needs)):
            count = min(len(needs), index.unconfirmed_count // 2)
        usable_bytes = min(usable_bytes, max_bytes // 2)
        sizes = [need.message_bytes for need in needs if need.message_bytes <= usable_bytes]
        if not sizes:
            return count, 0
        return count, max(sizes[0], min(sum(sizes), usable_bytes // 2)) - free_bytes

    def _evict_unconfirmed(self, consumer: ConsumerId, consumer_count: int) -> None:
        letters, known = self._ledger.dead_letters, self._ledger.consumers.get(consumer)
        index = letters.redirects(consumer)
        excess_count = index.unconfirmed_count - UNCONFIRMED_MAX // consumer_count
        record_bytes_max = UNCONFIRMED_RECORD_BYTES_MAX // consumer_count
        excess_record_bytes = index.unconfirmed_record_bytes - record_bytes_max
        excess_bytes = 0  # a removed consumer gets no more, so only its records are limited
        exempt_number = 0
        if known is not None:
            max_bytes = known.settings.dead_letter.max_bytes
            missing_count, missing_bytes = self._missing_space(consumer, max_bytes)
            excess_count = max(excess_count, missing_count)
            excess_bytes = letters.excess_copy_bytes(consumer, max_bytes)
            if (oversized := letters.oversized_copy(consumer, max_bytes)) is not None:
                exempt_number = oversized.number if missing_bytes <= 0 else 0
            excess_bytes = max(excess_bytes, missing_bytes)
        if max(excess_count, excess_bytes, excess_record_bytes) <= 0:
            return
        numbers: list[int] = []
        for number in letters.unconfirmed_to_evict(consumer, DEAD_LETTER_BATCH_MAX):
            if number == exempt_number:
                continue
            numbers.append(number)
            letter = letters[number]
            excess_bytes -= letter.size
            excess_record_bytes -= letter.record_bytes
            if len(numbers) >= excess_count and max(excess_bytes, excess_record_bytes) <= 0:
                break
        command = PurgeDeadLetters("operator", tuple(sorted(numbers)))
        is_proposed = self._leadership.try_propose(command)
        if is_proposed and known is not None and consumer not in self._evicting:
            self._evicting.add(consumer)
            self._log.warn(
                "consumer {consumer} has too many unconfirmed deliveries, so the oldest copies of "
                "its most common redirect are deleted from now on; set `on_redirect.success`",
                consumer=known.settings.name,
            )
