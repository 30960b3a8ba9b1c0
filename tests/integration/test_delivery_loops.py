"""Real nodes keep the messages of a consumer whose URL leads back to them, until it is corrected."""

from __future__ import annotations

import json

import pytest

from crowd.cli import main
from tests.integration.cluster import Nodes, eventually, free_ports

ORDERS = 10
BATCH = {"batch": {"format": "ndjson"}}


def redirect(nodes, old, new):
    file = nodes.directory / "nodes" / "a.toml"
    file.write_text(file.read_text().replace(f'url = "{old}"', f'url = "{new}"'))
    assert main(["reload", "--directory", str(file.parent)]) == 0


def delivered_positions(log):
    positions = set()
    for line in log.read_text().splitlines():
        sent = dict(json.loads(line)["headers"])
        first = sent.get("Crowd-Position") or sent["Crowd-Position-First"]
        positions.update(range(int(first), int(sent.get("Crowd-Position-Last", first)) + 1))
    return positions


@pytest.mark.parametrize("back", [{}, BATCH, {"forward_headers": []}], ids=str)
def test_loop_through_a_second_cluster_loses_nothing(tmp_path, back):
    port = free_ports(3) + 35
    sink, log = f"http://127.0.0.1:{port}", tmp_path / "sink.log"
    route = {"path": "/orders", "bulk": True, "idempotency": "json:/id"}
    clusters = []

    def start(name, consumer):
        (tmp_path / name).mkdir()
        table = {"name": "next", "path": "/orders", "retry": {"max_interval": "1 s"}} | consumer
        extra = {"route": [route], "consumer": [table]}
        clusters.append(Nodes(tmp_path / name, size=1, extra=extra))
        return clusters[-1]

    try:
        first = start("first", {"url": sink})
        second = start("second", {"url": first.nodes["a"].http} | back)
        redirect(first, sink, second.nodes["a"].http)
        for number in range(ORDERS):
            assert first.post("a", json.dumps({"id": number}).encode(), "/orders")[0] == 200
        eventually("a refused loop", lambda: "508 loop" in first.log("a"))

        second.sink(port, "--log", str(log))
        redirect(second, first.nodes["a"].http, sink)
        eventually("every order", lambda: delivered_positions(log) == set(range(1, ORDERS + 1)))
    finally:
        for each in clusters:
            each.close()


@pytest.mark.parametrize(
    "table",
    [
        {"transform": {"ID": "json:/id"}},
        {"transform": {"id": "json:/id"}, "filter": {"json:/kind": "order"}},
        {"transform": {"id": "json:/id"}, "filter": {"json:/kind": "order"}, "path": "/other"},
    ],
    ids=["transformed twice", "filtered", "filtered on another route"],
)
def test_loop_to_the_own_consumer_leaves_the_message_intact(tmp_path, table):
    port = free_ports(3) + 35
    sink, log = f"http://127.0.0.1:{port}", tmp_path / "sink.log"
    consumer = {"name": "api", "url": sink, "retry": {"max_interval": "1 s"}} | table
    routes = [{"path": "/leads"}, {"path": "/other"}]
    nodes = Nodes(tmp_path, size=1, extra={"route": routes, "consumer": [consumer]})
    try:
        redirect(nodes, sink, nodes.nodes["a"].http)
        for number in range(ORDERS):
            assert nodes.post("a", json.dumps({"id": number, "kind": "order"}).encode())[0] == 200
        eventually("a refused loop", lambda: "508 loop" in nodes.log("a"))

        nodes.sink(port, "--log", str(log))
        redirect(nodes, nodes.nodes["a"].http, sink)
        eventually("every original", lambda: delivered_positions(log) == set(range(1, ORDERS + 1)))
    finally:
        nodes.close()


@pytest.mark.parametrize("workers", [0, 1])
def test_loop_of_a_consumer_outside_the_file_is_refused(tmp_path, workers):
    extra = {"route": [{"path": "/leads"}, {"path": "/other"}], "node": {"workers": workers}}
    nodes = Nodes(tmp_path, size=1, extra=extra)
    table, where = tmp_path / "api.toml", ["--directory", str(tmp_path / "nodes")]
    try:
        table.write_text(
            f'[[consumer]]\nname = "api"\nurl = "{nodes.nodes["a"].http}"\npath = "/other"\n'
            'filter = { "json:/kind" = "order" }\ntransform = { id = "json:/id" }\n'
        )
        assert main(["consumer", "apply", str(table), *where]) == 0
        assert nodes.post("a", b'{"id": 1, "kind": "order"}')[0] == 200
        eventually("a refused loop", lambda: "508 loop" in nodes.log("a"))
    finally:
        nodes.close()


def test_manuals_recovery_separates_a_loops_copies_from_an_ordered_backlog(tmp_path):
    port = free_ports(3) + 35
    sink, log = f"http://127.0.0.1:{port}", tmp_path / "sink.log"
    retry = {"retry": {"max_interval": "1 s"}}
    tables = [
        {"name": "api", "url": sink, "routes": ["/leads"], "path": "/raw"},
        {"name": "clean", "url": "http://next", "routes": ["/raw"], "path": "/leads"} | retry,
    ]
    tables[1]["order"] = "all"
    extra = {"route": [{"path": "/leads"}, {"path": "/raw"}], "consumer": tables}
    nodes = Nodes(tmp_path, size=1, extra=extra)
    own, where = nodes.nodes["a"].http, ["--directory", str(tmp_path / "nodes")]

    def bodies():
        return {json.loads(each)["sha256"] for each in log.read_text().splitlines()}

    try:
        redirect(nodes, sink, own + "/")
        redirect(nodes, "http://next", own)
        for number in range(3):
            for path in ("/leads", "/raw"):
                assert nodes.post("a", f"{path} {number}".encode(), path)[0] == 200
        eventually("a refused loop", lambda: "508 loop" in nodes.log("a"))

        nodes.sink(port, "--log", str(log))
        redirect(nodes, own + "/", sink)
        file = tmp_path / "nodes" / "a.toml"
        ending = 'order = "all"\non_status.dead_letter = [508]'
        file.write_text(file.read_text().replace('order = "all"', ending))
        assert main(["reload", *where]) == 0
        eventually("the ordinary messages", lambda: len(bodies()) == 3)
        eventually("the dead copies", lambda: main(["dlq", "show", "3", *where]) == 0)
        copies = ["--consumer", "clean", "--all", "--to", "api", "--yes"]
        assert main(["dlq", "replay", *copies, *where]) == 0
        eventually("every message", lambda: len(bodies()) == 6)
    finally:
        nodes.close()
