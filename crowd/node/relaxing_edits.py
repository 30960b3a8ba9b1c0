"""Keeps a file that admits more from feeding a table which it does not have. No I/O.

    1. /orders needs a key, and goes to `private`.
    2. A node loads a file that opens /orders, and sends it to `public` instead.
    3. `private` keeps the route for the other members, and so would get the anonymous requests too.

An edit like that is withheld. A superseded file must be logged, because a rollback needs a majority,
so its node responds 503 instead. `crowd.node.restricting_edits` covers the opposite direction.

A node that missed two edits may see them as one. It may follow the file in force once most other
members have it, because that consumer already gets the same requests from them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.restrictions import SCHEMA
from crowd.ledger.filter_history import may_exclude_more
from crowd.ledger.renames import Fingerprint
from crowd.ledger.revisions import consumer_label, digest_consumer
from crowd.ledger.route_checks import RouteChecks
from crowd.node.config_edits import digest_tables
from crowd.node.config_record import RouteShape
from crowd.node.deleted_tables import deleted_consumers
from crowd.node.exposed_routes import promised_by_others
from crowd.node.partial_rollbacks import OUTSIDE_TABLE_REMEDY, may_rely_on
from crowd.node.previous_file import (
    awaits_first_file,
    edited_consumers,
    is_file_in_force,
    logged_file,
    replaced_checks,
    shapes_of,
)
from crowd.node.restricted_routes import (
    possibly_restricted_routes,
    relaxed_routes,
    restricted_routes,
)
from crowd.node.restricting_edits import options_relied_on
from crowd.node.route_edits import route_shapes
from crowd.node.route_moves import route_moves

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests
    from crowd.node.restricted_routes import RestrictedRoute

RELAXATION_REMEDY: Final = (
    "first give every member a file that only takes the route, or run `crowd consumer remove` if the consumer "
    "is obsolete. If it may get those requests, admit them in an earlier edit"
)


def relaxing_edit_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    own = digest_tables(config)
    takes_route = any(
        label not in own.options or options.get("routes") != own.options[label].get("routes")
        for label, options in previous.options.items()
    )
    paths = [each.path for each in _relaxed_beyond_schema(previous, own)]
    paths += (path for _, path in merged_routes(previous.routes, own.routes))
    for old, path in _moves_to_existing(previous.routes, own.routes)[:1]:
        yield f"requests of {old} move to {path}. A node refuses that if a consumer would gain them by a table outside this file; {OUTSIDE_TABLE_REMEDY}"
    if config.cluster and any(
        each.path == each.old_path for each in restricted_routes(previous, own, config)
    ):
        yield "this file restricts a route. Once a majority has the restriction, a command that adds or changes its consumer can make the other members respond 503 there; if their checks are meant to differ, put that table in every file"
    if takes_route and paths:
        yield f"this file admits more on {paths[0]}. If it also takes that route from a consumer, a node refuses it; {RELAXATION_REMEDY}"


class _Relaxation(NamedTuple):
    routes: Sequence[RestrictedRoute]
    merged: Sequence[tuple[str, str]]

    @classmethod
    def of(
        cls, config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests],
        *, counts_unknown: bool = True,
    ) -> _Relaxation | None:  # fmt: skip
        """Compare `config` with the node's logged file. Return None unless it admits more."""
        node = config.node.name
        previous = logged_file(node, ledger, recorded)
        if previous is None or node not in ledger.promises.files or _is_catching_up(config, ledger):
            return None
        own = digest_tables(config)
        routes = _relaxed_beyond_schema(previous, own)
        merged = list(merged_routes(shapes_of(previous, config, ledger), own.routes))
        if not previous.routes and config.file_hash not in ledger.revisions.history:
            routes = _possibly_relaxed(config, ledger, counts_unknown=counts_unknown)
        return cls(routes, merged) if routes or merged else None

    def gained_paths(self, consumer: Consumer, route_mask: int, ledger: Ledger) -> list[str]:
        """Return the routes in `route_mask` on which `consumer` would get more."""
        mask_of = ledger.route_bitmask_for_paths
        paths = {each.path for each in self.routes if each.selected_by(consumer.settings)}
        paths |= {path for old, path in self.merged if not consumer.route_mask & mask_of([old])}
        return [each for each in sorted(paths) if route_mask & mask_of([each])]

    def is_gain_meant(self, path: str, consumer: Consumer, successor: ConsumerSettings) -> bool:
        """Return whether `successor` selects what `consumer` gains on `path`."""
        return successor.subscribes_to(path) and all(
            each.selected_producers(consumer.settings) <= each.selected_producers(successor)
            for each in self.routes
            if each.path == path
        )


