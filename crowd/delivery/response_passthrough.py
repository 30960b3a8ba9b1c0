"""Handles the clients that wait for one consumer's response, on the leader.

A client of a route with ``answer = "upstream"`` gets the API's response as its own. This module
decides when a rejection counts as received by that client, which clients bypass an open circuit
breaker, and which get crowd's 200 at once because the API's response would take too long.

The API is often faster than the node that has the client's connection:

1. Node b accepts a message. The leader applies it first and sends it to the API.
2. The API responds 422. No waiter has registered yet, so it is kept for up to `REGISTER_WAIT_S`.
3. Node b applies the message and registers. The rejection is logged, and then returned to b.

If the client has disconnected, no waiter registers, and the 422 is retried like any other failure.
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
    build_waiting_client_result,
)
from crowd.delivery.scheduling.breaker_bypass import BreakerBypassPolicy
from crowd.delivery.scheduling.outcome import (
    Outcome,
    is_failure_returned_to_client,
    is_write_rejected_by_consumer,
    outcome_of,
)
from crowd.model.client_identity import client_identity
from crowd.model.message import RESPONSE_MARK, Position, wait_for_consumer_header

if TYPE_CHECKING:
    from crowd.delivery.message_reader import MessageReader
    from crowd.delivery.response_waiters import ResponseWaiters, State, WaitResult
    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.delivery.scheduling.scheduler import DeliveryScheduler
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.clock import Clock
    from crowd.model.message import ConsumerId, Message

REGISTER_WAIT_S: Final = 1.0
"""How long a rejection is kept for its waiter to register: one commit, plus a stall of that node.
"""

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


class WaitingClientTracker:
    def __init__(
        self, consumer: ConsumerId, scheduler: DeliveryScheduler, waiters: ResponseWaiters,
        ledger: LedgerQueries, clock: Clock, reader: MessageReader,
    ) -> None:  # fmt: skip
        self._consumer = consumer
        self._scheduler = scheduler
        self._waiters = waiters
        self._ledger = ledger
        self._clock = clock
        self._read_message = reader.read_message
        self._marks = (RESPONSE_MARK, wait_for_consumer_header(consumer))
        self.old_through = self._last_position = ledger.last_position
        """Messages up to here were accepted at least `REGISTER_WAIT_S` ago, or under another leader."""
        self._sampled_s = clock.seconds()
        self._older_positions = deque([Position(0)] * LAG_FACTOR, LAG_FACTOR)
        self._is_behind = False
        self._is_stopped = False  # paused, or the breaker is open
        self.bypass = BreakerBypassPolicy()
        self._failing_keys: set[bytes] = set()
        """Ordering keys whose first message failed at its last attempt."""
        self._needs_recheck = False
        self._to_recheck: list[Position] = []  # waits that are still to be re-examined
        self._at_deadline: dict[Position, WaitResult] = {}
        """In-flight requests whose client gets this error, not crowd's 200, when its wait ends."""

    def sends_response_to_client(self, headers: tuple[tuple[bytes, bytes], ...]) -> bool:
        """Return whether a message's headers ask to relay this consumer's response to the client."""
        return headers[-2:] == self._marks

    def recheck_waiting_clients(self, now_s: float) -> None:
        """End the waits for responses that will be late, as when the circuit breaker has opened."""
        if now_s >= self._sampled_s + REGISTER_WAIT_S:
            self._older_positions.append(self.old_through)
            self.old_through = self._last_position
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
            if waiters.is_waiting(consumer, position) and self.defers_response(position):
                waiters.notify_waiters_response_delayed(consumer, position, now_s)
        for position, error in self._at_deadline.items():
            if waiters.is_waiting(consumer, position) and not self.client_has_time_for_response(
                position
            ):
                waiters.fail_waiters(consumer, position, error)

    def due_s(self) -> float | None:
        if self._to_recheck:
            return -math.inf
        return self._clock.seconds() + DEADLINES_EVERY_S if self._at_deadline else None

    # --- Progress of delivery ---

    def measure_lag_at_first_attempt(self, position: Position) -> None:
        """Record whether delivery lags, judging by the age of a message at its first attempt."""
        self._is_behind = position <= self._older_positions[0]

    def record_backlog_drained(self) -> None:
        self._is_behind = False
        if not (
            self._scheduler.breaker.is_open or self._scheduler.queue.is_catching_up_after_outage
        ):
            self.bypass.end_outage_backlog()

    def record_ordering_key_result(self, key: bytes, *, failed: bool) -> None:
        """Record whether the message at the head of an ordering key's queue failed."""
        if not failed:
            self._failing_keys.discard(key)
        elif key not in self._failing_keys:
            self._failing_keys.add(key)
            self._needs_recheck = True

    def record_failure(self, position: Position, result: AttemptResult, outcome: Outcome) -> None:
        """Record a failed attempt. Waiting clients may then no longer bypass the circuit breaker."""
        message = self._read_message(position)
        if message is not None:
            self.bypass.record_failure(_client_id(message), result, outcome, self._clock.seconds())
            self._needs_recheck |= self._scheduler.breaker.is_open and bool(
                self._scheduler.bypass_queue
            )

    def record_non_idempotent_send(self, position: Position) -> None:
        """Record an unrepeatable request in flight, so that its client gets 504 if the wait ends."""
        self._at_deadline[position] = build_504_response_timed_out("unknown")

    def record_slow_response_body(self, position: Position) -> None:
        """Record a 2xx whose body is still arriving, so that its client gets 502 if the wait ends."""
        self._at_deadline[position] = build_502_response_unavailable("unknown", INCOMPLETE)

    def record_attempt_end(self, position: Position) -> None:
        self._at_deadline.pop(position, None)

    # --- One client ---

    def defers_response(self, position: Position) -> bool:
        """Return whether a client gets crowd's 200 now instead of waiting for the API's response.

        Expedites a request that may bypass the breaker. A ``Prefer: wait`` client always keeps
        waiting.
        """
        scheduler = self._scheduler
        is_delayed = self._is_stopped or self._is_behind
        if not (is_delayed or self._failing_keys or self.bypass.has_outage_backlog):
            return False
        if position > self._ledger.last_position:
            self._needs_recheck = True
            return False
        message = None if scheduler.is_in_flight(position) else self._read_message(position)
        if message is None or message.headers[-1:] != self._marks[-1:]:
            return False
        is_key_failing = (
            bool(self._failing_keys)
            and scheduler.settings.order.key_of(message) in self._failing_keys
        )
        if not (is_key_failing or scheduler.paused) and self.bypass.may_bypass_breaker(
            _client_id(message), self._clock.seconds(), is_breaker_open=scheduler.breaker.is_open
        ):
            scheduler.bypass_queue.append(position)
            return False
        return (is_delayed or is_key_failing) and self.sends_response_to_client(message.headers)

    def may_have_waiting_client(self, position: Position) -> bool:
        """Return whether a client waits for a message's response, or its wait may be yet to arrive."""
        return position > self.old_through or self._waiters.is_waiting(self._consumer, position)

    def client_has_time_for_response(self, position: Position) -> bool:
        """Return whether a message's client will wait at least `REMAINING_WAIT_MIN_S` longer."""
        until_s = self._clock.seconds() + REMAINING_WAIT_MIN_S
        return self._waiters.is_waiting(self._consumer, position, until_s)

    def client_may_receive_response(self, position: Position) -> bool:
        """Return whether a client has time left for a response, or its wait may be yet to arrive."""
        return position > self.old_through or self.client_has_time_for_response(position)

    def client_response(self, state: State, result: AttemptResult) -> WaitResult:
        """Return what a waiting client gets for an attempt that left its message in `state`."""
        response = build_waiting_client_result(state, result)
        has_capacity = self._waiters.has_capacity_for(response)
        return response if has_capacity else build_502_response_unavailable(state, NO_MEMORY)

    def delay_rejection_until_client_waits(
        self, result: AttemptResult, position: Position
    ) -> AttemptResult | Deferred[AttemptResult]:
        """Delay an API's rejection until the client's wait reaches the leader, or no longer can."""
        overrides = self._scheduler.settings.overrides
        is_final = is_write_rejected_by_consumer(
            result, overrides
        ) or is_failure_returned_to_client(result, overrides)
        if not is_final or outcome_of(result, overrides) is Outcome.DELIVERED:
            return result
        deferred: Deferred[AttemptResult] = Deferred()
        self._poll_for_waiter(deferred, result, position, self._clock.seconds() + REGISTER_WAIT_S)
        return deferred

    def _poll_for_waiter(
        self,
        deferred: Deferred[AttemptResult],
        result: AttemptResult,
        position: Position,
        until_s: float,
    ) -> None:
        is_over = position <= self.old_through or self._clock.seconds() >= until_s
        is_over = is_over or self._waiters.has_final_response(self._consumer, position)
        if is_over or self._waiters.is_waiting(self._consumer, position):
            deferred.callback(result)
        else:
            self._clock.callLater(
                REGISTER_POLL_S, self._poll_for_waiter, deferred, result, position, until_s
            )


def _client_id(message: Message) -> bytes:
    """Identify a message's client by its credentials, or else by its address."""
    return client_identity(message.headers, with_cookies=True) or message.client
