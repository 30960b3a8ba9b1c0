"""`crowd backup`, `restore` and `recover` on real nodes, after the loss of a majority or of all nodes."""

from __future__ import annotations

import json
import re
import shutil
import time
from urllib.request import urlopen

from crowd.cli import main
from tests.integration.cluster import Nodes, eventually, free_ports


def post(nodes, name, count, label):
    """Post `count` messages and return their IDs."""
    ids = []
    for number in range(count):
        status, headers, body = nodes.post(name, json.dumps({label: number}).encode())
        assert status == 200, body
        ids.append(headers["Crowd-Message-Id"])
    return ids


def membership_states(nodes):
    """Return the membership state of each reachable node."""
    return {node["name"]: node["standing"] for node in nodes.status()["nodes"] if "name" in node}


def delivered_ids(log):
    """Return the message IDs in a sink's log."""
    lines = [json.loads(line) for line in log.read_text().splitlines()] if log.exists() else []
    return {line["id"] for line in lines}


def test_restore_recovers_messages_after_losing_all_nodes(tmp_path, capsys):
    """Messages keep their IDs, no ID is reused, and the other nodes join automatically."""
    port = free_ports(3) + 35
    extra = {"consumer": [{"name": "crm", "url": f"http://127.0.0.1:{port}"}]}
    nodes = Nodes(tmp_path, extra=extra)
    where = ("--directory", str(tmp_path / "nodes"))
    folder = tmp_path / "backup"
    try:
        before = post(nodes, "a", 30, "before")
        assert main(["backup", str(folder), *where]) == 0
        since = post(nodes, "b", 20, "since")
        assert main(["backup", str(folder), *where]) == 0
        assert sorted(path.name[:4] for path in folder.iterdir()) == ["full", "more"]
        lost = post(nodes, "c", 5, "lost")
        nodes.kill("a", "b", "c")
        for name in "abc":
            shutil.rmtree(tmp_path / "nodes" / name)
        capsys.readouterr()
        file = tmp_path / "nodes" / "a.toml"
        other = file.with_name("other.toml")
        other.write_text(
            file.read_text("utf-8").replace('name = "crowd"', 'name = "other"'), "utf-8"
        )
        assert main(["restore", str(folder), str(other)]) == 1
        assert "found cluster.name 'other'" in capsys.readouterr().err
        other.unlink()
        assert not (tmp_path / "nodes" / "a").exists(), "a rejected restore writes nothing"
        assert main(["restore", str(folder), str(file)]) == 0
        assert "Then start b, c with empty directories" in capsys.readouterr().out
        log = tmp_path / "sink.jsonl"
        nodes.sink(port, "--log", str(log))
        nodes.start()
        eventually("delivery of the restored messages", lambda: len(delivered_ids(log)) >= 50)
        eventually("three voters", lambda: list(membership_states(nodes).values()) == ["voter"] * 3)
        after = post(nodes, "b", 10, "after")
        eventually("delivery of the new messages", lambda: len(delivered_ids(log)) >= 60)
        assert delivered_ids(log) == {*before, *since, *after}
        assert not set(after) & {*before, *since, *lost}, "no id is used twice"
        nodes.same_ledgers()
        assert main(["why", before[0], *where]) == 0
        capsys.readouterr()
        assert main(["erase", "--yes", lost[0], since[-1], after[0], *where]) == 1
        out, err = capsys.readouterr()
        assert f"left out 1 ID, such as {lost[0]}" in err
        assert (since[-1] in out, after[0] in out, out.count(": erased")) == (True, True, 3)
    finally:
        nodes.close()


