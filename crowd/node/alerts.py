"""Alert conditions and their texts, shared by the dashboard and `notify.url`.

Each alert has an urgency and a remedy. The names match the Prometheus rules in
``cluster/monitoring/alerts.yml`` and are documented in docs/reference/alerts.md. Consumer health comes from
`crowd.delivery.health`. This module changes no state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd.http.client.failure import FailureKind
from crowd.model.remedies import SPLIT_CLUSTER_REMEDY
from crowd.model.units import format_count, format_duration
from crowd.model.warning import WarningKind
from crowd.raft.membership import MembershipState
from crowd.replica.backpressure import LOW_DISK_FACTOR

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from crowd.delivery.status import DeliveryProgress
    from crowd.ledger import Ledger
    from crowd.model.warning import ConfigWarning, ReadinessCheck
    from crowd.replica.engine import RaftEngine

OLD_BACKLOG_S: Final = 900.0
"""Backlog age that raises an alert, unless the consumer is paused or its breaker is open."""

ROUTE_REJECTING: Final = "CrowdRouteRejecting"
ROUTE_NEVER_ACCEPTED: Final = "CrowdRouteNeverAccepted"
UPSTREAM_DOWN: Final = "CrowdUpstreamDown"
ADDRESS_DOWN: Final = "CrowdAddressDown"
CONSUMER_PAUSED: Final = "CrowdConsumerPaused"
REDELIVERY_PENDING: Final = "CrowdRedeliveryPending"

URGENT: Final = (
    "CrowdNoLeader", "CrowdProducersRefused", ROUTE_REJECTING, UPSTREAM_DOWN, "CrowdConsumerHeld", "CrowdConsumerFull", "CrowdDiskLow",
)  # fmt: skip
"""Alerts that should page an operator, most severe first."""

STATE_DIVERGED: Final = "CrowdStateDiverged"
LOG_PINNED: Final = "CrowdLogPinned"
NEW_REDIRECT: Final = "CrowdNewRedirect"
REMOVED_CONSUMER_DEAD_LETTERS: Final = "CrowdRemovedConsumerDeadLetters"

NON_URGENT: Final = (
    STATE_DIVERGED, "CrowdNodeDown", "CrowdNodeNotReady", "CrowdDiskDamaged", "CrowdConsumerDuplicate", "CrowdMessagesWait",
    REDELIVERY_PENDING, CONSUMER_PAUSED, ADDRESS_DOWN, "CrowdIssuerDown", "CrowdNotificationsFailing",
    LOG_PINNED, ROUTE_NEVER_ACCEPTED, "CrowdDeadLetters", REMOVED_CONSUMER_DEAD_LETTERS,
    NEW_REDIRECT, "CrowdConsumerOrphaned", "CrowdCertificateEnds", "CrowdKeysForgotten",
)  # fmt: skip
"""Alerts that can wait for working hours, most severe first."""

CONSUMER_WARNINGS: Final = {
    WarningKind.DUPLICATE: "CrowdConsumerDuplicate",
    WarningKind.ORPHANED: "CrowdConsumerOrphaned",
}
"""The alert for each kind of `crowd.node.consumer_warnings`."""

_FILE_WARNINGS: Final = frozenset(
    {
        WarningKind.RELOAD_FAILED,
        WarningKind.RELOAD_NEEDS_UPGRADE,
        WarningKind.RESTART_NEEDED,
        WarningKind.CREDENTIAL_KEPT,
    }
)
_MEMBER_WARNINGS: Final = frozenset(
    {WarningKind.ACCESS_CLOSED, WarningKind.ACCESS_OUTDATED, WarningKind.RESTORED_NODE_AWAITED}
)
_EXPIRY_WARNINGS: Final = frozenset(
    {WarningKind.CERTIFICATE_EXPIRING, WarningKind.CERTIFICATE_EXPIRED}
)

UNCLAIMED: Final = "CrowdMessagesUnclaimed"
"""Alert for all configuration problems. It has no Prometheus rule, because these problems are
visible as soon as the file is loaded.
"""


class Alert(msgspec.Struct, frozen=True):
    """An operator alert: the problem, its cause and the remedy.

    ``who`` names the affected consumer, node, route or address, or is "" for the cluster. ``why`` is the
    cause, ``do`` the remedy, and ``command`` a command line to run.
    """

    name: str
    who: str
    title: str
    why: str
    do: str
    command: str = ""

    @property
    def is_urgent(self) -> bool:
        """Whether to page an operator: requests are rejected or delivery has stopped, now or soon."""
        return self.name in URGENT


def sort_by_severity(alerts: Iterable[Alert]) -> list[Alert]:
    """Put the alerts that only a later release knows last."""
    ranks = {name: rank for rank, name in enumerate((*URGENT, UNCLAIMED, *NON_URGENT))}
    return sorted(alerts, key=lambda alert: ranks.get(alert.name, len(ranks)))


def why_node_rejects_messages(engine: RaftEngine) -> str:
    """Return why this node rejects all messages (no leader, or a full disk), or ""."""
    if engine.raft.leader is None:
        return "no leader is reachable, so messages are being rejected"
    if engine.backpressure.is_disk_full:
        return "the disk is full, so messages are being rejected"
    return ""


def why_cluster_rejects_messages(engine: RaftEngine) -> str:
    """Return why all nodes reject messages on some route, such as a full backlog, or ""."""
    proposer = engine.proposer
    if engine.backpressure.is_disk_full:
        return ""
    refusals = [proposer.refusal] if proposer.refusal else proposer.refusals.values()
    reasons = sorted({refusal.reason for refusal in refusals})
    return f"messages are being rejected: {'; '.join(reasons)}" if reasons else ""


def no_leader_alert(engine: RaftEngine, reason: str, remedy: str) -> Alert:
    membership = engine.membership
    unreachable = [name for name in membership.member_names if not membership.is_connected(name)]
    total = len(membership.member_names)
    title = "No leader: an election is in progress"
    if membership.voters_with_lost_data:
        title = "Quorum lost: too many nodes have lost their data"
    elif unreachable:
        problem = "Quorum lost" if 2 * len(unreachable) >= total else "No leader"
        verb = "is" if len(unreachable) == 1 else "are"
        title = f"{problem}: {len(unreachable)} of {total} nodes {verb} unreachable"
    if membership.awaits_existing_cluster:
        title = title if unreachable else "No leader: no node has the cluster's data"
        remedy = f"This node is {membership.description}"
    elif membership.state is MembershipState.UNINITIALIZED:
        name = engine.member.node
        remedy += f". If they are already running as a cluster, run `crowd member add {name} HOST:PORT` on one of them"
    return Alert("CrowdNoLeader", "", title, reason, remedy)


def backlog_full_alerts(engine: RaftEngine, open_breakers: Mapping[str, str]) -> list[Alert]:
    """Return the alerts for messages rejected cluster-wide, because of a full backlog or a split.

    `open_breakers` maps each consumer whose circuit breaker is open to the remedy.
    """
    detail = why_cluster_rejects_messages(engine)
    if not detail:
        return []
    if engine.housekeeper.split_refusal is not None:
        return [_split_refusal_alert(detail)] if engine.peers.foreign.names else []
    names = {name for names in engine.ledger.routes_with_full_backlog().values() for name in names}
    if not names:
        title = "Rejecting requests with 503: the cluster's backlog is full"
        do = "Fix the consumer with the largest backlog, or raise `limits.backlog`"
        return [Alert("CrowdProducersRefused", "", title, detail, do, "crowd consumer list")]
    found = []
    for consumer in engine.ledger.consumers.values():
        name = consumer.definition.name
        if name in names:
            title = f"Rejecting requests with 503: the backlog of {name} is full"
            why = f"{name} has {format_count(consumer.backlog, 'pending message')}; no accepted message has been lost"
            do = f"Scale up {name}, or raise its `concurrency` or its `backlog` limit"
            command = "show"
            if consumer.paused:
                why, do, command = f"{why}. It is paused", "Resume delivery", "resume"
            elif name in open_breakers:
                why, do = f"{why}. Its circuit breaker is open", open_breakers[name]
            command = f"crowd consumer {command} {name}"
            found.append(Alert("CrowdProducersRefused", name, title, why, do, command))
    return found


def _split_refusal_alert(detail: str) -> Alert:
    title = "Rejecting requests with 503: the nodes belong to different clusters"
    do = "Keep one cluster. Drain and stop all other nodes, then start them with empty data directories"
    return Alert("CrowdProducersRefused", "", title, detail, do, "crowd member list")


def local_node_alerts(engine: RaftEngine, checks: Sequence[ReadinessCheck]) -> list[Alert]:
    """Return this node's own alerts. `checks` are the results of its ``/readyz`` checks."""
    name, space = engine.member.node, engine.backpressure.disk_space
    reserve = engine.backpressure.reserved_disk_bytes(space)
    usage = f"{_format_size(space.free_bytes)} free; the node rejects messages when free space is below {_format_size(reserve)}"
    free_space = f"Free up space on the disk with the data directory of {name}, or enlarge the disk"
    found = []
    if engine.backpressure.is_disk_full:
        title = f"Disk full on node {name}: it is rejecting all messages"
        found.append(Alert("CrowdProducersRefused", name, title, usage, free_space, "df -h"))
    elif space.free_bytes < LOW_DISK_FACTOR * reserve:
        title = f"Disk nearly full on node {name}"
        found.append(Alert("CrowdDiskLow", name, title, usage, free_space, "df -h"))
    elif failed := [f"{each.name}: {each.text}" for each in checks if not each.is_ok]:
        title = f"Node {name} is running but not ready to accept messages"
        do = "If the node has just started, wait for it to catch up. Otherwise check its log"
        found.append(Alert("CrowdNodeNotReady", name, title, "; ".join(failed), do))
    found += [_file_alert(name, each) for each in checks if each.warning in _FILE_WARNINGS]
    found += _service_alerts(name, checks)
    if engine.repairs.corrupt_entry_count or engine.store.corruption_reports:
        title = f"Corrupt data on the disk of node {name}"
        detail = next(each.detail for each in checks if each.name == "damage")
        do = "The node repairs the data from its peers automatically. If this recurs, replace the disk"
        if not engine.membership.followers:
            do = "No other node has a copy. Stop the node and run `crowd repair` on its data directory, which lists what is lost and keeps the rest"
        found.append(Alert("CrowdDiskDamaged", name, title, detail, do))
    expiring = [f"{each.name}: {each.text}" for each in checks if each.warning in _EXPIRY_WARNINGS]
    if expiring:
        title = f"A certificate of node {name} has expired or expires soon"
        do = "Renew the certificate, or its CA if that expires first, then send the node SIGHUP"
        found.append(Alert("CrowdCertificateEnds", name, title, "; ".join(expiring), do))
    return found


