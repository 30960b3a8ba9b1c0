"""Detects an edit that would expose a route which the file has taken from a consumer. No I/O.

    1. `crm` receives /staff, with a ``transform`` that omits salaries.
    2. An edit takes /staff from it, and removes the ``transform``.
    3. The route's pending messages, and those that other members promise, would be sent in full.

Invariant: until the consumer has the last of those messages, no file reveals more of them, gives them
a new destination, or changes an option that can alter or discard them. `crowd.node.withheld_file` refuses it. The exceptions are a route that may be renamed,
and one whose messages a rollback turns into dead letters (`crowd.ledger.diverted_routes`).
"""

from __future__ import annotations

from functools import cache, reduce
from itertools import pairwise
from operator import or_
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from crowd.config.codec import decode_consumer
from crowd.config.placeholders import is_placeholder
from crowd.ledger.diverted_routes import adds_destination
from crowd.ledger.filter_history import FilterText, may_exclude_more
from crowd.ledger.former_filters import FORGOTTEN
from crowd.ledger.revisions import consumer_label, digest_consumer
from crowd.ledger.table_changes import (
    SELECTION_KEYS,
    altering_options,
    deletes_unsent_messages,
    discarding_options,
    may_discard,
    revealing_options,
    unsafe_among,
)
from crowd.model.command import FORMER_FILTERS_SINCE
from crowd.model.message import RouteId
from crowd.node.config_edits import digest_tables, edited_tables
from crowd.node.previous_file import logged_file, shapes_of
from crowd.node.route_edits import RouteEdit, route_shapes

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests


class Exposure(NamedTuple):
    consumer: str
    paths: list[str]
    change: str
    awaited: Mapping[str, int] = {}
    """The `backlog_ends`, if only a backlog still has the routes."""


def find_exposures(
    config: Configuration,
    ledger: Ledger,
    recorded: Sequence[FileDigests],
    since_logged: Sequence[FileDigests],
) -> Iterator[Exposure]:
    """Yield what `config` would expose. It is the last of `since_logged`, and follows `recorded`."""
    node, stored = config.node.name, {each.path for each in config.routes}
    edited, routes = edited_tables(since_logged), ledger.routes
    earlier = [x for x in recorded if x not in since_logged[1:]]
    stopped = ledger.withheld_files.members_with(config.file_hash)
    from_members = cache(lambda: _edits_from_members(config, ledger, recorded))
    history = _RouteHistory((*earlier, since_logged[-1]))
    route_edit = RouteEdit(since_logged[0].routes, since_logged[-1].routes)
    for table in config.consumers:
        if (consumer_id := ledger.consumer_id(table.name)) is None:
            continue
        consumer = ledger.consumers[consumer_id]
        promised = promised_by_others(consumer, node, ledger, recorded)
        serving = promised_by_others(consumer, node, ledger, recorded, stopped)
        discards = bool(discarding_options(consumer.definition, table))
        taken = history.taken_from(table, _received_paths(consumer, ledger), discards=discards)
        kept = [x for x in taken if serving >> routes[x].id & 1]
        shared = [x for x in taken if x in stored and promised >> routes[x].id & 1]
        yield from _evaded_exclusions(consumer, shared, route_edit, ledger)
        if consumer_label(table.name) not in edited or changes_nothing(
            table, consumer, node, ledger
        ):
            continue
        is_wider = may_exclude_more(table, consumer.definition)
        if shared and is_wider and ledger.format < FORMER_FILTERS_SINCE:
            yield Exposure(table.name, shared, "its filter (`crowd format raise` makes that safe)")
        if changes := _exposing_changes(consumer.definition, table):
            taken += _split_paths(table, route_edit)
            kept += (path for each in from_members() for path in _split_paths(table, each))
            held = _held_back(consumer, table, config, ledger)
            taken, kept = ([x for x in each if x not in held] for each in (taken, kept))
            yield from _undelivered(consumer, taken, kept, " and ".join(changes), ledger)


def exposure_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name the edits that the node may refuse, as far as digests show that without the cluster."""
    own = digest_tables(config)
    history, route_edit = _RouteHistory((previous, own)), RouteEdit(previous.routes, own.routes)
    for table in config.consumers:
        after = own.options[consumer_label(table.name)]
        before = previous.options.get(consumer_label(table.name), after)
        changed = {key for key in before | after if before.get(key) != after.get(key)}
        keys = unsafe_among(changed - SELECTION_KEYS, decode_consumer(table))
        taken = (
            history.taken_from(table, previous.routes, discards=any(map(may_discard, keys)))
            if "routes" in changed or not table.routes
            else ()
        )
        if keys and (taken or _split_paths(table, route_edit)):
            yield (
                f"this file may take a route from consumer {table.name}, and changes its {', '.join(keys)}. "
                "If that could expose, alter or discard the route's last messages, a reload fails, and a restarted node "
                "responds 503; after a rollback or `crowd consumer apply`, they become dead letters. Take the route in an earlier edit, or in a later one if they may get the change"
            )


class _RouteHistory:
    """The stored routes of a node's files, oldest first."""

    def __init__(self, files: Sequence[FileDigests]) -> None:
        stored = [{path for path, each in x.routes.items() if each.is_stored} for x in files]
        self._stored = stored[-1]
        self._replacements: dict[str, set[str]] = {}
        """By removed route, those that the same edit added."""
        for old, new in pairwise(stored):
            self._replacements |= dict.fromkeys(old - new, new - old)

    def taken_from(
        self, table: ConsumerDefinition, paths: Iterable[str], *, discards: bool
    ) -> list[str]:
        """Return the `paths` that `table` leaves out, or that are removed without a new name in it.

        If it `discards` more, no route counts as renamed, because that is only a guess.
        """
        listed = {*table.routes} or self._stored

        def is_left_out(path: str) -> bool:
            return path in self._stored and path not in listed

        def is_removed(path: str) -> bool:
            added = None if path in self._stored else self._replacements.get(path)
            return added is not None and (discards or all(map(is_left_out, added)))

        return sorted(each for each in paths if is_left_out(each) or is_removed(each))


