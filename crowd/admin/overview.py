"""Cluster overview for the dashboard: alerts, consumers and nodes, as any node sees them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import gatherResults

from crowd import __version__
from crowd.admin.api.erase import has_pending_erasure
from crowd.admin.backlog_age import BacklogAgeCalculator
from crowd.admin.leader_queries import REFRESH_INTERVAL_S
from crowd.admin.ops.dead_letter_reasons import DeadLetterReasonCache
from crowd.admin.traffic import alerts_for_routes, describe_routes
from crowd.model.instance_status import InstanceStatus  # noqa: TC001  msgspec reads the type
from crowd.node.address_alerts import address_alerts
from crowd.node.alerts import (
    UNCLAIMED,
    Alert,
    backlog_full_alerts,
    config_alerts,
    consumer_alerts,
    foreign_node_alert,
    idempotency_eviction_alerts,
    local_node_alerts,
    no_leader_alert,
    node_not_a_member_alert,
    sort_by_severity,
    unreachable_node_alert,
)
from crowd.node.redirect_report import NOTIFIED_FOR_S, describe_redirects, new_redirect_alerts
from crowd.node.removed_consumers import removed_consumer_alerts
from crowd.node.separated_members import separated_member_alerts, unreachable_members
from crowd.node.storage_alerts import StorageReport, local_storage_report, storage_alerts
from crowd.node.traffic_monitor import RouteTraffic  # noqa: TC001  msgspec resolves it
from crowd.raft.membership import MembershipState
from crowd.replica.status import describe_revisions

if TYPE_CHECKING:
    from collections.abc import Callable

    from twisted.internet.defer import Deferred

    from crowd.admin.leader_queries import StatusQueryClient
    from crowd.model.clock import Clock
    from crowd.model.warning import ConfigWarning, ReadinessCheck
    from crowd.node.history import ThroughputHistory
    from crowd.replica.engine import RaftEngine

PEER_POLL_INTERVAL_S: Final = 10.0
"""Interval at which a leader with `notify.url` queries its peers' reports."""

_ALERTS_OF_EVERY_RELEASE: Final = frozenset({
    "CrowdCertificateEnds", "CrowdDiskDamaged", "CrowdDiskLow", "CrowdMessagesUnclaimed",
    "CrowdNodeNotReady", "CrowdProducersRefused",
})  # fmt: skip
"""Never extend this: up to 0.5.0, an unknown name in a peer's `alerts` fails the whole overview."""


class NodeStatusReport(msgspec.Struct, frozen=True):
    """A node's report of its own status. Later versions may add fields."""

    name: str
    version: str
    role: str
    ready: bool
    alerts: tuple[Alert, ...]
    applied_index: int
    connections: int
    disk_bytes: int
    disk_free_bytes: int
    disk_floor_bytes: int
    erasing: bool | None = None
    """Whether erased messages are still in the node's files. None from release 0.2."""
    unerased_entries: int = 0
    """Corrupt log entries that an erasure had to skip."""
    storage: StorageReport | None = None
    """None from release 0.3 and earlier."""
    superseded_entries: bool = False
    """Whether the node's files have entries from before a snapshot, which an erasure may miss."""
    traffic: tuple[RouteTraffic, ...] | None = None
    """None from release 0.3 and earlier."""
    upstream_addresses: tuple[InstanceStatus, ...] = ()
    unreachable_members: tuple[str, ...] = ()
    """Empty from release 0.5.0 and earlier."""
    alert_names: tuple[str, ...] = ()
    """The real names of `alerts`, which use only `_ALERTS_OF_EVERY_RELEASE`. Empty up to 0.5.0."""

    @property
    def named_alerts(self) -> tuple[Alert, ...]:
        pairs = zip(self.alerts, self.alert_names, strict=False)
        return tuple(msgspec.structs.replace(x, name=name) for x, name in pairs) or self.alerts


def _for_every_release(alert: Alert) -> Alert:
    is_known = alert.name in _ALERTS_OF_EVERY_RELEASE
    return alert if is_known else msgspec.structs.replace(alert, name=UNCLAIMED)


