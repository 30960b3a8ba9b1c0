"""Tests of what `MemoryDisk` must keep and may lose at a power loss."""

from random import Random

import pytest

from tests.faults.memory_disk import FILE_MODE, ROOT, MemoryDisk

SEEDS = range(200)


def disk_with(data=b"durable " * 1024):
    """Return a disk with a durable file named ``log``, and the file's inode number."""
    disk = MemoryDisk()
    number = disk.make(ROOT, "log", FILE_MODE).number
    disk.write(number, 0, data)
    disk.flush(number)()
    disk.flush(ROOT)()
    return disk, number


def outcomes(change):
    """Return the contents of ``log`` seen after power losses; None means that it is gone."""
    found = set()
    for seed in SEEDS:
        disk, number = disk_with()
        change(disk, number)
        disk.lose(Random(seed))
        name = disk.inodes[ROOT].names.get("log")
        found.add(None if name is None else bytes(disk.inodes[name].data))
    return found


def test_flushed_data_survives_power_loss():
    assert outcomes(lambda disk, number: None) == {b"durable " * 1024}


def test_an_unflushed_write_is_lost_or_kept_by_sectors():
    """Any subset of the sectors survives, and each sector is atomic."""
    old, new = b"durable " * 1024, b"written " * 1024
    found = outcomes(lambda disk, number: disk.write(number, 0, new))
    assert old in found
    assert new in found
    assert len(found) > 20
    for data in found:
        assert len(data) == len(old)
        for start in range(0, len(data), 512):
            assert data[start : start + 512] in (old[:512], new[:512])


def test_flush_covers_only_writes_before_it_started():
    old, first = b"durable " * 1024, b"1" * 512

    def change(disk, number):
        disk.write(number, 0, first)
        done = disk.flush(number)
        disk.write(number, 512, b"2" * 512)
        done()

    found = outcomes(change)
    assert {data[:512] for data in found} == {first}
    assert {data[512:1024] for data in found} == {old[:512], b"2" * 512}


def test_incomplete_flush_does_not_make_data_durable():
    def change(disk, number):
        disk.write(number, 0, b"1" * 512)
        disk.flush(number)

    assert b"durable " * 1024 in outcomes(change)


def test_length_change_survives_independently_of_data():
    """A file that grew has its old length, or ends in zeros or the new data."""
    old = b"durable " * 1024
    found = outcomes(lambda disk, number: disk.write(number, len(old), b"x" * 512))
    assert found == {old, old + bytes(512), old + b"x" * 512}
    assert outcomes(lambda disk, number: disk.resize(number, 512)) == {old, old[:512]}


def test_directory_entries_survive_in_creation_order():
    def change(disk, number):
        disk.make(ROOT, "one", FILE_MODE)
        disk.make(ROOT, "two", FILE_MODE)

    found = set()
    for seed in SEEDS:
        disk, number = disk_with()
        change(disk, number)
        disk.lose(Random(seed))
        found.add(tuple(sorted(disk.inodes[ROOT].names)))
    assert found == {("log",), ("log", "one"), ("log", "one", "two")}


def test_lost_rename_restores_replaced_file():
    def change(disk, number):
        new = disk.make(ROOT, "log.new", FILE_MODE).number
        disk.write(new, 0, b"new")
        disk.flush(new)()
        disk.rename(ROOT, "log.new", ROOT, "log")

    assert outcomes(change) == {b"durable " * 1024, b"new"}


def test_unlink_is_durable_only_after_directory_flush():
    found = outcomes(lambda disk, number: disk.remove(ROOT, "log", directory=False))
    assert found == {None, b"durable " * 1024}

    def removed(disk, number):
        disk.remove(ROOT, "log", directory=False)
        disk.flush(ROOT)()

    assert outcomes(removed) == {None}


def test_disk_that_ignores_flush_can_lose_flushed_data():
    def change(disk, number):
        disk.lies = True
        disk.write(number, 0, b"1" * 512)
        disk.flush(number)()

    assert b"durable " * 1024 in outcomes(change)


def test_lookup_of_missing_name_raises_file_not_found():
    with pytest.raises(FileNotFoundError):
        MemoryDisk().lookup(ROOT, "log")
