"""The worst days: all machines are lost, or all but one; and a backup while producers post."""

from __future__ import annotations

import shutil
import time
from typing import TYPE_CHECKING

from tests.faults.stage import Fault

if TYPE_CHECKING:
    from tests.faults.stage import Stage


def restore_rounds(stage: Stage, rounds: int) -> None:
    """Back up under load and once behind it; lose every disk; begin anew with the backup."""
    folder = stage.ground.directory / "backup"
    for _ in range(rounds):
        begun_s = time.monotonic()
        stage.crowd("backup", str(folder), "--directory", str(stage.cluster.directory))
        stage.note("backup_s", round(time.monotonic() - begun_s, 2))
        stage.traffic.wait_acknowledged(100)
        with stage.traffic.held():  # what was acknowledged last is in the backup alone
            _lose(stage, folder)
            stage.crowd("restore", str(folder), str(stage.cluster.nodes["a"].config))
        _go_on(stage)


def recover_rounds(stage: Stage, rounds: int) -> None:
    """Lose two of three disks, and go on with the third."""
    for number in range(rounds):
        left = stage.names[number % 3]
        with stage.traffic.held():
            _lose(stage, None, left)
            stage.crowd("recover", "--yes", str(stage.cluster.nodes[left].config))
        _go_on(stage)


def _lose(stage: Stage, folder: object, *left: str) -> None:
    """End the load, and then all nodes and the disks of all that are not `left`."""
    stage.traffic.end_loads()
    stage.cluster.same_ledgers()
    if folder is not None:
        stage.crowd("backup", str(folder), "--directory", str(stage.cluster.directory))
    stage.cluster.kill(*stage.others(*left))
    for name in left:
        stage.cluster.terminate(name)  # as the guide says; it stores how much is committed
    for name in stage.others(*left):
        shutil.rmtree(stage.cluster.nodes[name].directory)


def _go_on(stage: Stage) -> None:
    """Start all nodes, and post to them again."""
    stage.cluster.start()
    stage.cluster.wait_ready()
    stage.start_load()
    stage.traffic.wait_acknowledged(100)
    stage.rounds += 1


RESTORE = Fault("restore", 2, restore_rounds)
RECOVER = Fault("recover", 3, recover_rounds)
