"""Finds the entries that a delivery adds to its trace (`crowd.model.route_trace`). Reactor thread only."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.delivery.message_reader import route_of_message
from crowd.model.route_trace import delivery_trace

if TYPE_CHECKING:
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import Message, Position


class RouteTracer:
    def __init__(self, ledger: LedgerQueries, settings: ConsumerSettings) -> None:
        self._ledger, self._consumer = ledger, settings.replay.of or settings.name
        self._span, self._trace = range(0), b""  # the next message is usually in the same span

    def trace_for(self, position: Position, message: Message) -> bytes:
        if position not in self._span:
            ledger = self._ledger
            try:
                span = ledger.log_span_containing(position)
            except LookupError:  # a dead letter outlives its log entry
                route = route_of_message(ledger, position, message)
                return delivery_trace(ledger.ids.tag, route, self._consumer)
            self._span = range(span.first, span.last + 1)
            self._trace = delivery_trace(ledger.ids.tag, span.route, self._consumer)
        return self._trace
