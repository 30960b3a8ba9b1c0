"""A worker's client for proposing messages through the main process.

Implements `crowd.producers.message_log.MessageLog`. The messages of one reactor iteration are sent as one
batch, with limits on its size and on the bytes in flight. A bulk request is never split across
batches, and gets one result.

A message that is still unsent at its deadline, or when the main process exits, is definitely not
stored. A message that was sent may be stored: the worker waits `GRACE_S` beyond the main process's
own deadline, then reports an unknown outcome. Deadlines count from the message's arrival at the
worker.

Used in the reactor thread only. `accept` is on the hot path: it allocates one Deferred and one
struct per message.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred, fail

from crowd.model.errors import (
    BacklogFullError,
    DrainingError,
    NoQuorumError,
    OutcomeUnknownError,
    RefusedError,
)
from crowd.model.idempotency import NO_KEY, BulkRequestResult, DuplicateOfStoredMessage
from crowd.model.message import BulkMessages, MessageIdCodec, Position
from crowd.producers.chained_deliveries import ChainFacts
from crowd.replica.proposal import (
    BATCH_BYTES_MAX,
    MESSAGE_OVERHEAD_BYTES,
    max_encoded_size_of_messages,
)
from crowd.replica.proposer import (
    BATCH_MESSAGES_MAX,
    DEADLINE_CHECK_S,
    QUEUE_FULL_DETAIL,
    QUEUED_BULK_BYTES_MAX,
    TIMEOUT_RETRY_AFTER_S,
)
from crowd.replica.retry_after import with_jitter
from crowd.workers.wire import (
    PROPOSAL_MESSAGES_MAX,
    MessagesStored,
    ProposeMessages,
    error_from_wire,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.model.clock import Clock, Timer
    from crowd.model.message import RouteId
    from crowd.producers.delivery_loops import RouteMasks
    from crowd.replica.proposal import AcceptResult
    from crowd.workers.ipc import WorkerIpcConnection
    from crowd.workers.wire import (
        BulkRequestStored,
        DuplicateMessage,
        MessagesRejected,
        ProposalError,
        RouteTableUpdate,
    )

PROPOSAL_BYTES_MAX: Final = BATCH_BYTES_MAX
"""Maximum size of a batch, equal to that of a log entry. A single message may exceed it."""

assert PROPOSAL_MESSAGES_MAX == BATCH_MESSAGES_MAX, (
    "PROPOSAL_MESSAGES_MAX must equal BATCH_MESSAGES_MAX"
)

WINDOW_BYTES: Final = 8 << 20
"""Maximum unacknowledged bytes. This is twice the proposer's own window (four 1 MiB entries), so
the proposer always has the next messages ready.
"""

SPREAD_S: Final = 0.05
"""Maximum spread of arrival times in one batch, whose messages share the oldest one's deadline."""

GRACE_S: Final = 0.5
"""Extra wait for the main process's response. It checks deadlines every 50 ms, and a slow reactor
iteration can add about 100 ms.
"""

_ResultDeferred = Deferred[Any]


class _QueuedProducerRequest(msgspec.Struct):
    """A producer's request that awaits sending to the main process.

    ``bulk_message_count`` is the number of messages in a bulk request, otherwise 0.
    """

    route: RouteId
    encoded: bytes | Sequence[bytes]
    idempotency_keys: bytes
    waiter: _ResultDeferred
    received_s: float
    deadline_s: float
    size_bytes: int
    bulk_message_count: int


class _InFlightBatch(msgspec.Struct):
    """A batch of messages that was sent to the main process and awaits its results.

    Completed waiters become None; ``remaining`` counts the others.
    """

    waiters: list[_ResultDeferred | None]
    remaining: int
    size_bytes: int
    deadline_s: float


