"""`crowd repair` on real files: it never discards messages unless `--lose` allows it."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from crowd.cli import main
from crowd.cli.cluster_files.configs import NewClusterSettings
from crowd.cli.cluster_files.new_cluster import write_cluster_files
from crowd.model.errors import CorruptDataError
from crowd.raft.membership import ConfiguredMember, RaftConfiguration, encode_raft_config
from crowd.storage.checkpoints import LastIncludedEntry
from crowd.storage.data_directory import open_storage
from crowd.storage.dead_letters import DeadLetterStore, SqliteDeadLetterBackend
from crowd.storage.journal import DiskFileSystem, open_journal
from tests.unit.replica.written_log import Log
from tests.unit.storage.journal.fakes import ManualWriter

SEGMENT_BYTES = 4096


def raft_config(*voters, learners=()):
    members = [ConfiguredMember(name, f"{name}:2105", bytes([7]) * 16, 0) for name in voters]
    members += [ConfiguredMember(name, f"{name}:2105", b"", 0) for name in learners]
    return encode_raft_config("leads", RaftConfiguration(1, 0, tuple(members)))


class StoppedNode:
    """A stopped node's directory, with a log of several segments."""

    def __init__(self, path, members=None):
        self.path = path
        self.directory = str(path)
        storage = self.open()
        journal = storage.journal
        if members is not None:
            journal.save_raft_config(members, lambda: None)
        for index in range(2, 60):
            journal.add(b"%03d" % index * 200, index, 1)
            self.finish_writes()
        journal.setRaftCommitIndex(59)
        self.finish_writes()
        self.close(storage)
        (path / "token").write_text("5e" * 32 + "\n")

    def open(self):
        self.writers = [ManualWriter(), ManualWriter(), ManualWriter()]
        storage = open_storage(
            self.directory,
            cluster="leads",
            node="a",
            filesystem=DiskFileSystem(),
            writer=self.writers[0],
            background=self.writers[1],
            open_dead_letter_store=lambda: DeadLetterStore(
                SqliteDeadLetterBackend(self.directory), self.writers[2]
            ),
            segment_bytes=SEGMENT_BYTES,
        )
        self.finish_writes()
        return storage

    def close(self, storage):
        storage.dead_letters.close()
        self.finish_writes()
        storage.checkpoints.close()
        storage.journal.close()

    def finish_writes(self):
        while any(writer.busy for writer in self.writers):
            for writer in self.writers:
                writer.finish()

    def checkpoint(self, index=40):
        """Take a checkpoint as a node would and return its file."""
        storage = self.open()
        taken = []
        storage.checkpoints.write_checkpoint(
            LastIncludedEntry(index, 1, 0, 0),
            storage.journal.entry(index),
            (b"head", b"chunk"),
            is_log_durable=lambda: True,
            on_written=taken.append,
        )
        self.finish_writes()
        assert taken
        self.close(storage)
        (file,) = self.path.glob("*.checkpoint")
        return file

    def segments(self):
        return sorted(self.path.glob("*.segment"))

    def names(self):
        return sorted(file.name for file in self.path.iterdir())


def flip(file, offset):
    data = bytearray(file.read_bytes())
    data[offset] ^= 0x40
    file.write_bytes(data)


@pytest.fixture
def stopped(tmp_path):
    return StoppedNode(tmp_path / "a", raft_config("a", "b", "c"))


def test_corrupt_log_is_quarantined_and_the_node_starts_empty(stopped, capsys):
    """Everything except the token and lock is moved, and the next start creates a new journal."""
    flip(stopped.segments()[1], 700)
    kept = {file.name: file.read_bytes() for file in stopped.segments()}
    with pytest.raises(CorruptDataError):
        stopped.open()
    assert main(["repair", stopped.directory, "--yes"]) == 0
    out = capsys.readouterr().out
    assert "corrupt, prevents startup: " in out
    assert "0000000000000002.segment, offset " in out
    assert "The other voters are b, c." in out
    assert "Of 3 voters, at most\n1 may be unavailable at once" in out
    (folder,) = stopped.path.glob("damaged-*")
    assert re.fullmatch(r"damaged-\d{8}T\d{6}Z", folder.name)
    assert stopped.names() == [folder.name, "lock", "token"]
    assert {file.name: file.read_bytes() for file in folder.glob("*.segment")} == kept
    assert (folder / "memory").is_file()
    storage = stopped.open()
    assert storage.journal.last_index == 1
    assert storage.journal.encoded_raft_config == b""
    stopped.close(storage)
    assert (stopped.path / "token").read_text() == "5e" * 32 + "\n"