def test_recover_rebuilds_cluster_from_one_surviving_node(tmp_path, capsys):
    """The survivor bootstraps a new cluster and rejects a peer that still has its old data."""
    port = free_ports(3) + 35
    extra = {"consumer": [{"name": "crm", "url": f"http://127.0.0.1:{port}"}]}
    nodes = Nodes(tmp_path, extra=extra)
    try:
        ids = post(nodes, "a", 20, "kept")
        nodes.same_ledgers()
        nodes.kill("a", "c")
        file = str(tmp_path / "nodes" / "b.toml")
        assert main(["recover", "--yes", file]) == 1
        assert "Stop the node first" in capsys.readouterr().err
        nodes.term("b")
        capsys.readouterr()
        assert main(["recover", "--show", file]) == 0
        assert "b has entries up to" in capsys.readouterr().out
        assert main(["recover", "--yes", file]) == 0
        shutil.rmtree(tmp_path / "nodes" / "c")
        log = tmp_path / "sink.jsonl"
        nodes.sink(port, "--log", str(log))
        nodes.start()  # includes a, which still has its old data
        eventually("b resumes delivery", lambda: len(delivered_ids(log)) >= 20)
        assert delivered_ids(log) == set(ids)
        eventually("c votes", lambda: membership_states(nodes).get("c") == "voter")
        new = post(nodes, "c", 3, "new")
        assert not set(new) & set(ids)
        assert "predates the cluster's restore or recovery" in nodes.log("b")
        nodes.term("a")
        shutil.rmtree(tmp_path / "nodes" / "a")
        nodes.start()
        eventually(
            "a rejoins as a voter", lambda: list(membership_states(nodes).values()) == ["voter"] * 3
        )
        nodes.same_ledgers()
    finally:
        nodes.close()


def test_restore_does_not_discard_messages_accepted_by_new_nodes(tmp_path):
    """A restored node rejects peers that have their own data, even while it is loading its log."""
    nodes = Nodes(tmp_path)
    where = ("--directory", str(tmp_path / "nodes"))
    folder, file = tmp_path / "backup", tmp_path / "nodes" / "a.toml"
    try:
        post(nodes, "a", 500, "before")  # enough to make loading the log slow
        assert main(["backup", str(folder), *where]) == 0
        nodes.kill("a", "b", "c")
        for name in "abc":
            shutil.rmtree(tmp_path / "nodes" / name)
        nodes.up()
        new = post(nodes, "b", 5, "new")
        nodes.same_ledgers()
        nodes.term("a")
        shutil.rmtree(tmp_path / "nodes" / "a")
        assert main(["restore", str(folder), str(file)]) == 0
        nodes.start()
        eventually(
            "a rejects its peers", lambda: "predates the cluster's restore" in nodes.log("a")
        )
        assert nodes.post("b")[0] == 200
        for each in new:
            assert main(["why", each, "--admin", nodes.nodes["b"].admin]) == 0
    finally:
        nodes.close()


def last_backup_s(nodes, name):
    with urlopen(f"{nodes.nodes[name].admin}/metrics", timeout=10) as response:
        found = re.search(
            rb"^crowd_last_backup_timestamp_seconds (.+)$", response.read(), re.MULTILINE
        )
    return float(found[1])


def test_only_a_node_with_a_quorum_gives_a_successful_backup(tmp_path, capsys):
    nodes = Nodes(tmp_path)
    command = ["backup", str(tmp_path / "backup"), "--json", "--directory", str(tmp_path / "nodes")]
    try:
        post(nodes, "a", 3, "before")
        nodes.kill("a")
        began_s = time.time()
        capsys.readouterr()
        assert main(command) == 0, "one node may be down"
        first = json.loads(capsys.readouterr().out)
        served = first["node"]
        (other,) = {"b", "c"} - {served}
        recorded_s = last_backup_s(nodes, served)
        assert began_s <= recorded_s <= time.time()
        assert last_backup_s(nodes, other) == 0

        post(nodes, served, 3, "after")
        nodes.kill(other)
        assert main(command) == 1
        out, err = capsys.readouterr()
        assert re.search(r"STALE: .* newest entry is from 20.*, \d+ s ago", err)
        assert not json.loads(out)["current"]
        assert json.loads(out)["last_index"] > first["last_index"], (
            "a stale backup is still written"
        )

        nodes.kill(served)
        nodes.up()
        assert last_backup_s(nodes, served) == recorded_s
    finally:
        nodes.close()
