"""`crowd backup` and its folder: lineage, staleness, corruption and retention."""

from __future__ import annotations

import errno
import hashlib
import os
from contextlib import suppress

import msgspec
import pytest

from crowd.cli import main
from crowd.cli.admin_client import AdminResponseError
from crowd.cli.backup_file import is_intact, read_backup_file_metadata, read_frames
from crowd.cli.backup_folder import DAY_US, BackupFolder, BackupRetentionPolicy, parse_retention
from crowd.cli.commands.backup import take_backup
from crowd.cli.commands.restore import select_backup_chain
from crowd.model.command import (
    BootstrapCluster,
    BootstrapFromExistingLog,
    Member,
    encode_command,
    encode_entry_timestamp,
)
from crowd.model.errors import CorruptDataError, CrowdError
from crowd.raft.interfaces import REGULAR
from crowd.sockets.frames import encode_frame
from crowd.storage.journal import DiskFileSystem

A, B, C = "0000000a", "0000000b", "0000000c"
FOUNDER = Member("a", "", bytes(16))


def entry(index, command):
    return ["entry", index, 1, REGULAR + encode_entry_timestamp(1) + encode_command(command)]


def stream(first, last, *, after_term=0, tag=A, at=0, entries=(), **more):
    """Return the bytes that a node sends; without `more`, a node of 0.2.0."""
    header = {"cluster": "crowd", "tag": tag, "log_time_us": at, "taken_us": at, "node": "a"}
    header |= {"first_index": first, "after_term": after_term, **more}
    rows = [["crowd backup", 1, header], *entries, ["end", last, 1, 0]]
    return b"".join(encode_frame(msgspec.msgpack.encode(row)) for row in rows)


def put(folder, kind, first, last, **more):
    """Write a file as 0.2.0 did."""
    folder.mkdir(exist_ok=True)
    sent = stream(first, last, after_term=int(kind == "more"), **more)
    path = folder / f"{kind}-{first:016}-{last:016}-000001.crowd"
    path.write_bytes(sent + encode_frame(hashlib.sha256(sent).digest()))
    return path


class FakeNode:
    """A node whose log has the entries after ``floor`` up to ``last``, all of term 1."""

    def __init__(self, last=9, tag=A, ancestors=None, *, is_current=True):
        self.last, self.tag, self.ancestors = last, tag, ancestors or {}
        self.is_current, self.floor, self.now_us = is_current, 0, DAY_US
        self.reports = []

    def download(self, query):
        is_stale_allowed = "stale=allow" in query
        if not self.is_current and not is_stale_allowed:
            raise AdminResponseError("no quorum", status=503)
        after = int(query.partition("&")[0].removeprefix("after="))
        continues = max(1, self.floor) <= after <= self.last
        yield stream(
            after + 1 if continues else max(1, self.floor) + 1, self.last, after_term=int(continues),
            tag=self.tag, at=self.now_us, current=not is_stale_allowed, floor_index=self.floor,
            ancestors=self.ancestors,
        )  # fmt: skip

    def report_backup_verified(self, header):
        self.reports.append(header.taken_us)

    def advance(self, days=0.0):
        self.last += 10
        self.now_us += int(days * DAY_US) + 1
        return self


def spans(files):
    return [f"{file.path.name[:4]} {file.first_index}-{file.last_index}" for file in files]


def restored(folder, tag=None, **more):
    return spans(select_backup_chain(BackupFolder(folder), tag, **more))


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def corrupt(path, at=-40):
    data = bytearray(path.read_bytes())
    data[at] ^= 0xC1
    path.write_bytes(data)


# --- Lineage ----------------------------------------------------------------------------------


@pytest.mark.parametrize("last", [5, 9, 30])
@pytest.mark.parametrize("full", [False, True])
def test_unrelated_cluster_changes_nothing(tmp_path, last, full):
    take_backup([FakeNode(9)], tmp_path)
    before, empty = contents(tmp_path), FakeNode(last, B)
    with pytest.raises(CrowdError, match=f"holds backups of cluster {A}.* cluster {B}"):
        take_backup([empty], tmp_path, full=full, keep=BackupRetentionPolicy(1))
    assert contents(tmp_path) == before
    assert not empty.reports


def test_restored_cluster_takes_over_the_folder_even_if_its_clock_is_behind(tmp_path):
    old, new = FakeNode(9), FakeNode(20, B, {A: 11})
    new.now_us = 1
    take_backup([old], tmp_path)
    result = take_backup([new], tmp_path)
    assert (result.file.is_full, result.warnings) == (True, [])
    for rejected in (old.advance(), FakeNode(30, C, {A: 11})):
        with pytest.raises(CrowdError, match=f"holds backups of cluster {B}"):
            take_backup([rejected], tmp_path)
    assert restored(tmp_path) == ["full 2-20"]
    assert restored(tmp_path, A) == ["full 2-9"]


