"""Worker supervisor: starts, monitors, restarts and drains a node's worker processes.

A worker that exits is restarted at once, or with exponential backoff if it was short-lived. An
unresponsive worker is killed. The supervisor implements `crowd.producers.ingress.Ingress` and
aggregates the workers' metrics.

The main process listens on the endpoints but never accepts: it passes the listening sockets to
every worker. The sockets therefore live as long as the node, and when a worker crashes, the others
accept the queued connections.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.application.service import Service
from twisted.internet.defer import Deferred, gatherResults, succeed
from twisted.internet.protocol import Factory
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from crowd.http.server.listener import stop_queueing_new_connections
from crowd.model.backoff import exponential_delay_s
from crowd.model.instance_status import merge_statuses
from crowd.model.warning import ReadinessCheck
from crowd.producers.ingress import (
    DRAIN_S,
    RequestHandlerDependencies,
    RouterBuilder,
)
from crowd.producers.proxy.upstream import UpstreamRegistry
from crowd.workers.wire import (
    DrainWorker,
    RenewTLSFiles,
    RouteTableUpdate,
    build_configure_frame,
    error_to_wire,
)
from crowd.workers.worker_handle import WorkerHandle, keep_only_counters, sum_metric_samples

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from twisted.internet.tcp import Port

    from crowd.config.configuration import Configuration
    from crowd.http.server.tls import ProducerTLS
    from crowd.model.clock import Clock, Timer
    from crowd.model.instance_status import InstanceStatus
    from crowd.producers.ingress import ActivateRoutesCallback
    from crowd.producers.message_log import MessageLog
    from crowd.replica.engine import RaftEngine
    from crowd.waiting.registry import WaitingClientRegistry
    from crowd.workers.process import WorkerProcess
    from crowd.workers.wire import ConfigureWorker
    from crowd.workers.worker_handle import MainProcessServices

STATE_PUSH_S: Final = 0.1
"""Interval for pushing changes of routes and backpressure to workers. Workers add up to this delay
before a new route takes effect, or before they stop rejecting requests.
"""

LIVENESS_CHECK_S: Final = 1.0
SILENT_TICKS_MAX: Final = 15
"""Health checks without any frame after which a worker is considered stuck; it normally sends
metrics every second. Counting checks instead of seconds lets a process that was suspended read its
sockets first.
"""

STARTING_TICKS_MAX: Final = 60
"""Like `SILENT_TICKS_MAX`, during startup: a worker imports a hundred modules under load."""

HEALTHY_UPTIME_S: Final = 10.0
"""A worker that ran at least this long counts as healthy, and is restarted without delay."""

DELAY_FIRST_S: Final = 0.1
DELAY_MAX_S: Final = 5.0
"""Maximum restart delay. A start costs half a second of CPU, which is acceptable at this rate."""

EXIT_GRACE_S: Final = 2.0
"""Time beyond `DRAIN_S` for a draining worker to exit before it is killed."""

_ACCEPTING: Final = "crowd_http_accepting"

_NO_DEPENDENCIES: Final[Any] = RequestHandlerDependencies(None, None, lambda *_: None)  # type: ignore[arg-type]
"""A placeholder: the main process only validates routes, and the workers serve them."""


class _WorkerRestartState(msgspec.Struct):
    """One of the node's workers across restarts: its current process and its backoff state."""

    number: int
    worker: WorkerHandle
    process: WorkerProcess | None = None
    started_s: float = 0.0
    failures: int = 0
    restart_timer: Timer | None = None


class _NeverAcceptingFactory(Factory):
    """Placeholder factory for Twisted's listening ports; this process never accepts connections."""

    noisy = False


