"""Checkpoint store: writing, loading, retention, receiving and verification."""

from __future__ import annotations

import errno
import time

import pytest

from crowd.model.errors import (
    CorruptDataError,
    MalformedError,
    NoSpaceError,
    StorageFailedError,
    UnsupportedFormatError,
)
from crowd.storage.checkpoints import Checkpoint, CheckpointStore, LastIncludedEntry
from crowd.storage.checkpoints.format import FORMAT, HEADER_BYTES
from crowd.storage.journal import DiskFileSystem, IoThread
from tests.unit.storage.checkpoints.rig import DIRECTORY, Rig, content, loaded


@pytest.fixture
def rig():
    return Rig()


# --- Writing and loading ---


def test_checkpoint_survives_restart(rig):
    taken = rig.take(7)
    head = content(7)[0]
    assert (taken.index, taken.term, taken.last_position) == (
        head.index,
        head.term,
        head.last_position,
    )
    assert taken.log_time_us == head.log_time_us
    assert taken.installed
    for _ in range(2):
        assert rig.store.newest == taken
        assert rig.store.load(taken) == loaded(7)
        rig.kill_and_open()
    assert rig.store.base is None


def test_each_job_writes_at_most_one_chunk(rig):
    """A large ledger must not occupy the I/O thread for long."""
    entry = (b"x" * 1000, 5, 1)
    sizes = []
    rig.store.write_checkpoint(
        LastIncludedEntry(5, 1, 1, 1),
        entry,
        [b"y" * 5000, b"z" * 3],
        is_log_durable=lambda: True,
        on_written=rig.done.append,
    )
    while rig.writer.waiting:
        assert rig.writer.waiting == 1
        rig.writer.work()
        inodes = rig.system.inodes.values()
        sizes += [len(data) for inode in inodes for _, _, data in inode.changes]
    assert max(sizes) == rig.chunk_bytes
    assert rig.store.load(rig.done[0]).sections == (b"y" * 5000, b"z" * 3)


def test_checkpoint_waits_until_log_is_durable(rig):
    """Otherwise the ledger would be ahead of the log after a restart."""
    rig.durable_index = 6
    rig.begin(7)
    rig.writer.finish()
    assert rig.store.is_writing
    assert not rig.done
    assert rig.names == ["0000000000000001.part"]
    rig.store.finalize_checkpoint_if_log_synced()
    assert not rig.writer.waiting
    rig.durable_index = 7
    rig.store.finalize_checkpoint_if_log_synced()
    rig.store.finalize_checkpoint_if_log_synced()
    rig.writer.finish()
    assert [taken.index for taken in rig.done] == [7]
    assert rig.names == ["0000000000000007.checkpoint"]
    assert not rig.store.is_writing


@pytest.mark.parametrize("kind", ["create", "allocate", "write", "rename"])
def test_full_disk_abandons_checkpoint_and_is_not_fatal(rig, kind):
    rig.take(3)
    rig.system.fail(kind, errno.ENOSPC, after=2 if kind == "write" else 0)
    rig.begin(7)
    rig.writer.finish()
    assert isinstance(rig.done.pop(), NoSpaceError)
    assert rig.names == ["0000000000000003.checkpoint"]
    assert not rig.fatal
    assert not rig.store.is_writing
    assert rig.take(7).index == 7


@pytest.mark.parametrize(
    ("kind", "code"),
    [
        ("write", errno.EIO),
        ("sync", errno.EIO),
        ("sync", errno.ENOSPC),
        ("rename", errno.EIO),
        ("sync_directory", errno.EIO),
        ("sync_directory", errno.ENOSPC),
    ],
)
def test_i8_io_error_is_fatal_and_stops_writes(rig, kind, code):
    rig.take(3)
    rig.system.fail(kind, code)
    rig.begin(7)
    rig.writer.finish()
    assert not rig.done
    assert [type(error) for error in rig.fatal] == [StorageFailedError]
    rig.store.allow_compaction_to(3)
    assert not rig.writer.waiting
    rig.kill_and_open()
    assert rig.store.load(rig.store.checkpoints[0]) == loaded(3)


def test_partial_file_is_removed_at_startup(rig):
    rig.begin(7)
    rig.writer.work()
    rig.kill_and_open()
    assert rig.names == []
    assert rig.store.newest is None
    assert not rig.store.corruption_reports


