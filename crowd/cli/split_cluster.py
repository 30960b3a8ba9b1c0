"""Detection of different clusters with the same name, and of a member that runs twice.

A node reports the peers that it rejects for this reason in ``foreign_peers``. Each side can have
a leader and acknowledge messages, so neither side's own status shows a problem.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from crowd.model.remedies import DUPLICATE_MEMBER_REMEDY, SPLIT_CLUSTER_REMEDY
from crowd.model.units import format_count

if TYPE_CHECKING:
    from crowd.cli.admin_client import JsonObject


def report_split(status: JsonObject) -> JsonObject:
    """Return `status` with ``split``, the names on both sides, and an alert, if there is a split."""
    nodes = (_with_lone_leaders(node, status["nodes"]) for node in status["nodes"])
    reporters = [node for node in nodes if node.get("foreign_peers")]
    if not reporters:
        return status
    reporter = max(reporters, key=lambda node: len(_side_of(node)))
    smaller, larger = sorted((reporter["foreign_peers"], _side_of(reporter)), key=len)
    subject = (
        f"Node {smaller[0]} belongs" if len(smaller) == 1 else f"Nodes {', '.join(smaller)} belong"
    )
    title = f"{subject} to another cluster than {', '.join(larger)}"
    sides = sorted({", ".join(_side_of(node)) for node in reporters})
    if len(sides) > 2:
        title = f"The nodes form {len(sides)} separate clusters: {'; '.join(sides)}"
    backlogs = [
        f"{node['name']} has {format_count(node['backlog_messages'], 'pending message')}"
        for node in status["nodes"]
        if "backlog_messages" in node
    ]
    alert = {
        "name": "CrowdNodeDown",
        "who": smaller[0],
        "title": title,
        "why": f"The sides reject each other, and do not share their messages: {', '.join(backlogs)}",
        "do": SPLIT_CLUSTER_REMEDY,
        "command": "",
        "urgent": True,
    }
    # One side's alerts about the other would repeat this one, or advise a restart.
    others = [
        each
        for each in status.get("alerts", [])
        if each["name"] != "CrowdNodeDown" or each["who"] not in {*smaller, *larger}
    ]
    return status | {"split": [smaller, larger], "alerts": [alert, *others]}


def _with_lone_leaders(node: JsonObject, nodes: list[JsonObject]) -> JsonObject:
    """Count a leader's member as foreign if it runs as a single node. That has no peer port to reject others."""
    if node.get("role") != "leader":
        return node
    absent = {name for name, peer in node.get("peers", {}).items() if not peer["connected"]}
    lone = {
        each["name"]
        for each in nodes
        if each.get("role") == "leader" and [*each.get("members", ())] == [each["name"]]
    }
    return node | {"foreign_peers": sorted({*node.get("foreign_peers", ())} | absent & lone)}


def report_duplicates(status: JsonObject) -> JsonObject:
    """Return `status` with ``duplicates``, the members that run twice, and an alert for each."""
    # By data directory, since one node may have been queried under two addresses.
    copies = defaultdict[str, dict[str, str]](dict)
    for node in status["nodes"]:
        # Unrelated single nodes have the same default name.
        if "journal_id" in node and [*node.get("members", ())] != [node["name"]]:
            copies[node["name"]][node["journal_id"]] = node["admin"]
    reasons = {
        name: f"They keep replacing each other's connection to node {node['name']}"
        for node in status["nodes"]
        for name in node.get("duplicate_peers", ())
    } | {
        name: f"{' and '.join(admins.values())} respond with that name, from different data directories"
        for name, admins in copies.items()
        if len(admins) > 1
    }
    if not reasons:
        return status
    alerts = [
        {
            "name": "CrowdNodeDown",
            "who": name,
            "title": f"Two copies of node {name} are running",
            "why": why,
            "do": DUPLICATE_MEMBER_REMEDY,
            "command": "crowd member list",
            "urgent": True,
        }
        for name, why in sorted(reasons.items())
    ]
    return status | {"duplicates": sorted(reasons), "alerts": [*alerts, *status.get("alerts", [])]}


def _side_of(node: JsonObject) -> list[str]:
    connected = (name for name, peer in node["peers"].items() if peer["connected"])
    return sorted([node["name"], *connected])
