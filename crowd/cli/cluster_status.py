"""Collects ``/api/status`` from several nodes, and selects the node that a command uses.

The leader is the node that reports itself as leader in the highest term. If no queried node does,
it is the unqueried node that they report as their leader.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.cli.admin_client import (
    RESPONSE_BYTES_MAX,
    AdminClientError,
    AdminEndpoint,
    JsonObject,
    auth_headers,
    create_connection,
    describe_connection_error,
)
from crowd.cli.split_cluster import report_duplicates, report_split
from crowd.model.errors import CrowdError
lazy from crowd.node.storage_alerts import StorageReport, storage_alerts

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

STATUS_TIMEOUT_S: Final = 3.0
"""Timeout per node. A healthy node responds in about a millisecond."""


def fetch_node_status(
    address: str,
    cacert: str | None = None,
    timeout_s: float = STATUS_TIMEOUT_S,
    token: str | None = None,
) -> JsonObject:
    """Fetch a node's status. On failure the result has an ``error`` key instead."""
    connection = create_connection(address, timeout_s, cacert)
    try:
        connection.request("GET", "/api/status", headers=auth_headers(address, token))
        response = connection.getresponse()
        body = response.read(RESPONSE_BYTES_MAX)
        if response.status != 200:
            return {"admin": address, "error": f"responded with HTTP {response.status}"}
        node: JsonObject = msgspec.json.decode(body, type=JsonObject)
    except (OSError, HTTPException, msgspec.MsgspecError) as error:
        return {"admin": address, "error": describe_connection_error(error, address)}
    finally:
        connection.close()
    return {"admin": address, **node}


def fetch_statuses_concurrently(
    addresses: Sequence[str],
    *,
    state_hash_at_index: int | None = None,
    fetch: Callable[[str], JsonObject] = fetch_node_status,
) -> JsonObject:
    """Query all nodes concurrently; return the ``leader``, the ``term`` and the ``nodes``' statuses.

    Each node's ``digest`` is the hash of its replicated state at log index `state_hash_at_index`, by
    default the last multiple of 4,096. It is null if the node no longer has that hash.
    """
    with ThreadPoolExecutor(max(len(addresses), 1)) as threads:
        nodes = [
            _add_node_summary_fields(node, state_hash_at_index)
            for node in threads.map(fetch, addresses)
        ]
    leaders = [node for node in nodes if node.get("role") == "leader"]
    leader = max(leaders, key=lambda node: node["term"], default=None)
    terms = [node["term"] for node in nodes if "error" not in node]
    return {
        "leader": leader["name"] if leader else _find_leader_not_yet_queried(nodes),
        "term": leader["term"] if leader else max(terms, default=None),
        "nodes": nodes,
    }


def _add_node_summary_fields(node: JsonObject, state_hash_at_index: int | None) -> JsonObject:
    if "error" in node:
        return node
    digest = node.get("digest")
    if state_hash_at_index is not None:
        now = node.get("now") or {}
        sha256 = node.get("digests", {}).get(str(state_hash_at_index))
        digest = (
            now
            if now.get("index") == state_hash_at_index
            else sha256 and {"index": state_hash_at_index, "sha256": sha256}
        )
    return node | {
        "commit": node.get("commit_index"),
        "applied": node.get("applied_index"),
        "digest": digest if digest and digest["sha256"] else None,
    }


def _find_leader_not_yet_queried(nodes: Sequence[JsonObject]) -> str | None:
    """Return the leader that `nodes` report, if all of them responded and it is not among them.

    Nodes briefly keep reporting a leader that has died, and an unreachable node may be that leader.
    """
    if not nodes or any("error" in node for node in nodes):
        return None
    newest = max(nodes, key=lambda node: node["term"])
    reported: str | None = newest.get("leader")
    return None if reported in {node["name"] for node in nodes} else reported


def most_up_to_date_node(status: JsonObject) -> JsonObject:
    """Return the leader's status, or else that of the most up-to-date node, voters first.

    `status` is a result of `fetch_statuses_concurrently`. Raises CrowdError if no node responded.
    """
    nodes = [node for node in status["nodes"] if "error" not in node]
    if not nodes:
        errors = "; ".join(f"{node['admin']}: {node['error']}" for node in status["nodes"])
        raise CrowdError(f"no node is reachable: {errors}")
    best: JsonObject = max(
        nodes,
        key=lambda node: (
            node["name"] == status["leader"],
            node.get("standing") == "voter",
            node["applied_index"],
        ),
    )
    return best


def supported_format(node: JsonObject) -> int:
    """Return the newest log format that a node supports, which orders the releases."""
    return int(node.get("format", {}).get("members", {}).get(node["name"], 1))


def newest_release_node(status: JsonObject) -> JsonObject:
    """Like `most_up_to_date_node`, but prefer the newest release among the leader's voters."""
    best = most_up_to_date_node(status)
    voters = (
        node
        for node in status["nodes"]
        if node.get("standing") == "voter" and node.get("leader") == best["name"]
    )
    return max((best, *voters), key=supported_format)


