"""The Content invariant: what a node has yet to deliver is what the producer sent.

Messages are read from each node's own log and dead-letter store, as delivery would read them if
that node became leader.
"""

from __future__ import annotations

import hashlib

from crowd.model.errors import CorruptEntryError
from tests.simulation.check import Check


class Content(Check):
    """On every caught-up node, each pending message and dead letter is intact, unless erased.

    A node is caught up if it has applied every entry that any node has. Erasure settles a message
    and purges its dead letters, so an erased message is neither on such a node.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self.compared = 0
        """The number of copies that were compared."""

    def polled(self, process):
        if process.engine.ledger.applied_index >= max(self.truth.entries, default=0):
            self._check_pending_messages(process)
            self._check_dead_letters(process)

    def run_finished(self, processes):
        for process in processes:
            self.polled(process)

    def _check_pending_messages(self, process):
        ledger, entries = process.engine.ledger, {}
        for position in sorted(_pending_positions(ledger)):
            span = ledger.log_span_containing(position)
            if span.index not in entries:
                try:
                    _, messages = process.engine.reader.read_timestamp_us_and_messages(span.index)
                except CorruptEntryError:
                    continue  # detected by the checksum, so it is repaired before any delivery
                entries[span.index] = messages
            self.compared += 1
            if entries[span.index][span.offset + position - span.first] != self._sent(position):
                self.fail(f"{process.name} has wrong content for pending message {position}")

    def _check_dead_letters(self, process):
        for letter in process.engine.ledger.dead_letters.values():
            sent = self._sent(letter.position)
            row = process.node.system.letters.get(letter.number)
            # A missing row, or one that fails its checksum, is fetched from a peer (`DeadLettersKept`).
            is_verified = row is not None and hashlib.sha256(row.message).digest() == row.sha256
            self.compared += 1
            is_row_wrong = is_verified and row.message != sent
            if is_row_wrong or letter.sha256 != hashlib.sha256(sent).digest():
                self.fail(f"{process.name} has wrong content for dead letter {letter.number}")

    def _sent(self, position):
        return self.truth.positions[position][1]


def _pending_positions(ledger):
    pending = set()
    for consumer in ledger.consumers.values():
        after = consumer.watermark
        while found := consumer.pending_positions(after, 1024):
            pending.update(found)
            after = found[-1]
    return pending
