"""Letter storage on a real disk with its I/O thread."""

import time

from twisted.internet.task import Clock

from crowd.storage.dead_letters import (
    DeadLetterPayloadManager,
    DeadLetterStore,
    SqliteDeadLetterBackend,
)
from crowd.storage.journal import IoThread
from tests.unit.storage.dead_letters.fakes import FakeLedger
from tests.unit.storage.journal.test_interfaces import QueueReactor

ROUNDS = 60


class Node:
    def __init__(self, directory, ledger):
        self.reactor, self.clock, self.fatal = QueueReactor(), Clock(), []
        self.writer = IoThread(self.reactor, "crowd-letters")
        self.store = DeadLetterStore(SqliteDeadLetterBackend(directory), self.writer)
        self.store.on_fatal = self.fatal.append
        self.letters = DeadLetterPayloadManager(
            self.clock, self.store, ledger, lambda *_: False, list, lambda: None
        )
        self.letters.start_payload_consistency_check()

    def until(self, holds):
        """Run reactor calls until `holds()` is true."""
        end = time.monotonic() + 120
        while not holds():
            assert time.monotonic() < end
            self.reactor.finish(1)

    def read(self, number):
        self.until(lambda: self.letters.get_or_load_payload(number) is not None)
        return self.letters.get_or_load_payload(number)

    def stop(self):
        self.store.close()
        self.writer.close()
        assert self.fatal == []


def test_concurrent_writes_reads_deletes_and_scrub_survive_restart(tmp_path):
    ledger, wanted = FakeLedger(), {}
    node = Node(str(tmp_path), ledger)
    for number in range(1, ROUNDS + 1):
        message = b"%d " % number * 2000
        wanted[number] = message
        gone = [number - 20] if number > 20 else []
        kept = [ledger.put(number, message)]
        for old in gone:
            del ledger.dead_letters[old], wanted[old]
        node.letters.apply_changes(number, kept, gone)
        node.letters.run_periodic_tasks()
        other = min(wanted)
        assert node.read(other) == wanted[other]
    node.until(lambda: not node.letters.unwritten_bytes)
    assert node.letters.is_durable_through(ROUNDS)
    node.stop()

    again = Node(str(tmp_path), ledger)
    again.until(lambda: again.letters.has_all_payloads)
    assert {number: again.read(number) for number in wanted} == wanted
    again.stop()
