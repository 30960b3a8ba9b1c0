"""`crowd restore` and `crowd recover`: what they leave in a node's directory."""

from __future__ import annotations

import json
import os
import shutil
from types import SimpleNamespace

import pytest

from crowd.cli import main
from crowd.cli.backup_file import read_backup_file_metadata
from crowd.cli.cluster_files.configs import NewClusterSettings
from crowd.cli.cluster_files.new_cluster import write_cluster_files
from crowd.cli.commands import restore
from crowd.cli.offline import select_member_addresses
from crowd.config.loader import from_text, load_file
from crowd.model.command import (
    NO_FILE_HASH,
    AcceptMessages,
    ApplyConfig,
    BootstrapCluster,
    CreateDeadLetters,
    DeadLetterPayload,
    MarkMessagesDelivered,
    Member,
    OpenProposalSession,
    PurgeDeadLetters,
    RemoveConsumer,
    UpgradeLogFormat,
)
from crowd.node.config_edits import record_entry
from crowd.node.config_record import read_recorded_files
from crowd.raft.membership import ConfiguredMember, RaftConfiguration, encode_raft_config
from crowd.storage.journal import DiskFileSystem
from crowd.storage.repair.offline_node import OfflineNode
from tests.unit.cli.test_backup import A, entry, put
from tests.unit.replica.cluster import LEADS, REST_API

MEMBERS = tuple(Member(name, f"{name}.example:1", name.encode() * 16) for name in "abd")
LOG = [
    entry(2, BootstrapCluster("crowd", A, MEMBERS, 1)),
    entry(3, ApplyConfig("a", b"f" * 32, (LEADS,), (REST_API,))),
    entry(4, OpenProposalSession("a", bytes(16))),
    entry(5, AcceptMessages(4, 1, 1, (1,) * 7, (b"message",) * 7)),
    entry(6, MarkMessagesDelivered(1, ((1, 2),))),
    entry(
        7,
        CreateDeadLetters(
            1,
            tuple(
                DeadLetterPayload(n, "dead", "answer", 400, "", 1, 1, 1, b"message") for n in (3, 4)
            ),
        ),
    ),
    entry(8, PurgeDeadLetters("operator", (1,))),
    entry(9, AcceptMessages(4, 2, 1, (1,), (b"message",))),
]
"""Eight messages: two delivered, one purged, one dead letter, four pending."""


@pytest.fixture
def lost(tmp_path):
    """A node's file, its directory on a new disk, and a backup."""
    file, *_ = write_cluster_files(tmp_path, NewClusterSettings(nodes=1))
    (tmp_path / "a" / "lost+found").mkdir(parents=True)
    put(tmp_path / "backup", "full", 2, 9, entries=LOG)
    return SimpleNamespace(
        file=str(file), backup=str(tmp_path / "backup"), directory=tmp_path / "a"
    )


def test_interrupted_restore_leaves_nothing_that_starts(lost):
    def interrupt(_line):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        restore.restore_from_backup(lost.backup, lost.file, interrupt)
    assert [path.name for path in lost.directory.iterdir()] == ["lost+found"]
    assert main(["restore", lost.backup, lost.file]) == 0
    assert main(["restore", lost.backup, lost.file]) == 2
    assert main(["recover", "--show", lost.file]) == 0


def test_restore_removes_the_mark_of_an_outdated_directory(lost):
    (lost.directory / "location.json").write_text('{"continued_in": "L2E="}')
    assert main(["restore", lost.backup, lost.file]) == 0
    assert main(["recover", "--show", lost.file]) == 0


@pytest.mark.parametrize(("cluster", "status"), [("a", 0), ("staging", 1)])
def test_backup_from_before_a_single_node_was_grown_is_accepted(lost, tmp_path, cluster, status):
    log = [entry(2, BootstrapCluster(cluster, A, MEMBERS[:1], 1)), *LOG[1:]]
    put(tmp_path / "early", "full", 2, 9, entries=log, cluster=cluster)
    assert main(["restore", str(tmp_path / "early"), lost.file]) == status


def test_restored_files_are_not_world_readable(lost, tmp_path):
    """The modes match those of the files that a node creates."""
    shutil.rmtree(lost.directory)
    chunks = [["checkpoint", 5, b"one "], ["checkpoint", 5, b"checkpoint"]]
    other = put(tmp_path / "other", "full", 6, 9, entries=chunks)
    umask = os.umask(0)
    try:
        assert main(["restore", lost.backup, lost.file]) == 0
        restore.write_checkpoint(
            read_backup_file_metadata(other), DiskFileSystem(), str(lost.directory)
        )
    finally:
        os.umask(umask)
    assert (lost.directory / "0000000000000005.install").read_bytes() == b"one checkpoint"
    for path in (lost.directory, *lost.directory.iterdir()):
        assert not path.stat().st_mode & 0o007, path


