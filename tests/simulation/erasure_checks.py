"""Erasure invariants: an erased message is in no log or letter, and is not delivered.

Copies are searched for in the original entry, in re-proposed batches, in retries under an
idempotency key, and in letters.
"""

from __future__ import annotations

from crowd.config.replays import erase_replay_search_text
from crowd.model.command import (
    AcceptBulkRequest,
    AcceptMessages,
    ApplyConfig,
    CreateDeadLetters,
    IdempotentOperatorCommand,
    RelocateMessages,
    decode_logged_command,
    split_timestamp_and_command,
)
from crowd.model.errors import CorruptEntryError
from crowd.model.tombstone import is_tombstone
from crowd.raft.interfaces import REGULAR
from tests.simulation.check import Check


def same_entry(entry, other):
    """Return whether two entries are equal, apart from erased content in either."""
    if entry == other:
        return True
    if len(entry) != len(other) or entry[:1] != REGULAR or other[:1] != REGULAR:
        return False
    (us, first), (us_2, second) = (split_timestamp_and_command(each, 1) for each in (entry, other))
    first, second = decode_logged_command(first), decode_logged_command(second)
    if us != us_2 or type(first) is not type(second):
        return False
    if not isinstance(first, AcceptMessages | CreateDeadLetters | RelocateMessages):
        ours, theirs = _definitions(first), _definitions(second)
        is_same = [*map(erase_replay_search_text, ours)] == [*map(erase_replay_search_text, theirs)]
        return ours != theirs and first.request_id == second.request_id and is_same
    return all(
        ours == theirs or is_tombstone(ours) or is_tombstone(theirs)
        for ours, theirs in zip(_messages(first), _messages(second), strict=True)
    )


def _definitions(value):
    """Return the consumer definitions in an operator's command."""
    is_definition = isinstance(value, IdempotentOperatorCommand) and isinstance(
        value.command, ApplyConfig
    )
    return value.command.consumers if is_definition else ()


def _messages(value):
    if isinstance(value, CreateDeadLetters):
        return [letter.message for letter in value.letters]
    return value.messages


class ErasedIsGone(Check):
    """At the end, no log has a copy of an erased message, and all other messages are intact."""

    def __init__(self, checks):
        super().__init__(checks)
        self._places = {}
        """By (session, batch number, offset): the position of the message or of its original."""
        self._copies = set()
        self._ignored_letters = set()
        """The log indexes and positions of the payloads for released messages that no consumer needs."""

    def command_applied(self, command, ledger):
        for letter in command.letters if isinstance(command, CreateDeadLetters) else ():
            is_kept = any(x.position == letter.position for x in ledger.dead_letters.values())
            if letter.position <= ledger.compactable_position and not is_kept:
                self._ignored_letters.add((ledger.applied_index, letter.position))

    def batch(self, batch):
        erased, beginning = self.truth.model.erased, batch.ledger.compactable_position
        for location, position in {**batch.left_out, **batch.stored}.items():
            # A message posted again after it was erased and released may be in the log.
            if position > beginning or (position and position not in erased):
                self._places[*batch.name, location] = position
        self._copies.update((*batch.name, location) for location in batch.left_out)

    def attempted(self, request):
        erased = self.truth.model.erased
        ledger = request.process.engine.ledger
        for position in request.positions:
            if position in erased and ledger.applied_index >= erased[position]:
                self.fail(f"{request.process.name} attempts {position}, which was erased")

    def run_finished(self, processes):
        for process in processes:
            letters = process.engine.ledger.dead_letters.values()
            if any(letter.position in self.truth.model.erased for letter in letters):
                self.fail(f"{process.name} has a letter of an erased message")
            journal = process.journal
            for index in range(max(2, journal.first_index), journal.last_index + 1):
                try:
                    command = journal.entry(index)[0]
                except CorruptEntryError:
                    continue  # not repaired by the scrub yet
                if command[:1] == REGULAR:
                    self._check_entry(
                        process,
                        index,
                        decode_logged_command(split_timestamp_and_command(command, 1)[1]),
                    )

    def _check_entry(self, process, index, value):
        model = self.truth.model
        for each in _definitions(value):
            if process.engine.ledger.consumer_id(
                each.name
            ) is None and each != erase_replay_search_text(each):
                self.fail(
                    f"{process.name} still has the search text of {each.name} in entry {index}"
                )
        if isinstance(value, AcceptBulkRequest):
            is_erased = all(map(is_tombstone, value.messages))
            if is_erased == any(value.prefix + value.suffix):
                self.fail(f"{process.name} has wrongly erased or kept the headers in entry {index}")
        if isinstance(value, CreateDeadLetters):
            for letter in value.letters:
                is_blank = is_tombstone(letter.message)
                if is_blank and (index, letter.position) in self._ignored_letters:
                    continue
                if (letter.position in model.erased) != is_blank:
                    self.fail(
                        f"{process.name} has a wrongly erased or kept letter of {letter.position} in entry {index}"
                    )
        elif isinstance(value, RelocateMessages):
            for position, message in zip(value.positions, value.messages, strict=True):
                if position in model.erased and not is_tombstone(message):
                    self.fail(f"{process.name} has a copy of {position} in entry {index}")
        elif isinstance(value, AcceptMessages):
            for location, message in enumerate(value.messages):
                name = value.session, value.number, location
                position = self._places.get(name)
                if position is None or (position in model.erased) == is_tombstone(message):
                    continue
                # Re-proposed and deduplicated copies are not needed, so they may be blank.
                is_own = name not in self._copies and self.truth.positions[position][0] == index
                # So may released messages, if an erased one was among them.
                is_needed = is_own and index > process.engine.ledger.compactable_index
                if not is_tombstone(message) or is_needed:
                    description = "lacks" if is_tombstone(message) else "still has"
                    self.fail(f"{process.name} {description} message {position} in entry {index}")
