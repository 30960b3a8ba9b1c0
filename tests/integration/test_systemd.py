"""A real node reports its state to a stand-in for systemd's notification socket."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from crowd.cli.cluster_files.configs import NewClusterSettings
from crowd.cli.cluster_files.new_cluster import write_cluster_files
from tests.integration.cluster import eventually, free_ports
from tests.integration.single_node import ROOT


class Unit:
    """A node started as systemd would start it, and the notifications it has sent."""

    def __init__(self, file, watchdog_us):
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(str(file.parent / "notify"))
        self._socket.setblocking(False)
        self.received = []
        self.log = file.parent / "unit.log"
        environment = {
            "NOTIFY_SOCKET": str(file.parent / "notify"),
            "WATCHDOG_USEC": str(watchdog_us),
            "PYTHONPATH": ROOT,
        }
        twistd = str(Path(sys.executable).with_name("twistd"))
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, twistd, "-n", "--pidfile=", "crowd", "--config", str(file)],
                env=os.environ | environment, cwd=file.parent, stdout=log, stderr=log,
            )  # fmt: skip

    def has_sent(self, prefix):
        """Return whether the node has sent a notification that starts with `prefix`."""
        while True:
            try:
                self.received += self._socket.recv(10_000).decode().split("\n")
            except BlockingIOError:
                return any(line.startswith(prefix) for line in self.received)

    def close(self):
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait(60)
        self._socket.close()


@pytest.fixture
def start(tmp_path):
    units = []

    def run(size, watchdog_us=400_000):
        plan = NewClusterSettings(nodes=size, port=free_ports(size))
        units.append(Unit(write_cluster_files(tmp_path, plan)[0], watchdog_us))
        return units[-1]

    yield run
    for unit in units:
        unit.close()


def test_node_without_quorum_notifies_systemd_of_startup(start):
    """Otherwise systemd would time it out before the other nodes are started."""
    unit = start(3)
    eventually("startup", lambda: unit.has_sent("READY=1"))
    eventually("the status", lambda: unit.has_sent("STATUS=not ready: quorum: no leader"))
    assert not unit.has_sent("STATUS=ready")


def test_node_sends_ready_watchdog_and_stopping_notifications(start):
    unit = start(1)
    eventually(
        "readiness", lambda: unit.has_sent("STATUS=ready; WARNING: no consumer subscribes to")
    )
    assert unit.has_sent("READY=1")
    alive = unit.received.count("WATCHDOG=1")
    eventually(
        "watchdog pings",
        lambda: unit.has_sent("") and unit.received.count("WATCHDOG=1") >= alive + 3,
    )
    assert not unit.has_sent("STOPPING=1")
    unit.process.send_signal(signal.SIGTERM)
    eventually("shutdown", lambda: unit.has_sent("STOPPING=1"))
    assert unit.process.wait(60) in {0, -signal.SIGTERM}
    assert "Traceback" not in unit.log.read_text()