# --- Base checkpoint (floor) ---


def test_base_follows_released_index(rig):
    """Only the base, the next base and the newest checkpoint are kept."""
    for index in (10, 20, 30):
        rig.take(index)
    assert (rig.indices, rig.base) == ([10, 30], None)
    rig.release(9)
    assert rig.base is None
    rig.release(15)
    assert (rig.indices, rig.base) == ([10, 30], 10)
    for index in (40, 50):
        rig.take(index)
    assert (rig.indices, rig.base) == ([10, 30, 50], 10)
    rig.release(30)
    assert (rig.indices, rig.base) == ([30, 50], 30)
    assert rig.names == ["0000000000000030.floor", "0000000000000050.checkpoint"]
    rig.kill_and_open()
    assert (rig.indices, rig.base) == ([30, 50], 30)
    rig.release(99)
    assert (rig.indices, rig.base) == ([50], 50)
    rig.take(60)
    rig.writer.finish()
    assert (rig.indices, rig.base) == ([60], 60)  # released before it was written


def test_base_advances_only_when_durable(rig):
    """Otherwise a crash could restore an older base after the log was compacted past it."""
    rig.take(10)
    rig.store.allow_compaction_to(10)
    assert rig.base is None
    rig.writer.finish()
    assert rig.base == 10


def test_checkpoint_becoming_base_is_not_evicted_by_newer_one(rig):
    rig.take(10)
    rig.take(20)
    rig.durable_index = 0
    rig.begin(30)
    rig.writer.finish()
    rig.durable_index = 30
    rig.store.finalize_checkpoint_if_log_synced()
    rig.store.allow_compaction_to(20)
    rig.writer.finish()
    assert (rig.indices, rig.base) == ([20, 30], 20)
    assert rig.names == ["0000000000000020.floor", "0000000000000030.checkpoint"]


def test_base_does_not_advance_while_pinned(rig):
    """The follower that receives it needs the log from that index on."""
    first = rig.take(10)
    rig.release(10)
    rig.take(20)
    rig.store.pin(first)
    rig.store.pin(first)
    rig.release(20)
    rig.store.unpin(first)
    rig.writer.finish()
    assert (rig.indices, rig.base) == ([10, 20], 10)
    assert len(rig.store.read(first, 5, 50)) == 50
    rig.store.unpin(first)
    rig.writer.finish()
    assert (rig.indices, rig.base) == ([20], 20)


# --- Corruption ---


@pytest.mark.parametrize("found_by", ["load", "scrub"])
def test_flipped_bit_is_detected_in_every_byte(found_by):
    rig = Rig(chunk_bytes=100)
    rig.take(3)
    size_bytes = rig.take(7).size_bytes
    image = bytes(rig.inode("0000000000000007.checkpoint").seen)
    for byte in range(size_bytes):
        rig.damage("0000000000000007.checkpoint", 0, image)
        rig.kill_and_open()
        newest = rig.store.newest
        rig.flip("0000000000000007.checkpoint", 8 * byte + byte % 8)
        if found_by == "load":
            with pytest.raises((CorruptDataError, UnsupportedFormatError)) as raised:
                rig.store.load(newest)
            assert "0000000000000007.checkpoint, offset" in str(raised.value)
        else:
            results: list = []
            rig.store.scrub_next_checkpoint(results.append)
            rig.writer.finish()
            rig.store.scrub_next_checkpoint(results.append)
            rig.writer.finish()
            (fine, (place,)) = results
            assert fine == ()
            assert "0000000000000007.checkpoint, offset" in place
            assert rig.names == ["0000000000000003.checkpoint"]
            rig.system.open(f"{DIRECTORY}/0000000000000007.checkpoint", create=True)
        assert rig.indices == [3]


@pytest.mark.parametrize("byte", range(HEADER_BYTES))
def test_corrupt_header_is_reported_at_startup_and_older_checkpoint_is_used(rig, byte):
    rig.take(3)
    rig.take(7)
    rig.flip("0000000000000007.checkpoint", 8 * byte)
    rig.kill_and_open()
    assert rig.indices == [3]
    (place,) = rig.store.corruption_reports
    assert "0000000000000007.checkpoint, offset 0" in place
    rig.take(7)
    rig.writer.finish()
    assert rig.store.load(rig.store.newest) == loaded(7)
    assert rig.names == ["0000000000000003.checkpoint", "0000000000000007.checkpoint"]


