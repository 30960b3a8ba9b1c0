"""After days of downtime, a node still keeps new idempotency keys for their full window."""

from __future__ import annotations

from http.client import HTTPConnection

import pytest

from tests.integration.single_node import ROOT, Single

LATER = """
import time
now, now_ns = time.time, time.time_ns
time.time = lambda: now() + 3 * 86_400
time.time_ns = lambda: now_ns() + 3 * 86_400 * 10**9
"""


@pytest.fixture
def node(tmp_path):
    single = Single(
        tmp_path,
        'http = ["tcp:PORT:interface=127.0.0.1"]',
        '[limits]\nidempotency_window = "10 min"',
    )
    yield single
    single.close()


def posted(connection, **headers):
    connection.request("POST", "/leads", b"order 4711", headers)
    response = connection.getresponse()
    response.read()
    assert response.status == 200
    return response.getheader("Crowd-Message-Id")


def test_new_key_keeps_full_window_after_days_of_downtime(tmp_path, node):
    connection = HTTPConnection("127.0.0.1", node.port, timeout=60)
    key = {"Idempotency-Key": '"order-4711"'}
    before = posted(connection, **key)
    node.kill()
    (tmp_path / "sitecustomize.py").write_text(LATER)
    node.start(before=("env", f"PYTHONPATH={tmp_path}:{ROOT}"))
    connection = HTTPConnection("127.0.0.1", node.port, timeout=60)
    first = posted(connection, **key)
    assert first != before, "the old key has expired"
    for _ in range(700):
        posted(connection)
    assert posted(connection, **key) == first
