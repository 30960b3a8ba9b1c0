"""The result for a retry whose original waited for another API than this node's. No I/O.

    1. A write fails at `v1`, and becomes a dead letter. Its route then moves to `v2`.
    2. The client retries with its key. `v2` has nothing pending, but that is no reason for a 200.

Invariant: the retry gets the state of the write at the original's API, without its response.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.waiting.results import DEAD_WITHOUT_RESPONSE, MAY_BE_DROPPED, REJECTION_UNKNOWN
from crowd.waiting.table import UNKNOWN, WaitingClientResult

if TYPE_CHECKING:
    from crowd.ledger import Ledger
    from crowd.model.message import ConsumerId, Position


def result_at_former_api(
    ledger: Ledger, position: Position, api: ConsumerId, marked: ConsumerId | None,
    *, is_rejectable: bool,
) -> WaitingClientResult | None:  # fmt: skip
    """Return a retry's result, or None if `api` decides it. `marked` is None if it is unknown."""
    if marked == api:
        return None
    if marked is not None and marked in ledger.consumers:
        state = ledger.final_outcome(marked, position)
        if state is None:
            return REJECTION_UNKNOWN if is_rejectable else UNKNOWN
        return DEAD_WITHOUT_RESPONSE if state == "dead" else WaitingClientResult(state)
    if _has_own_outcome(ledger, position, api):
        return None
    removed = ledger.removed_consumers
    candidates = [*ledger.consumers, *removed] if marked is None else [marked]
    if any(ledger.dead_letters.has_undelivered(each, position) for each in candidates):
        return DEAD_WITHOUT_RESPONSE
    gone = (removed.get(each) for each in candidates if each not in ledger.consumers)
    return MAY_BE_DROPPED if any(each is None or each.dropped for each in gone) else None


def _has_own_outcome(ledger: Ledger, position: Position, api: ConsumerId) -> bool:
    """Return whether `api` is known to have been subscribed when the write was accepted."""
    if (consumer := ledger.consumers.get(api)) is None:
        return False
    is_later = position > max(consumer.from_position, consumer.position_of_last_route_change)
    return is_later or ledger.final_outcome(api, position) != "settled"
