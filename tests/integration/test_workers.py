"""Nodes with worker processes, including the failure of a worker or of the whole node."""

from __future__ import annotations

import json
import os
import signal
import ssl
import time
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from threading import Thread
from urllib.parse import urlsplit
from urllib.request import urlopen

import pytest

from tests.checker import check_deliveries
from tests.integration.cluster import Nodes, eventually, free_ports
from tests.integration.single_node import Authority, Single


def started(directory, size):
    """Start nodes with two workers each. Their consumer is not listening yet."""
    consumer = free_ports(1) + 5
    nodes = Nodes(
        directory,
        size=size,
        upstream=f"http://127.0.0.1:{consumer}",
        extra={"node": {"workers": 2}},
    )
    nodes.consumer_port = consumer
    return nodes


@pytest.fixture
def cluster(tmp_path):
    """Three nodes."""
    nodes = started(tmp_path, 3)
    yield nodes
    nodes.close()


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    """A shared single node. Tests must leave it with both workers and its original routes."""
    nodes = started(tmp_path_factory.mktemp("alone"), 1)
    yield nodes
    nodes.close()


def workers(cluster, name):
    """Return the status of a node's workers, or an empty list while the node is down."""
    node = next((n for n in cluster.status()["nodes"] if n.get("name") == name), {})
    return node.get("workers", [])


def all_ready(cluster, name):
    """Wait until both workers of a node are ready; return their PIDs."""

    def ready():
        found = workers(cluster, name)
        return [each["pid"] for each in found] if all(each["ready"] for each in found) else None

    return eventually(f"both workers of {name}", ready)


def readyz(cluster, name):
    with urlopen(cluster.nodes[name].admin + "/readyz") as answer:
        return answer.read().decode()


def metric(cluster, name, sample):
    with urlopen(cluster.nodes[name].admin + "/metrics") as answer:
        lines = answer.read().decode().splitlines()
    return next(float(line.rpartition(" ")[2]) for line in lines if line.startswith(sample + " "))


def is_alive(pid):
    try:
        return "\nState:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False


def delivered(cluster, within_s=60):
    """Wait until every acknowledged message has arrived; return the delivery counts."""

    def all_there():
        figures = check_deliveries(cluster.loads, cluster.sinks)
        return figures if figures["missing"] == 0 else None

    return eventually("every acknowledged message at the consumer", all_there, within_s)


def test_every_node_accepts_through_workers_and_reports_their_status(cluster):
    cluster.sink(cluster.consumer_port)
    for name in cluster.nodes:
        all_ready(cluster, name)
        status, headers, body = cluster.post(name)
        assert (status, body) == (200, b'{"status": "OK"}')
        assert headers["Crowd-Message-Id"]
        assert "ok  workers: 2 of 2" in readyz(cluster, name)
        eventually(
            "the request count", lambda n=name: metric(cluster, n, "crowd_http_requests_total") == 1
        )
        assert metric(cluster, name, "crowd_workers") == 2
    eventually("three deliveries", lambda: check_deliveries([], cluster.sinks)["delivered"] == 3)
    cluster.same_ledgers()


@pytest.mark.long
def test_i1_killing_workers_under_load_loses_no_acknowledged_message(cluster):
    """I1 at 500 requests/s: only clients connected to a killed worker get no response."""
    cluster.sink(cluster.consumer_port)
    killed = [all_ready(cluster, name)[0] for name in cluster.nodes]
    load = cluster.load(rate=500, seconds=7)
    for number, pid in enumerate(killed):
        cluster.answered(750 * (number + 1))
        os.kill(pid, signal.SIGKILL)
    report = cluster.finish(load)
    assert report["succeeded"] + report["failed"] + report["unsent"] == 3500
    assert report["failed"] < 175
    figures = delivered(cluster)
    assert figures["acknowledged"] == report["succeeded"]
    assert figures["same_id_other_body"] == figures["ids_given_twice"] == 0
    for name, pid in zip(cluster.nodes, killed, strict=True):
        assert pid not in all_ready(cluster, name)
        assert metric(cluster, name, "crowd_worker_restarts_total") == 1
        assert cluster.post(name)[0] == 200
        assert "exited (signal 9)" in cluster.log(name)
    cluster.same_ledgers()


