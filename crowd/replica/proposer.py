"""Batching of producers' messages into proposals, and exactly-once acceptance (invariants I1, I2).

A proposal is identified by (session, number). It is sent to the leader, and resent with the same
number after a leader change or a timeout, until this node's own ledger shows that it was accepted.
Only then are its producers acknowledged. Nothing depends on a reply from the leader, so no reply
can be lost (pysyncobj defects D12, L6). After `acknowledge_within_s`, a message that was never sent
fails as not stored. Any other fails with an unknown outcome, because its entry may still commit.

Each message in an accepted batch has its own result: a new position or, if its idempotency key was
already known, the original's position or a rejection. The ledger returns the same results for a
resent proposal. The messages of one bulk request share one proposal and one result.

While new messages are being rejected, a duplicate whose key is in the local ledger is still
acknowledged, because the original is committed, unless it `may_miss_rejection`. A key that is unknown
locally is rejected, since another node's proposal with it may be in flight.

A request that was received before a rejection of its key is stale, and is never sent once this node
has applied the rejection (`crowd.replica.recent_rejections`). If it is already in a proposal, the
proposer replaces its session. The ledger then shows definitively which proposals were accepted, and the
other requests of the remaining ones are proposed again. So it does for a chain's outdated copy
(`crowd.replica.late_copies`).

The resend of an event whose first copy reached no consumer is not a duplicate: it is proposed under
another key (`crowd.ledger.resends`).

Reactor thread only. `accept_message` is on the hot path and allocates only one Deferred and one
struct. `accept_requests` takes a worker's batch and avoids the Deferred.
"""

from __future__ import annotations

import math
from collections import deque
from typing import TYPE_CHECKING, Any, Final, Protocol

from msgspec.structs import asdict
from twisted.internet.defer import Deferred, succeed
from twisted.logger import Logger

from crowd.model.command import (
    AcceptBulkRequest,
    AcceptMessages,
    OpenProposalSession,
    encode_command,
)
from crowd.model.copy_marks import may_hold_copy
from crowd.model.errors import (
    BacklogFullError,
    DrainingError,
    NoQuorumError,
    OutcomeUnknownError,
    RefusedError,
    RouteNotReplicatedError,
)
from crowd.model.histogram import LatencyHistogram
from crowd.model.idempotency import (
    MISMATCH,
    NO_KEY,
    is_event_id,
    pack_idempotency_key,
    shift_keys_within_batch,
    unpack_duplicate_message_ranges,
)
from crowd.model.message import DEFINITION_HEADER, BulkMessages, Position
from crowd.replica.late_copies import OUTDATED_COPY_DETAIL, has_late_copy
from crowd.replica.proposal import (
    BATCH_BYTES_MAX,
    MESSAGE_OVERHEAD_BYTES,
    PendingRequest,
    ProposedMessageBatch,
    max_encoded_size_of_messages,
    send_accept_result,
)
from crowd.replica.retry_after import with_jitter

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Mapping, Sequence

    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.ledger.sessions import ProposalSessionTable
    from crowd.model.clock import Clock, Timer
    from crowd.model.command import Command, SessionId
    from crowd.model.idempotency import BulkRequestResult, DuplicateOfStoredMessage
    from crowd.model.message import RouteId
    from crowd.replica.proposal import AcceptResultReceiver, MissedRejectionCheck, ProducerRequest
    from crowd.replica.recent_rejections import RecentRejections

