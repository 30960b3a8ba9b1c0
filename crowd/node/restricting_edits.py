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
from crowd.model.message_filter import conditions_for_producer
from crowd.node.config_edits import digest_tables
from crowd.node.previous_file import is_accepted_file
from crowd.node.producer_filters import ANONYMOUS
from crowd.node.selector_edits import routes_and_predecessors

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.loader import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests

_REMEDY: Final = (
    "first give every member a file that changes only the route, and wait until the earlier messages are "
    "delivered. If the consumer may get them, change it first instead"
)

_SCHEMA: Final = {"content.schema", "content.json"}
"""A schema usually gains a field or value together with a table, which names it."""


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
        return options if path in (table.routes or [path]) else set()
    old, new = decode_consumer(current), decode_consumer(table)
    # After a leak, one edit must be able to replace every credential.
    if old.delivery_target != new.delivery_target and adds_destination(current, table):
        return options
    if revealing := revealing_options(current, table):
        has_template = isinstance(new.transform, dict)
        return (
            options - {BULK} - (_SCHEMA if has_template and revealing == ["transform"] else set())
        )
    is_wider = may_exclude_more(table, current) and not may_rely_on_requirements(current, table)
    return options - {BULK, AUTHENTICATION} - _SCHEMA if is_wider else set()


def _edited_subscribers(
    previous: FileDigests, config: Configuration
) -> Iterator[tuple[ConsumerDefinition, dict[str, set[str]]]]:
    """Yield each new or edited table with the new restrictions of its routes, by their old path."""
    if previous.file_hash == config.file_hash:
        return
    own = digest_tables(config)
    edits = [(*x, _restriction(previous, own, *x)) for x in _old_and_new_paths(previous, config)]
    edits = [each for each in edits if any(each[-1])]
    for table, settings in zip(config.consumers, config.consumer_settings, strict=True):
        before, after = (x.options.get(consumer_label(table.name), {}) for x in (previous, own))
        if all(sets_pace(key) for key, _ in before.items() ^ after.items()):
            continue
        routes: dict[str, set[str]] = {}
        for old_path, path, (options, revoked) in edits:
            found = options | {AUTHENTICATION for each in revoked if _may_get(settings, each)}
            if found and path in (table.routes or [path]):
                routes.setdefault(old_path, set()).update(found)
        if routes:
            yield table, routes


def _old_and_new_paths(previous: FileDigests, config: Configuration) -> list[tuple[str, str]]:
    old, new = previous.restrictions.keys(), {each.path for each in config.routes}
    pairs = [(path, route.path) for route, path in routes_and_predecessors(config, old)]
    if len(old - new) == len(new - old) == 1:  # probably a rename
        pairs += zip(old - new, new - old, strict=True)
    return pairs


def _restriction(
    previous: FileDigests, own: FileDigests, old_path: str, path: str
) -> tuple[set[str], set[str]]:
    """Return the options that restrict a route further, and the producers that it loses."""
    options = added_restrictions(previous.restrictions[old_path], own.restrictions[path])
    old, new = previous.routes[old_path].message, own.routes[path].message
    if not (old and new and new.producers):
        return options, set()
    successors = successors_by_name((old.producers or ANONYMOUS).items(), new.producers.items())
    return options, {name for name, each in successors.items() if REVOKED in each}


def _may_get(consumer: ConsumerSettings, producer: str) -> bool:
    is_excluded = () in conditions_for_producer(consumer.exclude or (), producer)
    return not is_excluded and bool(conditions_for_producer(consumer.filter or ((),), producer))