def test_connections_are_accepted_while_workers_are_down(alone):
    """With both workers dead, connections queue until a replacement accepts them."""
    pids = all_ready(alone, "a")
    os.kill(pids[0], signal.SIGKILL)
    for _ in range(20):
        assert alone.post("a")[0] == 200
    for pid in all_ready(alone, "a"):
        os.kill(pid, signal.SIGKILL)
    for _ in range(5):
        assert alone.post("a")[0] == 200


@pytest.mark.long
def test_workers_exit_with_engine_and_restart_with_node(cluster):
    """Workers notice the closed socket of the killed engine, exit and release the port."""
    cluster.sink(cluster.consumer_port)
    leader = cluster.leader()
    before = all_ready(cluster, leader)
    load = cluster.load(rate=200, seconds=6)
    cluster.answered(200)
    cluster.kill(leader)
    eventually("its workers are gone", lambda: not any(map(is_alive, before)))
    cluster.up()
    report = cluster.finish(load)
    killed = cluster.nodes[leader].http
    others = [count["failed"] for url, count in report["urls"].items() if killed not in url]
    assert others == [0, 0]
    assert not set(before) & set(all_ready(cluster, leader))
    delivered(cluster)
    cluster.same_ledgers()


class KeepAliveClient(Thread):
    """A producer that posts on one keep-alive connection until it gets "Connection: close"."""

    def __init__(self, url):
        super().__init__(daemon=True)
        parts = urlsplit(url)
        self.statuses, self.saw_close = [], False
        self._connection = HTTPConnection(parts.hostname, parts.port, timeout=60)

    def run(self):
        while not self.saw_close:
            self._connection.request("POST", "/leads", b"{}")
            answer = self._connection.getresponse()
            answer.read()
            self.statuses.append(answer.status)
            self.saw_close = answer.getheader("Connection") == "close"
            time.sleep(0.05)


@pytest.mark.long
def test_sigterm_fails_no_request_on_keep_alive_connections(cluster):
    """Each client is served until a response carries "Connection: close"."""
    cluster.sink(cluster.consumer_port)
    leader = cluster.leader()
    pids = all_ready(cluster, leader)
    living = [name for name in cluster.nodes if name != leader]
    load = cluster.load(names=living, rate=200, seconds=4)
    clients = [KeepAliveClient(cluster.nodes[leader].http) for _ in range(12)]
    for client in clients:
        client.start()
    eventually("all of them post", lambda: all(len(client.statuses) > 3 for client in clients))
    cluster.term(leader)
    for client in clients:
        client.join(60)
    assert {status for client in clients for status in client.statuses} == {200}
    assert all(client.saw_close for client in clients)
    assert not any(map(is_alive, pids))
    assert "did not exit in time" not in cluster.log(leader)
    assert cluster.finish(load)["failed"] == 0
    delivered(cluster)


def test_new_routes_reach_the_workers_by_sighup(alone):
    node = alone.nodes["a"]
    all_ready(alone, "a")
    file = Path(node.config)
    text = file.read_text()
    file.write_text(text.replace('path = "/<path:rest>"', 'path = "/only"'))
    assert text != file.read_text()
    os.kill(node.pid, signal.SIGHUP)
    eventually("the other routes", lambda: alone.post("a")[0] == 404)
    eventually("the new route", lambda: alone.post("a", path="/only")[0] == 200)
    file.write_text(text)
    os.kill(node.pid, signal.SIGHUP)
    eventually("the old route", lambda: {alone.post("a")[0] for _ in range(8)} == {200})


