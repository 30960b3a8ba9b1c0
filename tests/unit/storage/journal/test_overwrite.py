"""Erasure of a log entry: crash-safe replacement by an entry of the same length."""

from __future__ import annotations

import contextlib
import errno
import itertools
import random

import pytest
from twisted.internet.task import Clock
from twisted.logger import capturedLogs, formatEvent

from crowd.ledger.erasures import ErasureTask
from crowd.storage.erasure import LogEraser, _LogErasurePass
from tests.unit.storage.journal.fakes import PowerCutError
from tests.unit.storage.journal.rig import DIRECTORY, Rig

SECRET = b"ana@example.com"


def filled(*, cache_bytes: int = 0) -> Rig:
    rig = Rig(segment_bytes=400, cache_bytes=cache_bytes)
    for number in range(10):
        rig.add(b"%d" % number * 20, SECRET * 2 if number == 4 else b"other", b"beside it")
        rig.write()
    rig.journal.onOneSecondTimer()
    rig.settle()
    return rig


def erase(rig: Rig, index: int) -> list[bool]:
    done: list[bool] = []
    command, _, term = rig.journal.entry(index)
    rig.journal.overwrite_entry((bytes(len(command)), index, term), done.append)
    rig.settle()
    return done


def index_of_secret(rig: Rig) -> int:
    return next(index for command, index, _ in rig.log if command.startswith(SECRET))


@pytest.mark.parametrize("cache_bytes", [0, 1 << 12])
def test_replaced_entry_leaves_no_trace_and_other_entries_are_unchanged(cache_bytes):
    rig = filled(cache_bytes=cache_bytes)
    model, index = rig.log, index_of_secret(rig)
    assert erase(rig, index) == [True]
    model[index - 1] = (bytes(len(SECRET) * 2), index, 1)
    assert rig.log == model
    assert rig.journal.maintenance_counters.repairs == 0, "nothing was bad"
    rig.kill_and_open()
    assert rig.log == model
    for name in rig.system.list_directory(DIRECTORY):
        assert SECRET not in bytes(rig.inode(name).seen), name
    assert "redo" not in rig.system.list_directory(DIRECTORY)


def test_read_during_replacement_returns_new_entry():
    """The record on disk may be partly old and partly new at that time."""
    rig = filled()
    index = index_of_secret(rig)
    rig.journal.overwrite_entry((bytes(30), index, 1), lambda _: None)
    assert rig.journal.entry(index) == (bytes(30), index, 1)
    assert rig.log[index - 1] == (bytes(30), index, 1)
    rig.settle()


def test_range_read_during_replacement_stops_before_a_torn_record():
    rig = filled()
    model, index = rig.log, index_of_secret(rig)
    rig.journal.overwrite_entry((bytes(30), index, 1), lambda _: None)
    name = next(name for name in rig.segments() if SECRET in bytes(rig.inode(name).seen))
    rig.damage(name, bytes(rig.inode(name).seen).index(SECRET), bytes(10))
    assert rig.journal.entries(index - 1, 1 << 20) == [model[index - 2]]
    assert rig.journal.entries(index, 1 << 20) == [(bytes(30), index, 1), *model[index:]]
    rig.settle()


def test_entry_in_last_batch_is_not_replaced():
    """A tear there would look like a torn append. Another batch follows within a second."""
    rig = filled()
    rig.add(SECRET)
    rig.write()
    last = rig.journal.last_index
    assert erase(rig, last) == [False]
    assert rig.journal.entry(last)[0] == SECRET
    rig.journal.onOneSecondTimer()
    rig.settle()
    assert erase(rig, last) == [True]


@pytest.mark.parametrize("power", [True, False])
def test_crash_at_any_step_leaves_old_or_new_entry(power):
    """The record must never be torn: a single-node cluster has no peer to repair it from."""
    found = set()
    for steps in range(12):
        for seed in range(20):
            rig = filled()
            model, index = rig.log, index_of_secret(rig)
            rig.system.steps_left = steps
            with contextlib.suppress(PowerCutError):
                erase(rig, index)
            if power:
                rig.system.crash(random.Random(seed))
            else:
                rig.system.kill()
            rig.open()  # no checkpoint, so every record is verified
            log = rig.log
            found.add(log[index - 1][0])
            log[index - 1] = model[index - 1]
            assert log == model
    assert found == {SECRET * 2, bytes(30)}


def test_failed_sync_of_the_redo_file_is_fatal_even_on_a_full_disk():
    rig = filled()
    index = index_of_secret(rig)
    rig.system.fail("sync", errno.ENOSPC)
    assert erase(rig, index) != [True]
    assert rig.fatal


