"""Read-only view of a node for operators: status, readiness checks and metrics."""

from __future__ import annotations

import math
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from crowd.admin.backlog_age import BacklogAgeCalculator
from crowd.admin.counters import (
    consumer_metrics,
    node_metrics,
    upstream_metrics,
    waiting_producer_metrics,
)
from crowd.admin.ops.consumers import describe_consumer
from crowd.model.units import format_count
from crowd.model.warning import ReadinessCheck, WarningKind
from crowd.node.alerts import has_recent_idempotency_evictions
from crowd.node.readiness import check_configuration
from crowd.raft.membership import MembershipState
from crowd.replica.status import build_status_document

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from crowd.delivery.dispatcher import Dispatcher
    from crowd.delivery.status import DeliveryProgress
    from crowd.model.errors import ConfigurationError
    from crowd.model.histogram import LatencyHistogram
    from crowd.model.warning import ConfigWarning
    from crowd.producers.ingress import Ingress
    from crowd.replica.engine import RaftEngine
    from crowd.waiting.registry import WaitingClientRegistry

EXPIRY_WARNING_PERIOD: Final = timedelta(days=14)
"""Warn this long before a certificate expires. Renewal is normally 30 days ahead, so by then it has
been missed.
"""


_NO_SESSION: Final = "waiting for the leader to register this node before it can accept writes"


class NodeStatusCallbacks(NamedTuple):
    """Callbacks that supply status from outside the Raft engine, such as certificate expiry."""

    delivery_progress: Callable[[], Iterable[DeliveryProgress]] = tuple
    config_warnings: Callable[[], Iterable[ConfigWarning]] = tuple
    own_routes: Callable[[], Iterable[str]] = tuple
    config_drift: Callable[[], str] = str
    reload_failure: Callable[[], type[ConfigurationError] | None] = lambda: None
    keeps_credential: Callable[[], bool] = bool
    file_warnings: Callable[[], list[str]] = list
    last_backup_s: Callable[[], float] = float
    traffic_metrics: Callable[[], Mapping[str, float]] = dict
    http_certificate_expiry: Callable[[], datetime] | None = None
    peer_certificate_expiry: Callable[[], datetime] | None = None
    client_ca_expiry: Callable[[], datetime | None] = lambda: None
    is_notifier_failing: Callable[[], bool] = bool