def _without_traffic(report: NodeStatusReport) -> dict[str, Any]:
    """Return a report as JSON, without the traffic that the overview has already summed."""
    report = msgspec.structs.replace(report, traffic=None, alerts=report.named_alerts)
    described: dict[str, Any] = msgspec.to_builtins(report)
    del described["traffic"], described["alert_names"]
    return described


@dataclass(eq=False)
class ClusterOverview:
    """Builds the JSON-ready cluster overview. Read-only; reactor thread only.

    `readiness` returns the checks of ``/readyz``, `config_warnings` the warnings about mismatched
    routes and consumers, `connections` the number of producer connections, and `route_traffic`
    this node's responses by route.
    """

    clock: Clock
    engine: RaftEngine
    queries: StatusQueryClient
    history: ThroughputHistory
    readiness: Callable[[], list[ReadinessCheck]]
    config_warnings: Callable[[], list[ConfigWarning]]
    connections: Callable[[], int]
    route_traffic: Callable[[], tuple[RouteTraffic, ...]] = tuple
    upstream_addresses: Callable[[], tuple[InstanceStatus, ...]] = tuple
    own_file_warnings: Callable[[], list[ConfigWarning]] = list

    def __post_init__(self) -> None:
        self._peer_reports: dict[str, tuple[float, NodeStatusReport]] = {}  # with arrival times
        # Kept after a timeout, so that a slow reply does not end an alert.
        self._storage_reports: dict[str, StorageReport] = {}
        self._peer_traffic: dict[str, tuple[RouteTraffic, ...]] = {}
        self._peer_upstreams: dict[str, tuple[InstanceStatus, ...]] = {}
        self._started_s = self.clock.seconds()
        self._peers_queried_s = float("-inf")
        self._backlog_ages = BacklogAgeCalculator(self.engine)
        self._reasons = DeadLetterReasonCache(self.engine.ledger)

    def refresh(self) -> Deferred[None]:
        """Fetch the leader's progress and the peers' reports, at most once a second."""
        replies = [self.queries.refresh_delivery_progress(), *self._query_peers(REFRESH_INTERVAL_S)]
        return gatherResults(replies).addCallback(lambda _: None)

    def _query_peers(self, interval_s: float) -> list[Deferred[None]]:
        """Request the connected peers' reports, unless that was done within `interval_s`."""
        membership, now_s = self.engine.membership, self.clock.seconds()
        if now_s < self._peers_queried_s + interval_s:
            return []
        self._peers_queried_s = now_s
        return [
            self.queries.fetch_node_report_json(peer).addCallback(self._store_peer_report, peer)
            for peer in membership.member_names
            if peer != self.engine.member.node and membership.is_connected(peer)
        ]

    def poll_alerts(self) -> list[Alert]:
        """Return the alerts that need history or peers; refresh the peers' reports in the background if due."""
        self._query_peers(PEER_POLL_INTERVAL_S)
        return [
            *self._storage_alerts(),
            *self._redirect_notifications(),
            *alerts_for_routes(self._traffic_by_node()),
            *self._address_alerts(),
            *self.history.pauses.alerts(),
        ]

    def _redirect_notifications(self) -> list[Alert]:
        ledger, now_us = self.engine.ledger, self.engine.current_log_timestamp_us()
        return [
            alert
            for consumer in ledger.consumers.values()
            for alert in new_redirect_alerts(ledger, consumer, now_us, NOTIFIED_FOR_S)
        ]

    def local_route_alerts(self) -> list[Alert]:
        return alerts_for_routes({self.engine.member.node: self.route_traffic()})

    def _traffic_by_node(self) -> dict[str, tuple[RouteTraffic, ...]]:
        """Return the traffic of this node and of the connected peers that report theirs."""
        membership = self.engine.membership
        self._peer_traffic = {
            name: routes
            for name, routes in self._peer_traffic.items()
            if name in membership.member_names and membership.is_connected(name)
        }
        return self._peer_traffic | {self.engine.member.node: self.route_traffic()}

    def _address_alerts(self) -> list[Alert]:
        membership = self.engine.membership
        self._peer_upstreams = {
            name: statuses
            for name, statuses in self._peer_upstreams.items()
            if name in membership.member_names and membership.is_connected(name)
        }
        upstreams = self._peer_upstreams | {self.engine.member.node: self.upstream_addresses()}
        return address_alerts(upstreams, self.queries.delivery_progress())

    def _storage_alerts(self) -> list[Alert]:
        engine = self.engine
        members = engine.membership.member_names
        self._storage_reports = {
            name: report for name, report in self._storage_reports.items() if name in members
        }
        reports = self._storage_reports | {engine.member.node: local_storage_report(engine)}
        return storage_alerts(reports, engine.raft.leader)

    def _store_peer_report(self, document: bytes, peer: str) -> None:
        try:
            report = msgspec.json.decode(document, type=NodeStatusReport)
            self._peer_reports[peer] = self.clock.seconds(), report
            self._peer_upstreams[peer] = report.upstream_addresses
            if report.traffic is not None:
                self._peer_traffic[peer] = report.traffic
            if report.storage is not None:
                self._storage_reports[peer] = report.storage
        except msgspec.MsgspecError:
            # The peer timed out or is too old for this query. Its previous report is stale.
            self._peer_reports.pop(peer, None)

    def time_series(self, span_s: int) -> dict[str, Any]:
        """Return this node's throughput history for the dashboard, over the last `span_s`."""
        return {"node": self.engine.member.node, **self.history.time_series(span_s)}

    def to_json(self) -> dict[str, Any]:
        engine, ledger = self.engine, self.engine.ledger
        accepted_per_s, rates = self.history.current_rates()
        consumers, alerts_for_consumers = self._describe_consumers(rates)
        nodes, alerts_for_nodes = self._describe_members()
        traffic = self._traffic_by_node()
        alerts = [
            *idempotency_eviction_alerts(ledger),
            *config_alerts(self.config_warnings()),
            *alerts_for_consumers,
            *alerts_for_nodes,
            *alerts_for_routes(traffic),
            *self._storage_alerts(),
            *self._address_alerts(),
            *self.history.pauses.alerts(),
            *self.history.redeliveries.alerts(),
        ]
        return {
            "node": engine.member.node,
            "cluster": engine.member.cluster,
            "leader": engine.raft.leader,
            "accepted": ledger.last_position,
            "accepted_per_s": accepted_per_s,
            "alerts": [
                {**msgspec.to_builtins(each), "urgent": each.is_urgent}
                for each in sort_by_severity(dict.fromkeys(alerts))  # a refusal has two sources
            ],
            "configuration": describe_revisions(ledger),
            "consumers": consumers,
            "nodes": nodes,
            "routes": sorted(ledger.routes),
            "traffic": describe_routes(traffic),
            "traffic_missing_nodes": [
                each["name"] for each in nodes if each["name"] not in traffic
            ],
        }

    def _describe_consumers(
        self, in_and_out_per_s: dict[Any, tuple[float, float]]
    ) -> tuple[list[dict[str, Any]], list[Alert]]:
        """Return a description of each consumer, and the consumers' alerts."""
        ledger, ages_s = self.engine.ledger, self._backlog_ages.backlog_age_s_by_consumer()
        reasons = self._reasons.reason_counts_by_consumer()
        by_consumer = {each.consumer: each for each in self.queries.delivery_progress()}
        found: list[dict[str, Any]] = []
        open_breakers = {
            each.name: each.do for each in by_consumer.values() if "held" in each.troubles
        }
        alerts = backlog_full_alerts(self.engine, open_breakers)
        alerts += removed_consumer_alerts(ledger, self.engine.current_log_timestamp_us())
        for consumer in ledger.consumers.values():
            name = consumer.settings.name
            letters = ledger.dead_letters.counts_by_state(consumer.id)
            progress, oldest_s = by_consumer[consumer.id], ages_s.get(name)
            alerts += consumer_alerts(
                progress,
                dead_letter_count=letters["dead"],
                backlog_age_s=oldest_s or 0.0,
            )
            alerts += new_redirect_alerts(ledger, consumer, ledger.log_time_us)
            in_per_s, out_per_s = in_and_out_per_s.get(consumer.id, (0.0, 0.0))
            found.append({
                "name": name,
                "url": consumer.settings.url,
                "paused": consumer.paused,
                "replay_of": consumer.replay_of,
                "backlog": consumer.backlog,
                "oldest_s": oldest_s,
                "in_per_s": in_per_s,
                "out_per_s": out_per_s,
                "filtered": consumer.filtered.count,
                "all_filtered": consumer.all_filtered(ledger.log_time_us),
                "letters": letters,
                "redirects": describe_redirects(ledger, consumer, ledger.log_time_us),
                "dead": reasons.get(consumer.id, []),
                "delivery": msgspec.to_builtins(progress),
            })  # fmt: skip
        return found, alerts

    def _describe_members(self) -> tuple[list[dict[str, Any]], list[Alert]]:
        """Return a description of each node, and the nodes' alerts.

        Without a leader, absent nodes get no alert of their own.
        """
        engine, membership = self.engine, self.engine.membership
        found: list[dict[str, Any]] = []
        alerts = []
        names = membership.member_names
        if membership.state is MembershipState.OUTSIDER:
            names = (engine.member.node,)  # a non-member's list of members is outdated
            alerts.append(node_not_a_member_alert(engine.member.node))
        elif engine.raft.leader is None:
            unavailable = self.queries.leader_unavailable_reason
            alerts.append(no_leader_alert(engine, unavailable.why, unavailable.do))
        foreign = engine.peers.foreign.names
        alerts += map(foreign_node_alert, foreign)
        alerts += separated_member_alerts({
            name: report.unreachable_members
            for name, (_, report) in self._peer_reports.items()
            if name in names and membership.is_connected(name)
        })  # fmt: skip
        for name in names:
            is_connected = membership.is_connected(name)
            received_s, report = self._peer_reports.get(name, (None, None))
            age_s = None if received_s is None else self.clock.seconds() - received_s
            if name == engine.member.node:
                age_s, report = 0.0, self.local_node_report()
            member = engine.ledger.members.get(name)
            address = member.address if member is not None else ""
            left_s = None if is_connected else engine.peers.disconnected_at_s.get(name)
            away_s = None if left_s is None else self.clock.seconds() - left_s
            if is_connected:
                alerts += () if report is None else report.named_alerts
            elif engine.raft.leader is not None and name not in foreign:
                alerts.append(unreachable_node_alert(name, address, away_s))
            found.append({
                "name": name,
                "address": address,
                "votes": member is not None and member.is_voter,
                "connected": is_connected,
                "away_s": away_s,
                "leads": name == engine.raft.leader,
                "age_s": age_s,
                "said": None if report is None else _without_traffic(report),
            })  # fmt: skip
        return found, alerts

    def local_node_report(self) -> NodeStatusReport:
        engine, space = self.engine, self.engine.backpressure.disk_space
        checks = self.readiness()
        alerts = *local_node_alerts(engine, checks), *config_alerts(self.own_file_warnings())
        if engine.raft.leader is None:
            alerts = ()
        return NodeStatusReport(
            name=engine.member.node,
            version=__version__,
            role=engine.role,
            ready=all(each.is_ok for each in checks),
            alerts=tuple(map(_for_every_release, alerts)),
            alert_names=tuple(each.name for each in alerts),
            applied_index=engine.raft.applied_index,
            connections=self.connections(),
            disk_bytes=space.total_bytes,
            disk_free_bytes=space.free_bytes,
            disk_floor_bytes=engine.backpressure.reserved_disk_bytes(space),
            erasing=has_pending_erasure(engine),
            unerased_entries=engine.eraser.skipped_corrupt_entry_count,
            superseded_entries=engine.installer.has_superseded_entries,
            storage=local_storage_report(engine),
            traffic=self.route_traffic(),
            upstream_addresses=self.upstream_addresses(),
            unreachable_members=unreachable_members(engine, self._started_s, self.clock.seconds()),
        )
