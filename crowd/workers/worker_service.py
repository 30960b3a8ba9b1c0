"""The service inside a worker: runs its ingress and handles frames from the main process.

The ingress opens at the first `RouteTableUpdate` frame after `ConfigureWorker`. The worker
drains on request, and exits promptly if the main process is gone, because it could no longer store
messages.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred, DeferredLock, maybeDeferred
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from crowd.http.server.tls import ProducerTLS
from crowd.model.errors import ConfigurationError, MalformedFrameError
from crowd.model.instance_status import encode_statuses
from crowd.producers.ingress import InProcessIngress, RequestHandlerDependencies, utc_now
from crowd.waiting.client import ConsumerResponseRelay
from crowd.workers import wire
from crowd.workers.ipc import WorkerIpcConnection
from crowd.workers.proposal_client import ProposalClient
from crowd.workers.queries import DeliveryQueryClient
from crowd.workers.traffic import TrafficForwarder

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.config.configuration import Configuration
    from crowd.model.clock import Clock

METRICS_EVERY_S: Final = 1.0

EXIT_GRACE_S: Final = 1.0
"""Time allowed for sending the last responses after the main process exits."""


class WorkerService:
    """A worker's main service, which connects its HTTP server to the main process.

    It implements `crowd.workers.ipc.WorkerIpcListener`. `endpoints` are the producer endpoints, in
    the order of `node.listen`. `on_done` is called once, when the worker can exit. `run_in_thread` is
    used for slow calls.
    """

    _log = Logger()

    def __init__(
        self,
        clock: Clock,
        endpoints: Sequence[Any],
        on_done: Callable[[], None],
        run_in_thread: Callable[..., Deferred[Any]] = maybeDeferred,
    ) -> None:
        self._run_in_thread = run_in_thread
        self._reload_lock = DeferredLock()
        self.link = WorkerIpcConnection(self)
        self._clock = clock
        self._endpoints = endpoints
        self._on_done = on_done
        self._queries = DeliveryQueryClient(self.link)
        self._traffic = TrafficForwarder(self.link)
        self._message_log: ProposalClient | None = None
        self._ingress: InProcessIngress | None = None
        self._files: dict[str, bytes] = {}
        self._frame_handlers: dict[type, Callable[[Any], None]] = {
            wire.ConfigureWorker: self._configure
        }
        self._is_open = False
        self._is_exiting = False
        self._drained = False
        self._metrics_timer = LoopingCall(self._send_metrics)
        self._metrics_timer.clock = clock  # type: ignore[assignment]  # of the interface's type

    def drain(self) -> None:
        """Stop accepting requests, finish those in flight, and exit. Idempotent."""
        if not self._is_exiting:
            self._is_exiting = True
            Deferred.fromCoroutine(self._drain()).addErrback(self._on_fatal_error)

    # --- Link callbacks ---

    def on_frame(self, data: bytes) -> None:
        """Handle a frame from the main process. Raises MalformedFrameError."""
        frame = wire.decode_to_worker(data)
        handler = self._frame_handlers.get(type(frame))
        if handler is None:
            raise MalformedFrameError(
                f"found {type(frame).__name__}; expected ConfigureWorker first"
            )
        handler(frame)

    def on_ipc_writable(self) -> None:
        """Send the messages that were queued during backpressure."""
        if self._message_log is not None:
            self._message_log.send_queued()
        self._traffic.send_queued()

    def on_ipc_closed(self, reason: str) -> None:
        if self._message_log is not None:
            self._message_log.on_main_process_exit("the node's main process has exited")
        self._queries.on_main_process_exit("the node's main process has exited")
        if self._drained:
            self._on_done()
        elif not self._is_exiting:
            self._is_exiting = True
            self._log.error("lost the connection to the node's main process: {why}", why=reason)
            Deferred.fromCoroutine(self._exit_after_link_lost()).addErrback(self._on_fatal_error)

    # --- Lifecycle ---

    def _configure(self, frame: wire.ConfigureWorker) -> None:
        configuration = wire.decode_configuration(frame)
        try:
            if self._ingress is None:
                self._files = dict(frame.files)
                self._create_ingress(configuration, frame)
            else:
                self._reload_lock.run(
                    self._apply_configuration, self._ingress, configuration
                ).addErrback(self._on_fatal_error)
        except ConfigurationError as error:  # the main process has already validated it
            raise MalformedFrameError(str(error)) from None

    def _apply_configuration(
        self, ingress: InProcessIngress, configuration: Configuration
    ) -> Deferred[None]:
        """Apply a reloaded configuration. The caller's lock keeps reloads in arrival order."""
        return self._run_in_thread(ingress.prepare_reload, configuration).addCallback(
            lambda apply: apply()
        )

    def _renew_tls_files(self, frame: wire.RenewTLSFiles) -> None:
        self._files = dict(frame.files)
        if self._ingress is not None:
            self._ingress.reload_tls()

    def _create_ingress(self, configuration: Configuration, frame: wire.ConfigureWorker) -> None:
        self._message_log = message_log = ProposalClient(
            self._clock, self.link, configuration.limits.acknowledge_within_s, frame.workers
        )
        self._frame_handlers |= {
            wire.RenewTLSFiles: self._renew_tls_files,
            wire.RouteTableUpdate: self._adopt_state_and_start_ingress,
            wire.MessagesStored: message_log.on_messages_stored,
            wire.DuplicateMessage: message_log.on_duplicate_message,
            wire.BulkRequestStored: message_log.on_bulk_request_stored,
            wire.MessagesRejected: message_log.on_messages_rejected,
            wire.MessageStatusResponse: self._queries.on_status_response,
            wire.DeliveryResultResponse: self._queries.on_delivery_result,
            wire.DrainWorker: lambda _: self.drain(),
        }
        files, tls = configuration.node.tls, None
        if files is not None:
            # The main process sends the contents, because it may have read them as another user.
            tls = ProducerTLS(files, utc_now, lambda path: self._files.get(path, b""))
        waits = partial(ConsumerResponseRelay, self._queries)
        backend = RequestHandlerDependencies(message_log, self._queries, waits)
        self._ingress = InProcessIngress(
            self._clock, configuration, backend, self._endpoints, frame.node_id, tls,
            traffic=self._traffic, process_count=frame.workers,
        )  # fmt: skip

    def _adopt_state_and_start_ingress(self, state: wire.RouteTableUpdate) -> None:
        assert self._message_log is not None, "the configuration comes first"
        self._queries.apply_route_table_update(state)
        self._message_log.apply_route_table_update(state)
        if self._is_open or self._is_exiting or self._ingress is None:
            return
        self._is_open = True
        self._ingress.startService()
        self._metrics_timer.start(METRICS_EVERY_S)

    def _send_metrics(self) -> None:
        if self._ingress is not None and self.link.writable:
            counters = self._ingress.metric_samples()
            if self._message_log is not None:
                counters["crowd_refused_requests_total"] = self._message_log.refused_count
            if self._traffic.dropped_lines:
                counters["crowd_access_log_dropped_total"] = self._traffic.dropped_lines
            samples = tuple((sample, float(value)) for sample, value in counters.items())
            addresses = encode_statuses(self._ingress.upstream_addresses())
            self.link.write([wire.MetricSamples(samples, addresses)])

    async def _drain(self) -> None:
        if self._ingress is not None and self._is_open:
            await self._ingress.stopService()
            self._metrics_timer.stop()
            self._send_metrics()
            self._traffic.send_queued(is_final=True)
        if self.link.open:
            self._drained = True
            self.link.flush_and_close()  # and `on_ipc_closed` follows
        else:
            self._on_done()

    async def _exit_after_link_lost(self) -> None:
        if self._ingress is not None and self._is_open:
            self._metrics_timer.stop()
            await self._ingress.shut_down_within(EXIT_GRACE_S)
        self._on_done()

    def _on_fatal_error(self, failure: Any) -> None:
        self._log.failure("the worker failed and is exiting", failure=failure)
        self._on_done()
