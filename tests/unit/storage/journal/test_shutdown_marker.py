"""After a clean shutdown, a log that ends early is corrupt, even if its file has the full length."""

from __future__ import annotations

import contextlib
import errno
import random

import pytest

from crowd.model.errors import TruncatedLogError
from crowd.storage.journal.format import SEGMENT_HEADER_BYTES
from crowd.storage.journal.metadata_file import read_metadata
from crowd.storage.journal.salvage import LOST_COMMAND, rewrite_segment, salvage_segments
from tests.unit.storage.journal.fakes import PowerCutError
from tests.unit.storage.journal.rig import DIRECTORY, Rig


@pytest.fixture
def rig():
    rig = Rig()
    for command in (b"first", b"second\0", b"last"):
        rig.add(command)
        rig.settle()
    return rig


def zero_from(rig, offset):
    rig.damage(rig.segments()[-1], offset, bytes(rig.segment_bytes - offset))


def test_zeroed_tail_prevents_startup(rig):
    end = rig.journal.stored_bytes
    rig.journal.close()
    rig.system.crash(random.Random(1))
    for offset in reversed(range(SEGMENT_HEADER_BYTES, end)):
        zero_from(rig, offset)
        with pytest.raises(TruncatedLogError, match="at the last shutdown"):
            rig.kill_and_open()


def test_loss_of_only_the_final_confirmation_is_harmless(rig):
    log, end = rig.log, rig.journal.stored_bytes
    rig.journal.close()
    zero_from(rig, end)
    rig.open()
    assert rig.log == log


@pytest.mark.parametrize("no_space_for", ["nothing", "create", "write"])
@pytest.mark.parametrize("steps", range(9))
@pytest.mark.parametrize("seed", range(4))
def test_power_loss_or_full_disk_during_shutdown_is_not_corruption(rig, no_space_for, steps, seed):
    log = rig.log
    rig.system.fail(no_space_for, errno.ENOSPC)
    rig.system.steps_left = steps
    with contextlib.suppress(PowerCutError):
        rig.journal.close()
    rig.system.crash(random.Random(seed))
    rig.open()
    assert rig.log == log


def test_salvage_reports_a_zeroed_tail_and_its_result_opens(rig):
    log, end = rig.log, rig.journal.stored_bytes
    rig.add(b"lost")
    rig.journal.close()
    zero_from(rig, end)
    (segment,) = salvage_segments(rig.system, DIRECTORY, read_metadata(rig.system, DIRECTORY), 0)
    assert segment.is_corrupt
    assert segment.entries.pop()[0] == LOST_COMMAND
    rewrite_segment(rig.system, DIRECTORY, segment, lambda *_: None)
    rig.open()
    assert rig.log == log