@pytest.mark.parametrize("size_bytes", [0, 10, HEADER_BYTES, 200, -1, None])
def test_wrong_file_length_is_reported_at_startup(rig, size_bytes):
    rig.take(7)
    inode = rig.inode("0000000000000007.checkpoint")
    inode.seen[:] = inode.seen + b"x" if size_bytes is None else inode.seen[:size_bytes]
    rig.kill_and_open()
    assert rig.indices == []
    assert len(rig.store.corruption_reports) == 1


def test_checkpoint_with_wrong_file_name_is_not_used(rig):
    rig.take(7)
    path = f"{DIRECTORY}/0000000000000007.checkpoint"
    rig.system.rename(path, f"{DIRECTORY}/0000000000000008.checkpoint")
    rig.kill_and_open()
    assert "index 7 does not match" in rig.store.corruption_reports[0]


def test_checkpoint_of_other_cluster_is_not_used(rig):
    rig.take(7)
    rig.system.kill()
    rig.open(cluster="others")
    assert rig.indices == []
    assert "of cluster 'leads'; expected 'others'" in rig.store.corruption_reports[0]


def test_newer_format_requires_upgrade_and_file_is_kept(rig):
    from google_crc32c import value as crc32c

    rig.take(7)
    name = "0000000000000007.checkpoint"
    rig.damage(name, 8, bytes([FORMAT + 1]))
    header = bytes(rig.inode(name).seen[: HEADER_BYTES - 4])
    rig.damage(name, HEADER_BYTES - 4, crc32c(header).to_bytes(4, "little"))
    with pytest.raises(UnsupportedFormatError):
        rig.kill_and_open()
    assert rig.names == [name]


def test_only_checkpoint_if_corrupt_is_unlisted_but_kept_until_replaced(rig):
    rig.take(7)
    rig.release(7)
    rig.flip("0000000000000007.floor", 8 * 150)
    results: list = []
    rig.store.scrub_next_checkpoint(results.append)
    rig.writer.finish()
    assert len(results[0]) == 1
    assert (rig.indices, rig.base) == ([], None)
    assert rig.names == ["0000000000000007.floor"]
    rig.take(9)
    rig.writer.finish()
    assert rig.names == ["0000000000000009.checkpoint"]
    assert rig.base is None  # index 9 has not been released
    rig.release(9)
    assert rig.base == 9


def test_scrub_checks_checkpoints_in_rotation(rig):
    """The scrub bypasses the page cache, and an unreadable file counts as corrupt."""
    rig.take(3)
    rig.take(7)
    results: list = []
    rig.store.scrub_next_checkpoint(results.append)
    rig.writer.finish()
    (path,) = (path for path in rig.system.inodes if path.endswith("0007.checkpoint"))
    rig.system.spoil(path, 0)
    rig.store.scrub_next_checkpoint(results.append)
    rig.writer.finish()
    assert results[0] == ()
    assert "0000000000000007.checkpoint" in results[1][0]
    assert not rig.fatal
    assert rig.indices == [3]


def test_scrub_without_checkpoints_reports_no_corruption(rig):
    results: list = []
    rig.store.scrub_next_checkpoint(results.append)
    assert not results
    rig.writer.finish()
    assert results == [()]


# --- Receiving ------------------------------------------------------------------------------------


@pytest.fixture
def sent():
    """A checkpoint from another node, and its bytes."""
    other = Rig()
    taken = other.take(50)
    return taken, other.file(taken)


def test_received_checkpoint_becomes_base_when_installed(rig, sent):
    """It replaces all other checkpoints; a restart before that finds it still uninstalled."""
    checkpoint, data = sent
    rig.take(3)
    rig.take(7)
    rig.release(3)
    (received,) = rig.receive(checkpoint.digest, data)
    assert not received.installed
    assert rig.store.received == received
    assert rig.indices == [3, 7]
    rig.kill_and_open()
    assert rig.store.received == received
    assert rig.store.load(received) == loaded(50)
    rig.store.adopt_received_checkpoint(received)
    installed = rig.store.base
    assert rig.store.load(installed) == loaded(50)  # even before the rename is durable
    rig.writer.finish()
    for _ in range(2):
        assert installed == rig.store.newest == rig.store.base == checkpoint
        assert rig.store.received is None
        assert rig.names == ["0000000000000050.floor"]
        rig.kill_and_open()


