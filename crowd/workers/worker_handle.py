"""The main process's handle for one worker: receives its requests and returns the results.

Messages go to the proposer without being decoded. The results of one reactor iteration are sent in
one write, with consecutive positions merged into one frame.

Each message allocates only its waiter (`_ProposalResultReceiver`), and no Deferred: two objects
would be a third of the cost per message here.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from crowd.model.errors import MalformedFrameError
from crowd.model.idempotency import NO_KEY, BulkRequestResult, DuplicateOfStoredMessage
from crowd.model.instance_status import decode_statuses
from crowd.model.message import BulkMessages
from crowd.model.metrics import MetricType, parse_sample_key
from crowd.producers.status_api import NotFoundReason
from crowd.replica.proposal import max_encoded_size_of_messages
from crowd.sockets.frames import FRAME_BYTES_MAX
from crowd.waiting.table import UNKNOWN
from crowd.workers.proposal_client import PROPOSAL_BYTES_MAX, WINDOW_BYTES
from crowd.workers.traffic import decode_traffic_report
from crowd.workers.wire import (
    AccessLogLines,
    AwaitDeliveryResult,
    BulkRequestStored,
    CancelDeliveryWait,
    ClientClosed,
    DeliveryResultResponse,
    DuplicateMessage,
    MessagesRejected,
    MessagesStored,
    MessageStatusQuery,
    MessageStatusResponse,
    ProposeMessages,
    ReportTraffic,
    decode_from_worker,
    error_to_wire,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from twisted.internet.defer import Deferred

    from crowd.ledger.message_status import MessageStatus
    from crowd.model.clock import Clock
    from crowd.model.instance_status import InstanceStatus
    from crowd.model.message import ConsumerId, Position
    from crowd.producers.status_api import MessageStatusSource
    from crowd.producers.traffic.recorder import TrafficSink
    from crowd.replica.proposal import AcceptResult, ProducerRequest
    from crowd.waiting.client import DeliveryResultSource
    from crowd.waiting.table import WaitingClientResult
    from crowd.workers.ipc import WorkerIpcConnection
    from crowd.workers.wire import MetricSamples, RouteTableUpdate, ToWorker

IN_FLIGHT_BYTES_MAX: Final = WINDOW_BYTES + FRAME_BYTES_MAX
"""Reading from a worker pauses above this many bytes in flight. A worker that respects its window
never reaches it.
"""


class MainProcessServices(NamedTuple):
    """The functions of the main process that serve a worker's requests.

    They store a batch of producers' requests (``accept_requests``, which also gets the seconds that
    the batch has waited and when its first keyed request arrived), look up message status, wait
    for consumers' responses, and account for the worker's own responses.
    """

    accept_requests: Callable[[Iterable[ProducerRequest], float, float], None]
    statuses: MessageStatusSource
    waits: DeliveryResultSource
    traffic: TrafficSink


class _PendingWorkerBatch(msgspec.Struct, eq=False):
    """A worker's batch of proposed messages whose results are not all known yet.

    ``remaining`` counts the requests without a result.
    """

    worker: WorkerHandle
    batch_id: int
    remaining: int
    size_bytes: int


class _ProposalResultReceiver(msgspec.Struct, eq=False):
    """Receiver of the proposer's result for one request in a worker's batch."""

    batch: _PendingWorkerBatch
    request_index: int

    def callback(self, result: AcceptResult | Exception, /) -> None:
        self.batch.worker.queue_result_for_worker(self.batch, self.request_index, result)

    errback = callback


class _ConsecutiveRequestResults(msgspec.Struct):
    """A frame for a worker under construction: the results of `count` consecutive requests.

    Only requests with the same error, or with consecutive message positions, share a frame.
    """

    batch: _PendingWorkerBatch
    first_request_index: int
    first_result: AcceptResult | Exception
    count: int = 1

    def can_append(self, next_result: AcceptResult | Exception) -> bool:
        first = self.first_result
        if isinstance(first, int):
            return first + self.count == next_result
        return first is next_result and isinstance(first, Exception)

    def to_ipc_frame(self) -> ToWorker:
        batch_id, index, result = self.batch.batch_id, self.first_request_index, self.first_result
        if isinstance(result, Exception):
            return MessagesRejected(batch_id, index, self.count, error_to_wire(result))
        if isinstance(result, DuplicateOfStoredMessage):
            return DuplicateMessage(batch_id, index, result.position)
        if isinstance(result, BulkRequestResult):
            replayed: Any = result.replayed  # its positions are typed as plain integers
            return BulkRequestStored(batch_id, index, result.first, result.count, replayed)
        return MessagesStored(batch_id, index, self.count, result)


class WorkerHandle:
    """The main process's end of the connection to one worker, which serves that worker's requests.

    It implements `crowd.workers.ipc.WorkerIpcListener`. `samples` has the worker's latest metrics.
    `ready` becomes true when the first ones arrive.
    """

    def __init__(self, clock: Clock, services: MainProcessServices) -> None:
        self.link: WorkerIpcConnection | None = None
        self.in_flight = 0
        self.in_flight_bytes = 0
        self.samples: dict[str, float] = {}
        self.upstream_addresses: tuple[InstanceStatus, ...] = ()
        self.ready = False
        self.silent_ticks = 0
        self.close_reason = ""
        self._clock = clock
        self._services = services
        self._state: RouteTableUpdate | None = None
        self._newest_state: RouteTableUpdate | None = None
        self._results: list[_ConsecutiveRequestResults] = []
        self._waits: dict[int, tuple[Position, ConsumerId, Deferred[Any]]] = {}

    @property
    def accepts_messages(self) -> bool:
        """Whether the worker is ready and has routes. Until then it rejects all messages."""
        return self.ready and self._state is not None and bool(self._state.routes)

    # --- Calls from the supervisor ---

    def send_frame(self, frame: ToWorker) -> None:
        """Send a frame, regardless of backpressure."""
        if self.link is not None:
            self.link.write([frame])

    def push_state(self, state: RouteTableUpdate) -> None:
        """Send the worker `state` if it has changed, unless the link is backed up."""
        self._newest_state = state
        if self.link is not None and self.link.writable:
            self._send_newest_state()

    def _send_newest_state(self) -> None:
        state = self._newest_state
        if self.link is None or state is None:
            return
        self._newest_state = None
        if state != self._state:
            self._state = state
            self.link.write([state])

    # --- Link callbacks ---

    def on_frame(self, data: bytes) -> None:
        """Decode and serve one IPC frame from the worker. Raises MalformedFrameError."""
        frame = decode_from_worker(data)
        self.silent_ticks = 0
        if isinstance(frame, ProposeMessages):
            self._propose_worker_batch(frame)
        elif isinstance(frame, MessageStatusQuery):
            self._respond_to_status_query(frame)
        elif isinstance(frame, AwaitDeliveryResult):
            self._start_consumer_result_wait(frame)
        elif isinstance(frame, CancelDeliveryWait):
            self._cancel_delivery_wait(frame.query_id)
        elif isinstance(frame, ClientClosed):
            self._services.waits.report_client_closed(frame.position, frame.consumer)
        elif isinstance(frame, ReportTraffic):
            self._services.traffic.add_report(decode_traffic_report(frame))
        elif isinstance(frame, AccessLogLines):
            self._services.traffic.add_access_log_lines(frame.data)
        else:
            self._store_worker_metrics(frame)

    def on_ipc_writable(self) -> None:
        """Do nothing: a `RouteTableUpdate` that was held back is sent by the next `push_state` or result."""

    def on_ipc_closed(self, reason: str) -> None:
        """Drop unsent results and stop waiting for deliveries: the worker's clients are gone."""
        self.ready = False
        self.close_reason = reason
        self.link = None
        self._results.clear()
        for query_id in list(self._waits):
            self._cancel_delivery_wait(query_id)

    # --- Messages ---

    def _propose_worker_batch(self, proposal: ProposeMessages) -> None:
        messages = proposal.messages
        size_bytes = sum(map(len, messages))
        request_count = len(proposal.routes)
        batch = _PendingWorkerBatch(self, proposal.batch_id, request_count, size_bytes)
        waiters = [_ProposalResultReceiver(batch, index) for index in range(request_count)]
        if proposal.counts or proposal.keys:
            submissions = list(_split_batch_into_requests(proposal, waiters))
        else:
            submissions = [
                (route, message, NO_KEY, waiter)
                for route, message, waiter in zip(proposal.routes, messages, waiters, strict=True)
            ]
        self.in_flight += request_count
        self.in_flight_bytes += size_bytes
        if self.in_flight_bytes > IN_FLIGHT_BYTES_MAX and self.link is not None:
            self.link.set_reading(False)
        waited_s, received_s = proposal.waited_us / 1e6, proposal.keyed_received_us / 1e6
        self._services.accept_requests(submissions, waited_s, received_s)

    def queue_result_for_worker(
        self, batch: _PendingWorkerBatch, request_index: int, result: AcceptResult | Exception
    ) -> None:
        """Queue the result of storing one request, to send to the worker with others."""
        batch.remaining -= 1
        self.in_flight -= 1
        if not batch.remaining:
            self.in_flight_bytes -= batch.size_bytes
        if self.link is None:
            return
        results = self._results
        if results:
            last = results[-1]
            is_next = last.batch is batch and last.first_request_index + last.count == request_index
            if is_next and last.can_append(result):
                last.count += 1
                return
        else:
            self._clock.callLater(0, self._send_results_to_worker)
        results.append(_ConsecutiveRequestResults(batch, request_index, result))

    def _send_results_to_worker(self) -> None:
        results, self._results = self._results, []
        if self.link is not None:
            self._send_newest_state()  # a response may depend on the edits before its message
            self.link.write([each.to_ipc_frame() for each in results])
            if self.in_flight_bytes <= IN_FLIGHT_BYTES_MAX:
                self.link.set_reading(True)

    # --- Queries ---

    def _respond_to_status_query(self, query: MessageStatusQuery) -> None:
        def to_ipc_frame(status: MessageStatus | NotFoundReason) -> MessageStatusResponse:
            if isinstance(status, NotFoundReason):
                return MessageStatusResponse(query.query_id, None, status.value, ())
            consumers = tuple((each.name, each.state, each.attempts) for each in status.consumers)
            return MessageStatusResponse(query.query_id, status.route, status.state, consumers)

        # The lookup in the local ledger cannot fail.
        status = self._services.statuses.find_status(query.position)
        status.addCallback(to_ipc_frame).addCallback(self.send_frame)

    def _start_consumer_result_wait(self, wait: AwaitDeliveryResult) -> None:
        def respond(outcome: WaitingClientResult | None) -> None:
            self._waits.pop(wait.query_id, None)
            result = UNKNOWN if outcome is None else outcome
            self.send_frame(
                DeliveryResultResponse(
                    wait.query_id, result.state, result.status, result.headers, result.body
                )
            )

        waited = self._services.waits.wait_for_delivery_result(
            wait.position, wait.consumer, wait.within_ms / 1000, wait.fingerprint
        )
        self._waits[wait.query_id] = (wait.position, wait.consumer, waited)
        waited.addCallback(respond)

    def _cancel_delivery_wait(self, query_id: int) -> None:
        wait = self._waits.pop(query_id, None)
        if wait is not None:
            self._services.waits.cancel_delivery_wait(*wait)

    # --- Metrics ---

    def _store_worker_metrics(self, metrics: MetricSamples) -> None:
        samples = dict(metrics.samples)
        for sample in samples:
            try:
                parse_sample_key(sample)
            except LookupError:
                raise MalformedFrameError("a worker reported an unknown metric") from None
        self.upstream_addresses = decode_statuses(metrics.upstream_addresses)
        self.samples = samples
        self.ready = True