@dataclass(eq=False)
class NodeStatusReporter:
    """Source of the data for ``/api/status``, ``/readyz`` and ``/metrics``. Reactor thread only.

    The node is reported as unready after `quorum_timeout_s` without a leader.
    """

    engine: RaftEngine
    dispatcher: Dispatcher
    ingress: Ingress
    quorum_timeout_s: float
    waits: WaitingClientRegistry
    sources: NodeStatusCallbacks
    wall_clock: Callable[[], datetime] = lambda: datetime.now(UTC)

    def __post_init__(self) -> None:
        self._backlog_ages = BacklogAgeCalculator(self.engine)

    def status(self) -> dict[str, Any]:
        engine = self.engine
        delivering = {progress.consumer: progress for progress in self.sources.delivery_progress()}
        return {
            **build_status_document(engine),
            "ready": all(each.is_ok for each in self.readiness_checks()),
            "connections": self.ingress.connection_count,
            "workers": self.ingress.worker_statuses(),
            "upstream_addresses": msgspec.to_builtins(self.ingress.upstream_addresses()),
            "unclaimed": "; ".join(each.one_line_text for each in self.sources.config_warnings()),
            "file_warnings": self.sources.file_warnings(),
            "consumers": [
                describe_consumer(engine.ledger, consumer, delivering.get(consumer.id))
                for consumer in engine.ledger.consumers.values()
            ],
        }

    def readiness_checks(self) -> list[ReadinessCheck]:
        """Return the checks of ``/readyz``."""
        engine, sources = self.engine, self.sources
        warnings = list(sources.config_warnings())
        without_s = engine.seconds_without_leader
        member_state = engine.membership.state
        is_writable = not (engine.backpressure.is_disk_full or engine.journal.disk.is_stalled)
        leader, has_session = engine.raft.leader, engine.proposer.has_open_session
        if leader is not None:
            quorum = f"{leader} is the leader in term {engine.raft.term}"
        else:
            since = "since startup" if math.isinf(without_s) else f"for {without_s:.1f} s"
            quorum = f"no leader {since}"
        return [
            ReadinessCheck("quorum", without_s < self.quorum_timeout_s, quorum),
            ReadinessCheck(
                "member", member_state is MembershipState.VOTER, engine.membership.description
            ),
            ReadinessCheck("members", True, self._describe_members()),
            *self._check_split(),
            ReadinessCheck("session", has_session, "open" if has_session else _NO_SESSION),
            self._check_routes_committed(),
            *(
                ReadinessCheck("file", False, each.one_line_text)
                for each in warnings
                if each.kind.fails_readiness
            ),
            ReadinessCheck("journal", is_writable, self._describe_journal()),
            ReadinessCheck("damage", True, self._describe_corruption()),
            ReadinessCheck(
                "letters",
                not engine.letters.is_log_apply_blocked_by_disk,
                self._describe_dead_letter_store(),
            ),
            ReadinessCheck("idempotency", True, self._describe_idempotency_keys()),
            *self.ingress.readiness_checks(),
            ReadinessCheck(
                "draining", not self.ingress.draining, "yes" if self.ingress.draining else "no"
            ),
            *self._check_certificates(),
            *self._check_issuers(),
            *self._check_notifier(),
            self._check_accepting(warnings),
            self._check_consumers(warnings),
            check_configuration(
                sources.file_warnings(),
                sources.reload_failure(),
                sources.config_drift(),
                keeps_credential=sources.keeps_credential(),
            ),
            ReadinessCheck("format", True, self._describe_raft_log_format()),
        ]

    def _check_issuers(self) -> Iterator[ReadinessCheck]:
        if self.ingress.metric_samples().get("crowd_jwks_failing"):
            detail = "the last fetch of signing keys failed, so withdrawn keys may still work, and new ones get 503"
            yield ReadinessCheck("jwt", True, detail, WarningKind.ISSUER_DOWN)

    def _check_notifier(self) -> Iterator[ReadinessCheck]:
        if self.sources.is_notifier_failing():
            detail = "the last request to notify.url failed, so problems may go unnoticed"
            yield ReadinessCheck("notify", True, detail, WarningKind.NOTIFICATIONS_FAILING)

    def _check_split(self) -> Iterator[ReadinessCheck]:
        """Fail while this node rejects messages because of another cluster, or looks for one."""
        if self.engine.housekeeper.split_refusal is not None:
            names = ", ".join(self.engine.peers.foreign.names)
            detail = f"in another cluster: {names}" if names else "checking the other members"
            yield ReadinessCheck("split", False, detail)

    def _describe_raft_log_format(self) -> str:
        """Describe the current and newest log format versions, and changes awaiting an upgrade."""
        formats, current = self.engine.formats, self.engine.ledger.format
        blocked = formats.waiting and f"; waiting for a format upgrade: {formats.waiting}"
        return f"{current} of {formats.newest}{blocked}"

    def _check_routes_committed(self) -> ReadinessCheck:
        """Check that the log has this node's routes; until then, no request is accepted.

        One route is enough. A new route may have to wait until all nodes support its options, and
        the others are served in the meantime.
        """
        paths = list(self.sources.own_routes())
        missing = sum(self.engine.ledger.route_id(path) is None for path in paths)
        detail = f"{missing} of {len(paths)} not committed yet" if missing else "all committed"
        return ReadinessCheck("routes", not missing or missing < len(paths), detail)

    def _check_accepting(self, warnings: Iterable[ConfigWarning]) -> ReadinessCheck:
        """Report "yes" if this node accepts messages, or else why it rejects them with 503."""
        proposer = self.engine.proposer
        refusals = [proposer.refusal] if proposer.refusal is not None else []
        reasons = {each.reason for each in refusals or proposer.refusals.values()}
        reasons.update(each.why for each in warnings if each.kind is WarningKind.ROUTE_REFUSED)
        if not reasons:
            return ReadinessCheck("accepting", True, "yes")
        detail = "; ".join(sorted(reasons))
        where = "" if refusals else "not on every route: "
        detail = f"{where}{detail}; Retry-After is at least {proposer.retry_after_s} s"
        return ReadinessCheck("accepting", True, detail, WarningKind.REJECTING_MESSAGES)

    def _check_consumers(self, config_warnings: Iterable[ConfigWarning]) -> ReadinessCheck:
        """Report delivery problems. Only the leader knows each consumer's health."""
        is_leader = self.engine.raft.is_leader
        warnings = [each.one_line_text for each in config_warnings]
        warnings += [
            f"{progress.name}: {condition}"
            for progress in (self.dispatcher.progress_of_consumers() if is_leader else ())
            for condition in progress.troubles.values()
        ]
        if warnings:
            return ReadinessCheck(
                "consumers", True, "; ".join(warnings), WarningKind.CONSUMER_PROBLEMS
            )
        detail = "all healthy or paused" if is_leader else "only the leader tracks consumer health"
        return ReadinessCheck("consumers", True, detail)

    def _describe_members(self) -> str:
        members = self.engine.ledger.members
        voters = sorted(name for name, member in members.items() if member.is_voter)
        learners = sorted(members.keys() - set(voters))
        groups = [
            f"{format_count(len(names), role)} ({', '.join(names)})"
            for role, names in (("voter", voters), ("learner", learners))
            if names
        ]
        return ", ".join(groups) or "none yet"

    def _describe_journal(self) -> str:
        journal = self.engine.journal
        detail = f"entries {journal.first_index} to {journal.last_index}"
        why = "the disk is full" if journal.full else journal.disk.stall_description
        problem = f"; {why}: writes are stalled" if why else ""
        if not problem and self.engine.backpressure.is_disk_full:
            problem = "; free disk space is below the reserve, so new messages are rejected"
        return f"{detail}, durable to {journal.durable_index}{problem}"

    def _describe_corruption(self) -> str:
        """Describe known corruption on this node. It does not make the node unready."""
        count = self.engine.repairs.corrupt_entry_count
        entries = [f"corrupt log entries: {count:,}, being repaired from peers"] if count else []
        return "; ".join([*entries, *self.engine.store.corruption_reports]) or "none detected"

    def _check_certificates(self) -> Iterator[ReadinessCheck]:
        """Yield the readiness checks for certificate expiry. They warn, but never fail."""
        http, peer = self.sources.http_certificate_expiry, self.sources.peer_certificate_expiry
        if http is None:
            yield ReadinessCheck("certificate", True, "none (TLS is not enabled)")
        else:
            yield self._check_expiry("certificate", http(), "clients will reject it")
        if peer is not None:
            yield self._check_expiry("peer certificate", peer(), "new peer connections will fail")
        if expires := self.sources.client_ca_expiry():
            yield self._check_expiry("client CA", expires, "client certificates are rejected")

    def _check_expiry(self, name: str, expires: datetime, consequence: str) -> ReadinessCheck:
        """Report a certificate's expiry date. `consequence` is appended if it has passed."""
        left = expires - self.wall_clock()
        day = f"{expires:%Y-%m-%d}"
        if left <= timedelta():
            detail = f"on {day}: {consequence}"
            return ReadinessCheck(name, True, detail, WarningKind.CERTIFICATE_EXPIRED)
        warning = WarningKind.CERTIFICATE_EXPIRING if left < EXPIRY_WARNING_PERIOD else None
        detail = f"expires in {format_count(left.days, 'day')}, on {day}"
        return ReadinessCheck(name, True, detail, warning)

    def _describe_dead_letter_store(self) -> str:
        letters = self.engine.letters
        if letters.is_log_apply_blocked_by_disk:
            return f"{letters.disk_full_or_stall_reason}: cannot apply further log entries"
        if letters.not_stored_locally_count:
            return f"fetching {format_count(letters.not_stored_locally_count, 'missing payload')} from peers"
        return "all dead letters are stored" if letters.has_all_payloads else "verifying the store"

    def _describe_idempotency_keys(self) -> str:
        ledger = self.engine.ledger
        limits, key_counts = ledger.idempotency.limits, ledger.idempotency.counters
        if not limits.count_max:
            return "disabled: Idempotency-Key is ignored because limits.idempotency_keys is 0"
        detail = f"{ledger.idempotency.key_count:,} of {limits.count_max:,} keys stored"
        if has_recent_idempotency_evictions(ledger):
            window_h = limits.window_us / 3_600_000_000
            detail += f"; keys were evicted early within the last {window_h:g} h ({key_counts.evicted:,} in total)"
        return detail

    def collect_metrics(self) -> Mapping[str, float | LatencyHistogram]:
        """Return this node's metric values, keyed as ``name{label="value"}``."""
        ages_s = self._backlog_ages.backlog_age_s_by_consumer()
        ingress_samples = self.ingress.metric_samples()
        values: dict[str, float | LatencyHistogram] = {
            "crowd_node_ready": all(each.is_ok for each in self.readiness_checks()),
            **node_metrics(self.engine, ingress_samples),
            "crowd_notify_failing": self.sources.is_notifier_failing(),
            "crowd_last_backup_timestamp_seconds": self.sources.last_backup_s(),
            **waiting_producer_metrics(self.waits),
            **upstream_metrics(self.ingress.upstream_addresses()),
            **consumer_metrics(self.engine, self.dispatcher, ages_s),
        }
        # Workers count the access log lines that they drop themselves.
        for key, count in self.sources.traffic_metrics().items():
            values[key] = ingress_samples.get(key, 0) + count
        for each in self.sources.config_warnings():
            if each.kind in {WarningKind.DUPLICATE, WarningKind.ORPHANED}:
                labels = f'consumer="{each.consumer}",kind="{each.kind}"'
                values[f"crowd_consumer_misconfigured{{{labels}}}"] = 1
        if expiry := self.sources.http_certificate_expiry:
            values["crowd_http_certificate_end_seconds"] = expiry().timestamp()
        if expiry := self.sources.peer_certificate_expiry:
            values["crowd_peer_certificate_end_seconds"] = expiry().timestamp()
        if expires := self.sources.client_ca_expiry():
            values["crowd_http_client_ca_end_seconds"] = expires.timestamp()
        return values