def test_files_restored_by_root_belong_to_the_directory_owner(lost, monkeypatch):
    """Otherwise the service, which runs as another user, could not start."""
    given = {}
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(
        os, "chown", lambda path, user, group: given.update({path.name: (user, group)})
    )
    owner = lost.directory.stat()
    for command in (["restore", lost.backup], ["recover", "--yes"]):
        assert main([*command, lost.file]) == 0
        assert {"memory", "lock", "letters.sqlite", "0000000000000001.segment"} <= set(given)
        assert set(given.values()) == {(owner.st_uid, owner.st_gid)}
        given.clear()


def test_restore_counts_pending_messages_and_remaining_dead_letters(lost, capsys):
    assert main(["restore", lost.backup, lost.file, "--json"]) == 0
    out, err = capsys.readouterr()
    summary = json.loads(out)
    assert (summary["pending"], summary["letters"], summary["entries"]) == ({"rest-api": 4}, 1, 8)
    assert "Pending: 4 messages for rest-api; 1 dead letter." in err


@pytest.mark.parametrize(("flags", "members"), [([], "abd"), (["--members", "file"], "abc")])
def test_restore_takes_the_members_from_the_backup(tmp_path, capsys, flags, members):
    file, *_ = write_cluster_files(tmp_path, NewClusterSettings(nodes=3))
    put(tmp_path / "backup", "full", 2, 9, entries=LOG)
    assert main(["restore", str(tmp_path / "backup"), str(file), "--json", *flags]) == 0
    out, err = capsys.readouterr()
    assert "".join(json.loads(out)["members"]) == members
    assert f"Then start b, {members[-1]} with empty directories" in err
    assert ("crowd member add c 127.0.0.1:" in err) == (not flags)


@pytest.mark.parametrize(
    ("name", "logged", "configured", "expected"),
    [
        ("a", {"a": "1", "d": "4"}, {"a": "new", "c": "3"}, {"a": "new", "d": "4"}),
        ("c", {"a": "1", "d": "4"}, {"a": "1", "c": "3"}, {"a": "1", "c": "3", "d": "4"}),
        ("a", {"a": "1", "b": "2"}, {}, {"a": ""}),
        ("a", {"a": ""}, {"a": "1", "b": "2"}, {"a": "1", "b": "2"}),
        ("x", {"a": "1", "b": "2"}, {"x": "8", "y": "9"}, {"x": "8", "y": "9"}),
    ],
    ids=["moved", "removed member", "to a single node", "from a single node", "new names"],
)
def test_members_of_the_new_cluster(name, logged, configured, expected):
    assert select_member_addresses(name, logged, configured) == expected


def survivor(directory, commit_index, voters="abd"):
    """Write `LOG` as node a of a cluster with these voters."""
    with OfflineNode(str(directory), cluster="crowd", node="a") as node:
        node.journal.setRaftCommitIndex(commit_index)
        members = [
            ConfiguredMember(n, "", node.journal.journal_id if n == "a" else b"other", 2)
            for n in voters
        ]
        node.journal.save_raft_config(
            encode_raft_config("crowd", RaftConfiguration(2, 1, tuple(members))), lambda: None
        )
        node.append_entries((command, index, term) for _, index, term, command in LOG)


@pytest.mark.parametrize(
    ("commit_index", "voters", "renamed", "log_format"),
    [(9, "abd", 0, 2), (8, "abd", 1, 3), (4, "abd", 8, 3), (4, "a", 0, 2)],
)
def test_recover_gives_new_ids_only_to_messages_not_known_to_be_committed(
    lost, capsys, commit_index, voters, renamed, log_format
):
    survivor(lost.directory, commit_index, voters)
    tags = []
    for _ in range(2):  # a second recovery changes no id
        assert main(["recover", "--yes", "--json", lost.file]) == 0
        tags.append(json.loads(capsys.readouterr().out)["tag"])
    with OfflineNode(str(lost.directory), cluster="crowd", node="a") as node:
        ledger = node.replay_log().ledger
    expected = [A] * (8 - renamed) + [tags[0]] * renamed + [tags[1]]
    assert [ledger.ids.id_for_position(position)[:8] for position in range(1, 10)] == expected
    assert ledger.format == log_format