@pytest.mark.long
def test_stuck_worker_is_killed_and_replaced(alone):
    pids = all_ready(alone, "a")
    os.kill(pids[0], signal.SIGSTOP)
    eventually("another worker", lambda: pids[0] not in all_ready(alone, "a"))
    assert "is unresponsive; killing it" in alone.log("a")
    assert alone.post("a")[0] == 200


@pytest.mark.long
def test_request_features_behave_the_same_on_every_worker(tmp_path):
    """Covers idempotency keys, bulk requests, waiting and status queries across both workers."""
    consumer = free_ports(1) + 5
    route = {"path": "/leads", "methods": ["POST"], "many": True, "wait": "20 s"}
    nodes = Nodes(
        tmp_path, size=1, upstream=f"http://127.0.0.1:{consumer}",
        extra={"node": {"workers": 2}, "route": [route]},
    )  # fmt: skip
    try:
        nodes.sink(consumer)
        all_ready(nodes, "a")
        ids = set()
        for number in range(12):
            headers = {"Content-Type": "application/json", "Idempotency-Key": f"k{number // 4}"}
            status, response_headers, _ = nodes.post(
                "a", b'{"n": %d}' % (number // 4), headers=headers
            )
            assert (status, response_headers.get("Idempotent-Replayed")) == (
                200, "true" if number % 4 else None,
            )  # fmt: skip
            ids.add(response_headers["Crowd-Message-Id"])
        assert len(ids) == 3
        other = {"Content-Type": "application/json", "Idempotency-Key": "k0"}
        assert nodes.post("a", b"other", headers=other)[0] == 422
        many = nodes.post("a", b"1\n2\n3\n", headers={"Content-Type": "application/x-ndjson"})
        assert len(json.loads(many[2])["ids"]) == 3
        waited = nodes.post("a", b"4", headers={"Prefer": "wait=20"})
        assert (waited[0], waited[1]["Crowd-State"]) == (200, "delivered")
        page = nodes.nodes["a"].http + "/.crowd/messages/" + waited[1]["Crowd-Message-Id"]

        def state():
            with urlopen(page) as answer:
                return json.load(answer)["state"]

        # The response is returned on arrival; its result is committed slightly later.
        eventually("the committed result", lambda: state() == "delivered")
        assert {state() for _ in range(6)} == {"delivered"}
    finally:
        nodes.close()


@pytest.mark.long
def test_workers_use_renewed_certificate_and_restart_without_its_files(tmp_path):
    """The node passes the files' contents to workers, so a later worker does not need the files."""
    authority = Authority(tmp_path, "ours")
    certificate, key = authority.issue("door", "127.0.0.1")
    node = Single(
        tmp_path,
        'workers = 2\nhttp = ["tls:tcp:PORT:interface=127.0.0.1"]',
        f'[node.tls]\ncertificate = "{certificate}"\nprivate_key = "{key}"',
    )
    trust = ssl.create_default_context(cafile=authority.file)

    def serial_number():
        connection = HTTPSConnection("127.0.0.1", node.port, timeout=60, context=trust)
        connection.request("POST", "/leads", b"{}")
        serial = connection.sock.getpeercert()["serialNumber"]
        status = connection.getresponse().status
        connection.close()
        assert status == 200
        return serial

    def both_ready():
        found = json.loads(node.page("/api/status")[1])["workers"]
        return [each["pid"] for each in found] if all(each["ready"] for each in found) else None

    try:
        pids = eventually("both workers", both_ready)
        first = {serial_number() for _ in range(8)}
        authority.issue("door", "127.0.0.1", days=7)
        node.reload()
        assert len(first) == 1
        eventually(
            "the new certificate at both", lambda: not first & {serial_number() for _ in range(8)}
        )
        Path(key).unlink()
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        eventually("others", lambda: not set(pids) & set(both_ready() or pids))
        assert not first & {serial_number() for _ in range(4)}
        assert "Traceback" not in node.log()
    finally:
        node.close()
