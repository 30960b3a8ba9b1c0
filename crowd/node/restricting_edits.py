"""Detects a consumer's table that may rely on a restriction which other members lack. No I/O.

    1. One edit makes /events require the claim org = "shop", and adds the consumer `shop`.
    2. The consumer would exist on every member at once, but the others still admit any organization.

Invariant: such a file is withheld (`crowd.node.withheld_file`) while a member serves one of this node's
earlier files without the restriction, or the consumer has a backlog from such a file.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.config.codec import decode_consumer
from crowd.config.restrictions import AUTHENTICATION, BULK, CLAIMS, CONTENT, SCHEMA
from crowd.config.selector_uses import consumer_selectors
from crowd.ledger.diverted_routes import adds_destination
from crowd.ledger.filter_history import may_exclude_more, may_rely_on_requirements
from crowd.ledger.producer_names import names_producer
from crowd.ledger.retired_files import RetiredFile
from crowd.ledger.revisions import consumer_label
from crowd.ledger.route_checks import RouteChecks
from crowd.ledger.table_changes import altering_options, revealing_options, unsafe_among
from crowd.node.config_edits import digest_tables
from crowd.node.exposed_routes import backlog_ends, changes_nothing
from crowd.node.previous_file import is_accepted_file, logged_file
from crowd.node.restricted_routes import (
    possibly_restricted_routes,
    restricted_routes,
    unknown_restrictions,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests
    from crowd.node.restricted_routes import RestrictedRoute


class RestrictingEdit(NamedTuple):
    consumer: str
    old_path: str
    options: list[str]
    omits_fields: bool
    """Whether only ``content`` is restricted, and ``transform`` gives up a value."""
    paths: frozenset[str]
    members: list[str]
    """The others that still serve the route without the restriction."""
    awaited: Mapping[str, int]
    is_rolled_out: bool
    """Whether only a backlog is left of the file without the restriction."""


def restricting_edit_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name the edits that a node may refuse, as far as digests show that without the cluster."""
    own = digest_tables(config)
    routes = restricted_routes(previous, own, config)
    for table in (x for x in config.consumer_settings if _is_edited(x, previous, own)):
        for route in routes:
            if options := route.options_for(table):
                yield (
                    f"this file restricts {route.old_path} by {', '.join(sorted(options))}, and edits consumer {table.name}. "
                    "If that can expose, alter or discard messages, a reload fails, and a restarted node responds 503 until every "
                    "member has the file. Change the route in an earlier edit, in which a `transform` or filter reads both the old and the new fields. If the table fits what the previous file "
                    "admits, first run `crowd consumer apply --force` with it instead"
                )
                break


def earlier_restriction_notes(
    recorded: Sequence[FileDigests], config: Configuration
) -> Iterator[str]:
    """Name the edited tables that may have to wait for the backlog of a file before the last."""
    *earlier, previous = recorded
    own = digest_tables(config)
    tables = [
        x
        for x in config.consumer_settings
        if consumer_label(x.name) in previous.tables and _is_edited(x, previous, own)
    ]
    if not tables or restricted_routes(previous, own, config):
        return
    routes = [route for each in earlier for route in restricted_routes(each, own, config)]
    for table in tables:
        if path := next((each.old_path for each in routes if each.options_for(table)), ""):
            yield (
                f"an earlier edit restricted {path}. If consumer {table.name} has a backlog from before that, a node may "
                "refuse its new table. Wait until it is delivered; or if the table fits it, first run `crowd consumer apply --force`. "
                "Its dead letters from before may need a second replay, with --force"
            )


