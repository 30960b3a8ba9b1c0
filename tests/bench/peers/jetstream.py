"""NATS JetStream that fsyncs every write, behind the Go gateway and workers in `gateway/`."""

from __future__ import annotations

import json
import os
from pathlib import Path

from tests.bench.peers.client import call
from tests.bench.peers.nginx import Api
from tests.bench.peers.processes import Processes
from tests.integration.cluster import free_ports

PROGRAMS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "crowd-peers/bin"
"""Where `setup` installs them."""
_SERVER = """
server_name: %s
listen: "127.0.0.1:%d"
jetstream { store_dir: "%s", sync_interval: always }
"""
_CLUSTER = 'cluster { name: bench, listen: "127.0.0.1:%d", routes: [%s] }'


class JetStream:
    """One stream and its durable consumers, each with a replica on every server."""

    def __init__(self, stack, *, nodes, consumers):
        self.api, self.processes = Api(stack), Processes()
        stack.callback(self.processes.close)
        self.consumers = consumers
        base = free_ports(nodes + 1)
        self._port, self._admin_port = base, base + 1
        ports = {f"n{n}": base + 10 * n for n in range(1, nodes + 1)}
        routes = ", ".join(f"nats-route://127.0.0.1:{port + 1}" for port in ports.values())
        # Both programs have small heaps, so the default GOGC would make them collect very often.
        environment = os.environ | {"GOGC": "400"}
        for name, port in ports.items():
            config = self.processes.directory / f"{name}.conf"
            cluster = _CLUSTER % (port + 1, routes) if nodes > 1 else ""
            config.write_text(_SERVER % (name, port, self.processes.directory / name) + cluster)
            self.processes.start(name, PROGRAMS / "nats-server", "-c", config, env=environment)
        self.processes.start(
            "gateway", PROGRAMS / "gateway", f"-listen=127.0.0.1:{self._port}",
            f"-admin=127.0.0.1:{self._admin_port}", f"-api=http://127.0.0.1:{self.api.port}",
            f"-consumers={consumers}",
            *(f"{name}=nats://127.0.0.1:{port}" for name, port in ports.items()), env=environment,
        )  # fmt: skip
        self.processes.wait_for("the gateway", self._status)

    def _status(self):
        return json.loads(call(self._admin_port, "/status"))

    def port(self, *, follower):
        return self._port

    def leader_pid(self):
        return self.processes.children[self._status()["leader"] or "n1"].pid

    def backlog(self):
        return self._status()["backlog"]

    def pause(self):
        call(self._admin_port, "/pause", b"")

    def resume(self):
        call(self._admin_port, "/resume", b"")
