"""Backup, restore and recovery of logs that lack pending messages or dead letters."""

from __future__ import annotations

import json
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from crowd.cli import main
from crowd.cli.backup_file import read_backup_file_metadata, read_frames
from crowd.cli.backup_folder import BackupRetentionPolicy
from crowd.cli.cluster_files.configs import NewClusterSettings
from crowd.cli.cluster_files.new_cluster import write_cluster_files
from crowd.cli.commands.backup import take_backup
from crowd.cli.commands.restore import write_checkpoint
from crowd.ledger import Ledger
from crowd.model.command import (
    AcceptMessages,
    AllowCompaction,
    ApplyConfig,
    BootstrapCluster,
    CreateDeadLetters,
    DeadLetterPayload,
    MarkMessagesDelivered,
    OpenProposalSession,
    RelocateMessages,
)
from crowd.model.errors import CorruptDataError, CrowdError, LogEndsBeforeCheckpointError
from crowd.storage.checkpoints.format import CheckpointEncoder, LastIncludedEntry
from crowd.storage.journal import DiskFileSystem
from crowd.storage.repair.audit import audit_node
from crowd.storage.repair.offline_node import OfflineNode, apply_entry, decode_log_entry
from crowd.storage.repair.truncated_log import accept_truncated_log
from tests.unit.cli.test_backup import A, FakeNode, contents, entry, put, stream
from tests.unit.cli.test_restore import MEMBERS
from tests.unit.replica.cluster import LEADS, REST_API

BASE = 7


def body(position):
    return b"message %d" % position


def copies(after, through, *positions):
    times_us = (1,) * len(positions)
    return RelocateMessages(after, through, positions, times_us, tuple(map(body, positions)))


def dead(position, payload):
    return CreateDeadLetters(
        1, (DeadLetterPayload(position, "dead", "answer", 400, "", 1, 1, 1, payload),)
    )


LOG = {
    2: BootstrapCluster("crowd", A, MEMBERS, 3),
    3: ApplyConfig("a", b"f" * 32, (LEADS,), (REST_API,)),
    4: OpenProposalSession("a", bytes(16)),
    5: AcceptMessages(4, 1, 1, (1,) * 6, tuple(map(body, range(1, 7)))),
    6: dead(1, body(1)),
    BASE: MarkMessagesDelivered(1, ((4, 4),)),
    8: AcceptMessages(4, 2, 1, (1,), (body(7),)),
    9: copies(0, 3, 2, 3),
    10: copies(3, 6, 5, 6),
    11: AllowCompaction(BASE),
    12: dead(7, body(7)),
}
"""At the checkpoint, message 1 is a dead letter, and 2, 3, 5 and 6 are pending."""


def frames(last, *, letters=((1, 1),), changes=()):
    """Return the frames of a full backup from the checkpoint to entry `last`."""
    log, ledger = LOG | dict(changes), Ledger()
    ledger.apply_noop(1, 0)
    for index in range(2, BASE + 1):
        apply_entry(ledger, entry(index, log[index])[3], index, 1)
    sections = entry(BASE, log[BASE])[3], *ledger.take_snapshot()
    chunks = CheckpointEncoder(LastIncludedEntry(BASE, 1, 6, 1), "crowd", sections, 100)
    return [
        *(["checkpoint", BASE, chunk] for chunk in chunks),
        *(["letter", number, body(position)] for number, position in letters),
        *(entry(index, log[index]) for index in range(BASE + 1, last + 1)),
    ]


def put_full(folder, last, *, current=False, **more):
    return put(
        folder, "full", BASE + 1, last, entries=frames(last, **more), current=current, at=last
    )


def put_whole_log(folder):
    return put(folder, "full", 2, 6, entries=[entry(n, LOG[n]) for n in range(2, 7)], current=True)


class OldNode(FakeNode):
    """A node of release 0.3.0, which sends its log whether or not it is complete."""

    def download(self, query):
        yield stream(
            BASE + 1, self.last, entries=frames(self.last), current=True, ancestors={}, at=99
        )


@pytest.fixture
def site(tmp_path):
    file, *_ = write_cluster_files(tmp_path, NewClusterSettings(nodes=1))
    return SimpleNamespace(file=str(file), folder=tmp_path / "backup", directory=tmp_path / "a")


def restore(site, *flags):
    return main(["restore", str(site.folder), site.file, "--json", *flags])


def readable(site):
    """Return the pending messages and dead letters, read as a node reads them."""
    with OfflineNode(str(site.directory), cluster="crowd", node="a") as node:
        state = node.replay_log()
        ledger, pending = state.ledger, []
        assert not audit_node(node, state).has_losses
        assert ledger.can_compare_state_digest, "or the node would never take a checkpoint"
        assert node.base is None or ledger.compactable_index == BASE, (
            "or a replay could start too early"
        )
        assert ledger.format == 3
        for position in ledger.pending_positions(1, 0, 99):
            span = ledger.log_span_containing(position)
            messages = decode_log_entry(node.journal.entry(span.index)[0])[1].messages
            assert messages[span.offset + position - span.first] == body(position)
            pending.append(position)
        return pending, [letter.position for letter in ledger.dead_letters.values()]


