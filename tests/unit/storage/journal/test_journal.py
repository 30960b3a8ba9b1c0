"""The journal's interface to pysyncobj and the engine."""

from __future__ import annotations

import errno
import os
import random
import tracemalloc
from array import array

import pytest

from crowd.model.errors import DataDirectoryError, StorageFailedError
from crowd.storage.journal.format import decode_entry
from crowd.storage.journal.preallocation import CHUNK_BYTES, LARGE_BATCH_BYTES
from tests.unit.storage.journal.fakes import PowerCutError
from tests.unit.storage.journal.rig import DIRECTORY, Rig

NO_OP = (b"\x01", 1, 0)


def test_new_journal_holds_durable_pysyncobj_noop_entry():
    rig = Rig()
    assert rig.log == [NO_OP]
    assert rig.journal.durable_index == rig.journal.last_index == rig.journal.first_index == 1
    assert rig.journal.getRaftCommitIndex() == 1
    assert (rig.journal.getCurrentTerm(), rig.journal.getVotedForNodeId()) == (0, None)


def test_indexing_and_slicing_behave_like_list():
    rig = Rig(segment_bytes=300, cache_bytes=600)
    rig.add(*(b"%d" % n * 10 for n in range(40)), term=3)
    rig.write()
    model = [NO_OP, *((b"%d" % n * 10, n + 2, 3) for n in range(40))]
    journal = rig.journal
    assert len(journal) == 41
    for place in range(-41, 41):
        assert journal[place] == model[place]
    for start, stop in ((0, 41), (3, 9), (-5, None), (None, 2), (39, 60), (7, 3)):
        view = journal[start:stop]
        assert list(view) == model[start:stop]
        assert len(view) == len(model[start:stop])
    assert list(journal[2:30][5:9]) == model[7:11]
    assert journal[2:30][-1] == model[29]
    for place in (41, -42):
        with pytest.raises(IndexError):
            journal[place]
    with pytest.raises(IndexError):
        journal[2:30][28]


def test_entries_by_index_respect_byte_limit_across_segments():
    """At least one entry is returned, whatever the limit."""
    rig = Rig(segment_bytes=700, cache_bytes=900)
    rig.add(*(bytes([n]) * 50 for n in range(40)), term=3)
    rig.write()
    journal = rig.journal
    for index in range(2, 42):
        assert journal.entry(index) == (bytes([index - 2]) * 50, index, 3)
        assert journal.entries(index, 0) == [journal.entry(index)]
        few = journal.entries(index, 170)
        assert [entry[1] for entry in few] == list(range(index, index + len(few)))
        assert len(few) in (min(4, 42 - index), min(3, 42 - index), min(2, 42 - index))
    assert journal.entries(2, 10**6) == rig.log[1:]
    assert journal.entries(42, 100) == []
    assert [journal.term_at(index) for index in (1, 2, 41)] == [0, 3, 3]
    for index in (0, 42):
        with pytest.raises(IndexError):
            journal.entry(index)
        with pytest.raises(IndexError):
            journal.term_at(index)


def test_extents_locate_only_durable_untruncated_entries():
    """Another process uses the extents to read entries from the segment files."""
    rig = Rig()
    for k in range(40):
        rig.add(b"%d" % k * 99)
        if k % 7 == 0:
            rig.write()
        if k == 20:
            rig.journal.deleteEntriesFrom(rig.journal.last_index - rig.journal.first_index - 4)
    rig.write()
    rig.settle()
    rig.add(b"not durable")
    index, found = rig.journal.first_index, []
    while index <= rig.journal.durable_index:
        stretch = rig.journal.locate_entries(index, rig.journal.last_index, 1_000)
        starts = array("I")
        starts.frombytes(stretch.starts)
        data = rig.system.open(stretch.path).read(stretch.end - starts[0], starts[0])
        assert len(data) <= 1_000 or len(starts) == 1
        for start in starts:
            entry = decode_entry(data, stretch.salt, start - starts[0])
            assert entry is not None
            found.append(entry)
        assert found[-1][1] == index + len(starts) - 1
        index += len(starts)
    assert found == list(rig.journal[:-1])


