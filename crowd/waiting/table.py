"""The leader's table of clients that wait for a delivery, and a cache of their responses. No I/O.

The node that has a client's connection registers as a *waiter* once it has applied the message. The
leader may deliver it earlier, so the stored message itself says that a client waits, and the
response is cached. A later request with the same idempotency key finds the response for
`CACHE_TTL_S`. All others get the state in the ledger.

Invariant: ``dead`` and ``rejected`` are reported only once the ledger shows them, and so is every
response on a route with ``response_from = "upstream"``. Otherwise the next leader would send the write
again.

Invariant: a response is not evicted before its client has had time to register.
"""

from __future__ import annotations

import math
from collections import OrderedDict, defaultdict
from itertools import chain
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from crowd.http.server.problems import RESPONSE_UNAVAILABLE, problem_reply

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import ConsumerId, Position

Field = tuple[bytes, bytes]
type FinalDeliveryState = Literal["delivered", "rejected", "dead", "filtered", "settled", "unknown"]

PINNED_S: Final = 5.0
"""How long a response is safe from eviction while no waiter has registered for it."""

PINNED_BYTES_MAX: Final = 128 << 20
"""Memory limit for responses that no client has received yet: eight of the largest."""

SMALL_BYTES: Final = 4 << 10
"""A response of this size always fits, such as the error that replaces a larger one."""

CACHE_TTL_S: Final = 60.0
"""How long a response is kept. A follower requests it within one commit, plus any stall of its own;
a client that got no response retries with the same key within one or two timeouts.
"""

CACHED_MAX: Final = 512
CACHED_BYTES_MAX: Final = 32 << 20
"""Limits of the responses that are kept for repeated requests. The oldest are evicted first."""

WAITERS_MAX: Final = 4_096
"""Maximum number of waiters: four nodes at their limit (`crowd.waiting.registry.WAITS_MAX`)."""

ACKNOWLEDGED_MAX: Final = 4_096
"""Positions remembered per consumer as acknowledged without a response: about 300 KB."""

POLL_EVERY_S: Final = 0.1
"""Interval for checking all of a consumer's waiters against the ledger: a millisecond at the limit.
Most waiters are notified earlier, by the attempt itself.
"""

_REJECTED_AFTER_SKIP: Final = (
    "The API rejected the write, but an operator had just skipped or erased it, so the rejection "
    "is not recorded: other consumers and replays may receive it. Use a new idempotency key to retry"
)


class WaitingClientResult(msgspec.Struct, frozen=True, gc=False):
    """How a message's delivery ended, for a waiting client, with the response if it is available.

    Without a response, ``status`` is 0. The state ``settled`` means that the message needs no more
    delivery but the reason is not recorded, and ``unknown`` that the state cannot be determined.
    """

    state: FinalDeliveryState
    status: int = 0
    headers: tuple[Field, ...] = ()
    body: bytes = b""

    @property
    def size_bytes(self) -> int:
        return len(self.body) + sum(map(len, chain.from_iterable(self.headers)))


UNKNOWN: Final = WaitingClientResult("unknown")


class _ResponseWaiter(msgspec.Struct, frozen=True):
    until_s: float
    callback: Callable[[WaitingClientResult], None]


class _CachedResponse(msgspec.Struct, gc=False):
    until_s: float
    result: WaitingClientResult
    size_bytes: int
    is_safe_to_report: bool  # if False, the ledger must confirm it first

    def try_confirm_with_committed_state(self, committed_state: FinalDeliveryState | None) -> bool:
        """Mark the cached result as reportable if it matches the committed state; return if it does.

        The state ``settled`` says only that the message needs no more delivery. A rejection is
        always recorded as such, unless a skip or an erasure was committed first. The client must
        then learn neither that its write had no effect nor that it succeeded, so the result
        becomes a 502.
        """
        if committed_state == "settled" and self.result.state == "rejected":
            reply = problem_reply(RESPONSE_UNAVAILABLE, _REJECTED_AFTER_SKIP)
            self.result = WaitingClientResult("settled", reply.status, reply.headers, reply.body)
        agrees = committed_state == self.result.state or (
            committed_state == "settled" and self.result.state in {"delivered", "filtered"}
        )
        self.is_safe_to_report |= agrees
        return agrees