def lost_positions(summary):
    ranges = (
        (int(each["first"][9:], 16), int(each["last"][9:], 16)) for each in summary["lost_messages"]
    )
    return [position for first, last in ranges for position in range(first, last + 1)]


CUTS = pytest.mark.parametrize(
    ("last", "lost", "kept"),
    [
        (7, [2, 3, 5, 6], []),
        (8, [2, 3, 5, 6], [7]),
        (9, [5, 6], [2, 3, 7]),
        (10, [], [2, 3, 5, 6, 7]),
        (11, [], [2, 3, 5, 6, 7]),
    ],
)


@CUTS
def test_restore_drops_missing_messages_only_on_request_and_names_them(
    site, capsys, last, lost, kept
):
    put_full(site.folder, last)
    if lost:
        assert restore(site) == 1
        assert f"lacks {len(lost)} pending messages" in capsys.readouterr().err
        assert not site.directory.exists()
    assert restore(site, *["--partial"] * bool(lost)) == 0
    summary = json.loads(capsys.readouterr().out)
    assert (lost_positions(summary), summary["pending"]) == (lost, {"rest-api": len(kept)})
    assert readable(site) == (kept, [1])


def write_survivor(site, path):
    """Write a backup's contents as they were on the node that sent it."""
    site.directory.mkdir(exist_ok=True)
    write_checkpoint(read_backup_file_metadata(path), DiskFileSystem(), str(site.directory))
    with OfflineNode(str(site.directory), cluster="crowd", node="a") as node:
        stored = list(read_frames(path))
        node.append_entries((each[3], each[1], 1) for each in stored if each[0] == "entry")
        node.store_dead_letters(tuple(each[1:]) for each in stored if each[0] == "letter")
        node.mark_whole_log_committed()


@CUTS
def test_recover_changes_nothing_unless_the_loss_is_accepted(site, capsys, last, lost, kept):
    write_survivor(site, put_full(site.folder, last))
    command = ["recover", "--json", site.file]
    if lost:
        assert main([*command, "--yes"]) == 1
        assert "Nothing was changed. Recover from another node" in capsys.readouterr().err
    assert main([*command, "--show"]) == 0
    shown = json.loads(capsys.readouterr().out)
    assert (shown["last_index"], lost_positions(shown)) == (last, lost)
    assert main([*command, "--yes", *["--partial"] * bool(lost)]) == 0
    assert readable(site) == (kept, [1])


def test_recover_accepts_a_truncated_log_only_once_its_loss_is_confirmed(site, capsys):
    write_survivor(site, put_full(site.folder, 12))
    with OfflineNode(str(site.directory), cluster="crowd", node="a") as node:
        last = AcceptMessages(4, 3, 1, (1,), (body(8),))
        node.append_entries([(entry(13, last)[3], 13, 1)])
    truncate_log(site, body(8))
    for flags in (["--show", "--partial"], ["--partial"], ["--yes"]):
        assert main(["recover", site.file, *flags]) == 1
        assert "truncated log segment" in capsys.readouterr().err
    assert main(["recover", site.file, "--yes", "--partial"]) == 0
    assert readable(site) == ([2, 3, 5, 6], [1, 7])


def write_whole_log(site, checkpoint_suffixes):
    """Write all of `LOG`, and a checkpoint at each index in `checkpoint_suffixes`."""
    ledger = Ledger()
    ledger.apply_noop(1, 0)
    with OfflineNode(str(site.directory), cluster="crowd", node="a") as node:
        node.store_dead_letters([(1, body(1)), (2, body(7))])
        for index, command in LOG.items():
            data = entry(index, command)[3]
            node.append_entries([(data, index, 1)])
            node.mark_whole_log_committed()
            apply_entry(ledger, data, index, 1)
            if suffix := checkpoint_suffixes.get(index):
                last = LastIncludedEntry(index, 1, ledger.last_position, 1)
                chunks = CheckpointEncoder(last, "crowd", (data, *ledger.take_snapshot()), 100)
                (site.directory / f"{index:016d}{suffix}").write_bytes(b"".join(chunks))


@pytest.mark.parametrize(
    ("checkpoint_suffixes", "first_lost", "expected"),
    [
        ({12: ".checkpoint"}, 9, ([2, 3, 5, 6, 7], [1])),
        ({6: ".checkpoint", 12: ".checkpoint"}, 9, ([2, 3, 5, 6, 7], [1])),
        ({BASE: ".floor", 11: ".checkpoint", 12: ".checkpoint"}, 11, ([2, 3, 5, 6, 7], [1])),
        ({BASE: ".floor", 12: ".checkpoint"}, 6, ([1, 2, 3, 4, 5, 6], [])),
    ],
)
def test_recover_accepts_a_log_that_ends_before_its_checkpoint(
    site, checkpoint_suffixes, first_lost, expected
):
    write_whole_log(site, checkpoint_suffixes)
    truncate_log(site, entry(first_lost, LOG[first_lost])[3])
    names = sorted(site.directory.iterdir())
    assert main(["recover", site.file, "--yes"]) == 1
    assert sorted(site.directory.iterdir()) == names
    assert main(["recover", site.file, "--yes", "--partial"]) == 0
    assert readable(site) == expected


