"""Withholds a message from other consumers while the upstream API may still reject it.

On a route with ``answer = "upstream"``, a write that the client saw rejected did not happen, so an
audit trail or a queue must not get it. The delay ends when the API's outcome is in the log, or when
the client gets crowd's 200. It is at most the route's `wait`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.model.errors import MalformedMessageError
from crowd.model.message import (
    RESPONSE_MARK,
    ConsumerId,
    pack_headers,
    peek_last_headers_and_received_us,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.delivery.response_waiters import ResponseWaiters
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import Position

GATE_POLL_S: Final = 0.01
"""How soon a delayed write is examined again."""

_MARK: Final = pack_headers([RESPONSE_MARK])[1:]
_HEAD_BYTES_MAX: Final = 64 << 10
"""A stored message's headers end within this many bytes."""


class UpstreamAcceptanceGate:
    """Withholds messages from `consumer` while the upstream API may still reject them to the client.

    `stored` reads a message, or returns None if it is unreadable.
    """

    def __init__(
        self, consumer: ConsumerId, ledger: LedgerQueries, waiters: ResponseWaiters,
        stored: Callable[[Position], bytes | None],
    ) -> None:  # fmt: skip
        self._consumer = consumer
        self._ledger = ledger
        self._waiters = waiters
        self._stored = stored

    def count_deliverable_messages(
        self, pending: Sequence[Position], old_through: Position, now_s: float
    ) -> int:
        """Return how many of the `pending` messages may be delivered now, counted from the first.

        Clients of messages up to `old_through` have had time to register as waiters.
        """
        if len(self._ledger.consumers) > 1:
            for count, position in enumerate(pending):
                is_new = position > old_through
                may_wait = is_new or (
                    self._waiters.waiter_count and self._waiters.has_waiter_for(position)
                )
                if may_wait and self._may_still_be_rejected(position, now_s, is_new=is_new):
                    return count
        return len(pending)

    def _may_still_be_rejected(self, position: Position, now_s: float, *, is_new: bool) -> bool:
        api = self._responding_consumer(position)
        if api is None or api == self._consumer or api not in self._ledger.consumers:
            return False
        if self._ledger.is_settled(api, position):
            return False
        may_register = is_new and not self._waiters.has_final_response(api, position)
        return may_register or self._waiters.is_waiting(api, position, now_s)

    def _responding_consumer(self, position: Position) -> ConsumerId | None:
        """Return the consumer whose HTTP response is relayed to this message's client, if any."""
        stored = self._stored(position)
        if stored is None or stored.find(_MARK, 0, _HEAD_BYTES_MAX) < 0:
            return None  # nearly always, and without decoding
        try:
            marks, _ = peek_last_headers_and_received_us(stored)
        except MalformedMessageError:
            return None
        return ConsumerId(int(marks[1][1])) if marks[:1] == (RESPONSE_MARK,) and marks[1:] else None