def test_buffered_entries_share_one_write():
    """Entries of one reactor turn form a batch; those added during its write form the next."""
    rig = Rig()
    before = rig.system.log.count("sync")
    rig.add(b"a", b"b", b"c")
    assert rig.writer.waiting == 0
    rig.start()
    rig.add(b"d")
    rig.add(b"e")
    rig.start()
    assert rig.writer.waiting == 1
    rig.writer.work()
    assert rig.reported == [4]
    rig.writer.work()
    assert rig.reported == [4, 6]
    assert rig.system.log.count("sync") == before + 2
    assert rig.journal.counters.batches == 2
    assert rig.journal.counters.entries == 5


def test_i1_entry_is_not_durable_before_sync_returns():
    """I1: `on_durable` fires after the sync, and never synchronously from `add`."""
    rig = Rig()
    rig.add(b"a")
    assert rig.journal.durable_index == 1
    rig.start()
    assert rig.journal.durable_index == 1
    at = len(rig.system.log)
    report = rig.writer.do()
    assert rig.system.log[at:] == ["write", "sync"]
    assert (rig.journal.durable_index, rig.reported) == (1, [])
    rig.writer.report(*report)
    assert (rig.journal.durable_index, rig.reported) == (2, [2])


def test_entries_truncated_during_write_do_not_become_durable():
    rig = Rig()
    rig.add(b"a", b"b", b"c")
    rig.start()
    rig.journal.deleteEntriesFrom(2)
    rig.add(b"B", b"C", term=2)
    rig.writer.work()
    assert rig.journal.durable_index == 2
    assert rig.log == [NO_OP, (b"a", 2, 1), (b"B", 3, 2), (b"C", 4, 2)]
    rig.write()
    assert rig.journal.durable_index == 4
    model = rig.log
    assert list(rig.kill_and_open()[:]) == model


def test_truncation_of_durable_entries_survives_restart():
    rig = Rig(segment_bytes=200)
    rig.add(*(b"old%d" % n for n in range(20)), term=1)
    rig.write()
    rig.journal.deleteEntriesFrom(5)
    assert (rig.journal.durable_index, rig.journal.last_index, rig.journal.last_term) == (5, 5, 1)
    rig.add(b"new", term=2)
    rig.write()
    model = rig.log
    assert model[-1] == (b"new", 6, 2)
    rig.kill_and_open()
    assert rig.log == model
    assert [rig.journal.term_at(index) for index in range(1, 7)] == [0, 1, 1, 1, 1, 2]


def test_truncated_buffered_entries_are_never_written():
    rig = Rig()
    rig.add(b"a", b"b")
    rig.journal.deleteEntriesFrom(2)
    rig.add(b"c")
    assert rig.journal.unwritten_bytes == 2
    rig.write()
    assert rig.log == [NO_OP, (b"a", 2, 1), (b"c", 3, 1)]
    assert rig.journal.counters.batches == 1
    model = rig.log
    assert list(rig.kill_and_open()[:]) == model


def test_entire_log_can_be_truncated():
    rig = Rig()
    rig.add(b"a")
    rig.write()
    rig.journal.deleteEntriesFrom(0)
    assert (len(rig.journal), rig.journal.last_index, rig.journal.last_term) == (0, 0, 0)
    for place in (0, -1):
        with pytest.raises(IndexError):
            rig.journal[place]
    rig.journal.add(b"\x01", 1, 0)
    rig.write()
    rig.kill_and_open()
    assert rig.log == [NO_OP]


def test_d5_clearing_log_is_atomic():
    """D5: a crash leaves either the old log or the start of the new one."""
    rig = Rig(segment_bytes=200)
    rig.add(*(b"old%d" % n for n in range(20)))
    rig.write()
    old = rig.log
    rig.add(b"gathered")
    rig.journal.clear()
    assert len(rig.journal) == 0
    rig.write()
    assert list(rig.kill_and_open()[:]) == old
    rig.journal.clear()
    rig.journal.add(b"one", 100, 7)
    rig.journal.add(b"two", 101, 7)
    assert rig.journal.durable_index == 0
    rig.write()
    assert rig.journal.durable_index == 101
    assert rig.log == [(b"one", 100, 7), (b"two", 101, 7)]
    rig.kill_and_open()
    assert rig.log == [(b"one", 100, 7), (b"two", 101, 7)]
    assert (rig.journal.first_index, rig.journal.getCurrentTerm()) == (100, 7)