def find_relaxing_edits(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[tuple[str, str]]:
    """Yield each consumer and path that `config` relaxes and unsubscribes, while the subscription lasts."""
    if (relaxation := _Relaxation.of(config, ledger, recorded)) is None:
        return
    node, tables = config.node.name, {each.name: each for each in config.consumers}
    for consumer in ledger.non_replay_consumers():
        name = consumer.definition.name
        kept = ledger.promises.files[node].by_consumer.get(name, 0) & consumer.route_mask
        if table := tables.get(name):
            kept = promised_by_others(consumer, node, ledger, recorded)
            kept &= ~ledger.route_bitmask_for_paths(table.routes)
        yield from ((name, each) for each in relaxation.gained_paths(consumer, kept, ledger))


def find_relaxed_for_deleted_tables(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[tuple[str, str]]:
    """Like `find_relaxing_edits`, for a table that an earlier edit deleted.

    A new key or secret counts, because it may be that of the route's new owner. A rollback cannot wait.
    """
    deleted = deleted_consumers(config, ledger, recorded)
    if not deleted or config.file_hash in ledger.revisions.history:
        return
    gain = _Relaxation.of(config, ledger, recorded, counts_unknown=False)
    if awaits_first_file(ledger):
        gain = _Relaxation(_possibly_relaxed(config, ledger, counts_unknown=False), ())
    if gain is None:
        return
    file = ledger.promises.files.get(config.node.name)
    promised = file.by_consumer if file else {}
    tables = [(each, Fingerprint.of(each)) for each in config.consumer_settings]
    for consumer in (x for x in deleted if x.definition.name not in promised):
        own = Fingerprint.of(consumer.settings)
        successors = [each for each, address in tables if own.has_address_of(address)]
        for path in gain.gained_paths(consumer, consumer.route_mask, ledger):
            if not any(gain.is_gain_meant(path, consumer, x) for x in successors):
                yield consumer.definition.name, path


def _is_catching_up(config: Configuration, ledger: Ledger) -> bool:
    """Return whether most other members have this file. One of three may have got it by a detour."""
    others, hashes = ledger.members.keys() - {config.node.name}, ledger.config_hash_by_node
    having = sum(hashes.get(each) == config.file_hash for each in others)
    return 2 * having > len(others) and is_file_in_force(config, ledger)


def find_widened_consumers(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[tuple[str, str, str]]:
    """Yield each consumer that gains requests by a table outside the file, with their old and new route."""
    node, mask_of = config.node.name, ledger.route_bitmask_for_paths
    tables, edited = {x.name: x for x in config.consumers}, edited_consumers(config, ledger)
    kept = (x for x in ledger.non_replay_consumers() if x.definition.name not in edited)
    outside = [x for x in kept if tables.get(x.definition.name) != x.definition]
    previous = logged_file(node, ledger, recorded)
    if not (outside and previous and node in ledger.promises.files):
        return
    unstored = ledger.unstored_routes.of_member(node)
    shapes = {x: RouteShape(methods, is_stored=False, reads="proxy") for x, methods in unstored}
    for old, path in _moves_to_existing(
        shapes | shapes_of(previous, config, ledger), route_shapes(config)
    ):
        for each in outside:
            gains = each.route_mask & mask_of([path]) and not each.route_mask & mask_of([old])
            if gains and _sends_more(each.definition, tables.get(each.definition.name), path):
                yield each.definition.name, old, path


def _sends_more(later: ConsumerDefinition, table: ConsumerDefinition | None, path: str) -> bool:
    if table is None or may_exclude_more(later, table):
        return True
    return bool(options_relied_on({"a more specific route"}, path, table, later))


def merged_routes(
    old: Mapping[str, RouteShape], new: Mapping[str, RouteShape]
) -> Iterator[tuple[str, str]]:
    """Yield each route that gives up requests, with each existing one that now stores them."""
    return ((x.old_path, x.path) for x in route_moves(old, new).given_up() if x.is_stored)


def _moves_to_existing(
    old: Mapping[str, RouteShape], new: Mapping[str, RouteShape]
) -> list[tuple[str, str]]:
    """Return `merged_routes`, and the stored routes that take requests by a method, a check or their order."""
    kept = route_moves(old, new).between_kept_routes()
    taken = ((x.old_path, x.path) for x in kept if x.was_stored and x.is_stored)
    return list(dict.fromkeys((*merged_routes(old, new), *taken)))


def _relaxed_beyond_schema(previous: FileDigests, own: FileDigests) -> list[RestrictedRoute]:
    found = (x._replace(options=x.options - SCHEMA) for x in relaxed_routes(previous, own))
    return [each for each in found if each.options or each.revoked]


def _possibly_relaxed(
    config: Configuration, ledger: Ledger, *, counts_unknown: bool
) -> list[RestrictedRoute]:
    """Compare with the ledger's digests, for a node without a record of its previous file."""
    old = replaced_checks(config, ledger)
    found = possibly_restricted_routes(RouteChecks.of_file(config), old)
    return [each for each in found if each.path in old.layouts or counts_unknown]


def routes_reopened_by_old_file(config: Configuration, ledger: Ledger) -> set[str]:
    """Return the paths on which a later table may rely on checks that this superseded file lacks."""
    node, revisions, paths = config.node.name, ledger.revisions, set[str]()
    revision = revisions.history.get(config.file_hash)
    is_returning = revision is not None and revision != revisions.of_member(node)
    if not is_returning and node not in ledger.route_layouts.returned_members:
        return paths
    own, tables = RouteChecks.of_file(config), {each.name: each for each in config.consumers}
    restricted = {
        each: list(
            possibly_restricted_routes(own, RouteChecks.of_member(each, ledger).under_paths_of(own))
        )
        for each in revisions.files
    }
    for consumer in ledger.non_replay_consumers():
        later, settings = consumer.definition, consumer.settings
        table = tables.get(later.name)
        by_author = [
            {
                x.path
                for x in restricted[author]
                if consumer.route_mask & ledger.route_bitmask_for_paths([x.path])
                and may_rely_on(x.selected_by(settings), x.path, table, later)
            }
            for author in _authors(consumer, ledger, is_in_file=table is not None)
            if table != later
        ]
        paths |= set.intersection(*by_author) if by_author else set()
    return paths


def _authors(consumer: Consumer, ledger: Ledger, *, is_in_file: bool) -> list[str]:
    """Return the members for whose checks the definition in force may be written."""
    revisions, layouts = ledger.revisions, ledger.route_layouts
    label, digest = consumer_label(consumer.definition.name), digest_consumer(consumer.definition)
    if authors := [x for x in revisions.files if revisions.digests_of(x).get(label) == digest]:
        return authors
    # A command defined it. Without a table to compare with, only a later destination counts.
    first = min((each.since for each in layouts.uses), default=0)
    first_edit = min((each.since for each in layouts.uses if each.since > first), default=first)
    if is_in_file or consumer.destination.log_index > first_edit:
        return [each for each in revisions.files if each not in layouts.returned_members]
    return []
