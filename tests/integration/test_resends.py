"""A provider's resend of an event that was never delivered, on a real cluster with workers."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.integration.cluster import Nodes, eventually

CONFIG = {
    "route": [{"path": "/hooks", "idempotency": "json:/id"}],
    "consumer": [{"name": "crm", "url": "void:", "filter": {"header:X-Type": "order"}}],
    "node": {"workers": 1},
    "limits": {"acknowledge_within": "30 s"},
}


@pytest.fixture
def nodes(tmp_path):
    started = Nodes(tmp_path, extra=CONFIG)
    yield started
    started.close()


def test_concurrent_resends_of_a_filtered_event_are_stored_once_after_a_failover(nodes):
    def post(name, event_type="order"):
        body = json.dumps({"id": 1, "type": event_type}).encode()
        status, response, _ = nodes.post(name, body, "/hooks", {"X-Type": event_type})
        assert status == 200
        return response["Crowd-Message-Id"], "Idempotent-Replayed" in response

    def is_filtered_everywhere():
        return all(each["consumers"][0]["backlog"] == 0 for each in nodes.status()["nodes"])

    leader = nodes.leader()
    first, _ = post(leader, "other")
    nodes.same_ledgers()
    eventually("the filter's verdict", is_filtered_everywhere)
    nodes.kill(leader)
    with ThreadPoolExecutor(2) as pool:
        raced = sorted(pool.map(post, (name for name in nodes.nodes if name != leader)))
    second = raced[0][0]
    assert second != first
    assert raced == [(second, False), (second, True)]