IN_FLIGHT_MAX: Final = 4
"""Maximum proposals in flight. Above 1, so that an occasional producer need not wait for others."""
BATCH_MESSAGES_MAX: Final = 4096
"""Limits the work per entry: acknowledging 4,096 producers takes about 40 ms."""
QUEUED_BULK_BYTES_MAX: Final = 64 << 20
"""Maximum bytes of queued bulk requests. Each message repeats its request's headers, so together
they exceed the request body, and the limit on bodies is not sufficient.
"""
QUEUE_FULL_DETAIL: Final = "too many messages are queued for replication"
STALE_DETAIL: Final = (
    "another attempt with this idempotency key may have been rejected since this one arrived; "
    "the message was not stored"
)
UNSERVED_DETAIL: Final = (
    "this node's configuration of the route is outdated, or has just changed; "
    "the message was not stored"
)
BATCH_DELAY_S: Final = 0.001
"""Maximum time a message waits for others to share its entry (see `Proposer._schedule_flush`)."""
WAVE_MIN: Final = 8
"""Batch size from which producers are assumed to arrive in waves, so that waiting pays off."""
PIPELINE_MESSAGES_MIN: Final = 128
"""Batch size that is proposed immediately, even with another in flight: splitting costs little."""
PIPELINE_BYTES_MIN: Final = 1 << 18
"""Bytes of queued bulk requests with the same effect as `PIPELINE_MESSAGES_MIN` messages."""
RESEND_S: Final = 1.0
"""Timeout after which a proposal is resent. A leader change resends it immediately."""
ASSUMED_BYTES_PER_S: Final = 4 << 20
"""Assumed throughput. It extends the timeout, so that a large proposal is not resent in transit."""
TIMEOUT_RETRY_AFTER_S: Final = 5
"""Retry-After once `acknowledge_within` has expired. By default no election takes that long, so a
node has to come back first, which takes seconds. No jitter is needed: producers time out in the
order they arrived.
"""
DEADLINE_CHECK_S: Final = 0.05
"""Interval between deadline checks while producers are waiting."""


class RouteGate(Protocol):
    """Decides which queued messages may be proposed under the node's configuration file."""

    @property
    def is_open(self) -> bool:
        """False while the ledger lacks that file. Messages then wait in the queue."""

    def served_routes(self) -> Container[RouteId] | None:
        """Return the routes whose consumers receive what the file promises; None for all routes."""

    def undecided_tables(self) -> Sequence[ConsumerSettings]:
        """Return the tables that may yet apply: those of a file that is not logged, or of a refused route."""


