"""Letter store: write batching, durability, caching and limits."""

import errno

import pytest

from crowd.model.errors import StorageFailedError
from crowd.storage.dead_letters import PENDING_BYTES_MAX, DeadLetterStore
from crowd.storage.dead_letters.interfaces import StoredPayload
from crowd.storage.dead_letters.store import CACHE_BYTES_MAX, READS_MAX
from tests.unit.storage.dead_letters.fakes import FaultyBackend, letter_of
from tests.unit.storage.journal.fakes import FaultyFileSystem, ManualWriter


class Node:
    """A letter store on a fake disk with a manually driven writer."""

    def __init__(self):
        self.system = FaultyFileSystem()
        self.start()

    def start(self):
        """Start a new process on the same disk."""
        self.system.kill()
        self.writer = ManualWriter()
        self.store = DeadLetterStore(FaultyBackend(self.system), self.writer)
        self.durable, self.fatal, self.damaged = [], [], []
        self.store.on_durable = self.durable.extend
        self.store.on_fatal = self.fatal.append
        self.store.on_table_recreated = lambda: self.damaged.append(True)
        return self

    def keep(self, index, *numbers, size=10):
        self.store.queue_payload_writes_and_deletes(
            [(n, b"%d" % n * size) for n in numbers], (), log_index=index
        )
        return self

    @property
    def stored(self):
        return sorted(self.system.letters)

    def read(self, number, message):
        results = []
        assert self.store.try_start_read(number, letter_of(message).sha256, results.append)
        self.writer.finish()
        return results[0]


@pytest.fixture
def node():
    return Node()


def test_changes_in_one_turn_share_one_write(node):
    node.keep(5, 1).keep(6, 2)
    node.writer.turn()
    assert node.writer.waiting == 1
    node.writer.finish()
    assert node.stored == node.durable == [1, 2]


def test_letter_is_in_memory_until_written(node):
    node.keep(5, 1)
    assert node.store.cached_payload(1) == b"1" * 10
    node.writer.turn()
    assert node.store.cached_payload(1) == b"1" * 10
    node.writer.finish()
    assert node.store.cached_payload(1) is None  # now it must be read from disk


def test_durable_through_waits_for_letters_of_earlier_entries(node):
    node.keep(5, 1)
    assert [node.store.is_durable_through(index) for index in (4, 5, 9)] == [True, False, False]
    node.writer.turn()
    node.keep(8, 2)
    node.writer.work()
    assert [node.store.is_durable_through(index) for index in (7, 8)] == [True, False]
    node.writer.finish()
    assert node.store.is_durable_through(8)


def test_fetched_letter_does_not_block_checkpoint(node):
    node.store.queue_payload_writes_and_deletes([(1, b"fetched")], ())
    assert node.store.is_durable_through(100)
    assert node.store.is_write_pending(1)


def test_pending_bytes_limit_signals_backpressure(node):
    node.keep(5, 1, size=PENDING_BYTES_MAX)
    assert node.store.is_write_buffer_full
    node.writer.finish()
    assert not node.store.is_write_buffer_full
    assert node.store.unwritten_bytes == 0


def test_letter_deleted_before_write_is_never_stored(node):
    node.keep(5, 1, 2)
    node.store.queue_payload_writes_and_deletes((), [1], log_index=6)
    assert node.store.cached_payload(1) is None
    node.writer.finish()
    assert node.stored == [2]
    assert node.store.unwritten_bytes == 0


def test_letter_deleted_during_write_is_removed_afterwards(node):
    node.keep(5, 1)
    node.writer.turn()
    node.store.queue_payload_writes_and_deletes((), [1], log_index=6)
    node.writer.finish()
    assert node.stored == []


def test_reapplying_entry_after_restart_is_idempotent(node):
    node.keep(5, 1, 2)
    node.writer.finish()
    before = dict(node.system.letters)
    node.start().keep(5, 1, 2)
    node.writer.finish()
    assert node.system.letters == before


