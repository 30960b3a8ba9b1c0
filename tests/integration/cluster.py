"""Test harness that runs nodes, recording consumers and load generators as real processes."""

from __future__ import annotations

import functools
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

from crowd.cli.cluster_files.configs import NewClusterSettings
from crowd.cli.cluster_status import fetch_statuses_concurrently
from crowd.cli.dev.local_cluster import (
    is_running,
    list_config_files,
    start_cluster,
    start_stopped_nodes,
    stop_cluster,
)

WITHIN_S = 60.0

_RANGE_PORTS = 60
_RANGE_BASES = range(12_000, 32_000, _RANGE_PORTS)  # the kernel's ephemeral ports begin at 32768


def eventually(what, condition, within_s=WITHIN_S):
    """Poll `condition` and return its first true result. Fail after `within_s` seconds."""
    deadline_s = time.monotonic() + within_s
    while time.monotonic() < deadline_s:
        result = condition()
        if result:
            return result
        time.sleep(0.05)
    raise AssertionError(f"timed out after {within_s:g} s waiting for: {what}")


def listens(port):
    """Return whether a loopback port is open, without waiting for its process to respond."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@functools.cache
def reserve_port(port):
    """Hold `port` until this process exits. Raise `OSError` if another process holds it."""
    with socket.socket() as lock:
        lock.bind(("127.0.0.1", port))
        lock.detach()


def free_ports(size):
    """Return the base of a range of free ports for a cluster of `size` nodes.

    No other test process gets that range, so a port stays free while its server starts or is down.
    The search starts at an offset derived from the PID, to avoid servers that an earlier run left.
    """
    first = os.getpid() * 37 % len(_RANGE_BASES)
    for base in (*_RANGE_BASES[first:], *_RANGE_BASES[:first]):
        try:
            reserve_port(base + _RANGE_PORTS - 1)
            for k in range(size):
                for offset in range(3):
                    with socket.socket() as probe:
                        probe.bind(("127.0.0.1", base + 10 * k + offset))
        except OSError:
            continue
        return base
    raise AssertionError("no free ports")


def replace_ports(text, ports):
    """Replace whole numbers in one pass, because a free port such as 21060 can contain another."""
    new = {str(old): str(each) for old, each in ports.items()}
    return re.sub(r"\b\d+\b", lambda found: new.get(found[0], found[0]), text)


class Nodes:
    """A local cluster with its recording consumers and load generators."""

    def __init__(self, directory, *, size=3, upstream=None, extra=None):
        self.directory = Path(directory)
        self.plan = NewClusterSettings(
            nodes=size, port=free_ports(size), upstream=upstream, extra=extra or {}
        )
        self.nodes, self.children = {}, []
        self.sinks, self.loads = [], []
        try:
            self.up()
        except BaseException:
            self.close()  # some nodes may have started before the failure
            raise

    def up(self):
        self.nodes = {
            node.name: node for node in start_cluster(self.directory / "nodes", self.plan)
        }
        return self

    def start(self):
        """Start the nodes that are not running, without waiting for readiness."""
        self.nodes = {
            node.name: node for node in start_stopped_nodes(self.directory / "nodes", self.plan)
        }

    def kill(self, *names):
        """Send SIGKILL to the named nodes and wait until they exit."""
        for name in names:
            os.kill(self.nodes[name].pid, signal.SIGKILL)
        for name in names:
            eventually(f"{name} exits", lambda name=name: not is_running(self.nodes[name]))

    def term(self, name):
        os.kill(self.nodes[name].pid, signal.SIGTERM)
        eventually(f"{name} exits", lambda: not is_running(self.nodes[name]))

    def status(self):
        return fetch_statuses_concurrently([node.admin for node in self.nodes.values()])

    def leader(self):
        return eventually("a leader", lambda: self.status()["leader"])

    def same_ledgers(self):
        """Wait until all ledgers agree, and return their common (index, digest)."""

        def agreed():
            nodes = self.status()["nodes"]
            if any("now" not in node for node in nodes):
                return None
            seen = {(node["now"]["index"], node["now"]["sha256"]) for node in nodes}
            return seen if len(seen) == 1 and len(nodes) == len(self.nodes) else None

        return eventually("equal ledgers", agreed).pop()

    def log(self, name):
        return (self.directory / "nodes" / f"{name}.log").read_text("utf-8", "replace")

    def post(self, name, body=b'{"message": "x"}', path="/leads", headers=None):
        """Post one message; return (status, headers, body)."""
        parts = urlsplit(self.nodes[name].http)
        connection = HTTPConnection(parts.hostname, parts.port, timeout=60)
        connection.request("POST", path, body, headers or {"Content-Type": "application/json"})
        response = connection.getresponse()
        result = response.status, dict(response.getheaders()), response.read()
        connection.close()
        return result

    def spawn(self, *arguments, **options):
        child = subprocess.Popen([sys.executable, "-m", "crowd.cli", *arguments], **options)
        self.children.append(child)
        return child

    def sink(self, port, *arguments):
        """Start a recording consumer and return its process once it is listening."""
        log = self.directory / f"sink{len(self.sinks)}.jsonl"
        self.sinks.append(str(log))
        child = self.spawn("sink", "--port", str(port), "--log", str(log), *arguments)
        eventually("the sink", lambda: listens(port))
        return child

    def load(self, *arguments, names=None, path="/leads", rate=500, seconds=10):
        """Start a load generator against the nodes. `finish` returns its JSON report."""
        log = self.directory / f"load{len(self.loads)}.jsonl"
        self.loads.append(str(log))
        urls = [self.nodes[name].http + path for name in names or self.nodes]
        return self.spawn(
            "load", "--url", *urls, "--rate", str(rate), "--seconds", str(seconds), "--json",
            "--log", str(log), *arguments, stdout=subprocess.PIPE,
        )  # fmt: skip

    def answered(self, count):
        """Wait until the latest load generator has logged `count` responses."""
        log = Path(self.loads[-1])
        eventually(
            f"{count} responses", lambda: log.exists() and log.read_bytes().count(b"\n") >= count
        )

    def fill(self, body, count, *, connections=64):
        """Post `count` messages across all nodes at full speed and return the load report."""
        child = self.spawn(
            "load", "--url", *(node.http + "/leads" for node in self.nodes.values()),
            "--rate", "0", "--seconds", "1500", "--requests", str(count), "--body", str(body),
            "--connections", str(connections), "--json", stdout=subprocess.PIPE,
        )  # fmt: skip
        return self.finish(child, within_s=1600)

    def finish(self, child, within_s=180):
        out, _ = child.communicate(timeout=within_s)
        return json.loads(out)

    def close(self):
        for child in self.children:
            if child.poll() is None:
                child.terminate()
                child.wait(60)
            if child.stdout:
                child.stdout.close()
        # Graceful shutdown of nodes and workers has its own tests.
        for node in self.nodes.values():
            if is_running(node):
                os.killpg(node.pid, signal.SIGKILL)  # `up` gives each node its own process group
        if list_config_files(self.directory / "nodes"):  # nodes left behind by a failed `up`
            stop_cluster(self.directory / "nodes")