class WorkerSupervisor(Service):
    """Supervises a node's workers. Used in the reactor thread only."""

    _log = Logger()

    def __init__(
        self,
        clock: Clock,
        configuration: Configuration,
        endpoints: Sequence[Any],
        *,
        spawn: Callable[[WorkerHandle, int, Sequence[int], Callable[[str], None]], WorkerProcess],
        services: MainProcessServices,
        build_state: Callable[[Configuration], RouteTableUpdate],
        node_id: bytes,
        tls: ProducerTLS | None = None,
    ) -> None:
        """Create the supervisor; raise ConfigurationError if a route is invalid.

        `spawn` is `spawn_worker` for this node. `node_id` is for loop detection in proxied
        requests. `tls` has the TLS files that are sent to the workers.
        """
        self._node_id = node_id
        self._tls = tls
        self._upstreams = UpstreamRegistry(clock, 1, node_id)
        self._routes = RouterBuilder(_NO_DEPENDENCIES, self._upstreams)
        self._configure_frame = self._build_configure_frame(configuration)
        self.listening: Deferred[Any] = Deferred()
        self.draining = False
        self.restarts = 0
        self._clock = clock
        self._configuration = configuration
        self._endpoints = endpoints
        self._spawn = spawn
        self._services = services
        self._build_state = build_state
        self._slots = [
            _WorkerRestartState(number + 1, WorkerHandle(clock, services))
            for number in range(configuration.node.workers)
        ]
        self._exited_counters: dict[str, float] = {}
        self._ports: list[Any] = []
        self._may_accept: Deferred[None] = succeed(None)
        self._all_exited: Deferred[None] = Deferred()
        self._push_timer = LoopingCall(self.push_state_to_workers)
        self._liveness_timer = LoopingCall(self._kill_unresponsive_workers)
        for loop in (self._push_timer, self._liveness_timer):
            loop.clock = clock  # type: ignore[assignment]  # of the interface's type

    # --- crowd.producers.ingress.Ingress ---

    @property
    def connection_count(self) -> int:
        return int(self.metric_samples().get("crowd_http_connections", 0))

    def metric_samples(self) -> dict[str, float]:
        """Return the metrics summed over all workers, plus per-worker gauges."""
        workers = [slot.worker for slot in self._slots]
        sums = sum_metric_samples([self._exited_counters, *(worker.samples for worker in workers)])
        sums["crowd_workers"] = sum(worker.ready for worker in workers)
        # They share the ports: connections are accepted while any of them accepts.
        sums[_ACCEPTING] = any(worker.samples.get(_ACCEPTING) for worker in workers)
        sums["crowd_worker_restarts_total"] = self.restarts
        for slot in self._slots:
            label = f'{{worker="{slot.number}"}}'
            sums["crowd_worker_in_flight" + label] = slot.worker.in_flight
            sums["crowd_worker_in_flight_bytes" + label] = slot.worker.in_flight_bytes
        return sums

    def readiness_checks(self) -> list[ReadinessCheck]:
        """Return the ``/readyz`` check, which passes if at least one worker is ready."""
        # With only pass-through routes, there is no route in the log for a worker to wait for.
        stores = bool(self._configuration.routes)
        workers = [slot.worker for slot in self._slots]
        ready = sum(worker.accepts_messages if stores else worker.ready for worker in workers)
        description = f"{ready} of {len(self._slots)}"
        return [ReadinessCheck("workers", ready > 0 or self.draining, description)]

    def upstream_addresses(self) -> tuple[InstanceStatus, ...]:
        workers = (slot.worker for slot in self._slots if slot.worker.ready)
        return merge_statuses(status for each in workers for status in each.upstream_addresses)

    def worker_statuses(self) -> list[dict[str, Any]]:
        """Return each worker's status for ``/api/status``."""
        return [
            {
                "worker": slot.number,
                "pid": None if slot.process is None else slot.process.pid,
                "ready": slot.worker.ready,
                "connections": int(slot.worker.samples.get("crowd_http_connections", 0)),
                "in_flight": slot.worker.in_flight,
                # Workers do not deliver. Clients of the status API may still read these fields.
                "consumers": 0,
                "attempts": 0,
            }
            for slot in self._slots
        ]

    def prepare_reload(self, configuration: Configuration) -> ActivateRoutesCallback:
        """Validate a configuration, and return a function that applies it to all workers.

        May be called in any thread. Raises ConfigurationError.
        """
        frame = self._build_configure_frame(configuration)

        def apply() -> None:
            self._configure_frame = frame
            self._configuration = configuration
            for slot in self._slots:
                slot.worker.send_frame(frame)
            self.push_state_to_workers()

        return apply

    def reload_tls(self) -> bool:
        """Reload the producer TLS files, and send them to all workers if they changed."""
        tls = self._tls
        if tls is None:
            return True
        before = tls.contents
        is_loaded = tls.reload()
        if tls.contents == before:
            return is_loaded
        files = tuple(sorted(tls.contents.items()))
        self._configure_frame = msgspec.structs.replace(self._configure_frame, files=files)
        for slot in self._slots:
            slot.worker.send_frame(RenewTLSFiles(files))
        return is_loaded

    def _build_configure_frame(self, configuration: Configuration) -> ConfigureWorker:
        """Build the configuration frame; raise ConfigurationError if workers could not use it."""
        self._routes.build_router(configuration)
        self._upstreams.close_unused_upstreams(())
        files = {} if self._tls is None else self._tls.contents
        return build_configure_frame(
            configuration, configuration.node.workers, self._node_id, files
        )

    def delay_accepting(self, until: Deferred[None]) -> None:
        self._may_accept = until

    def startService(self) -> None:  # noqa: N802  Twisted's name
        super().startService()  # type: ignore[no-untyped-call]  # Twisted's
        opening = [endpoint.listen(_NeverAcceptingFactory()) for endpoint in self._endpoints]
        for each in opening:
            each.addCallback(self._hold_port_without_accepting)
        all_listening = gatherResults(opening, consumeErrors=True)
        all_listening.addCallbacks(
            self._on_all_ports_listening, lambda first: first.value.subFailure
        )
        all_listening.chainDeferred(self.listening)

    def stopService(self) -> Deferred[None]:  # noqa: N802  Twisted's name
        """Drain the workers and wait for them to exit."""
        super().stopService()  # type: ignore[no-untyped-call]  # Twisted's
        return Deferred.fromCoroutine(self._stop())

    async def _stop(self) -> None:
        self.draining = True
        for slot in self._slots:
            if slot.restart_timer is not None:
                slot.restart_timer.cancel()
                slot.restart_timer = None
            slot.worker.send_frame(DrainWorker())
        # The workers close their copies of the sockets after accepting the queued connections.
        ports, self._ports = self._ports, []
        for port in ports:
            stop_queueing_new_connections(port)
            await port.stopListening()
        kill_timer = self._clock.callLater(DRAIN_S + EXIT_GRACE_S, self._kill_remaining_workers)
        if any(slot.process for slot in self._slots):
            await self._all_exited
        if kill_timer.active():
            kill_timer.cancel()
        for loop in (self._push_timer, self._liveness_timer):
            if loop.running:
                loop.stop()

    # --- Processes ---

    def _hold_port_without_accepting(self, port: Port) -> Port:
        port.stopReading()  # type: ignore[no-untyped-call]  # Twisted's
        self._ports.append(port)
        return port

    def _on_all_ports_listening(self, ports: list[Port]) -> list[Port]:
        """Start all workers once the ports are listening, and pass `ports` to the next callback."""
        for slot in self._slots:
            self._start_worker(slot)
        self._push_timer.start(STATE_PUSH_S, now=False)
        self._liveness_timer.start(LIVENESS_CHECK_S, now=False)
        return ports

    def _start_worker(self, slot: _WorkerRestartState) -> None:
        slot.restart_timer = None
        worker = slot.worker = WorkerHandle(self._clock, self._services)
        slot.started_s = self._clock.seconds()
        listening = [port.fileno() for port in self._ports]
        try:
            slot.process = self._spawn(
                worker, slot.number, listening, lambda how: self._on_worker_exit(slot, how)
            )
        except OSError as error:
            self._on_worker_exit(slot, str(error))
            return
        worker.send_frame(self._configure_frame)
        if self._may_accept.called:  # a worker accepts from its first state on
            worker.push_state(self._build_state(self._configuration))

    def _on_worker_exit(self, slot: _WorkerRestartState, exit_reason: str) -> None:
        """Handle a worker's exit: schedule a restart, unless the node is stopping."""
        worker, slot.process = slot.worker, None
        self._exited_counters = sum_metric_samples(
            [self._exited_counters, keep_only_counters(worker.samples)]
        )
        worker.samples = {}
        worker.ready = False
        if self.draining:
            if not (self._all_exited.called or any(each.process for each in self._slots)):
                self._all_exited.callback(None)
            return
        uptime_s = self._clock.seconds() - slot.started_s
        slot.failures = 0 if uptime_s >= HEALTHY_UPTIME_S else slot.failures + 1
        delay_s = restart_delay_s(slot.failures)
        self.restarts += 1
        self._log.error(
            "worker {worker} exited ({how}) with {in_flight} of its messages in flight; "
            "restarting it in {delay_s:g} s",
            worker=slot.number, how=exit_reason, in_flight=worker.in_flight, delay_s=delay_s,
        )  # fmt: skip
        slot.restart_timer = self._clock.callLater(delay_s, self._start_worker, slot)

    def _kill_remaining_workers(self) -> None:
        for slot in self._slots:
            if slot.process is not None:
                self._log.warn(
                    "worker {worker} did not exit in time; killing it", worker=slot.number
                )
                slot.process.kill()

    # --- Periodic tasks ---

    def push_state_to_workers(self) -> None:
        if not self._may_accept.called:
            return
        state = self._build_state(self._configuration)
        for slot in self._slots:
            slot.worker.push_state(state)

    def _kill_unresponsive_workers(self) -> None:
        for slot in self._slots:
            worker, process = slot.worker, slot.process
            worker.silent_ticks += 1
            ticks_max = SILENT_TICKS_MAX if worker.samples else STARTING_TICKS_MAX
            if process is not None and worker.silent_ticks > ticks_max:
                self._log.error("worker {worker} is unresponsive; killing it", worker=slot.number)
                process.kill()