@pytest.mark.parametrize("power", [False, True])
def test_uncommitted_letters_are_lost_on_crash(node, power):
    node.keep(5, 1)
    node.writer.finish()
    node.keep(6, 2)
    node.writer.turn()
    if power:
        import random

        node.system.crash(random.Random(1))
    node.start()
    assert node.stored == [1]


# --- Reading ------------------------------------------------------------------------------------


def test_letter_is_cached_after_read(node):
    node.keep(5, 1)
    node.writer.finish()
    assert node.read(1, b"1" * 10) == b"1" * 10
    assert node.store.cached_payload(1) == b"1" * 10


def test_missing_or_corrupt_letter_is_not_served(node):
    node.keep(5, 1)
    node.writer.finish()
    assert node.read(2, b"2") is None
    sha256, message = node.system.letters[1]
    node.system.letters[1] = StoredPayload(sha256, message[:-1] + b"!")
    assert node.read(1, message) is None
    assert node.store.cached_payload(1) is None


def test_row_with_hash_differing_from_ledger_is_not_served(node):
    node.keep(5, 1)
    node.writer.finish()
    assert node.read(1, b"what the ledger says") is None


def test_cache_is_limited_and_evicts_consumed_letters_first(node):
    size = CACHE_BYTES_MAX // 3
    for number in (1, 2, 3, 4):
        node.store.queue_payload_writes_and_deletes(
            [(number, b"%d" % number * size)], (), log_index=5
        )
        node.writer.finish()
    for number in (1, 2, 3):
        node.read(number, b"%d" % number * size)
    node.store.cached_payload(2)
    node.read(4, b"4" * size)
    assert [node.store.cached_payload(number) is None for number in (1, 2, 3, 4)] == [
        False, True, False, False,
    ]  # fmt: skip


def test_concurrent_reads_are_limited(node):
    for _ in range(READS_MAX):
        assert node.store.try_start_read(1, bytes(32), lambda _: None)
    assert not node.store.try_start_read(1, bytes(32), lambda _: None)
    node.writer.finish()
    assert node.store.try_start_read(1, bytes(32), lambda _: None)


# --- Failures ---


def test_full_disk_delays_letters_without_loss(node):
    node.system.full = True
    node.keep(5, 1)
    node.writer.finish()
    node.keep(6, 2)
    node.store.queue_payload_writes_and_deletes((), [1], log_index=7)
    node.writer.finish()
    assert node.store.full
    assert not node.fatal
    assert not node.store.is_durable_through(5)
    node.store.retry_after_disk_full()
    node.writer.finish()
    assert not node.store.is_durable_through(5)
    node.system.full = False
    node.store.retry_after_disk_full()
    node.writer.finish()
    assert node.stored == [2]
    assert node.store.is_durable_through(6)
    assert (node.store.full, node.store.unwritten_bytes) == (False, 0)


def test_i8_failed_write_is_fatal(node):
    node.system.fail("letters", errno.EIO)
    node.keep(5, 1)
    node.writer.finish()
    assert [type(error) for error in node.fatal] == [StorageFailedError]
    node.keep(6, 2)
    node.writer.finish()
    assert node.stored == []
    assert not node.store.is_durable_through(5)


@pytest.mark.parametrize("how", ["write", "read", "list"])
def test_corruption_recreates_table_and_calls_back(node, how):
    node.keep(5, 1)
    node.writer.finish()
    node.system.letters_damaged = True
    if how == "write":
        node.keep(6, 2)
    elif how == "read":
        node.store.try_start_read(1, bytes(32), lambda _: None)
        node.writer.turn()
        node.keep(6, 2)
    else:
        node.store.list_hashes(0, 10, lambda _: None)
        node.keep(6, 2)
    node.writer.finish()
    assert node.damaged == [True]
    assert node.stored == [2]
    assert not node.fatal


def test_closed_store_calls_no_callbacks(node):
    node.keep(5, 1)
    node.writer.turn()
    node.store.close()
    node.writer.finish()
    assert node.durable == []
    assert node.stored == [1]