def test_write_in_flight_during_clear_makes_nothing_durable():
    rig = Rig()
    rig.add(b"a", b"b")
    rig.start()
    rig.journal.clear()
    rig.journal.add(b"one", 2, 7)
    rig.writer.work()
    assert rig.journal.durable_index == 0
    rig.write()
    assert rig.log == [(b"one", 2, 7)]
    assert list(rig.kill_and_open()[:]) == [(b"one", 2, 7)]


def test_compaction_removes_whole_segments_and_frees_space():
    rig = Rig(segment_bytes=300, cache_bytes=500)
    rig.add(*(bytes(40) for n in range(60)))
    for _ in range(30):
        rig.write()
        rig.add(bytes(40))
    rig.write()
    files, stored = len(rig.segments()), rig.journal.stored_bytes
    assert files > 3
    last = rig.journal.last_index
    rig.journal.deleteEntriesTo(70)
    first = rig.journal.first_index
    assert 60 < first <= 71
    assert rig.journal[0][1] == first
    rig.write()
    assert len(rig.segments()) < files
    assert rig.journal.stored_bytes < stored
    assert len(rig.journal) == last - first + 1
    with pytest.raises(IndexError):
        rig.journal.entry(first - 1)
    model = rig.log
    rig.kill_and_open()
    assert (rig.journal.first_index, rig.log) == (first, model)
    assert rig.journal.term_at(first) == 1


def test_compaction_stops_before_first_non_durable_entry():
    rig = Rig(segment_bytes=200)
    for _ in range(10):
        rig.add(bytes(100))
        rig.write()
    rig.add(bytes(100), bytes(100))
    rig.journal.deleteEntriesTo(1000)
    assert rig.journal.first_index <= rig.journal.durable_index
    rig.write()
    model = rig.log
    assert list(rig.kill_and_open()[:]) == model


def test_index_gap_lower_term_or_oversized_command_is_rejected():
    rig = Rig()
    rig.add(b"a", term=5)
    for command, index, term in ((b"", 4, 5), (b"", 2, 5), (b"", 3, 4), (bytes(1 << 27), 3, 5)):
        with pytest.raises(ValueError, match=r"entry|command"):
            rig.journal.add(command, index, term)
    assert rig.journal.last_index == 2


def test_vote_is_pending_until_both_copies_are_synced():
    """Covers D7 and D8."""
    rig = Rig()
    rig.journal.setCurrentTerm(4, "b")
    assert rig.journal.vote_pending
    assert rig.journal._hard_state.stored != (4, "b")
    assert (rig.journal.getCurrentTerm(), rig.journal.getVotedForNodeId()) == (4, "b")
    at = len(rig.system.log)
    report = rig.writer.do()
    assert rig.system.log[at:] == ["write", "sync", "write", "sync"]
    assert rig.journal.vote_pending
    rig.writer.report(*report)
    assert not rig.journal.vote_pending
    assert rig.journal._hard_state.stored == (4, "b")
    assert rig.reported == [1]
    rig.kill_and_open()
    assert (rig.journal.getCurrentTerm(), rig.journal.getVotedForNodeId()) == (4, "b")


def test_term_updates_during_write_are_coalesced():
    rig = Rig()
    rig.journal.setCurrentTerm(4, None)
    for term in range(5, 50):
        rig.journal.setCurrentTerm(term, None)
    rig.journal.setCurrentTerm(50, "c")
    rig.writer.work()
    assert rig.journal._hard_state.stored == (4, None)
    assert rig.journal.vote_pending
    rig.writer.work()
    assert rig.journal._hard_state.stored == (50, "c")
    assert rig.writer.waiting == 0


