"""For how long the oldest message of a consumer has waited.

Decides where its time is read: a message has the time of its entry, which stands in the log, and a letter
that is still tried that of its first attempt, which the ledger has.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.model.command import Index, open_entry
from crowd.model.errors import DamagedEntryError
from crowd.model.message import Position
from crowd.raft.ports import REGULAR

if TYPE_CHECKING:
    from crowd.ledger.consumers import Consumer
    from crowd.raft.engine import Engine

READS_MAX: Final = 16
"""Entries read in one look, as each may be a megabyte on the disk, and a millisecond. What a consumer waits
for mostly stays the same from look to look, so that each has its turn soon."""

LETTERS_MAX: Final = 64
"""Letters of a consumer that are looked at for the first one that was not replayed."""


class Oldest:
    """The times of the entries that consumers wait for, from one look to the next. In the reactor."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._times_us: dict[Index, int] = {}

    def ages_s(self) -> dict[str, float]:
        """Return the age of each consumer's oldest message by its name, 0 where none waits.

        A consumer is left out whose entry could not be read yet, and so is a replay: its messages are old.
        """
        engine, ledger = self._engine, self._engine.ledger
        before, self._times_us = self._times_us, {}
        now_us, reads = engine.log_time_us(), READS_MAX
        found = {}
        for consumer in ledger.consumers.values():
            if consumer.replay_of is not None:
                continue
            times_us = [now_us, self._parked_us(consumer) or now_us]
            copy = ledger.relocations.get(consumer.watermark + 1)
            if copy is not None:
                times_us.append(copy.accepted_us)
            elif consumer.backlog:
                index = ledger.place(Position(consumer.watermark + 1)).index
                time_us = self._times_us.get(index) or before.get(index)
                if time_us is None and reads:
                    reads -= 1
                    time_us = self._read(index)
                if time_us is None:
                    continue
                self._times_us[index] = time_us
                times_us.append(time_us)
            found[consumer.definition.name] = (now_us - min(times_us)) / 1e6
        return found

    def _read(self, index: Index) -> int | None:
        journal = self._engine.journal
        if index < journal.first_index:
            return None  # this node began from a later snapshot
        try:
            command, _, _ = journal.entry(index)
        except DamagedEntryError as error:
            self._engine.damaged(error)
            return None
        return open_entry(command, len(REGULAR))[0]

    def _parked_us(self, consumer: Consumer) -> int | None:
        """Return when the first letter was attempted that made room for others and is still tried."""
        ledger = self._engine.ledger
        if not ledger.letter_counts(consumer.id).get("parked"):
            return None
        due = (ledger.letters[n] for n in ledger.letters_due(consumer.id, 0, LETTERS_MAX))
        return next((letter.first_us for letter in due if letter.state == "parked"), None)
