"""Bodies are freed by reference counting, because cycle collections are rare (`gc_tuning`)."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import pytest

from tests.bench.soak import REQUESTS, workload
from tests.integration.cluster import eventually


def garbage_of(node, directory):
    report = directory / str(node.pid)
    report.unlink(missing_ok=True)
    os.kill(node.pid, signal.SIGUSR2)
    eventually("the garbage report", report.exists)
    return json.loads(report.read_text())


@pytest.mark.alone
def test_no_cyclic_garbage_holds_a_body(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("garbage")))
    monkeypatch.setenv("CROWD_GARBAGE", str(tmp_path))
    with workload(tmp_path) as load:
        nodes, leader = load.cluster.nodes, load.cluster.leader()
        follower = next(name for name in nodes if name != leader)
        for node in nodes.values():
            garbage_of(node, tmp_path)
        statuses = {
            load.send(name, path, 900_000) for name in (leader, follower) for path in REQUESTS
        }
        assert statuses >= {200, 400, 404, 422, 502}

        load.api.is_archive_down = True
        for _ in range(5):  # more than the 64 MiB after which a node writes a checkpoint
            assert load.send(leader, "/store/ok", 15_000_000) == 200
            load.reload()
        load.api.is_archive_down = False
        load.wait_until_settled()
        eventually("checkpoints", lambda: len(list(tmp_path.rglob("*.checkpoint"))) >= len(nodes))

        for node in nodes.values():
            found = garbage_of(node, tmp_path)
            assert found["garbage"], "a reload leaves a route table, so the report cannot be empty"
            assert not found["holders"]
            assert "HTTPChannel" not in found["garbage"]  # its transport may hold a response
