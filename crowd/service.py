"""Composition root: builds a node from its parts, and supplies them with the reactor.

Startup order is journal and engine, then delivery, then ingress. Shutdown is the reverse: stop
accepting requests, finish those in flight, propose outcomes, transfer leadership, and close the
peer connections and the journal.
``twistd`` may fork and change directory after `makeService`, so nothing is opened and no thread is
started before `startService`.
"""

from __future__ import annotations

import os
import random
import signal
import sys
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from twisted.application.service import Service
from twisted.internet import endpoints
from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger

from crowd.admin.server import AdminServer, RunningNodeServices
from crowd.admin.shared_token import read_shared_token
from crowd.admin.token import load_or_create_token
from crowd.config import options
from crowd.config.codec import decode_consumer
from crowd.config.loader import load_with_defaults_and_warnings
from crowd.config.shared_file import NO_SELECTION, NodeSelection
from crowd.config.value_types import (
    STANDARD_OUTPUT,
    admin_url,
    is_shareable_by_workers,
    parse_listener,
)
from crowd.delivery.credential_reload import reload_consumer_credentials
from crowd.delivery.dispatcher import Dispatcher
from crowd.delivery.http_sender import HTTPSender
from crowd.delivery.sender_factory import create_sender
from crowd.http.server.tls import ProducerTLS
from crowd.logs import install_log_filter
from crowd.model.errors import (
    ConfigurationError,
    CorruptDataError,
    DataDirectoryError,
    FatalError,
    SecretUnreadableError,
)
from crowd.node import gc_tuning, reactor_patch
from crowd.node.abandoned_data import require_no_abandoned_data
from crowd.node.config_record import ConfigRecord, read_written_keys
from crowd.node.config_sync import ConfigFileProposer
from crowd.node.config_warnings import ConfigMonitor
from crowd.node.delivery_starter import DeliveryStarter
from crowd.node.engine_adapters import LocalMessageLog
from crowd.node.file_warnings import secret_warning, startup_warnings
from crowd.node.first_requests import FirstRequestGate
from crowd.node.history import ThroughputHistory
from crowd.node.log_writer import ACCESS_LOG_BYTES_MAX, STDOUT_FD, FileOutput, LogWriter
from crowd.node.new_consumers import skipped_message_warnings
from crowd.node.node_log import NodeLog
from crowd.node.notifier import WebhookNotifier
from crowd.node.notify_url import with_resolved_url
from crowd.node.peer_certificates import PeerCertificates
from crowd.node.plugin_options import PluginOptions
from crowd.node.readiness import ReadinessReporter
from crowd.node.reload import ConfigReloader, EarlySighup
from crowd.node.reopen_signal import install_reopen_handler
from crowd.node.rollback_warnings import rollback_warnings
from crowd.node.short_secrets import short_secret_warnings
from crowd.node.stack_limit import limit_recursion_in_c
from crowd.node.stale_files import PidFile, remove_stale_socket
from crowd.node.startup_refusals import require_safe_start
from crowd.node.startup_signals import signals_ignored
from crowd.node.systemd import SystemdNotifier
from crowd.node.traffic_monitor import TrafficMonitor
from crowd.node.truncated_files import removed_marker_warnings, require_complete_since_last_load
from crowd.peers.dialer import client_endpoint
from crowd.peers.transport import PeerTransport
from crowd.producers.handshakes import challenge_responders_by_route
from crowd.producers.ingress import (
    InProcessIngress,
    RequestHandlerDependencies,
    build_signature_keyrings,
    utc_now,
    wall_us,
)
from crowd.raft import consensus
from crowd.replica.dependencies import DiskSpace, EngineDependencies, EngineLimits, NodeIdentity
from crowd.replica.disk_reserve import TRAFFIC_FILE_RESERVES, is_log_space_low
from crowd.replica.engine import RaftEngine
from crowd.sockets.bind_probe import probe_endpoint
from crowd.sockets.descriptors import open_file_soft_limit, raise_open_file_soft_limit
from crowd.sockets.dns import install_threaded_resolver
from crowd.sockets.error_text import describe_failure
from crowd.storage.cluster_name import adopt_cluster_name
from crowd.storage.copied_directory import record_location, require_newest_copy
from crowd.storage.data_directory import NodeStorage, open_storage
from crowd.storage.dead_letters import DeadLetterStore, SqliteDeadLetterBackend
from crowd.storage.journal import DiskFileSystem, IoThread
from crowd.waiting.burst_limit import burst_limit
from crowd.waiting.client import ConsumerResponseRelay
from crowd.waiting.policy import waiting_hooks
from crowd.waiting.registry import WaitingClientRegistry
from crowd.waiting.table import WaiterTable
from crowd.workers.process import spawn_worker
from crowd.workers.supervisor import WorkerSupervisor, build_route_table_update
from crowd.workers.worker_handle import MainProcessServices

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.config.configuration import Configuration
    from crowd.config.loader import CheckedConfiguration
    from crowd.credentials.secrets import SecretKeyring
    from crowd.peers.transport import PeerListener
    from crowd.peers.wire import Hello
    from crowd.producers.ingress import Ingress

