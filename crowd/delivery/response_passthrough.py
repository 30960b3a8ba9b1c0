"""Handles the clients that wait for one consumer's response, on the leader.

A client of a route with ``response_from = "upstream"`` gets the response of one consumer, the API, as its
own. If that would take too long, the client instead gets a 200 that only confirms storage. This
module decides when that happens, when a rejection counts as received by the client, and which
clients bypass an open circuit breaker.

The API is often faster than the node that has the client's connection:

1. Node b accepts a message. The leader applies it first and sends it to the API.
2. The API responds 422. No waiter has registered yet, so it is kept for up to `REGISTER_WAIT_S`.
3. Node b applies the message and registers. The rejection is logged, and then returned to b.

If the client has disconnected, no waiter registers, and the 422 is retried like any other failure.

A write that the client saw rejected did not happen, so an audit trail or a queue must not get it.
Other consumers therefore wait until the API's outcome is in the log or the client gets its 200,
which takes at most the route's `wait` plus one commit. A client can wait again later, with its key
or through a new leader. If the write may have got a 200 or reached another consumer by then, a
rejection makes it a dead letter, so the client gets the state ``dead`` and not ``rejected``.
"""

from __future__ import annotations

import math
from collections import deque
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred

from crowd.delivery.client_response import (
    INCOMPLETE,
    NO_MEMORY,
    build_502_response_unavailable,
    build_504_response_timed_out,
    client_result_from_attempt,
)
from crowd.delivery.scheduling.breaker_bypass import CircuitBreakerBypassPolicy
from crowd.delivery.scheduling.outcome import (
    Outcome,
    is_failure_returned_to_client,
    is_write_rejected_by_consumer,
    outcome_of,
)
from crowd.model.client_identity import hash_client_credentials
from crowd.model.errors import MalformedMessageError
from crowd.model.message import (
    RESPONSE_MARK,
    ConsumerId,
    Position,
    make_waiting_client_header,
    pack_headers,
    peek_headers_tail_and_time,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.delivery.message_reader import MessageReader
    from crowd.delivery.response_waiters import (
        ClientsAwaitingDelivery,
        FinalDeliveryState,
        WaitingClientResult,
    )
    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.delivery.scheduling.scheduler import DeliveryScheduler
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.clock import Clock
    from crowd.model.message import Message

REGISTER_WAIT_S: Final = 1.0
"""How long a rejection awaits its waiter: one commit, plus a stall of the waiter's node."""

REGISTER_POLL_S: Final = 0.002
"""Polling interval for a waiter's registration, which usually takes a few milliseconds."""

REMAINING_WAIT_MIN_S: Final = 0.25
"""Time that a client must still have for a rejection to be committed and returned to it."""

DEADLINES_EVERY_S: Final = 0.1
"""Polling interval for waits that are about to end while their request is in flight."""

LAG_FACTOR: Final = 5
"""New clients do not wait once first attempts lag by this multiple of `REGISTER_WAIT_S`. A burst is
over by then; the backlog of an outage is not.
"""

RECHECK_MAX: Final = 64
"""Waiting clients re-examined per poll: about a millisecond."""

GATE_POLL_S: Final = 0.01
"""How soon a write that another consumer may still reject is examined again."""

_MARK: Final = pack_headers([RESPONSE_MARK])[1:]
_HEAD_BYTES_MAX: Final = 64 << 10
"""A stored message's headers end within this many bytes."""


class ResponseRelay:
    def __init__(
        self, consumer: ConsumerId, scheduler: DeliveryScheduler, waiters: ClientsAwaitingDelivery,
        ledger: LedgerQueries, clock: Clock, reader: MessageReader,
    ) -> None:  # fmt: skip
        self._consumer = consumer
        self._scheduler = scheduler
        self._waiters = waiters
        self._ledger = ledger
        self._clock = clock
        self._reader = reader
        self._marks = (RESPONSE_MARK, make_waiting_client_header(consumer))
        self.inherited_through = ledger.last_position
        """Messages up to here may have been sent by an earlier leader or pipeline."""
        self._old_through = self._last_position = ledger.last_position
        """Clients of messages up to here have had `REGISTER_WAIT_S` to register as waiters."""
        self._sampled_s = clock.seconds()
        self._older_positions = deque([Position(0)] * LAG_FACTOR, LAG_FACTOR)
        self._is_behind = False
        self._is_stopped = False  # paused, or the breaker is open
        self.bypass = CircuitBreakerBypassPolicy()
        self._failing_keys: set[bytes] = set()
        """Ordering keys whose first message failed at its last attempt."""
        self._needs_recheck = False
        self._to_recheck: list[Position] = []  # waits that are still to be re-examined
        self._at_deadline: dict[Position, WaitingClientResult] = {}
        """In-flight requests whose client gets this error, not a 200, when its wait ends."""

    def is_response_relay_requested(self, headers: tuple[tuple[bytes, bytes], ...]) -> bool:
        """Return whether a message is marked to relay this consumer's response to its client."""
        return headers[-2:] == self._marks

    def respond_to_clients_before_timeout(self, now_s: float) -> None:
        """Stop clients from waiting for a consumer that cannot respond in time, as in an outage."""
        if now_s >= self._sampled_s + REGISTER_WAIT_S:
            self._older_positions.append(self._old_through)
            self._old_through = self._last_position
            self._last_position, self._sampled_s = self._ledger.last_position, now_s
        is_stopped = self._scheduler.paused or self._scheduler.breaker.is_open
        has_stopped, self._is_stopped = is_stopped and not self._is_stopped, is_stopped
        if has_stopped or self._needs_recheck:
            self._needs_recheck = False
            self._scheduler.bypass_queue.clear()
            self._to_recheck = list(self._waiters.awaited_positions(self._consumer))
        batch, self._to_recheck = self._to_recheck[:RECHECK_MAX], self._to_recheck[RECHECK_MAX:]
        waiters, consumer = self._waiters, self._consumer
        for position in batch:
            if waiters.is_waiting(consumer, position) and self.should_ack_client_early(position):
                waiters.ack_waiters_without_response(consumer, position, now_s)
        for position, error in self._at_deadline.items():
            is_waiting = waiters.is_waiting(consumer, position)
            if is_waiting and not self.client_deadline_allows_response(position):
                waiters.end_waits(consumer, position, error)

    def waiter_check_due_s(self) -> float | None:
        if self._to_recheck:
            return -math.inf
        return self._clock.seconds() + DEADLINES_EVERY_S if self._at_deadline else None

    # --- Progress of delivery ---

    def update_is_lagging_at_first_attempt(self, position: Position) -> None:
        """Mark delivery as lagging if this message, first sent now, is several seconds old."""
        self._is_behind = position <= self._older_positions[0]

    def on_no_more_messages_to_load(self) -> None:
        self._is_behind = False
        scheduler = self._scheduler
        if not (scheduler.breaker.is_open or scheduler.queue.is_catching_up_after_outage):
            self.bypass.on_backlog_drained()

    def record_head_of_line_result(self, key: bytes, *, is_failing: bool) -> None:
        if not is_failing:
            self._failing_keys.discard(key)
        elif key not in self._failing_keys:
            self._failing_keys.add(key)
            self._needs_recheck = True

    def record_failure(self, position: Position, result: AttemptResult, outcome: Outcome) -> None:
        """Count a failed attempt against its client, who may then no longer bypass the breaker."""
        message = self._reader.read_message(position)
        if message is not None:
            self.bypass.record_failure(
                _credentials_hash_or_address(message), result, outcome, self._clock.seconds()
            )
            if self._scheduler.breaker.is_open and self._scheduler.bypass_queue:
                self._needs_recheck = True

    def send_504_if_client_times_out(self, position: Position) -> None:
        """Make the client of a non-idempotent request in flight get 504, not 200, on timeout."""
        self._at_deadline[position] = build_504_response_timed_out("unknown")

    def send_502_if_client_times_out(self, position: Position) -> None:
        """Make a client get 502, not 200, if it times out while a 2xx body is still arriving."""
        self._at_deadline[position] = build_502_response_unavailable("unknown", INCOMPLETE)

    def clear_client_timeout_error(self, position: Position) -> None:
        self._at_deadline.pop(position, None)

    # --- Writes that another consumer may reject ---

    def count_not_awaiting_upstream(self, pending: Sequence[Position], now_s: float) -> int:
        """Return how many messages at the start of `pending` may be delivered to this consumer.

        A message is withheld while its client waits for another consumer, which may still reject
        it, and while its rejection is being committed.
        """
        if len(self._ledger.consumers) > 1:
            being_rejected = self._waiters.positions_being_rejected(now_s)
            for count, position in enumerate(pending):
                if position in being_rejected:
                    return count
                is_recent = position > self._old_through
                may_wait = is_recent or (
                    self._waiters.waiter_count and self._waiters.has_waiter_for(position)
                )
                if may_wait and self._may_upstream_still_reject(
                    position, now_s, is_recent=is_recent
                ):
                    return count
        return len(pending)

    def _may_upstream_still_reject(
        self, position: Position, now_s: float, *, is_recent: bool
    ) -> bool:
        api = self._consumer_that_responds_to_client(position)
        if api is None or api == self._consumer or api not in self._ledger.consumers:
            return False
        if self._ledger.is_settled(api, position):
            return False
        may_register = is_recent and not self._waiters.has_final_result_for_client(api, position)
        return may_register or self._waiters.is_waiting(api, position, now_s)

    def _consumer_that_responds_to_client(self, position: Position) -> ConsumerId | None:
        """Return the consumer whose HTTP response is relayed to this message's client, if any."""
        stored = self._reader.read_encoded_unless_corrupt(position)
        if stored is None or stored.find(_MARK, 0, _HEAD_BYTES_MAX) < 0:
            return None  # nearly always, and without decoding
        try:
            marks, _ = peek_headers_tail_and_time(stored)
        except MalformedMessageError:
            return None
        return ConsumerId(int(marks[1][1])) if marks[:1] == (RESPONSE_MARK,) and marks[1:] else None

    # --- One client ---

    def should_ack_client_early(self, position: Position) -> bool:
        """Return whether a waiting client should get a plain 200 now, as delivery is delayed.

        That 200 only confirms that the message is stored. If the message may instead be sent ahead
        of the backlog, despite the circuit breaker, it is queued for that and the client keeps
        waiting. So does a client that sent ``Prefer: wait``.
        """
        scheduler = self._scheduler
        is_delayed = self._is_stopped or self._is_behind
        if not (is_delayed or self._failing_keys or self.bypass.is_draining_after_outage):
            return False
        if position > self._ledger.last_position:
            self._needs_recheck = True
            return False
        message = None if scheduler.is_in_flight(position) else self._reader.read_message(position)
        if message is None or message.headers[-1:] != self._marks[-1:]:
            return False
        is_key_failing = (
            bool(self._failing_keys)
            and scheduler.settings.order.ordering_key_of(message) in self._failing_keys
        )
        if not (is_key_failing or scheduler.paused) and self.bypass.may_bypass_breaker(
            _credentials_hash_or_address(message),
            self._clock.seconds(),
            is_breaker_open=scheduler.breaker.is_open,
        ):
            scheduler.bypass_queue.append(position)
            return False
        return (is_delayed or is_key_failing) and self.is_response_relay_requested(message.headers)

    def may_have_waiting_client(self, position: Position) -> bool:
        """Return whether a message's client is waiting, or the message is too recent to know."""
        return position > self._old_through or self._waiters.is_waiting(self._consumer, position)

    def may_be_acknowledged(self, position: Position) -> bool:
        """Return whether an earlier wait for a message may have ended with crowd's own 200."""
        is_inherited = position <= self.inherited_through
        return is_inherited or self._waiters.may_be_acknowledged(self._consumer, position)

    def client_deadline_allows_response(self, position: Position) -> bool:
        """Return whether a message's client will wait at least `REMAINING_WAIT_MIN_S` longer."""
        until_s = self._clock.seconds() + REMAINING_WAIT_MIN_S
        return self._waiters.is_waiting(self._consumer, position, until_s)

    def client_may_receive_response(self, position: Position) -> bool:
        """Return whether the consumer's response can still reach the message's producer in time.

        This is assumed for a recent message, since the leader may not know yet that its client
        waits.
        """
        return position > self._old_through or self.client_deadline_allows_response(position)

    def result_for_waiting_client(
        self, state: FinalDeliveryState, result: AttemptResult
    ) -> WaitingClientResult:
        """Convert a message's last attempt to the result for its client: usually the response.

        If there is no memory to keep that response, the result is a 502.
        """
        response = client_result_from_attempt(state, result)
        has_capacity = self._waiters.has_capacity_for(response)
        return response if has_capacity else build_502_response_unavailable(state, NO_MEMORY)

    def hold_error_until_client_registers(
        self, result: AttemptResult, position: Position
    ) -> Deferred[AttemptResult] | None:
        """Hold a consumer's error response until the leader knows whether a client waits for it.

        The Deferred fires with `result` within `REGISTER_WAIT_S`. Returns None if there is no need
        to wait: `result` is a success, or is not returned to clients.
        """
        overrides = self._scheduler.settings.overrides
        is_rejected = is_write_rejected_by_consumer(result, overrides)
        is_final = is_rejected or is_failure_returned_to_client(result, overrides)
        if not is_final or outcome_of(result, overrides) is Outcome.DELIVERED:
            return None
        deferred: Deferred[AttemptResult] = Deferred()
        self._poll_until_waiting_client_is_known(deferred, result, position, self._clock.seconds())
        return deferred

    def _poll_until_waiting_client_is_known(
        self,
        deferred: Deferred[AttemptResult],
        result: AttemptResult,
        position: Position,
        since_s: float,
    ) -> None:
        waiters, consumer, clock = self._waiters, self._consumer, self._clock
        is_over = position <= self._old_through or clock.seconds() >= since_s + REGISTER_WAIT_S
        is_over = is_over or waiters.has_final_result_for_client(consumer, position)
        if is_over or waiters.is_waiting(consumer, position):
            deferred.callback(result)
        else:
            retry = self._poll_until_waiting_client_is_known
            clock.callLater(REGISTER_POLL_S, retry, deferred, result, position, since_s)


def _credentials_hash_or_address(message: Message) -> bytes:
    """Return a hash of the request's credentials or, if it has none, the client's address."""
    return hash_client_credentials(message.headers, with_cookies=True) or message.client
