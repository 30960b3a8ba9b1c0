"""What a consumer's ``filter`` and ``exclude`` do with the names of producers. No I/O."""

from __future__ import annotations

from collections import defaultdict
from itertools import permutations
from typing import TYPE_CHECKING, Final

from crowd.config.credentials import producers_by_credential
from crowd.ledger.abandoned_producers import may_receive_from
from crowd.ledger.producer_names import REVOKED, producer_conditions, successors_by_name
from crowd.model.message_filter import conditions_for_producer

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from collections.abc import Set as AbstractSet

    from crowd.config.policy import AdmissionPolicy
    from crowd.config.settings import ConsumerSettings
    from crowd.model.message_filter import AnyOfConditionSets, MessageFilter
    from crowd.node.config_record import RouteShape

ANONYMOUS: Final = {"": ""}
"""The producers of a route without authentication."""


def defined_producers(routes: Iterable[RouteShape]) -> set[str]:
    return {x for each in routes if each.message for x in each.message.producers.values()}


def named_producers(consumer: ConsumerSettings) -> set[str]:
    return {name for each in producer_conditions(consumer) for name in each.exact}


def possible_renames(old: Mapping[str, str], new: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return each old name with each that may replace it. The arguments have names by credential."""
    found = successors_by_name((old or ANONYMOUS).items(), (new or ANONYMOUS).items())
    return sorted((name, each) for name, names in found.items() for each in names - {REVOKED})


def keeps_selection(old: ConsumerSettings, new: ConsumerSettings, name: str, renamed: str) -> bool:
    """Return whether `new` does with the producer `renamed` what `old` does with `name`.

    Tables that do not read the producer may differ.
    """

    def keeps(before: AnyOfConditionSets, after: AnyOfConditionSets) -> bool:
        had, has = _for_producer(before, name), _for_producer(after, renamed)
        return had == has or had - _for_producer(before, "") == has - _for_producer(after, "")

    return keeps(old.filter or ((),), new.filter or ((),)) and keeps(
        old.exclude or (), new.exclude or ()
    )


def senders_of(consumer: ConsumerSettings, routes: Mapping[str, RouteShape]) -> set[str]:
    """Return the producers on the consumer's routes, and "" if one of them has no authentication."""
    messages = [
        routes[each].message for each in consumer.subscribed_paths(routes) if each in routes
    ]
    return {x for each in messages if each for x in (each.producers or ANONYMOUS).values()}


def unlogged_new_names(
    old: ConsumerSettings,
    new: ConsumerSettings,
    routes: Iterable[RouteShape],
    logged: AbstractSet[str],
) -> list[str]:
    """Return the names that `new` gains from a withheld file which may rename one of the `logged` producers.

    Stored messages have the old name, and nothing links it to the new one until that file is logged.
    """
    own, message_filter = defined_producers(routes), new.message_filter
    if message_filter is None or not (gone := logged - own):
        return []
    added = ((named_producers(new) - named_producers(old)) & own) - logged
    return sorted(x for x in added if not any(selects_alike(message_filter, x, y) for y in gone))


def names_successors(old: ConsumerSettings, new: ConsumerSettings, defined: set[str]) -> bool:
    """Return whether `new` adds a producer's name beside each undefined one, and treats both alike."""
    undefined, message_filter = named_producers(new) - defined, new.message_filter
    added = (named_producers(new) - named_producers(old)) & defined
    if message_filter is None or not 0 < len(undefined) <= len(added):
        return False
    return all(any(selects_alike(message_filter, x, each) for each in added) for x in undefined)


def passes_only_old_name(
    old: ConsumerSettings, new: ConsumerSettings, name: str, renamed: str
) -> bool:
    """Return whether both filters reject a renamed producer, but the new one passes its old name."""
    before, after = old.filter or ((),), new.filter or ((),)
    intended = _for_producer(before, name) | _for_producer(after, renamed)
    return () not in intended and bool(_for_producer(after, name) - intended)


def passes_no_producer(consumer: ConsumerSettings, routes: Mapping[str, RouteShape]) -> bool:
    """Return whether the consumer has some of `routes`, but its filter rejects all their producers."""
    if _for_producer(tables := consumer.filter or ((),), ""):
        return False
    names = senders_of(consumer, routes)
    return bool(names) and not any(_for_producer(tables, each) for each in names)


def lists_producers(consumer: ConsumerSettings) -> bool:
    """Return whether `filter` passes only producers whose exact names it has."""
    tables = consumer.filter or ((),)
    return all(any(x.reads_producer and not x.globs for x in each) for each in tables)


def select_different_producers(first: ConsumerSettings, second: ConsumerSettings) -> bool:
    """Return True if no producer's messages can pass both; False if unsure."""
    listing = next(filter(lists_producers, (first, second)), None)
    return listing is not None and not any(
        may_receive_from(first, name) and may_receive_from(second, name)
        for name in named_producers(listing)
    )


def admits_excluded_producer(
    old: ConsumerSettings, new: ConsumerSettings, route: RouteShape
) -> bool:
    """Return whether `new` may pass a producer of the route that `old` excludes by its name."""

    def is_excluded(consumer: ConsumerSettings, name: str) -> bool:
        tables = consumer.exclude or ()
        is_named = bool(_for_producer(tables, name) - _for_producer(tables, ""))
        return is_named or not _for_producer(consumer.filter or ((),), name)

    return any(
        is_excluded(old, each) and not is_excluded(new, each) for each in defined_producers([route])
    )


def unexcluded_second_name(
    consumer: ConsumerSettings, policies: Iterable[AdmissionPolicy]
) -> tuple[str, str] | None:
    """Return an excluded producer, and another name under which its credential passes."""
    tables, names = consumer.exclude or (), defaultdict[str, set[str]](set)
    for policy in policies if any(x.reads_producer for each in tables for x in each) else ():
        if consumer.subscribes_to(policy.path):
            for credential, name in producers_by_credential(policy, policy.path).items():
                names[credential].add(name)
    pairs = (pair for each in names.values() for pair in permutations(sorted(each), 2))
    return next((each for each in pairs if excludes_more(consumer, *each)), None)


def excludes_more(consumer: ConsumerSettings, name: str, other: str) -> bool:
    """Return whether ``exclude`` may match a message of the producer `name`, and pass it under the `other` name."""
    tables = consumer.exclude or ()
    return bool(_for_producer(tables, name) - _for_producer(tables, other))


def selects_alike(message_filter: MessageFilter, old: str, new: str) -> bool:
    """Return whether the producer `new` passes wherever `old` does, and is excluded alike."""
    return _for_producer(message_filter.only, old) <= _for_producer(message_filter.only, new) and (
        _for_producer(message_filter.unless, old) == _for_producer(message_filter.unless, new)
    )


def _for_producer(tables: AnyOfConditionSets, name: str) -> set[tuple[str, ...]]:
    return {tuple(x.text for x in each) for each in conditions_for_producer(tables, name)}