LISTEN_BACKLOG: Final = 4096
"""Linux's default maximum (net.core.somaxconn). Beyond it, a client's connect stalls for a second."""


Options: Final = PluginOptions
"""The name under which twistd looks for the option parser."""


def _dashboard_url(endpoint: str) -> str:
    """Return the dashboard's URL, or the endpoint itself if it has none."""
    try:
        return admin_url(endpoint)
    except ValueError:  # a UNIX socket
        return endpoint


@signals_ignored(signal.SIGUSR1)
def makeService(options: PluginOptions) -> Service:  # noqa: N802  Twisted's name
    """Build the node from the options; exit the process if the configuration is invalid."""
    signal.signal(signal.SIGHUP, EarlySighup())
    from twisted.internet import reactor  # noqa: PLC0415  installed by now, and not before

    try:
        path = None if options["config"] is None else Path(options["config"]).absolute()
        checked = options.load_configuration()
        require_newest_copy(checked.configuration.node.directory)
        require_safe_start(checked.configuration, DiskFileSystem())
        if path is not None:
            require_no_abandoned_data(path, checked.configuration.node.directory)
            require_complete_since_last_load(checked, DiskFileSystem())
        peer_certificates, producer_tls = load_credentials(checked.configuration, reactor)
        node_log = NodeLog.for_file(options.log_file(), checked.configuration.node.directory)
        return Node(
            reactor,
            checked,
            peer_certificates,
            path,
            producer_tls,
            options.pid_file,
            selection=options.selection(),
            node_log=node_log,
        )
    except ConfigurationError as error:
        sys.stderr.write("".join(f"{problem}\n" for problem in error.problems))
        sys.exit(1)


def load_credentials(
    configuration: Configuration, clock: Any
) -> tuple[PeerCertificates | None, ProducerTLS | None]:
    """Load the certificates, and verify the secrets without which a node does not start.

    Raises ConfigurationError.
    """
    node, cluster = configuration.node, configuration.cluster
    peers = None if cluster is None else PeerCertificates(cluster, node.name, clock, utc_now)
    _validate_route_secrets(configuration, time.monotonic)
    if node.admin_token is not None:
        read_shared_token(node.admin_token)
    if configuration.notify is not None:
        with_resolved_url(decode_consumer(configuration.notify))
    return peers, None if node.tls is None else ProducerTLS(node.tls, utc_now)


def describe_fatal_error(error: FatalError, directory: str) -> str:
    """Return the message for a fatal error, with advice for corruption and permission errors."""
    if isinstance(error, CorruptDataError):
        return f"{error}; see `crowd repair {directory}`"
    if isinstance(error.__cause__, PermissionError):
        return f"{error}; if the node was once run as root, restore the files' owner: `chown -R {os.geteuid()} {directory}`"
    return str(error)


