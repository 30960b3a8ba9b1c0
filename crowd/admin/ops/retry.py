"""The operator action "retry now", for one pending message or all retries of a consumer."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.internet.defer import Deferred, succeed

from crowd.delivery.scheduling.retry_state import dead_letter_pseudo_position
from crowd.model.message import ConsumerId, Position
from crowd.peers.wire import AdminRetryRequest, AdminStatusReply

if TYPE_CHECKING:
    from crowd.admin.leader_queries import StatusQueryClient
    from crowd.delivery.dispatcher import Dispatcher
    from crowd.model.clock import Clock
    from crowd.replica.engine import RaftEngine

RETRY_NOW_SINCE: Final = 4
"""First log format whose nodes understand `AdminRetryRequest`. The log itself may be older."""


class RetryResult(msgspec.Struct, frozen=True):
    """The number of messages made ``due``, and whether an open breaker is ``probing`` now.

    If ``refusal`` is set, it says why the request had, or may have had, no effect.
    """

    due: int = 0
    probing: bool = False
    refusal: str = ""


@dataclass(eq=False)
class RetryAdmin:
    """Applies "retry now" on the leader, or forwards it there. Reactor thread only."""

    clock: Clock
    engine: RaftEngine
    dispatcher: Dispatcher
    queries: StatusQueryClient

    def __post_init__(self) -> None:
        self.engine.peers.status_hooks.append(self._on_peer_message)

    def retry_now(self, consumer: ConsumerId, position: Position) -> Deferred[RetryResult]:
        """Retry the message at `position`, or all of the consumer's messages if it is 0."""
        engine, leader = self.engine, self.engine.raft.leader
        if engine.raft.is_leader:
            return succeed(retry_on_leader(engine, self.dispatcher, consumer, position))
        if leader is None or not engine.membership.is_connected(leader):
            return succeed(RetryResult(refusal=self.queries.leader_unavailable_reason.why))
        if not engine.formats.peer_supports_format(leader, RETRY_NOW_SINCE):
            why = f"the leader, {leader}, runs an older version that cannot retry on request; upgrade it"
            return succeed(RetryResult(refusal=why))
        sent = self.queries.send_request(
            leader, lambda number: AdminRetryRequest(number, consumer, position)
        )
        return sent.addCallback(_decode_result, leader)

    def _on_peer_message(self, peer: str, message: object) -> None:
        if isinstance(message, AdminRetryRequest):
            # In a later reactor iteration, so that an error is logged and does not stop the node.
            self.clock.callLater(0, self._reply, peer, message)

    def _reply(self, peer: str, request: AdminRetryRequest) -> None:
        consumer, position = ConsumerId(request.consumer), Position(request.position)
        result = retry_on_leader(self.engine, self.dispatcher, consumer, position)
        self.engine.peers.send(peer, AdminStatusReply(request.number, msgspec.json.encode(result)))


def retry_on_leader(
    engine: RaftEngine, dispatcher: Dispatcher, consumer: ConsumerId, position: Position
) -> RetryResult:
    """Make retries due in this node's pipeline, or say why that would not lead to an attempt."""
    state, pipeline = engine.ledger.consumers.get(consumer), dispatcher.pipeline(consumer)
    if state is None:
        return RetryResult(refusal="the consumer has been removed")
    name = state.settings.name
    if state.paused:
        return RetryResult(refusal=f"{name} is paused; run `crowd consumer resume {name}`")
    if pipeline is None or pipeline.has_invalid_definition:
        return RetryResult(
            refusal=f"{engine.member.node} is not delivering to {name}; see `crowd status`"
        )
    is_breaker_open = pipeline.scheduler.breaker.is_open
    if not position:
        due = dispatcher.retry_now(consumer, None)
        return RetryResult(
            due, is_breaker_open and bool(due or state.backlog)
        )  # a probe is a message
    return _retry_message(engine, dispatcher, consumer, position, is_breaker_open=is_breaker_open)


def _retry_message(
    engine: RaftEngine,
    dispatcher: Dispatcher,
    consumer: ConsumerId,
    position: Position,
    *,
    is_breaker_open: bool,
) -> RetryResult:
    queued = _queue_position(engine, consumer, position)
    see = f"see `crowd why {engine.ledger.ids.id_for_position(position)}`"
    if queued is None:
        return RetryResult(refusal=f"the message is not pending for this consumer; {see}")
    due = dispatcher.retry_now(consumer, queued)
    if not due and not is_breaker_open:
        why = f"the message is not waiting for a retry: it is in flight, or queued behind others; {see}"
        return RetryResult(refusal=why)
    return RetryResult(due, is_breaker_open)


def _queue_position(
    engine: RaftEngine, consumer: ConsumerId, position: Position
) -> Position | None:
    """Return the scheduler's position for a pending message, which differs once it is parked."""
    ledger = engine.ledger
    if position > ledger.last_position:
        return None
    letters = ledger.dead_letters
    for owner in (each.consumer for each in letters.oldest_entries(consumer)):
        number = letters.find_dead_letter_number(owner, position)
        if number is not None and letters[number].target == consumer:
            return dead_letter_pseudo_position(number)
    is_pending = ledger.pending_positions(consumer, Position(position - 1), 1) == [position]
    return position if is_pending else None


def _decode_result(document: bytes, leader: str) -> RetryResult:
    try:
        return msgspec.json.decode(document, type=RetryResult)
    except msgspec.MsgspecError:
        why = f"the leader, {leader}, did not respond, so the retry may not have started; try again"
        return RetryResult(refusal=why)
