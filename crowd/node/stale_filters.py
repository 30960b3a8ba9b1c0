"""Detects an edit of the routes that changes a value which an unedited filter reads. No I/O.

    1. `partner` receives /shops/<shop>, and excludes ``path:shop = "secret"``.
    2. An edit adds /shops/secret, to limit its rate. That route has no such variable.

Another producer name, claim header, ``key_from`` or ``bulk`` does the same: a ``filter`` may drop
everything, and an ``exclude`` nothing. `crowd.node.withheld_file` refuses the file, also if a new disk
cannot rule that out. Editing that option too confirms the change, unless it keeps or reuses the old name
of a renamed producer, or `crowd.node.renamed_senders` objects.
"""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from crowd.config.codec import decode_consumer
from crowd.ledger.revisions import consumer_label
from crowd.node.config_edits import consumers_in_force, digest_options
from crowd.node.producer_filters import (
    defined_producers,
    named_producers,
    names_successors,
    passes_only_old_name,
    possible_renames,
    selects_alike,
)
from crowd.node.route_edits import Bypass, RouteEdit

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.node.compared_routes import ComparedRoutes


class StaleName(NamedTuple):
    """What may be the old name of a producer, which the consumer's new filter has."""

    consumer: str
    path: str
    old: str
    new: str
    is_reused: bool
    has_record: bool
    """Whether the node knows the producers of the previous file."""


def find_stale_names(
    config: Configuration, ledger: Ledger, routes: ComparedRoutes
) -> Iterator[StaleName]:
    shapes, in_force = routes.new, consumers_in_force(ledger)
    edit = RouteEdit(routes.old, shapes)
    for table in config.consumer_settings:
        if not (message_filter := table.message_filter):
            continue
        current = decode_consumer(in_force[table.name]) if table.name in in_force else table
        defined = defined_producers(shapes[x] for x in table.subscribed_among(shapes))
        named = named_producers(table)
        for path, before, after in edit.changed_messages(table):
            has_record = before is not None and routes.knows_messages
            if before and has_record:
                renames = possible_renames(before.producers, after.producers)
            elif table.name not in in_force or (
                routes.is_restored and names_successors(current, table, defined)
            ):
                continue
            else:
                old_names = named & (named_producers(current) | defined)
                renames = sorted(product(old_names, {*after.producers.values()}))
            for old, new in renames:
                is_reused = old in defined or old not in named
                if (
                    passes_only_old_name(current, table, old, new)
                    if is_reused
                    else not selects_alike(message_filter, old, new)
                ):
                    yield StaleName(table.name, path, old, new, is_reused, has_record)
                    break


def find_stale_filters(
    config: Configuration, ledger: Ledger, compared: ComparedRoutes
) -> Iterator[tuple[str, list[Bypass]]]:
    """Yield the key of each such option, and the requests for which its result may change."""
    previous, old, new, has_shapes, _ = compared
    edit = RouteEdit(old, new)
    in_force = consumers_in_force(ledger)
    for table, settings in zip(config.consumers, config.consumer_settings, strict=True):
        if not settings.message_filter or (current := in_force.get(table.name)) is None:
            continue
        # The previous file shows the edit, even if another member's file has already applied it.
        before = previous.options.get(consumer_label(table.name)) or digest_options(current)
        routes = (
            tuple(sorted({*current.routes, *table.routes}))
            if current.routes and table.routes
            else ()
        )
        for key, other in (("filter", "exclude"), ("exclude", "filter")):
            if key in before and before[key] == digest_options(table).get(key):
                bypasses = edit.bypasses(replace(settings, routes=routes, **{other: None}))
                changed = (
                    x
                    for x in bypasses
                    if x.filtered_value and (has_shapes or x.filtered_value.startswith("path:"))
                )
                if found := [x for x in changed if table.subscribes_to(x.path)]:
                    yield key, found


def unchecked_filters(config: Configuration, ledger: Ledger, compared: ComparedRoutes) -> list[str]:
    """Return the consumers whose unedited filter reads a value that `compared` does not know."""
    if compared.knows_messages:
        return []
    found = find_stale_filters(config, ledger, compared._replace(knows_messages=True))
    return sorted({bypasses[0].consumer for _, bypasses in found})
