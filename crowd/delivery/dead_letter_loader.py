"""Loads the dead letters that are to be redelivered to one consumer into its scheduler.

These are dead letters that an operator replays, and *parked* messages: ones that are still retried,
but were copied out of the Raft log to allow compaction. The loader also maintains the ordering keys
that dead letters block (``on_dead_letter = "block"``).

The ledger has only a dead letter's metadata. Its payload may be missing on this node: reading it
then requests it from a peer, and the dead letter is tried again when it arrives.
"""

from __future__ import annotations

import math
from itertools import islice
from typing import TYPE_CHECKING, Final

from crowd.delivery.message_reader import LONG_WORK_S, READ_BYTES_MAX, work_s_of
from crowd.delivery.scheduling.order import ALL
from crowd.delivery.scheduling.pending_queue import DEAD_LETTERS_MAX, READ_MAX
from crowd.delivery.scheduling.retry_state import dead_letter_number, dead_letter_pseudo_position

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.delivery.interfaces import RaftLeaderOperations
    from crowd.delivery.message_reader import MessageReader
    from crowd.delivery.scheduling.scheduler import DeliveryScheduler
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.clock import Clock
    from crowd.model.message import ConsumerId, Position

KEYS_PER_PASS: Final = 1_000
"""Dead letters whose ordering keys a new leader reads at a time. This limits the reactor's pause."""

SCAN_EVERY_S: Final = 0.1
"""Minimum interval between scans of the ledger's dead letters.

A scan takes about a millisecond per thousand that block a key, so the interval grows with their number.
"""

PAYLOAD_WAIT_S: Final = 1.5
"""How long to wait for a peer to send a dead letter's missing payload."""

RECHECK_MAX: Final = 4
"""Dead letters retried for each payload that arrives from a peer. Payloads mostly arrive singly and
in request order; the others are retried after `PAYLOAD_WAIT_S`.
"""


