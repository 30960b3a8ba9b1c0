"""A node does not return to the original of a data directory that it has continued in a copy."""

from __future__ import annotations

import shutil
from contextlib import closing

import pytest
from twisted.logger import capturedLogs, formatEvent

from crowd.model.errors import ConfigurationError
from crowd.storage.copied_directory import FILE_NAME, record_location, require_newest_copy
from crowd.storage.journal.filesystem import DiskFileSystem
from crowd.storage.journal.metadata_file import JournalMetadata, create_metadata
from crowd.storage.journal.opening import LOCK_NAME


def create_journal(directory, journal_id):
    directory.mkdir()
    metadata = JournalMetadata(journal_id * 16, "shop", "a")
    create_metadata(DiskFileSystem(), str(directory), metadata).file.close()


def start(directory):
    """Return the warnings of a node's start."""
    require_newest_copy(str(directory))
    with capturedLogs() as events:
        record_location(str(directory))
    return "".join(map(formatEvent, events))


@pytest.fixture
def old(tmp_path):
    create_journal(directory := tmp_path / "old", b"1")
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
        create_journal(old, b"2")
    assert not start(moved)
    require_newest_copy(str(old))


def test_original_that_is_in_use_can_restart(old, new):
    with closing(DiskFileSystem().lock(f"{old}/{LOCK_NAME}")):
        assert "cannot be marked" in start(new)
    assert not start(old)
