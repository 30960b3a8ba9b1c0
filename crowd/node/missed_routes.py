"""Detects a selection that is written for other routes than a member has. No I/O.

    1. One operator renames the producer "shop" to "store", and reloads member a.
    2. Another adds a consumer that excludes "shop" to the old file, and reloads member b.

That consumer would get the excluded messages from a. `crowd.node.withheld_file` refuses the second
file. A route that shares no request with this file's is ignored, because members may differ.
The same holds if one edit does both, and excludes only "store", or if it changes the filter but not the key.
"""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from crowd.config.selector_uses import consumer_selectors
from crowd.config.stored_values import layout_value
from crowd.ledger.filter_history import changes_filter
from crowd.ledger.revisions import consumer_label, digest_consumer
from crowd.model.route_overlap import OverlapIndex
from crowd.node.compared_routes import needs_comparison
from crowd.node.config_edits import consumers_in_force
from crowd.node.previous_file import current_member, knows_message_shape, logged_file, shapes_of
from crowd.node.producer_filters import (
    keeps_selection,
    possible_renames,
    selects_alike,
)
from crowd.node.route_edits import UNKNOWN_VALUE, Bypass, RouteEdit, route_shapes
from crowd.node.undefined_producers import undefined_replacements

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests


class OtherName(NamedTuple):
    """A sender that this file calls `name`, and that `member` may call `other`."""

    consumer: str
    path: str
    name: str
    member: str
    other: str


def find_missed_routes(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[tuple[str, Bypass]]:
    """Yield a member with the file in force, and how it bypasses a new or edited selection."""
    node, member, revisions = config.node.name, current_member(ledger), ledger.revisions
    digests, file = revisions.routes_digests(), logged_file(member, ledger, recorded)
    if file is None or node not in digests or digests[node] == digests[member]:
        return
    edit, in_force = _edit_to(file, config, ledger), consumers_in_force(ledger)
    for table, settings in _edited_tables(config, ledger):
        current = in_force.get(table.name)
        is_same = current and current.routes == table.routes and not changes_filter(current, table)
        if is_same or revisions.was_in_force(table):
            continue
        if bypass := next(_bypasses(edit, settings, ledger), None):
            yield member, bypass


def find_early_exclusions(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[tuple[str, Bypass]]:
    """Yield a member whose messages would pass the ``exclude`` of a new subscription."""
    hashes, in_force = ledger.config_hash_by_node, consumers_in_force(ledger)
    others = _members_with_other_files(config, ledger) if config.node.name in hashes else []
    stored = [each.path for each in config.routes]
    for table, settings in _edited_tables(config, ledger):
        received = in_force[table.name].subscribed_paths(stored) if table.name in in_force else ()
        gained = tuple(sorted({*table.subscribed_paths(stored)} - {*received}))
        for member in others if gained and settings.exclude else ():
            if (file := logged_file(member, ledger, recorded)) is None or not knows_message_shape(
                file, recorded
            ):
                continue
            exclusion = replace(settings, filter=None)
            for each in _bypasses(_edit_to(file, config, ledger), exclusion, ledger):
                if each.filtered_value and (each.path in gained or table.name not in in_force):
                    yield member, each
                    return


def find_early_names(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[OtherName]:
    """Yield the senders that a filter newly selects or excludes, but not under a member's name for them."""
    if not needs_comparison(config, ledger):
        return
    for member in _members_with_other_files(config, ledger):
        if (file := logged_file(member, ledger, recorded)) is None:
            continue
        edit, dropped = _edit_to(file, config, ledger), _dropped_tables(member, config, ledger)
        for _, new in _edited_tables(config, ledger):
            for path, name, other in _names_that_differ(edit, new):
                covering = product(_filters_that_cover(member, new, dropped, ledger), (other, name))
                if not any(keeps_selection(old, new, each, name) for old, each in covering):
                    yield OtherName(new.name, path, name, member, other)


def find_undefined_replacements(
    config: Configuration, ledger: Ledger
) -> Iterator[tuple[str, list[str]]]:
    """Yield a consumer, and the undefined names that its filter has in place of one of the file's producers."""
    if not needs_comparison(config, ledger):
        return
    node, routes = config.node.name, route_shapes(config)
    dropped = _dropped_tables(node, config, ledger)
    for _, new in _edited_tables(config, ledger):
        olds = _filters_that_cover(node, new, dropped, ledger)
        if names := undefined_replacements(olds, new, routes, ledger.producer_names.aliases):
            yield new.name, names


def _members_with_other_files(config: Configuration, ledger: Ledger) -> list[str]:
    """Omit those that also withhold this file. They no longer serve their logged one, and would wait forever."""
    stopped = ledger.withheld_files.members_with(config.file_hash)
    return sorted(ledger.config_hash_by_node.keys() - {config.node.name, *stopped})


def _names_that_differ(edit: RouteEdit, table: ConsumerSettings) -> Iterator[tuple[str, str, str]]:
    """Yield a route and both names of a sender, if the filter's result depends on the name."""
    if not (message_filter := table.message_filter):
        return
    for path, own, theirs in edit.changed_messages(table):
        for names in possible_renames(own.producers, theirs.producers) if own else ():
            if all(names) and not selects_alike(message_filter, *names):
                yield path, *names


def _dropped_tables(member: str, config: Configuration, ledger: Ledger) -> list[ConsumerSettings]:
    """Return the consumers that are in that member's logged file, and not in `config`."""
    own, logged = {each.name for each in config.consumers}, ledger.revisions.digests_of(member)
    consumers = (each.settings for each in ledger.non_replay_consumers())
    return [x for x in consumers if x.name not in own and consumer_label(x.name) in logged]


def _filters_that_cover(
    member: str, table: ConsumerSettings, dropped: Iterable[ConsumerSettings], ledger: Ledger
) -> Iterator[ConsumerSettings]:
    """Yield the selections that keep applying to that member's messages while it lacks `table`."""
    revisions, known = ledger.revisions, ledger.consumer_id(table.name)
    # An unknown name may be the new one of a consumer in the member's file.
    yield from dropped if known is None else [ledger.consumers[known].settings]
    if revisions.rollouts.awaits(table.name, member):
        for old in (each.parse() for each in revisions.rollouts.open_filters(table.name)):
            yield replace(table, filter=old.only, exclude=old.unless)


def _edited_tables(
    config: Configuration, ledger: Ledger
) -> Iterator[tuple[ConsumerDefinition, ConsumerSettings]]:
    logged = ledger.revisions.digests_of(config.node.name)
    for table, settings in zip(config.consumers, config.consumer_settings, strict=True):
        if logged.get(consumer_label(table.name)) != digest_consumer(table):
            yield table, settings


def _edit_to(file: FileDigests, config: Configuration, ledger: Ledger) -> RouteEdit:
    own, theirs = route_shapes(config), shapes_of(file, config, ledger)
    index = OverlapIndex(own)
    return RouteEdit(own, {path: each for path, each in theirs.items() if index.overlapping(path)})


def _bypasses(edit: RouteEdit, settings: ConsumerSettings, ledger: Ledger) -> Iterator[Bypass]:
    selectors = (x for key, x in consumer_selectors(settings) if key in {"filter", "exclude"})
    differing = ledger.route_layouts.values_that_members_differ_in()
    may_differ = any(each.reads_sender or layout_value(each) in differing for each in selectors)
    return (x for x in edit.bypasses(settings) if may_differ or x.filtered_value != UNKNOWN_VALUE)
