"""Detects a table that loses its ``routes``, and so would receive other consumers' routes. No I/O.

A forgotten line must not widen a subscription. To receive every route, list them all in one edit, and
delete the option in the next.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.config.codec import decode_consumer
from crowd.ledger.renames import Fingerprint
from crowd.ledger.revisions import consumer_label, digest_consumer
from crowd.node.config_edits import consumers_in_force, digest_options, digest_table
from crowd.node.previous_file import is_first_file, logged_file
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import ConfigRecord, FileDigests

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
    tables: Sequence[ConsumerDefinition] = (),
) -> list[str]:
    """Return those `stored` that another definition or table lists. Any other route may simply need a consumer."""
    if new.routes or not (former := _former_definitions(new, ledger, tables)):
        return []
    others = *consumers_in_force(ledger).values(), *tables
    listed = {path for each in others for path in each.routes}.intersection(stored)
    return sorted(listed.difference(*(each.subscribed_among(listed) for each in former)))


def _former_definitions(
    new: ConsumerDefinition, ledger: Ledger, tables: Sequence[ConsumerDefinition]
) -> list[ConsumerDefinition]:
    """Return the one in force, and those with its address that `tables` lack: it may replace them."""
    own, kept = Fingerprint.of(decode_consumer(new)), {each.name for each in tables}
    return [
        each.definition
        for each in ledger.non_replay_consumers()
        if (name := each.definition.name) == new.name
        or (name not in kept and own.has_address_of(Fingerprint.of(each.settings)))
    ]


def find_omitted_routes(
    config: Configuration, ledger: Ledger, record: ConfigRecord
) -> Iterator[tuple[str, list[str]]]:
    """Yield each such consumer with those routes. A rollback, which cannot wait, has none."""
    node, stored = config.node.name, [each.path for each in config.routes]
    is_restored = is_first_file(node, ledger, record.predecessor)
    previous = record.predecessor if is_restored else logged_file(node, ledger, record.files)
    if previous is None or config.file_hash in ledger.revisions.history:
        return
    for table in (each for each in config.consumers if not each.routes):
        before = previous.tables.get(consumer_label(table.name))
        unedited = digest_table(table), digest_consumer(table)  # by the record, or the ledger
        if before in {None, *unedited} and ledger.consumer_id(table.name) is not None:
            continue  # other checks cover a table that returns to the file, and an unedited one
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
            yield f"the new consumer {table.name} has no `routes`, so it receives every route, including {paths}. A node refuses that if it replaces one with its address; list the routes first"