def restart_delay_s(failures: int) -> float:
    """Return the restart delay in seconds after `failures` consecutive short-lived workers."""
    if not failures:
        return 0.0
    return exponential_delay_s(failures, DELAY_FIRST_S, DELAY_MAX_S)


def build_route_table_update(
    engine: RaftEngine,
    log: MessageLog,
    waiting_clients: WaitingClientRegistry,
    configuration: Configuration,
) -> RouteTableUpdate:
    """Return the state that workers need: route ids, and the errors to reject requests with."""
    ledger, proposer = engine.ledger, engine.proposer
    routes = []
    for path in (route.path for route in configuration.routes):
        route_id = ledger.route_id(path)
        if route_id is not None:
            routes.append((path, route_id, waiting_clients.consumer_to_wait_for(route_id) or 0))
    refusal = proposer.refusal
    return RouteTableUpdate(
        ids=ledger.ids,
        log_format=ledger.format,
        awaits_first_check=log.awaits_first_check,
        closed_paths=tuple(sorted(log.closed_paths)),
        route_masks=tuple((name, hex(mask)) for name, mask in log.route_masks),
        definition_marks=tuple(log.chain_facts.marks.items()),
        known_routes=log.chain_facts.known_routes,
        stored_routes=log.chain_facts.stored_routes,
        routes=tuple(routes),
        refusal=None if refusal is None else error_to_wire(refusal),
        refusals=tuple((route, error_to_wire(error)) for route, error in proposer.refusals.items()),
    )
