"""Detection of nodes that have the same cluster name but belong to different clusters.

A node reports the peers that it rejects for this reason in ``foreign_peers``. Each side can have
a leader and acknowledge messages, so neither side's own status shows a problem.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.model.remedies import SPLIT_CLUSTER_REMEDY
from crowd.model.units import format_count

if TYPE_CHECKING:
    from crowd.cli.admin_client import JsonObject


def report_split(status: JsonObject) -> JsonObject:
    """Return `status` with ``split``, the names on both sides, and an alert, if there is a split."""
    reporters = [node for node in status["nodes"] if node.get("foreign_peers")]
    if not reporters:
        return status
    reporter = max(reporters, key=lambda node: len(_side_of(node)))
    smaller, larger = sorted((reporter["foreign_peers"], _side_of(reporter)), key=len)
    subject = (
        f"Node {smaller[0]} belongs" if len(smaller) == 1 else f"Nodes {', '.join(smaller)} belong"
    )
    backlogs = [
        f"{node['name']} has {format_count(node['backlog_messages'], 'pending message')}"
        for node in status["nodes"]
        if "backlog_messages" in node
    ]
    alert = {
        "name": "CrowdNodeDown",
        "who": smaller[0],
        "title": f"{subject} to another cluster than {', '.join(larger)}",
        "why": f"The two sides reject each other, and do not share their messages: {', '.join(backlogs)}",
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


def _side_of(node: JsonObject) -> list[str]:
    connected = (name for name, peer in node["peers"].items() if peer["connected"])
    return sorted([node["name"], *connected])