def test_backup_warns_if_the_folder_has_more_than_a_recovered_cluster(tmp_path):
    take_backup([FakeNode(50)], tmp_path)
    (warning,) = take_backup([FakeNode(20, B, {A: 11})], tmp_path).warnings
    assert f"crowd restore --tag {A}" in warning


def test_file_with_the_same_name_is_not_replaced(tmp_path):
    first = take_backup([FakeNode(20)], tmp_path).file.path
    before = contents(tmp_path)
    assert not take_backup([FakeNode(20)], tmp_path, full=True).written
    assert contents(tmp_path) == before
    second = take_backup([FakeNode(20, B, {A: 11})], tmp_path).file.path
    assert first.read_bytes() == before[first.name]
    assert select_backup_chain(BackupFolder(tmp_path), None)[0].path == second != first


def test_ambiguous_folder_from_0_2_needs_a_tag_and_keeps_the_other_cluster(tmp_path):
    put(tmp_path, "full", 2, 90, at=1, messages=50)
    other = put(tmp_path, "full", 2, 5, at=2, tag=B)
    with pytest.raises(
        CrowdError, match=rf"unrelated(?s:.*)--tag {A} \(50 messages(?s:.*)--tag {B}"
    ):
        restored(tmp_path)
    with pytest.raises(CrowdError, match=f"has no cluster {C}"):
        restored(tmp_path, C)
    assert restored(tmp_path, A) == ["full 2-90"]
    result = take_backup([FakeNode(99)], tmp_path, keep=BackupRetentionPolicy(1))
    assert f"unrelated cluster {B}" in result.warnings[0]
    assert other.exists()


def test_folder_from_0_2_with_a_restored_cluster_is_not_ambiguous(tmp_path):
    bootstrap = entry(2, BootstrapCluster("crowd", A, (FOUNDER,), 1))
    put(tmp_path, "full", 2, 90, at=2, entries=[bootstrap])
    put(
        tmp_path,
        "full",
        2,
        3,
        at=1,
        tag=B,
        entries=[bootstrap, entry(3, BootstrapFromExistingLog("crowd", B, FOUNDER))],
    )
    assert restored(tmp_path) == ["full 2-3"]


def test_empty_increments_and_stale_full_backups_from_0_2_are_ignored(tmp_path):
    put(tmp_path, "full", 2, 9)
    put(tmp_path, "more", 10, 9)
    put(tmp_path, "more", 10, 12)
    put(tmp_path, "full", 2, 7, at=5)
    assert restored(tmp_path) == ["full 2-9", "more 10-12"]
    put(tmp_path, "full", 21, 20)  # only a checkpoint
    assert restored(tmp_path) == ["full 21-20"]


# --- Stale nodes ------------------------------------------------------------------------------


def test_next_node_is_used_if_one_is_stale(tmp_path):
    stale, current = FakeNode(9, is_current=False), FakeNode(20)
    result = take_backup([stale, current], tmp_path)
    assert (result.current, result.file.last_index, result.warnings) == (True, 20, ["no quorum"])
    assert (stale.reports, current.reports) == ([], [DAY_US])


def test_stale_data_is_stored_but_neither_reported_nor_a_reason_to_prune(tmp_path):
    take_backup([FakeNode(9)], tmp_path)
    stale = FakeNode(20, is_current=False)
    result = take_backup([stale], tmp_path, full=True, keep=BackupRetentionPolicy(1))
    assert (result.current, result.pruned, stale.reports) == (False, [], [])
    assert restored(tmp_path) == ["full 2-20"]


@pytest.mark.parametrize("is_current", [False, True])
def test_node_that_is_behind_the_folder_writes_nothing(tmp_path, is_current):
    take_backup([FakeNode(20)], tmp_path)
    before = contents(tmp_path)
    with pytest.raises(
        CrowdError, match="already has entries up to 20" if is_current else "quorum"
    ):
        take_backup([FakeNode(9, is_current=is_current)], tmp_path, keep=BackupRetentionPolicy(1))
    assert contents(tmp_path) == before


def test_idle_cluster_adds_no_file_and_still_counts_as_backed_up(tmp_path):
    node = FakeNode()
    take_backup([node], tmp_path)
    result = take_backup([node], tmp_path)
    assert (result.written, result.current, len(node.reports)) == (False, True, 2)
    assert len(contents(tmp_path)) == 1


# --- Missing and corrupt files ------------------------------------------------------------------


