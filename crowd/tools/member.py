"""`crowd member`: who belongs to a cluster, and changing that.

Decides which node is asked, and when a change is done: when the ledger of the node that was
asked shows it, and a new member votes. Leaves what may change to the node (`/api/members`)
and its log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import msgspec

from crowd.tools.admin_port import (
    LOOK_EVERY_S,
    NotChangedError,
    send,
    status_of,
    token_of,
)
from crowd.tools.status import ask, best_node
from crowd.tools.terminal import Tone, painted

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.tools.admin_port import AdminPort
    from crowd.tools.change_wait import ChangeWait


class Change(msgspec.Struct, frozen=True):
    """A change of members: ``address`` is None for a member that leaves."""

    name: str
    address: str | None

    @property
    def verb(self) -> str:
        """What is asked for, in a word."""
        return "remove" if self.address is None else "add"

    @property
    def words(self) -> str:
        """The change, as it is asked for."""
        if self.address is None:
            return f"remove {self.name}"
        return f"add {self.name} at {self.address}"


def members(status: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the members as the leader knows them, or without one any node that answered.

    Each has ``name``, ``address``, ``role``, ``connected`` and ``match_index``; the last is
    the highest entry known to be on the member's disk, or None. Raises CrowdError if no node answered.
    """
    node = best_node(status)
    leads = node["role"] == "leader"
    said = {one["name"]: one["said"] for one in status.get("others", []) if one["said"]}
    found = []
    for name, member in sorted(node["members"].items()):
        own = name == node["name"]
        peer = node["peers"].get(name, {})
        match = peer.get("match_index") if leads else said.get(name, {}).get("applied_index")
        found.append(
            {
                "name": name,
                "address": member["address"],
                "role": "voter" if member["votes"] else "learner",
                "connected": own or peer.get("connected", False),
                "match_index": node["durable_index"] if own else match,
            }
        )
    return found


def member_lines(found: Sequence[dict[str, Any]]) -> list[str]:
    """Return the members for a person."""
    if not found:
        return ["no members yet: the cluster is not born"]
    wide = max(len(member["name"]) for member in found)
    lines = []
    for member in found:
        there = member["connected"]
        connected = painted("connected", Tone.GOOD) if there else painted("NOT connected", Tone.BAD)
        match = member["match_index"]
        lines.append(
            f"{member['name']:<{wide}}  {member['role']:<7}  {member['address'] or 'no address'}  "
            f"{connected}, has entries up to {'?' if match is None else match}"
        )
    return lines


def change_members(ports: Sequence[AdminPort], change: Change, wait: ChangeWait) -> None:
    """Ask for a change and wait until it is made.

    The leader is asked where that is possible, but never the member that is to leave, if
    there is another: it would not hear that it has left. Raises NotChangedError, CrowdError
    if no node can be asked, DirectoryError if its token cannot be read, ValueError for an address
    that is none.
    """
    if change.address is not None:
        from crowd.config.kinds import split_address  # noqa: PLC0415  it takes long to load

        split_address(change.address)
    node, port = _asked(ports, change)
    _send(port, change, token_of(port))
    wait.tell(f"asked {node['name']} to {change.words}")
    until_s = wait.seconds() + wait.wait_s
    said = ""
    while True:
        node = ask(port.admin, port.cacert)
        state = _state(node, change)
        if state is None:
            wait.done(_done(change), change.verb, name=change.name, address=change.address)
            return
        if wait.seconds() >= until_s:
            raise NotChangedError(f"not done within {wait.wait_s:g} s: {state}")
        if state != said and "learner" in state:
            said = state
            wait.tell(state)
        wait.sleep(LOOK_EVERY_S)


def _asked(ports: Sequence[AdminPort], change: Change) -> tuple[dict[str, Any], AdminPort]:
    """Return the node to ask, and where."""
    status = status_of(ports)
    nodes = [node for node in status["nodes"] if "error" not in node]
    is_member = [node for node in nodes if node.get("standing") not in {"unborn", "outsider"}]
    others = [node for node in is_member if node["name"] != change.name]
    best = best_node(status | {"nodes": others or status["nodes"]})
    (port,) = (port for port in ports if port.admin == best["admin"])
    return best, port


def _send(port: AdminPort, change: Change, token: str) -> None:
    """Ask for the change; raise NotChangedError with what the node says against it."""
    if change.address is None:
        send(port, "DELETE", f"/api/members/{quote(change.name, '')}", token=token)
    else:
        wanted = {"name": change.name, "address": change.address}
        send(port, "POST", "/api/members", wanted, token=token)


def _state(node: dict[str, Any], change: Change) -> str | None:
    """Return what is missing still, in words, or None once the change is made."""
    if "error" in node:
        return f"{node['admin']}: {node['error']}"
    member = node["members"].get(change.name)
    if change.address is None:
        return None if member is None else f"{change.name} is still a member"
    if member is None:
        return f"{change.name} is no member yet (is there a leader?)"
    if member["address"] != change.address:
        return f"{change.name} is still at {member['address']}"
    if not member["votes"]:
        return (
            f"{change.name} is a learner: it gets everything from the others, and votes by itself "
            "once it has that; it must run for it"
        )
    return None


def _done(change: Change) -> str:
    if change.address is None:
        return f"{change.name} is no member any more; stop it, and keep its directory out of use"
    return f"{change.name} is a member, and votes"