def test_restart_takes_higher_term_from_log_and_clears_vote():
    rig = Rig()
    rig.journal.setCurrentTerm(4, "b")
    rig.write()
    rig.add(b"x", term=6)
    rig.write()
    rig.kill_and_open()
    assert (rig.journal.getCurrentTerm(), rig.journal.getVotedForNodeId()) == (6, None)
    assert not rig.journal.vote_pending


def test_bootstrap_record_is_visible_once_durable_and_after_restart():
    rig = Rig()
    done = []
    rig.journal.setCurrentTerm(1, "a")
    rig.journal.save_raft_config(b"config", lambda: done.append(rig.journal.encoded_raft_config))
    assert rig.journal.encoded_raft_config == b""
    rig.write()
    assert done == [b"config"]
    journal_id = rig.journal.journal_id
    rig.kill_and_open()
    assert (rig.journal.encoded_raft_config, rig.journal.journal_id) == (b"config", journal_id)
    assert len(journal_id) == 16
    assert rig.journal._hard_state.stored == (1, "a")


def test_commit_index_is_persisted_with_next_batch_or_within_one_second():
    """The recovered commit index never exceeds the last log index."""
    rig = Rig()
    rig.add(b"a", b"b")
    rig.write()
    rig.journal.setRaftCommitIndex(3)
    rig.journal.onOneSecondTimer()
    rig.write()
    batches = rig.journal.counters.batches
    rig.journal.onOneSecondTimer()
    assert rig.writer.waiting == 0, "nothing to say: an idle node writes nothing"
    assert rig.journal.counters.batches == batches
    assert rig.kill_and_open().getRaftCommitIndex() == 3
    rig.journal.setRaftCommitIndex(9)
    rig.add(b"c")
    rig.write()
    assert rig.kill_and_open().getRaftCommitIndex() == 4


def test_writes_pause_on_full_disk_and_resume_without_loss():
    rig = Rig(segment_bytes=400, reserve=False)
    rig.add(bytes(200))
    rig.system.fail("allocate", errno.ENOSPC)
    rig.write()
    rig.add(bytes(200), b"small")
    rig.write()
    assert rig.journal.full
    assert (rig.journal.durable_index, rig.reported, rig.fatal) == (2, [2], [])
    rig.add(b"more")
    rig.journal.deleteEntriesFrom(4)
    rig.add(b"other")
    rig.write()
    assert rig.journal.durable_index == 2
    assert rig.journal.unwritten_bytes == 210
    rig.journal.retry_after_disk_full()
    rig.write()
    assert not rig.journal.full
    assert rig.journal.durable_index == 5
    model = rig.log
    assert list(rig.kill_and_open()[:]) == model
    assert model[2:] == [(bytes(200), 3, 1), (b"small", 4, 1), (b"other", 5, 1)]


@pytest.mark.parametrize(
    ("step", "after", "times"),
    [
        ("create", 0, 1),  # the next segment
        ("allocate", 0, 1),
        ("write", 1, 1),  # its header
        ("write", 4, 1),  # a batch, after the header and both metadata copies
    ],
)
def test_write_failing_with_enospc_is_undone_and_retried_by_timer(step, after, times):
    rig = Rig(segment_bytes=400, reserve=False)
    rig.add(bytes(200))
    rig.system.fail(step, errno.ENOSPC, after=after, times=times)
    rig.write()
    rig.add(bytes(300))
    rig.journal.deleteEntriesFrom(1)
    rig.add(b"x" * 300, b"y", term=2)
    rig.write()
    assert rig.journal.full
    rig.journal.deleteEntriesFrom(2)
    rig.journal.onOneSecondTimer()
    rig.write()
    assert (rig.journal.full, rig.journal.durable_index) == (False, 2)
    assert rig.log == [NO_OP, (b"x" * 300, 2, 2)]
    assert list(rig.kill_and_open()[:]) == [NO_OP, (b"x" * 300, 2, 2)]