def test_intact_log_is_not_quarantined_without_force(stopped, capsys):
    names = stopped.names()
    assert main(["repair", stopped.directory, "--yes"]) == 1
    output = capsys.readouterr()
    assert output.out == "no corruption found\n"
    assert "pass --force to quarantine it anyway" in output.err
    assert stopped.names() == names
    assert main(["repair", stopped.directory, "--yes", "--force"]) == 0


def test_repair_requires_confirmation(stopped, capsys):
    """Without a terminal or --yes, the corruption is reported and nothing changes."""
    flip(stopped.segments()[1], 700)
    names = stopped.names()
    assert main(["repair", stopped.directory]) == 1
    assert "pass --yes\nnothing was changed\n" in capsys.readouterr().err
    assert stopped.names() == names


def test_log_of_the_only_voter_is_never_quarantined(tmp_path, capsys):
    stopped = StoppedNode(tmp_path / "a", raft_config("a", learners=["b"]))
    flip(stopped.segments()[1], 700)
    names = stopped.names()
    assert main(["repair", stopped.directory, "--yes", "--force"]) == 1
    assert "node a is the only voter" in capsys.readouterr().err
    assert stopped.names() == names


def test_a_directory_in_use_is_refused(stopped, capsys):
    storage = stopped.open()
    assert main(["repair", stopped.directory, "--yes", "--force"]) == 1
    assert "the data directory is in use by process" in capsys.readouterr().err
    stopped.close(storage)


def test_missing_directory_or_journal_is_rejected(tmp_path, capsys):
    assert main(["repair", str(tmp_path), "--yes"]) == 1
    assert "found no journal" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []
    assert main(["repair", str(tmp_path / "nowhere"), "--yes"]) == 1
    assert "found No such file" in capsys.readouterr().err


def test_corrupt_metadata_file_requires_the_configuration(tmp_path, capsys):
    """With both copies of the hard state corrupt, the directory no longer names the members."""
    (config, *_) = write_cluster_files(tmp_path, NewClusterSettings(cluster="leads"))
    stopped = StoppedNode(tmp_path / "a", raft_config("a", "b", "c"))
    for offset in (20, 8192 + 20):
        flip(stopped.path / "memory", offset)
    assert main(["repair", stopped.directory, "--yes"]) == 1
    output = capsys.readouterr()
    assert "both copies of the Raft term and vote are corrupt" in output.out
    assert "pass --config FILE" in output.err
    assert main(["repair", "--config", str(config), "--yes"]) == 0


def test_single_node_without_metadata_file_is_not_quarantined(tmp_path, capsys):
    config = tmp_path / "node.toml"
    config.write_text('[node]\nname = "a"\ndirectory = "a"\n')
    stopped = StoppedNode(tmp_path / "a", raft_config("a"))
    (stopped.path / "memory").unlink()
    assert main(["repair", "--config", str(config), "--yes"]) == 1
    assert "no other copy of its messages exists" in capsys.readouterr().err


def test_corruption_below_the_checkpoint_is_left_to_online_repair(stopped, capsys):
    """Startup does not read that part, and the running node repairs it from a peer's copy."""
    stopped.checkpoint()
    stopped.close(stopped.open())
    flip(stopped.segments()[0], 700)
    stopped.close(stopped.open())
    assert main(["repair", stopped.directory, "--yes"]) == 1
    output = capsys.readouterr()
    assert output.out.startswith(
        "corrupt, the node repairs this damage from its peers once it is running: "
    )
    assert "the node can start with this data" in output.err


