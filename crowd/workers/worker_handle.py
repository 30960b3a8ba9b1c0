"""The engine process's handle for one worker: receives its requests and returns the results.

Messages go to the proposer without being decoded. The results of one reactor iteration are sent in
one write, with consecutive positions merged into one frame.

Each message allocates only its waiter (`_ProposalResultReceiver`), and no Deferred: two objects would be a
third of the cost per message here.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from crowd.delivery.response_waiters import UNKNOWN
from crowd.model.errors import MalformedFrameError
from crowd.model.idempotency import NO_KEY, BulkRequestResult, DuplicateResult
from crowd.model.metrics import MetricType, parse_sample_key
from crowd.producers.status_api import NotFoundReason
from crowd.replica.proposal import max_encoded_size_of_messages
from crowd.sockets.frames import FRAME_BYTES_MAX
from crowd.workers.proposal_client import PROPOSAL_BYTES_MAX, WINDOW_BYTES
from crowd.workers.wire import (
    Accepted,
    AwaitConsumer,
    BulkRequestAccepted,
    CancelWait,
    ConsumerWaitEnded,
    DuplicateMessage,
    FindMessage,
    MessagesRejected,
    MessageStatusResponse,
    ProposeMessages,
    decode_from_worker,
    error_to_wire,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from twisted.internet.defer import Deferred

    from crowd.delivery.response_waiters import WaitResult
    from crowd.ledger.message_status import MessageStatus
    from crowd.model.clock import Clock
    from crowd.model.message import ConsumerId, Position
    from crowd.producers.status_api import MessageStatusSource
    from crowd.producers.wait_for_response import DeliveryResultSource
    from crowd.replica.proposal import AcceptResult, Submission
    from crowd.workers.ipc import WorkerLink
    from crowd.workers.wire import EngineState, MetricSamples, ToWorker

IN_FLIGHT_BYTES_MAX: Final = WINDOW_BYTES + FRAME_BYTES_MAX
"""Reading from a worker pauses above this many bytes in flight. A worker that respects its window
never reaches it.
"""


class EngineServices(NamedTuple):
    """The functions of the engine process that serve a worker's requests.

    ``accept_requests`` is `Proposer.accept_requests`.
    """

    accept_requests: Callable[[Iterable[Submission], float], None]
    statuses: MessageStatusSource
    waits: DeliveryResultSource


class _PendingWorkerBatch(msgspec.Struct, eq=False):
    """A worker's batch of proposed messages whose results are not all known yet.

    ``remaining`` counts the requests without a result.
    """

    worker: WorkerHandle
    batch: int
    remaining: int
    size_bytes: int


class _ProposalResultReceiver(msgspec.Struct, eq=False):
    """Receiver of the proposer's result for one message or bulk request in a worker's batch."""

    pending: _PendingWorkerBatch
    slot: int

    def callback(self, outcome: AcceptResult, /) -> None:
        self.pending.worker.record_result(self.pending, self.slot, outcome, None)

    def errback(self, error: Exception, /) -> None:
        self.pending.worker.record_result(self.pending, self.slot, None, error)


class _ConsecutiveRequestResults(msgspec.Struct):
    """The results of consecutive requests in a batch, merged to be sent in one frame.

    A bulk request or a duplicate message is always a range of its own.
    """

    pending: _PendingWorkerBatch
    slot: int
    outcome: AcceptResult | None
    error: Exception | None
    count: int = 1

    def can_merge_next_result(self, outcome: AcceptResult | None, error: Exception | None) -> bool:
        if outcome is None:
            return self.error is not None and self.error is error
        first = self.outcome
        return isinstance(first, int) and isinstance(outcome, int) and first + self.count == outcome

    def to_frame(self) -> ToWorker:
        batch, slot, outcome = self.pending.batch, self.slot, self.outcome
        if outcome is None:
            assert self.error is not None
            return MessagesRejected(batch, slot, self.count, error_to_wire(self.error))
        if isinstance(outcome, DuplicateResult):
            return DuplicateMessage(batch, slot, outcome.position)
        if isinstance(outcome, BulkRequestResult):
            replayed: Any = outcome.replayed  # its positions are typed as plain integers
            return BulkRequestAccepted(batch, slot, outcome.first, outcome.count, replayed)
        return Accepted(batch, slot, self.count, outcome)


class WorkerHandle:
    """The engine's end of the connection to one worker, which serves that worker's requests.

    It implements `crowd.workers.ipc.WorkerLinkListener`. `samples` has the worker's latest metrics.
    `ready` becomes true when the first ones arrive.
    """

    def __init__(self, clock: Clock, engine: EngineServices) -> None:
        self.link: WorkerLink | None = None
        self.in_flight = 0
        self.in_flight_bytes = 0
        self.samples: dict[str, float] = {}
        self.ready = False
        self.silent_ticks = 0
        self.close_reason = ""
        self._clock = clock
        self._engine = engine
        self._state: EngineState | None = None
        self._results: list[_ConsecutiveRequestResults] = []
        self._is_flush_scheduled = False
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

    def push_state(self, state: EngineState) -> None:
        """Send the engine state to the worker if it changed, unless its link is backed up."""
        if self.link is not None and self.link.writable and state != self._state:
            self._state = state
            self.link.write([state])

    # --- Link callbacks ---

    def on_frame(self, data: bytes) -> None:
        """Handle a frame from the worker. Raises MalformedFrameError."""
        frame = decode_from_worker(data)
        self.silent_ticks = 0
        if isinstance(frame, ProposeMessages):
            self._propose_worker_batch(frame)
        elif isinstance(frame, FindMessage):
            self._respond_to_status_query(frame)
        elif isinstance(frame, AwaitConsumer):
            self._start_consumer_result_wait(frame)
        elif isinstance(frame, CancelWait):
            self._cancel_wait(frame.number)
        else:
            self._store_worker_metrics(frame)

    def on_link_writable(self) -> None:
        """Do nothing: the next periodic push sends the state."""

    def on_link_lost(self, reason: str) -> None:
        """Drop pending results and cancel waits: the worker's connections are gone too."""
        self.ready = False
        self.close_reason = reason
        self.link = None
        self._results.clear()
        for number in list(self._waits):
            self._cancel_wait(number)

    # --- Messages --------------------------------------------------------------------------------

    def _propose_worker_batch(self, proposal: ProposeMessages) -> None:
        messages = proposal.messages
        size_bytes = sum(map(len, messages))
        slots = len(proposal.routes)
        pending = _PendingWorkerBatch(self, proposal.batch, slots, size_bytes)
        waiters = [_ProposalResultReceiver(pending, slot) for slot in range(slots)]
        if proposal.counts or proposal.keys:
            submissions = list(_split_batch_into_requests(proposal, waiters))
        else:
            submissions = [
                (route, stored, NO_KEY, waiter)
                for route, stored, waiter in zip(proposal.routes, messages, waiters, strict=True)
            ]
        self.in_flight += slots
        self.in_flight_bytes += size_bytes
        if self.in_flight_bytes > IN_FLIGHT_BYTES_MAX and self.link is not None:
            self.link.set_reading(False)
        self._engine.accept_requests(submissions, proposal.waited_us / 1e6)

    def record_result(
        self,
        pending: _PendingWorkerBatch,
        slot: int,
        outcome: AcceptResult | None,
        error: Exception | None,
    ) -> None:
        """Queue the result for one slot of a batch. It is sent at the end of this reactor iteration."""
        pending.remaining -= 1
        self.in_flight -= 1
        if not pending.remaining:
            self.in_flight_bytes -= pending.size_bytes
        if self.link is None:
            return
        results = self._results
        if results:
            last = results[-1]
            if (
                last.pending is pending
                and last.slot + last.count == slot
                and last.can_merge_next_result(outcome, error)
            ):
                last.count += 1
                return
        elif not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._clock.callLater(0, self._send_results_to_worker)
        results.append(_ConsecutiveRequestResults(pending, slot, outcome, error))

    def _send_results_to_worker(self) -> None:
        self._is_flush_scheduled = False
        results, self._results = self._results, []
        if self.link is not None:
            self.link.write([each.to_frame() for each in results])
            if self.in_flight_bytes <= IN_FLIGHT_BYTES_MAX:
                self.link.set_reading(True)

    # --- Queries ---

    def _respond_to_status_query(self, query: FindMessage) -> None:
        """Respond to a status query. The local ledger lookup cannot fail."""

        def respond(found: MessageStatus | NotFoundReason) -> None:
            if isinstance(found, NotFoundReason):
                self.send_frame(MessageStatusResponse(query.number, None, found.value, ()))
                return
            consumers = tuple((each.name, each.state, each.attempts) for each in found.consumers)
            self.send_frame(
                MessageStatusResponse(query.number, found.route, found.state, consumers)
            )

        self._engine.statuses.find_status(query.position).addCallback(respond)

    def _start_consumer_result_wait(self, wait: AwaitConsumer) -> None:
        def respond(outcome: WaitResult | None) -> None:
            self._waits.pop(wait.number, None)
            result = UNKNOWN if outcome is None else outcome
            self.send_frame(
                ConsumerWaitEnded(
                    wait.number, result.state, result.status, result.headers, result.body
                )
            )

        waited = self._engine.waits.wait(wait.position, wait.consumer, wait.within_ms / 1000)
        self._waits[wait.number] = (wait.position, wait.consumer, waited)
        waited.addCallback(respond)

    def _cancel_wait(self, number: int) -> None:
        wait = self._waits.pop(number, None)
        if wait is not None:
            self._engine.waits.cancel_wait(*wait)

    # --- Metrics ---

    def _store_worker_metrics(self, metrics: MetricSamples) -> None:
        samples = dict(metrics.samples)
        for sample in samples:
            try:
                parse_sample_key(sample)
            except LookupError:
                raise MalformedFrameError("a worker reported an unknown metric") from None
        self.samples = samples
        self.ready = True


