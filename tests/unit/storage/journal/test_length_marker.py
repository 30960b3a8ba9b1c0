"""An active segment that lost its end is corrupt, unless the node shortened it itself."""

from __future__ import annotations

import contextlib
import errno
import random

import pytest

from crowd.model.errors import CorruptDataError
from crowd.storage.journal.format import SEGMENT_HEADER_BYTES
from tests.unit.storage.journal.fakes import PowerCutError
from tests.unit.storage.journal.rig import DIRECTORY, Rig


@pytest.fixture
def rig():
    rig = Rig()
    for command in (b"a" * 3900, b"b" * 100, b"last"):
        rig.add(command)
        rig.settle()
    assert len(rig.segments()) == 2
    return rig


def used_bytes(rig):
    return len(rig.inode(rig.segments()[-1]).disk.rstrip(b"\0"))


def shorten(rig, size_bytes):
    inode = rig.inode(rig.segments()[-1])
    del inode.seen[size_bytes:], inode.disk[size_bytes:]


@pytest.mark.parametrize("history", ["new", "reopened", "recreated"])
def test_truncated_active_segment_prevents_startup(rig, history):
    """Otherwise the node would vote without entries that it has acknowledged."""
    if history == "reopened":
        rig.kill_and_open()
    elif history == "recreated":
        rig.system.remove(f"{DIRECTORY}/{rig.segments()[-1]}")
        rig.journal.check_disk_health()
        rig.settle()
    rig.system.crash(random.Random(1))
    for size_bytes in reversed(range(SEGMENT_HEADER_BYTES, used_bytes(rig))):
        shorten(rig, size_bytes)
        with pytest.raises(CorruptDataError, match=f"truncated log segment: found {size_bytes} "):
            rig.kill_and_open()


def test_segment_that_lost_only_unused_space_opens(rig):
    log = rig.log
    shorten(rig, used_bytes(rig) + 1)
    rig.kill_and_open()
    assert rig.log == log


def test_segment_that_an_earlier_release_shortened_opens(rig):
    """0.4.0 deletes every temporary file at startup, and shortens the segment on a full disk."""
    log = rig.log
    for name in rig.system.list_directory(DIRECTORY):
        if name.endswith(".new"):
            rig.system.remove(f"{DIRECTORY}/{name}")
    shorten(rig, used_bytes(rig))
    rig.kill_and_open()
    assert rig.log == log


@pytest.mark.parametrize("steps", range(1, 6))
@pytest.mark.parametrize("seed", range(12))
def test_rollback_on_full_disk_is_not_corruption(rig, steps, seed):
    log = rig.log
    rig.system.fail("create", errno.ENOSPC)  # no lower marker replaces the old one
    rig.system.fail("write", errno.ENOSPC)
    rig.system.steps_left = steps
    rig.add(b"does not fit")
    with contextlib.suppress(PowerCutError):
        rig.write()
    rig.system.crash(random.Random(seed))
    rig.open()
    assert rig.log == log


def test_node_starts_without_space_for_a_marker(rig):
    log = rig.log
    rig.system.kill()
    rig.system.fail("create", errno.ENOSPC, times=2)
    rig.open()
    assert rig.log == log


def fail_a_write(rig):
    rig.system.fail("write", errno.ENOSPC)
    rig.add(b"does not fit")
    rig.write()
    assert rig.journal.full


def resume_writing(rig):
    rig.journal.retry_after_disk_full()
    for command in (b"fits", b"also fits"):
        rig.add(command)
        rig.write()


@pytest.mark.parametrize("history", ["still full", "resumed", "reopened", "no inode", "no holes"])
def test_truncation_is_detected_after_a_rollback(rig, history):
    fail_a_write(rig)
    if history == "reopened":
        rig.kill_and_open()
    elif history == "no inode":
        rig.system.fail("create", errno.ENOSPC)
    elif history == "no holes":
        rig.system.fail("truncate", errno.ENOSPC, times=9)
    end = used_bytes(rig)
    if history != "still full":
        resume_writing(rig)
        end = used_bytes(rig)
    rig.system.crash(random.Random(1))
    shorten(rig, end - 1)
    with pytest.raises(CorruptDataError, match="truncated log segment"):
        rig.open()


def test_appends_after_a_rollback_return_to_one_fsync(rig):
    fail_a_write(rig)
    resume_writing(rig)
    rig.system.log.clear()
    rig.add(b"next")
    rig.write()
    assert rig.system.log == ["write", "sync"]


@pytest.mark.parametrize("failed_creates", [0, 2])
@pytest.mark.parametrize("steps", range(24))
def test_power_loss_around_rollbacks_is_not_corruption(steps, failed_creates):
    for seed in range(12):
        rig = Rig()
        rig.system.fail("create", errno.ENOSPC, after=1, times=failed_creates)
        rig.system.steps_left = steps
        with contextlib.suppress(PowerCutError):
            for _ in range(2):
                fail_a_write(rig)
                resume_writing(rig)
        durable_index = rig.journal.durable_index
        rig.system.crash(random.Random(seed))
        assert rig.open().last_index >= durable_index