def _split_batch_into_requests(
    proposal: ProposeMessages, result_receivers: list[_ProposalResultReceiver]
) -> Iterator[ProducerRequest]:
    """Yield the route, messages, idempotency keys and result receiver of each request of a batch.

    Raises MalformedFrameError if a bulk request does not fit in one log entry.
    """
    offset = 0
    for index, receiver in enumerate(result_receivers):
        count = proposal.counts[index] if proposal.counts else 0
        keys = proposal.keys[index] if proposal.keys else NO_KEY
        if not count:
            yield proposal.routes[index], proposal.messages[offset], keys, receiver
            offset += 1
            continue
        messages = proposal.messages[offset : offset + count]
        if proposal.shared is not None:
            prefix, suffix = proposal.shared
            yield proposal.routes[index], BulkMessages(prefix, messages, suffix), keys, receiver
            return
        if count > 1 and max_encoded_size_of_messages(messages, keys) > PROPOSAL_BYTES_MAX:
            raise MalformedFrameError("a bulk request is too large for one log entry")
        yield proposal.routes[index], messages, keys, receiver
        offset += count


def sum_metric_samples(parts: Iterable[dict[str, float]]) -> dict[str, float]:
    sums: dict[str, float] = {}
    for samples in parts:
        for sample, value in samples.items():
            sums[sample] = sums.get(sample, 0.0) + value
    return sums


def keep_only_counters(samples: dict[str, float]) -> dict[str, float]:
    """Return only the counter metrics, which stay in the node's totals after a worker exits."""
    return {
        sample: value
        for sample, value in samples.items()
        if parse_sample_key(sample)[0].type is MetricType.COUNTER
    }
