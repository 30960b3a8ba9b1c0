"""Detects an edit of the routes that changes what ``order`` or an unedited ``idempotency`` reads. No I/O.

    1. A route deduplicates by ``json:/id``, the ID of a batch.
    2. An edit splits batches with ``bulk``. In an item, ``/id`` is the customer.

Only one event per customer would be stored, so `crowd.node.withheld_file` refuses the file. This compares
with the ledger, which needs log format 6. `crowd.node.selector_edits` warns in any format.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.config.credentials import credentials_of
from crowd.config.selector_uses import consumer_selectors, route_selectors
from crowd.config.stored_values import has_producers, layouts_of, replaces_value
from crowd.node.exposed_routes import backlog_ends
from crowd.node.previous_file import is_accepted_file, replaced_credentials, replaced_layouts
from crowd.node.route_edits import moves_variable, route_shapes
from crowd.node.selector_edits import routes_and_predecessors

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.model.command import Credentials, Layout
    from crowd.model.selector import MessageFieldSelector
    from crowd.node.config_record import FileDigests


class StaleSelector(NamedTuple):
    path: str
    selector: str
    consumer: str = ""
    """The consumer that reads it; empty for the route's ``idempotency``."""
    awaited: Mapping[str, int] = {}
    """The `backlog_ends`, if only a backlog has the old key."""


def find_stale_selectors(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[StaleSelector]:
    if is_accepted_file(config, ledger):
        return
    (before, shapes), after = replaced_layouts(config, ledger, recorded), dict(layouts_of(config))
    renaming = _routes_that_rename(config, replaced_credentials(config.node.name, ledger))
    orders = list(_orders(config, ledger))
    for route, old_path in routes_and_predecessors(config, shapes):
        path, selectors = route.path, route_selectors(route)
        old, new = before[old_path], after[path]
        added = {*selectors} - {*route_selectors(ledger.routes[old_path].definition)}
        if not any(each.reads_body or _merges(each, old, new) for each in added):
            yield from [StaleSelector(path, str(x)) for x in selectors if _merges(x, old, new)][:1]
        for current, table, each in (
            orders if old != new or path != old_path or path in renaming else ()
        ):
            had_old = old_path in current.subscribed_paths(before)
            gets_both = had_old and path in table.subscribed_paths(after)
            is_renamed = each.reads_producer and path in renaming
            if gets_both and (is_renamed or changes_value(each, old_path, path, old, new)):
                yield StaleSelector(path, str(each), table.name)
    for order in orders:
        yield from _keys_of_regained_requests(config, ledger, before, *order)


def _keys_of_regained_requests(
    config: Configuration, ledger: Ledger, before: Mapping[str, Layout],
    current: ConsumerSettings, table: ConsumerSettings, key: MessageFieldSelector,
) -> Iterator[StaleSelector]:  # fmt: skip
    """Find the same edit in two steps: one adds a route, and the next subscribes the consumer to it."""
    gained = table.subscribed_among(before) - current.subscribed_among(before)
    if not gained or (consumer := ledger.consumer_id(current.name)) is None:
        return
    after = dict(layouts_of(config))
    without = {x: each for x, each in route_shapes(config).items() if x not in gained}
    for route, old_path in routes_and_predecessors(config, without):
        path, is_own = route.path, old_path in current.routes and old_path in before
        if (
            path in gained
            and is_own
            and changes_value(key, old_path, path, before[old_path], after[path])
        ):
            mask = ledger.route_bitmask_for_paths([old_path])
            if awaited := backlog_ends(ledger.consumers[consumer], mask, ledger):
                yield StaleSelector(path, str(key), table.name, awaited)


def changes_value(
    key: MessageFieldSelector, old_path: str, path: str, old: Layout, new: Layout
) -> bool:
    """Return whether a selector may find another value in a request that gets this route and layout."""
    is_moved = key.source == "path" and moves_variable(key.name, old_path, path)
    return is_moved or replaces_value(key, old, new)


def _merges(selector: MessageFieldSelector, old: Layout, new: Layout) -> bool:
    """Return whether two events that had different provider IDs may now have the same."""
    if has_producers(old) and not has_producers(new):
        return True
    return not selector.reads_producer and replaces_value(selector, old, new)


def _routes_that_rename(config: Configuration, previous: Credentials) -> set[str]:
    """Ignore a new name with a new credential, because it may replace a revoked producer."""
    old, new = {*previous}, {*credentials_of(config.policies)}
    changed = {credential for credential, _ in old - new}
    renamed = {each for each in new - old if each[0] in changed}
    return {x.path for x in config.policies if renamed and renamed & {*credentials_of([x])}}


def _orders(
    config: Configuration, ledger: Ledger
) -> Iterator[tuple[ConsumerSettings, ConsumerSettings, MessageFieldSelector]]:
    """Yield each ordered consumer, its new table, and that table's key, which applies to the backlog too."""
    tables = {each.name: each for each in config.consumer_settings}
    for current in (
        x.settings for x in ledger.non_replay_consumers() if x.settings.order != "none"
    ):
        table = tables.get(current.name, current)
        yield from ((current, table, x) for key, x in consumer_selectors(table) if key == "order")
