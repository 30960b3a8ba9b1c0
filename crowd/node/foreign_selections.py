"""Limits how far another member's file overrides the selection in this member's table. No I/O.

An edit applies on every member at once, but its author saw only the routes and producers of that file:

    1. The filter of `crm` is narrowed on a and b.
    2. c, which missed that, adds a route. No file says that the filter applies there.

Invariant: such an edit drops messages only on routes that a file with the edit subscribes. Elsewhere the
member responds 503, unless they become dead letters. That includes every route once no member has the
filter any more. It also refuses a route or producer that the edit removes or splits, if it also
removes the exclusion, and no former filter keeps that.
A command that names the consumer decides for all its routes. Removing a renamed consumer's old name
does not confirm the new one's routes or filter.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.codec import decode_consumer
from crowd.ledger.conflicts import drops_promised_messages, undelivered_paths
from crowd.ledger.filter_history import FilterText, may_exclude_more, may_rely_on_requirements
from crowd.ledger.filter_rollouts import may_include
from crowd.ledger.renames import possible_new_names
from crowd.ledger.revisions import route_label
from crowd.node.config_edits import consumers_in_force
from crowd.node.producer_filters import admits_excluded_producer
from crowd.node.relaxing_edits import routes_reopened_by_old_file
from crowd.node.renamed_fields import routes_with_misfitting_tables

if TYPE_CHECKING:
    from collections.abc import Mapping

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import RouteShape


def routes_with_foreign_selections(
    config: Configuration, shapes: Mapping[str, RouteShape], ledger: Ledger
) -> set[str]:
    """Return the paths on which a selection for another file's messages contradicts this file."""
    in_force, paths = consumers_in_force(ledger), set[str]()
    for table in config.consumers:
        if (current := in_force.get(table.name, table)) != table:
            paths |= _dropping_routes(table, current, config, ledger)
            paths |= _exposing_routes(table, current, config, shapes, ledger)
            paths |= _routes_with_other_requirements(table, current, config, ledger)
        if table.name not in in_force:
            paths |= _routes_with_narrower_successor(table, in_force, config, ledger)
        # This also concerns the table in force, while its file is withheld.
        paths |= _routes_with_narrower_former_filter(table, current, config, ledger)
        paths |= _diverted_routes(table, config, ledger)
    paths |= routes_with_misfitting_tables(config, ledger)
    return paths | routes_reopened_by_old_file(config, ledger)


def _routes_with_narrower_successor(
    removed: ConsumerDefinition, in_force: Mapping[str, ConsumerDefinition], config: Configuration, ledger: Ledger
) -> set[str]:  # fmt: skip
    """Return the paths whose messages no new name of a removed consumer is sure to get."""
    node, promises = config.node.name, ledger.promises
    if node not in promises.files or removed.name not in promises.files[node].by_consumer:
        return set()
    names = {x for _, each in promises.names_in_place_of(removed.name, node) for x in each}
    added = (decode_consumer(in_force[each]) for each in names & in_force.keys())
    successors = [in_force[x.name] for x in possible_new_names(decode_consumer(removed), added)]
    promised = _subscribed(removed, config) if successors else set()
    return promised.intersection(*(undelivered_paths(removed, x, promised) for x in successors))


def _diverted_routes(table: ConsumerDefinition, config: Configuration, ledger: Ledger) -> set[str]:
    if (consumer_id := ledger.consumer_id(table.name)) is None:
        return set()
    consumer = ledger.consumers[consumer_id]
    mask = consumer.diverted_routes & consumer.route_mask
    return _within(_subscribed(table, config), mask, ledger)


def _dropping_routes(
    table: ConsumerDefinition, current: ConsumerDefinition, config: Configuration, ledger: Ledger
) -> set[str]:
    if _is_kept(table, ledger) or not drops_promised_messages(table, current):
        return set()
    promised = _subscribed(table, config)
    if ledger.conflicts.has_foreign_filter(config.node.name, current, config.message_shape):
        return promised
    if not _is_edit(table, current, ledger):
        return set()
    # A former filter shows that this one was in force before an edit took the route.
    taken = _unprotected(promised - _subscribed(current, config), current, ledger)
    return _unseen(promised, current, ledger) | taken


