"""Detects an edit that both restricts a route, and sends more of that route to a consumer. No I/O.

    1. One edit makes /events require the claim org = "shop", and adds the consumer `shop`.
    2. The consumer exists on every member at once, but the others still admit any organization.

A reload of such a file fails. A start only warns: the two changes are often unrelated, and if every
member withheld the file, the cluster would accept nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.config.codec import decode_consumer
from crowd.config.restrictions import AUTHENTICATION, BULK, added_restrictions
from crowd.ledger.diverted_routes import adds_destination
from crowd.ledger.filter_history import may_exclude_more, may_rely_on_requirements
from crowd.ledger.producer_names import REVOKED, successors_by_name
from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import revealing_options, sets_pace
from crowd.node.config_edits import digest_tables
from crowd.node.previous_file import is_accepted_file

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.loader import Configuration
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests

_REMEDY: Final = (
    "first give every member a file that changes only the route, and wait until the earlier messages are "
    "delivered. If the consumer may get them, change it first instead"
)


def restricting_edit_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name the edits that a reload may refuse, as far as digests show that without the cluster."""
    for table, restricted in _edited_subscribers(previous, config):
        path, options = next(iter(restricted.items()))
        yield (
            f"this file restricts {path} by {', '.join(sorted(options))}, and edits consumer {table.name}, which also gets "
            f"what the previous file admits. If it would get more, a reload fails, but a restart does not; {_REMEDY}"
        )


def restricting_edit_errors(
    previous: FileDigests, config: Configuration, ledger: Ledger
) -> Iterator[str]:
    if is_accepted_file(config, ledger):
        return
    for table, restricted in _edited_subscribers(previous, config):
        consumer_id = ledger.consumer_id(table.name)
        consumer = None if consumer_id is None else ledger.consumers[consumer_id]
        if len(ledger.members) == 1 and not (consumer and consumer.backlog):
            continue
        for path, options in restricted.items():
            if found := _relied_on(options, path, consumer.definition if consumer else None, table):
                yield (
                    f"this file restricts {path} by {', '.join(sorted(found))}, but consumer {table.name} would also get "
                    f"more of what the previous file admits; {_REMEDY}"
                )
                break


def _relied_on(
    options: set[str], path: str, current: ConsumerDefinition | None, table: ConsumerDefinition
) -> set[str]:
    """Return the `options` on which `table` may rely, unless delivery keeps the affected messages."""
    if current is None or path not in (current.routes or [path]):
        return options
    revealing = {*revealing_options(current, table)}
    if isinstance(decode_consumer(table).transform, dict):
        revealing.discard("transform")  # it names each added field
    if revealing or adds_destination(current, table):
        return options - {BULK}
    is_wider = may_exclude_more(table, current) and not may_rely_on_requirements(current, table)
    return options - {BULK, AUTHENTICATION} if is_wider else set()


def _edited_subscribers(
    previous: FileDigests, config: Configuration
) -> Iterator[tuple[ConsumerDefinition, dict[str, set[str]]]]:
    """Yield each new or edited table with its routes' new restrictions, if there are any."""
    own = digest_tables(config)
    shared = (x for x in own.restrictions if x in previous.restrictions)
    restricted = {x: found for x in shared if (found := _new_restrictions(previous, own, x))}
    for table in config.consumers if restricted else ():
        before, after = (x.options.get(consumer_label(table.name), {}) for x in (previous, own))
        routes = {x: restricted[x] for x in table.routes or restricted if x in restricted}
        if routes and not all(sets_pace(key) for key, _ in before.items() ^ after.items()):
            yield table, routes


def _new_restrictions(previous: FileDigests, own: FileDigests, path: str) -> set[str]:
    found = added_restrictions(previous.restrictions[path], own.restrictions[path])
    old, new = (each.routes[path].message for each in (previous, own))
    if old and new and new.producers:
        successors = successors_by_name(old.producers.items(), new.producers.items())
        if not old.producers or any(REVOKED in each for each in successors.values()):
            found.add(AUTHENTICATION)
    return found
