"""Finds the names in ``filter`` and ``exclude`` that match no producer. No I/O.

Such a name may be a typo, or precede its key on purpose, so it causes a warning. An edit is refused
only if the name takes the place of a defined producer, whose messages it would drop or expose.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from crowd.ledger.producer_names import producer_conditions
from crowd.ledger.renames import possible_new_names
from crowd.model.message_filter import conditions_for_producer, conditions_imply
from crowd.node.producer_filters import senders_of
from crowd.node.route_edits import route_shapes
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

    from crowd.config.loader import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.node.config_record import RouteShape


def unmatched_patterns(consumer: ConsumerSettings, routes: Mapping[str, RouteShape]) -> set[str]:
    """Return the names and wildcards in the filter that match no producer on the consumer's routes."""
    if not producer_conditions(consumer):
        return set()
    return _patterns(consumer, except_matching=senders_of(consumer, routes) - {""})


def unmatched_warning(consumer: str, patterns: Iterable[str]) -> str:
    quoted = abbreviate_names([f'"{each}"' for each in sorted(patterns)])
    return (
        f"consumer {consumer} has {quoted} in its `filter` or `exclude`, but there is no such producer on its routes. "
        "Unless that is a former or future name, correct it, or messages could be dropped or exposed"
    )


def first_file_warnings(config: Configuration) -> Iterator[str]:
    """Warn of each consumer, for want of a previous file that shows which are edited."""
    selective = [each for each in config.consumer_settings if producer_conditions(each)]
    routes = route_shapes(config) if selective else {}
    for each in selective:
        if patterns := unmatched_patterns(each, routes):
            yield unmatched_warning(each.name, patterns)


def undefined_replacements(
    olds: Iterable[ConsumerSettings],
    new: ConsumerSettings,
    routes: Mapping[str, RouteShape],
    aliases: Callable[[str], Iterable[str]] = lambda _: (),
) -> list[str]:
    """Return the `unmatched_patterns` that `new` has in place of a producer of one of `olds`.

    `aliases` returns other members' names for a producer. During a rename, a first selection needs those too.
    """
    if not (unmatched := unmatched_patterns(new, routes)):
        return []
    names, has_match = senders_of(new, routes), unmatched != _patterns(new)
    matches = {each: _count_matches(new, each) for each in names if each}
    selected = (each for each in names if conditions_for_producer(new.filter or (), each))
    in_filter = _patterns(replace(new, exclude=None)).difference(*map(aliases, selected))
    for old in olds:
        # An old pattern counts only if nothing else matches.
        if not (found := unmatched - _patterns(old) if has_match else unmatched):
            continue
        if any(count < _count_matches(old, name) for name, count in matches.items()):
            return sorted(found)
        if found & in_filter and _limits_to_producers(old, new, names):
            return sorted(found & in_filter)
    return []


def undefined_exclusions(
    others: Iterable[ConsumerSettings], new: ConsumerSettings, routes: Mapping[str, RouteShape]
) -> list[str]:
    """Check a command's new consumer against each that it may rename.

    The old name keeps delivering, so only ``exclude`` matters. Another `filter` may be another tenant's.
    """
    olds = (replace(each, filter=None) for each in possible_new_names(new, others))
    return undefined_replacements(olds, replace(new, filter=None), routes)


def _count_matches(consumer: ConsumerSettings, name: str) -> int:
    return sum(each.matches([name]) for each in producer_conditions(consumer))


def _limits_to_producers(
    old: ConsumerSettings, new: ConsumerSettings, names: Iterable[str]
) -> bool:
    """Return whether one of `names` loses messages that the old filter passed from any producer."""
    from_any = conditions_for_producer(old.filter or ((),), "")
    return any(
        not any(
            conditions_imply(had, x) for x in conditions_for_producer(new.filter or ((),), name)
        )
        for had in from_any
        for name in names
    )


def _patterns(consumer: ConsumerSettings, except_matching: Collection[str] = ()) -> set[str]:
    conditions = producer_conditions(consumer)
    return {x for each in conditions for x in each.patterns_matching_none(except_matching)}
