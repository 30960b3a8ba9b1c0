"""Detects an ``exclude`` or ``transform`` that is written for another layout than a message's. No I/O.

    1. The route stores the claim "org" in ``Crowd-Claim-Org``, and `partner` excludes one value of it.
    2. An edit renames that header, in the route and in ``exclude``.
    3. A replay finds no such header in the earlier messages, so all of them would pass.

Invariant: such a message is sent only if the consumer's destination has already received it, or it is
pending and has passed an ``exclude`` that was written for its layout (`crowd.ledger.route_layouts`).
Nor is it sent with a ``transform`` that was edited together with the layout, and so may omit or reveal
any field, or with a later one that finds no value in it.
"""

from __future__ import annotations

import math
from collections import defaultdict
from functools import cache
from typing import TYPE_CHECKING, Final

from crowd.config.selector_uses import consumer_selectors
from crowd.config.stored_values import has_producers, layout_value, requirements_of
from crowd.ledger.filter_history import FilterText
from crowd.ledger.route_layouts import differing_values, transform_selectors
from crowd.model.message import producer_name
from crowd.model.message_filter import MessageFilter
from crowd.model.message_view import MessageView
from crowd.model.request_path import decode_path
from crowd.model.route_order import contending_routes
from crowd.model.route_overlap import OverlapIndex
from crowd.model.route_pattern import parse_route_pattern
from crowd.model.selector import MessageFieldSelector, UnreadableBodyError

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable

    from crowd.config.settings import ConsumerSettings
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.queries import LedgerQueries
    from crowd.ledger.snapshot_header import LayoutUse
    from crowd.model.message import Message, Position
    from crowd.model.message_filter import AnyOfConditionSets, FilterCondition

_PRODUCER: Final = layout_value(MessageFieldSelector.parse("producer"))


def possible_routes(
    ledger: LedgerQueries, position: Position, path: str, known: Iterable[str]
) -> list[str]:
    """Return the route of a message. A dead letter outlives its log entry, and may then have had any of `known`."""
    try:
        route = ledger.route_path(ledger.log_span_containing(position).route)
    except LookupError:
        route = None
    if route:
        return [route]
    return [each for each in known if parse_route_pattern(each).variables(path) is not None]


def may_match(exclude: AnyOfConditionSets, message: Message, *, if_unreadable: bool = True) -> bool:
    if () in exclude or not exclude:
        return bool(exclude)
    try:
        view = MessageView.from_message(message)
        return MessageFilter(unless=exclude).excluding_conditions(view) is not None
    except UnreadableBodyError:
        return if_unreadable


