"""A crowd cluster with the default settings, from this checkout or from an earlier commit."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from crowd.cli.cluster_files.configs import NewClusterSettings, assign_node_names_and_ports
from crowd.cli.cluster_files.new_cluster import write_cluster_files
from crowd.config.loader import load_file
from tests import released
from tests.bench.peers.client import call
from tests.bench.peers.nginx import Api
from tests.bench.peers.processes import BenchmarkError, Processes
from tests.integration.cluster import free_ports

ADMIN_PORT_OFFSET = 2


class Version(NamedTuple):
    """The code to run, which is the checkout unless `revision` is set, and its `[node]` options."""

    name: str
    node: dict
    revision: str | None = None


class CrowdCluster:
    def __init__(self, stack, version, *, nodes, consumers, route=()):
        self.api, self.processes = Api(stack), Processes()
        stack.callback(self.processes.close)
        self.consumers = consumers
        url = f"http://127.0.0.1:{self.api.port}"
        extra = {
            "node": version.node,
            "route": [{"path": "/<path:rest>", "upstream": url, **dict(route)}],
            "consumer": [{"name": f"api{n}", "url": url} for n in range(consumers)],
        }
        plan = NewClusterSettings(nodes=nodes, port=free_ports(nodes), extra=extra)
        self._ports = {node.name: node.port for node in assign_node_names_and_ports(plan)}
        self._configs = dict(
            zip(self._ports, write_cluster_files(self.processes.directory, plan), strict=True)
        )
        self._token_files = {
            name: Path(load_file(config).node.directory) / "token"
            for name, config in self._configs.items()
        }
        self._start_nodes(version.revision)
        self._leader = self.processes.wait_for("a leader", self._find_leader)
        self.processes.wait_for("the consumers", lambda: len(self._consumers()) == consumers)

    def _start_nodes(self, revision):
        source = Path(__file__).parents[3]
        if revision:
            source = self.processes.directory / "source"
            try:
                released.unpack(source, revision)
            except subprocess.CalledProcessError:
                raise BenchmarkError(f"{revision} is not in the git history") from None
        environment = os.environ | {"PYTHONPATH": str(source)}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        twistd = [sys.executable, Path(sys.executable).with_name("twistd"), "-n", "--pidfile="]
        for name, config in self._configs.items():
            if revision:
                released.use_old_names(config)
            self.processes.start(
                name, *twistd, "crowd", "--config", config, cwd=source, env=environment
            )

    def _status(self, name):
        return json.loads(call(self._ports[name] + ADMIN_PORT_OFFSET, "/api/status"))

    def _find_leader(self):
        for port in self._ports.values():
            call(port + ADMIN_PORT_OFFSET, "/readyz")
        return next((name for name in self._ports if self._status(name)["role"] == "leader"), None)

    def _consumers(self):
        return self._status(self._leader)["consumers"]

    def _change_consumers(self, change):
        headers = {"Authorization": f"Bearer {self._token_files[self._leader].read_text().strip()}"}
        port = self._ports[self._leader] + ADMIN_PORT_OFFSET
        for number in range(self.consumers):
            call(port, f"/api/consumers/api{number}/{change}", b"{}", headers)

    def port(self, *, follower):
        return next(p for name, p in self._ports.items() if (name != self._leader) == follower)

    def leader_pid(self):
        self._leader = self.processes.wait_for("a leader", self._find_leader)
        return self.processes.children[self._leader].pid

    def backlog(self):
        return sum(consumer["backlog"] for consumer in self._consumers())

    def pause(self):
        self._change_consumers("pause")
        self.processes.wait_for("the pause", lambda: all(c["paused"] for c in self._consumers()))

    def resume(self):
        self._change_consumers("resume")