@pytest.mark.parametrize("step", ["create", "write", "rename"])
def test_erasure_waits_for_space_for_its_redo_file_and_says_so_once(step):
    rig = filled()
    model, index = rig.log, index_of_secret(rig)
    rig.system.fail(step, errno.ENOSPC, times=4)
    with capturedLogs() as events:
        assert erase(rig, index) == erase(rig, index) == [False]
    [warning] = map(formatEvent, events)
    assert "erasure, and so compaction, waits until you free some space" in warning
    assert (rig.log, rig.fatal) == (model, [])
    assert not [name for name in rig.system.list_directory(DIRECTORY) if name.startswith("redo")]
    assert erase(rig, index) == [True]


@pytest.mark.parametrize("seed", range(10))
def test_crash_during_an_erasure_on_a_full_disk_tears_no_record(seed):
    for steps in range(8):
        rig = filled()
        model = rig.log
        rig.system.fail("create", errno.ENOSPC, times=2)
        rig.system.steps_left = steps
        with contextlib.suppress(PowerCutError):
            erase(rig, index_of_secret(rig))
        rig.system.crash(random.Random(seed))
        rig.open()
        assert rig.log == model


def test_overwrite_that_ran_out_of_space_is_finished_before_its_redo_file_is_replaced():
    """With copy-on-write, an overwrite needs space too."""
    rig = filled()
    model, index = rig.log, index_of_secret(rig)
    rig.system.fail("write", errno.ENOSPC, after=1, times=4)
    assert erase(rig, index) == [False]
    assert erase(rig, index + 3) == [False]
    assert erase(rig, index + 3) == [True]
    rig.kill_and_open()
    for each in (index, index + 3):
        model[each - 1] = (bytes(len(model[each - 1][0])), each, 1)
    assert rig.log == model


def patch_writes(monkeypatch, rig, before_write):
    """Call `before_write` with the bytes and a function that writes some of them."""
    kind = type(rig.system.open(f"{DIRECTORY}/memory"))
    write = kind.write

    def patched(file, data, offset):
        before_write(data, lambda part: write(file, part, offset))
        write(file, data, offset)

    monkeypatch.setattr(kind, "write", patched)


@pytest.mark.parametrize("steps", [*range(14), None])
def test_redo_file_borrows_the_spare_segments_space(monkeypatch, steps):
    """Otherwise the erasure and the compaction that would free space wait for each other."""
    rig = filled()
    model, index, spare = rig.log, index_of_secret(rig), rig.inode("spare.new")

    def fail_unless_lent(*_):
        if len(spare.seen) == rig.segment_bytes:
            raise OSError(errno.ENOSPC, "full")

    patch_writes(monkeypatch, rig, fail_unless_lent)
    rig.system.steps_left = steps
    with contextlib.suppress(PowerCutError):
        assert erase(rig, index) == [True] or steps is not None
    assert len(spare.seen) == rig.segment_bytes or steps is not None
    monkeypatch.undo()
    rig.system.crash(random.Random(steps or 0))
    rig.open()
    erased = [*model[: index - 1], (bytes(30), index, 1), *model[index:]]
    assert rig.log in ([erased] if steps is None else [model, erased])


def test_spare_that_does_not_regain_its_space_is_reported_and_still_used(monkeypatch):
    rig = filled()
    spare = rig.inode("spare.new")

    def step(kind):
        if kind == "allocate" or (kind == "write" and len(spare.seen) == rig.segment_bytes):
            raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(rig.system, "step", step)
    with capturedLogs() as events:
        assert erase(rig, index_of_secret(rig)) == [True]
    assert any("of the log's reserve" in formatEvent(each) for each in events)
    assert rig.journal.is_next_segment_reserved


def test_eraser_completes_a_record_that_a_full_disk_has_torn(monkeypatch):
    rig, clock = filled(), Clock()
    index, writes = index_of_secret(rig), itertools.count()

    def tear(data, write):
        if 0 < next(writes) < 6:  # the first is the redo file's
            write(data[: len(data) // 2])
            raise OSError(errno.ENOSPC, "full")

    patch_writes(monkeypatch, rig, tear)
    monkeypatch.setattr(_LogErasurePass, "redact_entry", lambda *_: (bytes(30), index, 1))
    eraser = LogEraser(clock, rig.journal, None, lambda _: None, lambda: None)
    eraser.enqueue([ErasureTask(index, index, frozenset(), {})])
    for _ in range(20):
        clock.advance(0.5)
        rig.settle()
    assert eraser.are_erasures_done_up_to_index(index)
    assert rig.journal.entry(index)[0] == bytes(30)