def test_next_segment_is_preallocated():
    """Space is allocated at once and zero-filled in chunks; a failure to fill is harmless."""
    rig = Rig(segment_bytes=4 * CHUNK_BYTES)
    assert rig.journal.is_next_segment_reserved
    spare = rig.inode("spare.new")
    assert (len(spare.seen), spare.disk) == (4 * CHUNK_BYTES, b""), "no zeros were written"
    rig.add(bytes(CHUNK_BYTES))
    rig.write()
    rig.add(b"not half full")
    rig.write()
    assert spare.disk == b""
    rig.add(bytes(2 * CHUNK_BYTES))
    rig.write()
    rig.add(bytes(LARGE_BATCH_BYTES))
    rig.write()
    assert spare.disk == b"", "large batches ask for no zeros"
    rig.add(b"x")
    rig.write()
    assert len(spare.disk) == 4 * CHUNK_BYTES, "a piece is written, and so the length"
    rig.system.fail("write", errno.ENOSPC, after=1)
    rig.add(b"x")
    rig.write()
    assert (rig.journal.full, rig.journal.is_next_segment_reserved) == (False, True)
    rig.add(bytes(2 * CHUNK_BYTES))
    rig.write()
    assert len(rig.segments()) == 2
    model = rig.log
    assert list(rig.kill_and_open()[:]) == model


def test_preallocated_segment_is_used_on_full_disk_and_renewed_later():
    rig = Rig(segment_bytes=400)
    for step in ("create", "allocate"):
        rig.system.fail(step, errno.ENOSPC, times=100)
    for _ in range(2):
        rig.add(bytes(150))
        rig.write()
    assert len(rig.segments()) == 2
    assert (rig.journal.full, rig.journal.is_next_segment_reserved) == (False, False)
    rig.add(bytes(300))
    rig.write()
    assert rig.journal.full, "the reserve is one segment"
    rig.journal.deleteEntriesTo(2)
    rig.journal.onOneSecondTimer()
    rig.settle()
    assert (rig.journal.full, rig.journal.is_next_segment_reserved) == (True, False)
    rig.system.faults.clear()
    rig.journal.onOneSecondTimer()
    rig.settle()
    assert (rig.journal.full, rig.journal.is_next_segment_reserved) == (False, True)
    model = rig.log
    assert list(rig.kill_and_open()[:]) == model


def test_oversized_record_on_full_disk_keeps_preallocated_segment():
    rig = Rig(segment_bytes=400)
    rig.system.fail("allocate", errno.ENOSPC)
    rig.add(bytes(600))
    rig.write()
    assert (rig.journal.full, rig.journal.is_next_segment_reserved) == (True, True)
    rig.journal.retry_after_disk_full()
    rig.write()
    assert rig.journal.durable_index == 2


def test_entries_truncated_during_enospc_write_are_not_retried():
    rig = Rig()
    rig.add(b"a")
    rig.write()
    (name,) = rig.segments()
    before = bytes(rig.inode(name).seen).rstrip(b"\0")
    rig.system.fail("write", errno.ENOSPC)
    rig.add(b"b" * 100, b"c" * 100, b"d" * 100)
    rig.start()
    rig.journal.deleteEntriesFrom(4)
    rig.add(b"D", term=2)
    rig.writer.work()
    assert bytes(rig.inode(name).seen) == before, "half a batch was left behind"
    rig.journal.deleteEntriesFrom(3)
    rig.add(b"C", term=3)
    rig.journal.retry_after_disk_full()
    rig.write()
    model = [NO_OP, (b"a", 2, 1), (b"b" * 100, 3, 1), (b"C", 4, 3)]
    assert rig.log == model
    assert rig.journal.durable_index == 4
    assert list(rig.kill_and_open()[:]) == model