def _routes_with_other_requirements(
    table: ConsumerDefinition, current: ConsumerDefinition, config: Configuration, ledger: Ledger
) -> set[str]:
    if _is_kept(table, ledger) or not (
        may_rely_on_requirements(table, current) and _is_edit(table, current, ledger)
    ):
        return set()
    layouts, files = ledger.route_layouts, ledger.revisions.files_with(current)
    own = layouts.of_member(config.node.name)
    authors = (node for node, each in ledger.revisions.files.items() if each in files)
    differing = [layouts.routes_with_other_requirements(own, [node]) for node in authors]
    return _subscribed(table, config).intersection(*differing) if differing else set()


def _is_kept(table: ConsumerDefinition, ledger: Ledger) -> bool:
    kept_filters = ledger.revisions.rollouts.open_filters(table.name)
    return any(each.passes_all_of(FilterText.of(table)) for each in kept_filters)


def _routes_with_narrower_former_filter(
    table: ConsumerDefinition, current: ConsumerDefinition, config: Configuration, ledger: Ledger
) -> set[str]:
    consumer_id = ledger.consumer_id(table.name)
    if consumer_id is None or _is_kept(table, ledger):
        return set()
    consumer = ledger.consumers[consumer_id]
    mask = consumer.route_mask
    for each in (table, current):
        mask &= consumer.former_filters.routes_excluding(FilterText.of(each))
    return _within(_subscribed(table, config), mask, ledger)


def _within(paths: set[str], route_mask: int, ledger: Ledger) -> set[str]:
    return {x for x in paths if route_mask and ledger.route_bitmask_for_paths([x]) & route_mask}


def _unprotected(paths: set[str], table: ConsumerDefinition, ledger: Ledger) -> set[str]:
    """Return those of `paths` on which no former filter excludes all that `table` does."""
    consumer_id = ledger.consumer_id(table.name)
    assert consumer_id is not None
    mask = ledger.consumers[consumer_id].former_filters.routes_within(FilterText.of(table))
    return paths - _within(paths, mask, ledger)


def _exposing_routes(
    table: ConsumerDefinition,
    current: ConsumerDefinition,
    config: Configuration,
    shapes: Mapping[str, RouteShape],
    ledger: Ledger,
) -> set[str]:
    files = ledger.revisions.files_with(current)
    if not (files and _is_edit(table, current, ledger)):
        return set()
    promised, defined = _subscribed(table, config), _subscribed(current, config)
    paths = _unseen(defined - promised, current, ledger)
    # A filter that is also narrower may only follow a rename, and its rollout handles that.
    if may_exclude_more(current, table) and not drops_promised_messages(table, current):
        promised = _unprotected(promised, table, ledger)
        own = {route_label(path) for path in shapes}
        routes = {x for each in files for x, _ in each.tables if x.startswith(route_label(""))}
        if routes <= own:  # otherwise the wider filter is meant for a route that was renamed
            paths |= _unseen(promised, current, ledger)
        split_off = routes - own - set(map(route_label, current.routes)) if current.routes else ()
        paths |= {
            path
            for path in promised & defined
            if any(may_include(route_label(path), each) for each in split_off)
        }
        if all(each.message_shape != config.message_shape for each in files):
            old, new = decode_consumer(table), decode_consumer(current)
            paths |= {x for x in promised if admits_excluded_producer(old, new, shapes[x])}
    return paths


def _is_edit(table: ConsumerDefinition, current: ConsumerDefinition, ledger: Ledger) -> bool:
    """Return whether a file replaced `table`, and no command confirmed that."""
    return not (ledger.revisions.is_from_command(current) or ledger.conflicts.is_overridden(table))


def _subscribed(table: ConsumerDefinition, config: Configuration) -> set[str]:
    stored = {each.path for each in config.routes}
    return table.subscribed_among(stored)


def _unseen(paths: set[str], current: ConsumerDefinition, ledger: Ledger) -> set[str]:
    """Return those of `paths` that no member's file has together with the table `current`."""
    labels = {label for each in ledger.revisions.files_with(current) for label, _ in each.tables}
    return {path for path in paths if route_label(path) not in labels}
