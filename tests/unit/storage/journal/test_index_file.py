"""Segment index files: recovery from them gives the same log as a full scan."""

from __future__ import annotations

import contextlib
import errno
import random
import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crowd.model.errors import CorruptDataError, CorruptEntryError
from crowd.storage.journal.index_file import index_file_name
from crowd.storage.journal.metadata_file import open_metadata
from crowd.storage.journal.reader import CACHED_SEGMENTS_MAX
from crowd.storage.journal.recovery import recover
from tests.unit.storage.journal.fakes import PowerCutError
from tests.unit.storage.journal.rig import DIRECTORY, Rig
from tests.unit.storage.journal.test_crash import OPERATIONS, History


def long_log(*, segments: int = 12) -> Rig:
    """Build sealed segments with index files, plus an active segment."""
    rig = Rig(segment_bytes=300, cache_bytes=0)
    while len(rig.segments()) < segments:
        rig.add(b"%d" % rig.journal.last_index * 9, term=1 + rig.journal.last_index // 10)
        rig.settle()
    return rig


def found_with(rig: Rig, checkpoint_index: int):
    metadata_file = open_metadata(rig.system, DIRECTORY)
    return recover(rig.system, DIRECTORY, metadata_file.metadata, checkpoint_index)


def recovered_state(found) -> tuple:
    places = [
        (one.number, one.base, one.count, one.used_bytes) for one in found.segment_table.segments
    ]
    tail = found.tail
    return places, found.terms.runs, (tail.number, tail.salt, tail.used_bytes, tail.batch)


@settings(deadline=None, max_examples=300)
@given(st.lists(OPERATIONS, max_size=50), st.integers(0, 120), st.integers(0, 1 << 32))
def test_recovery_from_index_files_matches_full_scan(operations, checkpoint_index, seed):
    rig = Rig(segment_bytes=200, cache_bytes=0)
    history = History(rig)
    for operation in operations:
        history.do(operation)
    rig.settle()
    rig.journal.onOneSecondTimer()
    rig.settle()
    rig.journal.close()
    for name in rig.indexes():
        if random.Random(seed).random() < 0.2:
            rig.system.remove(f"{DIRECTORY}/{name}")
    read, indexed = found_with(rig, 0), found_with(rig, checkpoint_index)
    assert recovered_state(read) == recovered_state(indexed)
    assert read.commit_index == indexed.commit_index
    journal = rig.open(checkpoint_index=checkpoint_index)
    assert list(journal[:]) == history.log
    assert [journal.term_at(entry[1]) for entry in history.log] == [e[2] for e in history.log]


def test_every_sealed_segment_has_index_file():
    rig = long_log()
    numbers = range(1, len(rig.segments()))
    assert rig.indexes() == [index_file_name(number) for number in numbers]
    assert all(one.summary is None for one in rig.journal._segment_table.segments[:-1])


def test_startup_scans_only_segments_above_checkpoint():
    rig = long_log()
    model = rig.log
    rig.journal.close()
    rig.system.log.clear()
    rig.open()
    reads = rig.system.log.count("read")
    assert rig.log == model
    rig.system.kill()
    last = model[-1][1]
    assert found_with(rig, last).skipped_segments == len(rig.segments()) - 1
    assert found_with(rig, 0).skipped_segments == 0
    assert 3 < found_with(rig, last // 2).skipped_segments < len(rig.segments()) - 3
    rig.system.log.clear()
    rig.open(checkpoint_index=last)
    assert rig.system.log.count("read") < reads / 2
    assert rig.log == model
    rig.add(b"next", term=9)
    rig.write()
    assert rig.kill_and_open().last_index == last + 1


def test_commit_index_is_recovered_from_index_files():
    rig = Rig(segment_bytes=300)
    rig.add(*(bytes(20) for _ in range(5)))
    rig.write()
    rig.journal.setRaftCommitIndex(6)
    rig.add(bytes(250))
    rig.settle()
    rig.system.kill()
    assert found_with(rig, 7).commit_index == found_with(rig, 0).commit_index == 6


@pytest.mark.parametrize("what", ["missing", "flipped", "shortened", "foreign"])
def test_startup_rebuilds_bad_index_file(what):
    rig = long_log(segments=4)
    model = rig.log
    name, other = rig.indexes()[:2]
    whole = bytes(rig.inode(name).seen)
    if what == "missing":
        rig.system.remove(f"{DIRECTORY}/{name}")
    elif what == "flipped":
        rig.flip(name, 8 * 40)
    elif what == "shortened":
        del rig.inode(name).seen[-4:], rig.inode(name).disk[-4:]
    else:
        rig.damage(name, 0, bytes(rig.inode(other).seen))
    rig.kill_and_open(checkpoint_index=model[-1][1])
    assert rig.log == model
    rig.settle()
    assert bytes(rig.inode(name).disk) == whole
    assert rig.log == model


def test_index_file_corrupted_after_startup_is_rebuilt_on_use():
    rig = long_log(segments=4)
    model = rig.log
    rig.kill_and_open(checkpoint_index=model[-1][1])
    name = rig.indexes()[1]
    whole = bytes(rig.inode(name).seen)
    rig.flip(name, 8 * (len(whole) - 1))
    assert rig.log == model
    rig.settle()
    assert bytes(rig.inode(name).disk) == whole
    rig.kill_and_open(checkpoint_index=model[-1][1])
    rig.flip(name, 8 * (len(whole) - 1))
    rig.flip(rig.segments()[1], 8 * 150)
    index = rig.journal._segment_table.segments[1].base
    with pytest.raises(CorruptEntryError, match=rig.segments()[1]) as raised:
        rig.journal.entry(index)
    assert raised.value.index == index
    reported = []
    rig.journal.repair_entry(model[index - 1], reported.append)
    rig.write()
    assert reported == [False], "two flaws at once"
    rig.journal.scrub_next_chunk(reported.append)
    rig.settle()
    rig.journal.scrub_next_chunk(reported.append)
    rig.settle()
    assert rig.segments()[1] in reported[-1].corrupt_ranges[0].place


def test_index_file_of_other_segment_is_not_used():
    rig = long_log(segments=5)
    model = rig.log
    rig.kill_and_open(checkpoint_index=model[-1][1])
    name, other = rig.indexes()[1:3]
    whole = bytes(rig.inode(name).seen)
    rig.system.remove(f"{DIRECTORY}/{name}")
    rig.system.open(f"{DIRECTORY}/{name}", create=True).write(bytes(rig.inode(other).seen), 0)
    assert rig.log == model
    rig.settle()
    assert bytes(rig.inode(name).disk) == whole


def test_truncated_segment_below_checkpoint_can_be_repaired():
    """The node starts, and the corruption is detected when the entries are read."""
    rig = long_log(segments=4)
    model = rig.log
    name, segment = rig.segments()[1], rig.journal._segment_table.segments[1]
    inode = rig.inode(name)
    del inode.seen[200:], inode.disk[200:]
    rig.kill_and_open(checkpoint_index=model[-1][1])
    bad = []
    for entry in model:
        with contextlib.suppress(CorruptEntryError):
            assert rig.journal.entry(entry[1]) == entry
            continue
        bad.append(entry)
    assert bad[-1][1] == segment.last_index
    done = []
    for entry in bad:
        rig.journal.repair_entry(entry, done.append)
    rig.settle()
    assert all(done)
    assert rig.log == model


def test_corrupt_segment_header_is_repaired_from_index_file():
    rig = long_log(segments=4)
    model, name = rig.log, rig.segments()[1]
    whole = bytes(rig.inode(name).seen)
    rig.flip(name, 8 * 13)
    rig.kill_and_open()
    assert rig.log == model
    assert bytes(rig.inode(name).disk) == whole
    rig.flip(name, 8 * 13)
    rig.system.remove(f"{DIRECTORY}/{rig.indexes()[1]}")
    with pytest.raises(CorruptDataError, match=name):
        rig.kill_and_open()


def test_index_files_are_removed_with_their_segments():
    """This includes index files being written and those that reappear after a crash."""
    rig = Rig(segment_bytes=200, cache_bytes=0)
    for _ in range(6):
        rig.add(bytes(100))
        rig.write()
    assert rig.background.waiting
    rig.journal.deleteEntriesTo(4)
    rig.settle()
    numbers = [int(name[:16]) for name in rig.segments()]
    assert rig.indexes() == [index_file_name(number) for number in numbers[:-1]]
    for number in (1, numbers[-1], numbers[-1] + 1):
        rig.system.open(f"{DIRECTORY}/{index_file_name(number)}", create=True)
    rig.kill_and_open()
    assert rig.indexes() == [index_file_name(number) for number in numbers[:-1]]


def test_index_file_write_is_retried_after_full_disk():
    """The segment's offsets stay in memory until the write succeeds."""
    rig = Rig(segment_bytes=400, cache_bytes=0)
    rig.add(bytes(200))
    rig.settle()
    rig.add(bytes(200))
    rig.write()
    rig.system.fail("write", errno.ENOSPC)
    rig.settle()
    assert (rig.indexes(), rig.fatal) == ([], [])
    rig.journal.onOneSecondTimer()
    rig.settle()
    assert len(rig.indexes()) == 1
    assert not [name for name in rig.system.list_directory(DIRECTORY) if name.endswith("index.new")]
    assert [len(entry[0]) for entry in rig.log] == [1, 200, 200]


def test_i8_failed_sync_of_index_file_is_fatal():
    rig = Rig(segment_bytes=300)
    rig.add(bytes(200))
    rig.settle()
    rig.add(bytes(200))
    rig.write()
    rig.system.fail("sync", errno.EIO)
    rig.settle()
    assert len(rig.fatal) == 1


@pytest.mark.long
def test_i7_offsets_of_sealed_segments_are_loaded_on_demand_and_evicted():
    rig = Rig(segment_bytes=1 << 16, cache_bytes=1 << 14)

    def add(count: int) -> None:
        rig.system.log.clear()
        for number in range(count):
            rig.add(b"x")
            if number % 500 == 0:
                rig.settle()
        rig.settle()
        rig.system.log.clear()
        rig.reported.clear()

    def disk() -> int:
        return sum(len(inode.seen) + len(inode.disk) for inode in rig.system.inodes.values())

    add(30_000)
    before = disk()
    tracemalloc.start()
    add(60_000)
    size, _ = tracemalloc.get_traced_memory()
    assert (
        size - (disk() - before)
    ) / 60_000 < 3  # includes the limited cache; keeping all offsets would cost 4
    for index in range(2, 90_000, 1500):
        assert rig.journal.entry(index) == (b"x", index, 1)
    size, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert (
        size - (disk() - before)
    ) / 60_000 < 3  # includes the limited cache; keeping all offsets would cost 4
    assert len(rig.journal._reader._offsets) == CACHED_SEGMENTS_MAX


@pytest.mark.parametrize("cut", range(0, 90, 3))
@pytest.mark.long
def test_log_survives_crash_while_index_files_are_written_or_removed(cut):
    for seed in range(12):
        rig = Rig(segment_bytes=250, cache_bytes=0)
        durable = [rig.log[0]]
        rig.system.steps_left = cut
        first = 1
        with contextlib.suppress(PowerCutError):
            for number in range(9):
                rig.add(b"entry %d" % number * 5)
                rig.write()
                durable = rig.log
                first = rig.journal.first_index
                rig.background.finish()
                if number % 4 == 3:
                    rig.journal.deleteEntriesTo(3)
                    first = rig.journal.first_index
                    rig.settle()
        rig.system.crash(random.Random(seed))
        rng = random.Random(seed)
        rig.open(checkpoint_index=rng.choice([0, first, 100]))
        kept = [entry for entry in durable if entry[1] >= first]
        assert [entry for entry in rig.log if entry[1] >= first][: len(kept)] == kept
        model = rig.log
        rig.settle()
        assert rig.indexes() == [name.replace("segment", "index") for name in rig.segments()[:-1]]
        rig.kill_and_open(checkpoint_index=100)
        assert rig.log == model


@pytest.mark.parametrize("cut", range(40))
@pytest.mark.long
def test_d5_crash_during_log_reset_leaves_old_or_new_log(cut):
    """D5: installing a snapshot replaces the log atomically; old files are removed afterwards."""
    for seed in range(10):
        rig = Rig(segment_bytes=250, cache_bytes=0)
        for number in range(9):
            rig.add(b"entry %d" % number * 5)
            rig.settle()
        old = rig.log
        new = [(b"snapshot", 500, 7)]
        rig.system.steps_left = cut
        durable = dropped = False
        with contextlib.suppress(PowerCutError):
            rig.journal.clear()
            rig.journal.add(*new[0])
            rig.settle()
            durable = rig.journal.durable_index == 500
            rig.journal.deleteEntriesTo(0)
            rig.settle()
            dropped = True
        rig.system.crash(random.Random(seed))
        rig.open(checkpoint_index=random.Random(seed).choice([0, 5, 500]))
        assert rig.log == new or (rig.log == old and not durable)
        if dropped:
            assert len(rig.segments()) == 1
            assert rig.indexes() == []
        rig.add(b"next", term=8)
        rig.settle()
        model = rig.log
        rig.kill_and_open(checkpoint_index=500)
        assert rig.log == model
