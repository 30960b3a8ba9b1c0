"""Deduplication by a provider's id on a real cluster with workers."""

from __future__ import annotations

import gzip
import json
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path

import pytest
import requests

from tests.integration.cluster import Nodes, eventually, free_ports

HASHES = [sha256(each).hexdigest() for each in (b"first", b"second")]
ROUTES = [
    {"path": "/shops/<shop>", "idempotency": ["json:/id", "header:X-Topic"]},
    {"path": "/orders", "idempotency": "json:/id", "answer": "upstream", "wait": "1 min"},
    {"path": "/keyed", "idempotency": "json:/id", "key": [{"name": "shop", "sha256": HASHES}]},
]


@pytest.fixture
def nodes(tmp_path):
    port = free_ports(1) + 5
    extra = {"route": ROUTES, "node": {"workers": 1}, "limits": {"acknowledge_within": "30 s"}}
    started = Nodes(tmp_path, upstream=f"http://127.0.0.1:{port}", extra=extra)
    started.sink(port, "--status", "201")
    yield started
    started.close()


def test_retries_are_stored_once_across_nodes_sizes_and_a_failover(nodes):
    def post(name, path="/shops/x", **fields):
        headers = {"X-Topic": "paid", "Content-Encoding": "gzip"}
        body = gzip.compress(json.dumps({"id": 1, "node": name} | fields).encode())
        status, response, _ = nodes.post(name, body, path, headers)
        return status, response["Crowd-Message-Id"], "Idempotent-Replayed" in response

    with ThreadPoolExecutor(3) as pool:
        raced = sorted(pool.map(post, nodes.nodes))
    first = raced[0][1]
    assert raced == [(200, first, False), (200, first, True), (200, first, True)]
    leader = nodes.leader()
    survivor = next(name for name in nodes.nodes if name != leader)

    # A waiting client's retry receives the API's response to the first attempt.
    eventually("delivery", lambda: first in Path(nodes.sinks[0]).read_text("utf-8"))
    status, order, _ = post(leader, "/orders")
    assert (status, post(survivor, "/orders")) == (201, (201, order, True))

    nodes.kill(leader)
    assert post(survivor, padding="x" * 500_000) == (
        200,
        first,
        True,
    )  # parsed by the helper process
    new = [
        post(survivor, "/shops/y", padding="x" * 500_000),
        post(survivor, id=None),
        post(survivor, id=None),
    ]
    assert {(status, replayed) for status, _, replayed in new} == {(200, False)}
    expected = {first, order, *(name for _, name, _ in new)}
    assert len(expected) == 5

    def delivered():
        return {
            json.loads(line)["id"] for line in Path(nodes.sinks[0]).read_text("utf-8").splitlines()
        }

    def metrics():
        return requests.get(nodes.nodes[survivor].admin + "/metrics", timeout=60).text

    eventually("exactly the new messages", lambda: delivered() == expected)
    eventually("the worker's count", lambda: "\ncrowd_idempotency_missing_total 2.0\n" in metrics())
    assert nodes.log(survivor).count("route /shops/<shop> lacks the value") == 1


def test_two_senders_under_one_name_keep_their_events(nodes):
    def post(name, key, total):
        body = json.dumps({"id": 1, "total": total}).encode()
        status, response, _ = nodes.post(name, body, "/keyed", {"Authorization": f"Bearer {key}"})
        assert status == 200
        return response["Crowd-Message-Id"]

    first = post("a", "first", 1)
    assert post("b", "second", 1) == first  # a retry after a rotation
    second = post("c", "second", 2)
    assert second != first
    leader = nodes.leader()
    survivor = next(name for name in nodes.nodes if name != leader)
    nodes.kill(leader)
    assert [post(survivor, key, 3) for key in ("first", "second")] == [first, second]
    for each in (first, second):
        eventually("delivery", lambda each=each: each in Path(nodes.sinks[0]).read_text("utf-8"))
