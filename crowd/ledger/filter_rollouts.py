"""The filters that still apply while an edit has not reached every member (log format 5).

A new filter applies to the whole cluster at once, but each member serves the routes and producers
of its own file. Invariant: if an edit also changes those, its filter drops no message that was
received during the rollout and passes the old filter. For example:

    1. Member a renames the API key "shop" to "store", in the route and in a consumer's filter.
    2. b and c still record the producer "shop". Their messages become dead letters.
    3. b and c load the file too. For later messages, only the new filter counts.

From log format 6, that also holds if an earlier edit took a route which a member still promises.

A command that defines the consumer ends the rollout at once. But one that puts a member's table in
force, as after that member's machine was replaced, begins the rollout of its file.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import astuple, replace

from crowd.ledger.filter_history import NO_FILTER, FilterText, may_exclude_more
from crowd.ledger.snapshot_header import EARLIER_FILTERS_MAX, FilterRollout
from crowd.model.codec import pack

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from crowd.ledger.position_index import PositionIndex
    from crowd.ledger.snapshot_header import RevisionsSnapshot, SnapshotFields
    from crowd.model.definition import ConsumerDefinition

CLOCK_SKEW_US: Final = 1_000_000
"""Allowance for a member's clock, which dates the messages that it queues during its reload."""

_ROUTE_PAIRS_MAX: Final = 20_000
"""Limits the work of one log entry. Beyond it, routes are assumed to overlap, which drops nothing."""


class StoredRoutes(NamedTuple):
    """How a file turns requests into messages: its routes' digests by label, and ``message_shape``."""

    digests: Mapping[str, object]
    message_shape: bytes

    @classmethod
    def of(cls, tables: Mapping[str, object], message_shape: bytes) -> StoredRoutes:
        return cls({x: tables[x] for x in tables if x.startswith("route ")}, message_shape)

    @property
    def digest(self) -> str:
        values = [sorted(map(list, self.digests.items())), self.message_shape]
        return hashlib.sha256(pack(values)).hexdigest()

    def covers(self, other: StoredRoutes) -> bool:
        """Return whether this file would store each message of `other` in the same way."""
        return other.digests.keys() <= self.digests.keys() and not self.alters(other)

    def alters(self, other: StoredRoutes) -> bool:
        """Return whether this file may give a request of `other` another route, sender or body."""
        return other.message_shape != self.message_shape or self._moves(other)

    def _moves(self, other: StoredRoutes) -> bool:
        """Return whether a new route, or new methods, may give a request other path variables."""
        edited = [x for x, digest in self.digests.items() if other.digests.get(x) != digest]
        return len(edited) * len(other.digests) > _ROUTE_PAIRS_MAX or any(
            x != old and (may_include(old, x) or may_include(x, old))
            for x in edited
            for old in other.digests
        )


def may_include(label: str, other_label: str) -> bool:
    """Return whether the first route may match requests of the second."""
    literal_start, variable, _ = label.partition("<")
    return bool(variable) and other_label.startswith(literal_start)


def may_depend_on_new_file(
    old: ConsumerDefinition, new: ConsumerDefinition, *, have_routes_changed: bool
) -> bool:
    """Return whether the filter of `new` may be written for messages that only its file stores."""
    return (takes_route(old, new) or have_routes_changed) and may_exclude_more(old, new)


def takes_route(old: ConsumerDefinition, new: ConsumerDefinition) -> bool:
    """Return whether `old` has a route that `new` lacks. No routes means all of them."""
    return bool(new.routes) and not (old.routes and set(old.routes) <= set(new.routes))


class FilterRollouts:
    """Each consumer's rollouts, oldest first. Finished ones remain, for their pending messages."""

    def __init__(self, position_index: PositionIndex) -> None:
        self._index = position_index
        self._by_consumer: dict[str, list[FilterRollout]] = {}

    def old_filters(self, consumer: str, position: int, received_us: int) -> list[FilterText]:
        """Return the replaced filters that the file which admitted a message may have had."""
        return [
            FilterText(each.only, each.unless)
            for each in self._by_consumer.get(consumer, ())
            if each.members or position <= each.through or received_us <= each.until_us
        ]

    def open_filters(self, consumer: str) -> list[FilterText]:
        """Return the replaced filters that still apply to new messages."""
        rollouts = self._by_consumer.get(consumer, ())
        return [FilterText(each.only, each.unless) for each in rollouts if each.members]

    def has_filter(self, consumer: str) -> bool:
        return any(each.only or each.unless for each in self._by_consumer.get(consumer, ()))

    def awaits(self, consumer: str, member: str) -> bool:
        return any(member in each.members for each in self._by_consumer.get(consumer, ()))

    def begin(self, replaced: ConsumerDefinition, members: Iterable[str]) -> None:
        rollouts = self._by_consumer.setdefault(replaced.name, [])
        rollouts.append(FilterRollout(*FilterText.of(replaced), tuple(sorted(members)), 0, 0))
        if len(rollouts) > EARLIER_FILTERS_MAX:
            # The next rollout ends no earlier, and without a filter it keeps every message.
            rollouts[:2] = [replace(rollouts[1], only=NO_FILTER.only, unless=NO_FILTER.unless)]

    def advance(self, is_done: Callable[[str, str], bool], log_time_us: int = 0) -> None:
        """Stop waiting for each member for which ``is_done(member, consumer)``."""
        for consumer, rollouts in self._by_consumer.items():
            for number, each in enumerate(rollouts):
                members = tuple(x for x in each.members if not is_done(x, consumer))
                if members != each.members:
                    until_us = max(each.until_us, log_time_us + CLOCK_SKEW_US)
                    rollouts[number] = replace(
                        each, members=members, through=self._index.last, until_us=until_us
                    )

    def on_command(self, consumer: str) -> None:
        self.advance(lambda _, each: each == consumer)

    def forget_consumer(self, consumer: str) -> None:
        self._by_consumer.pop(consumer, None)

    def snapshot_state(self) -> SnapshotFields:
        state = [[name, list(map(astuple, x))] for name, x in sorted(self._by_consumer.items())]
        return [state] if state else []

    def restore(self, snapshot: RevisionsSnapshot) -> None:
        self._by_consumer = {name: list(each) for name, each in snapshot.rollouts}