class _ConsumerWaiters(msgspec.Struct):
    """The clients that wait for one consumer's responses, by message position and node."""

    waiters: dict[Position, dict[str, _ResponseWaiter]] = {}
    uncommitted: set[Position] = set()
    """Messages whose result awaits commit: only recent ones, or those in uncommitted proposals."""
    rejected: dict[Position, float] = {}
    """Those of `uncommitted` whose result is a rejection, with the time when that result expires."""
    acknowledged: set[Position] = set()
    """Recent messages whose waits ended without a result, so their clients got crowd's own 200."""
    forgotten_through: int = 0
    """Any message up to here may have been in `acknowledged`."""
    abandoned: dict[Position, bool] = {}
    """Recent messages whose client disconnected or got an error before the result, oldest first.
    True if the only 200 was sent to a half-closed connection, which probably nobody reads.
    """
    closed: OrderedDict[Position, None] = msgspec.field(default_factory=OrderedDict)
    """Recent messages whose client may have closed its connection, even if it is still a waiter."""
    errors_in_flight: dict[Position, WaitingClientResult] = {}
    """Requests in flight whose clients get this error, not a 200, if their wait ends."""
    poll_s: float = -math.inf
    is_poll_deferred: bool = False


class WaiterTable:
    def __init__(self) -> None:
        self._by_consumer: dict[ConsumerId, _ConsumerWaiters] = defaultdict(_ConsumerWaiters)
        self.waiter_count = 0  # includes expired waiters
        self._cache: OrderedDict[tuple[ConsumerId, Position], _CachedResponse] = OrderedDict()
        self._cache_bytes = 0
        self._pinned: OrderedDict[tuple[ConsumerId, Position], _CachedResponse] = OrderedDict()
        self._pinned_bytes = 0
        self.should_ack_early: Callable[[ConsumerId, Position], bool] = lambda *_: False
        """Returns whether a new waiter is notified at once that the response is delayed."""

    @property
    def has_response_awaiting_commit(self) -> bool:
        """Whether a consumer's response is being withheld from a client until Raft commits it."""
        return any(
            not table.uncommitted.isdisjoint(table.waiters) for table in self._by_consumer.values()
        )

    def has_capacity_for(self, result: WaitingClientResult) -> bool:
        size = result.size_bytes
        return size <= SMALL_BYTES or self._pinned_bytes + size <= PINNED_BYTES_MAX

    def positions_being_rejected(self, now_s: float) -> set[Position]:
        """Return the messages whose rejection awaits commit, even if no client waits any more.

        A message counts for `CACHE_TTL_S`, because a pipeline that fails never proposes its results.
        """
        return {
            position
            for table in self._by_consumer.values()
            for position, until_s in table.rejected.items()
            if now_s < until_s
        }

    def may_be_acknowledged(self, consumer: ConsumerId, position: Position) -> bool:
        """Return whether this leader may have let a client of the message have crowd's own 200."""
        table = self._by_consumer.get(consumer)
        return table is not None and (
            position <= table.forgotten_through or position in table.acknowledged
        )

    def is_abandoned(self, consumer: ConsumerId, position: Position) -> bool:
        """Return whether a message's client has left without a result or, as far as is known, a 200."""
        table = self._by_consumer.get(consumer)
        if table is None or position not in table.abandoned:
            return False
        is_unacknowledged = table.abandoned[position] or not self.may_be_acknowledged(
            consumer, position
        )
        return is_unacknowledged and position not in table.waiters

    def may_have_left(self, consumer: ConsumerId, position: Position) -> bool:
        """Return whether any client of a message has closed its connection or got an error."""
        table = self._by_consumer.get(consumer)
        return table is not None and (position in table.closed or position in table.abandoned)

    def record_closed_client(self, consumer: ConsumerId, position: Position) -> None:
        closed = self._by_consumer[consumer].closed
        closed[position] = None
        if len(closed) > WAITERS_MAX:  # the oldest one's wait has ended
            closed.popitem(last=False)

    def record_half_close(self, consumer: ConsumerId, position: Position) -> None:
        """Keep a message abandoned although its wait was just released. It is never dropped."""
        abandoned = self._by_consumer[consumer].abandoned
        if position in abandoned:
            abandoned[position] = True

    def _record_abandonment(self, consumer: ConsumerId, position: Position) -> None:
        abandoned = self._by_consumer[consumer].abandoned
        abandoned.setdefault(position, False)
        if len(abandoned) > WAITERS_MAX:  # a forgotten message is retried like any other
            del abandoned[next(iter(abandoned))]

    def _record_acknowledgement(self, consumer: ConsumerId, position: Position) -> None:
        table = self._by_consumer[consumer]
        table.acknowledged.add(position)
        if position in table.abandoned:
            table.abandoned[position] = False
        if len(table.acknowledged) > ACKNOWLEDGED_MAX:
            oldest = sorted(table.acknowledged)[: ACKNOWLEDGED_MAX // 2]
            table.acknowledged.difference_update(oldest)
            table.forgotten_through = max(table.forgotten_through, oldest[-1])

    def has_waiter_for(self, position: Position) -> bool:
        """Return whether a client waits for any consumer's response to this message."""
        return any(position in table.waiters for table in self._by_consumer.values())

    def has_final_result_for_client(self, consumer: ConsumerId, position: Position) -> bool:
        """Return whether the result for a message's client is cached and may be reported.

        It is the consumer's response, or ``unknown`` if the client was acknowledged without one.
        """
        cached = self._cached_result(consumer, position)
        return cached is not None and cached.is_safe_to_report

    def is_waiting(
        self, consumer: ConsumerId, position: Position, until_at_least_s: float = 0.0
    ) -> bool:
        """Return whether a client waits for this message, with at least the given deadline."""
        table = self._by_consumer.get(consumer)
        if table is None or position not in table.waiters:
            return False
        return any(
            waiter.until_s >= until_at_least_s for waiter in table.waiters[position].values()
        )

    def awaited_positions(self, consumer: ConsumerId) -> Sequence[Position]:
        table = self._by_consumer.get(consumer)
        return () if table is None else tuple(table.waiters)

    # --- Calls from waiters ---

    def add_waiter(
        self, consumer: ConsumerId, position: Position, client_node: str,
        callback: Callable[[WaitingClientResult], None], now_s: float, until_s: float,
        committed_state: FinalDeliveryState | None,
    ) -> None:  # fmt: skip
        """Register `callback` to be called once with the message's result, possibly at once.

        After `until_s` it may never be called. A node is notified once for all of its clients.
        `committed_state` is the message's state in the ledger, or None if it is pending.
        """
        self._evict_expired(now_s)
        cached = self._cached_result(consumer, position)
        if cached is not None and cached.result is UNKNOWN and committed_state is not None:
            cached = None  # the message has ended since
        if cached is not None and (cached.result.state, committed_state) == ("dead", "delivered"):
            cached = None  # the dead letter was replayed
        if cached is not None and (
            cached.is_safe_to_report or cached.try_confirm_with_committed_state(committed_state)
        ):
            self._make_response_evictable(consumer, position)
            callback(cached.result)
            return
        if committed_state is not None:
            callback(WaitingClientResult(committed_state))
            return
        should_ack_early = cached is None and self.should_ack_early(consumer, position)
        if should_ack_early:
            self.ack_waiters_without_response(consumer, position, now_s)
        if should_ack_early or self._is_full_after_dropping_expired(now_s):
            self._record_acknowledgement(consumer, position)
            callback(UNKNOWN)
            return
        waiters = self._by_consumer[consumer].waiters.setdefault(position, {})
        before = waiters.get(client_node)
        if before is None:
            self.waiter_count += 1
        else:
            until_s = max(until_s, before.until_s)
        waiters[client_node] = _ResponseWaiter(until_s, callback)

    def remove_waiter(self, consumer: ConsumerId, position: Position, client_node: str) -> None:
        table = self._by_consumer.get(consumer)
        waiters = {} if table is None else table.waiters.get(position, {})
        if table is not None and waiters.pop(client_node, None) is not None:
            self.waiter_count -= 1
            if not waiters:
                del table.waiters[position]

    def release_waiter(self, consumer: ConsumerId, position: Position, client_node: str) -> None:
        """End a wait whose time is up, unless a rejection or a dead letter awaits commit."""
        table = self._by_consumer.get(consumer)
        waiter = None if table is None else table.waiters.get(position, {}).get(client_node)
        cached = self._cached_result(consumer, position)
        if cached is not None and cached.result.state == "dead":
            return
        if table is not None and waiter is not None and position not in table.rejected:
            result = table.errors_in_flight.get(position, UNKNOWN)
            if result is UNKNOWN:
                self.remove_waiter(consumer, position, client_node)
                self._record_acknowledgement(consumer, position)
            else:
                self.abandon_wait(consumer, position, client_node)
            waiter.callback(result)

    def abandon_wait(self, consumer: ConsumerId, position: Position, client_node: str) -> None:
        """Remove a waiter whose clients have left without crowd's own 200."""
        if self.is_waiting(consumer, position):
            self._record_abandonment(consumer, position)
            self.remove_waiter(consumer, position, client_node)

    # --- Calls from pipelines ---

    def track_errors_in_flight(
        self, consumer: ConsumerId, errors: dict[Position, WaitingClientResult]
    ) -> None:
        """Use `errors`, which the caller keeps current, for waits that end during an attempt."""
        self._by_consumer[consumer].errors_in_flight = errors

    def fail_waits(
        self, consumer: ConsumerId, position: Position, error: WaitingClientResult
    ) -> None:
        """End the waits for a message that is still in flight with `error`."""
        self._record_abandonment(consumer, position)
        self.end_waits(consumer, position, error)

    def notify_waiters_without_commit(
        self, consumer: ConsumerId, position: Position, result: WaitingClientResult, now_s: float
    ) -> None:
        """Notify the message's waiters, and cache the response for later ones."""
        self._cache_result(consumer, position, result, now_s, is_safe_to_report=True)
        self.end_waits(consumer, position, result)

    def ack_waiters_without_response(
        self, consumer: ConsumerId, position: Position, now_s: float
    ) -> None:
        """Tell current and later waiters to stop waiting, because the response will be late."""
        table = self._by_consumer.get(consumer)
        if table is not None and position in table.uncommitted:
            return  # the API has responded, and the outcome is being committed
        self._record_acknowledgement(consumer, position)
        self._cache_result(consumer, position, UNKNOWN, now_s, is_safe_to_report=True)
        self.end_waits(consumer, position, UNKNOWN)
        self._make_response_evictable(consumer, position)

    def end_waits(
        self, consumer: ConsumerId, position: Position, result: WaitingClientResult
    ) -> None:
        """Pass `result` to the clients that wait for a message, and stop tracking them.

        It is not cached, so a client that asks later does not get it.
        """
        table = self._by_consumer.get(consumer)
        if table is not None:
            table.uncommitted.discard(position)
            table.rejected.pop(position, None)
            if position in table.waiters:
                self._make_response_evictable(consumer, position)
                self._notify_each_node(table.waiters.pop(position), result)

    def notify_waiters_after_commit(
        self, consumer: ConsumerId, position: Position, result: WaitingClientResult, now_s: float
    ) -> None:  # fmt: skip
        """Cache a response, to be reported once the message's outcome is committed."""
        self._cache_result(consumer, position, result, now_s, is_safe_to_report=False)
        table = self._by_consumer[consumer]
        table.uncommitted.add(position)
        if result.state == "rejected":
            table.rejected[position] = now_s + CACHE_TTL_S

    def notify_waiters_of_committed(
        self, consumer: ConsumerId, ledger: LedgerQueries, now_s: float
    ) -> None:
        """Notify the clients that wait for messages whose final state is now committed.

        Results that await commit are checked on every call, and all other waiters every
        `POLL_EVERY_S`.
        """
        table = self._by_consumer.get(consumer)
        if table is None:
            return
        positions = table.uncommitted
        table.is_poll_deferred = bool(table.waiters) and now_s < table.poll_s
        if table.waiters and not table.is_poll_deferred:
            table.poll_s = now_s + POLL_EVERY_S
            positions = table.uncommitted | table.waiters.keys()
        for position in ledger.select_settled(consumer, positions) if positions else ():
            if (state := ledger.final_outcome(consumer, position)) is not None:
                cached = self._cached_result(consumer, position)
                result = (
                    cached.result
                    if cached and cached.try_confirm_with_committed_state(state)
                    else WaitingClientResult(state)
                )
                self.end_waits(consumer, position, result)

    def next_commit_check_s(self, consumer: ConsumerId) -> float | None:
        """Return when to call `notify_waiters_of_committed` again; None to wait for a new Raft log entry."""
        table = self._by_consumer.get(consumer)
        return table.poll_s if table is not None and table.is_poll_deferred else None

    def remove_consumer(self, consumer: ConsumerId) -> None:
        """Report ``unknown`` to all waiters of a removed consumer."""
        table = self._by_consumer.pop(consumer, None)
        if table is not None:
            for position in list(table.waiters):
                result = table.errors_in_flight.get(position, UNKNOWN)
                self._notify_each_node(table.waiters.pop(position, {}), result)

    def leave_waiters_to_next_leader(self) -> None:
        """Drop all waiters without a result. Their nodes subscribe again when the leader changes."""
        for table in self._by_consumer.values():
            table.waiters.clear()
        self.waiter_count = 0

    def clear(self) -> None:
        """Drop all waiting clients and cached responses, when this node loses leadership.

        Clients get the result ``unknown``, unless their message's outcome may still be committed.
        Those ask the next leader instead.
        """
        self._cache.clear()
        self._pinned.clear()
        self._cache_bytes = self._pinned_bytes = 0
        for table in self._by_consumer.values():
            for position in table.uncommitted:
                self.waiter_count -= len(table.waiters.pop(position, {}))
        for consumer in list(self._by_consumer):
            self.remove_consumer(consumer)

    # --- Internals ---

    def _cached_result(self, consumer: ConsumerId, position: Position) -> _CachedResponse | None:
        return self._pinned.get((consumer, position)) or self._cache.get((consumer, position))

    def _notify_each_node(
        self, waiter_by_node: dict[str, _ResponseWaiter], result: WaitingClientResult
    ) -> None:
        self.waiter_count -= len(waiter_by_node)
        for waiter in waiter_by_node.values():
            waiter.callback(result)

    def _cache_result(
        self, consumer: ConsumerId, position: Position, result: WaitingClientResult, now_s: float,
        *, is_safe_to_report: bool,
    ) -> None:  # fmt: skip
        """Cache a result for clients that ask later. An unsafe one is first checked against Raft.

        Unless `is_safe_to_report`, it is used only once the message's committed state matches it.
        """
        self._evict_expired(now_s)
        self._make_response_evictable(consumer, position)
        before = self._cache.pop((consumer, position), None)
        if before is not None:
            self._cache_bytes -= before.size_bytes
        entry = _CachedResponse(now_s + CACHE_TTL_S, result, result.size_bytes, is_safe_to_report)
        self._pinned[consumer, position] = entry
        self._pinned_bytes += entry.size_bytes
        if len(self._pinned) > WAITERS_MAX:
            self._make_response_evictable(*next(iter(self._pinned)))

    def _make_response_evictable(self, consumer: ConsumerId, position: Position) -> None:
        entry = self._pinned.pop((consumer, position), None)
        if entry is None:
            return
        size = entry.size_bytes
        self._pinned_bytes -= size
        self._cache[consumer, position] = entry
        self._cache_bytes += size
        while len(self._cache) > CACHED_MAX or self._cache_bytes > CACHED_BYTES_MAX:
            self._evict_oldest_cached_response()

    def _evict_expired(self, now_s: float) -> None:
        while self._pinned:
            key, oldest = next(iter(self._pinned.items()))
            if now_s < oldest.until_s - (
                CACHE_TTL_S - PINNED_S if oldest.is_safe_to_report else 0.0
            ):
                break
            self._make_response_evictable(*key)
        while self._cache and next(iter(self._cache.values())).until_s <= now_s:
            self._evict_oldest_cached_response()

    def _evict_oldest_cached_response(self) -> None:
        _, cached = self._cache.popitem(last=False)
        self._cache_bytes -= cached.size_bytes

    def _is_full_after_dropping_expired(self, now_s: float) -> bool:
        if self.waiter_count >= WAITERS_MAX:
            expired = [
                (consumer, position, client_node)
                for consumer, table in self._by_consumer.items()
                for position, waiters in table.waiters.items()
                for client_node, waiter in waiters.items()
                if waiter.until_s <= now_s
            ]
            for consumer, position, client_node in expired:
                self.remove_waiter(consumer, position, client_node)
        return self.waiter_count >= WAITERS_MAX
