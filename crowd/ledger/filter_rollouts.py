"""The filters that still apply while an edit has not reached every member (log format 5).

A new filter applies to the whole cluster at once, but each member serves the routes and producers
of its own file. Invariant: if an edit may have renamed those, its filter drops no message that was
received during the rollout and passes the old filter. For example:

    1. Member a renames the API key "shop" to "store", in the route and in a consumer's filter.
    2. b and c still record the producer "shop". Their messages become dead letters.
    3. b and c load the file too. For later messages, only the new filter counts.

A command that defines the consumer ends the rollout at once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple, replace

from crowd.ledger.filter_history import NO_FILTER, FilterText, may_exclude_more
from crowd.ledger.snapshot_header import EARLIER_FILTERS_MAX, FilterRollout
from crowd.model.message_filter import conditions_imply

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from crowd.ledger.position_index import PositionIndex
    from crowd.ledger.snapshot_header import RevisionsSnapshot, SnapshotFields
    from crowd.model.definition import ConsumerDefinition
    from crowd.model.message_filter import FilterCondition
    from crowd.model.selector import MessageFieldSelector

CLOCK_SKEW_US: Final = 1_000_000
"""Allowance for a member's clock, which dates the messages that it queues during its reload."""


def may_depend_on_new_file(old: ConsumerDefinition, new: ConsumerDefinition) -> bool:
    """Return whether the filter of `new` may be written for other routes, producers or claims."""
    if not may_exclude_more(old, new):
        return False
    if new.routes and not (old.routes and set(old.routes) <= set(new.routes)):
        return True
    try:
        before, after = _conditions(old), _conditions(new)
    except ValueError:
        return True
    return _reads_other_level_of_batch(before, after) or any(
        _is_set_by_node(each.selector) and not any(conditions_imply([each], [x]) for x in before)
        for each in after
    )


def _conditions(consumer: ConsumerDefinition) -> list[FilterCondition]:
    return [each for table in FilterText.of(consumer).parse().only for each in table]


def _is_set_by_node(selector: MessageFieldSelector) -> bool:
    if selector.source == "header":
        return selector.name.startswith("crowd-")  # not `is_reserved`, which a release may extend
    return selector.source == "producer"


def _reads_other_level_of_batch(
    before: Iterable[FilterCondition], after: Iterable[FilterCondition]
) -> bool:
    """Return whether ``json:/type`` replaces ``json:/batch/*/type`` or the reverse, as for ``bulk``."""
    old, new = (
        {x.selector.name for x in each if x.selector.reads_json} for each in (before, after)
    )
    return any(
        first.endswith(f"/*{second}") or second.endswith(f"/*{first}")
        for first in old - new
        for second in new - old
    )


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
