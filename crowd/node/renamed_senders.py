"""Detects an edited filter that does not follow the rename of a producer. No I/O.

    1. `partner` excludes the producer hr, which has keys on two routes.
    2. An edit renames hr in ``exclude``, but misspells the new name, or forgets one route.

Invariant: an edit that renames a producer keeps the filter's result for every *sender*, a credential on a
route, that has the old or the new name. `crowd.node.withheld_file` refuses any other file.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from crowd.config.codec import decode_consumer
from crowd.ledger.abandoned_producers import may_receive_from
from crowd.ledger.filter_history import changes_filter
from crowd.ledger.revisions import consumer_label
from crowd.node.config_edits import consumers_in_force
from crowd.node.producer_filters import (
    defined_producers,
    keeps_selection,
    lists_producers,
    named_producers,
    possible_renames,
)
from crowd.node.route_edits import RouteEdit, route_shapes

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.node.compared_routes import ComparedRoutes
    from crowd.node.config_record import FileDigests, RouteShape


class Sender(NamedTuple):
    path: str
    old: str
    new: tuple[str, ...]
    """The names that it may now have."""
    may_be_revoked: bool = False


def find_changed_senders(
    config: Configuration, ledger: Ledger, routes: ComparedRoutes
) -> Iterator[tuple[str, Sender]]:
    """Yield each consumer's name with the senders that it would gain or lose."""
    old_shapes, shapes = routes.old, routes.new
    edit, in_force = RouteEdit(old_shapes, shapes), consumers_in_force(ledger)
    old_names = defined_producers(old_shapes.values())
    for table, new in zip(config.consumers, config.consumer_settings, strict=True):
        if not new.message_filter or not changes_filter(in_force.get(table.name, table), table):
            continue
        old = decode_consumer(in_force[table.name])
        senders = {*_unchanged_senders(old_shapes, shapes)}
        for path, before, after in edit.changed_messages(replace(old, routes=())):
            senders.update(_senders(path, before.producers if before else {}, after.producers))
        renamed = {name for x in senders if x.new != (x.old,) for name in (x.old, *x.new)}
        own = {x: shapes[x] for x in new.subscribed_paths(shapes) if x in shapes}
        unknown = named_producers(new) - named_producers(old) - defined_producers(own.values())
        for each in sorted(senders):
            if (
                each.old not in renamed
                or each.path not in own
                or (each.may_be_revoked and not unknown)
            ):
                continue
            if not all(_follows(old, new, each.old, x, old_names) for x in each.new):
                yield table.name, each


def one_step_rename_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Warn of a filter that has only a producer's new name, which the other members do not use yet."""
    if not config.cluster or len(config.cluster.peers) < 2:
        return
    edit = RouteEdit(previous.routes, route_shapes(config))
    for each in filter(lists_producers, config.consumer_settings):
        renames = (
            (old, new)
            for _, before, after in edit.changed_messages(each)
            for old, new in possible_renames(before.producers if before else {}, after.producers)
            if old and new in named_producers(each) and not may_receive_from(each, old)
        )
        if consumer_label(each.name) in previous.tables and (found := next(renames, None)):
            yield (
                f'consumer {each.name} selects the producer "{found[1]}", but not "{found[0]}", which the other members accept '
                "until they have this file. If that is its old name, keep both in `filter` until then. Otherwise those "
                "messages become dead letters, and need both names for `crowd dlq replay`"
            )


def _follows(
    old: ConsumerSettings, new: ConsumerSettings, name: str, renamed: str, old_names: set[str]
) -> bool:
    if keeps_selection(old, new, name, renamed):
        return True
    if renamed in old_names:
        return False
    if renamed in named_producers(old):  # another member's file has made the rename
        return keeps_selection(old, new, renamed, renamed)
    # A filter that newly has both names is meant to change.
    is_added = name in named_producers(new) - named_producers(old)
    return is_added and keeps_selection(new, new, name, renamed)


def _unchanged_senders(
    old: Mapping[str, RouteShape], new: Mapping[str, RouteShape]
) -> Iterator[Sender]:
    for path, route in new.items():
        if path in old and old[path].message == route.message:
            yield from (Sender(path, name, (name,)) for name in defined_producers([route]))


def _senders(path: str, old: Mapping[str, str], new: Mapping[str, str]) -> Iterator[Sender]:
    """Yield all that are not surely revoked. The mappings have names by credential."""
    renames, names = possible_renames(old, new), {*new.values()}
    for key, name in old.items():
        if key in new or name in names:
            yield Sender(path, name, (new.get(key, name),))
        elif successors := tuple(y for x, y in renames if x == name):
            yield Sender(path, name, successors, may_be_revoked=True)
