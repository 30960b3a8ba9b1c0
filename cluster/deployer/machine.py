"""A node's machine, and commands on it over SSH."""

from __future__ import annotations

import json
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from cluster.systemd.installer import CONFIG_DIR, DEFAULT_FILE
from crowd.config.files import read_toml_file
from crowd.config.shared_file import node_names

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from crowd.config.loader import CheckedConfiguration
    from crowd.config.node_tables import ClusterSettings

SSH = ("ssh", "-oConnectTimeout=10", "-oServerAliveInterval=15")
SSH_FAILED = 255

FETCH_STATUS = """
import contextlib, sys, urllib.request as http
for url in sys.argv[1:]:
    with contextlib.suppress(OSError):
        opener = http.build_opener(http.ProxyHandler({}))
        sys.stdout.buffer.write(opener.open(url + "/api/status", timeout=5).read())
        break
"""
"""Runs on the node's machine, because its admin port may be on loopback or behind a firewall."""

Status = dict[str, Any]
"""A node's ``/api/status``. Empty if the node did not respond."""


class DeployError(Exception):
    """A reason to stop the deployment."""


@dataclass(eq=False)
class Machine:
    """A node's machine. ``files`` has the contents for `CONFIG_DIR` by relative path."""

    name: str
    host: str
    source: Path
    checked: CheckedConfiguration
    files: dict[str, bytes] = field(default_factory=dict)
    admin_urls: list[str] = field(default_factory=list)
    installed_cluster: ClusterSettings | None = None
    """The settings in the installed file, if the node is selected and running."""
    upload: str = ""
    found: dict[str, Any] = field(default_factory=dict)
    """The results of ``inspect`` and ``check`` in `deploy_node.py`."""

    @property
    def cluster(self) -> ClusterSettings:
        assert self.checked.configuration.cluster is not None  # the host comes from it
        return self.checked.configuration.cluster

    @property
    def flags(self) -> list[str]:
        """The file that the service will run from, and the node's name if that file is shared."""
        if node_names(read_toml_file(self.source)):
            return [str(CONFIG_DIR / self.source.name), self.name]
        return [str(DEFAULT_FILE), ""]

    def ssh(self, command: str, data: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        words = [*SSH, f"root@{self.host}", command]
        return subprocess.run(words, input=data, capture_output=True, check=False)  # noqa: S603

    def run(self, command: str, data: bytes = b"") -> str:
        """Return the output of a shell command on the machine. Raises DeployError."""
        result = self.ssh(command, data)
        if result.returncode:
            reason = result.stderr.decode("utf-8", "replace").strip()
            if result.returncode == SSH_FAILED:
                reason += "\nTo deploy without this machine, name each other node with --node."
            raise DeployError(f"{self.name} ({self.host}): {reason}")
        return result.stdout.decode()

    def call(self, command: str, package_id: str) -> dict[str, Any]:
        """Run a command of `deploy_node.py`, and return its result."""
        arguments = shlex.join([command, package_id, *self.flags])
        script = 'python="$(sh cluster/python)" && "$python" -m cluster.systemd.deploy_node'
        output = self.run(f"cd {shlex.quote(self.upload)} && {script} {arguments}")
        return dict(json.loads(output))

    def status(self) -> Status:
        output = self.ssh(shlex.join(["python3", "-c", FETCH_STATUS, *self.admin_urls])).stdout
        with suppress(ValueError):
            return dict(json.loads(output))
        return {}


def say(text: str) -> None:
    print(text, flush=True)  # noqa: T201


def in_parallel(function: Callable[[Machine], Any], machines: list[Machine]) -> list[Any]:
    with ThreadPoolExecutor(max(len(machines), 1)) as threads:
        return list(threads.map(function, machines))
