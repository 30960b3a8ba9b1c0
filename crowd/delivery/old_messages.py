"""Keeps a stored message from a consumer that would not get the same request today. No I/O.

A message keeps the route and the producer's name of its acceptance, but a consumer's table is written
for the current ones. So a message becomes a restricted dead letter instead of being sent if:

- ``exclude`` matches a later name of its producer (`crowd.ledger.producer_names`).
- the filter has excluded it before, and its producer has since been revoked. A filter that no longer
  names that producer does not show that the consumer may get it.
- a more specific route, which the consumer lacks, had such requests when the consumer got its current
  destination (`crowd.ledger.diverted_routes.record_destination`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.delivery.restricted_letters import (
    RESTRICTED,
    TAKEN_ROUTE,
    UndeliverableByFilterError,
    is_restricted,
    was_excluded,
)
from crowd.ledger.producer_names import ANY_NAME, REVOKED
from crowd.model.message import producer_name
from crowd.model.message_filter import MessageFilter, conditions_for_producer
from crowd.model.message_view import MessageView
from crowd.model.request_path import decode_path
from crowd.model.route_overlap import OverlapIndex
from crowd.model.route_pattern import most_specific_route
from crowd.model.selector import UnreadableBodyError

if TYPE_CHECKING:
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import ConsumerId, Message, Position

_RENAMED: Final = (
    f"{RESTRICTED}: its producer {{}} may have been renamed, and `exclude` matches the later name"
)
_REVOKED: Final = f"{RESTRICTED}: the filter excluded it before, and its producer {{}} was removed"
_SPLIT: Final = (
    f"{TAKEN_ROUTE}: such requests go to {{}}, and the consumer's destination, credentials or forwarded "
    "values are newer than that route"
)


class OldMessageGuard:
    """Checks the messages of one consumer or replay."""

    def __init__(self, consumer: ConsumerId, ledger: LedgerQueries) -> None:
        self._consumer, self._ledger = consumer, ledger
        replayed = ledger.consumers[consumer].replay_of
        self._owner = (replayed and ledger.consumer_id(replayed)) or consumer
        self._contested_for: object = None
        self._contested: list[str] = []

    def raise_if_restricted(
        self, position: Position, message: Message, letter: DeadLetterEntry | None
    ) -> None:
        """Raise UndeliverableByFilterError. Only a forced replay offers a restricted `letter`."""
        owner = self._ledger.consumers[self._owner]
        is_forced = letter is not None and is_restricted(letter)
        if position <= owner.destination.position:
            is_confirmed = letter and is_forced and letter.number > owner.destination.letter
            if not is_confirmed and (route := self._route_that_took(position, message, owner)):
                raise UndeliverableByFilterError(_SPLIT.format(route)[:1_000])
        if is_forced or not self._ledger.producer_names.former:
            return
        name = producer_name(message)
        names = self._ledger.producer_names.successors(name, position, message.received_us)
        if names and self._excludes_any(names, message):
            raise UndeliverableByFilterError(_RENAMED.format(name))
        if REVOKED in names and (was_excluded(letter) if letter else self._was_filtered(position)):
            raise UndeliverableByFilterError(_REVOKED.format(name))

    def stays_filtered(self, position: Position, message: Message) -> bool:
        """Return whether a replay can omit a message, because its exclusion has only been renamed."""
        if not self._was_filtered(position):
            return False
        former = self._ledger.producer_names.former.get(producer_name(message))
        if former is None or former.end or len(former.successors) > 1:
            return False
        return self._excludes_any({*former.successors}, message, if_unreadable=False)

    def _was_filtered(self, position: Position) -> bool:
        if self._owner == self._consumer:
            return False
        filtered = self._ledger.consumers[self._owner].filtered
        return (
            position <= filtered.horizon or position in filtered
        ) and position not in filtered.replayed

    def _excludes_any(
        self, names: set[str], message: Message, *, if_unreadable: bool = True
    ) -> bool:
        exclude = self._ledger.consumers[self._consumer].settings.exclude or ()
        tables = tuple(table for table in exclude if any(x.reads_producer for x in table))
        known = (None if each == ANY_NAME else each for each in sorted(names - {REVOKED}))
        if not (rest := tuple(x for each in known for x in conditions_for_producer(tables, each))):
            return False
        try:
            view = MessageView.from_message(message)
            return MessageFilter(unless=rest).excluding_conditions(view) is not None
        except UnreadableBodyError:
            return if_unreadable

    def _route_that_took(self, position: Position, message: Message, owner: Consumer) -> str:
        if not (contested := self._contested_routes(owner)):
            return ""
        routes, own = self._ledger.routes, owner.settings.routes
        method = message.method.upper().decode("latin-1")
        allowing = [x for x in contested if x in routes and method in routes[x].definition.methods]
        path = decode_path(MessageView.from_message(message).path)
        route = most_specific_route(allowing, path)
        if not route or route in own or not most_specific_route({*contested} & {*own}, path):
            return ""
        try:  # `crowd.ledger.diverted_routes` decides on the messages of that route itself
            is_its_own = self._ledger.log_span_containing(position).route == routes[route].id
        except LookupError:  # a dead letter outlives its log entry
            is_its_own = False
        return "" if is_its_own else route

    def _contested_routes(self, owner: Consumer) -> list[str]:
        """Return the routes that overlap the consumer's; none if it has them all."""
        mask, own = owner.destination.routes, owner.settings.routes
        if self._contested_for != (mask, own):
            index = OverlapIndex([x for x, y in self._ledger.routes.items() if mask >> y.id & 1])
            paths = {path for each in own for path in index.overlapping(each)}
            self._contested_for = mask, own
            self._contested = sorted(paths) if paths.difference(own) else []
        return self._contested
