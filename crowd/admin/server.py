"""Assembles the admin port from a node's components: operations, HTTP handlers and site."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from crowd.admin.api.backup import BackupApi
from crowd.admin.api.cluster import ClusterApi, NodeApi
from crowd.admin.api.consumers import ConsumerApi
from crowd.admin.api.dead_letters import DeadLetterApi
from crowd.admin.api.erase import EraseApi
from crowd.admin.api.find import MessageSearchApi
from crowd.admin.api.members import MemberApi
from crowd.admin.api.replays import ReplayApi
from crowd.admin.api.retry import RetryApi
from crowd.admin.api.why import MessageExplanationApi
from crowd.admin.audit_log import AuditLog
from crowd.admin.auth import AdminAuth
from crowd.admin.dashboard import DashboardApi
from crowd.admin.last_backup import LastBackupTimeFile
from crowd.admin.leader_queries import StatusQueryClient, StatusQueryResponder
from crowd.admin.node_status import NodeStatusCallbacks, NodeStatusReporter
from crowd.admin.ops.consumers import ConsumerAdmin
from crowd.admin.ops.dead_letter_jobs import DeadLetterJobRunner
from crowd.admin.ops.dead_letters import DeadLetterAdmin
from crowd.admin.ops.members import MemberAdmin
from crowd.admin.ops.proposals import OperatorCommandProposer
from crowd.admin.ops.replays import ReplayAdmin
from crowd.admin.ops.retry import RetryAdmin
from crowd.admin.ops.search_manager import SearchManager
from crowd.admin.ops.why import MessageDeliveryExplainer
from crowd.admin.overview import ClusterOverview
from crowd.admin.site import create_admin_site
from crowd.admin.traffic import RejectedRequestsApi
from crowd.config.value_types import split_address
from crowd.node.renamed_fields import misfits_of_command
from crowd.sockets.child_process import spawn_helper_process

if TYPE_CHECKING:
    import random
    from collections.abc import Callable
    from datetime import datetime

    from twisted.internet.defer import Deferred

    from crowd.delivery.dispatcher import Dispatcher
    from crowd.model.errors import ConfigurationError
    from crowd.node.config_sync import ConfigFileProposer
    from crowd.node.config_warnings import ConfigMonitor
    from crowd.node.history import ThroughputHistory
    from crowd.node.traffic_monitor import TrafficMonitor
    from crowd.producers.ingress import Ingress
    from crowd.replica.engine import RaftEngine
    from crowd.waiting.registry import WaitingClientRegistry


class RunningNodeServices(NamedTuple):
    """The parts of a running node that the admin port reports on and controls."""

    engine: RaftEngine
    dispatcher: Dispatcher
    ingress: Ingress
    waits: WaitingClientRegistry
    history: ThroughputHistory
    config: ConfigFileProposer
    config_monitor: ConfigMonitor
    traffic: TrafficMonitor
    reload_failure: Callable[[], type[ConfigurationError] | None]
    keeps_credential: Callable[[], bool]
    file_warnings: Callable[[], list[str]]
    log_metrics: Callable[[], dict[str, float]]
    http_certificate_expiry: Callable[[], datetime] | None
    peer_certificate_expiry: Callable[[], datetime] | None
    client_ca_expiry: Callable[[], datetime | None]
    is_notifier_failing: Callable[[], bool]


class AdminServer:
    """A node's admin HTTP server. The caller binds `site` to a port; `auth` has the token."""

    def __init__(
        self,
        reactor: Any,
        node: RunningNodeServices,
        token: str,
        rng: random.Random,
        run_in_thread: Callable[..., Deferred[Any]],
    ) -> None:
        engine, config, configuration = node.engine, node.config, node.config.configuration
        name, cluster = configuration.node.name, configuration.cluster
        queries = StatusQueryClient(reactor, engine, node.dispatcher.progress_of_consumers)
        progress, refresh = queries.delivery_progress, queries.refresh_delivery_progress
        last_backup = LastBackupTimeFile(configuration.node.directory)
        sources = NodeStatusCallbacks(
            delivery_progress=progress,
            config_warnings=node.config_monitor.warnings,
            own_routes=config.route_paths_in_file,
            config_drift=node.config_monitor.describe_drift,
            reload_failure=node.reload_failure,
            keeps_credential=node.keeps_credential,
            file_warnings=node.file_warnings,
            last_backup_s=last_backup.timestamp_s,
            traffic_metrics=lambda: node.traffic.metric_samples() | node.log_metrics(),
            http_certificate_expiry=node.http_certificate_expiry,
            peer_certificate_expiry=node.peer_certificate_expiry,
            client_ca_expiry=node.client_ca_expiry,
            is_notifier_failing=node.is_notifier_failing,
        )
        timeout_s = configuration.limits.acknowledge_within_s
        self.status = NodeStatusReporter(
            engine, node.dispatcher, node.ingress, timeout_s, node.waits, sources
        )
        self.overview = overview = ClusterOverview(
            reactor,
            engine,
            queries,
            node.history,
            self.status.readiness_checks,
            node.config_monitor.warnings_including_drift,
            lambda: node.ingress.connection_count,
            node.traffic.route_traffic,
            node.ingress.upstream_addresses,
            node.config_monitor.warnings_for_other_members,
        )
        explainer = MessageDeliveryExplainer(reactor, engine, node.dispatcher, queries)
        explain = explainer.explain_delivery_locally
        rejected = node.traffic.recent_rejections
        StatusQueryResponder(
            reactor, engine, progress, explain, overview.local_node_report, rejected
        )

        commands = OperatorCommandProposer(engine, reactor.seconds, rng)
        self._jobs = DeadLetterJobRunner(reactor, commands)
        dead_letters = DeadLetterAdmin(reactor, engine, self._jobs)
        spawn = partial(spawn_helper_process, reactor, "crowd.admin.ops.search_process")
        self._searches = SearchManager(reactor, engine, dead_letters, spawn)
        save_backup_time = partial(run_in_thread, last_backup.save_timestamp)

        self.auth = auth = AdminAuth(token)
        mask = node.traffic.mask
        apis = (
            DashboardApi(),
            NodeApi(self.status, auth, refresh, run_in_thread),
            ClusterApi(overview, auth),
            RejectedRequestsApi(engine, queries, rejected, node.traffic.route_traffic, auth),
            MemberApi(MemberAdmin(engine), auth),
            ConsumerApi(
                ConsumerAdmin(
                    commands,
                    name,
                    progress,
                    config.route_paths_in_file,
                    lambda: config.route_shapes,
                    lambda old, new: misfits_of_command(config.configuration, old, new),
                    lambda: config.configuration,
                    node.config_monitor.safe_to_drop,
                ),
                auth,
                refresh,
            ),
            RetryApi(engine.ledger, RetryAdmin(reactor, engine, node.dispatcher, queries), auth),
            DeadLetterApi(dead_letters, self._jobs, auth, mask),
            ReplayApi(ReplayAdmin(engine, commands, progress, rng, self._searches), auth, refresh),
            MessageSearchApi(self._searches, auth, mask),
            MessageExplanationApi(explainer, auth, mask, self._searches),
            EraseApi(engine, commands, auth),
            BackupApi(reactor, engine, auth, save_backup_time),
        )
        peer_host = "localhost" if cluster is None else split_address(cluster.peers[name])[0]
        self.site = create_admin_site(apis, AuditLog(), peer_host)

    def stop_background_work(self) -> None:
        """End the running dead-letter jobs and searches. The site keeps serving requests."""
        self._jobs.close()
        self._searches.close()