def test_install_cancels_checkpoint_being_written(sent):
    """The checkpoint being written describes a ledger that has been replaced."""
    for steps in range(12):
        rig = Rig()
        (received,) = rig.receive(sent[0].digest, sent[1])
        rig.durable_index = 10 if steps % 2 else 0
        rig.begin(7)
        for _ in range(steps):
            if rig.writer.waiting:
                rig.writer.work()
        if not rig.store.is_writing:
            break
        rig.store.adopt_received_checkpoint(received)
        assert not rig.store.is_writing
        rig.durable_index = 10
        rig.store.finalize_checkpoint_if_log_synced()
        rig.writer.finish()
        assert not rig.done
        assert rig.names == ["0000000000000050.floor"]


def test_received_checkpoint_is_removed_when_discarded_or_superseded(rig, sent):
    checkpoint, data = sent
    rig.receive(checkpoint.digest, data)
    rig.store.discard_received_checkpoint()
    rig.writer.finish()
    assert rig.names == []
    rig.receive(checkpoint.digest, data)
    rig.take(51)
    rig.kill_and_open()
    assert rig.store.received is None
    assert rig.names == ["0000000000000051.checkpoint"]


def test_out_of_order_and_excess_chunks_are_ignored(rig, sent):
    """``offset`` is that of the next expected chunk."""
    checkpoint, data = sent
    incoming = rig.store.start_receiving(checkpoint.digest, len(data))
    written: list = []

    def next_offset_after_chunk_at(offset):
        incoming.add_chunk(offset, data[offset : offset + 64], written.append)
        return incoming.offset

    assert next_offset_after_chunk_at(64) == 0
    for chunk in range(4):
        assert next_offset_after_chunk_at(64 * chunk) == 64 * chunk + 64
    assert next_offset_after_chunk_at(256) == 256
    assert next_offset_after_chunk_at(0) == 256
    assert written == []
    rig.writer.finish()
    assert written == [64, 128, 192, 256]
    assert next_offset_after_chunk_at(256) == 320
    rig.writer.finish()
    with pytest.raises(MalformedError):
        incoming.add_chunk(320, bytes(len(data)), written.append)


@pytest.mark.parametrize("total", [0, 100, (4 << 30) + 1])
def test_implausible_total_size_is_rejected(rig, total):
    with pytest.raises(MalformedError):
        rig.store.start_receiving(bytes(32), total)


def test_corrupt_or_foreign_received_checkpoint_is_rejected_and_removed(rig, sent):
    checkpoint, data = sent
    for byte in range(0, len(data), 3):
        bad = data[:byte] + bytes([data[byte] ^ 4]) + data[byte + 1 :]
        (results,) = rig.receive(checkpoint.digest, bad)
        assert isinstance(results, MalformedError)
        assert rig.names == []
    (results,) = rig.receive(bytes(32), data)
    assert isinstance(results, MalformedError)
    (results,) = rig.receive(checkpoint.digest, data + b"x")
    assert isinstance(results, MalformedError)
    (results,) = rig.receive(checkpoint.digest, data[:-1])
    assert isinstance(results, MalformedError)
    assert rig.names == []
    assert not rig.fatal
    rig.open(cluster="others")
    (results,) = rig.receive(checkpoint.digest, data)
    assert "of cluster 'leads'" in str(results)


@pytest.mark.parametrize("kind", ["create", "allocate", "write"])
def test_full_disk_aborts_transfer_and_allows_retry(rig, sent, kind):
    checkpoint, data = sent
    rig.system.fail(kind, errno.ENOSPC, after=1 if kind == "write" else 0)
    incoming = rig.store.start_receiving(checkpoint.digest, len(data))
    results: list = []
    for chunk in range(3):
        incoming.add_chunk(64 * chunk, data[64 * chunk :][:64], results.append)
    rig.writer.finish()
    assert [type(one) for one in results if type(one) is not int] == [NoSpaceError]
    assert rig.names == []
    assert not rig.fatal
    assert isinstance(rig.receive(checkpoint.digest, data)[0], Checkpoint)


