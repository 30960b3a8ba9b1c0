"""The number of series in `/metrics` does not depend on what producers send."""

from __future__ import annotations

import socket

import pytest
import requests

from tests.integration.cluster import Nodes, eventually, free_ports

COUNT = 100_000
AT_ONCE = 50


@pytest.mark.long
@pytest.mark.extended
def test_unique_paths_keys_and_headers_add_no_metric_series(tmp_path):
    consumer = free_ports(1) + 5
    nodes = Nodes(tmp_path, size=1, upstream=f"http://127.0.0.1:{consumer}")
    admin = nodes.nodes["a"].admin

    def series():
        lines = requests.get(f"{admin}/metrics", timeout=60).text.splitlines()
        return {line.rsplit(" ", 1)[0] for line in lines if line[:1] != "#"}

    def delivered(count):
        (consumer,) = requests.get(f"{admin}/api/status", timeout=60).json()["consumers"]
        return consumer["delivery"]["delivered"] >= count

    def post(connection, number):
        connection.sendall(
            b"POST /leads/%d?n=%d HTTP/1.1\r\nHost: h%d\r\nIdempotency-Key: key-%d\r\nX-Own-%d: %d\r\n"
            b"User-Agent: agent-%d\r\nContent-Length: 2\r\n\r\n{}" % ((number,) * 7)
        )

    try:
        nodes.sink(consumer)
        host, port = nodes.nodes["a"].http.removeprefix("http://").split(":")
        producers = [socket.create_connection((host, int(port)), 60) for _ in range(AT_ONCE)]
        before = None
        for first in range(0, COUNT, AT_ONCE):
            for place, connection in enumerate(producers):
                post(connection, first + place)
            for connection in producers:
                assert connection.recv(4096).startswith(b"HTTP/1.1 200 ")
            if before is None:
                eventually("deliveries", lambda: delivered(AT_ONCE))
                before = series()
        eventually("all deliveries", lambda: delivered(COUNT), 600)
        assert series() == before
        assert 100 < len(before) < 250
    finally:
        nodes.close()