def _service_alerts(name: str, checks: Sequence[ReadinessCheck]) -> Iterator[Alert]:
    for check in checks:
        if check.warning is WarningKind.ISSUER_DOWN:
            title = f"Node {name} cannot fetch the signing keys of a JWT issuer"
            do = "The node's log names the issuer and the error. The fetch is retried automatically"
            yield Alert("CrowdIssuerDown", name, title, check.detail, do)
        elif check.warning is WarningKind.NOTIFICATIONS_FAILING:
            title = f"Node {name} cannot send notifications"
            do = "The node's log has the error. Fix the receiver or its credentials, then reload the node"
            yield Alert("CrowdNotificationsFailing", name, title, check.detail, do)


def _file_alert(name: str, check: ReadinessCheck) -> Alert:
    title = f"Node {name} failed to reload its configuration file"
    do = "Fix the file, then send the node SIGHUP to reload it, unless its log advises a restart"
    command = "crowd check FILE"
    if check.warning is WarningKind.RELOAD_NEEDS_UPGRADE:
        do = "Once every member is upgraded and connected, send the node SIGHUP to reload the file"
        command = "crowd status"
    elif check.warning is WarningKind.CREDENTIAL_KEPT:
        title = f"Node {name} failed to reload a token, certificate or secret"
        command = "crowd check --secrets FILE"
    elif check.warning is WarningKind.RESTART_NEEDED:  # reloaded, but not all of it applies yet
        title = f"The file of node {name} has changes that apply at its next start"
        do = "First make any edit that the cause names, and reload. If this alert remains, restart the node, one at a time"
    return Alert(UNCLAIMED, name, title, check.detail, do, command)


