"""Applies `crowd.ledger.former_filters` to a message that is about to be sent.

An excluded message becomes a dead letter. Dropping it would be a guess: it passes the filter in force,
and the member that accepted it may have had a wider table for its route.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

from crowd.delivery.filter_scanner import UndeliverableByFilterError
from crowd.ledger.filter_history import NO_FILTER, FilterText
from crowd.ledger.former_filters import FORGOTTEN
from crowd.model.definition import CONSUMERS_MAX
from crowd.model.message_view import MessageView
from crowd.model.selector import UnreadableBodyError

if TYPE_CHECKING:
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import ConsumerId, Message, Position

_parse = lru_cache(CONSUMERS_MAX)(FilterText.parse)


def require_former_filter(
    ledger: LedgerQueries, consumer_id: ConsumerId, position: Position, message: Message
) -> None:
    """Raise UndeliverableByFilterError unless a pending message passes its route's former filter."""
    consumer = ledger.consumers[consumer_id]
    if not (consumer.settings.routes and consumer.former_filters):
        return
    route = ledger.log_span_containing(position).route
    former = consumer.former_filters.of_route(route)
    if former == NO_FILTER or former == FilterText.of(consumer.definition):
        return
    path = ledger.route_path(route)
    if path not in consumer.settings.routes and (reason := _describe_exclusion(former, message)):
        raise UndeliverableByFilterError(
            f"replay this only if the consumer may receive it: an edit took {path} from the "
            f"consumer, and its last filter for that route {reason}"[:1_000]
        )


def _describe_exclusion(former: FilterText, message: Message) -> str:
    if former == FORGOTTEN:
        return "is no longer known"
    try:
        reason = _parse(former).describe_exclusion(MessageView.from_message(message))
    except UnreadableBodyError as error:
        return str(error)
    return reason and f"excludes it: {reason}"
