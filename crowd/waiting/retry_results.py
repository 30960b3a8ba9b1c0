"""The result for a retry whose original was dropped, or waited for another API. No I/O.

    1. A write fails at `v1`, and becomes a dead letter. That is purged, or its route moves to `v2`.
    2. The client retries with its key. Its API has nothing pending, but that is no reason for a 200.

Invariant: the retry gets the state of the write at the original's API, without its response. If that
lacks the write, only a delivery of its dead letter to the retry's own API gives a 200.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.waiting.results import DEAD_WITHOUT_RESPONSE, ERASED, MAY_BE_DROPPED, REJECTION_UNKNOWN
from crowd.waiting.table import UNKNOWN, WaitingClientResult

if TYPE_CHECKING:
    from crowd.ledger import Ledger
    from crowd.model.message import ConsumerId, Position


def retry_result(
    ledger: Ledger, position: Position, api: ConsumerId, marked: ConsumerId | None,
    *, is_rejectable: bool,
) -> WaitingClientResult | None:  # fmt: skip
    """Return a retry's result, or None if `api` decides it. `marked` is None if it is unknown."""
    candidates = _possible_apis(ledger, position, api) if marked is None else {marked}
    former = candidates - {api}
    if marked in former and marked in ledger.consumers:
        state = ledger.final_outcome(marked, position)
        if state is None:
            return REJECTION_UNKNOWN if is_rejectable else UNKNOWN
    else:
        state = "settled"
    if any(ledger.dead_letters.has_undelivered(each, position) for each in former):
        return DEAD_WITHOUT_RESPONSE
    is_handed_over = api in ledger.handovers.recipients_of(position)
    if not is_handed_over and any(_may_be_dropped(ledger, each, position) for each in candidates):
        return ERASED if ledger.erasures.is_erased(position) else MAY_BE_DROPPED
    return WaitingClientResult(state) if marked in former else None


def _may_be_dropped(ledger: Ledger, api: ConsumerId, position: Position) -> bool:
    if consumer := ledger.consumers.get(api):
        return (
            consumer.settings.gets_unmodified_request  # otherwise even a dead letter has a 200
            and ledger.dropped.has(api, position)
            and ledger.final_outcome(api, position) == "settled"
        )
    return api not in ledger.removed_consumers or ledger.dropped.has(api, position)


def _possible_apis(ledger: Ledger, position: Position, api: ConsumerId) -> set[ConsumerId]:
    """Return the consumers for which a write may have waited, if its mark is erased or compacted."""
    consumers, letters = ledger.consumers, ledger.dead_letters
    removed = [
        each
        for each in ledger.removed_consumers
        if ledger.dropped.has(each, position) or letters.has_message(each, position)
    ]
    if (own := consumers.get(api)) is None:
        return {*consumers, *removed}
    state = ledger.final_outcome(api, position)
    if state == "settled" and position <= max(own.from_position, own.position_of_last_route_change):
        return {*consumers, *removed}
    if state == "filtered" or (state == "settled" and position <= own.filtered.horizon):
        # It may have been a canary beside an API that has since lost the route.
        rerouted = (x.id for x in consumers.values() if position <= x.position_of_last_route_change)
        return {api, *rerouted, *removed}
    return {api}
