"""`crowd replay` on three real nodes, with leader changes, cancellation and resumption."""

from __future__ import annotations

import gzip
import json
from collections import Counter
from pathlib import Path

import pytest

from crowd.cli import main
from tests.integration.cluster import Nodes, eventually, free_ports

COUNT = 400


@pytest.fixture
def nodes(tmp_path):
    port = free_ports(3) + 35
    extra = {
        "consumer": [{"name": "crm", "url": f"http://127.0.0.1:{port}"}],
        "limits": {"retention": "1 h"},
    }
    nodes = Nodes(tmp_path, extra=extra)
    nodes.sink(port)
    yield nodes
    nodes.close()


def deliveries(nodes, *, replayed):
    """Return delivery counts by message id, for either replayed or original deliveries."""
    lines = Path(nodes.sinks[0]).read_text("utf-8").splitlines()
    requests = [json.loads(line) for line in lines if line.endswith("}")]
    return Counter(
        request["id"]
        for request in requests
        if (["Crowd-Replay", "1"] in request["headers"]) == replayed
    )


def wait_until_settled(nodes):
    """A replay ends at the last settled message, and a delivery is logged after the sink has it."""
    eventually(
        "all are settled",
        lambda: (
            not any(x["backlog"] for each in nodes.status()["nodes"] for x in each["consumers"])
        ),
    )


def replay(nodes, capsys, *arguments):
    capsys.readouterr()
    status = main(["replay", *arguments, "--directory", str(nodes.directory / "nodes")])
    return status, capsys.readouterr().out


def test_replay_survives_failover_and_resumes_after_cancel(nodes, capsys):
    body = nodes.directory / "lead.json"
    body.write_text('{"name": "Ana"}')
    nodes.fill(body, COUNT, connections=8)
    first = eventually("all are delivered", lambda: all_delivered(nodes, replayed=False))
    wait_until_settled(nodes)
    status, output = replay(nodes, capsys, "crm", "--yes", "--detach", "--rate", "50/s")
    assert status == 0
    assert f"{COUNT} messages will be redelivered to crm" in output
    assert "the log goes back to" in output
    (name,) = (line.split()[0] for line in output.splitlines() if line.endswith("started"))
    eventually("some were replayed", lambda: len(deliveries(nodes, replayed=True)) > 20)
    nodes.kill(nodes.leader())
    before = len(deliveries(nodes, replayed=True))
    eventually(
        "the next leader continues", lambda: len(deliveries(nodes, replayed=True)) > before + 20
    )
    nodes.start()
    assert replay(nodes, capsys, "pause", name)[0] == 0
    listed = json.loads(replay(nodes, capsys, "list", "--json")[1])["replays"]
    assert [(each["name"], each["state"]) for each in listed] == [(name, "paused")]
    assert replay(nodes, capsys, "resume", name)[0] == 0
    status, output = replay(nodes, capsys, "cancel", name)
    assert status == 0
    *_, again = output.splitlines()
    assert len(deliveries(nodes, replayed=True)) < COUNT
    arguments = again.split()[2:-1]
    status, output = replay(nodes, capsys, *arguments, "1000/s", "--yes")
    assert status == 0, output
    assert " finished\n" in output
    replayed = deliveries(nodes, replayed=True)
    assert replayed.keys() == first.keys(), "nothing is missing"
    assert deliveries(nodes, replayed=False) == first, "no live message was duplicated"
    assert sum(replayed.values()) < 2 * COUNT, "the replay resumed from its position"
    nodes.same_ledgers()


def all_delivered(nodes, *, replayed):
    found = deliveries(nodes, replayed=replayed)
    return found if len(found) == COUNT else None


def test_text_filter_replays_only_matching_messages(nodes, capsys):
    """Matching ignores case and encoding. The command prints a count first; a new leader resumes."""
    body = nodes.directory / "lead.json"
    body.write_text('{"name": "Bert"}')
    nodes.fill(body, COUNT, connections=8)
    coded = {"Content-Type": "application/json", "Content-Encoding": "gzip"}
    matching_ids = [
        nodes.post(name, *request)[1]["Crowd-Message-Id"]
        for name in nodes.nodes
        for request in (
            (json.dumps({"name": "Jörg Müller"}).encode(),),
            (gzip.compress("JÖRG MÜLLER".encode()), "/leads", coded),
        )
    ]
    nodes.fill(body, COUNT, connections=8)
    everything = 2 * COUNT + len(matching_ids)
    eventually("all are delivered", lambda: len(deliveries(nodes, replayed=False)) == everything)
    wait_until_settled(nodes)
    request = ("crm", "--text", "Müller", "--yes", "--rate")
    status, output = replay(nodes, capsys, *request, "2/s", "--detach")
    assert status == 0
    exact = f"the {len(matching_ids)} of {everything} messages that contain 'Müller' will be redelivered to crm"
    assert exact in output or f"those of {everything} messages that contain 'Müller'" in output
    eventually("some were replayed", lambda: deliveries(nodes, replayed=True))
    nodes.kill(nodes.leader())
    eventually(
        "the next leader continues",
        lambda: len(deliveries(nodes, replayed=True)) == len(matching_ids),
    )
    nodes.start()
    assert replay(nodes, capsys, *request, "1000/s")[0] == 0
    replayed = deliveries(nodes, replayed=True)
    assert replayed.keys() == set(matching_ids)
    assert min(replayed.values()) >= 2
    nodes.same_ledgers()


def test_resume_warns_if_it_overrides_the_pause_of_the_replay_or_its_consumer(nodes, capsys):
    def errors_of(*arguments):
        assert main([*arguments, "--directory", str(nodes.directory / "nodes")]) == 0
        return capsys.readouterr().err

    body = nodes.directory / "lead.json"
    body.write_text("{}")
    nodes.fill(body, COUNT, connections=8)
    wait_until_settled(nodes)
    _, output = replay(nodes, capsys, "crm", "--yes", "--detach", "--rate", "1/s")
    (name,) = (line.split()[0] for line in output.splitlines() if line.endswith("started"))
    errors_of("consumer", "pause", "crm")
    assert "consumer crm is paused" in errors_of("replay", "resume", name)
    errors_of("replay", "pause", name)
    assert f"also resumed the replay {name}" in errors_of("consumer", "resume", "crm")
    assert "is paused" not in errors_of("replay", "resume", name)
