"""Decides what happens to a file whose routes bypass a consumer (`crowd.node.route_edits`). No I/O.

If the file has the consumer's selection, it says what the consumer gets, so that is only a warning,
unless its filter would read another value (`crowd.node.stale_filters`).
If it bypasses any other selection, the file is withheld (`crowd.node.withheld_file`). The exceptions are
an edit that deletes a consumer's table with its route, and one that replaces the table with another,
if its filter passes no more than before.

The remedy is to put the table in the files, whose promises then protect the rollout.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from crowd.config.codec import decode_consumer
from crowd.ledger.conflicts import undelivered_paths
from crowd.ledger.filter_history import changes_filter
from crowd.ledger.producer_names import names_producer
from crowd.ledger.revisions import consumer_label, route_label
from crowd.node.compared_routes import with_stored_values
from crowd.node.config_edits import consumers_in_force, digest_options
from crowd.node.config_record import FileDigests, RouteShape
from crowd.node.omitted_routes import omitted_route_warnings
from crowd.node.previous_file import (
    UNKNOWN_FILE,
    is_file_in_force,
    is_first_file,
    logged_file,
    replaced_shapes,
    shapes_of,
)
from crowd.node.producer_filters import (
    defined_producers,
    named_producers,
    passes_no_producer,
    possible_renames,
    selects_alike,
    senders_of,
    unexcluded_second_name,
)
from crowd.node.renamed_senders import one_step_rename_warnings
from crowd.node.route_edits import PRODUCER, Bypass, RouteEdit, route_shapes
from crowd.node.route_moves import route_moves
from crowd.node.undefined_producers import (
    similar_key_warnings,
    unmatched_patterns,
    unmatched_warning,
)
from crowd.node.variable_edits import missing_variable_warnings

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import ConfigRecord


def bypass_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Warn of the file's own consumers that its edit of the routes leaves behind."""
    shapes = route_shapes(config)
    edit = RouteEdit(previous.routes, shapes)
    had, has = (defined_producers(x.values()) for x in (previous.routes, shapes))
    for table, settings in zip(config.consumers, config.consumer_settings, strict=True):
        is_new = consumer_label(table.name) not in previous.tables
        for bypass in () if is_new else edit.bypasses(settings):
            if not (bypass.filtered_value and _edits_filter(previous, table)):
                yield f"{bypass}; unless that is intended, edit its table too"
                break
        else:
            named = named_producers(settings)
            # Beside its new name, a producer's old one is for the stored messages.
            undefined = named - has - (had if named & (has - had) else set())
            is_edited = is_new or (previous.options and _edits_filter(previous, table))
            unmatched = unmatched_patterns(settings, shapes) - (named - has)
            # The key for which an undefined name was waiting may have come under another name.
            new_keys = (has - had) & senders_of(settings, shapes) if undefined | unmatched else ()
            is_edited = is_edited or not all(names_producer(settings, x) for x in new_keys)
            if names := sorted(undefined | unmatched if is_edited else undefined & had):
                yield (
                    f"{unmatched_warning(table.name, names)}. If that sender now has another name, that must be there too. A node refuses "
                    "such a name if it replaces or resembles a defined one, unless you first run `crowd consumer apply --force` with the table"
                )
    yield from similar_key_warnings(config, has - had)
    yield from _proxied_warnings(previous, config)
    yield from _second_name_warnings(previous, config)
    yield from missing_variable_warnings(previous, config)
    yield from omitted_route_warnings(previous, config)
    yield from one_step_rename_warnings(previous, config)