class DeadLetterLoader:
    def __init__(
        self, consumer: ConsumerId, scheduler: DeliveryScheduler, ledger: LedgerQueries,
        leadership: RaftLeaderOperations, reader: MessageReader, clock: Clock,
    ) -> None:  # fmt: skip
        self._consumer = consumer
        self._scheduler = scheduler
        self._ledger = ledger
        self._leadership = leadership
        self._reader = reader
        self._clock = clock
        settings = scheduler.settings
        self.has_unread_keys = settings.order.is_ordered and settings.dead_letters_block
        """Whether some existing dead letters have yet to be read, to block their ordering keys."""
        self._keys_read_through = 0  # a dead letter number
        self._keys_read: set[int] = set()  # higher numbers
        self.held_behind: dict[int, int] = {}
        """By number: the replayed dead letters that are not loaded, and the one that each waits for."""
        self._scan_s = -math.inf
        self.scan_due_s: float | None = None
        """When to repeat a scan of the ledger that was throttled or incomplete."""
        self.keys_due_s: float | None = None
        """When to continue reading the ordering keys of the dead letters queued for redelivery."""
        self.missing_payloads: dict[Position, None] = {}  # requested from peers, in order
        self._recheck_count = 0  # how many of them may have arrived
        self._awaited_number, self._awaited_until_s = 0, -math.inf

    def hold_messages_behind_dead_letters(self) -> bool:
        """Hold back later messages that have the same ordering key as an existing dead letter.

        Call it again while `has_unread_keys` is true: a payload is missing, or more remain.
        Returns whether it stopped early, only to let other work run.
        """
        if not self._scheduler.settings.dead_letters_block:  # reconfigured in the meantime
            self.has_unread_keys = False
            return False
        numbers = self._ledger.dead_letters.dead_letter_numbers_of(
            self._consumer, self._keys_read_through, KEYS_PER_PASS
        )
        read_bytes = 0
        for number in numbers:
            if number not in self._keys_read:
                if work_s_of(read_bytes) > LONG_WORK_S:
                    return True
                read_bytes += self._hold_messages_behind_dead_letter(number)
        is_complete = self._keys_read.issuperset(numbers)
        if is_complete and len(numbers) == KEYS_PER_PASS:
            self._keys_read_through, is_complete = numbers[-1], False
            self._keys_read.clear()
        self.has_unread_keys = not is_complete
        return False

    def _hold_messages_behind_dead_letter(self, letter_number: int) -> int:
        """Block the dead letter's key if its payload is available; return the bytes processed."""
        stored = self._leadership.letters.get_or_load_payload(letter_number)
        if stored is None:
            return 0
        position = self._ledger.dead_letters[letter_number].position
        key = self._reader.ordering_key(position, stored)
        self._scheduler.queue.block_ordering_key(position, key)
        self._keys_read.add(letter_number)
        return self._reader.bytes_processed_to_decode(position, stored)

    def poll(self, now_s: float) -> None:
        if self.has_unread_keys:
            return  # it is not known yet which dead letters must wait
        if now_s < self._scan_s:
            self.scan_due_s = self._scan_s
        else:
            self._sync_dead_letters_from_ledger(now_s)
        self._read_keys_of_queued_dead_letters(now_s)
        if self._recheck_count:
            self._retry_missing_payloads(now_s)

    def _sync_dead_letters_from_ledger(self, now_s: float) -> None:
        """Queue the dead letters to redeliver, and resume messages held behind removed ones."""
        ledger, scheduler, queue = self._ledger, self._scheduler, self._scheduler.queue
        held = self.held_behind = dict(self._find_held_letters())
        limit = DEAD_LETTERS_MAX + len(held)
        queued = ledger.dead_letters.dead_letters_to_redeliver(self._consumer, 0, limit)
        numbers = [each for each in queued if each not in held]
        is_complete = True
        if numbers or queue.loaded_dead_letters:
            is_complete = scheduler.set_dead_letters_to_redeliver(
                numbers, now_s, lambda number: ledger.dead_letters[number].position
            )
        if self.missing_payloads:
            wanted = set(map(dead_letter_pseudo_position, numbers))
            self.missing_payloads = {
                position: None for position in self.missing_payloads if position in wanted
            }
        may_block = scheduler.settings.dead_letters_block
        for position in sorted(queue.blocking) if queue.blocking else ():
            if not may_block or not ledger.dead_letters.has_undelivered(self._consumer, position):
                queue.unblock_ordering_key(position)
        if numbers or queue.blocking:
            self._scan_s = now_s + SCAN_EVERY_S * max(1, len(queue.blocking) / KEYS_PER_PASS)
        self.scan_due_s = None if is_complete else self._scan_s

    def _find_held_letters(self) -> Iterator[tuple[int, int]]:
        """Yield (replayed dead letter, the dead letter that it must wait for), by number.

        It waits for an earlier message of its key that has a higher number, and so failed after it.
        A lower number does not hold it, so that an operator can replay a later message alone.
        """
        queues, letters = self._scheduler.queue.key_queues, self._ledger.dead_letters
        if queues is None or not self._scheduler.settings.dead_letters_block:
            return
        for positions in queues.shared_heads():
            newest_dead = 0
            for position in positions:
                number = letters.find_dead_letter_number(self._consumer, position)
                if number is None:
                    continue
                if letters[number].state == "dead":
                    newest_dead = max(newest_dead, number)
                elif number < newest_dead and letters[number].target == self._consumer:
                    yield number, newest_dead

    def _read_keys_of_queued_dead_letters(self, now_s: float) -> None:
        """Read the ordering keys of queued dead letters in log order, until a payload is missing.

        A dead letter whose payload is still missing after `PAYLOAD_WAIT_S` proceeds without a key.
        """
        queue, self.keys_due_s = self._scheduler.queue, None
        read_bytes = 0
        for _ in range(READ_MAX):
            number = queue.dead_letter_awaiting_ordering_key
            if not number:
                return
            key: bytes | None = ALL
            if self._scheduler.settings.order.key_depends_on_content:
                stored = self._leadership.letters.get_or_load_payload(number)
                if stored is None and number != self._awaited_number:
                    self._awaited_number, self._awaited_until_s = number, now_s + PAYLOAD_WAIT_S
                if stored is None and now_s < self._awaited_until_s:
                    self.missing_payloads[dead_letter_pseudo_position(number)] = None
                    self.keys_due_s = self._awaited_until_s
                    return
                letter, key = self._ledger.dead_letters.get(number), None
                if letter is not None and stored is not None:
                    key = self._reader.ordering_key(letter.position, stored)
                    read_bytes += self._reader.bytes_processed_to_decode(letter.position, stored)
            queue.set_dead_letter_ordering_key(key)
            if read_bytes > READ_BYTES_MAX:
                break
        self.keys_due_s = now_s

    def on_payload_fetched(self) -> None:
        self._recheck_count += RECHECK_MAX

    def _retry_missing_payloads(self, now_s: float) -> None:
        if self.missing_payloads:
            positions = set(islice(self.missing_payloads, self._recheck_count))
            for position in positions:
                del self.missing_payloads[position]
            self._scheduler.queue.move_dead_letters_to_front(positions, now_s)
        self._recheck_count = 0

    def read_dead_letter_for_attempt(
        self, position: Position
    ) -> tuple[DeadLetterEntry, bytes] | None:
        """Return the metadata and payload of the dead letter that is scheduled as `position`.

        If it is no longer meant for this consumer, cancel its attempt and return None. If its
        payload must first be fetched from a peer, postpone the attempt and return None.
        """
        number = dead_letter_number(position)
        letter = self._ledger.dead_letters.get(number)
        if letter is None or letter.target != self._consumer:  # the last scan may be stale
            self.missing_payloads.pop(position, None)
            self._scheduler.cancel_attempt(position)
            return None
        stored = self._leadership.letters.get_or_load_payload(number)
        if stored is None:
            self.missing_payloads[position] = None
            self._scheduler.postpone(position, self._clock.seconds() + PAYLOAD_WAIT_S)
            return None
        self.missing_payloads.pop(position, None)
        return letter, stored