def unreachable_node_alert(name: str, address: str, unreachable_for_s: float | None) -> Alert:
    why = "The cluster still has a quorum, but may not survive another node failure."
    if unreachable_for_s is not None:
        why += f" It has been unreachable for {format_duration(unreachable_for_s, coarse=True)}."
    do = f"Restart the node at {address}; it catches up automatically. If it is already running, check the network, and the nodes' logs for connection errors"
    return Alert("CrowdNodeDown", name, f"Node {name} is unreachable", why, do)


def foreign_node_alert(name: str) -> Alert:
    title = f"Node {name} belongs to another cluster"
    why = "It is running, but shares no data with this node, so each rejects the other"
    return Alert("CrowdNodeDown", name, title, why, SPLIT_CLUSTER_REMEDY)


def node_not_a_member_alert(name: str) -> Alert:
    title = f"Node {name} is not a member of the cluster"
    why = "The node was removed or has not been added yet, so it receives no data from the cluster"
    do = "Stop the node, or add it to the cluster by running the following command on an existing member"
    return Alert("CrowdNodeNotReady", name, title, why, do, f"crowd member add {name} HOST:PORT")


_BREAKER_TITLES: Final = {
    "unreachable": "{} is unreachable",
    "credentials": "{} rejects crowd's credentials",
    "certificate": "{} has an untrusted TLS certificate",
    "misplaced": "{} does not serve the configured URL",
    "asked_to_wait": "{} is asking crowd to back off",
    "refused": "{} is rejecting every message",
    "internal": "Delivery to {} has stopped because of an internal error",
}