def endpoint_of(node: JsonObject, endpoints: Sequence[AdminEndpoint]) -> AdminEndpoint:
    """Return the endpoint from which the status `node` was fetched."""
    return next(endpoint for endpoint in endpoints if endpoint.admin == node["admin"])


def fetch_statuses(
    endpoints: Sequence[AdminEndpoint],
    *,
    state_hash_at_index: int | None = None,
    sends_token: bool = False,
) -> JsonObject:
    """Fetch the nodes' statuses. With `sends_token`, they include the full text of errors."""
    by_address = {endpoint.admin: endpoint for endpoint in endpoints}

    def fetch(address: str) -> JsonObject:
        endpoint = by_address[address]
        token = endpoint.read_token_if_available() if sends_token else None
        return fetch_node_status(address, endpoint.cacert, token=token)

    return fetch_statuses_concurrently(
        [endpoint.admin for endpoint in endpoints],
        state_hash_at_index=state_hash_at_index,
        fetch=fetch,
    )


def select_leader_or_freshest_node(
    endpoints: Sequence[AdminEndpoint], *, avoid_release_0_1: bool = True
) -> AdminEndpoint:
    """Return the leader's endpoint, or else the most up-to-date node's. Raises CrowdError.

    With `avoid_release_0_1`, nodes of release 0.1, which lack part of the API, are a last resort.
    """
    if len(endpoints) == 1:
        return endpoints[0]
    status = fetch_statuses(endpoints)
    if avoid_release_0_1:
        nodes = [node for node in status["nodes"] if "version" in node]
        status["nodes"] = nodes or status["nodes"]
    return endpoint_of(most_up_to_date_node(status), endpoints)


def fetch_cluster_status(
    endpoints: Sequence[AdminEndpoint], *, state_hash_at_index: int | None = None
) -> JsonObject:
    """Fetch the nodes' statuses, plus alerts and unqueried members from `newest_release_node`.

    An operator can often reach only one node's admin port; ``others`` is that node's view of the
    nodes that were not queried. If a queried node did not respond, disconnected nodes are omitted,
    because it may be one of them. Release 0.1 has no ``/api/cluster``, so such a node is skipped.
    """
    status = fetch_statuses(endpoints, state_hash_at_index=state_hash_at_index, sends_token=True)
    responding = [node for node in status["nodes"] if "error" not in node]
    while responding:
        best = newest_release_node(status | {"nodes": responding})
        endpoint = endpoint_of(best, endpoints)
        try:
            status = _merge_peer_status_reports(status, endpoint.request("GET", "/api/cluster"))
            break
        except AdminClientError:
            responding.remove(best)
    return report_duplicates(report_split(status))


def _merge_peer_status_reports(status: JsonObject, overview: JsonObject) -> JsonObject:
    nodes = {node["name"]: node for node in overview.get("nodes", [])}
    any_unreachable = any("error" in node for node in status["nodes"])
    queried = {node.get("name") for node in status["nodes"]}
    leader = overview.get("leader")
    is_leader_connected = nodes.get(leader, {}).get("connected")
    if status["leader"] is None and leader not in queried and is_leader_connected:
        status = status | {"leader": leader}
    others = [
        node
        for name, node in nodes.items()
        if name not in queried and (node["connected"] or not any_unreachable)
    ]
    alerts = overview.get("alerts", [])
    return status | {"others": others, "alerts": [*alerts, *_compare_state_hashes(status, alerts)]}


def _compare_state_hashes(status: JsonObject, alerts: Sequence[JsonObject]) -> list[JsonObject]:
    """Return alerts for the queried members whose state hashes differ, and that `alerts` omits.

    Releases up to 0.3 do not report their hashes to their peers, so only this client can compare
    them.
    """
    reported = {each["who"] for each in alerts if each.get("name") == "CrowdStateDiverged"}
    nodes = [node for node in status["nodes"] if "error" not in node]
    leader = next((node for node in nodes if node["name"] == status["leader"]), None)
    if leader is None:
        return []
    hashes_by_member = {}
    for node in nodes:
        if node["name"] in leader.get("members", ()) and node["name"] not in reported:
            hashes = {int(index): each for index, each in node.get("digests", {}).items()}
            # A node that is behind the leader may differ until it applies an erasure.
            if (now := node.get("now")) and now["index"] == leader["applied_index"]:
                hashes[now["index"]] = now["sha256"]
            hashes_by_member[node["name"]] = hashes
    pairs = {pair for hashes in hashes_by_member.values() for pair in hashes.items()}
    if len(pairs) == len(dict(pairs)):
        return []  # one hash per index

    reports = {name: StorageReport(hashes) for name, hashes in hashes_by_member.items()}
    return [
        msgspec.to_builtins(each) | {"urgent": each.is_urgent}
        for each in storage_alerts(reports, None)
    ]


def can_downgrade(endpoint: AdminEndpoint) -> bool:
    """Return whether the release before the node's own can still read the log."""
    return bool(endpoint.request("GET", "/api/status").get("format", {}).get("can_go_back"))