def test_corrupt_checkpoint_is_reported(stopped, capsys):
    """Without another checkpoint, the log is replayed from its start if that still exists."""
    file = stopped.checkpoint()
    flip(file, file.stat().st_size // 2)
    assert main(["repair", stopped.directory, "--yes"]) == 1
    assert f"{file}" in capsys.readouterr().out


def test_interrupted_repair_is_detected_and_completed(stopped, capsys):
    """After only the first step of a repair, startup must not accept the remaining files."""
    flip(stopped.segments()[1], 700)
    folder = stopped.path / "damaged-20261123T101112Z"
    folder.mkdir()
    (stopped.path / "memory").rename(folder / "memory")
    (stopped.path / "lost+found").mkdir()  # created by the file system, owned by root
    with pytest.raises(CorruptDataError, match="the file with its Raft term and vote is missing"):
        stopped.open()
    assert main(["repair", stopped.directory, "--yes"]) == 0
    assert "the file with the Raft term and vote is missing" in capsys.readouterr().out
    assert len(list(stopped.path.glob("damaged-*"))) == 2
    assert [file.name for file in folder.iterdir()] == ["memory"]
    assert "lost+found" in stopped.names()
    stopped.close(stopped.open())


def test_missing_segment_counts_as_corruption(stopped, capsys):
    stopped.segments()[1].unlink()
    assert main(["repair", stopped.directory, "--yes"]) == 0
    assert "a log segment is missing" in capsys.readouterr().out


def test_journal_without_membership_is_not_quarantined(tmp_path, capsys):
    """The journal has no members yet, so it is unknown whether another node has a copy."""
    journal = open_journal(
        str(tmp_path), cluster="leads", node="a", filesystem=DiskFileSystem(), writer=ManualWriter()
    )
    journal.close()
    assert main(["repair", str(tmp_path), "--yes", "--force"]) == 1
    assert "cannot determine the cluster's members" in capsys.readouterr().err


def test_corrupt_letters_are_reported_and_quarantined_with_the_log(stopped, capsys):
    """A node can start with corrupt letters and fetch them from its peers."""
    backend = SqliteDeadLetterBackend(stopped.directory)
    backend.write([(number, b"letter %d " % number * 400) for number in (1, 2, 3)], [])
    backend.close()
    file = stopped.path / "letters.sqlite"
    flip(file, file.read_bytes().index(b"letter 2 letter 2") + 100)
    content = file.read_bytes()
    assert main(["repair", stopped.directory, "--yes"]) == 1
    output = capsys.readouterr().out
    assert output.count("the node repairs this damage from its peers once it is running") == 1
    assert "checksum mismatch in dead letter 2 at " in output
    assert main(["repair", stopped.directory, "--yes", "--force"]) == 0
    (folder,) = stopped.path.glob("damaged-*")
    assert (folder / "letters.sqlite").read_bytes() == content
    assert "letters.sqlite" not in stopped.names()


def test_unreadable_letter_database_is_reported(stopped, capsys):
    (stopped.path / "letters.sqlite").write_bytes(b"no database" * 1000)
    assert main(["repair", stopped.directory, "--yes"]) == 1
    assert "unreadable dead-letter database" in capsys.readouterr().out


@pytest.fixture
def single_node(tmp_path):
    """Return a stopped single-node cluster with several batches of undelivered messages."""
    node = Log(3, DiskFileSystem(), str(tmp_path / "a"))
    node.start()
    for _ in range(30):
        node.post(2)
    node.stop()
    return node


def test_single_node_drops_corrupt_entries_only_with_a_matching_lose_flag(single_node, capsys):
    """The command lists the loss and changes nothing until the operator accepts it."""
    (segment,) = Path(single_node.directory).glob("*.segment")
    flip(segment, segment.read_bytes().index(b"31" * 9) + 3)
    damaged = segment.read_bytes().rstrip(b"\0")
    for wrong in (["--yes"], ["--yes", "--force"], ["--lose", "2"]):
        assert main(["repair", single_node.directory, *wrong]) == 1
        output = capsys.readouterr()
        assert "lost: 1 or more log entries after message 0000000a-000000000000001e" in output.out
        assert "28 later messages get new IDs" in output.out
        assert "nothing was changed" in output.err
        assert segment.read_bytes().rstrip(b"\0") == damaged
    assert main(["repair", single_node.directory, "--lose", "1", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["lost"]["uncounted"] == 1
    assert (Path(found["set_aside"]) / segment.name).read_bytes() == damaged
    ledger, messages = single_node.applied()
    assert [messages[n] for n in ledger.pending_positions(1, 0, 100)] == [
        single_node.messages[n] for n in range(1, 61) if n not in {31, 32}
    ]
    assert main(["repair", single_node.directory, "--lose", "1"]) == 1
    assert "the log is intact" in capsys.readouterr().err


def test_single_node_corrupt_before_bootstrap_is_advised_to_start_over(tmp_path, capsys):
    stopped = StoppedNode(tmp_path / "a", raft_config("a"))
    flip(stopped.segments()[1], 700)
    names = stopped.names()
    assert main(["repair", stopped.directory, "--lose", "1"]) == 1
    assert "run `crowd restore` or start with an empty directory" in capsys.readouterr().err
    assert stopped.names() == names
