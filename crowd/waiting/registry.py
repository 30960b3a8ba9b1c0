"""Registry of a node's waiting clients, which subscribes to their results at the leader.

Only the leader delivers messages, so a node registers each wait with the leader, either locally or
over the peer connection (`crowd.peers.wire.SubscribeToDelivery`). The leader's side is
``crowd.waiting.table``, and ``crowd.waiting.client`` builds the HTTP
response. A wait does not affect its message, which is already accepted.

A wait continues across a leader change. The old leader may have logged a rejection, and the client
must not get 200 for that write. If the outcome is known but the response is lost, the client gets
502.

Invariant: a write that the API may reject gets crowd's own 200 only if the leader has *released*
its wait, and will therefore log no rejection. When such a wait runs out, the node subscribes once
more with no time left. The leader responds at once, or after it has committed a rejection. Without
a response the client gets 503. The same applies to a client that cannot wait at all.
"""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.internet.defer import Deferred, succeed

from crowd.model.errors import CorruptEntryError, MalformedMessageError
from crowd.model.message import ConsumerId, Position, decode_message
from crowd.peers.wire import (
    INLINE_BODY_BYTES_MAX,
    LEGACY_BODY_BYTES_MAX,
    ClientClosedNotice,
    DeliveryResultNotice,
    ResponseBodyChunk,
    ResponseBodyChunkAck,
    SubscribeToDelivery,
)
from crowd.waiting.api_choice import ApiChoice, upstream_paths
from crowd.waiting.duplicates import is_same_client
from crowd.waiting.marks import MarkReader, api_of, awaited_consumer
from crowd.waiting.results import (
    DEAD_WITHOUT_RESPONSE,
    KEY_OF_ANOTHER_CLIENT,
    LOST,
    NO_MEMORY,
    REJECTION_UNKNOWN,
    build_502_response_unavailable,
)
from crowd.waiting.retry_results import retry_result
from crowd.waiting.states import Phase
from crowd.waiting.table import UNKNOWN, WaitingClientResult
from crowd.waiting.transfer import (
    CHUNKS_SINCE,
    ConsumerResponseChunker,
    ConsumerResponseReassembler,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from crowd.config.configuration import Configuration
    from crowd.model.clock import Clock, Timer
    from crowd.model.message import RouteId
    from crowd.replica.engine import RaftEngine
    from crowd.replica.peer_dispatcher import DeliveryWaitMessage
    from crowd.waiting.table import FinalDeliveryState, WaiterTable

WAITS_MAX: Final = 1_024
"""Maximum concurrent waits per node. Each holds a connection but no body: about 1 KiB."""

DRAIN_S: Final = 7.5
"""How long a stopping node still waits for responses. With `RELEASE_TIMEOUT_S`, that is just within
the time that it gives its requests in flight (`crowd.producers.ingress.DRAIN_S`).
"""

RELEASE_TIMEOUT_S: Final = 2.0
"""How long an expired wait awaits its release: enough for an election."""

RELEASE_RETRY_S: Final = 0.25

RELEASE_SINCE: Final = 4
"""The oldest supported log format of a leader that responds to a request for a release."""

CLOSED_NOTICE_SINCE: Final = 5
"""The oldest supported log format of a peer that sends and accepts `ClientClosedNotice`."""

_NO_TIME_LEFT_S: Final = 0.001
"""The shortest wait on the wire, which requests a release. A wait of 0 is a cancellation."""

_WaitKey = tuple[Position, ConsumerId]
"""Key of a wait. A retry with the same idempotency key may wait for a different consumer."""

_LOCAL_NODE: Final = ""
"""Requester name of the local node. No peer has an empty name."""


class ResponseWaitCounters(msgspec.Struct):
    """Counts of how producers' waits for a consumer's response ended.

    ``late`` waits timed out, ``unknown`` ones had no determinable outcome, and ``gone`` ones ended
    because the producer disconnected.
    """

    delivered: int = 0
    rejected: int = 0
    dead: int = 0
    filtered: int = 0
    settled: int = 0
    late: int = 0
    unknown: int = 0
    gone: int = 0


class _Subscription(msgspec.Struct):
    """This node's waits for one message. A retry with the same idempotency key shares them."""

    waits: dict[Deferred[WaitingClientResult | None], tuple[Timer, float]] = {}
    """Each client's timeout and deadline."""
    phase: Phase = Phase.SUBSCRIBED
    release_retry: Timer | None = None
    is_rejectable: bool = False
    """Whether a rejection that no client here has seen could have dropped the write."""


class WaitingClientRegistry:
    """Registry of this node's HTTP clients that wait for a consumer's response to their message."""

    def __init__(self, clock: Clock, engine: RaftEngine, waiters: WaiterTable) -> None:
        self._apis = ApiChoice(engine.ledger)
        self.upstream_routes: Collection[str] = ()
        """Paths of the routes with ``response_from = "upstream"``, where a rejection drops the write."""
        self.counters = ResponseWaitCounters()
        self._clock = clock
        self._engine = engine
        self._waiters = waiters
        self._subscriptions: dict[_WaitKey, _Subscription] = {}
        self._sender = ConsumerResponseChunker(clock, engine.peers.send)
        self._receiver = ConsumerResponseReassembler()
        self.in_flight = 0
        self._resend_scheduled = False
        self._closed = False
        self._drain_ends_s = math.inf
        self._marks = MarkReader(engine)
        self._changed_s = -math.inf
        self._former_routes: set[str] = set()  # those that were among `upstream_routes`
        engine.proposer.may_miss_rejection = self._may_miss_rejection
        engine.peers.await_hooks.append(self._on_peer_message)
        engine.leader_hooks.append(self._on_leader_changed)

    def configure(self, configuration: Configuration) -> None:
        before = self._apis.subscriptions, self.upstream_routes
        self.upstream_routes = paths = upstream_paths(configuration)
        self._apis = ApiChoice(self._engine.ledger, configuration.consumer_settings, paths)
        self._engine.proposer.wait_refusal = self._apis.refusal
        if before != (self._apis.subscriptions, self.upstream_routes):
            self._changed_s = self._clock.seconds()
            self._former_routes = self._former_routes.union(before[1]) - self.upstream_routes

    def _may_miss_rejection(self, route: RouteId, received_s: float, original: Position) -> bool:
        """Return whether a duplicate would not wait for the API that can drop its original."""
        ledger = self._engine.ledger
        if received_s > self._changed_s and ledger.route_path(route) in self.upstream_routes:
            return self._apis.is_missing(route) or bool(
                self._marks.possible_rejecters(original) - {self.consumer_to_wait_for(route)}
            )
        return ledger.was_rejected_by_consumer(original) or bool(
            self._marks.possible_rejecters(original)
        )

    def consumer_to_wait_for(self, route: RouteId) -> ConsumerId | None:
        """Return the consumer whose response goes back to the clients of `route`, or None."""
        return self._apis.of_route(route).consumer

    def wait_for_delivery_result(
        self, position: Position, consumer: ConsumerId, within_s: float, fingerprint: bytes = b""
    ) -> Deferred[WaitingClientResult | None]:
        """Fire with the message's outcome for `consumer`, or None if a plain 200 is due."""
        if fingerprint and (result := self._check_duplicate((position, consumer), fingerprint)):
            self.counters.unknown += 1
            return succeed(None if result == UNKNOWN else result)
        key = (position, consumer)
        if self._closed or self.in_flight >= WAITS_MAX or not within_s:
            return self._release_without_waiting(key)
        pending: Deferred[WaitingClientResult | None] = Deferred()
        if self._drain_ends_s != math.inf:
            within_s = max(
                _NO_TIME_LEFT_S, min(within_s, self._drain_ends_s - self._clock.seconds())
            )
        timer = self._clock.callLater(within_s, self._on_wait_timeout, key, pending)
        known = self._subscriptions.get(key)
        subscription = self._subscriptions[key] = known or _Subscription()
        # A rejection frees the key, so a duplicate of a settled write needs no such caution.
        subscription.is_rejectable |= self._may_be_rejected(key) or (
            not fingerprint and self._engine.ledger.may_have_forgotten_rejection(position)
        )
        subscription.waits[pending] = timer, self._clock.seconds() + within_s
        self.in_flight += 1
        if (known and known.phase.is_releasing) or self._try_subscribe_to_delivery(key, within_s):
            return pending
        if self._may_be_rejected(key):  # the leader may have an earlier wait with the same key
            self._end_wait(key)
        else:
            self._respond_to_clients(key, UNKNOWN)
        return pending

    def _release_without_waiting(self, key: _WaitKey) -> Deferred[WaitingClientResult | None]:
        """Fire as soon as a client may have crowd's own 200, or with what it gets instead.

        This can exceed `WAITS_MAX`, for a round trip to the leader or at most `RELEASE_TIMEOUT_S`.
        Each such wait has a connection, and those are limited.
        """
        if not self._may_be_rejected(key):
            self.counters.unknown += 1
            known = self._locally_known_outcome(key)
            return succeed(known if known and known.state in {"rejected", "dead"} else None)
        known_subscription = self._subscriptions.get(key)
        # A release would also end the wait of this client's other request.
        if self._closed or (known_subscription and not known_subscription.phase.is_releasing):
            self.counters.unknown += 1
            return succeed(REJECTION_UNKNOWN)
        pending: Deferred[WaitingClientResult | None] = Deferred()
        timer = self._clock.callLater(RELEASE_TIMEOUT_S, self._end_wait, key)
        subscription = self._subscriptions[key] = known_subscription or _Subscription(
            is_rejectable=True
        )
        subscription.waits[pending] = timer, self._clock.seconds()
        self.in_flight += 1
        self._end_wait(key)
        return pending

    def _check_duplicate(self, key: _WaitKey, fingerprint: bytes) -> WaitingClientResult | None:
        """Return a duplicate's result if it must not get the response to the original, else None."""
        (position, consumer), engine = key, self._engine
        try:
            location = engine.ledger.locate_message(position)
            stored = engine.reader.read_message(location.index, location.offset)
            original = decode_message(stored)
        except LookupError, CorruptEntryError, MalformedMessageError:
            stored, original = b"", None
        former = retry_result(
            engine.ledger, *key, awaited_consumer(stored), is_rejectable=bool(api_of(stored))
        )
        if not self._is_response_relayed(key):
            return former
        if original is None:
            # Compacted, erased or corrupt: the client is unknown, so it gets only the state.
            state = engine.ledger.final_outcome(consumer, position)
            if state is None:
                return REJECTION_UNKNOWN if self._may_be_rejected(key) else UNKNOWN
            return former or (
                DEAD_WITHOUT_RESPONSE if state == "dead" else WaitingClientResult(state)
            )
        keeps_host = engine.ledger.consumers[consumer].settings.keep_host
        is_same = is_same_client(fingerprint, original.headers, keeps_host=keeps_host)
        return former if is_same else KEY_OF_ANOTHER_CLIENT

    def _try_subscribe_to_delivery(self, key: _WaitKey, within_s: float) -> bool:
        """Ask the leader to forward a consumer's response; return False if it is unreachable."""
        raft = self._engine.raft
        if raft.is_leader:
            self._subscribe_to_delivery_as_leader(
                *key, within_s, _LOCAL_NODE, partial(self._on_leader_result, key)
            )
            return True
        query = SubscribeToDelivery(*key, max(1, int(within_s * 1000)))
        return raft.leader is not None and self._engine.peers.send(raft.leader, query)

    def report_client_closed(self, position: Position, consumer: ConsumerId) -> None:
        """Tell the leader that a client may not read its response. A later leader assumes that."""
        engine, leader = self._engine, self._engine.raft.leader
        if engine.raft.is_leader:
            self._waiters.record_closed_client(consumer, position)
        elif leader and engine.formats.peer_supports_format(leader, CLOSED_NOTICE_SINCE):
            engine.peers.send(leader, ClientClosedNotice(position, consumer))

    def cancel_delivery_wait(
        self,
        position: Position,
        consumer: ConsumerId,
        pending: Deferred[WaitingClientResult | None],
    ) -> None:
        """Stop waiting for a consumer's response because the client left. `pending` will not fire."""
        key = (position, consumer)
        subscription = self._subscriptions.get(key)
        wait = None if subscription is None else subscription.waits.pop(pending, None)
        if wait is None:
            return
        _cancel_if_active(wait[0])
        self.in_flight -= 1
        self.counters.gone += 1
        self._unsubscribe_from_unawaited_delivery(key)

    def _unsubscribe_from_unawaited_delivery(self, key: _WaitKey) -> None:
        """Cancel a message's wait at the leader if no client of this node waits for it any more."""
        if self._subscriptions[key].waits:
            return
        position, consumer = key
        _cancel_if_active(self._subscriptions.pop(key).release_retry)
        leader = self._engine.raft.leader
        if self._engine.raft.is_leader:
            self._waiters.abandon_wait(consumer, position, _LOCAL_NODE)
        elif leader is not None:
            self._engine.peers.send(leader, SubscribeToDelivery(position, consumer, 0))

    def start_graceful_shutdown(self) -> None:
        """End all waits within `DRAIN_S`, including those of requests that are still being stored."""
        self._drain_ends_s = self._clock.seconds() + DRAIN_S
        if self._subscriptions:
            self._clock.callLater(DRAIN_S, self._end_all_waits)

    def close(self) -> None:
        """Reject new waits and end the active ones immediately."""
        self._closed = True
        for key in list(self._subscriptions):
            self._end_wait_without_release(key)

    def _subscribe_to_delivery_as_leader(
        self, position: Position, consumer: ConsumerId, within_s: float, subscriber_node: str,
        on_result: Callable[[WaitingClientResult], None],
    ) -> None:  # fmt: skip
        """On the leader, arrange to call `on_result` when `consumer` has responded to a message.

        The leader may not know the message yet: a follower can apply an entry before it.
        """
        ledger, now_s = self._engine.ledger, self._clock.seconds()
        exists = consumer in ledger.consumers
        outcome: FinalDeliveryState | None = (
            ledger.final_outcome(consumer, position) if exists else "unknown"
        )
        was_abandoned = self._waiters.is_abandoned(consumer, position)
        self._waiters.add_waiter(
            consumer, position, subscriber_node, on_result, now_s, now_s + within_s, outcome
        )
        # A new leader must first apply its predecessor's entries, which may have a rejection.
        if within_s <= _NO_TIME_LEFT_S and self._engine.is_leading:
            self._waiters.release_waiter(consumer, position, subscriber_node)
            if was_abandoned:
                self._waiters.record_half_close(consumer, position)

    def _on_peer_message(self, peer: str, message: DeliveryWaitMessage) -> None:
        position, consumer = Position(message.position), ConsumerId(message.consumer)
        if isinstance(message, ResponseBodyChunkAck):
            self._sender.on_chunk_acknowledged(peer, message)
        elif isinstance(message, ResponseBodyChunk):
            self._engine.peers.send(peer, ResponseBodyChunkAck(position, consumer, 0))
            if (result := self._receiver.reassemble(peer, message)) is not None:
                self._on_leader_result((position, consumer), result)
        elif isinstance(message, DeliveryResultNotice):
            result = WaitingClientResult(
                message.state, message.status, message.headers, message.body
            )
            self._on_leader_result((position, consumer), result)
        elif isinstance(message, ClientClosedNotice):
            self._record_closed_client_of_peer(position, consumer)
        elif not self._engine.raft.is_leader:
            # Only a leader may allow a 200. Newer peers ask the next one, but older ones need this.
            if not self._engine.formats.peer_supports_format(peer, RELEASE_SINCE):
                self._send_response_to_peer(peer, position, consumer, UNKNOWN)
        elif message.within_ms:
            if not self._engine.formats.peer_supports_format(peer, CLOSED_NOTICE_SINCE):
                self._record_closed_client_of_peer(position, consumer)  # it would not report one
            on_result = partial(self._send_response_to_peer, peer, position, consumer)
            self._subscribe_to_delivery_as_leader(
                position, consumer, message.within_ms / 1000, peer, on_result
            )
        elif self._engine.formats.peer_supports_format(peer, RELEASE_SINCE):
            self._waiters.abandon_wait(consumer, position, peer)
        else:  # an older peer also cancels a wait that it ends with a 200
            self._waiters.remove_waiter(consumer, position, peer)

    def _record_closed_client_of_peer(self, position: Position, consumer: ConsumerId) -> None:
        if self._engine.raft.is_leader and consumer in self._engine.ledger.consumers:
            self._waiters.record_closed_client(consumer, position)

    def _send_response_to_peer(
        self, peer: str, position: Position, consumer: ConsumerId, result: WaitingClientResult
    ) -> None:
        """Send a response to a peer, or an error if it is too large for the peer's version."""
        version = self._engine.formats.supported_formats().get(peer) or 1
        if len(result.body) > (INLINE_BODY_BYTES_MAX if version > 1 else LEGACY_BODY_BYTES_MAX):
            if version < CHUNKS_SINCE:
                reason = f"its response is too large for the older version that {peer} runs"
                result = build_502_response_unavailable(result.state, reason)
            elif self._sender.try_send_in_chunks(peer, position, consumer, result):
                return
            else:
                result = build_502_response_unavailable(result.state, NO_MEMORY)
        notice = DeliveryResultNotice(
            position, consumer, result.state, result.status, result.headers, result.body
        )
        self._engine.peers.send(peer, notice)

    def _on_leader_result(self, key: _WaitKey, result: WaitingClientResult) -> None:
        subscription = self._subscriptions.get(key)
        if subscription is None:
            return  # late or unsolicited
        phase = subscription.phase
        if phase is Phase.RESUBSCRIBED and result == UNKNOWN:
            self._end_wait(key)  # the sender may not know what an earlier leader logged
        elif not result.status and result.state == "delivered" and phase.has_leader_changed:
            self._respond_to_clients(key, self._error_if_consumer_response_lost(key) or result)
        elif not result.status and result.state == "dead":
            self._respond_to_clients(key, self._dead_letter_result(key))
        else:
            self._respond_to_clients(key, result)

    def _respond_to_clients(self, key: _WaitKey, result: WaitingClientResult) -> None:
        """Complete all waits for a message. Does nothing if they have ended."""
        subscription = self._subscriptions.pop(key, None)
        if subscription is None:
            return
        _cancel_if_active(subscription.release_retry)
        if subscription.is_rejectable and not result.status:
            result = self._unless_rejection_forgotten(key, result)
        self.in_flight -= len(subscription.waits)
        for pending, (timer, _) in subscription.waits.items():
            counter = result.state if timer.active() else "late"
            _cancel_if_active(timer)
            setattr(self.counters, counter, getattr(self.counters, counter) + 1)
            pending.callback(None if result == UNKNOWN else result)

    def _unless_rejection_forgotten(
        self, key: _WaitKey, result: WaitingClientResult
    ) -> WaitingClientResult:
        """Replace crowd's 200 if compaction may have removed the record of the write's rejection."""
        (position, consumer), ledger = key, self._engine.ledger
        if result.state not in {"settled", "unknown"} or consumer not in ledger.consumers:
            return result
        local = ledger.final_outcome(consumer, position)
        is_forgotten_here = local == "settled" and ledger.may_have_forgotten_rejection(position)
        may_be_forgotten_by_leader = result.state == "settled" and local in {None, "rejected"}
        return REJECTION_UNKNOWN if is_forgotten_here or may_be_forgotten_by_leader else result

    def _on_wait_timeout(self, key: _WaitKey, result: Deferred[WaitingClientResult | None]) -> None:
        subscription = self._subscriptions[key]
        if (
            subscription.is_rejectable
            or subscription.phase.is_releasing
            or self._may_be_rejected(key)
        ):
            self._end_wait(key)  # also for a retry with the same key, which shares the subscription
            return
        del subscription.waits[result]
        self._unsubscribe_from_unawaited_delivery(key)
        self.in_flight -= 1
        self.counters.late += 1
        result.callback(self._locally_known_outcome(key))

    def _may_be_rejected(self, key: _WaitKey) -> bool:
        """Return whether a rejection that this node does not know of could drop the message."""
        (position, consumer), ledger = key, self._engine.ledger
        if position > ledger.last_position or consumer not in ledger.consumers:
            return False
        if ledger.is_settled(consumer, position):
            return False
        path = ledger.route_path(ledger.log_span_containing(position).route)
        is_marked = path in self._former_routes and consumer in self._marks.possible_rejecters(
            position
        )
        return path in self.upstream_routes or is_marked

    def _end_wait(self, key: _WaitKey) -> None:
        """Respond to a message's clients now, or once the leader has released their wait."""
        subscription = self._subscriptions.get(key)
        if subscription is not None and not subscription.phase.is_releasing:
            self._request_release(key, self._clock.seconds() + RELEASE_TIMEOUT_S)

    def _request_release(self, key: _WaitKey, until_s: float) -> None:
        leader = self._engine.raft.leader
        version = self._engine.formats.supported_formats().get(leader or "")
        if version is not None and version < RELEASE_SINCE:
            self._respond_to_clients(key, self._locally_known_outcome(key) or UNKNOWN)
        elif self._clock.seconds() >= until_s or not self._may_be_rejected(key):
            self._end_wait_without_release(key)
        else:
            subscription = self._subscriptions[key]
            subscription.phase = subscription.phase.after_expiry()
            subscription.release_retry = self._clock.callLater(
                RELEASE_RETRY_S, self._request_release, key, until_s
            )
            self._try_subscribe_to_delivery(key, _NO_TIME_LEFT_S)

    def _end_wait_without_release(self, key: _WaitKey) -> None:
        result = REJECTION_UNKNOWN if self._may_be_rejected(key) else UNKNOWN
        self._respond_to_clients(key, self._locally_known_outcome(key) or result)

    def _locally_known_outcome(self, key: _WaitKey) -> WaitingClientResult | None:
        """Return a message's outcome from this node's ledger, when the leader has not reported it."""
        (position, consumer), ledger = key, self._engine.ledger
        end = ledger.final_outcome(consumer, position) if consumer in ledger.consumers else None
        if end == "delivered":
            return self._error_if_consumer_response_lost(key)
        if end == "dead":
            return self._dead_letter_result(key)
        return WaitingClientResult(end) if end in {"rejected", "filtered"} else None

    def _dead_letter_result(self, key: _WaitKey) -> WaitingClientResult:
        """Return the result of a dead letter for which the leader has no response.

        A client that expects the API's response would mistake crowd's 200 for a success. And if
        the last attempt got no response, the first request got an error from any consumer.
        """
        (position, consumer), letters = key, self._engine.ledger.dead_letters
        number = letters.find_dead_letter_number(consumer, position)
        letter = None if number is None else letters[number]
        had_no_response = letter and not letter.status and letter.reason in {"attempts", "age"}
        is_error = had_no_response or self._is_response_relayed(key)
        return DEAD_WITHOUT_RESPONSE if is_error else WaitingClientResult("dead")

    def _is_response_relayed(self, key: _WaitKey) -> bool:
        known = self._engine.ledger.consumers.get(key[1])
        return known is not None and known.settings.gets_unmodified_request

    def _error_if_consumer_response_lost(self, key: _WaitKey) -> WaitingClientResult | None:
        """Return the 502 for a delivered message whose consumer's response was lost between nodes.

        Returns None if clients never get that consumer's response anyway.
        """
        is_returned = self._is_response_relayed(key)
        return build_502_response_unavailable("delivered", LOST) if is_returned else None

    def _on_leader_changed(self) -> None:
        """Ask the new leader for the consumer responses that this node's clients are waiting for.

        That may answer a client, which may post again at once, so it must run outside this Raft
        tick.
        """
        if self._subscriptions and not self._resend_scheduled:
            self._resend_scheduled = True
            self._clock.callLater(0, self._resubscribe_to_deliveries)

    def _resubscribe_to_deliveries(self) -> None:
        self._resend_scheduled = False
        for key, subscription in list(self._subscriptions.items()):
            subscription.phase = subscription.phase.after_leader_change()
            until_s = max((until_s for _, until_s in subscription.waits.values()), default=0.0)
            if until_s > self._clock.seconds() and not subscription.phase.is_releasing:
                self._try_subscribe_to_delivery(key, until_s - self._clock.seconds())

    def _end_all_waits(self) -> None:
        for key in list(self._subscriptions):
            self._end_wait(key)


def _cancel_if_active(timer: Timer | None) -> None:
    if timer is not None and timer.active():
        timer.cancel()