def test_data_dir_overrides_the_file_and_is_printed(lost, tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(lost.backup)
    for command, status in (
        (["restore", lost.backup], 0), (["recover", "--yes"], 0), (["repair", "--lose=9", "--config"], 1),
    ):  # fmt: skip
        assert main([*command, lost.file, "--data-dir", "../other"]) == status
        assert f"Data directory: {lost.backup}/../other\n" in capsys.readouterr().out
        assert main([*command, lost.file, "--data-dir", ""]) == 2
    assert (tmp_path / "other" / "memory").is_file()
    assert [each.name for each in lost.directory.iterdir()] == ["lost+found"]


def test_recover_says_to_stop_a_running_node_and_rejects_an_empty_one(lost, capsys):
    assert main(["recover", "--yes", lost.file]) == 1
    with OfflineNode(str(lost.directory), cluster="crowd", node="a"):
        assert main(["recover", "--yes", lost.file]) == 1
        assert "systemctl stop crowd" in capsys.readouterr().err
    assert main(["recover", "--yes", lost.file]) == 1
    assert "contains no cluster data" in capsys.readouterr().err


def shop(more='routes = ["/orders"]', paths=("/orders", "/old")):
    routes = "".join(f'[[route]]\npath = "{path}"\n' for path in paths)
    return f'[node]\nname = "crowd"\ndata_dir = "a"\n{routes}[[consumer]]\nname = "shop"\nurl = "http://shop"\n{more}\n'


def restore_shop(tmp_path, capsys, text, *commands):
    """Restore a backup of `shop()`, which has one old dead letter, with `text` as the file."""
    old, file = from_text(shop(), "old.toml"), tmp_path / "a.toml"
    config = ApplyConfig("a", old.file_hash, old.routes, old.consumers)
    log = [LOG[0], entry(3, config), *LOG[2:]]
    log += [entry(index, command) for index, command in enumerate(commands, 10)]
    put(tmp_path / "backup", "full", 2, len(log) + 1, entries=log)
    file.write_text(text)
    assert main(["restore", str(tmp_path / "backup"), str(file), "--json"]) == 0
    out, err = capsys.readouterr()
    return json.loads(out), err


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        (shop(), ""),
        (shop('routes = ["/new", "/orders"]', ("/orders", "/new")), ""),  # the node subscribes it
        (shop('routes = ["/old"]'), 'routes from ["/orders"] to ["/old"]'),
        (shop('routes = ["/orders"]\nfilter = {"json:/t" = "a"}'), "filter from (not set) to"),
        (shop().replace("//shop", "//moved/secret"), "url from"),
    ],
)
def test_tables_that_will_not_be_in_force_are_reported(tmp_path, capsys, text, warning):
    summary, restored = restore_shop(tmp_path, capsys, text)
    assert summary["differing_consumers"] == (["shop"] if warning else [])
    assert main(["recover", "--yes", str(tmp_path / "a.toml")]) == 0
    for output in (restored, capsys.readouterr().out):
        assert (f"shop differs; the file would change {warning}" in output) == bool(warning)
        assert ("`crowd consumer apply FILE` BEFORE traffic returns" in output) == bool(warning)
        assert "secret" not in output


@pytest.mark.parametrize(("kind", "log_format"), [("a", 4), ("b", 5)])
def test_only_a_conflicting_filter_raises_the_format(tmp_path, capsys, kind, log_format):
    old = from_text(shop('filter = {"json:/t" = "a"}'), "old.toml")
    edit = UpgradeLogFormat(4), ApplyConfig("a", old.file_hash, old.routes, old.consumers)
    _, output = restore_shop(tmp_path, capsys, shop(f'filter = {{"json:/t" = "{kind}"}}'), *edit)
    assert ("downgrade" in output) == (log_format == 5)
    with OfflineNode(str(tmp_path / "a"), cluster="crowd", node="crowd") as node:
        assert node.replay_log().ledger.format == log_format


@pytest.mark.parametrize(
    ("text", "commands", "log_format"),
    [
        (shop('routes = ["/orders", "/old"]'), (), 5),
        (shop(""), (), 5),
        (shop().replace("//shop", "//moved"), (), 5),
        (shop('routes = ["/orders"]\nconcurrency = 3'), (RemoveConsumer(1, "drop"),), 5),
        (shop(), (RemoveConsumer(1, "drop"),), 6),  # the command overrode this very file
    ],
)
def test_file_that_promises_more_raises_the_format(tmp_path, capsys, text, commands, log_format):
    restore_shop(tmp_path, capsys, text, *commands)
    with OfflineNode(str(tmp_path / "a"), cluster="crowd", node="crowd") as node:
        assert node.replay_log().ledger.format == log_format


@pytest.mark.parametrize(("path", "names"), [("/old", []), ("/new", ["audit"])])
def test_bypassed_consumer_is_reported(tmp_path, capsys, path, names):
    tables = from_text(shop('routes = ["/old"]').replace('"shop"', '"audit"'), "t.toml").consumers
    command = ApplyConfig("a", NO_FILE_HASH, (), tables)
    summary, restored = restore_shop(tmp_path, capsys, shop().replace("/old", path), command)
    assert summary["bypassed_consumers"] == names
    assert main(["recover", "--yes", str(tmp_path / "a.toml")]) == 0
    for output in (restored, capsys.readouterr().out):
        assert ("audit may miss requests of /old" in output) == bool(names)


