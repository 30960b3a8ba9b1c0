"""Audit that a backup or a stopped node can supply every pending message and dead letter.

The ledger lists them, but their bytes are in the log and the dead-letter store. A node that is
catching up can lack them:

    entry  10  AcceptMessages         position 1, for a consumer that is down
    entry 800  the leader's snapshot  position 1 is pending; the node's log starts here
    entry 901  RelocateMessages       the only remaining copy of position 1
    entry 990  AllowCompaction        up to 800; only now does delivery read the copy

A log that ends before entry 901 has lost the message. One that ends before entry 990 has it, but
must be completed before it is used (``crowd.storage.repair.first_commands``). Bytes can also be
corrupt, or *blanked*: overwritten by an erasure whose command is not in this log.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.ledger.position_index import LogLocation
from crowd.ledger.ranges import RangeSet
from crowd.model.command import (
    AcceptMessages,
    CreateDeadLetters,
    Index,
    RelocateMessages,
    encode_command,
    encode_entry_timestamp,
)
from crowd.model.errors import CorruptEntryError
from crowd.model.message import Position
from crowd.model.tombstone import TOMBSTONE_UPPER_BOUND, is_tombstone
from crowd.model.units import format_count
from crowd.raft.interfaces import REGULAR
from crowd.storage.repair.offline_node import READ_BYTES, decode_log_entry

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.model.command import Command
    from crowd.model.message import ConsumerId
    from crowd.storage.checkpoints import LastIncludedEntry
    from crowd.storage.journal.format import Entry
    from crowd.storage.repair.offline_node import OfflineNode, StateAfterApplyingLog

DeadLetterNumber = int

PAGE_POSITIONS: Final = 4_096
"""Pending positions requested from the ledger at a time."""


class Audit(msgspec.Struct, frozen=True):
    """What a backup or a node cannot supply.

    - ``messages``: by consumer, the positions of its unreadable pending messages.
    - ``letters``: the dead letters without a payload.
    - ``is_only_blanked``: all of those are present, but blanked.
    - ``to_relocate``: the readable pending messages from before the base checkpoint, if the log ends
      before that checkpoint's `AllowCompaction`. Each is in the log or in a dead letter.
    - ``unneeded``: the blanked messages of which no readable copy is pending or a dead letter.
    - ``refills``: by position, a dead letter whose stored payload can replace a blanked one.
    """

    messages: dict[ConsumerId, RangeSet]
    letters: list[DeadLetterNumber]
    is_only_blanked: bool
    to_relocate: dict[Position, LogLocation | DeadLetterNumber]
    unneeded: set[Position]
    refills: dict[Position, DeadLetterNumber]

    @property
    def has_losses(self) -> bool:
        return bool(self.messages or self.letters)

    @property
    def summary(self) -> str:
        """A summary of the losses, such as ``20 pending messages and 1 dead letter``."""
        positions = RangeSet()
        for each in self.messages.values():
            positions.union_update(each)
        counts = {"pending message": positions.value_count(), "dead letter": len(self.letters)}
        return " and ".join(format_count(count, noun) for noun, count in counts.items() if count)


class Auditor:
    """Collector of what a log and a dead-letter store hold; `finish` compares that with a ledger.

    The log has the entries from `first_index` on, and `base` is its base checkpoint. Dead letters
    above `last_stored_letter` are created by applying it. Memory grows only with the damage.
    """

    def __init__(
        self,
        base: LastIncludedEntry | None = None,
        first_index: int = 1,
        last_stored_letter: DeadLetterNumber = 0,
    ) -> None:
        self._base, self._first_index = base, first_index
        self._last_stored_letter = last_stored_letter
        self._corrupt_entries: set[int] = set()
        self._blank_offsets: dict[int, set[int]] = {}  # by log index
        self._blank_copies: set[Position] = set()
        self._blank_letters: set[Position] = set()
        self._stored_letters = RangeSet()

    def add_entry(self, index: int, command: Command | None) -> None:
        if isinstance(command, CreateDeadLetters):
            blank = (each.position for each in command.letters if is_tombstone(each.message))
            self._blank_letters.update(blank)
        elif (
            isinstance(command, AcceptMessages | RelocateMessages)
            and min(command.messages, default=TOMBSTONE_UPPER_BOUND) < TOMBSTONE_UPPER_BOUND
        ):
            offsets = {at for at, each in enumerate(command.messages) if is_tombstone(each)}
            self._blank_offsets[index] = offsets
            if isinstance(command, RelocateMessages):
                self._blank_copies.update(command.positions[at] for at in offsets)

    def add_corrupt_entry(self, index: int) -> None:
        self._corrupt_entries.add(index)

    def add_payload(self, ledger: Ledger, number: DeadLetterNumber, payload: bytes) -> None:
        """Record a stored payload, unless it is blank or differs from the letter in `ledger`."""
        letter = ledger.dead_letters.get(number) if number <= self._last_stored_letter else None
        if is_tombstone(payload):
            self._blank_letters.update([letter.position] if letter else [])
        elif letter is None or hashlib.sha256(payload).digest() == letter.sha256:
            self._stored_letters.add(number, number)

    def finish(self, ledger: Ledger, *, can_refill_entries: bool = False) -> Audit:
        """Audit the `ledger` at the log's end.

        With `can_refill_entries`, the log will pass through `refill_dead_letters` before its use.
        """
        refills = self._find_refills(ledger) if can_refill_entries else {}
        blank_letters, missing_letters = self._find_unreadable_letters(ledger, refills)
        lost_letters = blank_letters | missing_letters
        messages: dict[ConsumerId, RangeSet] = {}
        to_relocate: dict[Position, LogLocation | DeadLetterNumber] = {}
        needed: set[Position] = set()
        damaged = sorted({*self._positions_in_damaged_entries(ledger), *self._blank_copies})
        relocate_through = self._last_position_to_relocate(ledger)
        is_only_blanked = not missing_letters
        for consumer in ledger.consumers.values():
            through = max(relocate_through, ledger.compactable_position)
            for position in _positions_to_check(consumer, through, damaged):
                places = _log_locations(ledger, position)
                source: LogLocation | DeadLetterNumber | None = None
                if position <= relocate_through:  # it will be copied again, so any copy will do
                    letters = _letters_of(ledger, position) - lost_letters
                    source = next(filter(self._is_readable, places), min(letters, default=None))
                    if source is not None:
                        to_relocate[position] = source
                elif places and all(map(self._is_readable, places)):
                    source = places[0]
                if source is None:
                    messages.setdefault(consumer.id, RangeSet()).add(position, position)
                    is_only_blanked &= any(map(self._is_blank, places))
                else:
                    needed.add(position)
        unneeded = {
            position
            for position in {*damaged, *self._blank_letters} - needed
            if position <= ledger.last_position
            and not _letters_of(ledger, position) - lost_letters
            and all(
                each.is_settled(position) or position in messages.get(each.id, ())
                for each in ledger.consumers.values()
            )
        }
        return Audit(
            messages, sorted(lost_letters), is_only_blanked, to_relocate, unneeded, refills
        )

    def _last_position_to_relocate(self, ledger: Ledger) -> int:
        base = self._base
        return (
            base.last_position if base is not None and ledger.compactable_index < base.index else 0
        )

    def _is_blank(self, location: LogLocation) -> bool:
        return location.offset in self._blank_offsets.get(location.index, ())

    def _is_readable(self, location: LogLocation) -> bool:
        is_intact = location.index not in self._corrupt_entries and not self._is_blank(location)
        return is_intact and location.index >= self._first_index

    def _positions_in_damaged_entries(self, ledger: Ledger) -> Iterator[Position]:
        """Yield the accepted messages that are blanked or corrupt in their original entries."""
        position_from = ledger.position_index.first_position_at_or_after
        for index in {*self._blank_offsets, *self._corrupt_entries}:
            first, end = position_from(Index(index), 0), position_from(Index(index + 1), 0)
            for position in map(Position, range(first, end)):
                if not self._is_readable(ledger.locate_message(position)):
                    yield position

    def _find_refills(self, ledger: Ledger) -> dict[Position, DeadLetterNumber]:
        return {
            position: number
            for position in self._blank_letters
            for number in _letters_of(ledger, position)
            if number in self._stored_letters
        }

    def _find_unreadable_letters(
        self, ledger: Ledger, refills: dict[Position, DeadLetterNumber]
    ) -> tuple[set[DeadLetterNumber], set[DeadLetterNumber]]:
        """Return the dead letters whose payloads are blanked, and the others without a payload."""
        letters, blank = ledger.dead_letters, set()
        for position in self._blank_letters:
            for number in _letters_of(ledger, position):
                is_refilled = position in refills and number > self._last_stored_letter
                tombstone_sha256 = hashlib.sha256(bytes(letters[number].size)).digest()
                if letters[number].sha256 == tombstone_sha256 and not is_refilled:
                    blank.add(number)
        expected = (number for number in letters if number <= self._last_stored_letter)
        return blank, {number for number in expected if number not in self._stored_letters} - blank


def _positions_to_check(
    consumer: Consumer, through: int, damaged: list[Position]
) -> Iterator[Position]:
    """Yield a consumer's pending messages that are `damaged`, or at most at position `through`."""
    after = Position(0)
    while after < through and (page := consumer.pending_positions(after, PAGE_POSITIONS)):
        yield from (position for position in page if position <= through)
        after = page[-1]
    yield from (p for p in damaged if p > through and not consumer.is_settled(p))


