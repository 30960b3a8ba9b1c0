"""`crowd status`: fetch ``/api/status`` from several nodes, and format the results.

The leader is the node that reports itself as leader in the highest term. If no queried node does,
it is the unqueried node that they name as their leader. ``crowd.tools.cluster_summary`` adds
information about nodes that were not queried.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.model.errors import CrowdError
from crowd.model.units import counted
from crowd.tools.admin_connection import connection_to, describe_failure
from crowd.tools.terminal import Tone, colored

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

TIMEOUT_S: Final = 3.0
"""Timeout per node. A healthy node responds in about a millisecond."""

ANSWER_BYTES_MAX: Final = 1 << 22


def ask(address: str, cacert: str | None = None, timeout_s: float = TIMEOUT_S) -> dict[str, Any]:
    """Fetch a node's status. On failure the result has an ``error`` key instead."""
    connection = connection_to(address, timeout_s, cacert)
    try:
        connection.request("GET", "/api/status")
        response = connection.getresponse()
        body = response.read(ANSWER_BYTES_MAX)
        if response.status != 200:
            return {"admin": address, "error": f"answered {response.status}"}
        node: dict[str, Any] = msgspec.json.decode(body, type=dict[str, Any])
    except (OSError, HTTPException) as error:
        return {"admin": address, "error": describe_failure(error, address)}
    except msgspec.MsgspecError as error:
        return {"admin": address, "error": f"found no answer of crowd's: {error}"}
    finally:
        connection.close()
    return {"admin": address, **node}


def gather(
    addresses: Sequence[str],
    *,
    at: int | None = None,
    ask: Callable[[str], dict[str, Any]] = ask,
) -> dict[str, Any]:
    """Query all nodes concurrently; return the cluster's status.

    Each node's ``digest`` is the one at index `at`, or by default at the last multiple of 4,096. It
    is null if the node no longer has that digest.
    """
    with ThreadPoolExecutor(max(len(addresses), 1)) as threads:
        nodes = [_with_json_keys(node, at) for node in threads.map(ask, addresses)]
    leaders = [node for node in nodes if node.get("role") == "leader"]
    leader = max(leaders, key=lambda node: node["term"], default=None)
    terms = [node["term"] for node in nodes if "error" not in node]
    return {
        "leader": leader["name"] if leader else _leader_elsewhere(nodes),
        "term": leader["term"] if leader else max(terms, default=None),
        "nodes": nodes,
    }


def _leader_elsewhere(nodes: Sequence[dict[str, Any]]) -> str | None:
    """Return the unqueried leader that these nodes name; None if any did not respond.

    Nodes briefly keep naming a leader that has died, and an unresponsive node may be that leader.
    """
    if not nodes or any("error" in node for node in nodes):
        return None
    newest = max(nodes, key=lambda node: node["term"])
    named: str | None = newest.get("leader")
    return None if named in {node["name"] for node in nodes} else named


def best_node(status: dict[str, Any]) -> dict[str, Any]:
    """Return the leader's status, or else that of the most up-to-date node, voters first.

    `status` is a result of `gather`. Raises CrowdError if no node responded.
    """
    nodes = [node for node in status["nodes"] if "error" not in node]
    if not nodes:
        errors = "; ".join(f"{node['admin']}: {node['error']}" for node in status["nodes"])
        raise CrowdError(f"no node answered: {errors}")
    best: dict[str, Any] = max(
        nodes,
        key=lambda node: (
            node["name"] == status["leader"],
            node.get("standing") == "voter",
            node["applied_index"],
        ),
    )
    return best


def status_lines(status: dict[str, Any]) -> list[str]:
    """Format a cluster's status as text."""
    if all("error" in node for node in status["nodes"]):
        lines = [colored("leader none known: no node answers", Tone.BAD)]
    else:
        leader = status["leader"] or colored("none", Tone.BAD)
        lines = [f"leader {leader}, term {status['term']}"]
    teller = _reporting_node(status)
    for node in status["nodes"]:
        if "error" in node:
            lines.append(f"{node['admin']}: {colored(node['error'], Tone.BAD)}")
            continue
        digest = node["digest"]
        shown = f"{digest['sha256'][:16]} at {digest['index']}" if digest else "none yet"
        lines.append(
            f"{node['name']}: {node['role']}, {readiness(node)}, commit {node['commit']}, "
            f"applied {node['applied']}, digest {shown}"
        )
        lines += _damage_lines(node)
        if node["name"] == teller:
            lines += _member_lines(node) + _key_lines(node)
            for consumer in node.get("consumers", []):
                told = [
                    f"{key.replace('_', ' ')} {consumer[key]}"
                    for key in ("backlog", "in_flight", "watermark")
                    if key in consumer
                ]
                told += _troubles(consumer)
                lines.append(f"  consumer {consumer.get('name')}: {', '.join(told)}")
    others = status.get("others", [])
    reported = [node["said"] for node in others if node["said"]]
    return [
        *lines,
        *map(_peer_line, others),
        *_version_lines([*status["nodes"], *reported]),
        *(line for alert in status.get("alerts", []) for line in _alert_lines(alert)),
    ]