def consumer_alerts(
    report: DeliveryProgress,
    *,
    dead_letter_count: int,
    backlog_age_s: float,
) -> list[Alert]:
    """Return a consumer's alerts. `backlog_age_s` is the age of its oldest undelivered message."""
    name, found = report.name, []
    show, dead_list = f"crowd consumer show {name}", f"crowd dlq list --consumer {name}"
    if "held" in report.troubles and not report.paused:
        title = _BREAKER_TITLES.get(report.cause, "Deliveries to {} are failing").format(name)
        last_code = report.result_codes[-1] if report.result_codes else None
        if isinstance(last_code, int) and report.cause != "internal":
            title += f": it {report.last_answer}"
        elif last_code == FailureKind.TOKEN:
            title = f"crowd cannot get an access token for {name}"
        elif last_code == FailureKind.UNSIGNED:
            title = f"crowd cannot load the credentials for {name}"
        elif report.cause == "misplaced":
            title = f"The destination of {name} does not exist or is not writable"
        why = _describe_open_breaker(report)
        if report.cause == "internal":
            why = f"Circuit breaker open ({report.held}). Nothing has been lost"
        found.append(Alert("CrowdConsumerHeld", name, title, why, report.do, show))
    if why := report.troubles.get("no_room", ""):
        title = f"The dead-letter queue of {name} is full"
        why, _, do = why.rpartition(". ")  # the last sentence has the remedy for this limit
        found.append(Alert("CrowdConsumerFull", name, title, why, do, dead_list))
    elif why := report.troubles.get("stuck", ""):
        title = f"Too many messages for {name} are waiting, so new ones are not delivered"
        do = "List these messages with the following command, then run `crowd why ID` to see the errors"
        found.append(
            Alert("CrowdConsumerFull", name, title, why, do, f"crowd consumer pending {name}")
        )
    if not (found or report.paused) and backlog_age_s > OLD_BACKLOG_S:
        found.append(_old_backlog_alert(report, backlog_age_s))
    if dead_letter_count:
        title = f"{name} has {format_count(dead_letter_count, 'dead letter')}"
        title += ', and on_dead_letter = "block" stops later messages' if report.blocked else ""
        why = report.troubles.get("refuses") or (
            "Delivery is no longer retried. The following command lists the reason for each"
        )
        do = (
            "Inspect the dead letters' errors and fix the cause, then replay the dead letters or purge them. "
            "If one failed with a timeout, a broken connection, a redirect or a 5xx, first check whether the consumer processed it"
        )
        do += (
            '. To deliver the later messages first, set on_dead_letter = "continue"'
            if report.blocked
            else ""
        )
        found.append(Alert("CrowdDeadLetters", name, title, why, do, dead_list))
    elif report.blocked and report.last_problem and not report.paused:
        title = f'{name} waits for a replayed dead letter, because on_dead_letter is "block"'
        why = (
            f"Later messages with its ordering key are not sent. Last error: {report.last_problem}"
        )
        do = "If it keeps failing, run `crowd why ID` for a pending message, and fix that cause"
        show = f"crowd consumer pending {name}"
        found.append(Alert("CrowdDeadLetters", name, title, why, do, show))
    return found