def _log_locations(ledger: Ledger, position: Position) -> list[LogLocation]:
    """Return where delivery reads a pending message, now or after the next compaction."""
    places = []
    if (copy := ledger.relocations.get(position)) is not None:
        places.append(LogLocation(copy.entry, copy.offset, copy.route))
    if position > ledger.compactable_position:
        places.append(ledger.locate_message(position))
    return places


def _letters_of(ledger: Ledger, position: Position) -> set[DeadLetterNumber]:
    """Return the dead letters of one message, of any consumer."""
    find = ledger.dead_letters.find_dead_letter_number
    numbers = (find(each, position) for each in (*ledger.consumers, *ledger.removed_consumers))
    return {number for number in numbers if number is not None}


def audit_node(node: OfflineNode, state: StateAfterApplyingLog) -> Audit:
    """Read a stopped node's whole log and all its dead letters, and find what is unreadable."""
    journal, ledger = node.journal, state.ledger
    auditor = Auditor(node.base, journal.first_index, state.last_stored_letter)
    index = journal.first_index
    while index <= journal.last_index:
        try:
            entries = journal.entries(index, READ_BYTES)
        except CorruptEntryError:
            auditor.add_corrupt_entry(index)
            index += 1
            continue
        for entry, entry_index, _ in entries:
            auditor.add_entry(entry_index, decode_log_entry(entry)[1])
        index += len(entries)
    for number in ledger.dead_letters:
        if number <= state.last_stored_letter and (payload := node.read_dead_letter(number)):
            auditor.add_payload(ledger, number, payload)
    return auditor.finish(ledger)


def refill_dead_letters(entry: Entry, audit: Audit, node: OfflineNode) -> Entry:
    """Return `entry` with blanked dead letters replaced by their payloads from the node's store.

    Erasing an old message can blank the entries of unrelated dead letters. Applying such an entry
    would overwrite the intact payload.
    """
    if not audit.refills:
        return entry
    log_time_us, command = decode_log_entry(entry[0])
    if not isinstance(command, CreateDeadLetters):
        return entry
    letters = []
    for letter in command.letters:
        number = audit.refills.get(letter.position) if is_tombstone(letter.message) else None
        payload = None if number is None else node.read_dead_letter(number)
        letters.append(msgspec.structs.replace(letter, message=payload or letter.message))
    refilled = encode_command(msgspec.structs.replace(command, letters=tuple(letters)))
    return REGULAR + encode_entry_timestamp(log_time_us) + refilled, entry[1], entry[2]
