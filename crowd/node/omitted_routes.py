"""Detects a table that loses its ``routes``, and so would receive other consumers' routes. No I/O.

A forgotten line must not widen a subscription. To receive every route, list them all in one edit, and
delete the option in the next.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.ledger.revisions import consumer_label
from crowd.node.config_edits import consumers_in_force, digest_options, edited_tables
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests

OMISSION_REMEDY: Final = (
    "list the `routes` that it may receive. For every route, list them all first, "
    "and delete the option in a later edit"
)


def omission_cause(name: str, paths: Sequence[str]) -> str:
    return f"the table of consumer {name} lacks its `routes`, so it would also receive {abbreviate_names(paths)}"


def routes_gained_by_omission(
    new: ConsumerDefinition,
    ledger: Ledger,
    stored: Iterable[str],
    tables: Iterable[ConsumerDefinition] = (),
) -> list[str]:
    """Return those `stored` that another definition or table lists. Any other route may simply need a consumer."""
    in_force = consumers_in_force(ledger)
    old, others = in_force.get(new.name), (*in_force.values(), *tables)
    if new.routes or old is None:
        return []
    listed = {path for each in others if each.name != new.name for path in each.routes}
    return sorted(x for x in listed.intersection(stored) if not old.subscribes_to(x))


def find_omitted_routes(
    config: Configuration, ledger: Ledger, since_logged: Sequence[FileDigests]
) -> Iterator[tuple[str, list[str]]]:
    """Yield each such consumer with those routes. A rollback, which cannot wait, has none, nor has a table that is new to the file."""
    if config.file_hash in ledger.revisions.history:
        return
    stored = [each.path for each in config.routes]
    edited = edited_tables(since_logged) & since_logged[0].tables.keys()
    for table in (x for x in config.consumers if not x.routes and consumer_label(x.name) in edited):
        if paths := routes_gained_by_omission(table, ledger, stored, config.consumers):
            yield table.name, paths


def omitted_route_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Warn of a consumer whose last route was deleted from its list, which then selects the others too."""
    has_other_routes = len({*previous.routes, *(each.path for each in config.routes)}) > 1
    for table in config.consumers if has_other_routes else ():
        old = None if table.routes else previous.options.get(consumer_label(table.name))
        if old and old.get("routes") != digest_options(table).get("routes"):
            yield (
                f"consumer {table.name} now gets every route, because it lists none; `routes = []` means all. "
                "A node refuses that if it gains a route that another table lists, so list its routes first. "
                f"To send it nothing instead, delete its table, and run `crowd consumer remove {table.name}`"
            )


def unlimited_consumer_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name each new consumer without ``routes``, if all earlier ones list theirs."""
    is_new = {x.name: consumer_label(x.name) not in previous.tables for x in config.consumers}
    earlier = [each for each in config.consumers if not is_new[each.name]]
    if earlier and all(each.routes for each in earlier):
        paths = abbreviate_names(sorted({path for each in earlier for path in each.routes}))
        for table in (each for each in config.consumers if is_new[each.name] and not each.routes):
            yield f"the new consumer {table.name} has no `routes`, so it receives every route, including {paths}"
