"""A real node whose standard output is a full pipe that nobody reads."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest

from tests.bench.deployment import call
from tests.integration.cluster import eventually, free_ports, listens


@contextmanager
def stalled_node(directory, port, *flags, settings=""):
    """Yield the process."""
    file = directory / "node.toml"
    file.write_text(
        f'[node]\nlisten = "127.0.0.1:{port}"\nadmin = "127.0.0.1:{port + 2}"\n{settings}\n'
        f'[[route]]\npath = "/leads"\n[[consumer]]\nname = "api"\nurl = "http://127.0.0.1:{port + 1}"\n'
    )
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    with suppress(BlockingIOError):
        while True:
            os.write(writing, b"\n" * 4096)
    os.set_blocking(writing, True)
    command = [sys.executable, "-m", "crowd.cli", "run", "--config", str(file), *flags]
    with (
        os.fdopen(reading, "rb") as pipe,
        subprocess.Popen(command, stdout=writing, stderr=subprocess.PIPE) as node,
    ):
        os.close(writing)
        node.stdout = pipe
        try:
            yield node
        finally:
            node.kill()


@pytest.mark.parametrize(("log_format", "workers"), [("text", 0), ("json", 1)])
def test_node_serves_and_stops_while_nobody_reads_its_output(tmp_path, log_format, workers):
    port, settings = free_ports(1), f'access_log = "stdout"\nworkers = {workers}'
    with stalled_node(tmp_path, port, "--log-format", log_format, settings=settings) as node:
        eventually("a ready node", lambda: call(port + 2, "/readyz").status == 200)
        assert [call(port, path, b"x").status for path in ("/other", "/leads")] == [404, 200]
        assert b"\ncrowd_node_log_dropped_total 0" in call(port + 2, "/metrics").body
        node.terminate()
        assert node.wait(40) == -signal.SIGTERM


def test_reader_that_returns_during_shutdown_gets_the_last_line(tmp_path):
    port = free_ports(1)
    with stalled_node(tmp_path, port) as node:
        eventually("a ready node", lambda: call(port + 2, "/readyz").status == 200)
        node.terminate()
        # A request could stay unanswered for as long as the node waits for its reader.
        eventually("a closed admin port", lambda: not listens(port + 2))
        assert node.stdout.read().endswith(b"Server Shut Down.\n")


def test_fatal_error_goes_to_standard_error(tmp_path):
    port = free_ports(1)
    with socket.create_server(("127.0.0.1", port + 2)), stalled_node(tmp_path, port) as node:
        assert node.wait(60) == 1
        assert node.stderr.read().startswith(b"crowd: node.admin: ")
