"""Operator changes to a running node: reloads and consumer commands."""

import json
import os
import re
import signal
from pathlib import Path

import pytest

from crowd.cli import main
from crowd.config.loader import from_text
from tests.integration.cluster import Nodes, eventually, free_ports, replace_ports


@pytest.fixture
def node(tmp_path):
    """One node with a recording consumer, and a free port for a second consumer."""
    port = free_ports(1) + 5
    nodes = Nodes(tmp_path, size=1, upstream=f"http://127.0.0.1:{port}")
    nodes.other_port = port + 1
    nodes.sink(port)
    yield nodes
    nodes.close()


def crowd(node, capsys, *arguments, status=0):
    """Run a command against the node; return standard output plus standard error."""
    capsys.readouterr()
    found = main([*arguments, "--directory", str(node.directory / "nodes")])
    out, err = capsys.readouterr()
    assert found == status, (out, err)
    return out + err


def consumer(node, capsys, name):
    found = json.loads(crowd(node, capsys, "consumer", "list", "--json"))
    return next((one for one in found if one["name"] == name), None)


def delivered_ids(node, number):
    """Return the ids delivered to one recording consumer."""
    lines = Path(node.sinks[number]).read_text("utf-8").splitlines()
    return {json.loads(line)["id"] for line in lines}


def post(node, count):
    return {node.post("a")[1]["Crowd-Message-Id"] for _ in range(count)}


def test_reload_adds_consumer_that_receives_only_later_messages(node, capsys):
    """An invalid file changes nothing, and its errors are logged."""
    before = post(node, 2) | {node.post("a", path="/other")[1]["Crowd-Message-Id"]}
    node.sink(node.other_port)
    file = Path(node.nodes["a"].config)
    good = file.read_text("utf-8")
    file.write_text(
        good.replace("/<path:rest>", "/leads")
        + f'\n[[consumer]]\nname = "audit"\nurl = "http://127.0.0.1:{node.other_port}"\n'
    )
    os.kill(node.nodes["a"].pid, signal.SIGHUP)
    eventually("the consumer", lambda: consumer(node, capsys, "audit"))
    assert node.post("a", path="/other")[0] == 404, "the routes are reloaded too"
    after = post(node, 5)
    eventually("the later messages", lambda: delivered_ids(node, 1) >= after)
    assert delivered_ids(node, 1) == after
    eventually(
        "all messages at the first consumer", lambda: delivered_ids(node, 0) == before | after
    )
    file.write_text(f'{good}\n[[consumer]]\nname = "Third"\n')
    os.kill(node.nodes["a"].pid, signal.SIGHUP)
    eventually("the logged error", lambda: "url: found nothing" in node.log("a"))
    assert "configuration reload failed" in node.log("a")
    file.write_text(good)
    assert consumer(node, capsys, "audit") is not None
    node.term("a")
    node.up()
    assert consumer(node, capsys, "audit") is not None, "a file never removes a consumer"


def test_a_paused_consumer_gets_nothing_until_it_is_resumed(node, capsys):
    before = post(node, 2)
    name = "upstream"
    eventually("delivery", lambda: delivered_ids(node, 0) == before)
    assert crowd(node, capsys, "consumer", "pause", name) == f"consumer {name} paused\n"
    after = post(node, 5)
    assert consumer(node, capsys, name)["backlog"] == 5
    assert crowd(node, capsys, "consumer", "list").splitlines()[1].split()[:3] == [
        name, "paused", "5",
    ]  # fmt: skip
    assert delivered_ids(node, 0) == before
    node.term("a")
    node.up()
    assert consumer(node, capsys, name)["paused"], "the pause survives a restart"
    crowd(node, capsys, "consumer", "resume", name)
    eventually("the rest", lambda: delivered_ids(node, 0) == before | after)


def test_url_changed_during_downtime_sends_nothing_to_old_url(node):
    """The log still has the old URL when the node becomes leader."""
    sink = node.children[0]
    sink.terminate()
    sink.wait(60)
    waiting = post(node, 40)
    node.term("a")
    old = node.other_port - 1
    node.sink(old)
    node.sink(node.other_port)
    file = Path(node.nodes["a"].config)
    file.write_text(replace_ports(file.read_text("utf-8"), {old: node.other_port}))
    node.up()
    eventually("delivery", lambda: delivered_ids(node, 1) | delivered_ids(node, 2) == waiting)
    assert delivered_ids(node, 1) == set()


def test_applied_consumer_survives_restart(node, capsys, tmp_path):
    file = tmp_path / "audit.toml"
    file.write_text(f'[[consumer]]\nname = "audit"\nurl = "http://127.0.0.1:{node.other_port}"\n')
    output = crowd(node, capsys, "consumer", "apply", str(file))
    assert output == f"consumer audit configured from {file}\n"
    node.term("a")
    node.up()
    shown = crowd(node, capsys, "consumer", "show", "audit")
    assert from_text(shown, "pasted").consumers == from_text(file.read_text(), "a").consumers
    file.write_text(file.read_text() + 'rate = "fast"\n')
    output = crowd(node, capsys, "consumer", "apply", str(file), status=1)
    assert "consumer[audit].rate: found" in output


def test_removing_consumer_with_backlog_is_rejected(node, capsys):
    crowd(node, capsys, "consumer", "pause", "upstream")
    post(node, 3)
    output = crowd(node, capsys, "consumer", "remove", "upstream", status=1)
    assert output.startswith("removing upstream would drop 3 pending messages")
    assert consumer(node, capsys, "upstream")["backlog"] == 3
    assert crowd(node, capsys, "dead", "list") == "no dead letters\n"


def test_a_consumer_is_skipped_and_removed(node, capsys):
    crowd(node, capsys, "consumer", "pause", "upstream")
    post(node, 3)
    crowd(node, capsys, "consumer", "skip", "upstream", "--through", "2", "--yes")
    assert consumer(node, capsys, "upstream")["letters"]["skipped"] == 2
    assert consumer(node, capsys, "upstream")["backlog"] == 1
    crowd(node, capsys, "consumer", "remove", "upstream", "--backlog", "drop")
    assert consumer(node, capsys, "upstream") is None
    assert node.post("a")[0] == 503, "the file still promises a consumer"
    file = Path(node.nodes["a"].config)
    file.write_text(re.sub(r"\[\[consumer]].*?\n\n", "", file.read_text("utf-8"), flags=re.DOTALL))
    os.kill(node.nodes["a"].pid, signal.SIGHUP)
    eventually("a 200 without a consumer", lambda: node.post("a")[0] == 200)


def test_consumer_commands_on_follower_apply_to_all_nodes(cluster, capsys, tmp_path):
    """A follower forwards the command to the leader, and the ledgers stay equal."""
    leader = cluster.leader()
    follower = next(name for name in cluster.nodes if name != leader)
    where = [
        "--admin", cluster.nodes[follower].admin,
        "--token-file", str(cluster.directory / "nodes" / follower / "token"),
    ]  # fmt: skip
    file = tmp_path / "audit.toml"
    file.write_text('[[consumer]]\nname = "audit"\nurl = "http://127.0.0.1:9"\n')
    for arguments in (["apply", str(file)], ["pause", "audit"], ["pause", "upstream"]):
        assert main(["consumer", *arguments, *where]) == 0, capsys.readouterr()
    cluster.same_ledgers()
    for node in cluster.status()["nodes"]:
        assert [(one["name"], one["paused"]) for one in node["consumers"]] == [
            ("upstream", True), ("audit", True),
        ]  # fmt: skip
