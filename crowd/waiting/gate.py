"""Withholds a write from other consumers while the API may still reject it.

A write that its client saw rejected did not happen, so an audit trail or a queue must not get it.
Other consumers therefore wait until the API's outcome is in the log or the client gets its 200,
which takes at most the route's `wait` plus one commit.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.waiting.marks import api_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.delivery.waiting_hooks import PipelineParts
    from crowd.model.message import Position
    from crowd.waiting.table import WaiterTable
    from crowd.waiting.window import RegistrationWindow


class RejectionGate:
    def __init__(
        self, waiters: WaiterTable, pipeline: PipelineParts, window: RegistrationWindow
    ) -> None:
        self._waiters = waiters
        self._consumer = pipeline.consumer
        self._ledger = pipeline.ledger
        self._reader = pipeline.reader
        self._window = window

    def count_loadable(self, pending: Sequence[Position], now_s: float) -> int:
        """Return how many messages at the start of `pending` may be delivered to this consumer.

        A message is withheld while its client waits for another consumer, which may still reject
        it, and while its rejection is being committed.
        """
        waiters, closed_through = self._waiters, self._window.closed_through
        being_rejected = waiters.positions_being_rejected(now_s)
        for count, position in enumerate(pending):
            if position in being_rejected:
                return count
            is_recent = position > closed_through
            may_wait = is_recent or (waiters.waiter_count and waiters.has_waiter_for(position))
            if may_wait and self._may_api_reject(position, now_s, is_recent=is_recent):
                return count
        return len(pending)

    def _may_api_reject(self, position: Position, now_s: float, *, is_recent: bool) -> bool:
        api = api_of(self._reader.read_encoded_unless_corrupt(position) or b"")
        if api is None or api == self._consumer or api not in self._ledger.consumers:
            return False
        if self._ledger.is_settled(api, position):
            return False
        may_register = is_recent and not self._waiters.has_final_result_for_client(api, position)
        return may_register or self._waiters.is_waiting(api, position, now_s)
