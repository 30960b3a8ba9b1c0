"""Detects an ``exclude`` that cannot judge a message, because its route now stores requests differently. No I/O.

    1. The route stores the claim "org" in ``Crowd-Claim-Org``, and `partner` excludes one value of it.
    2. An edit renames that header, in the route and in ``exclude``.
    3. A replay finds no such header in the earlier messages, so all of them would pass.

Invariant: such a message is sent only if the consumer's destination has already received it, or it is
pending and has passed an ``exclude`` that was written for its layout (`crowd.ledger.route_layouts`).
"""

from __future__ import annotations

from collections import defaultdict
from functools import cache
from typing import TYPE_CHECKING

from crowd.config.stored_values import digest_value, value_read_by
from crowd.ledger.filter_history import FilterText
from crowd.model.message_filter import MessageFilter
from crowd.model.message_view import MessageView
from crowd.model.request_path import decode_path
from crowd.model.route_pattern import most_specific_route
from crowd.model.selector import UnreadableBodyError

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable

    from crowd.ledger.consumers import Consumer
    from crowd.ledger.queries import LedgerQueries
    from crowd.ledger.snapshot_header import LayoutUse
    from crowd.model.message import Message, Position
    from crowd.model.message_filter import AnyOfConditionSets, FilterCondition


def possible_routes(
    ledger: LedgerQueries, position: Position, path: str, known: Iterable[str]
) -> list[str]:
    """Return the route of a message. A dead letter outlives its log entry, and may then have had any of `known`."""
    try:
        route = ledger.route_path(ledger.log_span_containing(position).route)
    except LookupError:
        route = None
    return [route] if route else [x for x in known if most_specific_route([x], path)]


def may_match(exclude: AnyOfConditionSets, message: Message, *, if_unreadable: bool = True) -> bool:
    if () in exclude or not exclude:
        return bool(exclude)
    try:
        view = MessageView.from_message(message)
        return MessageFilter(unless=exclude).excluding_conditions(view) is not None
    except UnreadableBodyError:
        return if_unreadable


class LayoutGuard:
    """Checks one ``exclude``, for as long as the ledger's layouts are `uses`."""

    def __init__(self, ledger: LedgerQueries, exclude: AnyOfConditionSets) -> None:
        self._ledger, self.exclude, self.uses = ledger, exclude, ledger.route_layouts.uses
        self._by_route = defaultdict[str, list["LayoutUse"]](list)
        for each in self.uses:
            self._by_route[each.path].append(each)
        self._current = {each.path for each in self.uses if each.members}
        self._read = {_value(x) for table in exclude for x in table if not x.reads_producer}
        self._may_differ = bool(self._read & _differences(self.uses))
        self._parse: Callable[[FilterText], MessageFilter] = cache(FilterText.parse)

    def misread_selector(
        self, owner: Consumer, position: Position, message: Message, *, is_dead_letter: bool
    ) -> str:
        """Return a selector that might exclude the same request today; empty if the message may be sent.

        `owner` is the consumer, or the one that a replay sends to.
        """
        is_forgotten = position <= self._ledger.route_layouts.forgotten_through
        if not (self._may_differ or is_forgotten):
            return ""
        is_own = not is_dead_letter and self._was_subscribed(owner, position)
        is_pending = is_own and not owner.is_settled(position)
        earlier = owner.filter_history.at(position) if is_pending else None
        if (earlier is None) if is_pending else (is_own and self._has_received(owner, position)):
            return ""
        changed = self._read if is_forgotten else self._changed_values(owner, position, message)
        adapted = self._parse(earlier).unless if earlier else ()
        if any(_reading(each, changed) for each in adapted) and not may_match(adapted, message):
            return ""
        for table in self.exclude:
            unknown = _reading(table, changed)
            # The producer may have been renamed too.
            rest = tuple(x for x in table if x not in unknown and not x.reads_producer)
            if unknown and may_match((rest,), message):
                return str(unknown[0].selector)
        return ""

    def _was_subscribed(self, owner: Consumer, position: Position) -> bool:
        """Return whether the message was accepted for the consumer, with its current destination."""
        if position <= max(owner.destination.position, owner.from_position):
            return False
        if not owner.is_settled(position):
            return True
        route = self._ledger.log_span_containing(position).route
        return position > owner.position_of_last_route_change and bool(
            owner.route_mask >> route & 1
        )

    def _has_received(self, owner: Consumer, position: Position) -> bool:
        return not (
            owner.filtered.may_lack(position)
            or self._ledger.dead_letters.has_message(owner.id, position)
            or self._ledger.dropped.has(owner.id, position)
        )

    def _changed_values(self, owner: Consumer, position: Position, message: Message) -> set[bytes]:
        path = decode_path(MessageView.from_message(message).path)
        routes = possible_routes(self._ledger, position, path, self._by_route)
        stored = [
            use
            for route in routes
            for use in self._by_route.get(route, ())
            if use.members or position <= use.end[0] or message.received_us <= use.end[1]
        ]
        current = list(self._by_route.get(most_specific_route(self._current, path), ()))
        if self._current.isdisjoint(routes):  # any route that was added since may have replaced it
            since, own = min((x.since for x in stored), default=0), owner.settings.routes
            current += (
                x for x in self.uses if x.since > since and x.path in (own or self._current)
            )
        return _differences([*stored, *(each for each in current if each.members)])


def _value(condition: FilterCondition) -> bytes:
    return digest_value(value_read_by(condition.selector))


def _reading(table: Iterable[FilterCondition], values: Container[bytes]) -> list[FilterCondition]:
    return [each for each in table if _value(each) in values]


def _differences(uses: Iterable[LayoutUse]) -> set[bytes]:
    """Return the values whose setting is not the same in all of `uses`."""
    first, *others = {each.layout for each in uses} or [()]
    return {value for each in others for value, _ in {*first} ^ {*each}}
