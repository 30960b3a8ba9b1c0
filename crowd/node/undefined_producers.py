"""Finds the names in ``filter`` and ``exclude`` that fail to match the producer that is meant. No I/O.

An undefined name may be a typo, or precede its key on purpose, so it causes a warning. An edit is refused
only if the name takes the place of a defined producer, or resembles one, whose messages it would drop
or expose. Refusing every such name would forbid the safe order of adding a tenant: its filter first.
The typo may also be in the name of a new key (`SimilarKey`).
"""

from __future__ import annotations

from functools import cache, partial
from itertools import product
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from crowd.ledger.producer_names import producer_conditions
from crowd.ledger.renames import possible_new_names
from crowd.model.message_filter import conditions_for_producer, conditions_imply
from crowd.model.similar_names import nearly_matches
from crowd.node.producer_filters import (
    defined_producers,
    named_producers,
    selects_alike,
    senders_of,
)
from crowd.node.route_edits import route_shapes
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
    from collections.abc import Set as AbstractSet

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.node.compared_routes import ComparedRoutes
    from crowd.node.config_record import RouteShape

SIMILAR_KEY_REMEDY: Final = (
    "check both spellings. If it is another producer, confirm that by adding an unused name to that "
    "option in the same edit"
)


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
    """Warn of each consumer, for want of a previous file that shows which are edited.

    Omit the names that `misspelling_warnings` reports.
    """
    selective = [each for each in config.consumer_settings if producer_conditions(each)]
    routes = route_shapes(config) if selective else {}
    for each in selective:
        misspelled = {name for name, _ in _misspelled(each, routes)}
        if patterns := unmatched_patterns(each, routes) - misspelled:
            yield unmatched_warning(each.name, patterns)


def misspellings(
    consumers: Iterable[ConsumerSettings],
    routes: Mapping[str, RouteShape],
    elsewhere: AbstractSet[str] = frozenset(),
) -> Iterator[str]:
    """Describe each undefined name that resembles a producer. `elsewhere` are other members' producers."""
    for each in consumers:
        for name, producer in _misspelled(each, routes):
            if name not in elsewhere:
                yield f'consumer {each.name} has the undefined producer "{name}" in its `filter` or `exclude`, which resembles "{producer}"'


def _misspelled(
    consumer: ConsumerSettings, routes: Mapping[str, RouteShape]
) -> Iterator[tuple[str, str]]:
    """Omit a wildcard: it may be meant to match no producer, and its warning would then never end."""
    if undefined := named_producers(consumer) & unmatched_patterns(consumer, routes):
        yield from _confusable(consumer, undefined, senders_of(consumer, routes))


def misspelling_warnings(config: Configuration) -> Iterator[str]:
    if selective := [each for each in config.consumer_settings if producer_conditions(each)]:
        for each in misspellings(selective, route_shapes(config)):
            yield f"{each}, so messages could be dropped or exposed; correct the name, remove it, or add its key"


def undefined_replacements(
    olds: Iterable[ConsumerSettings],
    new: ConsumerSettings,
    routes: Mapping[str, RouteShape],
    aliases: Callable[[str], Iterable[str]] = lambda _: (),
) -> list[str]:
    """Return the `unmatched_patterns` that `new` has in place of a producer of one of `olds`, or misspells.

    `aliases` returns other members' names for a producer. During a rename, a first selection needs those too.
    """
    if not (unmatched := unmatched_patterns(new, routes)):
        return []
    names, has_match = senders_of(new, routes), unmatched != _patterns(new)
    matches, added = cache(partial(_count_matches, new)), set(unmatched)
    for old in olds:
        added -= (had := _patterns(old))
        # An old pattern counts only if nothing else matches.
        if not (found := unmatched - had if has_match else unmatched):
            continue
        counts = ((x, _count_matches(old, x)) for x in names if x and had)
        if any(count and matches(name) < count for name, count in counts):
            return sorted(found)
        if _limits_to_producers(old, new, names):
            selected = (x for x in names if conditions_for_producer(new.filter or (), x))
            found = found & _patterns(replace(new, exclude=None))
            if found := found.difference(*map(aliases, selected)):
                return sorted(found)
    return sorted({pattern for pattern, _ in _confusable(new, added, names)})


class SimilarKey(NamedTuple):
    """A new producer, and the name in a consumer's filter that it resembles."""

    consumer: str
    pattern: str
    producer: str

    def __str__(self) -> str:
        return (
            f'the new producer "{self.producer}" resembles "{self.pattern}" in the `filter` or `exclude` of '
            f"consumer {self.consumer}, but does not match it, so messages could be dropped or exposed"
        )


def find_misspelled_keys(
    config: Configuration, ledger: Ledger, routes: ComparedRoutes
) -> Iterator[SimilarKey]:
    """Yield the similar keys that the consumer's filter confirms neither by their name nor by an unused one."""
    known = defined_producers(routes.old.values()) | ledger.producer_names.defined
    added = defined_producers(routes.new.values()) - known if routes.knows_messages else set()
    tables = {x.name: x for x in config.consumer_settings}
    in_force = {x.settings.name: x.settings for x in ledger.non_replay_consumers()}
    # Confirming a key in the table of a removed consumer would recreate that consumer.
    removed = {x.name for x in ledger.removed_consumers.values()} - in_force.keys()
    for each in (x for x in _similar_keys(config, added) if x.consumer not in removed):
        old, new = in_force.get(each.consumer), tables[each.consumer]
        unused = unmatched_patterns(new, routes.new) - (_patterns(old) if old else set())
        if not unused and each.producer not in named_producers(new):
            yield each


def similar_key_warnings(config: Configuration, added: AbstractSet[str]) -> Iterator[str]:
    return (f"{each}; {SIMILAR_KEY_REMEDY}" for each in _similar_keys(config, added))


def _similar_keys(config: Configuration, added: AbstractSet[str]) -> Iterator[SimilarKey]:
    """Two names are both meant if each has a key and a filter."""
    if not added:
        return
    routes = route_shapes(config)
    named = {name for each in config.consumer_settings for name in named_producers(each)}
    for each in filter(producer_conditions, config.consumer_settings):
        for pattern, name in _confusable(each, _patterns(each), added & senders_of(each, routes)):
            if name not in named or pattern in unmatched_patterns(each, routes):
                yield SimilarKey(each.name, pattern, name)


def _confusable(
    consumer: ConsumerSettings, patterns: Iterable[str], producers: Iterable[str]
) -> Iterator[tuple[str, str]]:
    """Yield each pattern with a similar producer that the filter treats differently."""
    if message_filter := consumer.message_filter:
        for pair in product(sorted(patterns), sorted(producers)):
            if nearly_matches(*pair) and not selects_alike(message_filter, *pair):
                yield pair


def undefined_in_new_consumer(
    others: Iterable[ConsumerSettings], new: ConsumerSettings, routes: Mapping[str, RouteShape]
) -> list[str]:
    """Return the `undefined_replacements` of a command's new consumer, which may rename one of `others`.

    An old name keeps delivering, so only its ``exclude`` matters. Another `filter` may be another tenant's.
    """
    olds = (replace(each, filter=None) for each in possible_new_names(new, others))
    found = undefined_replacements(olds, replace(new, filter=None), routes)
    return found or undefined_replacements((), new, routes)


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
