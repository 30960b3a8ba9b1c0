"""A killed node restarts with the same command, despite stale files and a reused PID."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.single_node import POST, ROOT, Single, answer


@pytest.fixture
def node(tmp_path):
    single = Single(tmp_path, f'http = ["unix:{tmp_path}/crowd.sock"]')
    yield single
    single.close()


def test_stale_pid_file_with_reused_pid_does_not_prevent_start(tmp_path, node):
    """In a container every run has PID 1. The test's own PID simulates that reuse."""
    node.kill()
    pid_file, lock = tmp_path / "twistd.pid", tmp_path / "crowd.sock.lock"
    pid_file.write_text(str(os.getpid()))
    lock.unlink()
    lock.symlink_to(str(os.getpid()))
    node.start(options=())
    assert pid_file.read_text() == str(node.process.pid)
    connected = socket.socket(socket.AF_UNIX)
    connected.connect(str(tmp_path / "crowd.sock"))
    assert answer(connected, POST).startswith(b"HTTP/1.1 200 ")

    second = subprocess.run(
        [sys.executable, str(Path(sys.executable).with_name("twistd")), "-n", "crowd", "--config", str(node.file)],
        cwd=tmp_path, env=os.environ | {"PYTHONPATH": ROOT}, capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    assert second.returncode == 1
    assert "in use" in second.stdout, "the data directory lock rejects a second node"
    assert pid_file.read_text() == str(node.process.pid)
    node.close()
    assert not pid_file.exists()


def test_node_starts_in_unwritable_working_directory(node):
    """No user can create a file in /proc."""
    node.kill()
    node.start(options=(), cwd="/proc")
    assert "cannot write the PID file /proc/twistd.pid" in node.log()
