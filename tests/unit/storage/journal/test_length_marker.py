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