def _received_paths(consumer: Consumer, ledger: Ledger) -> Iterator[str]:
    """Yield the routes of which the consumer or its replays may still get messages."""
    mask = reduce(or_, (each.route_mask_with_backlog for each in _with_replays(consumer, ledger)))
    if mask < 0:
        yield from ledger.routes
    while mask > 0:
        route = RouteId(mask.bit_length() - 1)
        mask ^= 1 << route
        if path := ledger.route_path(route):
            yield path


def _with_replays(consumer: Consumer, ledger: Ledger) -> list[Consumer]:
    return [consumer, *ledger.replays_of(consumer.definition.name)]


def _split_paths(table: ConsumerDefinition, edit: RouteEdit) -> set[str]:
    """Return the table's routes that lose requests to one which it lacks."""
    bypasses = edit.bypasses(decode_consumer(table))
    return {each.old_path for each in bypasses if not each.filtered_value}


def _edits_from_members(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> list[RouteEdit]:
    """Return how the routes of `config` differ from those of each other member."""
    others = ledger.config_hash_by_node.keys() - {config.node.name}
    files, own = (logged_file(each, ledger, recorded) for each in others), route_shapes(config)
    shapes = (shapes_of(each, config, ledger) for each in files if each)
    return [RouteEdit(each, own) for each in shapes if each != own]


def promised_by_others(
    consumer: Consumer,
    node: str,
    ledger: Ledger,
    recorded: Sequence[FileDigests],
    stopped: Iterable[str] = (),
) -> int:
    mask, hashes = 0, ledger.config_hash_by_node
    for other in hashes.keys() - {node, *stopped}:
        if file := ledger.promises.files.get(other):
            mask |= file.by_consumer.get(consumer.definition.name, 0)
        else:  # without a revision, an unknown file may have any route
            same = (each.routes for each in recorded if each.file_hash == hashes[other])
            mask |= ledger.route_bitmask_for_paths(
                [x for each in same for x in each if each[x].is_stored]
            )
    return mask & consumer.route_mask


def changes_nothing(
    table: ConsumerDefinition, consumer: Consumer, node: str, ledger: Ledger
) -> bool:
    """Return whether `table` is in force, is superseded, or only replaces its placeholder."""
    if table == consumer.definition or is_placeholder(consumer.definition):
        return True
    number = ledger.revisions.version_number
    previous = ledger.revisions.digests_of(node).get(consumer_label(table.name))
    return 0 < number(previous) < number(digest_consumer(table))


def _exposing_changes(current: ConsumerDefinition, table: ConsumerDefinition) -> list[str]:
    changes = [f"its `{key}`" for key in revealing_options(current, table)]
    if adds_destination(current, table):
        changes.append("its destination or credentials")
    return changes or [f"its `{key}`" for key in altering_options(current, table)]


def _held_back(
    consumer: Consumer, table: ConsumerDefinition, config: Configuration, ledger: Ledger
) -> set[str]:
    """Return the routes whose messages may become dead letters, so that `table` need not wait."""
    if deletes_unsent_messages(consumer.definition, table):
        return set()
    mask = consumer.diverted_routes
    # A rollback must be able to undo a wrong URL, to which nothing can be delivered.
    if ledger.revisions.was_in_force(table):
        mask |= ledger.routes_diverted_by_file(config.node.name, config.routes, table)
    for replay in _with_replays(consumer, ledger)[1:]:
        mask &= ~replay.route_mask_with_backlog
    return {path for path, route in ledger.routes.items() if mask >> route.id & 1}


def _undelivered(
    consumer: Consumer, taken: list[str], kept: list[str], change: str, ledger: Ledger
) -> Iterator[Exposure]:
    mask_of = ledger.route_bitmask_for_paths
    has_backlog = taken and backlog_ends(consumer, mask_of(taken), ledger)
    pending = [x for x in taken if has_backlog and backlog_ends(consumer, mask_of([x]), ledger)]
    if paths := sorted({*kept, *pending}):
        awaited = {} if kept else backlog_ends(consumer, mask_of(pending), ledger)
        yield Exposure(consumer.definition.name, paths, change, awaited)


def backlog_ends(
    consumer: Consumer, route_mask: int, ledger: Ledger, through: int | None = None
) -> dict[str, int]:
    """Return, for the consumer and each of its replays, the last position on those routes, if any."""
    ends = ((x, x.end_of_backlog_on(route_mask, through)) for x in _with_replays(consumer, ledger))
    return {each.definition.name: end for each, end in ends if end > each.watermark}


def _evaded_exclusions(
    consumer: Consumer, paths: Sequence[str], route_edit: RouteEdit, ledger: Ledger
) -> Iterator[Exposure]:
    """Yield the `paths` on which this node would store another value than their ``exclude`` names."""
    for path in paths:
        former = consumer.former_filters.of_route(ledger.routes[path].id)
        filters = sorted({*former, FilterText.of(consumer.definition)} - {FORGOTTEN})
        exclude = tuple(table for each in filters for table in each.parse().unless)
        settings = replace(consumer.settings, routes=(path,), filter=None, exclude=exclude)
        for each in route_edit.bypasses(settings):
            if each.filtered_value:
                change = f"{each.filtered_value} that its `exclude` reads there"
                yield Exposure(settings.name, [path], change)
