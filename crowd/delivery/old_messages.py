"""Keeps a stored message from a consumer that would not get the same request today. No I/O.

A message keeps the route and the producer's name of its acceptance, but a consumer's table is written
for the current ones. So a message becomes a restricted dead letter instead of being sent if:

- ``exclude`` matches a later name of its producer, or another member's name for it (`crowd.ledger.producer_names`).
- its producer was revoked with a change of the destination, or while the filter excluded it. A filter that no longer names that producer
  does not show that the consumer may get its messages. Nor does the table of a consumer that is added later.
- ``exclude`` or ``transform`` reads a value that its route now stores differently (`crowd.delivery.old_layouts`).
- it is a chain's copy that was filtered, and is replayed past an ``exclude`` after an edit of its sender.
- it is a dead letter from before a change of its route's checks, on which a later table may rely.
- a more specific route, which the consumer lacks, had such requests when the consumer got its current
  destination (`crowd.ledger.diverted_routes.record_destination`). That includes the later messages of a member
  that has neither the route nor the subscription.
"""

from __future__ import annotations

import math
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Final

from crowd.config.policy import ANY_METHOD
from crowd.config.selection_marks import is_stored_for
from crowd.delivery.old_layouts import LayoutGuard, may_match, possible_routes
from crowd.delivery.restricted_letters import (
    RESTRICTED,
    TAKEN_ROUTE,
    UndeliverableError,
    is_restricted,
)
from crowd.ledger.definition_marks import may_have_old_form
from crowd.ledger.producer_names import ANY_NAME, REVOKED, producer_exclusions
from crowd.model.command import PRODUCER_NAMES_SINCE
from crowd.model.message import producer_name
from crowd.model.message_filter import conditions_for_producer
from crowd.model.message_view import MessageView
from crowd.model.request_path import decode_path
from crowd.model.route_order import contending_routes, precedes
from crowd.model.route_overlap import OverlapIndex
from crowd.model.route_pattern import parse_route_pattern

if TYPE_CHECKING:
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import ConsumerId, Message, Position

_RENAMED: Final = (
    f"{RESTRICTED}: its producer {{}} may have been renamed to one that `exclude` of {{}} matches"
)
_ALIASED: Final = f"{RESTRICTED}: another member has its producer {{}} under a name that `exclude` of {{}} matches"
_REVOKED: Final = f"{RESTRICTED}: its producer {{}} was removed, and {{}} or an earlier consumer excluded it, or changed its destination then"
_MISREAD: Final = (
    f"{RESTRICTED}: `exclude` of {{}} reads {{}}, but the message may have been stored with other `bulk` "
    "or authentication settings. To select among such messages, first add a condition for their old form"
)
_FOREIGN_TRANSFORM: Final = (
    f"{RESTRICTED}: the message may have been stored with other `bulk` or authentication settings than "
    "`transform` of {} is written for, which could then omit or reveal fields. First check that it fits"
)
_UNCHECKED: Final = (
    f"{RESTRICTED}: its route or producer has changed since it was accepted, and so have the destination, "
    "credentials or forwarded values of {}. First check that the table fits it"
)
_OLD_COPY: Final = (
    f"{RESTRICTED}: it was filtered, and an earlier route or consumer of its chain has changed since, so the table "
    "of {} may no longer exclude it. To select among such messages, first add a condition for their old form"
)
_FOREIGN_COPY: Final = (
    f"{RESTRICTED}: it was not stored for consumer {{}}, whose `exclude` may be written for another form, because an earlier "
    "consumer of its chain has changed since. First check that it also has a condition for the old form"
)
_OLD_RELAYED: Final = (
    f"{RESTRICTED}: a route or consumer of its chain has changed since, and it would reach consumer {{}}, whose "
    "table may no longer exclude it. First check that it has a condition for the old form"
)
_SPLIT: Final = (
    f"{TAKEN_ROUTE}: the destination, credentials or forwarded values of {{}} are newer than the route {{}}, "
    "which takes such requests"
)


