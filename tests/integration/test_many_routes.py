"""A node with more routes and consumers than the first version supported."""

from __future__ import annotations

import signal
from http.client import HTTPConnection

import pytest

from tests.integration.cluster import eventually
from tests.integration.single_node import Single


@pytest.fixture
def node(tmp_path):
    routes = "".join(f'[[route]]\npath = "/r{number}"\n' for number in range(1_030))
    consumers = "".join(
        f'[[consumer]]\nname = "c{number}"\nurl = "http://127.0.0.1:9"\n' for number in range(260)
    )
    single = Single(tmp_path, 'http = ["tcp:PORT:interface=127.0.0.1"]', routes + consumers)
    yield single
    single.close()


def posted(node, path):
    connection = HTTPConnection("127.0.0.1", node.port, timeout=60)
    connection.request("POST", path, b"x")
    return connection.getresponse().status


def test_many_routes_are_served_and_excess_consumers_are_reported(node):
    eventually("the configuration is committed", lambda: posted(node, "/r1029") == 200)
    assert posted(node, "/leads") == 200
    before = node.file.read_text()
    more = "".join(
        f'[[consumer]]\nname = "d{number}"\nurl = "http://127.0.0.1:9"\n' for number in range(1_000)
    )
    node.file.write_text(before + more)
    node.process.send_signal(signal.SIGHUP)
    eventually(
        "a line in the log", lambda: "found 1,261 tables; expected at most 1,024" in node.log()
    )
    assert posted(node, "/leads") == 200