def describe_listen_failure(failure: Any, option: str, endpoint: str) -> str:
    detail = f"{option}: cannot listen on {endpoint}: {describe_failure(failure)}"
    if "tcp6:" in endpoint and "tcp:" in endpoint:
        detail += (
            " (a tcp6: endpoint also accepts IPv4, so remove the tcp: endpoint with the same port)"
        )
    return detail


def _validate_route_secrets(configuration: Configuration, monotonic_s: Callable[[], float]) -> None:
    """Read the routes' secrets; raise ConfigurationError listing the unusable ones."""
    problems, needs_environment = [], False
    signatures = build_signature_keyrings(configuration, monotonic_s).items()
    handshakes = challenge_responders_by_route(configuration.policies, monotonic_s).items()
    rings: dict[str, SecretKeyring[Any]] = {
        **{f"route[{path}].signature.secrets": ring for path, ring in signatures},
        **{f"route[{path}].handshake.secret": each.keyring for path, each in handshakes},
    }
    for option, ring in rings.items():
        try:
            ring.get_or_reload_keys()
        except SecretUnreadableError as error:
            problems.append(f"{option}: {error.reference}: cannot load the secret: {error.why}")
            needs_environment |= error.reference.startswith("env:")
    if problems:
        raise ConfigurationError(tuple(problems), needs_environment=needs_environment)


