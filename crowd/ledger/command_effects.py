"""What an operator's definition of a consumer would change for new messages. Changes nothing."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from crowd.config.stored_values import digest_layouts, has_producers, layout_value
from crowd.ledger.diverted_routes import adds_destination, routes_diverted_by
from crowd.ledger.filter_history import NO_FILTER, FilterText, lifts_condition, may_exclude_more
from crowd.ledger.route_layouts import differing_values
from crowd.ledger.table_changes import (
    altering_options,
    deletes_unsent_messages,
    discarding_options,
    revealing_options,
    unsafe_options,
)
from crowd.model.route_overlap import OverlapIndex

if TYPE_CHECKING:
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.definitions import RoutesAndConsumers
    from crowd.model.definition import ConsumerDefinition


class CommandEffects(msgspec.Struct, frozen=True):
    """The response of ``/api/check/consumer``.

    - ``lost_routes``: the routes that the consumer would no longer receive.
    - ``diverted_routes``: those whose pending messages would become dead letters.
    - ``narrows_filter``: it may drop a message that it would now receive or keep as a dead letter.
    - ``widens_filter``: it may pass a message that the definition in force excludes.
    - ``unsafe_options``: the other changed options, except for those that only set the pace.
    - ``alters_lost_routes``: such an option can alter or discard the last messages of a route that the table gives up.
    - ``sends_more``: it gains a stored route, a destination, fields or headers, or loses a condition.
    - ``discarding_options``: those by which it can end a message, or omit a part of it, without a copy.
    - ``do_checks_differ``: members have different checks or credentials for one of its routes.
    - ``changes_old_backlog``: it can expose or discard a backlog that was admitted with other checks or credentials.
    - ``undefined_producers``: names that replace a producer in the filter, and that the responding
      node's file lacks. The ledger cannot know them.
    - ``unmatched_producers``: each one that it lacks, whether or not it replaces a producer.
    - ``routes_by_omission``: other consumers' routes that it would gain because the table lacks ``routes``.
    - ``adopted_selectors``: each member that it would make serve, although the definition was written for other routes.
    - ``schema_misfits``: each field or value that replaces another, and that this node's schema lacks.
    - ``schema_warnings``: each one that it lacks, whether or not it replaces another.
    - ``depends_on_routes``: it is new or gains a route, and its filter reads the sender, the body or a path variable.
    - ``opens_filter``: ``routes``, the filter, or an exclusion that still applies to a member's messages, goes.
    - ``may_be_stale``: ``exclude`` stops reading a value whose layout has changed, but is not removed.
    - ``in_rollout``: an earlier filter still applies, because a member lacks an edit.
    - ``is_outvoted``: a member's file has this table, and most have another.
    - ``edits_chain``: it changes a consumer that may send copies to the cluster's own routes, or get them.
    - ``is_misread``: it is in no chain, and the responding node finds that it would misread a value.
    - ``set_variables``: the environment variables that have a value in a member's logged file.
    - ``routes_digests``: by member with a revision, the `StoredRoutes.digest` of its file, followed by
      the digest of its layouts if it has logged any.
    """

    lost_routes: tuple[str, ...] = ()
    diverted_routes: tuple[str, ...] = ()
    narrows_filter: bool = False
    widens_filter: bool = False
    unsafe_options: tuple[str, ...] = ()
    alters_lost_routes: bool = False
    sends_more: bool = False
    discarding_options: tuple[str, ...] = ()
    do_checks_differ: bool = False
    changes_old_backlog: bool = False
    undefined_producers: tuple[str, ...] = ()
    unmatched_producers: tuple[str, ...] = ()
    routes_by_omission: tuple[str, ...] = ()
    adopted_selectors: tuple[str, ...] = ()
    schema_misfits: tuple[str, ...] = ()
    schema_warnings: tuple[str, ...] = ()
    depends_on_routes: bool = False
    opens_filter: bool = False
    may_be_stale: bool = False
    in_rollout: bool = False
    is_outvoted: bool = False
    edits_chain: bool = False
    is_misread: bool = False
    set_variables: tuple[str, ...] = ()
    routes_digests: dict[str, str] = {}

    @property
    def do_routes_differ(self) -> bool:
        """Whether members may store the same request in different ways."""
        return len({*self.routes_digests.values()}) > 1

    def members_without(self, file_digest: str) -> list[str]:
        return [x for x, own in self.routes_digests.items() if not file_digest.startswith(own)]

    @property
    def drops_more(self) -> bool:
        return bool(self.lost_routes) or self.narrows_filter

    @property
    def gives_up_messages(self) -> bool:
        """Like `drops_more`, but also for a change to ``void:``."""
        return self.drops_more or "url" in self.discarding_options

    @property
    def depends_on_other_tables(self) -> bool:
        """Whether it must be checked and applied together with them."""
        return self.gives_up_messages or self.edits_chain or self.is_misread


def effects_of_command(
    state: RoutesAndConsumers, new: ConsumerDefinition, log_format: int
) -> CommandEffects:
    revisions, defined = state.revisions, state.route_bitmask_for_paths(new.routes)
    digests = _routes_digests(state)
    if new.name not in state.consumer_ids:
        return _effects_of_creation(state, new)
    consumer = state.consumers[state.consumer_ids[new.name]]
    old, current = consumer.definition, consumer.route_mask
    before = state.route_bitmask_for_paths(old.routes)
    lost = current & state.promises.ended_by_command(before, current, defined)
    diverted = routes_diverted_by(state, consumer, new, log_format)
    earlier = revisions.rollouts.open_filters(new.name)
    begins_rollout = bool(revisions.members_awaited_after_command(old, new))
    narrows = may_exclude_more(old, new) and not begins_rollout
    opens = lifts_condition(old, new) and not begins_rollout
    others = [node for node in digests if revisions.differing_tables(node, [new])]
    has_majority = 2 * len(others) > len(digests)
    return CommandEffects(
        lost_routes=_paths(state, lost),
        diverted_routes=_paths(state, diverted),
        narrows_filter=narrows or not all(map(FilterText.of(new).passes_all_of, earlier)),
        widens_filter=may_exclude_more(new, old) and not begins_rollout,
        unsafe_options=tuple(unsafe_options(old, new)),
        alters_lost_routes=_alters_routes(
            state, consumer, new, lost | (before & ~defined), diverted
        ),
        sends_more=lifts_condition(old, new)
        or bool(defined & ~current or revealing_options(old, new))
        or bool(old.routes and not new.routes)
        or adds_destination(old, new),
        discarding_options=tuple(discarding_options(old, new)),
        do_checks_differ=_do_checks_differ(state, new),
        changes_old_backlog=_changes_delivery(old, new)
        and any(
            consumer.end_of_backlog_on(each.changed_routes & ~diverted, each.end)
            for each in state.retired_files.by_hash.values()
        ),
        depends_on_routes=bool(defined & ~current) and _reads_stored_value(new),
        opens_filter=opens
        or bool(old.routes and not new.routes)
        or any(each.limits_more_than(FilterText.of(new)) for each in earlier),
        may_be_stale=opens and _stops_reading_changed_value(state, old, new),
        in_rollout=bool(earlier),
        is_outvoted=bool((old != new or lost) and has_majority and revisions.files_with(new)),
        routes_digests=digests,
    )


def _changes_delivery(old: ConsumerDefinition, new: ConsumerDefinition) -> bool:
    return adds_destination(old, new) or bool(
        revealing_options(old, new) or discarding_options(old, new)
    )


def _alters_routes(
    state: RoutesAndConsumers,
    consumer: Consumer,
    new: ConsumerDefinition,
    routes: int,
    diverted: int,
) -> bool:
    old = consumer.definition
    if not deletes_unsent_messages(old, new):
        routes &= ~diverted
    if consumer.end_of_backlog_on(routes):
        return bool(altering_options(old, new))
    # A message can arrive between this check and the command.
    stored = (each.stored & routes for each in state.promises.files.values())
    return any(stored) and bool(discarding_options(old, new))


def _do_checks_differ(state: RoutesAndConsumers, new: ConsumerDefinition) -> bool:
    members = state.revisions.files
    credentials = {x: frozenset(dict(state.producer_names.of_member(x))) for x in members}
    checks = {
        (use.path, use.layout, has_producers(use.layout) and credentials[node])
        for use in state.route_layouts.uses
        for node in use.members
        if node in members and new.subscribes_to(use.path)
    }
    by_path = {path: rest for path, *rest in checks}
    if len(checks) > len(by_path):
        return True
    # A member without one of these routes admits its requests on an overlapping one.
    uses = state.route_layouts.uses
    partial = [x.path for x in uses if x.path in by_path and 0 < len(x.members) < len(members)]
    index = OverlapIndex(by_path if partial else ())
    return any(by_path[x] != by_path[y] for x in partial for y in index.overlapping(x))


def _routes_digests(state: RoutesAndConsumers) -> dict[str, str]:
    digests = state.revisions.routes_digests()
    for node in digests:
        if layouts := state.route_layouts.of_member(node):
            digests[node] += digest_layouts(layouts)
    return digests


def _stops_reading_changed_value(
    state: RoutesAndConsumers, old: ConsumerDefinition, new: ConsumerDefinition
) -> bool:
    before, after = (
        {x.selector for table in FilterText.of(each).parse().unless for x in table}
        for each in (old, new)
    )
    uses = state.route_layouts.uses
    if not after or all(each.members for each in uses):
        return False
    return not differing_values(uses).isdisjoint(map(layout_value, before - after))


def _reads_stored_value(new: ConsumerDefinition) -> bool:
    parsed = FilterText.of(new).parse()
    selectors = (each.selector for table in (*parsed.only, *parsed.unless) for each in table)
    return any(x.reads_sender or x.reads_body or x.source == "path" for x in selectors)


def _effects_of_creation(state: RoutesAndConsumers, new: ConsumerDefinition) -> CommandEffects:
    """Return what a new consumer takes from the members' tables for a removed one of that name."""
    revisions = state.revisions
    lost = state.promises.promised(new.name) & ~state.route_bitmask_for_paths(new.routes)
    has_other_table = any(revisions.differing_tables(node, [new]) for node in revisions.files)
    return CommandEffects(
        lost_routes=_paths(state, lost),
        narrows_filter=has_other_table and FilterText.of(new) != NO_FILTER,
        sends_more=bool(state.route_bitmask_for_paths(new.routes)),
        do_checks_differ=_do_checks_differ(state, new),
        depends_on_routes=_reads_stored_value(new),
        routes_digests=_routes_digests(state),
    )


def _paths(state: RoutesAndConsumers, route_mask: int) -> tuple[str, ...]:
    return tuple(path for path, route in state.routes.items() if route_mask >> route.id & 1)
