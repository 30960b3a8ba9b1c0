"""Finds the entry that a delivery adds to its trace (`crowd.model.route_trace`). Reactor thread only."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.delivery.message_reader import route_of_message
from crowd.model.route_trace import trace_entry

if TYPE_CHECKING:
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import Message, Position


class RouteTracer:
    def __init__(self, ledger: LedgerQueries) -> None:
        self._ledger = ledger
        self._span, self._entry = range(0), b""  # the next message is usually in the same span

    def entry_for(self, position: Position, message: Message) -> bytes:
        if position not in self._span:
            try:
                span = self._ledger.log_span_containing(position)
            except LookupError:  # a dead letter outlives its log entry
                route = route_of_message(self._ledger, position, message)
                return b"" if route is None else trace_entry(self._ledger.ids.tag, route)
            self._span = range(span.first, span.last + 1)
            self._entry = trace_entry(self._ledger.ids.tag, span.route)
        return self._entry