AUDIT = '[[consumer]]\nname = "audit"\nurl = "{}"\n'


@pytest.mark.parametrize(
    ("url", "is_in_file", "log_format", "is_paused"),
    [
        ("void:", False, 6, True),
        ("void:", False, 5, False),
        ("void:", True, 6, True),
        ("void:", True, 5, False),
        ("http://audit", False, 6, False),
    ],
)
def test_void_starts_paused(tmp_path, capsys, url, is_in_file, log_format, is_paused):
    table = AUDIT.format(url)
    command = ApplyConfig("a", NO_FILE_HASH, (), from_text(table, "audit.toml").consumers)
    summary, output = restore_shop(
        tmp_path, capsys, shop() + table * is_in_file, UpgradeLogFormat(log_format), command
    )
    assert summary["paused_consumers"] == ["audit"] * is_paused
    assert ("`crowd consumer resume audit`" in output) == is_paused
    with OfflineNode(str(tmp_path / "a"), cluster="crowd", node="crowd") as node:
        ledger = node.replay_log().ledger
    assert [each.paused for each in ledger.consumers.values()] == [False, is_paused]
    assert ("discard" in output) == (url == "void:")
    assert ledger.format == log_format


@pytest.mark.parametrize("url", ["void:", "http://staging"])
def test_recovery_names_an_edit_that_applies_at_the_start(tmp_path, capsys, url):
    restore_shop(tmp_path, capsys, shop(), UpgradeLogFormat(6))
    file = tmp_path / "a.toml"
    file.write_text(shop().replace(from_text(shop(), "old.toml").consumers[0].url, url))
    assert main(["recover", "--show", "--json", str(file)]) == 0
    summary, output = capsys.readouterr()
    assert "shop was edited since this node last ran, and would change url" in output
    assert ("can discard accepted messages" in output) == (url == "void:")
    assert json.loads(summary)["paused_consumers"] == ["shop"] * (url == "void:")


SECRET = '[[route]]\npath = "/secret"\n'
PARTNER = AUDIT.format("http://audit")


@pytest.mark.parametrize(
    ("before", "after", "warning"),
    [
        (PARTNER + 'filter."json:/a" = 1', PARTNER + 'filter."json:/a" = [1, 2]', "change filter"),
        (PARTNER + 'routes = ["/x"]', PARTNER + 'routes = ["/x", "/secret"]', "change routes"),
        (PARTNER + 'routes = ["/x"]', PARTNER, "change routes"),
        ("", PARTNER, "adds consumer audit"),
        (PARTNER, PARTNER + "concurrency = 3", None),
        (PARTNER, PARTNER, None),
    ],
)
def test_recovery_names_an_edit_that_sends_more(tmp_path, capsys, before, after, warning):
    head = shop() + "\n" + SECRET + SECRET.replace("/secret", "/x")
    old = from_text(head + before, "old.toml")
    defined = ApplyConfig("a", NO_FILE_HASH, old.routes, old.consumers)
    restore_shop(tmp_path, capsys, head + before, defined)
    (tmp_path / "a.toml").write_text(head + after)
    assert main(["recover", "--show", "--json", str(tmp_path / "a.toml")]) == 0
    found = [x for x in capsys.readouterr().err.splitlines() if "consumer audit" in x]
    assert [warning in each for each in found] == [True] * bool(warning)


def test_removed_consumer_is_reported_with_its_expired_dead_letters(tmp_path, capsys):
    _, output = restore_shop(tmp_path, capsys, shop(), RemoveConsumer(1, "drop"))
    assert "consumer shop is in the file, but was removed from the cluster" in output
    assert "purge 1 dead letter of shop (removed)" in output
    assert "raise dead_letter.max_age in the table of shop before" in output


def test_expired_dead_letters_are_reported_and_a_later_edit_counts(tmp_path, capsys):
    summary, output = restore_shop(tmp_path, capsys, shop())
    assert summary["expired_letters"] == {"shop": 1}
    assert "raise dead_letter.max_age in the table of shop before you start the node" in output
    file = tmp_path / "a.toml"
    recorded = read_recorded_files(DiskFileSystem(), str(tmp_path / "a"))
    assert recorded == (record_entry(load_file(file)),)
    file.write_text(shop('dead_letter.max_age = "365 d"'))
    assert main(["recover", "--show", "--json", str(file)]) == 0
    assert json.loads(capsys.readouterr().out)["differing_consumers"] == []