def _proxied_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Warn of a route that is still stored, but loses requests to a proxied one."""
    moves = route_moves(previous.routes, route_shapes(config))
    for route in config.routes:
        for each in moves.leaving(route.path):
            if each.was_stored and not each.is_stored:
                yield (
                    f"route {each.path} now proxies some requests that {route.path} stored, so no consumer gets "
                    "them; unless that is intended, check the `path` and `methods` of both"
                )
                break


def _second_name_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    for each in config.consumer_settings if previous.file_hash != config.file_hash else ():
        if found := unexcluded_second_name(each, config.policies):
            yield (
                f"consumer {each.name} excludes producer {found[0]}, but the same credential is producer "
                f"{found[1]} on another of its routes; give it one name, or exclude both"
            )


def unconfirmed_bypasses(
    config: Configuration, ledger: Ledger, record: ConfigRecord
) -> list[Bypass]:
    """Return the reasons to withhold a file. The ledger must have caught up with the cluster."""
    if is_first_file(config.node.name, ledger, record.predecessor):
        return bypasses_after_restore(config, ledger, _with_removed_filters(record, config))
    previous = logged_file(config.node.name, ledger, record.files)
    if previous is None or previous.file_hash in {config.file_hash, config.legacy_file_hash}:
        return []

    def is_promised(bypass: Bypass, _: ConsumerDefinition) -> bool:
        was_listed = consumer_label(bypass.consumer) in previous.tables
        members = ledger.members.keys() - (set() if was_listed else {config.node.name})
        return _is_promised(bypass, members, ledger, if_unknown=was_listed)

    listed = {each.name for each in config.consumers}
    current = listed - _unedited_outdated_tables(config, ledger)
    consumers = [
        each
        for name, each in consumers_in_force(ledger).items()
        if name not in current or _may_be_from_command(each, ledger)
    ]
    replaced = replace(previous, routes=replaced_shapes(previous, config, ledger))
    own = _unconfirmed(consumers, replaced, config, ledger, is_promised)
    if is_file_in_force(config, ledger):
        # The member that came first may have had another version of a table that this file deletes.
        deleted = previous.tables.keys() - map(consumer_label, listed)
        return [each for each in own if consumer_label(each.consumer) in deleted]
    on_members = _bypasses_on_members(config, ledger, record.files)
    return [*on_members, *own, *_ended_rollouts(config, ledger)]


def _with_removed_filters(record: ConfigRecord, config: Configuration) -> FileDigests | None:
    """Return the predecessor. A backup has no options, so only the record shows that an edit removed a filter."""
    predecessor = record.predecessor
    if predecessor is None or predecessor == UNKNOWN_FILE or predecessor.options:
        return predecessor
    unfiltered = {consumer_label(x.name) for x in config.consumer_settings if not x.message_filter}
    earlier = (x for each in record.files[:1] for x in each.options.items())
    return replace(predecessor, options={x: each for x, each in earlier if x in unfiltered})


def bypassed_tables(
    config: Configuration, ledger: Ledger, predecessor: FileDigests
) -> list[Bypass]:
    """Return the requests that a restored cluster's file takes from its own, existing consumers."""
    edit = RouteEdit(shapes_of(predecessor, config, ledger), route_shapes(config))
    tables = (x for x in config.consumer_settings if consumer_label(x.name) in predecessor.tables)
    return [x for each in tables for x in edit.bypasses(each) if not x.filtered_value]


def bypasses_after_restore(
    config: Configuration, ledger: Ledger, predecessor: FileDigests | None
) -> list[Bypass]:
    """Return the reasons to withhold a new cluster's first file. `ledger` may be the old cluster's.

    Only the restored node has a `predecessor`. If it is removed before it logs a file, the others assume the worst.
    """
    if is_file_in_force(config, ledger):
        return []

    def is_promised(bypass: Bypass, table: ConsumerDefinition) -> bool:
        # No member has an earlier file. A table with a new route was written for this one.
        has_new_route = any(path not in ledger.routes for path in table.routes)
        is_adapted = has_new_route and predecessor in (None, UNKNOWN_FILE)
        return is_adapted or table.subscribes_to(bypass.path)

    tables = {*config.consumers}
    consumers = [each for each in consumers_in_force(ledger).values() if each not in tables]
    if predecessor and predecessor != UNKNOWN_FILE:
        old, new = shapes_of(predecessor, config, ledger), route_shapes(config)
        if not predecessor.routes:
            old, new = with_stored_values(old, config, ledger, map(decode_consumer, consumers))
        previous = replace(predecessor, routes=old)
        return _unconfirmed(consumers, previous, config, ledger, is_promised, new)
    # Only each consumer's own routes are known, so any other route may be new.
    found, own = [], route_shapes(config)
    for each in consumers:
        paths = (x for x in each.subscribed_paths(ledger.routes) if x in ledger.routes)
        routes = {x: RouteShape.of(ledger.routes[x].definition) for x in paths}
        has_all_routes = all(path in own for path in each.routes)
        if predecessor and has_all_routes and not passes_no_producer(decode_consumer(each), own):
            # An older format has no digests, and nothing shows that an existing route changed.
            routes = {x: shape for x, shape in own.items() if x in ledger.routes}
        found += _unconfirmed(
            [each], replace(UNKNOWN_FILE, routes=routes), config, ledger, is_promised
        )
    return found