class OldMessageGuard:
    """Checks the messages of one consumer or replay."""

    def __init__(self, consumer: ConsumerId, ledger: LedgerQueries) -> None:
        self._consumer, self._ledger = consumer, ledger
        replayed = ledger.consumers[consumer].replay_of
        self._owner = (replayed and ledger.consumer_id(replayed)) or consumer
        self._routes: _RoutesAtDestination | None = None
        self._layouts: LayoutGuard | None = None

    def raise_if_restricted(
        self, position: Position, message: Message, letter: DeadLetterEntry | None
    ) -> None:
        """Raise UndeliverableError. Only a forced replay offers a restricted `letter`."""
        owner = self._ledger.consumers[self._owner]
        is_forced = letter is not None and is_restricted(letter)
        if position <= owner.destination.position or self._may_lack_route(position, message, owner):
            is_confirmed = letter and is_forced and letter.number > owner.destination.letter
            if not is_confirmed and (route := self._route_that_took(position, message, owner)):
                raise UndeliverableError(_SPLIT.format(owner.settings.name, route)[:1_000])
        known = self._ledger.producer_names
        if is_forced or self._ledger.format < PRODUCER_NAMES_SINCE:
            return
        if known.former or owner.settings.exclude:
            self._check_producer(owner, position, message)
        if owner.settings.exclude or owner.id in self._ledger.route_layouts.transforms:
            self._check_layout(owner, position, message, is_dead_letter=bool(letter))
        self._check_copy(owner, position, message, letter)
        if (
            letter
            and letter.consumer == owner.id
            and self._precedes_checks(owner, position, message)
        ):
            raise UndeliverableError(_UNCHECKED.format(owner.settings.name))

    def _check_copy(
        self, owner: Consumer, position: Position, message: Message, letter: DeadLetterEntry | None
    ) -> None:
        """Keep a chain's copy from an ``exclude`` that may be written for another form."""
        is_replayed, name = owner.id != self._consumer, owner.settings.name
        is_foreign = owner.settings.exclude and self._was_for_others(owner, position, letter)
        if not (is_replayed or is_foreign):
            return
        links, is_old = self._ledger.chain_links, may_have_old_form(position, message, self._ledger)
        if is_old and is_foreign:
            raise UndeliverableError(_FOREIGN_COPY.format(name))
        if is_old and owner.filtered.may_lack(position):
            raise UndeliverableError(_OLD_COPY.format(name))
        is_old = is_old or (is_replayed and links.may_get_old_form(owner, position))
        for each in links.consumers_after(owner, self._ledger.consumers) if is_old else ():
            if each.settings.exclude or each.filtered.count:  # it may have had one
                raise UndeliverableError(_OLD_RELAYED.format(each.settings.name))

    def _was_for_others(
        self, owner: Consumer, position: Position, letter: DeadLetterEntry | None
    ) -> bool:
        """Return whether a message may have been stored before the consumer got its route, or for another one."""
        if letter and letter.consumer not in {owner.id, self._consumer}:
            return True
        if owner.settings.from_ != "latest" and position <= owner.destination.moved_position:
            return True  # Its last move stands in for its creation.
        is_replayed = owner.id != self._consumer and not letter
        return is_replayed and not owner.was_subscribed_to(position)

    def _precedes_checks(self, owner: Consumer, position: Position, message: Message) -> bool:
        """Do for a dead letter what `crowd.node.restricting_edits` does for a backlog."""
        known, name = self._ledger.producer_names, producer_name(message)
        is_revoked = name in known.former and REVOKED in known.successors(
            name, position, message.received_us
        )
        if is_revoked and position <= owner.destination.moved_position:
            return True
        return self._layout_guard().precedes_checks(owner, position, message)

    def _layout_guard(self) -> LayoutGuard:
        guard, ledger = self._layouts, self._ledger
        settings = ledger.consumers[self._consumer].settings
        if not (guard and guard.uses is ledger.route_layouts.uses and guard.settings is settings):
            guard = self._layouts = LayoutGuard(ledger, settings)
        return guard

    def _check_producer(self, owner: Consumer, position: Position, message: Message) -> None:
        known = self._ledger.producer_names
        name = producer_name(message)
        names = known.successors(name, position, message.received_us)
        if names and self._excludes_any(names, message):
            raise UndeliverableError(_RENAMED.format(name, owner.settings.name))
        if (aliases := known.aliases(name)) and self._excludes_any(aliases, message):
            raise UndeliverableError(_ALIASED.format(name, owner.settings.name))
        if REVOKED in names and any(known.has_kept_exclusion(owner, x) for x in (name, *names)):
            raise UndeliverableError(_REVOKED.format(name, owner.settings.name))

    def _check_layout(
        self, owner: Consumer, position: Position, message: Message, *, is_dead_letter: bool
    ) -> None:
        if is_stored_for(message, owner.definition):
            return
        guard, name = self._layout_guard(), owner.settings.name
        if found := guard.misread_selector(owner, position, message, is_dead_letter=is_dead_letter):
            raise UndeliverableError(_MISREAD.format(name, found)[:1_000])
        if guard.has_foreign_transform(owner, position, message):
            raise UndeliverableError(_FOREIGN_TRANSFORM.format(name))

    def stays_filtered(self, position: Position, message: Message) -> bool:
        """Return whether a replay can omit a message, because its exclusion has only been renamed."""
        filtered = self._ledger.consumers[self._owner].filtered
        if self._owner == self._consumer or not filtered.may_lack(position):
            return False
        former = self._ledger.producer_names.former.get(producer_name(message))
        if former is None or former.end or len(former.successors) > 1:
            return False
        return self._excludes_any({*former.successors}, message, if_unreadable=False)

    def _excludes_any(
        self, names: set[str], message: Message, *, if_unreadable: bool = True
    ) -> bool:
        tables = producer_exclusions(self._ledger.consumers[self._consumer].settings)
        known = (None if each == ANY_NAME else each for each in sorted(names - {REVOKED}))
        rest = tuple(x for each in known for x in conditions_for_producer(tables, each))
        return may_match(rest, message, if_unreadable=if_unreadable)

    def _routes_of(self, owner: Consumer) -> _RoutesAtDestination:
        if self._routes is None or self._routes.token is not self._ledger.subscriptions_token:
            self._routes = _RoutesAtDestination(self._ledger, owner)
        return self._routes

    def _may_lack_route(self, position: Position, message: Message, owner: Consumer) -> bool:
        """Return whether a member may have accepted it with neither those routes nor the subscription."""
        if not owner.destination.log_index or position > self._routes_of(owner).rollout_end:
            return False
        return not is_stored_for(message, owner.definition)

    def _route_that_took(self, position: Position, message: Message, owner: Consumer) -> str:
        ledger, routes = self._ledger, self._routes_of(owner)
        if not routes.lacking:
            return ""
        path = decode_path(MessageView.from_message(message).path)
        stored_on = possible_routes(ledger, position, path, ledger.routes)
        method = message.method.upper().decode("latin-1")
        is_later = position > owner.destination.position
        for each in stored_on:
            route = routes.taking(each, method, path)
            if route and not (is_later and routes.is_selected_by_a_file(each, route)):
                return route
        return ""