@pytest.mark.parametrize("break_file", [os.unlink, corrupt, lambda path: corrupt(path, 6)])
def test_broken_chain_is_restored_only_on_request_and_replaced_by_the_next_backup(
    tmp_path, break_file
):
    node = FakeNode()
    paths = [take_backup([node.advance()], tmp_path).file.path for _ in range(3)]
    break_file(paths[1])
    with pytest.raises(CrowdError, match=r"after entry 19 are missing or unreadable.*--partial"):
        restored(tmp_path)
    assert restored(tmp_path, allow_partial=True) == ["full 2-19"]
    assert take_backup([node], tmp_path).file.is_full
    assert restored(tmp_path, allow_partial=True) == ["full 2-39"]


def test_corrupt_full_backup_is_written_again_under_another_name(tmp_path):
    path = take_backup([FakeNode()], tmp_path).file.path
    corrupt(path)
    result = take_backup([FakeNode()], tmp_path)
    assert result.warnings == [f"{path} is corrupt and is not used"]
    assert select_backup_chain(BackupFolder(tmp_path), None)[0].path == result.file.path != path


def test_any_changed_byte_is_detected(tmp_path):
    path = put(tmp_path, "full", 2, 9)
    intact = path.read_bytes()
    for at in range(len(intact)):
        path.write_bytes(intact)
        corrupt(path, at)
        assert not is_intact(path)
        with pytest.raises(CorruptDataError, match=str(path)):
            list(read_frames(path))
        with suppress(CorruptDataError):
            read_backup_file_metadata(path)  # reads only the header


def test_concurrent_backup_is_rejected(tmp_path):
    (tmp_path / "copy.part").write_bytes(b"half")
    lock = DiskFileSystem().lock(f"{tmp_path}/copy.lock")
    with pytest.raises(CrowdError, match=f"in use by process {os.getpid()}"):
        take_backup([FakeNode()], tmp_path)
    lock.close()
    assert (tmp_path / "copy.part").read_bytes() == b"half"
    assert [take_backup([FakeNode()], tmp_path).file.path] == list(tmp_path.iterdir())


def test_full_disk_leaves_no_partial_file(tmp_path, monkeypatch):
    def full(_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", full)
    node = FakeNode()
    with pytest.raises(CrowdError, match=f"{tmp_path}: No space left on device"):
        take_backup([node], tmp_path)
    assert not list(tmp_path.iterdir())
    assert not node.reports


# --- Retention --------------------------------------------------------------------------------


def test_new_chain_starts_when_the_log_was_compacted_and_nothing_expires_by_default(tmp_path):
    node = FakeNode()
    take_backup([node], tmp_path)
    take_backup([node.advance(days=99)], tmp_path)
    node.floor = 15
    take_backup([node.advance()], tmp_path)
    take_backup([node.advance()], tmp_path)
    assert spans(BackupFolder(tmp_path).files) == [
        "full 2-9",
        "full 16-29",
        "more 10-19",
        "more 30-39",
    ]


@pytest.mark.parametrize(("keep", "oldest_days"), [("3d", 4), ("6h", 0.75), ("2", 2)])
def test_keep_limits_the_age_of_files_and_every_run_is_restorable(tmp_path, keep, oldest_days):
    node, retention = FakeNode(), parse_retention(keep)
    for _ in range(40):
        take_backup([node.advance(days=0.25)], tmp_path, keep=retention)
        assert select_backup_chain(BackupFolder(tmp_path), None)[-1].last_index == node.last
        age_us = node.now_us - min(file.header.taken_us for file in BackupFolder(tmp_path).files)
        assert age_us <= oldest_days * DAY_US
    assert age_us >= (retention.age_us * 0.9 if keep == "3d" else 0)
    if retention.count:
        assert len(list(tmp_path.glob("full-*"))) == retention.count


def test_backups_of_ancestors_expire_but_other_files_and_the_newest_chain_never_do(tmp_path):
    (tmp_path / "notes.txt").write_text("mine")
    take_backup([FakeNode(9)], tmp_path)
    node = FakeNode(20, B, {A: 11})
    take_backup([node], tmp_path)
    node.now_us += 99 * DAY_US
    take_backup([node], tmp_path, keep=parse_retention("1h"))
    assert spans(BackupFolder(tmp_path).files) == ["full 2-20"]
    assert (tmp_path / "notes.txt").exists()


@pytest.mark.parametrize("keep", ["0", "0s", "soon", "", "1.5"])
def test_invalid_keep_is_a_usage_error(tmp_path, capsys, keep):
    assert main(["backup", str(tmp_path / "new"), f"--keep={keep}"]) == 2
    assert "--keep: found" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())
