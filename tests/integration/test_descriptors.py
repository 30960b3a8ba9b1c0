"""Idle producer connections on a node with a low file descriptor limit."""

from __future__ import annotations

import socket
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.integration.cluster import eventually
from tests.integration.single_node import POST, Single, answer

HARD = ("sh", "-c", 'ulimit -n 512; exec "$0" "$@"')
SOFT = ("sh", "-c", 'ulimit -Sn 256; exec "$0" "$@"')


@pytest.fixture
def node(tmp_path):
    single = Single(tmp_path, 'http = ["tcp:PORT:interface=127.0.0.1"]')
    yield single
    single.close()


def posted(connection, body):
    connection.request("POST", "/leads", body)
    response = connection.getresponse()
    response.read()
    return response.status


def test_the_soft_limit_is_raised(node):
    """Most shells and systemd set a soft limit of 1,024 and a much higher hard limit."""
    node.kill()
    node.start(before=SOFT)
    lines = Path(f"/proc/{node.process.pid}/limits").read_text().splitlines()
    (found,) = (line.split()[3:5] for line in lines if line.startswith("Max open files"))
    assert found[0] == found[1]


def test_idle_connections_do_not_exhaust_file_descriptors(node):
    """Open connections and the admin port are served, files can be opened, new clients wait."""
    node.kill()
    node.start(before=HARD)
    first = HTTPConnection("127.0.0.1", node.port, timeout=60)
    assert posted(first, b"x") == 200
    idle = []
    try:
        while "crowd_http_accepting 1.0" in node.page("/metrics")[1]:
            assert len(idle) < 600
            # The listen backlog holds 50 connections.
            idle += [socket.create_connection(("127.0.0.1", node.port), 60) for _ in range(20)]
        for _ in range(70):  # fills one log segment and starts the next
            assert posted(first, b"m" * 1_000_000) == 200
        assert node.page("/readyz")[0] == 200
        assert answer(socket.create_connection(("127.0.0.1", node.port), 60), POST).startswith(
            b"HTTP/1.1 200 "
        )
    finally:
        for one in idle:
            one.close()
    eventually(
        "the node accepts connections again",
        lambda: "crowd_http_accepting 1.0" in node.page("/metrics")[1],
    )
    assert node.process.poll() is None
    assert node.log().count("low on file descriptors") == 1