def test_clear_on_full_disk_discards_pending_entries():
    rig = Rig(segment_bytes=400)
    rig.system.fail("write", errno.ENOSPC)
    rig.add(b"a")
    rig.start()
    rig.journal.clear()
    rig.journal.add(b"one", 50, 2)
    rig.write()
    assert rig.journal.full
    rig.journal.retry_after_disk_full()
    rig.write()
    assert rig.log == [(b"one", 50, 2)]
    assert list(rig.kill_and_open()[:]) == [(b"one", 50, 2)]


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_i8_failed_fsync_is_fatal(code):
    """I8: any errno is reported once, and nothing becomes durable afterwards."""
    rig = Rig()
    rig.system.fail("sync", code)
    rig.add(b"a")
    rig.write()
    assert len(rig.fatal) == 1
    assert isinstance(rig.fatal[0], StorageFailedError)
    syncs = rig.system.log.count("sync")
    rig.add(b"b")
    rig.journal.setCurrentTerm(9, "c")
    rig.journal.onOneSecondTimer()
    rig.journal.retry_after_disk_full()
    rig.write()
    assert rig.system.log.count("sync") == syncs, "an fsync is never tried again"
    assert (rig.journal.durable_index, rig.reported, len(rig.fatal)) == (1, [], 1)
    assert rig.journal.vote_pending
    rig.journal.close()


@pytest.mark.parametrize("step", ["write", "rename", "sync_directory", "remove"])
def test_i8_io_error_is_fatal(step):
    rig = Rig(segment_bytes=200)
    for _ in range(3):
        rig.add(bytes(100))
        rig.write()
    rig.system.fail(step, errno.EIO)
    rig.journal.deleteEntriesTo(3)
    rig.add(bytes(100))
    rig.write()
    assert [type(error) for error in rig.fatal] == [StorageFailedError]
    assert rig.journal.durable_index == 4


def test_i8_restart_after_failed_fsync_ignores_page_cache():
    rig = Rig()
    rig.add(b"safe")
    rig.write()
    rig.system.fail("sync", errno.EIO)
    rig.add(b"lost")
    rig.write()
    rig.kill_and_open()
    assert rig.log == [NO_OP, (b"safe", 2, 1)]


def test_startup_syncs_writes_left_by_killed_process():
    rig = Rig()
    rig.add(b"a")
    rig.start()
    rig.system.steps_left = 1  # the write happens, the sync does not
    with pytest.raises(PowerCutError):
        rig.writer.work()
    rig.kill_and_open()
    assert rig.journal.durable_index == rig.journal.last_index == 2
    rig.system.crash(random.Random(1))
    rig.open()
    assert rig.log == [NO_OP, (b"a", 2, 1)]


def test_startup_rewrites_both_vote_copies_after_failed_sync():
    rig = Rig()
    rig.journal.setCurrentTerm(3, "b")
    rig.system.fail("sync", errno.EIO, after=1)
    rig.write()
    assert len(rig.fatal) == 1
    rig.kill_and_open()
    disk = bytes(rig.inode("memory").disk)
    assert disk[:8192] == disk[8192:]
    assert (rig.journal.getCurrentTerm(), rig.journal.getVotedForNodeId()) == (3, "b")


def test_startup_removes_partial_and_compacted_segments():
    rig = Rig(segment_bytes=200)
    for _ in range(4):
        rig.add(bytes(100))
        rig.write()
    old = rig.segments()[0]
    content = bytes(rig.inode(old).disk)
    rig.journal.deleteEntriesTo(3)
    rig.write()
    first = rig.journal.first_index
    for name in (old, "0000000000000009.segment.new"):
        rig.system.open(f"{DIRECTORY}/{name}", create=True).write(content, 0)
    rig.kill_and_open()
    assert rig.journal.first_index == first > 1
    assert old not in rig.segments()
    assert "0000000000000009.segment.new" not in rig.system.list_directory(DIRECTORY)


def test_startup_on_full_disk_truncates_torn_tail():
    rig = Rig()
    rig.add(b"torn")
    rig.cut_off()
    (name,) = rig.segments()
    used = len(rig.inode(name).seen.rstrip(b"\0"))
    rig.flip(name, 8 * (used - 1))
    rig.system.fail("allocate", errno.ENOSPC)
    rig.open()
    assert rig.log == [NO_OP]
    rig.add(b"new")
    rig.write()
    assert list(rig.kill_and_open()[:]) == [NO_OP, (b"new", 2, 1)]


def test_close_flushes_buffer_and_unlocks_directory():
    rig = Rig()
    rig.add(b"a")
    rig.journal.close()
    rig.journal.close()
    assert rig.reported == []
    rig.open()
    assert rig.log == [NO_OP, (b"a", 2, 1)]
    rig.journal._destroy()
    rig.open()