class Node(Service):
    """Twisted service for one crowd node: Raft engine, delivery, producer ports and admin port."""

    _log = Logger()

    def __init__(
        self,
        reactor: Any,
        checked: CheckedConfiguration,
        peer_certificates: PeerCertificates | None,
        path: Path | None = None,
        tls: ProducerTLS | None = None,
        pid_file: PidFile | None = None,
        *,
        selection: NodeSelection = NO_SELECTION,
        node_log: NodeLog | None = None,
    ) -> None:
        """Assemble the node; nothing runs before `startService`.

        `path` is the configuration file, which is reloaded on SIGHUP with the same `selection`.
        Its warnings are logged at startup. Raises ConfigurationError if a route is invalid, or the
        configuration is too large to send to workers.
        """
        self._reactor, configuration = reactor, checked.configuration
        self._configuration = configuration  # as at startup; `_config` has the reloaded one
        self._peer_certificates = peer_certificates
        self._pid_file = pid_file
        self._node_log = node_log or NodeLog()
        self._selection, self._warnings = selection, list(startup_warnings(checked))
        self._warnings += short_secret_warnings(checked.configuration)
        self._warnings += peer_certificates.warnings() if peer_certificates else []
        self._rng = random.Random()  # noqa: S311  not for secrets: jitter, timeouts, ids
        # By default callLater follows the wall clock, so a backward step would delay every
        # heartbeat.
        reactor.seconds = time.monotonic
        reactor.cpu_seconds = time.thread_time  # see `cpu_clock_of`
        install_threaded_resolver(reactor)
        self._writer = IoThread(reactor, "crowd-journal")
        self._background = IoThread(reactor, "crowd-background")
        self._letters = IoThread(reactor, "crowd-letters")
        self._filesystem = DiskFileSystem()
        self.engine = self._make_engine()
        self._waiters = WaiterTable()
        self.dispatcher = self._make_dispatcher()
        self._record = ConfigRecord(
            self._filesystem, self._background, configuration.node.directory
        )
        self._config = ConfigFileProposer(self.engine, configuration, self._record)
        self._config_monitor = ConfigMonitor(self.engine, self._config)
        self._waits = WaitingClientRegistry(reactor, self.engine, self._waiters)
        self._admin_port: Any = None
        self._notifier = self._make_notifier()
        self._history = ThroughputHistory(
            reactor, wall_us, self.engine.ledger, lambda: self.engine.proposer.has_open_session
        )
        self._tls = tls
        self._access_log = self._make_access_log()
        self._traffic = TrafficMonitor(
            reactor, self.engine.ledger.accepted_on_route, self._access_log
        )
        self._traffic.configure(configuration)
        self.ingress = self._make_ingress()
        self._reload = self._make_reloader(path, checked)

    def privilegedStartService(self) -> None:  # noqa: N802  Twisted's name
        """Open the PID file before ``twistd --uid`` drops privileges."""
        if self._pid_file is not None:
            self._pid_file.open()

    def startService(self) -> None:  # noqa: N802  Twisted's name
        """Open the journal, join the cluster, and open the ports."""
        super().startService()  # type: ignore[no-untyped-call]  # Twisted's
        self._reload.start()
        install_reopen_handler(partial(self._reactor.callFromThread, self._on_sigusr1))
        node = self._configuration.node
        install_log_filter(
            options.LOG_LEVEL.value_or_default(node), self._node_log.filter_by_disk_space
        )
        for warning in self._warnings:
            self._log.warn("configuration warning: {warning}", warning=warning)
        raise_open_file_soft_limit()
        limit_recursion_in_c()
        try:
            consensus.install_clock_and_rng(time.monotonic, self._rng)
            self.engine.startService()
            token = load_or_create_token(node.directory)
        except FatalError as error:
            self._exit_on_fatal_error(error)
        if self._pid_file is not None:
            self._pid_file.write()
        for text in (node.admin, *(parse_listener(text).endpoint for text in node.http)):
            remove_stale_socket(text)
        self.dispatcher.startService()  # type: ignore[no-untyped-call]  # Twisted's
        self.dispatcher.start_watchdog()
        self._config.start()
        last_keys = read_written_keys(DiskFileSystem(), node.directory)
        for warning in removed_marker_warnings(last_keys, self._configuration):
            self._log.warn("configuration warning: {warning}", warning=warning)
        self._record.set_written_keys(self._reload.loaded.outline.keys)
        self._record.set_config_path(str(self._reload.path or ""))
        self._config_monitor.start()
        starter = DeliveryStarter(
            self._reactor,
            self.dispatcher,
            self._config.is_file_applied,
            self._config.holds_delivery,
        )
        self.engine.applied_hooks.append(starter.on_entries_applied)
        self.engine.leading_hooks.append(starter.on_leadership_changed)
        self._start_admin(token)
        probes = [probe_endpoint(parse_listener(text).endpoint) for text in node.http]
        for opening in (*probes, self.ingress.listening):
            opening.addErrback(self._on_listen_failed, "node.listen", ", ".join(node.http))
        self.ingress.listening.addCallback(self._readiness_reporter.on_ports_open)
        gate = FirstRequestGate(self._reactor, self.engine, self._configuration)
        gate.start()
        self.ingress.delay_accepting(gate.opened)
        self.ingress.startService()
        record_location(node.directory)  # a start that failed on its ports marks nothing
        if self._notifier is not None:
            overview = self._admin.overview
            self._notifier.start(overview.poll_alerts, overview.local_route_alerts)
        self._traffic.start()
        self._reopen_access_log()
        self._history.start()
        sys.setswitchinterval(reactor_patch.SWITCH_INTERVAL_S)
        gc_tuning.tune_gc_after_startup(self._reactor)
        reactor_patch.try_optimize_epoll_dispatch(self._reactor)
        reactor_patch.allow_repeated_stop(self._reactor)

    def stopService(self) -> Deferred[None]:  # noqa: N802  Twisted's name
        """Shut down gracefully, starting with the ingress."""
        super().stopService()  # type: ignore[no-untyped-call]  # Twisted's
        return Deferred.fromCoroutine(self._stop())

    async def _stop(self) -> None:
        self._log.info("shutting down: no longer accepting requests")
        self._readiness_reporter.stop()
        self._reload.stop()
        if self._notifier is not None:
            self._notifier.stop()
        self._history.stop()
        self._admin.stop_background_work()
        self._waits.start_graceful_shutdown()
        await self.ingress.stopService()
        self._traffic.stop()
        await self.dispatcher.stopService()
        try:
            await self.engine.stopService()
        except FatalError as error:
            self._exit_on_fatal_error(error)
        if self._admin_port is not None:
            await self._admin_port.stopListening()
        if self._access_log is not None:
            self._access_log.flush()
        self._record.close()
        for thread in (self._writer, self._background, self._letters):
            thread.close()
        if self._pid_file is not None:
            self._pid_file.remove()
        self._log.info("stopped")
        self._node_log.on_node_stopped()

    def _start_admin(self, token: str) -> None:
        """Open the admin port, and start reporting readiness to the log and to systemd."""
        tls, peer = self._tls, self._peer_certificates
        components = RunningNodeServices(
            self.engine, self.dispatcher, self.ingress, self._waits, self._history, self._config,
            self._config_monitor, self._traffic,
            reload_failure=lambda: self._reload.failure,
            keeps_credential=lambda: self._reload.keeps_credential,
            file_warnings=lambda: self._reload.file_warnings(self.engine.ledger.members),
            log_metrics=self._node_log.metric_samples,
            http_certificate_expiry=None if tls is None else lambda: tls.expires,
            client_ca_expiry=lambda: None if tls is None else tls.client_ca_expiry(),
            is_notifier_failing=lambda: self._notifier is not None and self._notifier.is_failing,
            peer_certificate_expiry=None if peer is None else lambda: peer.security.expires,
        )  # fmt: skip
        self._admin = AdminServer(self._reactor, components, token, self._rng, self._run_in_thread)
        self._load_shared_token()
        systemd = SystemdNotifier(os.environ, os.getpid())
        checks = self._admin.status.readiness_checks
        self._readiness_reporter = ReadinessReporter(
            self._reactor, systemd, checks, self._config_monitor.warnings, self._log_ready
        )
        self._readiness_reporter.start()
        endpoint = self._configuration.node.admin
        opening = self._server_endpoint(endpoint).listen(self._admin.site)
        opening.addCallbacks(
            self._on_admin_listening, self._on_listen_failed, errbackArgs=("node.admin", endpoint)
        )

    def _log_ready(self) -> None:
        node = self._configuration.node
        self._log.info(
            "ready: accepting requests on {http}; dashboard at {dashboard}",
            http=", ".join(node.http), dashboard=_dashboard_url(node.admin),
        )  # fmt: skip

    def _on_admin_listening(self, port: Any) -> None:
        self._admin_port = port

    def _run_in_thread(self, call: Callable[..., Any], *arguments: object) -> Deferred[Any]:
        """Run a slow Python function in the thread pool, so that the reactor keeps serving."""
        return deferToThreadPool(self._reactor, self._reactor.getThreadPool(), call, *arguments)

    async def _apply_configuration(self, configuration: Configuration) -> None:
        """Apply a reloaded configuration: switch the ingress, then propose the definitions.

        A new route responds 503 until it is in the log. Raises ConfigurationError, without changing
        anything, if the configuration cannot be used.
        """
        await self._run_in_thread(_validate_route_secrets, configuration, self._reactor.seconds)
        activate = await self._run_in_thread(self.ingress.prepare_reload, configuration)
        self._config.require_no_objection(configuration)
        self._config.require_log_format_supports_config(configuration)
        self._waits.configure(configuration)  # first, because workers get each route's API from it
        activate()
        self._traffic.configure(configuration)
        self._config.replace_configuration(configuration)

    async def _rebuild_routes(self, configuration: Configuration) -> None:
        activate = await self._run_in_thread(self.ingress.prepare_reload, configuration)
        activate()

    def _reload_files(self) -> bool:
        self._reopen_access_log()
        is_loaded = self._reload_credentials()
        if self._notifier is not None:
            is_loaded &= self._notifier.reload_credentials()
        return is_loaded

    def _on_sigusr1(self) -> None:
        self._log.info("received SIGUSR1: reopening the access log, if there is one")
        self._reopen_access_log()

    def _reopen_access_log(self) -> None:
        if self._access_log is not None:
            self._access_log.reopen()

    def _reload_credentials(self) -> bool:
        """Reload the certificates and the admin tokens. Log any invalid file, and then return False."""
        is_loaded = self.ingress.reload_tls()
        if self._peer_certificates is not None:
            is_loaded &= self._peer_certificates.reload()
        is_loaded &= self._load_shared_token(is_reload=True)
        try:
            token = load_or_create_token(self._configuration.node.directory)
        except DataDirectoryError as error:
            self._log.error(
                "failed to reload the admin token, keeping the current one: {error}", error=error
            )
            return False
        if self._admin.auth.rotate_token(token):
            self._log.info("admin token rotated")
        return is_loaded

    def _load_shared_token(self, *, is_reload: bool = False) -> bool:
        """Read ``node.admin_token``. On failure, log it, keep the current token and return False."""
        if (reference := self._configuration.node.admin_token) is None:
            return True
        try:
            token = read_shared_token(reference)
        except ConfigurationError as error:
            self._log.error("{error}; keeping the current token", error=error)
            return False
        if self._admin.auth.rotate_shared_token(token) and is_reload:
            self._log.info("shared admin token rotated")
        return True

    def _on_listen_failed(self, failure: Any, option: str, endpoint: str) -> None:
        self._exit_on_fatal_error(FatalError(describe_listen_failure(failure, option, endpoint)))

    def _exit_on_fatal_error(self, error: FatalError) -> None:
        """Log a fatal error and exit at once, without a graceful shutdown: the state may be bad."""
        detail = describe_fatal_error(error, self._configuration.node.directory)
        self._node_log.write_fatal_error(detail, self._log)
        os._exit(1)

    def _make_engine(self) -> RaftEngine:
        configuration, node = self._configuration, self._configuration.node
        cluster = configuration.cluster
        peers = cluster.peers if cluster is not None else {}
        limits = configuration.limits

        def open_data_directory() -> NodeStorage:
            name = configuration.cluster_name
            adopt_cluster_name(self._filesystem, node.directory, cluster=name, node=node.name)
            return open_storage(
                node.directory,
                cluster=name,
                node=node.name,
                filesystem=self._filesystem,
                writer=self._writer,
                background=self._background,
                open_dead_letter_store=lambda: DeadLetterStore(
                    SqliteDeadLetterBackend(node.directory), self._letters
                ),
            )

        dependencies = EngineDependencies(
            open_storage=open_data_directory,
            make_transport=self._peer_transport_factory() if cluster is not None else None,
            space=self._disk_space,
            on_fatal=self._exit_on_fatal_error,
        )
        return RaftEngine(
            self._reactor,
            wall_us,
            self._rng,
            NodeIdentity(node.name, configuration.cluster_name, peers, node.may_bootstrap),
            dependencies,
            EngineLimits(
                limits.acknowledge_within_s,
                limits.backlog_bytes,
                limits.retention_us,
                backlog_messages=limits.backlog_messages,
                retention_bytes=options.RETAIN.value_or_default(node) or 0,
            ),
        )

    def _make_reloader(self, path: Path | None, checked: CheckedConfiguration) -> ConfigReloader:
        return ConfigReloader(
            self._reactor, path, checked, self._apply_configuration,
            self._reload_files, self._run_in_thread,
            self._config.is_file_applied, self._config_monitor.warnings,
            prevents_downgrade=self._config.prevents_downgrade, is_refused=self._config.is_file_refused,
            load=lambda file: load_with_defaults_and_warnings(file, self._selection, secret_warning),
            recorded_files=lambda: self._record.files, record_keys=self._record.set_written_keys,
            record_problems=self._record.set_reload_problems, is_record_saved=lambda: not self._record.is_saving,
            rebuild_routes=self._rebuild_routes, member_refusals=self._config_monitor.refusals_of_members_with,
            skipped_messages=lambda file: skipped_message_warnings(file, self.engine.ledger),
            rollbacks=lambda file: rollback_warnings(file, self.engine.ledger, self._record.files),
            allow_bootstrap=self.engine.peers.allow_bootstrap,
            reload_consumer_files=lambda: reload_consumer_credentials(self.dispatcher),
        )  # fmt: skip

    def _peer_transport_factory(
        self,
    ) -> Callable[[PeerListener, Callable[[], Hello]], PeerTransport]:
        node, reactor = self._configuration.node, self._reactor
        assert self._peer_certificates is not None
        security = self._peer_certificates.security
        assert node.peer is not None
        accept = self._server_endpoint(node.peer)
        return lambda listener, hello: PeerTransport(
            reactor,
            node_name=node.name,
            build_hello=hello,
            dial=partial(client_endpoint, reactor),
            accept=accept,
            security=security,
            listener=listener,
            rng=self._rng.random,
        )

    def _make_dispatcher(self) -> Dispatcher:
        engine, reactor = self.engine, self._reactor

        def sender(settings: Any) -> Any:
            return create_sender(
                reactor, settings, engine.lease.is_valid, dispatcher.record_reactor_time_s
            )

        dispatcher = Dispatcher(
            reactor,
            self._rng,
            engine.ledger,
            engine,
            sender,
            waiting_hooks(self._waiters, lambda each: burst_limit(each, open_file_soft_limit())),
            lambda: engine.are_producers_awaiting_commit,
            self._exit_on_fatal_error,
        )
        engine.applied_hooks.append(dispatcher.on_entries_applied)
        engine.leaving_hooks.append(dispatcher.propose_pending_progress)
        engine.letter_hooks.append(dispatcher.on_dead_letters_fetched)
        dispatcher.memory.limit_bytes = options.DELIVERY_MEMORY.value_or_default(
            self._configuration.limits
        )
        return dispatcher

    def _make_notifier(self) -> WebhookNotifier | None:
        notify, reactor = self._configuration.notify, self._reactor
        if notify is None:
            return None

        def create_sender() -> HTTPSender:
            settings = with_resolved_url(decode_consumer(notify))
            return HTTPSender(reactor, settings, lambda: True, lambda _: None)

        return WebhookNotifier(reactor, wall_us, self.engine, self.dispatcher, create_sender)

    def _make_access_log(self) -> LogWriter | None:
        node = self._configuration.node
        if node.access_log is None:
            return None
        output = FileOutput(
            STDOUT_FD if node.access_log == STANDARD_OUTPUT else node.access_log,
            lambda fd: is_log_space_low(fd, node.directory, TRAFFIC_FILE_RESERVES),
        )
        return LogWriter(output, f"the access log to {node.access_log}", ACCESS_LOG_BYTES_MAX)

    def _make_ingress(self) -> Ingress:
        """Return an in-process ingress, or a worker supervisor if workers are configured."""
        configuration, engine = self._configuration, self.engine
        endpoints = [
            self._server_endpoint(parse_listener(text).endpoint) for text in configuration.node.http
        ]
        # Identifies this node in the Crowd-Through header of proxied reads. It may change on
        # restart.
        name = b"%016x" % self._rng.getrandbits(64)
        self._waits.configure(configuration)
        log = LocalMessageLog(engine, self._record, self._config.revoked_access.closed_paths)
        if not configuration.node.workers:
            backend = RequestHandlerDependencies(
                log, log, partial(ConsumerResponseRelay, self._waits)
            )
            return InProcessIngress(
                self._reactor,
                configuration,
                backend,
                endpoints,
                name,
                self._tls,
                traffic=self._traffic,
            )
        supervisor = WorkerSupervisor(
            self._reactor,
            configuration,
            endpoints,
            spawn=partial(spawn_worker, self._reactor, configuration.node.name),
            services=MainProcessServices(
                engine.proposer.accept_requests, log, self._waits, self._traffic
            ),
            build_state=partial(build_route_table_update, engine, log, self._waits),
            node_id=name,
            tls=self._tls,
        )
        # A new consumer may deliver at once, and a worker must know it to refuse a loop.
        engine.applier.define_hooks.append(lambda _: supervisor.push_state_to_workers())
        return supervisor

    def _server_endpoint(self, description: str) -> Any:
        make: Any = endpoints.serverFromString  # untyped in Twisted
        if is_shareable_by_workers(description) and ":backlog=" not in description:
            description = f"{description}:backlog={LISTEN_BACKLOG}"
        return make(self._reactor, description)

    def _disk_space(self) -> DiskSpace:
        return DiskSpace.of_directory(self._configuration.node.directory)