def test_recover_keeps_the_dead_letters_of_a_log_that_ends_before_its_base(site, capsys):
    write_whole_log(site, {BASE: ".floor", 12: ".checkpoint"})
    truncate_log(site, entry(6, LOG[6])[3])
    error = LogEndsBeforeCheckpointError("", place="", entries=range(3, 6))  # after a compaction
    accept_truncated_log(DiskFileSystem(), str(site.directory), "crowd", error)
    assert main(["recover", site.file, "--yes", "--partial", "--json"]) == 0
    assert lost_positions(json.loads(capsys.readouterr().out)) == [2, 3, 5, 6]
    assert readable(site) == ([], [1])


@pytest.mark.parametrize(("first_index", "kept"), [(3, [6]), (7, [6, 12])])
def test_compacted_log_loses_a_checkpoint_only_if_it_has_an_earlier_one(site, first_index, kept):
    write_whole_log(site, {6: ".checkpoint", 12: ".checkpoint"})
    error = LogEndsBeforeCheckpointError("", place="", entries=range(first_index, 9))
    with pytest.raises(CorruptDataError) if 12 in kept else nullcontext():
        accept_truncated_log(DiskFileSystem(), str(site.directory), "crowd", error)
    assert sorted(int(each.stem) for each in site.directory.glob("*.checkpoint")) == kept


def truncate_log(site, first_lost):
    segment = max(site.directory.glob("*.segment"))
    segment.write_bytes(segment.read_bytes().partition(first_lost)[0])


def test_recover_names_dead_letters_without_a_payload(site, capsys):
    write_survivor(site, put_full(site.folder, 12, letters=()))
    assert main(["recover", "--yes", site.file]) == 1
    out, err = capsys.readouterr()
    assert "MISSING: the payload of dead letter 1" in out
    assert "lacks 1 dead letter" in err
    assert main(["recover", "--yes", "--partial", site.file]) == 0
    assert readable(site) == ([2, 3, 5, 6], [7]), "the second one is in the log"


@pytest.mark.parametrize("flags", [[], ["--partial"]])
def test_restore_prefers_a_complete_backup_and_says_what_it_skipped(site, capsys, flags):
    put_whole_log(site.folder)
    skipped = put_full(site.folder, 9)
    assert restore(site, *flags) == 0
    out, err = capsys.readouterr()
    assert json.loads(out)["skipped"] == [str(skipped)]
    assert f"skipped {skipped} and any increments of it, because it lacks 2 pending messages" in err
    assert readable(site) == ([2, 3, 4, 5, 6], [1])


def test_increments_can_complete_a_full_backup(site):
    put_full(site.folder, 8)
    put(site.folder, "more", 9, 11, entries=[entry(n, LOG[n]) for n in (9, 10, 11)])
    assert restore(site) == 0
    assert readable(site) == ([2, 3, 5, 6, 7], [1])


def test_dead_letter_is_restored_from_its_payload_if_its_entry_was_blanked(site):
    blanked = {12: dead(7, bytes(len(body(7))))}
    put_full(site.folder, 12, letters=((1, 1), (2, 7)), changes=blanked)
    assert restore(site) == 0
    assert readable(site) == ([2, 3, 5, 6], [1, 7])
    with OfflineNode(str(site.directory), cluster="crowd", node="a") as node:
        assert decode_log_entry(node.journal.entry(12)[0])[1] == LOG[12]


@pytest.mark.parametrize("current", [False, True])
def test_erasure_during_a_backup_is_finished_by_the_restore(site, capsys, current):
    """Only a node that was up to date is known to have blanked nothing but erased messages."""
    blanked = {8: AcceptMessages(4, 2, 1, (1,), (bytes(len(body(7))),))}
    put_full(site.folder, 11, changes=blanked, current=current)
    if not current:
        assert restore(site) == 1
    assert restore(site, *["--partial"] * (not current)) == 0
    assert lost_positions(json.loads(capsys.readouterr().out)) == [7]
    assert readable(site) == ([2, 3, 5, 6], [1])


def test_incomplete_backup_from_an_old_node_is_neither_stored_nor_a_reason_to_prune(tmp_path):
    put_whole_log(tmp_path)
    before, behind, keep = contents(tmp_path), OldNode(9), BackupRetentionPolicy(1)
    with pytest.raises(CrowdError, match="lacks 2 pending messages, so it was not stored"):
        take_backup([behind], tmp_path, keep=keep)
    assert (contents(tmp_path), behind.reports) == (before, [])
    result = take_backup([behind, OldNode(11)], tmp_path, keep=keep)
    assert (result.current, list(tmp_path.iterdir())) == (True, [result.file.path])


def test_keep_does_not_count_an_incomplete_backup(tmp_path):
    complete, incomplete = put_whole_log(tmp_path), put_full(tmp_path, 9)
    assert take_backup([OldNode(11)], tmp_path, keep=BackupRetentionPolicy(2)).pruned == [
        incomplete
    ]
    assert complete.exists()
