"""A node does not return to the original of a data directory that it has continued in a copy."""

from __future__ import annotations

import shutil
from contextlib import closing

import pytest
from twisted.logger import capturedLogs, formatEvent

from crowd.model.errors import ConfigurationError
from crowd.storage.copied_directory import FILE_NAME, record_location, require_newest_copy
from crowd.storage.journal.filesystem import DiskFileSystem
from crowd.storage.journal.opening import LOCK_NAME
from crowd.storage.repair.offline_node import OfflineNode


def append_entry(directory):
    with OfflineNode(str(directory), cluster="shop", node="a") as node:
        node.append_entries([(b"\x01", node.journal.last_index + 1, 1)])


def start(directory):
    """Return the warnings of a node's start."""
    require_newest_copy(str(directory))
    with capturedLogs() as events:
        record_location(str(directory))
    return "".join(map(formatEvent, events))


@pytest.fixture
def old(tmp_path):
    append_entry(directory := tmp_path / "old")
    assert not start(directory)
    return directory


@pytest.fixture
def new(old):
    return shutil.copytree(old, old.with_name("new"))


def test_original_is_refused_once_the_copy_has_run(old, new):
    assert not start(old)
    assert f"a copy of {old}" in start(new)
    assert not start(new)
    with pytest.raises(ConfigurationError, match=f"has since run in its copy {new}"):
        start(old)
    (old / FILE_NAME).unlink()
    assert not start(old)


def test_data_may_be_copied_back(old, new):
    start(new)
    shutil.copytree(new, old, dirs_exist_ok=True)
    assert f"a copy of {new}" in start(old)
    with pytest.raises(ConfigurationError):
        start(new)


@pytest.mark.parametrize("leaves", ["nothing", "a link", "another journal"])
def test_moved_directory_marks_nothing(old, leaves):
    moved = old.rename(old.with_name("moved"))
    if leaves == "a link":
        old.symlink_to(moved)
    elif leaves == "another journal":
        append_entry(old)
    assert not start(moved)
    require_newest_copy(str(old))


def test_copy_that_lacks_entries_is_refused(old, new):
    append_entry(old)
    with pytest.raises(ConfigurationError, match=f"lacks the latest log entries of {old}"):
        start(new)
    (new / FILE_NAME).unlink()
    assert not start(new)
    assert not start(old)


def test_every_older_copy_is_refused_with_the_name_of_the_newest(old, new):
    sibling = shutil.copytree(old, old.with_name("sibling"))
    start(new)
    start(newest := shutil.copytree(new, old.with_name("newest")))
    for each in (old, new, sibling):
        with pytest.raises(ConfigurationError, match=f"its copy {newest};"):
            start(each)


def test_copy_in_the_wrong_direction_is_refused(old, new):
    start(new)
    shutil.copytree(old, new, dirs_exist_ok=True)
    with pytest.raises(ConfigurationError, match="overwritten with an outdated copy"):
        start(new)


def test_copy_starts_after_a_crash_between_the_two_writes(old, new):
    copied = (new / FILE_NAME).read_bytes()
    start(new)
    (new / FILE_NAME).write_bytes(copied)
    assert "No node starts there" in start(new)


def test_copy_of_an_original_that_is_now_damaged_starts_with_a_warning(old, new):
    next(old.glob("*.segment")).write_bytes(b"x")
    assert "may have messages that the other lacks" in start(new)


def test_data_that_was_moved_one_level_too_deep_is_refused(old):
    (outer := old.with_name("outer")).mkdir()
    inner = shutil.move(old, outer)
    with pytest.raises(ConfigurationError, match=f"moved or copied into {inner}"):
        require_newest_copy(str(outer))


def test_data_that_was_set_aside_or_has_its_own_node_is_ignored(old):
    require_newest_copy(str(old.parent))
    aside = old.rename(old.with_name("aside"))
    old.mkdir()
    shutil.move(aside, old)
    require_newest_copy(str(old))


def test_copy_is_compared_with_an_original_that_is_in_use(old, new):
    append_entry(old)
    lock = DiskFileSystem().lock(f"{old}/{LOCK_NAME}")
    with closing(lock), pytest.raises(ConfigurationError, match="lacks the latest"):
        start(new)


def test_original_that_is_in_use_can_restart(old, new):
    with closing(DiskFileSystem().lock(f"{old}/{LOCK_NAME}")):
        assert "cannot be marked" in start(new)
    assert not start(old)