def _old_backlog_alert(report: DeliveryProgress, age_s: float) -> Alert:
    name = report.name
    title = f"{name} is falling behind: its oldest pending message is {format_duration(age_s, coarse=True)} old"
    why = f"The consumer has {format_count(report.backlog, 'pending message')}, and is receiving {report.per_s:,g} per second"
    do = "If the consumer can handle more load, raise its `concurrency` or `rate`"
    show = f"crowd consumer show {name}"
    # Retries are the cause if the rest of the backlog would drain within a minute.
    rest = report.backlog - report.waiting - report.in_line
    if report.held and report.breaker == "closed":
        why, do = (
            f"Delivery is suspended: {report.held}",
            "Remove that cause. Nothing has been lost",
        )
    elif report.waiting and rest < 60 * (report.per_s + 1):
        why = f"Retrying {format_count(report.waiting, 'message')} after failed deliveries"
        do = "List these messages with the following command, then run `crowd why ID` to see the errors"
        show = f"crowd consumer pending {name}"
    elif report.blocked:
        do, show = f"Replay or purge its dead letters. {do}", f"crowd dlq list --consumer {name}"
    return Alert("CrowdMessagesWait", name, title, why, do, show)


def _describe_open_breaker(report: DeliveryProgress) -> str:
    since = "" if report.since_s is None else f" for {format_duration(report.since_s, coarse=True)}"
    last = f" Last error: {report.last_answer}." if report.last_answer else ""
    next_s = report.held_for_s or 0.0
    again = f"in {format_duration(next_s, coarse=True)}" if next_s >= 1 else "now"
    waits = format_count(report.backlog, "pending message")
    return f"Circuit breaker open{since}.{last} The consumer has {waits}; nothing has been lost. Next retry {again}"


def config_alerts(config_warnings: Iterable[ConfigWarning]) -> list[Alert]:
    return [
        Alert(
            CONSUMER_WARNINGS.get(each.kind, UNCLAIMED), each.consumer, each.title, each.why, each.do,
            "crowd status" if each.kind in _MEMBER_WARNINGS else "crowd consumer list",
        )
        for each in config_warnings
    ]  # fmt: skip


def has_recent_idempotency_evictions(ledger: Ledger) -> bool:
    """Return whether idempotency keys were evicted early within the last deduplication window."""
    counters, window_us = ledger.idempotency.counters, ledger.idempotency.limits.window_us
    return bool(counters.evicted and counters.evicted_us + window_us > ledger.log_time_us)


def idempotency_eviction_alerts(ledger: Ledger) -> list[Alert]:
    if not has_recent_idempotency_evictions(ledger):
        return []
    counters = ledger.idempotency.counters
    title = "Idempotency keys are being evicted early"
    why = f"Evicted {format_count(counters.evicted, 'key')} before the idempotency window ended, so a producer's late retry may create a duplicate message"
    do = "Raise `limits.idempotency_keys`, or shorten `limits.idempotency_window`"
    return [Alert("CrowdKeysForgotten", "", title, why, do)]


def _format_size(size_bytes: int) -> str:
    return f"{size_bytes / 2**30:.1f} GiB" if size_bytes >= 2**30 else f"{size_bytes >> 20} MiB"