class ProposalClient:
    """A worker's client that forwards messages to the main process to be stored.

    The node's memory limit for queued bulk requests is split among `worker_count` workers.
    """

    def __init__(
        self,
        clock: Clock,
        link: WorkerIpcConnection,
        acknowledge_within_s: float,
        worker_count: int = 1,
    ) -> None:
        self._bulk_bytes_max = QUEUED_BULK_BYTES_MAX // worker_count
        self._bulk_bytes = 0
        self._clock = clock
        self._link = link
        self._timeout_s = acknowledge_within_s
        self.message_id_codec = MessageIdCodec()
        self._routes: dict[str, RouteId] = {}
        self._refusal: ProposalError | None = None
        self._refusals: dict[RouteId, ProposalError] = {}
        self.log_format_version = 0
        self.awaits_first_check = True
        self.closed_paths = frozenset[str]()
        self.route_masks: RouteMasks = ()
        self.chain_facts = ChainFacts()
        self.refused_count = 0
        """Number of requests rejected locally, without contacting the main process."""
        self._exit_error: DrainingError | None = None
        self._queue: deque[_QueuedProducerRequest] = deque()
        self._in_flight: dict[int, _InFlightBatch] = {}
        self._in_flight_bytes = 0
        self._last_batch_id = 0
        self._send_timer: Timer | None = None
        self._deadline_timer: Timer | None = None

    # --- crowd.producers.message_log.MessageLog ---

    def route_id(self, path: str) -> RouteId | None:
        """Return the id of the route at `path`, or None until the cluster has committed it."""
        return self._routes.get(path)

    def accept(
        self, route: RouteId, encoded_message: bytes, idempotency_digests: bytes = NO_KEY,
        received_s: float = 0.0,
    ) -> Deferred[Position | DuplicateOfStoredMessage]:  # fmt: skip
        """Store a message; fire with its position once it is durable on a quorum.

        The results and errors are those of `MessageLog.accept`. The Deferred completes within
        `acknowledge_within_s` plus `GRACE_S`.
        """
        refusal = self._local_rejection_error(route, idempotency_digests)
        if refusal is not None:
            return fail(refusal)
        size_bytes = len(encoded_message) + len(idempotency_digests) + MESSAGE_OVERHEAD_BYTES
        return self._enqueue(route, encoded_message, idempotency_digests, size_bytes, 0, received_s)

    def accept_bulk_request(
        self, route: RouteId, encoded_messages: Sequence[bytes], idempotency_keys: bytes = NO_KEY,
        received_s: float = 0.0,
    ) -> Deferred[BulkRequestResult]:  # fmt: skip
        """Store all messages of one bulk request atomically; fire once they are durable."""
        refusal = self._local_rejection_error(route, idempotency_keys)
        size_bytes = max_encoded_size_of_messages(encoded_messages, idempotency_keys)
        # One bulk request is always admitted, however small this worker's share of the limit.
        if refusal is None and self._bulk_bytes > max(0, self._bulk_bytes_max - size_bytes):
            refusal = RefusedError(QUEUE_FULL_DETAIL, retry_after_s=1)
        if refusal is not None:
            return fail(refusal)
        self._bulk_bytes += size_bytes
        return self._enqueue(
            route, encoded_messages, idempotency_keys, size_bytes, len(encoded_messages), received_s
        )

    def _local_rejection_error(self, route: RouteId, idempotency_keys: bytes) -> Exception | None:
        """Return the error with which to reject a request locally, if any, and count it.

        Retry delays are staggered, as in the proposer. A request with an idempotency key is
        forwarded anyway, unless the node is stopping: only the ledger knows whether it is already
        stored.
        """
        refusal: ProposalError | None = self._exit_error or self._refusal
        if refusal is None and self._refusals:
            refusal = self._refusals.get(route)
        if refusal is None or (idempotency_keys and not isinstance(refusal, DrainingError)):
            return None
        self.refused_count += 1
        if isinstance(refusal, BacklogFullError):
            return refusal.with_retry_after(with_jitter(refusal.retry_after_s, self.refused_count))
        return refusal

    def _enqueue(
        self, route: RouteId, encoded: bytes | Sequence[bytes], idempotency_keys: bytes,
        size_bytes: int, bulk_message_count: int, received_s: float,
    ) -> _ResultDeferred:  # fmt: skip
        accepted: _ResultDeferred = Deferred()
        now_s = self._clock.seconds()
        self._queue.append(
            _QueuedProducerRequest(
                route,
                encoded,
                idempotency_keys,
                accepted,
                received_s or now_s,
                now_s + self._timeout_s,
                size_bytes,
                bulk_message_count,
            )
        )
        if self._deadline_timer is None:
            self._deadline_timer = self._clock.callLater(DEADLINE_CHECK_S, self._expire_requests)
        if self._send_timer is None:
            self._send_timer = self._clock.callLater(0, self._on_send_timer)
        return accepted

    @property
    def has_pending_requests(self) -> bool:
        return bool(self._queue or self._in_flight)

    # --- Frames from the main process ---

    def apply_route_table_update(self, state: RouteTableUpdate) -> None:
        """Adopt the latest route ids and rejection errors. Raises MalformedFrameError."""
        refusal = None if state.refusal is None else error_from_wire(state.refusal)
        refusals: dict[RouteId, ProposalError] = {
            route: error_from_wire(refusal) for route, refusal in state.refusals
        }
        self.message_id_codec = state.ids
        self.log_format_version = state.log_format
        self.awaits_first_check = state.awaits_first_check
        self.closed_paths = frozenset(state.closed_paths)
        self.route_masks = tuple((name, int(mask, 16)) for name, mask in state.route_masks)
        self.chain_facts = ChainFacts(
            dict(state.definition_marks), state.stored_routes, state.known_routes
        )
        self._routes = {path: route for path, route, _ in state.routes}
        self._refusal, self._refusals = refusal, refusals

    def on_messages_stored(self, frame: MessagesStored) -> None:
        """Fire the Deferreds of the requests whose messages the frame reports as durable."""
        position = frame.position
        for waiter in self._pop_request_deferreds(frame.batch_id, frame.request_index, frame.count):
            if waiter is not None:
                waiter.callback(position)
            position = Position(position + 1)

    def on_duplicate_message(self, frame: DuplicateMessage) -> None:
        self._complete_request(
            frame.batch_id, frame.request_index, DuplicateOfStoredMessage(frame.position)
        )

    def on_bulk_request_stored(self, frame: BulkRequestStored) -> None:
        result = BulkRequestResult(frame.first, frame.count, frame.replayed)
        self._complete_request(frame.batch_id, frame.request_index, result)

    def _complete_request(self, batch_id: int, request_index: int, outcome: AcceptResult) -> None:
        for waiter in filter(None, self._pop_request_deferreds(batch_id, request_index, 1)):
            waiter.callback(outcome)

    def on_messages_rejected(self, frame: MessagesRejected) -> None:
        """Fail the Deferreds of the requests that the frame names. Raises MalformedFrameError."""
        error = error_from_wire(frame.refusal)
        for waiter in self._pop_request_deferreds(frame.batch_id, frame.request_index, frame.count):
            if waiter is not None:
                waiter.errback(error)

    def send_queued(self) -> None:
        """Send queued messages while the link is writable and the window has capacity."""
        while self._queue and self._link.writable and self._in_flight_bytes < WINDOW_BYTES:
            self._link.write([self._build_batch_frame()])

    def on_main_process_exit(self, reason: str) -> None:
        """Fail all pending and future requests, because the main process has exited."""
        self._exit_error = DrainingError(reason)
        for timer in (self._send_timer, self._deadline_timer):
            if timer is not None and timer.active():
                timer.cancel()
        while self._queue:
            self._dequeue().waiter.errback(NoQuorumError(f"{reason}; the message was not stored"))
        for batch in list(self._in_flight):
            self._fail_batch(batch, f"{reason}; the message may have been stored")

    # --- Internals ---

    def _on_send_timer(self) -> None:
        self._send_timer = None
        self.send_queued()

    def _dequeue(self) -> _QueuedProducerRequest:
        queued = self._queue.popleft()
        if queued.bulk_message_count:
            self._bulk_bytes -= queued.size_bytes
        return queued

    def _build_batch_frame(self) -> ProposeMessages:
        """Build a batch from the oldest queued messages, and record it as in flight."""
        first_s = self._queue[0].deadline_s
        routes: list[RouteId] = []
        messages: list[bytes] = []
        counts: list[int] = []
        keys: list[bytes] = []
        keyed_received_s: list[float] = []
        waiters: list[_ResultDeferred | None] = []
        size_bytes = 0
        shared = None
        while self._queue and len(messages) < PROPOSAL_MESSAGES_MAX:
            request = self._queue[0]
            if messages and (
                size_bytes + request.size_bytes > PROPOSAL_BYTES_MAX
                or len(messages) + request.bulk_message_count > PROPOSAL_MESSAGES_MAX
                or request.deadline_s > first_s + SPREAD_S
            ):
                break
            self._dequeue()
            size_bytes += request.size_bytes
            routes.append(request.route)
            counts.append(request.bulk_message_count)
            keys.append(request.idempotency_keys)
            if request.idempotency_keys:
                keyed_received_s.append(request.received_s)
            waiters.append(request.waiter)
            if isinstance(request.encoded, bytes):
                messages.append(request.encoded)
            elif type(bulk := request.encoded) is BulkMessages:  # its size admits no other request
                messages += bulk.bodies
                shared = bulk.prefix, bulk.suffix
            else:
                messages += request.encoded
        self._last_batch_id += 1
        self._in_flight[self._last_batch_id] = _InFlightBatch(
            waiters, len(waiters), size_bytes, first_s + GRACE_S
        )
        self._in_flight_bytes += size_bytes
        waited_s = self._clock.seconds() + self._timeout_s - first_s
        return ProposeMessages(
            self._last_batch_id, max(0, int(waited_s * 1e6)), tuple(routes), tuple(messages),
            tuple(counts) if any(counts) else (), tuple(keys) if any(keys) else (),
            int(min(keyed_received_s, default=0.0) * 1e6), shared,
        )  # fmt: skip

    def _pop_request_deferreds(
        self, batch_id: int, first_request_index: int, count: int
    ) -> list[_ResultDeferred | None]:
        """Remove and return the Deferreds of `count` consecutive requests of a batch in flight.

        A request that already has its result is represented by None.
        """
        batch = self._in_flight.get(batch_id)
        if batch is None:
            return []  # the whole batch was abandoned
        waiters = batch.waiters[first_request_index : first_request_index + count]
        batch.waiters[first_request_index : first_request_index + count] = [None] * len(waiters)
        batch.remaining -= len(waiters) - waiters.count(None)
        if not batch.remaining:
            del self._in_flight[batch_id]
            self._in_flight_bytes -= batch.size_bytes
            if self._queue and self._send_timer is None:
                self._send_timer = self._clock.callLater(0, self._on_send_timer)
        return waiters

    def _expire_requests(self) -> None:
        self._deadline_timer = None
        now_s = self._clock.seconds()
        while self._queue and self._queue[0].deadline_s <= now_s:
            reason = f"no quorum within {self._timeout_s:g} s; the message was not stored"
            self._dequeue().waiter.errback(
                NoQuorumError(reason, retry_after_s=TIMEOUT_RETRY_AFTER_S)
            )
        for batch_id in [n for n, batch in self._in_flight.items() if batch.deadline_s <= now_s]:
            self._fail_batch(
                batch_id,
                f"no response from the node's main process within {self._timeout_s:g} s; the message may have been stored",
            )
        if self.has_pending_requests:
            self._deadline_timer = self._clock.callLater(DEADLINE_CHECK_S, self._expire_requests)

    def _fail_batch(self, batch_id: int, reason: str) -> None:
        count = len(self._in_flight[batch_id].waiters)
        for waiter in filter(None, self._pop_request_deferreds(batch_id, 0, count)):
            waiter.errback(OutcomeUnknownError(reason, retry_after_s=TIMEOUT_RETRY_AFTER_S))