class LayoutGuard:
    """Checks one consumer's `settings`, for as long as the ledger's layouts are `uses`."""

    def __init__(self, ledger: LedgerQueries, settings: ConsumerSettings) -> None:
        self._ledger, self.settings, self.uses = ledger, settings, ledger.route_layouts.uses
        self._by_route = defaultdict[str, list["LayoutUse"]](list)
        for each in self.uses:
            self._by_route[each.path].append(each)
        self._members = {name for each in self.uses for name in each.members}
        self._overlapping = cache(
            OverlapIndex({x.path for x in self.uses if x.members}).overlapping
        )
        selectors, differing = list(consumer_selectors(settings)), differing_values(self.uses)
        self._read = {layout_value(x) for key, x in selectors if key == "exclude"}
        self._may_differ = bool(self._read & differing)
        self._first_edit = min(sorted({each.since for each in self.uses})[1:], default=math.inf)
        self._transformed = [
            x for x in transform_selectors(settings) if layout_value(x) in differing
        ]
        self._parse: Callable[[FilterText], MessageFilter] = cache(FilterText.parse)

    def has_foreign_transform(self, owner: Consumer, position: Position, message: Message) -> bool:
        edit = self._ledger.route_layouts.transforms.get(owner.id)
        if edit and edit.adapted and position <= self._ledger.route_layouts.forgotten_through:
            return True
        if not edit or edit.index < self._first_edit or not (edit.adapted or self._transformed):
            return False
        uses = self._compared_uses(owner, position, message)
        if differing_values(x for x in uses if x.since <= edit.adapted_at).intersection(
            edit.adapted
        ):
            return True
        changed = differing_values(each for each in uses if each.since <= edit.index)
        # A header that is the only change is new, so the message cannot have its value elsewhere.
        affected = (
            x
            for x in self._transformed
            if layout_value(x) in changed and (x.reads_body or len(changed) > 1)
        )
        return _lacks_any(message, affected)

    def precedes_checks(self, owner: Consumer, position: Position, message: Message) -> bool:
        """Return whether the table may rely on checks, or a route, that replaced those of the message."""
        edit, moved = self._ledger.route_layouts.transforms.get(owner.id), owner.destination
        edited_at = edit.index if edit else 0
        moved_at = moved.moved_index if position <= moved.moved_position else 0
        if max(edited_at, moved_at) < self._first_edit:
            return False
        uses = self._compared_uses(owner, position, message)
        stored = [each for each in uses if not each.members and position <= each.end[0]]
        if not stored:
            return False
        old = min(stored, key=lambda each: each.since)
        later = [each for each in uses if each.since > old.since]
        if any(x.since <= moved_at and _may_reject(x, old, message) for x in later):
            return True
        replacing = (x for x in later if x.path != old.path or _may_reject(x, old, message))
        fields = (each for each in transform_selectors(self.settings) if each.reads_body)
        return any(each.since <= edited_at for each in replacing) and _lacks_any(message, fields)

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
        changed = (
            self._read
            if is_forgotten
            else differing_values(self._compared_uses(owner, position, message))
        )
        if producer_name(message):
            changed = changed - {_PRODUCER}
        adapted = self._parse(earlier).unless if earlier else ()
        if any(_reading(each, changed) for each in adapted) and not may_match(adapted, message):
            return ""
        return self._unreadable_exclusion(changed, message)

    def _unreadable_exclusion(self, changed: set[bytes], message: Message) -> str:
        for table in self.settings.exclude or ():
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

    def _compared_uses(
        self, owner: Consumer, position: Position, message: Message
    ) -> list[LayoutUse]:
        """Return the layouts that a message may have, and those that its request may get today."""
        path = decode_path(MessageView.from_message(message).path)
        routes = possible_routes(self._ledger, position, path, self._by_route)
        stored = [
            use
            for route in routes
            for use in self._by_route.get(route, ())
            if use.members or position <= use.end[0] or message.received_us <= use.end[1]
        ]
        current = self._uses_of_request(routes, path)
        # On a member that lacks the route, any later one may have replaced it.
        if lacking := self._members.difference(*(each.members for each in stored)):
            since, own = min((x.since for x in stored), default=0), owner.settings.routes
            later = (x for x in self.uses if x.since > since and lacking.intersection(x.members))
            current += (each for each in later if not own or each.path in own)
        return [*stored, *(each for each in current if each.members)]

    def _uses_of_request(self, stored_on: Iterable[str], path: str) -> list[LayoutUse]:
        rivals = sorted({each for route in stored_on for each in self._overlapping(route)})
        return [use for x in contending_routes(rivals, path) for use in self._by_route.get(x, ())]


def _reading(table: Iterable[FilterCondition], values: Container[bytes]) -> list[FilterCondition]:
    return [each for each in table if layout_value(each.selector) in values]


def _may_reject(new: LayoutUse, old: LayoutUse, message: Message) -> bool:
    lacks_producer = has_producers(new.layout) and not producer_name(message)
    return lacks_producer or requirements_of(old.layout) != requirements_of(new.layout)


def _lacks_any(message: Message, selectors: Iterable[MessageFieldSelector]) -> bool:
    try:
        return None in map(MessageView.from_message(message).select_json, selectors)
    except UnreadableBodyError:
        return False  # the conversion reports that