def find_restricting_edits(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[RestrictingEdit]:
    previous = logged_file(config.node.name, ledger, recorded)
    if previous is None or previous.file_hash == config.file_hash:
        return
    own = digest_tables(config)
    changes = list(_changes(previous, own, config, ledger))
    if not changes:
        return
    for file_hash, routes in _restricted_by_file(previous, own, config, ledger, recorded).items():
        is_served = file_hash in ledger.config_hash_by_node.values()
        alike = [] if is_served else _files_with_same_checks(file_hash, ledger, recorded)
        for change in changes if routes else ():
            label = consumer_label(change.table.name)
            has_table = any(
                x.file_hash == file_hash for x in ledger.revisions.files_with(change.table)
            )
            if not has_table and all(each.tables.get(label) != own.tables[label] for each in alike):
                yield from _premature(change, routes, file_hash, config, ledger)


def _restricted_by_file(
    previous: FileDigests,
    own: FileDigests,
    config: Configuration,
    ledger: Ledger,
    recorded: Sequence[FileDigests],
) -> dict[bytes, list[RestrictedRoute]]:
    """Compare `config` with each file that is served, or whose messages may be pending."""
    delivered = min(
        (each.watermark for each in ledger.consumers.values()), default=ledger.last_position
    )
    retired = {x: each for x, each in ledger.retired_files.by_hash.items() if each.end > delivered}
    hashes = {*ledger.config_hash_by_node.values(), *retired} - {config.file_hash}
    files = (each for each in reversed(recorded) if each.file_hash in hashes)
    found = {each.file_hash: restricted_routes(each, own, config) for each in files}
    found = _shared_with_other_files(found.get(previous.file_hash, []), config, ledger) | found
    if is_accepted_file(config, ledger):
        return found
    if previous.file_hash not in found:
        checks = RouteChecks.of_member(config.node.name, ledger), RouteChecks.of_file(config)
        found[previous.file_hash] = list(possibly_restricted_routes(*checks))
    for file_hash, (_, mask, _) in retired.items():
        if mask and file_hash not in found:
            found[file_hash] = unknown_restrictions(
                x for x, route in ledger.routes.items() if mask >> route.id & 1
            )
    return found


def _shared_with_other_files(
    routes: Sequence[RestrictedRoute], config: Configuration, ledger: Ledger
) -> dict[bytes, list[RestrictedRoute]]:
    """Return, by served file, those `routes` on which it has the checks of this node's logged one."""
    own, found = RouteChecks.of_member(config.node.name, ledger), {}
    for member, file in ledger.revisions.files.items() if routes else ():
        other = RouteChecks.of_member(member, ledger)
        same = {*own.layouts} & {*other.layouts} - {*own.paths_changed_by(other)}
        shared = [each for each in routes if each.old_path in same]
        if shared and file.file_hash != config.file_hash:
            found[file.file_hash] = shared
    return found


def _files_with_same_checks(
    file_hash: bytes, ledger: Ledger, recorded: Sequence[FileDigests]
) -> list[FileDigests]:
    """Return the accepted files whose tables are written for the requests that this one admits."""

    def checks_of(file: FileDigests) -> dict[str, object]:
        return {path: file.checks_of(path) for path in file.routes}

    checks = [checks_of(each) for each in recorded if each.file_hash == file_hash]
    accepted = (each for each in recorded if each.file_hash in ledger.revisions.history)
    return [each for each in accepted if checks_of(each) in checks]


class _Change(NamedTuple):
    consumer: Consumer | None
    table: ConsumerDefinition


def _changes(
    previous: FileDigests, own: FileDigests, config: Configuration, ledger: Ledger
) -> Iterator[_Change]:
    """Yield the tables that the file may put in force."""
    for table in (x for x in config.consumers if _is_edited(decode_consumer(x), previous, own)):
        if (consumer_id := ledger.consumer_id(table.name)) is None:
            yield _Change(None, table)
            continue
        consumer = ledger.consumers[consumer_id]
        if not changes_nothing(table, consumer, config.node.name, ledger):
            yield _Change(consumer, table)


def _is_edited(table: ConsumerSettings, previous: FileDigests, own: FileDigests) -> bool:
    before, after = (each.options.get(consumer_label(table.name), {}) for each in (previous, own))
    return bool(unsafe_among(dict(before.items() ^ after.items()), table))


def _premature(
    change: _Change, routes: Sequence[RestrictedRoute], file_hash: bytes,
    config: Configuration, ledger: Ledger,
) -> Iterator[RestrictingEdit]:  # fmt: skip
    """Yield the objection, if `change` can meet messages that this file admits on those routes."""
    consumer, table = change
    current, settings = consumer.definition if consumer else None, decode_consumer(table)
    if current and ledger.revisions.was_in_force(table) and adds_destination(current, table):
        # A rollback must undo a wrong URL. The messages of these producers become dead letters.
        before = RouteChecks.of_member(config.node.name, ledger)
        gone = before.producers_removed_by(RouteChecks.of_file(config))
        gone = {each for each in gone if not names_producer(settings, each)}
        routes = [each._replace(revoked=each.revoked - gone) for each in routes]
    relied_on = (
        (
            x,
            options_relied_on(
                x.options_for(settings), _listed_path(x, consumer, ledger), current, table
            ),
        )
        for x in routes
    )
    if not (found := [each for each in relied_on if each[1]]):
        return
    members = {x for x, each in ledger.config_hash_by_node.items() if each == file_hash}
    stopped = ledger.withheld_files.members_with(config.file_hash)
    serving, awaited = sorted(members - stopped.keys() - {config.node.name}), {}
    if consumer and not serving:
        mask = ledger.route_bitmask_for_paths([each.old_path for each, _ in found])
        retired = ledger.retired_files.by_hash.get(file_hash, RetiredFile())
        last = max([retired.end, *(stopped.get(each, ledger.last_position) for each in members)])
        awaited = backlog_ends(consumer, mask, ledger, through=last)
    if serving or awaited:
        route, options = found[0]
        omits = current is not None and options <= CONTENT and omits_fields(current, table)
        paths = frozenset(each.path for each, _ in found)
        yield RestrictingEdit(
            table.name, route.old_path, sorted(options), omits, paths, serving, awaited, not members
        )


def _listed_path(route: RestrictedRoute, consumer: Consumer | None, ledger: Ledger) -> str:
    """Return the new path if the definition has only that, but the consumer still gets the old one."""
    listed = consumer.definition.routes if consumer else ()
    if consumer is None or route.old_path in listed or route.path not in listed:
        return route.old_path
    is_received = consumer.route_mask_with_backlog & ledger.route_bitmask_for_paths(
        [route.old_path]
    )
    return route.path if is_received else route.old_path


def options_relied_on(
    options: set[str], path: str, current: ConsumerDefinition | None, table: ConsumerDefinition
) -> set[str]:
    """Return the `options` on which `table` may rely, unless delivery keeps the affected messages."""
    if not options or current is None or not current.subscribes_to(path):
        return options if table.subscribes_to(path) else set()
    if adds_destination(current, table):
        return options
    is_altered = {*altering_options(current, table)} - {"transform"} or omits_fields(current, table)
    found = options - {BULK, CLAIMS} if is_altered else set()
    found |= options & CONTENT if _orders_by_new_field(current, table) else set()
    if revealing := revealing_options(current, table):
        has_template = isinstance(decode_consumer(table).transform, dict)
        exempt = SCHEMA if has_template and revealing == ["transform"] else set()
        return found | (options - {BULK} - exempt)
    if may_exclude_more(table, current) and not may_rely_on_requirements(current, table):
        found |= options - {BULK, CLAIMS, AUTHENTICATION} - SCHEMA
    return found


def omits_fields(current: ConsumerDefinition, table: ConsumerDefinition) -> bool:
    return "transform" in revealing_options(table, current)


def _orders_by_new_field(current: ConsumerDefinition, table: ConsumerDefinition) -> bool:
    old, new = decode_consumer(current), decode_consumer(table)
    reads_body = any(key == "order" and each.reads_body for key, each in consumer_selectors(new))
    return reads_body and old.order not in {"none", new.order}