def readiness(node: dict[str, Any]) -> str:
    """Format a node's readiness, in color."""
    return colored("ready", Tone.GOOD) if node.get("ready") else colored("not ready", Tone.BAD)


def _reporting_node(status: dict[str, Any]) -> str | None:
    """Return the name of the node whose view of members and consumers is shown."""
    try:
        name: str = best_node(status)["name"]
    except CrowdError:
        return None
    return name


def _troubles(consumer: dict[str, Any]) -> list[str]:
    """Return why a consumer's backlog grows. Lasting problems are shown as alerts instead."""
    if consumer.get("paused"):
        return [colored("paused", Tone.WAITS)]
    problem = consumer.get("backlog") and (consumer.get("delivery") or {}).get("last_problem")
    return [colored(f"the last attempt failed: {problem}", Tone.BAD)] if problem else []


def _peer_line(node: dict[str, Any]) -> str:
    """Format a node that is known only from a peer's report."""
    reported = node["said"]
    if not node["connected"]:
        return f"{node['name']}: {colored('away', Tone.BAD)}"
    if reported is None:
        return f"{node['name']}: connected; it runs an older crowd, or is busy"
    return f"{node['name']}: {reported['role']}, {readiness(reported)}, applied {reported['applied_index']}"


def _alert_lines(alert: dict[str, Any]) -> list[str]:
    """Format an alert and its remedy."""
    title = colored(alert["title"], Tone.BAD if alert["urgent"] else Tone.WAITS)
    command_lines = [f"       {alert['command']}"] if alert["command"] else []
    return ["", title, f"  why: {alert['why']}", f"  do:  {alert['do']}", *command_lines]


def _version_lines(nodes: Sequence[dict[str, Any]]) -> list[str]:
    """Format the nodes' versions, and whether a downgrade is still possible.

    Release 0.1 reports no version. If all nodes run it, the result is empty.
    """
    there = [node for node in nodes if "error" not in node]
    formats = [node["format"] for node in there if "format" in node]
    if not formats:
        return []
    versions = ", ".join(f"{node['name']} {node.get('version', 'older')}" for node in there)
    newest = max(formats, key=lambda told: told["log"])
    back = "possible" if newest["can_go_back"] else "not possible any more"
    return [
        f"versions: {versions}; log format {newest['log']}, going back to the version before is {back}",
        *(
            f"  waits: {wait_reason}"
            for wait_reason in sorted({told["waiting"] for told in formats} - {""})
        ),
    ]


def _member_lines(node: dict[str, Any]) -> list[str]:
    """Format the members that `node` reports; empty before the cluster's bootstrap."""
    told = [
        f"{name} {'votes' if member['votes'] else 'learns'}"
        for name, member in node.get("members", {}).items()
    ]
    return [f"  members: {', '.join(told)}"] if told else []


def _key_lines(node: dict[str, Any]) -> list[str]:
    """Format the idempotency key counts; empty if no key is stored or was evicted."""
    keys = node.get("idempotency", {})
    if not keys.get("held") and not keys.get("evicted"):
        return []
    told = f"{keys['held']} of {keys['count_max']} held, {keys['replays']} replays"
    early = f", {keys['evicted']} went early" if keys["evicted"] else ""
    return [f"  idempotency keys: {told}, {keys['mismatches']} mismatches{early}"]


def _damage_lines(node: dict[str, Any]) -> list[str]:
    lines = list(node.get("damaged_checkpoints", []))
    if entries := node.get("damaged_entries"):
        lines.insert(0, f"{entries} damaged entries, not yet mended by the others' copies")
    if letters := node.get("lacking_letters"):
        lines.append(f"{counted(letters, 'letter')} lacking, asked of the others")
    return [f"  {colored('damaged', Tone.BAD)}: {line}" for line in lines]


def _with_json_keys(node: dict[str, Any], at: int | None) -> dict[str, Any]:
    """Add the documented keys of `crowd status --json` to a node's status."""
    if "error" in node:
        return node
    digest = node.get("digest")
    if at is not None:
        now = node.get("now") or {}
        sha256 = node.get("digests", {}).get(str(at))
        digest = now if now.get("index") == at else sha256 and {"index": at, "sha256": sha256}
    return node | {
        "commit": node.get("commit_index"),
        "applied": node.get("applied_index"),
        "digest": digest if digest and digest["sha256"] else None,
    }
