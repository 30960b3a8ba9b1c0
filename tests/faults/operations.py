"""Maintenance under load: address changes, upgrades and certificate rotation.

No request may fail, except with 503 at a node that is not ready yet.
"""

from __future__ import annotations

import os
import shutil
import signal
import tomllib
from typing import TYPE_CHECKING

from crowd import __version__
from crowd.cli.toml_text import format_toml
from tests import released
from tests.faults.nodes import Ground
from tests.faults.stage import Fault
from tests.faults.waiting import FaultError, eventually

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from tests.faults.stage import Stage

RELOADED = "peer certificate reloaded"
"""Logged by a node once for each SIGHUP."""


class Trees(Ground):
    """Loopback, where each node runs the previous release until it is upgraded."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._released = directory / "released"
        released.unpack(self._released)
        self.upgraded: set[str] = set()

    def prepare(self, name: str, directory: Path) -> None:
        del directory
        released.use_old_names(self.directory / f"{name}.toml")

    def environment(self, name: str) -> Mapping[str, str]:
        return {} if name in self.upgraded else {"PYTHONPATH": str(self._released)}


def upgrade_rounds(stage: Stage, rounds: int) -> None:
    """Upgrade each node from the previous release, and downgrade in the next round."""
    assert isinstance(stage.ground, Trees)
    for _ in range(rounds):
        for name in stage.names:
            stage.ground.upgraded ^= {name}
            _restart(stage, name)
        versions = {name: one.get("version") for name, one in stage.cluster.status().items()}
        if any((version == __version__) is bool(stage.rounds % 2) for version in versions.values()):
            raise FaultError(f"the running versions differ from those started: {versions}")
        stage.rounds += 1


def move_rounds(stage: Stage, rounds: int) -> None:
    """Move each member to a new address, following docs/operate/production.md."""
    for number in range(rounds):
        _move(stage, stage.names[number % 3])
        stage.traffic.wait_acknowledged(20)
        stage.rounds += 1


def _move(stage: Stage, name: str) -> None:
    """Change a member's address in the log, and restart it there.

    The other nodes first drop it from their files, so that they use the address in the log.
    """
    others = stage.others(name)
    host, port = _peers(stage, name)[name].rsplit(":", 1)
    free = str(int(port) + 2)  # next to the node's own ports
    for other in others:
        _edit(stage, other, lambda file: file["cluster"]["peers"].pop(name))
        _restart(stage, other)

    def there(file: dict) -> None:
        file["cluster"]["peers"][name] = f"{host}:{free}"

    def moved(file: dict) -> None:
        there(file)
        file["node"]["peer"] = file["node"]["peer"].replace(port, free)

    stage.cluster.terminate(name)
    directory = str(stage.cluster.directory)
    stage.crowd("member", "add", name, f"{host}:{free}", "--directory", directory)
    _edit(stage, name, moved)
    stage.cluster.start(name)
    stage.cluster.wait_ready(name)
    for other in others:
        _edit(stage, other, there)  # for its next start


def renew_rounds(stage: Stage, rounds: int) -> None:
    """Rotate the certificate authority and all certificates, following docs/operate/certificates.md."""
    files = stage.cluster.directory
    for number in range(rounds):
        new = files / f"next{number}"
        stage.crowd("init", str(new))
        both = (new / "authority.pem").read_bytes() + (files / "authority.pem").read_bytes()
        (files / "authority.pem").write_bytes(both)
        _reload_certificates(stage)
        shutil.copy(new / "authority.key", files)
        stage.crowd("init", str(files), "--renew")
        _reload_certificates(stage)
        shutil.copy(new / "authority.pem", files)
        _reload_certificates(stage)
        stage.traffic.wait_acknowledged(20)
        stage.rounds += 1


def _restart(stage: Stage, name: str) -> None:
    stage.cluster.terminate(name)
    # The load ignores /readyz, and a node responds 503 until it has applied its log's routes.
    with stage.traffic.outage(stage.url(name), statuses=frozenset({503})):
        stage.cluster.start(name)
        stage.cluster.wait_ready(name)
    stage.pause(0.2, 0.5)


def _peers(stage: Stage, name: str) -> dict[str, str]:
    text = stage.cluster.nodes[name].config.read_text("utf-8")
    return dict(tomllib.loads(text)["cluster"]["peers"])


def _edit(stage: Stage, name: str, change: Callable[[dict], object]) -> None:
    """Edit a node's configuration file."""
    path = stage.cluster.nodes[name].config
    content = tomllib.loads(path.read_text("utf-8"))
    change(content)
    path.write_text(format_toml(content), "utf-8")


def _reload_certificates(stage: Stage) -> None:
    """Send SIGHUP to all nodes, and wait until each has reloaded its certificates."""
    nodes = list(stage.cluster.nodes.values())
    before = {node.name: node.read_log().count(RELOADED) for node in nodes}
    for node in nodes:
        assert node.process is not None
        os.kill(node.process.pid, signal.SIGHUP)
    for node in nodes:
        eventually(
            f"{node.name} reloads its certificates",
            lambda node=node: node.read_log().count(RELOADED) > before[node.name], 20,
        )  # fmt: skip


MOVE = Fault("move", 3, move_rounds)
UPGRADE = Fault("upgrade", 2, upgrade_rounds, ground=Trees, lack=released.lack)
RENEW = Fault("renew", 3, renew_rounds)
