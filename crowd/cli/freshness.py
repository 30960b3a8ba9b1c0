"""Checks that a node's replicated state is current before a command relies on it.

Any node serves reads from its own copy. That copy is incomplete while the node is partitioned,
catching up, empty or removed, and a result from it must not pass for a complete one.

A follower is current once it has applied what the leader had applied when the check began. A
leader is current once it has applied its whole log and a quorum has just responded to it.

Only backups use Raft's ReadIndex, and nodes of 0.2.0 lack it, so this check runs in the client.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from crowd.cli.admin_client import AdminClientError, AdminEndpoint, AdminResponseError, JsonObject
from crowd.cli.cluster_status import (
    endpoint_of,
    fetch_statuses,
    most_up_to_date_node,
    newest_release_node,
    select_leader_or_freshest_node,
)
from crowd.cli.terminal import print_error

if TYPE_CHECKING:
    from collections.abc import Sequence

CATCH_UP_TIMEOUT_S: Final = 4.0
"""Time a node gets to catch up: enough for an election, yet no long delay during an outage."""

POLL_S: Final = 0.1

REPORT_AGE_MAX_S: Final = 2.5
"""Maximum age of a peer's report: nodes poll once a second, and wait another second for responses."""

MEMBER_STATES: Final = frozenset({"voter", "learner"})
"""The membership states (``standing``) in which a node receives the log."""

_ADVICE: Final = "Check `crowd status`, and run the command against the leader."


class _NodeIsolatedError(Exception):
    """A node cannot tell how far behind it is. The text continues the sentence "node NAME ..."."""


def find_staleness_reason(endpoint: AdminEndpoint) -> str | None:
    """Return why a node's state may be out of date, or None if it is current. Raises CrowdError."""
    deadline_s = time.monotonic() + CATCH_UP_TIMEOUT_S
    target: int | None = None
    while True:
        status = endpoint.request("GET", "/api/status")
        try:
            if target is None:
                target = _catch_up_target_index(endpoint, status)
            if status["applied_index"] >= target:
                return None
            reason = f"is {target - status['applied_index']:,} log entries behind"
        except _NodeIsolatedError as error:
            reason = str(error)
        if time.monotonic() >= deadline_s:
            return f"node {status['name']} {reason}"
        time.sleep(POLL_S)


def select_newest_current_node(endpoints: Sequence[AdminEndpoint]) -> AdminEndpoint:
    """Prefer an upgraded, current follower to the leader. Raises CrowdError.

    The node that receives a command checks it, and an older release refuses fewer harmful ones.
    """
    if len(endpoints) > 1:
        status = fetch_statuses(endpoints)
        newest = newest_release_node(status)
        endpoint = endpoint_of(newest, endpoints)
        if newest is most_up_to_date_node(status) or find_staleness_reason(endpoint) is None:
            return endpoint
    return select_leader_or_freshest_node(endpoints)


def require_node_up_to_date(endpoint: AdminEndpoint) -> None:
    """Raise AdminClientError if a node's state is stale. For commands that make changes."""
    if reason := find_staleness_reason(endpoint):
        raise AdminClientError(f"{reason}, so nothing was changed. {_ADVICE}")


def check_if_node_is_stale(endpoint: AdminEndpoint) -> bool:
    """Return whether a node's state is stale, and print a warning if so. For read-only commands."""
    if reason := find_staleness_reason(endpoint):
        print_error(f"the result may be incomplete or out of date: {reason}. {_ADVICE}")
    return reason is not None


def fetch_peer_status_reports(endpoint: AdminEndpoint) -> dict[str, JsonObject]:
    """Return the ``nodes`` of ``/api/cluster`` by name: this node's view of every member.

    A member's own report, under the key ``said``, is set to None if it is outdated. The result is
    empty for a node of release 0.1, which lacks that endpoint.
    """
    try:
        nodes = endpoint.request("GET", "/api/cluster")["nodes"]
    except AdminResponseError as error:
        if error.status != 404:
            raise
        return {}
    for node in nodes:
        if not node["connected"] or node["age_s"] is None or node["age_s"] > REPORT_AGE_MAX_S:
            node["said"] = None
    return {node["name"]: node for node in nodes}


def _catch_up_target_index(endpoint: AdminEndpoint, status: JsonObject) -> int:
    """Return the log index that a node must apply to be up to date. Raises _NodeIsolatedError."""
    leader = status["leader"]
    if status["standing"] not in MEMBER_STATES:
        raise _NodeIsolatedError("is not a member of a running cluster")
    if leader is None:
        raise _NodeIsolatedError("is not connected to a leader")
    is_leader = leader == status["name"]
    index: int = status["last_index" if is_leader else "commit_index"]
    reports = fetch_peer_status_reports(endpoint) if len(status["members"]) > 1 else {}
    if not reports:
        return index
    formats = status["format"]["members"]
    # Peers of release 0.1 (log format 1) report nothing, so a connection has to be enough.
    responding = {name for name, node in reports.items() if node["said"] or formats.get(name) == 1}
    if is_leader:
        voters = {name for name, member in status["members"].items() if member["votes"]}
        if 2 * len(voters & responding) <= len(voters):
            raise _NodeIsolatedError("has lost contact with a quorum")
        return index
    if leader not in responding:
        raise _NodeIsolatedError(f"has lost contact with leader {leader}")
    report = reports[leader]["said"]
    return max(index, report["applied_index"]) if report else index


def get_json_with_node_failover(
    endpoints: Sequence[AdminEndpoint], path: str
) -> tuple[JsonObject, bool]:
    """GET `path` from the first node that has the data; also return whether that node is stale.

    Raises CrowdError.
    """
    first = select_leader_or_freshest_node(endpoints)
    errors = []
    for endpoint in (first, *(endpoint for endpoint in endpoints if endpoint != first)):
        try:
            token = endpoint.read_token()
            is_stale = check_if_node_is_stale(endpoint)  # first: it also explains a 404
            return endpoint.request("GET", path, token=token), is_stale
        except AdminResponseError as error:
            if error.status != 503:
                raise
            errors.append(error)
    raise errors[-1]
