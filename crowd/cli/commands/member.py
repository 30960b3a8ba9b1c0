"""`crowd member`: list, add and remove cluster members through ``/api/members``.

A change is complete once the node that received the request has applied it and, for an addition,
the new member is a voter.
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import quote

import msgspec

from crowd.cli.admin_client import (
    AdminClientError,
    AdminEndpoint,
    JsonObject,
    endpoints_from_options,
)
from crowd.cli.change_poller import ClusterChangePoller, awaiting_result
from crowd.cli.cluster_status import (
    endpoint_of,
    fetch_cluster_status,
    fetch_node_status,
    fetch_statuses,
    most_up_to_date_node,
)
from crowd.cli.output import fetch_and_print
from crowd.cli.terminal import ExitStatus, SeverityColor, colorize
lazy from crowd.config.value_types import split_address

if TYPE_CHECKING:
    import argparse
    from collections.abc import Sequence

    from crowd.cli.arguments import CommandParser


class MemberChange(msgspec.Struct, frozen=True):
    """A membership change. ``address`` is None for a removal."""

    name: str
    address: str | None


def add_arguments(command: CommandParser) -> None:
    command.set_help_text("Manage cluster membership.", "crowd member list")
    summary = "list the voters and learners, with their replication progress"
    listing = command.add_subcommand("list", summary, _run_list, "--watch")
    listing.add_output_options("a JSON array")
    summary = "add a member to the cluster, or change its address"
    add = command.add_subcommand("add", summary, _run_add_or_remove, "node4 10.0.0.4:2105")
    add.add_argument("name", metavar="NAME")
    add.add_argument("address", metavar="HOST:PORT", help="the node's peer address")
    add.add_wait_options()
    summary = "remove a member from the cluster permanently"
    remove = command.add_subcommand("remove", summary, _run_add_or_remove, "node4")
    remove.add_name_argument("name", "members")
    remove.set_defaults(address=None)
    remove.add_wait_options()


def _run_list(options: argparse.Namespace) -> ExitStatus:
    endpoints = endpoints_from_options(options)
    return fetch_and_print(
        options, lambda: list_members(fetch_cluster_status(endpoints)), format_members
    )


def _run_add_or_remove(options: argparse.Namespace) -> ExitStatus:
    poller = ClusterChangePoller(options.wait, options.json)
    change = MemberChange(options.name, options.address)
    change_membership(endpoints_from_options(options), change, poller)
    return 0


def list_members(status: JsonObject) -> list[JsonObject]:
    """Return the members as the leader sees them, or else the most up-to-date node.

    Each has ``name``, ``address``, ``role``, ``connected`` and ``match_index``: the highest index
    known to be on the member's disk, or None. Raises CrowdError if no node responded.
    """
    node = most_up_to_date_node(status)
    is_leader = node["role"] == "leader"
    reported = {peer["name"]: peer["said"] for peer in status.get("others", []) if peer["said"]}
    members = []
    for name, member in sorted(node["members"].items()):
        is_self = name == node["name"]
        peer = node["peers"].get(name, {})
        applied_index = reported.get(name, {}).get("applied_index")
        match = peer.get("match_index") if is_leader else applied_index
        members.append(
            {
                "name": name,
                "address": member["address"],
                "role": "voter" if member["votes"] else "learner",
                "connected": is_self or peer.get("connected", False),
                "match_index": node["durable_index"] if is_self else match,
            }
        )
    return members


def format_members(members: Sequence[JsonObject]) -> list[str]:
    if not members:
        return ["no members: the cluster has not been bootstrapped yet"]
    width = max(len(member["name"]) for member in members)
    lines = []
    for member in members:
        connected = colorize("connected", SeverityColor.GOOD)
        if not member["connected"]:
            connected = colorize("unreachable", SeverityColor.BAD)
        match = member["match_index"]
        lines.append(
            f"{member['name']:<{width}}  {member['role']:<7}  {member['address'] or 'no address'}  "
            f"{connected}, log index {'unknown' if match is None else match}"
        )
    return lines


def change_membership(
    endpoints: Sequence[AdminEndpoint], change: MemberChange, poller: ClusterChangePoller
) -> None:
    """Request a membership change and wait until it takes effect.

    Raises CrowdError, or ValueError for an invalid address.
    """
    if change.address is not None:
        split_address(change.address)
    node = _select_node_for_member_change(endpoints, change)
    endpoint = endpoint_of(node, endpoints)
    name, address, token = change.name, change.address, endpoint.read_token()
    if address is None:
        endpoint.request("DELETE", f"/api/members/{quote(name, '')}", token=token)
        poller.print_progress(f"asked {node['name']} to remove {name}")
        action = "remove"
        result = f"member {name} removed; stop the node, and do not reuse its data directory"
    else:
        endpoint.request("POST", "/api/members", {"name": name, "address": address}, token=token)
        poller.print_progress(f"asked {node['name']} to add {name} at {address}")
        action, result = "add", f"{name} is now a voting member"
    reported = ""
    with awaiting_result():
        for _ in poller.poll():
            node = fetch_node_status(endpoint.admin, endpoint.cacert)
            if (state := _describe_pending_member_change(node, change)) is None:
                poller.print_result(result, action, name=name, address=address)
                return
            if state != reported and "learner" in state:
                reported = state
                poller.print_progress(state)
    raise AdminClientError(f"timed out after {poller.timeout_s:g} s: {state}")


def _select_node_for_member_change(
    endpoints: Sequence[AdminEndpoint], change: MemberChange
) -> JsonObject:
    """Return the status of the node to send a membership change to.

    Prefers the leader, but avoids the member being removed, which would never learn of its removal.
    """
    status = fetch_statuses(endpoints)
    nodes = [node for node in status["nodes"] if "error" not in node]
    in_cluster = [node for node in nodes if node.get("standing") not in {"unborn", "outsider"}]
    others = [node for node in in_cluster if node["name"] != change.name]
    return most_up_to_date_node(status | {"nodes": others or status["nodes"]})


def _describe_pending_member_change(node: JsonObject, change: MemberChange) -> str | None:
    """Describe what a membership change still waits for; None once it is complete."""
    if "error" in node:
        return f"{node['admin']}: {node['error']}"
    member = node["members"].get(change.name)
    if change.address is None:
        return None if member is None else f"{change.name} is still a member"
    if member is None:
        return f"{change.name} is not a member yet; check that the cluster has a leader"
    if member["address"] != change.address:
        return f"{change.name} is still at {member['address']}"
    if not member["votes"]:
        return (
            f"{change.name} is a learner and becomes a voter once it has caught up; "
            "make sure that the node is running; if it has exited, its log says why"
        )
    return None
