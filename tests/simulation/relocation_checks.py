"""Invariants of log cleaning: a released log still holds every pending message, unchanged.

Pending messages come from `tests.simulation.reference_model`, and their bytes from the entry that accepted
them.
"""

from __future__ import annotations

from crowd.model.command import (
    RelocateMessages,
    decode_logged_command,
    split_timestamp_and_command,
)
from crowd.model.tombstone import is_tombstone
from crowd.raft.interfaces import REGULAR
from tests.simulation.check import Check


class PendingMessagesStayReadable(Check):
    """I3: each pending message in released entries has an exact copy in a later entry."""

    def __init__(self, checks):
        super().__init__(checks)
        self.relocated = 0
        """How often a release depended on a copy."""

    def released(self, process, base):
        model, ledger = self.truth.model, process.engine.ledger
        pending = {
            position
            for consumer in model.current_consumers()
            for position in model.own(consumer)
            if position not in consumer.results and self.truth.positions[position][0] <= base
        }
        for position in sorted(pending):
            self.relocated += 1
            if not self._is_copy(position, ledger.log_span_containing(position), base):
                self.fail(f"entries up to {base} are released; pending {position} has no copy")
                return

    def _is_copy(self, position, run, base):
        entry = self.truth.entries[run.index][1]
        if run.index <= base or entry[:1] != REGULAR:
            return False
        value = decode_logged_command(split_timestamp_and_command(entry, len(REGULAR))[1])
        if not isinstance(value, RelocateMessages) or value.positions[run.offset] != position:
            return False
        copy = value.messages[run.offset]
        return copy == self.truth.positions[position][1] and not is_tombstone(copy)