class Proposer:
    """Write path that batches this node's messages into Raft proposals and reports the results.

    `send` submits a command to the leader and returns whether it could. `nonce` returns 16 random
    bytes.
    """

    _log = Logger()

    def __init__(
        self,
        node: str,
        clock: Clock,
        send: Callable[[Command, bytes], bool],
        nonce: Callable[[], bytes],
        rejections: RecentRejections,
        *,
        acknowledge_within_s: float,
    ) -> None:
        self._node = node
        self._clock = clock
        self._send = send
        self._new_nonce = nonce
        self._rejections = rejections
        self._checked_index = (
            0  # the proposals in flight were checked against rejections up to here
        )
        self._within_s = acknowledge_within_s
        self._ledger: Ledger | None = None
        self._checked_token: object = None  # the copies in flight were checked under these tables
        self._nonce = b""
        self._session: SessionId | None = None
        self._replaced_session: SessionId | None = None  # set until its successor is open
        self._number = 0
        self._last_batch_size = 0
        self._queue: deque[PendingRequest] = deque()
        self._queued_bulk_bytes = 0
        self._in_flight: dict[int, ProposedMessageBatch] = {}
        self._flush_timer: Timer | None = None
        self._flush_s = 0.0
        self._deadline_timer: Timer | None = None
        self._session_sent_s = float("-inf")
        self._drained: Deferred[None] | None = None
        self.refusal: RefusedError | None = None
        """Set by the engine to reject all new messages with this error."""
        self.refusals: Mapping[RouteId, RefusedError] = {}
        """Like `refusal`, but per route: for the routes of a consumer whose backlog is full."""
        self.route_gate: RouteGate | None = None
        self.may_miss_rejection: MissedRejectionCheck = lambda *_: False
        self.wait_refusal: Callable[[RouteId, bytes], str] = lambda *_: ""
        """Returns why a message's client would wait for the wrong consumer, if it would."""
        self.refused = 0
        """Number of requests rejected since startup."""
        self.acknowledged = LatencyHistogram()
        """Histogram of the time from submission to acknowledgement."""

    @property
    def has_waiting_producers(self) -> bool:
        return bool(self._queue or self._in_flight)

    @property
    def waiting_producer_count(self) -> int:
        in_flight = sum(len(each.requests) - each.notified for each in self._in_flight.values())
        return len(self._queue) + in_flight

    @property
    def retry_after_s(self) -> int:
        """Seconds of Retry-After for rejected producers (the longest of any route); 0 if none."""
        if self.refusal is not None:
            return self.refusal.retry_after_s
        return max((each.retry_after_s for each in self.refusals.values()), default=0)

    @property
    def has_open_session(self) -> bool:
        """Whether this node's proposer session, which deduplicates its proposals, is open."""
        return self._session is not None or self._replaced_session is not None

    @property
    def session(self) -> SessionId | None:
        """The session of new proposals; None until it is open, and while it is being replaced."""
        return self._session

    def replace_session(self) -> None:
        """Void the proposals in flight that the ledger has not accepted, and queue them again."""
        if self._session is not None:
            self._replaced_session = self._session
            self._request_new_session()
            self._send_due_proposals()

    def open_session(self, ledger: Ledger) -> None:
        """Register this process in the log, so that its resent proposals can be deduplicated.

        From now on, the caller must call `on_entries_applied` and `on_leader_changed`.
        """
        self._ledger = ledger
        self._nonce = self._new_nonce()
        self._check_timeouts()

    def accept_message(
        self, route: RouteId, message: bytes, idempotency_digests: bytes = NO_KEY,
        received_s: float = 0.0,
    ) -> Deferred[Position | DuplicateOfStoredMessage]:  # fmt: skip
        """Submit an encoded message; fire with its position once it is committed (invariant I1).

        `idempotency_digests` are the hashes of the key and of the request, if there is a key. If
        the key is already known, the Deferred fires with `DuplicateOfStoredMessage` or fails with
        KeyReusedError; this is immediate while new messages are being rejected. `received_s` is
        when the request arrived, on this machine's monotonic clock; 0 means now.

        It fails with RefusedError if the message is definitely not stored, and with
        OutcomeUnknownError if it may be. It always completes within `acknowledge_within_s`.
        """
        waiter: Deferred[Any] = Deferred()
        if self.refusal is not None or route in self.refusals:
            refusal = self.refusal or self.refusals[route]
            self._reject_unless_duplicate(
                waiter, refusal, route, idempotency_digests, 0, received_s
            )
            return waiter
        now_s = self._clock.seconds()
        size = len(message) + len(idempotency_digests) + MESSAGE_OVERHEAD_BYTES
        request = PendingRequest(
            route, message, waiter, received_s or now_s, now_s + self._within_s,
            idempotency_digests, size, 0,
        )  # fmt: skip
        self._queue.append(request)
        self._schedule_proposal_and_timeout()
        return waiter

    def accept_bulk_request(
        self, route: RouteId, messages: Sequence[bytes], idempotency_keys: bytes = NO_KEY,
        received_s: float = 0.0,
    ) -> Deferred[BulkRequestResult]:  # fmt: skip
        """Submit the encoded messages of one bulk request, to be stored atomically in one entry.

        `idempotency_keys` are records packed by `crowd.model.idempotency`, with offsets relative to
        the request. There must be 1 to `BATCH_MESSAGES_MAX` messages. If there is more than one,
        their `max_encoded_size_of_messages` must not exceed `BATCH_BYTES_MAX`. A larger request
        must be `BulkMessages`, and needs log format `LARGE_BULK_SINCE`.

        The Deferred fires with the request's result, or fails like that of `accept_message`. It
        fails with KeyReusedError if any key was used for a different request, and also with
        RefusedError if the queue would exceed `QUEUED_BULK_BYTES_MAX`.
        """
        waiter: Deferred[Any] = Deferred()
        self.accept_requests([(route, messages, idempotency_keys, waiter)], 0.0, received_s)
        return waiter

    def accept_requests(
        self, requests: Iterable[ProducerRequest], already_waited_s: float = 0.0,
        received_s: float = 0.0,
    ) -> None:  # fmt: skip
        """Submit several requests for storage in the log; each has its own result callback.

        They are handled as by `accept_message` and `accept_bulk_request`. `already_waited_s` is
        deducted from their timeout. Deadlines in the queue never decrease, so theirs may be
        extended to that of the preceding message.
        """
        now_s = self._clock.seconds()
        received_s, deadline_s = received_s or now_s, now_s + self._within_s - already_waited_s
        if self._queue:
            deadline_s = max(deadline_s, self._queue[-1].deadline_s)
        refusals, before = self.refusals, len(self._queue)
        for route, stored, keys, waiter in requests:
            refusal = self.refusal
            if refusal is None and refusals:
                refusal = refusals.get(route)
            if isinstance(stored, bytes):
                size, count = len(stored) + len(keys) + MESSAGE_OVERHEAD_BYTES, 0
            else:
                size, count = max_encoded_size_of_messages(stored, keys), len(stored)
                if refusal is None:
                    refusal = self._queue_full_error_for_bulk_request(stored, size)
            if refusal is not None:
                self._reject_unless_duplicate(waiter, refusal, route, keys, count, received_s)
                continue
            if count:
                self._queued_bulk_bytes += size
            self._queue.append(
                PendingRequest(route, stored, waiter, received_s, deadline_s, keys, size, count)
            )
        if len(self._queue) > before:
            self._schedule_proposal_and_timeout()

    def _queue_full_error_for_bulk_request(
        self, messages: Sequence[bytes], size_bytes: int
    ) -> RefusedError | None:
        """Return an error if the queue has no room for a bulk request. The first one always fits."""
        if type(messages) is not BulkMessages:
            count = len(messages)
            assert 0 < count <= BATCH_MESSAGES_MAX, "no messages, or too many for a batch"
            assert size_bytes <= BATCH_BYTES_MAX or count == 1, "bulk request too large for a batch"
        if self._queued_bulk_bytes and self._queued_bulk_bytes + size_bytes > QUEUED_BULK_BYTES_MAX:
            return RefusedError(QUEUE_FULL_DETAIL, retry_after_s=1)
        return None

    def _reject_unless_duplicate(
        self,
        waiter: AcceptResultReceiver,
        error: RefusedError,
        route: RouteId,
        idempotency_keys: bytes,
        bulk_message_count: int,
        received_s: float,
    ) -> None:
        """Fail a request with `error`, unless its idempotency keys show that it is already stored.

        `bulk_message_count` is 0 for a single message. Retry-After is staggered so that producers
        rejected together do not retry together.
        """
        # Without a quorum, the original may exist on this node only.
        if idempotency_keys and self._ledger is not None and not isinstance(error, NoQuorumError):
            if not bulk_message_count:
                idempotency_keys = pack_idempotency_key(0, idempotency_keys)
            idempotency_keys = self._ledger.keys_to_propose(route, idempotency_keys)
            if packed := self._ledger.find_duplicates(idempotency_keys, bulk_message_count or 1):
                duplicates = list(unpack_duplicate_message_ranges(packed))
                original = Position(duplicates[0][2])
                may_wait = not bulk_message_count and original != MISMATCH
                received_s = received_s or self._clock.seconds()
                if not (may_wait and self.may_miss_rejection(route, received_s, original)):
                    send_accept_result(waiter, original, 0, bulk_message_count, duplicates)
                    return
        self.refused += 1
        if isinstance(error, BacklogFullError):
            error = error.with_retry_after(with_jitter(error.retry_after_s, self.refused))
        waiter.errback(error)

    def _schedule_proposal_and_timeout(self) -> None:
        if self._deadline_timer is None:
            self._deadline_timer = self._clock.callLater(DEADLINE_CHECK_S, self._check_timeouts)
        if len(self._in_flight) < IN_FLIGHT_MAX:
            self._schedule_flush()

    def on_entries_applied(self) -> None:
        """Acknowledge the proposals that the ledger has accepted, and propose queued messages."""
        if self._ledger is None:
            return
        sessions = self._ledger.sessions
        if self._session is None:
            self._adopt_new_session(sessions)
        elif sessions.is_session_open(self._session):
            self._acknowledge_accepted_proposals(sessions, self._session)
            routes = (x for batch in self._in_flight.values() for x in batch.command.routes)
            if self._in_flight and self._ledger.refuses_batch_on(self._node, routes):
                self.replace_session()  # which saves the requests on other routes
            elif self._in_flight and self._checked_token is not self._ledger.subscriptions_token:
                self._checked_token = self._ledger.subscriptions_token
                self._resend_or_void_copies()
        else:
            self._reopen_session()
        if self._session is None:
            return
        if self._checked_index != self._rejections.last_index:
            self._send_due_proposals()
        if self._queue and len(self._in_flight) < IN_FLIGHT_MAX:
            self._schedule_flush()
        elif self._drained is not None:
            self._propose_queued_messages()

    def _acknowledge_accepted_proposals(
        self, sessions: ProposalSessionTable, session: SessionId
    ) -> None:
        for number in list(self._in_flight):
            position = sessions.first_position_of_proposal(session, number)
            if position is not None:
                batch = self._in_flight.pop(number)
                self._last_batch_size = len(batch.requests)
                self._record_ack_latencies(batch)
                duplicates = sessions.duplicate_messages_of_proposal(session, number)
                assert self._ledger is not None
                batch.notify_committed(
                    position,
                    duplicates,
                    self._ledger.has_abandoned_original,
                    self.may_miss_rejection,
                    self._unreceived_routes(batch, self._ledger),
                )

    def _unreceived_routes(self, batch: ProposedMessageBatch, ledger: Ledger) -> list[RouteId]:
        """Return a batch's routes that this node has begun to refuse, and that no consumer receives.

        From format 6, the ledger accepts such a batch only if the node runs a file that is not logged.
        """
        served = None if self.route_gate is None else self.route_gate.served_routes()
        if served is None:
            return []
        refused = (each for each in set(batch.command.routes) if each not in served)
        return [each for each in refused if not ledger.received_routes() >> each & 1]

    def _record_ack_latencies(self, batch: ProposedMessageBatch) -> None:
        """Record how long each producer in a committed batch waited for its acknowledgement."""
        until_s = self._clock.seconds() + self._within_s
        self.acknowledged.observe_sorted_descending(
            [until_s - each.deadline_s for each in batch.requests[batch.notified :]]
        )

    def on_leader_changed(self) -> None:
        """Resend every proposal, because the old leader may have lost it."""
        self._session_sent_s = float("-inf")
        for batch in self._in_flight.values():
            batch.sent_s = float("-inf")
        self._send_due_proposals()

    def on_leader_caught_up(self) -> None:
        """Resend the proposals with keys or copies, which a leader drops until it has applied earlier terms."""
        for batch in self._in_flight.values():
            if batch.command.keys or may_hold_copy(batch.encoded):
                batch.sent_s = -math.inf
        self._send_due_proposals()

    def drain(self) -> Deferred[None]:
        """Reject new messages. The Deferred fires when no producer is waiting any more."""
        self.refusal = DrainingError("this node is stopping")
        if not self.has_waiting_producers:
            return succeed(None)
        self._drained = Deferred()
        return self._drained

    def stop(self) -> None:
        """Cancel the timers and fail every waiting request: not stored, or outcome unknown."""
        for timer in (self._flush_timer, self._deadline_timer):
            if timer is not None and timer.active():
                timer.cancel()
        self._flush_timer = self._deadline_timer = None
        self.refusal = DrainingError("this node is stopping")
        while self._queue:
            self._fail_oldest_queued(DrainingError("this node is stopping"))
        for number in list(self._in_flight):
            self._time_out_requests_in_proposal(number, float("inf"), "this node is stopping")

    def _schedule_flush(self) -> None:
        """Propose the queued messages now, after this reactor iteration, or shortly after.

        The number of proposals in flight must be below its limit.

        An entry costs three nodes about 0.5 ms of work regardless of its size. Under light load, a
        message is proposed at the end of the iteration if nothing is in flight, and otherwise
        within `BATCH_DELAY_S`; it would wait as long at the leader anyway. Under heavy load,
        producers arrive in waves, because those acknowledged together post again together. A batch
        then waits up to `BATCH_DELAY_S` to reach the size of the previous one, and a second batch
        is sent concurrently only if it is large.
        """
        count, is_wave = len(self._queue), self._last_batch_size >= WAVE_MIN
        if count >= PIPELINE_MESSAGES_MIN or self._queued_bulk_bytes >= PIPELINE_BYTES_MIN:
            if type(self._queue[-1].stored) is BulkMessages:
                # Encoding it has just taken long, so let the reactor serve peers first.
                self._schedule_proposal_within(BATCH_DELAY_S)
            else:
                self._propose_queued_messages()
        elif not self._in_flight and not (is_wave and count < self._last_batch_size):
            self._schedule_proposal_within(0)
        # A timer that is already set is due within `BATCH_DELAY_S`.
        elif self._flush_timer is None and not (self._in_flight and is_wave):
            self._schedule_proposal_within(BATCH_DELAY_S)

    def _schedule_proposal_within(self, delay_s: float) -> None:
        """Propose the queued messages within `delay_s`, unless that is already due sooner."""
        flush_s = self._clock.seconds() + delay_s
        if self._flush_timer is not None:
            if self._flush_s <= flush_s:
                return
            self._flush_timer.cancel()
        self._flush_s = flush_s
        self._flush_timer = self._clock.callLater(delay_s, self._propose_queued_messages)

    def _propose_queued_messages(self) -> None:
        """Propose queued messages, up to the limit of proposals in flight."""
        if self._flush_timer is not None:
            if self._flush_timer.active():
                self._flush_timer.cancel()
            self._flush_timer = None
        while self._queue and self._session is not None and len(self._in_flight) < IN_FLIGHT_MAX:
            gate = self.route_gate
            if gate is not None and not gate.is_open:
                break
            served = None if gate is None else gate.served_routes()
            self._move_queued_messages_into_proposal(self._session, served)
        self._send_due_proposals()
        if self._drained is not None and not self.has_waiting_producers:
            drained, self._drained = self._drained, None
            drained.callback(None)

    def _move_queued_messages_into_proposal(
        self, session: SessionId, served: Container[RouteId] | None
    ) -> None:
        """Make the oldest queued messages that fit in one log entry a proposal, ready to send.

        Stale requests and outdated copies among them are refused instead, and so are those with a
        `wait_refusal`, or on routes not in `served`.
        """
        routes: list[RouteId] = []
        messages: list[bytes] = []
        requests: list[PendingRequest] = []
        refused: list[tuple[PendingRequest, RefusedError]] = []
        keys: list[bytes] = []
        size = 0
        queue = self._queue
        while queue:
            request = queue[0]
            stored, key, count = request.stored, request.keys, request.bulk_count
            size += request.size_bytes
            is_full = size > BATCH_BYTES_MAX or len(messages) + (count or 1) > BATCH_MESSAGES_MAX
            if is_full and messages:
                break
            queue.popleft()
            is_served = served is None or request.route in served
            reason = self.wait_refusal(request.route, stored) if isinstance(stored, bytes) else ""
            if (count or DEFINITION_HEADER in stored) and self._is_outdated_copy(stored):
                reason = OUTDATED_COPY_DETAIL
            if count:
                self._queued_bulk_bytes -= request.size_bytes
            if reason or not is_served:
                refused.append((request, RouteNotReplicatedError(reason or UNSERVED_DETAIL)))
                continue
            if not (key or count):  # a shortcut for the usual case
                routes.append(request.route)
                messages.append(stored)  # type: ignore[arg-type]  # one message, as `count` is 0
                requests.append(request)
                continue
            # This test spares other keys the lookup.
            if is_event_id(key) and self._ledger is not None:
                request.key_records = self._ledger.keys_to_propose(
                    request.route, request.key_records
                )
                key = request.keys
            if key:
                if self._rejections.last_index and self._is_stale(request):
                    refused.append((request, RefusedError(STALE_DETAIL, retry_after_s=1)))
                    continue
                offset = len(messages)
                keys.append(
                    shift_keys_within_batch(key, offset)
                    if count
                    else pack_idempotency_key(offset, key)
                )
            if isinstance(stored, bytes):
                routes.append(request.route)
                messages.append(stored)
            else:
                routes += [request.route] * count
                messages += stored.bodies if type(stored) is BulkMessages else stored
            requests.append(request)
        if requests:
            self._add_proposal(session, requests, routes, messages, b"".join(keys))
        self._refuse_all(refused)  # last, because a producer that gets a response may post again

    def _refuse_all(self, refused: Iterable[tuple[PendingRequest, RefusedError]]) -> None:
        for request, error in refused:
            self.refused += 1
            request.waiter.errback(error)

    def _add_proposal(
        self, session: SessionId, requests: list[PendingRequest], routes: list[RouteId],
        messages: list[bytes], keys: bytes,
    ) -> None:  # fmt: skip
        self._number += 1
        low = min(self._in_flight, default=self._number)
        accept = AcceptMessages(session, self._number, low, tuple(routes), tuple(messages), keys)
        if type(bulk := requests[0].stored) is BulkMessages:  # its size admits no other request
            accept = AcceptBulkRequest(**asdict(accept), prefix=bulk.prefix, suffix=bulk.suffix)
        self._in_flight[self._number] = ProposedMessageBatch(
            accept, encode_command(accept), requests
        )

    def _fail_oldest_queued(self, error: RefusedError) -> None:
        request = self._queue.popleft()
        if request.bulk_count:
            self._queued_bulk_bytes -= request.size_bytes
        request.waiter.errback(error)

    def _send_due_proposals(self) -> None:
        now = self._clock.seconds()
        if self._checked_index != self._rejections.last_index:
            self._check_proposals_against_rejections()
        if self._session is None:
            if self._nonce and now - self._session_sent_s >= RESEND_S:
                opening = OpenProposalSession(node=self._node, nonce=self._nonce)
                if self._send(opening, encode_command(opening)):
                    self._session_sent_s = now
            return
        for batch in self._in_flight.values():
            again_s = RESEND_S + len(batch.encoded) // ASSUMED_BYTES_PER_S
            if now - batch.sent_s >= again_s and self._send(batch.command, batch.encoded):
                batch.was_sent = True
                batch.sent_s = now

    def _check_timeouts(self) -> None:
        """Fail the requests whose deadline has passed, and resend timed-out proposals."""
        self._deadline_timer = None
        now = self._clock.seconds()
        while self._queue and self._queue[0].deadline_s <= now:
            detail = f"no quorum within {self._within_s:g} s; the message was not stored"
            self._fail_oldest_queued(NoQuorumError(detail, retry_after_s=TIMEOUT_RETRY_AFTER_S))
        for number in list(self._in_flight):
            detail = f"no acknowledgement within {self._within_s:g} s"
            self._time_out_requests_in_proposal(number, now, detail, TIMEOUT_RETRY_AFTER_S)
        self._propose_queued_messages()
        if self._session is None or self.has_waiting_producers:
            self._deadline_timer = self._clock.callLater(DEADLINE_CHECK_S, self._check_timeouts)

    def _time_out_requests_in_proposal(
        self, proposal_number: int, now_s: float, detail: str, retry_after_s: int = 1
    ) -> None:
        """Fail the requests of an in-flight proposal whose deadline is at or before `now_s`.

        A proposal with no request left is dropped, and its number is never reused.
        """
        batch = self._in_flight[proposal_number]
        requests = batch.requests
        while batch.notified < len(requests) and requests[batch.notified].deadline_s <= now_s:
            waiter = requests[batch.notified].waiter
            batch.notified += 1
            if batch.was_sent:
                reason = f"{detail}; the message may have been stored"
                waiter.errback(OutcomeUnknownError(reason, retry_after_s=retry_after_s))
            else:
                reason = f"{detail}; the message was not stored"
                waiter.errback(NoQuorumError(reason, retry_after_s=retry_after_s))
        if batch.notified == len(requests):
            del self._in_flight[proposal_number]
        elif batch.notified and not batch.was_sent:
            batch.drop_timed_out_messages()

    # --- Stale requests and sessions ---

    def _is_stale(self, request: PendingRequest) -> bool:
        return self._rejections.is_stale(request.key_records, request.received_s)

    def _is_outdated_copy(self, stored: bytes | Sequence[bytes]) -> bool:
        """Check a request, whose messages all have the same headers."""
        first = stored if isinstance(stored, bytes) else stored[0]
        return self._ledger is not None and has_late_copy(self._ledger, self._node, first)

    def _resend_or_void_copies(self) -> None:
        """Handle the proposals that the leader may have dropped because of an edit."""
        batches = [each for each in self._in_flight.values() if may_hold_copy(each.encoded)]
        if any(self._is_outdated_copy(x.stored) for each in batches for x in each.requests):
            self.replace_session()
        elif batches:
            for each in batches:
                each.sent_s = -math.inf
            self._send_due_proposals()

    def _check_proposals_against_rejections(self) -> None:
        """Stop or resend the proposals with a key that was freed since the last check.

        This must precede every send, because the leader takes this node's applied index as proof
        that the proposal has no stale request.
        """
        checked_index, self._checked_index = self._checked_index, self._rejections.last_index
        if self._session is None or self._ledger is None:
            return  # their requests are checked when they are proposed again
        sessions = self._ledger.sessions
        for number, batch in self._in_flight.items():
            is_accepted = sessions.first_position_of_proposal(self._session, number) is not None
            if is_accepted or not self._rejections.was_rejected_after(
                batch.command.keys, checked_index
            ):
                continue
            if any(map(self._is_stale, batch.requests)):
                # Copies that were already sent cannot be recalled, but closing the session voids them.
                self._replaced_session = self._session
                self._request_new_session()
                return
            batch.sent_s = -math.inf  # the leader has dropped the earlier copies

    def _adopt_new_session(self, sessions: ProposalSessionTable) -> None:
        """Start using the requested session, if the ledger has opened it."""
        opened = sessions.find_open_session(self._node, self._nonce)
        if opened is None:
            if sessions.was_nonce_used(self._node, self._nonce):  # and it is already closed
                self._request_new_session()
            return
        if self._replaced_session is not None:
            self._requeue_unaccepted_requests(sessions, self._replaced_session)
        self._session, self._replaced_session, self._number = opened, None, 0

    def _requeue_unaccepted_requests(
        self, sessions: ProposalSessionTable, closed: SessionId
    ) -> None:
        """Acknowledge a closed session's accepted proposals, and queue the others' requests again."""
        if sessions.node_name(closed) is None:  # the ledger has dropped the session's results
            self._abandon_proposals()
        self._acknowledge_accepted_proposals(sessions, closed)
        requests = [
            request
            for batch in self._in_flight.values()
            for request in batch.requests[batch.notified :]
        ]
        self._in_flight.clear()
        self._queue.extendleft(reversed(requests))
        self._queued_bulk_bytes += sum(each.size_bytes for each in requests if each.bulk_count)

    def _reopen_session(self) -> None:
        """Open a new session after another process with this node's name closed the current one."""
        self._log.warn(
            "session {session} was closed by another process with this node's name; opening a new "
            "one. After a restart, this is usually the node's previous process",
            session=self._session,
        )
        self._request_new_session()
        self._abandon_proposals()

    def _abandon_proposals(self) -> None:
        for number in list(self._in_flight):
            self._time_out_requests_in_proposal(
                number, float("inf"), "this node's session was closed"
            )

    def _request_new_session(self) -> None:
        self._session = None
        self._nonce = self._new_nonce()
        self._session_sent_s = float("-inf")
        if self._deadline_timer is None:
            self._deadline_timer = self._clock.callLater(DEADLINE_CHECK_S, self._check_timeouts)
