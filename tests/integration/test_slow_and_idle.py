"""Connection bursts, and IPv4 and IPv6 on one port, on a node with a long idle timeout."""

from __future__ import annotations

import os
import signal
import socket
from contextlib import ExitStack

import pytest

from tests.integration.single_node import POST, Single, answer

AT_ONCE = 600
"""Above Twisted's default listen backlog of 50, and below the process's file descriptor limit."""


@pytest.fixture
def node(tmp_path):
    started = Single(tmp_path, 'http = ["tcp6:PORT"]', '[limits]\nidle = "10 min"')
    yield started
    started.close()


def test_tcp6_endpoint_listens_on_ipv4_and_ipv6(node):
    for host in ("127.0.0.1", "::1"):
        assert b" 200 OK" in answer(socket.create_connection((host, node.port), 60), POST)


def test_connection_burst_fits_in_listen_backlog(node):
    """The kernel completes the handshakes while the node is suspended; a full queue drops SYNs."""
    with ExitStack() as stack:
        os.kill(node.process.pid, signal.SIGSTOP)
        stack.callback(os.kill, node.process.pid, signal.SIGCONT)
        made = [
            stack.enter_context(socket.create_connection(("127.0.0.1", node.port), 60))
            for _ in range(AT_ONCE)
        ]
        os.kill(node.process.pid, signal.SIGCONT)
        for connected in made:
            assert b" 200 OK" in answer(connected, POST)
