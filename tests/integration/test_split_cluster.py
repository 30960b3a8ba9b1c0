"""A real node that bootstraps a second cluster is reported, and the runbook saves its messages."""

from __future__ import annotations

import re
import shutil

from crowd.cli import main
from crowd.config.outline import CLUSTER_MARKER
from tests.integration.cluster import Nodes, eventually, free_ports
from tests.integration.test_backup import delivered_ids, membership_states, post


def test_node_with_its_own_cluster_is_named_drained_and_rejoins(tmp_path, capsys):
    port = free_ports(3) + 35
    nodes = Nodes(
        tmp_path, extra={"consumer": [{"name": "crm", "url": f"http://127.0.0.1:{port}"}]}
    )
    directory, log = tmp_path / "nodes", tmp_path / "sink.log"
    status, file = ["status", "--directory", str(directory)], directory / "a.toml"
    complete = file.read_text()

    def restart_empty(text):
        nodes.term("a")
        shutil.rmtree(directory / "a")
        file.write_text(text)
        nodes.start()

    try:
        restart_empty(re.sub(r', [bc] = "[^"]*"', "", complete))
        eventually(
            "a failed status",
            lambda: main([*status, "--json"]) and '"split"' in capsys.readouterr().out,
        )
        eventually("a is ready", lambda: nodes.status()["nodes"][0].get("ready"))
        ids = post(nodes, "a", 2, "split")
        capsys.readouterr()
        assert main(status) == 1
        output = capsys.readouterr().out
        assert "Node a belongs to another cluster than b, c" in output
        assert "a has 2 pending messages" in output
        assert "unreachable for" not in output
        eventually("the advice in a's log", lambda: "drain it" in nodes.log("a"))

        nodes.sink(port, "--log", str(log))
        eventually("a is drained", lambda: delivered_ids(log) == set(ids))
        restart_empty(complete)
        eventually("a rejoins", lambda: list(membership_states(nodes).values()) == ["voter"] * 3)
        eventually("a successful status", lambda: main(status) == 0)
    finally:
        nodes.close()


def test_member_that_runs_as_a_single_node_is_named(cluster, capsys):
    directory = cluster.directory / "nodes"
    file = directory / "a.toml"
    cluster.term("a")
    shutil.rmtree(directory / "a")
    text = file.read_text().removeprefix(CLUSTER_MARKER)
    file.write_text(re.sub(r"(?ms)^\[cluster\].*|^peer = .*?\n", "", text))
    cluster.start()

    def is_reported():
        has_failed = main(["status", "--directory", str(directory)])
        return has_failed and "a belongs to another cluster than b, c" in capsys.readouterr().out

    eventually("a reported split", is_reported)


def test_restore_on_every_node_is_not_ready_until_the_others_join_one(tmp_path, capsys):
    nodes = Nodes(tmp_path)
    directory, backup = tmp_path / "nodes", str(tmp_path / "backup")
    where = ["--directory", str(directory)]

    def lose(*names):
        nodes.kill(*names)
        for name in names:
            shutil.rmtree(directory / name)

    def are_all_split():
        statuses = nodes.status()["nodes"]
        return all(
            len(each.get("foreign_peers", ())) == 2 and not each["ready"] for each in statuses
        )

    try:
        post(nodes, "a", 1, "before")
        assert main(["backup", backup, *where]) == 0
        lose(*"abc")
        for name in "abc":
            assert main(["restore", backup, str(directory / f"{name}.toml")]) == 0
        nodes.start()
        eventually("three clusters", are_all_split)
        assert main(["status", *where]) == 1
        assert "3 separate clusters" in capsys.readouterr().out
        lose("a", "b")
        nodes.start()
        eventually("three voters", lambda: list(membership_states(nodes).values()) == ["voter"] * 3)
        assert post(nodes, "a", 1, "after")
    finally:
        nodes.close()
