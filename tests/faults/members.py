"""Membership changes under load with ``crowd member``: add, remove and replace."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from crowd.cli.cluster_files.configs import assign_node_names_and_ports, build_node_config
from crowd.cli.toml_text import format_toml
from crowd.peers.certificates import create_node_certificate
from tests.checker import Outage
from tests.faults.damage import command_exists
from tests.faults.nodes import now
from tests.faults.stage import Fault
from tests.faults.waiting import eventually

if TYPE_CHECKING:
    from tests.faults.stage import Stage

ALL = "abcd"
CHANGED_WITHIN_S = 30.0


def lack() -> str | None:
    """Return the reason to skip the membership fault, or None."""
    return None if command_exists("member") else "not built yet: crowd member"


def member_rounds(stage: Stage, rounds: int) -> None:
    """Add a fourth node, remove one (sometimes the leader), and replace a dead one."""
    for number in range(rounds):
        if number % 3 == 0:
            _add(stage, _unused_name(stage))
        elif number % 3 == 1:
            leader = stage.cluster.leader()
            gone = leader if number % 2 else stage.rng.choice(stage.others(leader))
            _remove(stage, gone)
            stage.cluster.terminate(gone)
            _forget(stage, gone)
        else:
            dead = stage.rng.choice(stage.names)
            since = now()
            stage.cluster.kill(dead)
            stage.traffic.outages.append(Outage(stage.url(dead), since, since + 1e9))
            stage.cluster.leader(*stage.others(dead))
            _remove(stage, dead)
            _forget(stage, dead)
            _add(stage, _unused_name(stage, dead))
        stage.traffic.wait_acknowledged(20)
        stage.rounds += 1


def _unused_name(stage: Stage, *but: str) -> str:
    """Return an unused node name."""
    return next(name for name in ALL if name not in stage.names and name not in but)


def _add(stage: Stage, name: str) -> None:
    """Configure, start and add a new node, and wait until it is a voter."""
    path = stage.cluster.directory / f"{name}.toml"
    hosts = stage.ground.hosts(ALL)
    plan = msgspec.structs.replace(stage.cluster.plan, nodes=len(ALL), hosts=hosts)
    plans = assign_node_names_and_ports(plan)
    mine = plans[ALL.index(name)]
    members = tuple(one for one in plans if one.name in stage.names or one is mine)
    directory = stage.cluster.directory
    if not path.exists():
        certificate, key = create_node_certificate(
            (directory / "authority.pem").read_bytes(),
            (directory / "authority.key").read_bytes(),
            plan.cluster, name, [mine.host],
        )  # fmt: skip
        (directory / f"{name}.pem").write_bytes(certificate)
        (directory / f"{name}.key").write_bytes(key)
    path.write_text(format_toml(build_node_config(plan, mine, members)), "utf-8")
    node = stage.cluster.adopt(path)
    if node.directory.exists():
        stage.cluster.wipe(name)  # a former member starts with an empty directory
    with stage.traffic.outage(node.http):
        stage.cluster.start(name)
        _member(stage, "add", name, mine.peer_address)  # returns when the new member is a voter
        stage.cluster.wait_ready(name, within_s=CHANGED_WITHIN_S)
    others = stage.others(name)
    _wait_members(stage, others[0], lambda voters: name in voters, f"{name} votes")
    stage.traffic.load([node.http], rate=20)


def _remove(stage: Stage, name: str) -> None:
    since = now()
    _member(stage, "remove", name)
    others = stage.others(name)
    stage.traffic.outages.append(Outage(stage.url(name), since, since + 1e9))
    _wait_members(
        stage, others[0], lambda voters: name not in voters, f"{name} is no longer a voter"
    )


def _forget(stage: Stage, name: str) -> None:
    """Stop tracking a removed node."""
    del stage.cluster.nodes[name]


def _wait_members(stage: Stage, observer: str, condition: Any, what: str) -> None:
    def holds() -> bool:
        status = stage.cluster.status(observer).get(observer)
        if status is None:
            return False
        voters = {name for name, peer in status["peers"].items() if peer["votes"]}
        return bool(condition(voters))

    eventually(what, holds, CHANGED_WITHIN_S, every_s=0.1)


def _member(stage: Stage, *arguments: str) -> None:
    """Run ``crowd member`` against the cluster's configuration directory."""
    directory = str(stage.cluster.directory)
    stage.crowd("member", *arguments, "--directory", directory, "--wait", f"{CHANGED_WITHIN_S:g}s")


MEMBERS = Fault("members", 5, member_rounds, lack=lack)