def test_transfer_cancelled_at_any_step_leaves_no_file(sent):
    checkpoint, data = sent
    for steps in range(30):
        rig = Rig(chunk_bytes=128)
        incoming = rig.store.start_receiving(checkpoint.digest, len(data))
        results: list = []
        for offset in range(0, len(data), 256):
            incoming.add_chunk(offset, data[offset : offset + 256], lambda _: None)
        assert incoming.is_complete
        incoming.finish(results.append)
        for _ in range(steps):
            if rig.writer.waiting:
                rig.writer.work()
        if results:
            assert steps > 5
            return
        incoming.cancel()
        assert isinstance(rig.receive(checkpoint.digest, data)[0], Checkpoint)
        assert rig.names == ["0000000000000050.install"]
        assert not results
    raise AssertionError("it never came to an end")


def test_received_checkpoint_corrupted_after_verification_is_dropped(rig, sent):
    (received,) = rig.receive(sent[0].digest, sent[1])
    rig.flip("0000000000000050.install", 1000)
    with pytest.raises(CorruptDataError):
        rig.store.load(received)
    rig.writer.finish()
    assert rig.store.received is None
    assert rig.names == []


# --- Closing, and the real disk ---


def test_closed_store_calls_no_callbacks(rig):
    rig.take(3)
    rig.begin(7)
    rig.store.scrub_next_checkpoint(rig.done.append)
    rig.store.close()
    rig.writer.close()
    assert not rig.done
    rig.kill_and_open()
    assert rig.names == ["0000000000000003.checkpoint"]


class Loop:
    """Minimal reactor: a queue of calls that the test runs."""

    def __init__(self) -> None:
        import queue

        self.calls = queue.SimpleQueue()

    def callLater(self, delay, call, /, *args) -> None:  # noqa: N802
        self.calls.put((call, args))

    def callFromThread(self, call, /, *args) -> None:  # noqa: N802
        self.calls.put((call, args))

    def until(self, condition) -> None:
        end_s = time.monotonic() + 120
        while not condition():
            call, args = self.calls.get(timeout=max(0.0, end_s - time.monotonic()))
            call(*args)


def test_full_lifecycle_with_real_files_and_threads(tmp_path):
    stores, loops, writers = [], [], []
    for name in ("a", "b"):
        loop = Loop()
        writer = IoThread(loop)
        (tmp_path / name).mkdir()
        store = CheckpointStore(
            f"{tmp_path}/{name}", cluster="leads", filesystem=DiskFileSystem(), background=writer
        )
        stores.append(store)
        loops.append(loop)
        writers.append(writer)
    (a, b), (loop, other) = stores, loops
    entry = (bytes(range(256)) * 4000, 7, 2)
    sections = (b"head", b"chunk" * 400_000, b"")
    done: list = []
    a.write_checkpoint(
        LastIncludedEntry(7, 2, 5, 6),
        entry,
        sections,
        is_log_durable=lambda: True,
        on_written=done.append,
    )
    loop.until(lambda: done)
    a.allow_compaction_to(7)
    loop.until(lambda: a.base)
    a.pin(a.base)
    incoming = b.start_receiving(a.base.digest, a.base.size_bytes)
    while not incoming.is_complete:
        written: list = []
        chunk = a.read(a.base, incoming.offset, 256 << 10)
        incoming.add_chunk(incoming.offset, chunk, written.append)
        other.until(lambda: written)  # noqa: B023  called within this iteration
    a.unpin(a.base)
    results: list = []
    incoming.finish(results.append)
    other.until(lambda: results)
    b.adopt_received_checkpoint(results[0])
    loaded = b.load(b.newest)
    assert loaded.entry == entry
    assert loaded.sections == sections
    b.scrub_next_checkpoint(results.append)
    other.until(lambda: results[1:])
    assert results[1] == ()
    for store, writer in zip(stores, writers, strict=True):
        store.close()
        writer.close()
    assert [path.name for path in (tmp_path / "b").iterdir()] == ["0000000000000007.floor"]