class _RoutesAtDestination:
    """The routes that members had when a consumer got its destination, and still have."""

    def __init__(self, ledger: LedgerQueries, consumer: Consumer) -> None:
        self.token = ledger.subscriptions_token
        files, change = ledger.promises.files.values(), consumer.destination
        mask = change.routes & (ledger.promises.stored_routes() if files else -1)
        stored = {
            x: route.definition.methods
            for x, route in ledger.routes.items()
            if mask >> route.id & 1
        }
        unstored = dict(ledger.unstored_routes.added_through(change.log_index))
        self._methods = stored | unstored
        self.lacking = self._methods.keys() - {*consumer.settings.subscribed_paths(stored)}
        self.rollout_end = _rollout_end(ledger, consumer) if self.lacking else 0
        self._bits = {x: 1 << ledger.routes[x].id for x in stored}
        self._files = [(x.stored, x.by_consumer.get(consumer.settings.name, 0)) for x in files]
        self._rivals = cache(self._find_rivals)

    def taking(self, stored_on: str, method: str, path: str) -> str:
        """Return a route that the consumer lacks, and that may take a request from `stored_on`."""
        rivals, rank = self._rivals(stored_on), parse_route_pattern(stored_on).specificity
        allowing = (x for x in rivals if {method, ANY_METHOD}.intersection(self._methods[x]))
        for route in filter(self.lacking.__contains__, contending_routes(allowing, path)):
            is_more_specific = parse_route_pattern(route).specificity < rank
            if is_more_specific or _takes_trailing_slash(route, stored_on, path):
                return route
        return ""

    def is_selected_by_a_file(self, wide: str, specific: str) -> bool:
        """Return whether some files store only the `wide` route, and all of those give it to the consumer."""
        if not {wide, specific} <= self._bits.keys():
            return False
        bit, both = self._bits[wide], self._bits[wide] | self._bits[specific]
        selected = [promised & bit for stored, promised in self._files if stored & both == bit]
        return bool(selected) and all(selected)

    def _find_rivals(self, route: str) -> list[str]:
        return [
            each for each in _shared_index(tuple(self._methods)).overlapping(route) if each != route
        ]


def _takes_trailing_slash(route: str, stored_on: str, path: str) -> bool:
    """Return whether `route` takes ``/a/`` from ``/a``, although it is no more specific."""
    is_matched = bool(parse_route_pattern(stored_on).accepting_rules(path))
    return is_matched and precedes(route, stored_on, path)


@lru_cache(maxsize=16)
def _shared_index(paths: tuple[str, ...]) -> OverlapIndex:
    """Most consumers have the same routes, and building an index for each would block the reactor."""
    return OverlapIndex(paths)


def _rollout_end(ledger: LedgerQueries, consumer: Consumer) -> float:
    """Return the last position that may be from a file which does not give its route to the consumer."""
    files, hashes = ledger.promises.files, ledger.config_hash_by_node
    name, mask = consumer.settings.name, consumer.route_mask
    unselected = (x.stored & mask & ~x.by_consumer.get(name, 0) for x in files.values())
    if len({*hashes.values()}) > 1 and (hashes.keys() - files.keys() or any(unselected)):
        return math.inf
    return max((each.end for each in ledger.retired_files.by_hash.values()), default=0)