def test_close_on_full_disk_does_not_mark_stale_entries_committed():
    """The disk still has the replaced tail, but the commit index refers to its replacement."""
    rig = Rig(segment_bytes=400, reserve=False)
    rig.add(b"stale", b"stale")
    rig.write()
    for step in ("allocate", "write"):
        rig.system.fail(step, errno.ENOSPC, times=100)
    rig.journal.deleteEntriesFrom(1)
    rig.add(b"right", b"right", term=2)
    rig.write()
    assert rig.journal.full
    rig.journal.setRaftCommitIndex(3)
    rig.system.faults.clear()  # space becomes available just before closing
    rig.journal.close()
    rig.open()
    assert rig.log[1:] == [(b"stale", 2, 1), (b"stale", 3, 1)]
    assert rig.journal.getRaftCommitIndex() == 1


def test_fsync_failure_during_close_is_raised():
    """I8 also holds for the final write."""
    rig = Rig()
    rig.add(b"a")
    rig.system.fail("sync", errno.EIO)
    with pytest.raises(StorageFailedError):
        rig.journal.close()
    rig.kill_and_open()


def test_two_processes_cannot_share_a_directory():
    """The error names the process that holds the lock."""
    rig = Rig()
    with pytest.raises(DataDirectoryError, match="process"):
        rig.open()


def test_directory_of_other_node_or_cluster_is_rejected():
    rig = Rig()
    rig.journal.close()
    for cluster, node in (("leads", "b"), ("orders", "a")):
        with pytest.raises(
            DataDirectoryError, match=f"'a' of cluster 'leads'; expected node '{node}'"
        ):
            rig.open(cluster=cluster, node=node)
    rig.open()


def test_entry_larger_than_segment_is_written_and_read_back():
    rig = Rig(segment_bytes=300)
    rig.add(b"small", b"x" * 5000, b"small")
    rig.write()
    rig.add(b"y" * 5000)
    rig.write()
    model = rig.log
    rig.kill_and_open()
    assert rig.log == model
    assert [len(entry[0]) for entry in model] == [1, 5, 5000, 5, 5000]


@pytest.mark.long
def test_i7_stored_entry_uses_under_twelve_bytes_of_memory():
    rig = Rig(segment_bytes=1 << 24, cache_bytes=1 << 16)
    journal = rig.journal
    command = b"x"
    count = 200_000

    def add(first: int, last: int) -> None:
        for index in range(first, last):
            journal.add(command, index, 1)
            if index % 5000 == 0:
                rig.write()
        rig.write()

    add(2, 20_000)
    before_disk = sum(len(inode.seen) + len(inode.disk) for inode in rig.system.inodes.values())
    tracemalloc.start()
    add(20_000, count)
    size, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    disk = sum(len(inode.seen) + len(inode.disk) for inode in rig.system.inodes.values())
    assert (size - (disk - before_disk)) / (count - 20_000) < 12
    assert journal.entry(30_000) == (b"x", 30_000, 1)


def test_uncreatable_directory_raises_directory_error():
    rig = Rig()
    rig.journal.close()

    def refuse(path: str) -> None:
        raise PermissionError(errno.EACCES, "Permission denied", path)

    rig.system.make_directory = refuse
    with pytest.raises(
        DataDirectoryError, match=f"{DIRECTORY}: user {os.geteuid()} has no write permission"
    ):
        rig.open()


def test_background_failure_during_close_is_not_reported_as_fatal():
    """The index file that could not be written is rebuilt at the next startup."""
    rig = Rig(segment_bytes=400)
    while len(rig.segments()) < 2:
        rig.add(b"x" * 100)
        rig.write()
    assert rig.background.waiting, "the first segment's index file is not written yet"
    log = rig.log
    rig.system.fail("write", errno.EIO)
    rig.journal.close()
    assert rig.fatal == []
    rig.open()
    rig.settle()
    assert rig.log == log
    assert len(rig.indexes()) == 1
