"""Lets the request of a client that waits for the response pass an open circuit breaker.

One client can open the breaker: twelve wrong passwords get 429, or one bad order gets 500 again and
again. Other clients must still reach the API. An API that fails for everybody must still be
shielded. The failures since the last success separate the two cases:

- No connection, or a status in `on_status.open_breaker`: nobody bypasses the breaker.
- 502, 503, 504, a timeout or a broken connection: that client does not bypass it. Once
  `CLIENTS_FOR_OUTAGE` clients have failed this way, nobody does.
- Any other failure, such as 429 or 500: clients bypass it, but each failure takes a token from the
  client's bucket and from a shared one. Anonymous clients behind one address look like one client,
  so the buckets refill instead of blocking the client.

After the breaker closes, the same clients go ahead of the backlog until it has drained. All others
queue behind their own undelivered writes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.delivery.scheduling.outcome import (
    Outcome,
    http_status_or_equivalent,
    is_consumer_wide_failure,
    is_sender_side_failure,
)
from crowd.delivery.scheduling.rate_limit import AttemptRateLimiter

if TYPE_CHECKING:
    from crowd.delivery.scheduling.outcome import AttemptResult

CLIENTS_FOR_OUTAGE: Final = 3

CLIENT_BURST, CLIENT_PER_S = 20, 2.0
"""Failures allowed for one client: twice what opens the breaker, then a person's pace."""

SHARED_BURST, SHARED_PER_S = 60, 10.0
"""Failures allowed for all clients. Three clients at their limit do not exhaust it."""

CLIENTS_MAX: Final = 1_024
"""Buckets kept; the oldest is dropped. The shared bucket still limits a dropped client."""

_UNAVAILABLE: Final = frozenset({502, 503, 504})


class _ConsumerFailureStreak:
    def __init__(self, now_s: float) -> None:
        self.is_unreachable = False
        self.unavailable_for: set[bytes] = set()
        self.shared = AttemptRateLimiter.full(SHARED_PER_S, SHARED_BURST, now_s)
        self.buckets: dict[bytes, AttemptRateLimiter] = {}

    def is_consumer_down_for_client(self, client_id: bytes) -> bool:
        is_general = self.is_unreachable or len(self.unavailable_for) >= CLIENTS_FOR_OUTAGE
        return is_general or client_id in self.unavailable_for


class CircuitBreakerBypassPolicy:
    """Decides which clients' requests still reach a consumer whose circuit breaker is open."""

    def __init__(self) -> None:
        self.streak: _ConsumerFailureStreak | None = None
        """The failures since the last delivery, if any. Callers must not modify it."""
        self._draining: _ConsumerFailureStreak | None = None  # as of the breaker's closing

    @property
    def is_draining_after_outage(self) -> bool:
        """Whether the circuit breaker has closed, but the backlog from the outage remains."""
        return self._draining is not None

    def record_failure(
        self, client_id: bytes, result: AttemptResult, outcome: Outcome, now_s: float
    ) -> None:
        if is_sender_side_failure(result):
            return
        streak = self.streak = self.streak or _ConsumerFailureStreak(now_s)
        streak.is_unreachable = is_consumer_wide_failure(result) or outcome is Outcome.HOLD
        if streak.is_unreachable:
            return
        status = http_status_or_equivalent(result)
        if not status or status in _UNAVAILABLE:
            if len(streak.unavailable_for) < CLIENTS_FOR_OUTAGE:
                streak.unavailable_for.add(client_id)
            return
        if client_id not in streak.buckets:
            if len(streak.buckets) >= CLIENTS_MAX:
                del streak.buckets[next(iter(streak.buckets))]
            streak.buckets[client_id] = AttemptRateLimiter.full(CLIENT_PER_S, CLIENT_BURST, now_s)
        streak.buckets[client_id].consume_without_debt(now_s)
        streak.shared.consume_without_debt(now_s)

    def record_success(self, *, was_breaker_open: bool) -> None:
        """Record a delivery, which resets the failure counts of all clients."""
        if was_breaker_open:
            self._draining = self.streak
        self.streak = None

    def on_backlog_drained(self) -> None:
        """Stop giving waiting clients priority: the backlog from the outage has been sent."""
        self._draining = None

    def may_bypass_breaker(self, client_id: bytes, now_s: float, *, is_breaker_open: bool) -> bool:
        """Return whether to send a client's request despite an open breaker or a backlog."""
        streak = self.streak if is_breaker_open else self._draining
        if streak is None or streak.is_consumer_down_for_client(client_id):
            return False
        bucket = streak.buckets.get(client_id)
        has_token = bucket is None or bucket.is_available(now_s)
        return not is_breaker_open or (has_token and streak.shared.is_available(now_s))