def _split_batch_into_requests(
    proposal: ProposeMessages, waiters: list[_ProposalResultReceiver]
) -> Iterator[Submission]:
    """Yield the proposer's input for each slot of a batch with bulk requests or idempotency keys.

    Raises MalformedFrameError if a bulk request does not fit in one log entry.
    """
    offset = 0
    for slot, waiter in enumerate(waiters):
        count = proposal.counts[slot] if proposal.counts else 0
        keys = proposal.keys[slot] if proposal.keys else NO_KEY
        if not count:
            yield proposal.routes[slot], proposal.messages[offset], keys, waiter
            offset += 1
            continue
        stored = proposal.messages[offset : offset + count]
        if count > 1 and max_encoded_size_of_messages(stored, keys) > PROPOSAL_BYTES_MAX:
            raise MalformedFrameError("a bulk request is too large for one log entry")
        yield proposal.routes[slot], stored, keys, waiter
        offset += count


def sum_metric_samples(parts: Iterable[dict[str, float]]) -> dict[str, float]:
    sums: dict[str, float] = {}
    for samples in parts:
        for sample, value in samples.items():
            sums[sample] = sums.get(sample, 0.0) + value
    return sums


def counter_samples(samples: dict[str, float]) -> dict[str, float]:
    """Return only the counter metrics, which stay in the node's totals after a worker exits."""
    return {
        sample: value
        for sample, value in samples.items()
        if parse_sample_key(sample)[0].type is MetricType.COUNTER
    }