def _unconfirmed(
    consumers: Iterable[ConsumerDefinition],
    previous: FileDigests,
    config: Configuration,
    ledger: Ledger,
    is_promised: Callable[[Bypass, ConsumerDefinition], bool],
    routes: Mapping[str, RouteShape] | None = None,
) -> list[Bypass]:
    """Return the bypasses of `consumers` that the tables of `config` do not account for.

    `routes` replaces those of `config`, if `previous` has its own in another form.
    """
    edit = RouteEdit(previous.routes, routes or route_shapes(config))
    tables = {each.name: each for each in config.consumers}
    added = [each for each in config.consumers if consumer_label(each.name) not in previous.tables]

    def is_confirmed(bypass: Bypass, current: ConsumerDefinition) -> bool:
        label = consumer_label(current.name)
        if (table := tables.get(current.name)) is None:
            if bypass.filtered_value and not _only_misses(decode_consumer(current), bypass, edit):
                return False  # it keeps delivering, even beside a new name
            is_retired = bypass.path in previous.routes and not bypass.filtered_value
            is_renamed = any(each.subscribes_to(bypass.path) for each in added)
            return label in previous.tables and (is_retired or is_renamed)
        keeps_filter = ledger.conflicts.is_overridden(table) or (
            label in previous.tables and not _edits_filter(previous, table)
        )
        if bypass.filtered_value and keeps_filter and changes_filter(current, table):
            return False  # the command's filter stays in force
        keeps_old_route = not undelivered_paths(current, table, {bypass.old_path})
        return keeps_old_route or is_promised(bypass, table)

    return [
        bypass
        for each in consumers
        for bypass in edit.bypasses(decode_consumer(each))
        if not is_confirmed(bypass, each)
    ]


def _only_misses(consumer: ConsumerSettings, bypass: Bypass, edit: RouteEdit) -> bool:
    """Return whether an edit only renames producers, and the filter passes no more of them than before."""
    if bypass.filtered_value != PRODUCER or (message_filter := consumer.message_filter) is None:
        return False
    return all(
        old is not None
        and old.values == new.values
        and all(
            selects_alike(message_filter, renamed, name)
            for name, renamed in possible_renames(old.producers, new.producers)
        )
        for _, old, new in edit.changed_messages(consumer)
    )


def _ended_rollouts(config: Configuration, ledger: Ledger) -> Iterator[Bypass]:
    """Yield what only an outdated table protects, if this file deletes that table."""
    node, stored = config.node.name, {each.path for each in config.routes}
    file, in_force = ledger.promises.files.get(node), consumers_in_force(ledger)
    promised, logged = file.by_consumer if file else {}, ledger.revisions.digests_of(node)
    for name in sorted(in_force.keys() & promised.keys() - {x.name for x in config.consumers}):
        routes = {*in_force[name].routes}
        # A route that this member never got may be a new name. One that the file removes is not.
        may_be_renamed = any(route_label(each) not in logged for each in routes - stored)
        paths = stored - routes if may_be_renamed else set()
        is_foreign = ledger.conflicts.has_foreign_filter(node, in_force[name], config.message_shape)
        if is_foreign or ledger.revisions.rollouts.awaits(name, node):
            paths = stored
        for path in sorted(paths):
            if promised[name] & ledger.route_bitmask_for_paths([path]):
                yield Bypass(name, path, path, member=node)


def _unedited_outdated_tables(config: Configuration, ledger: Ledger) -> set[str]:
    """Return the consumers of which the author of a new file has seen only an outdated table."""
    node, revisions = config.node.name, ledger.revisions
    if node not in revisions.files or config.file_hash in revisions.history:
        return set()
    outdated = revisions.differing_tables(node, consumers_in_force(ledger).values())
    return {*outdated} - {*revisions.differing_tables(node, config.consumers)}


def _may_be_from_command(current: ConsumerDefinition, ledger: Ledger) -> bool:
    is_from_file = consumer_label(current.name) in ledger.revisions.applied_labels
    return not is_from_file or ledger.revisions.is_from_command(current)


def _bypasses_on_members(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[Bypass]:
    """Yield what an edited table would lose on a member that has other routes, and no such table."""
    in_force, revisions = consumers_in_force(ledger), ledger.revisions
    own = revisions.files.get(config.node.name)
    changed = [each for each in config.consumers if in_force.get(each.name, each) != each]
    edited = [each for each in changed if own not in revisions.files_with(each)]
    for member in sorted(revisions.files.keys() - {config.node.name}):
        unknown = [x for x in edited if x.name not in ledger.promises.files[member].by_consumer]
        if not unknown or (file := logged_file(member, ledger, recorded)) is None:
            continue
        edit = RouteEdit(route_shapes(config), replaced_shapes(file, config, ledger))
        for table in unknown:
            for each in edit.bypasses(decode_consumer(table)):
                if undelivered_paths(in_force[table.name], table, {each.path}):
                    yield Bypass(table.name, each.path, each.old_path, member=member)


def _edits_filter(previous: FileDigests, table: ConsumerDefinition) -> bool:
    before, after = previous.options.get(consumer_label(table.name), {}), digest_options(table)
    return any(before.get(key) != after.get(key) for key in ("filter", "exclude"))


def _is_promised(
    bypass: Bypass, members: Iterable[str], ledger: Ledger, *, if_unknown: bool
) -> bool:
    """Return whether each member that stores the old route promises it to the consumer."""
    route = ledger.route_bitmask_for_paths([bypass.old_path])
    return all(
        not route & file.stored & ~file.by_consumer.get(bypass.consumer, 0) if file else if_unknown
        for file in map(ledger.promises.files.get, members)
    )
