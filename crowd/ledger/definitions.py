"""Replicated route and consumer definitions, merged from all nodes' configuration files.

Invariant: ids are assigned from 1 in order of definition and are never reused. Omitting a consumer
from a file never removes it. A route is removed only at the route limit, and only if no member's
file references it and it has no retained messages.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import reduce
from operator import and_, or_
from typing import TYPE_CHECKING

import msgspec

from crowd.config.codec import decode_consumer
from crowd.ledger.access_history import AccessHistory
from crowd.ledger.chain_links import ChainLinks
from crowd.ledger.conflicts import ConflictTable
from crowd.ledger.consumers import ALL_ROUTES, Consumer
from crowd.ledger.diverted_routes import adds_destination, diverts, routes_taken_by
from crowd.ledger.end_markers import EndMarkers
from crowd.ledger.filter_history import NO_FILTER, FilterText, changes_filter, may_exclude_more
from crowd.ledger.filter_rollouts import FilterRollouts
from crowd.ledger.producer_names import ProducerNames
from crowd.ledger.promises import FilePromises, PromiseTable
from crowd.ledger.replay_updates import follow_consumer
from crowd.ledger.retired_files import RetiredFiles
from crowd.ledger.revisions import RevisionTable, consumer_label
from crowd.ledger.route_layouts import RouteLayouts
from crowd.ledger.snapshot_header import (
    RemovedConsumer,
    SnapshotFields,
    require_consistent_snapshot,
)
from crowd.ledger.unstored_routes import UnstoredRoutes
from crowd.ledger.withheld_files import WithheldFiles
from crowd.model.command import (
    FORMER_FILTERS_SINCE,
    NO_FILE_HASH,
    REPLAYED_FILTERED_SINCE,
    REVISIONS_SINCE,
    Index,
)
from crowd.model.definition import (
    CONSUMERS_MAX,
    FORMAT_1_LIMITS,
    ROUTE_IDS_MAX,
    ROUTES_MAX,
    definition_as_cbor_values,
)
from crowd.model.message import ConsumerId, Position, RouteId

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

    from crowd.ledger.position_index import PositionIndex
    from crowd.ledger.snapshot_header import MemberFile, SnapshotHeader
    from crowd.model.command import ApplyConfig, ProposeRevision
    from crowd.model.definition import ConsumerDefinition, RouteDefinition


type StartPositionResolver = Callable[[str], Position]
"""Function from a new consumer's ``from`` setting to the position after which it starts."""


def max_routes_and_consumers(log_format: int) -> tuple[int, int]:
    return FORMAT_1_LIMITS if log_format < 2 else (ROUTES_MAX, CONSUMERS_MAX)


class Route(msgspec.Struct, frozen=True, gc=False):
    id: RouteId
    definition: RouteDefinition


class RoutesAndConsumers:
    """The cluster's replicated routes and consumers, merged from all configuration files."""

    def __init__(self, position_index: PositionIndex) -> None:
        self._index = position_index
        self.routes: dict[str, Route] = {}
        """Routes by path, in id order."""
        self.paths: dict[RouteId, str] = {}
        self.accepted: dict[RouteId, int] = {}
        """Total messages accepted on each route."""
        self.consumers: dict[ConsumerId, Consumer] = {}
        self.consumer_ids: dict[str, ConsumerId] = {}
        self.last_consumer = 0
        """Highest consumer id assigned."""
        self.removed: dict[ConsumerId, RemovedConsumer] = {}
        """Tombstones of the last `REMOVED_CONSUMERS_MAX` removed consumers, oldest first."""
        self.file_hashes: dict[str, bytes] = {}
        self.revisions = RevisionTable(FilterRollouts(position_index))
        self.promises = PromiseTable()
        self.producer_names = ProducerNames()
        self.route_layouts = RouteLayouts()
        self.unstored_routes = UnstoredRoutes()
        self.withheld_files = WithheldFiles()
        self.end_markers = EndMarkers()
        self.access_history = AccessHistory()
        self.retired_files = RetiredFiles()
        self.chain_links = ChainLinks()
        self.conflicts = ConflictTable(self.revisions)
        self._served_routes: dict[str, frozenset[RouteId]] = {}  # cache, by member
        self.marks_by_member: dict[tuple[str, str], dict[bytes, bool]] = {}
        """The cache of `accepted_marks`."""
        self.subscriptions_token = object()
        self._last_route = 0  # highest route id assigned
        self._accepted_on_removed_routes = 0
        # The routes in each member's configuration file. Not recorded in log format 1.
        self._route_mask_by_node: dict[str, int] = {}

    def try_merge_config(
        self,
        config: ApplyConfig,
        log_format: int,
        compactable_position: Position,
        member_names: Collection[str],
        resolve_start: StartPositionResolver,
    ) -> bool:
        """Add or replace the routes and consumers that one node's configuration file defines.

        Returns False, and changes nothing, if that exceeds a limit. The file's hash is then not
        recorded, so its node reports it as not applied. Otherwise `update_subscriptions` must follow.

        An operator's request records no hash either; see ``crowd.ledger.request_dedup``.
        """
        routes, consumers = self.route_and_consumer_counts_with(
            config, compactable_position, member_names
        )
        routes_max, consumers_max = max_routes_and_consumers(log_format)
        if routes > routes_max or consumers > consumers_max:
            return False
        if routes < len(self._route_paths_including(config)):
            for path in self._unused_route_paths(config, compactable_position, member_names):
                del self.paths[self.routes[path].id]
                self._accepted_on_removed_routes += self.accepted.pop(self.routes.pop(path).id)
            self.chain_links.keep_routes(self.paths)
        for route in config.routes:
            known = self.routes.get(route.path)
            if known is None:
                self._last_route += 1
            route_id = RouteId(self._last_route) if known is None else known.id
            self.routes[route.path] = Route(route_id, route)
            self.paths[route_id] = route.path
            self.accepted.setdefault(route_id, 0)
        if config.file_hash != NO_FILE_HASH:
            self.file_hashes[config.node] = config.file_hash
            if log_format > 1:
                route_ids = {self.routes[route.path].id for route in config.routes}
                self._route_mask_by_node[config.node] = sum(1 << each for each in route_ids)
        for definition in config.consumers:
            consumer_id = self.consumer_ids.get(definition.name)
            old = None if consumer_id is None else self.consumers[consumer_id].definition
            is_command = config.file_hash == NO_FILE_HASH
            self.revisions.record_source(definition, log_format, is_command=is_command)
            self.conflicts.on_decided(definition.name)
            if is_command:
                self.conflicts.on_command(definition.name)
                self.revisions.record_command(old, definition)
            elif old is None or changes_filter(old, definition):
                self.conflicts.on_filter_edited(definition.name)
            if consumer_id is None:
                self._add_consumer(definition, resolve_start)
            else:
                self._redefine(self.consumers[consumer_id], definition, config, log_format)
        return True

    def _redefine(
        self, consumer: Consumer, new: ConsumerDefinition, source: ApplyConfig, log_format: int
    ) -> None:
        old = consumer.definition
        if log_format >= FORMER_FILTERS_SINCE and (
            old.routes != new.routes or changes_filter(old, new)
        ):
            before, after = (self.route_bitmask_for_paths(each.routes) for each in (old, new))
            if not new.routes and source.file_hash != NO_FILE_HASH:
                # Its author saw only the routes of that file.
                after = sum({1 << self.routes[each.path].id for each in source.routes})
                before &= self.promises.promised(new.name) if may_exclude_more(new, old) else 0
            # A table without routes also subscribed to those with a former filter. Its narrower one
            # excluded their messages, and must still do so, unless a member promises more.
            kept = consumer.former_filters.routes & self.promises.promised(new.name)
            consumer.set_former_filter(after, NO_FILTER)
            consumer.add_former_filter(before & ~after & ~kept, FilterText.of(old))
        node = None if source.file_hash == NO_FILE_HASH else source.node
        if taken := routes_taken_by(self, consumer, new, log_format, node, source.routes):
            consumer.taken_routes |= taken
            consumer.diverted_routes |= taken if diverts(old, new, is_file=node is not None) else 0
        consumer.redefine(new, log_format)

    def narrowed_on_kept_routes(
        self, tables: Iterable[ConsumerDefinition]
    ) -> Iterator[ConsumerDefinition]:
        """Yield the definitions whose filter `tables` narrow, while a file promises a route that they lack.

        An earlier edit may have taken that route, so the two definitions alone do not show it.
        """
        for table in (each for each in tables if each.name in self.consumer_ids):
            consumer = self.consumers[self.consumer_ids[table.name]]
            promised = self.promises.promised(table.name) & consumer.route_mask
            kept = promised & ~self.route_bitmask_for_paths(table.routes)
            if kept and may_exclude_more(consumer.definition, table):
                yield consumer.definition

    def record_first_former_filters(self) -> None:
        """Protect the routes that are already kept when the log format is raised."""
        for each in self.consumers.values():
            kept = each.route_mask & ~self.route_bitmask_for_paths(each.definition.routes)
            each.set_former_filter(kept, FilterText.of(each.definition))

    def _routes_of_current_filter(self, table: ConsumerDefinition) -> int:
        """Return the routes that need no restriction, because `table` was written for them."""
        if table.routes:
            return self.route_bitmask_for_paths(table.routes)
        mask, promised = 0, self.promises.promised(table.name)
        for node, file in self.promises.files.items():
            if not self.revisions.differing_tables(node, [table]):
                mask |= file.by_consumer.get(table.name, file.stored & ~promised)
        return mask

    def record_agreed_filters(self, file: ProposeRevision) -> None:
        """Let a table widen the former filter of the routes that only members with that table store."""
        files = self.promises.files
        for table in (each for each in file.consumers if each.name in self.consumer_ids):
            consumer = self.consumers[self.consumer_ids[table.name]]
            routes = files[file.node].by_consumer[table.name]
            routes &= consumer.former_filters.routes_within(FilterText.of(table))
            for node, other in files.items() if routes else ():
                is_absent = table.name not in other.by_consumer
                if is_absent or self.revisions.differing_tables(node, [table]):
                    routes &= ~other.stored
            consumer.set_former_filter(routes, FilterText.of(table))

    def record_removed_routes(self, file: ProposeRevision, log_format: int) -> None:
        """Take the routes that a file removes from tables without ``routes``. Precedes its promises."""
        previous = self.promises.files.get(file.node)
        stored = sum({1 << self.routes[each.path].id for each in file.routes})
        if previous is None or not previous.stored & ~stored:
            return
        for each in self.consumers.values():
            if each.replay_of is None and not each.definition.routes:
                each.taken_routes |= routes_taken_by(
                    self, each, each.definition, log_format, file.node, file.routes
                )

    def divert_returning_routes(self, file: ProposeRevision) -> None:
        """Divert the routes that a file brings back with a replaced destination. Precedes its promises."""
        files = self.promises.files
        if not self.file_hashes.keys() - {file.node} <= files.keys():
            return  # a member without a revision may store any route
        stored = self.promises.stored_routes()
        returning = [bit for x in file.routes if (bit := 1 << self.routes[x.path].id) & ~stored]
        for table in file.consumers if returning else ():
            if table.name not in self.consumer_ids or self.conflicts.is_overridden(table):
                continue
            consumer = self.consumers[self.consumer_ids[table.name]]
            current = consumer.definition
            if self.revisions.files_with(current) and adds_destination(table, current):
                # A route with a backlog was renamed, and an outdated file must not affect that.
                drained = sum(each for each in returning if not consumer.end_of_backlog_on(each))
                consumer.diverted_routes |= drained & self.route_bitmask_for_paths(table.routes)

    def record_promises(
        self,
        file: ProposeRevision,
        applied: Iterable[ConsumerDefinition],
        previous: MemberFile | None,
        *,
        had_file: bool,
    ) -> None:
        """Record what a member's merged file promises. `applied` are the tables that it put in force.

        `had_file` means that the member had logged a file before, in any format.
        """
        stored = sum({1 << self.routes[each.path].id for each in file.routes})
        masks = {x.name: self.route_bitmask_for_paths(x.routes) & stored for x in file.consumers}
        self.promises.files[file.node] = FilePromises(stored, masks)
        for each in applied:
            self.promises.on_defined_by_file(each.name, self.route_bitmask_for_paths(each.routes))
        for name in masks if previous is None else ():
            if consumer_label(name) not in file.overridden:
                continue
            self.conflicts.on_command(name, [file.node])
            if name in self.consumer_ids:
                consumer = self.consumers[self.consumer_ids[name]]
                defined = self.route_bitmask_for_paths(consumer.definition.routes)
                self.promises.end(name, masks[name] & ~consumer.route_mask & ~defined)
        in_force = {each.definition.name: each.definition for each in self.consumers.values()}
        served = file.overridden if had_file and previous is None else None
        self.conflicts.on_file_loaded(file.node, file.consumers, previous, in_force, served)

    def override_promises(
        self,
        defined: Iterable[ConsumerDefinition],
        before: Mapping[ConsumerId, tuple[ConsumerDefinition, int]],
    ) -> None:
        """Let an operator's merged definitions override the files. `before` has what they replaced."""
        for each in defined:
            consumer_id = self.consumer_ids.get(each.name)
            if consumer_id is None or self.consumers[consumer_id].replay_of is not None:
                continue
            old, current = ALL_ROUTES, ALL_ROUTES
            if consumer_id in before:
                replaced, current = before[consumer_id]
                old = self.route_bitmask_for_paths(replaced.routes)
            new = self.route_bitmask_for_paths(each.routes)
            self.promises.on_defined_by_operator(each.name, old, current, new)

    def tables_served_by_all(self, nodes: Iterable[str]) -> set[bytes]:
        return self.conflicts.tables_served_by_all(nodes) - self.revisions.commands.replaced

    def served_routes(self, node: str) -> frozenset[RouteId] | None:
        """Return the routes on which a member may accept messages; None if it has no revision."""
        if node not in self._served_routes and node in self.promises.files:
            mask = self.promises.files[node].stored & ~self._broken_promises(node)
            ids = (route.id for route in self.routes.values())
            self._served_routes[node] = frozenset(each for each in ids if mask >> each & 1)
        return self._served_routes.get(node)

    def _invalidate_caches(self) -> None:
        self._served_routes.clear()
        self.marks_by_member.clear()
        self.subscriptions_token = object()

    def received_routes(self) -> int:
        """Return the mask of the routes whose new messages a consumer gets."""
        return reduce(or_, (x.route_mask for x in self.consumers.values() if not x.replay_of), 0)

    def unreceived_promises(self, node: str) -> int:
        """Return the mask of the routes that a member's file gives a consumer, and that none receives."""
        file = self.promises.files.get(node)
        if file is None or not (unreceived := file.stored & ~self.received_routes()):
            return 0
        return unreceived & reduce(or_, file.by_consumer.values(), 0)

    def _broken_promises(self, node: str) -> int:
        broken = self.unreceived_promises(node)
        for name in self.promises.files[node].by_consumer:
            if self.conflicts.has(node, name):
                kept = 0
            elif name in self.consumer_ids:
                kept = self.consumers[self.consumer_ids[name]].route_mask
            else:
                kept = self.routes_in_use() & ~self._missed_by_successors(node, name)
            broken |= self.promises.broken(node, name, kept)
        return broken

    def _missed_by_successors(self, node: str, removed: str) -> int:
        """Return the routes of `node` whose messages may not reach a removed consumer's new name.

        Any consumer that the node's file lacks may be that successor. It misses messages if it is
        written for the routes of another file.
        """
        own, missed = self.promises.files[node], 0
        for other, names in self.promises.names_in_place_of(removed, node):
            if self._covers(other, node):
                continue
            file = self.promises.files[other]
            for name in self.consumer_ids.keys() & names:
                successor = self.consumers[self.consumer_ids[name]]
                missed |= ~successor.route_mask if file.by_consumer[name] & ~own.stored else 0
                missed |= successor.route_mask if successor.settings.message_filter else 0
        return missed

    def _covers(self, node: str, other: str) -> bool:
        layouts = self.route_layouts
        differing = layouts.routes_with_other_requirements(layouts.of_member(node), [other])
        return not differing and self.revisions.covers(node, other)

    def routes_in_use(self) -> int:
        """Return the mask of the routes that a consumer receives, or that every member stores.

        A consumer's removal does not stop those. A route that was retired with its consumer is left
        only in outdated files, and nothing would get its messages.
        """
        stored_by_all = reduce(and_, self._route_mask_by_node.values(), ALL_ROUTES)
        return reduce(or_, (each.route_mask for each in self.consumers.values()), stored_by_all)

    def update_subscriptions(self, log_format: int) -> None:
        """Resolve each consumer's route paths to ids, and pass its settings on to its replays.

        Covers all consumers, because one node may define a route that another's consumer uses.
        """
        self._invalidate_caches()
        existing = (1 << self._last_route + 1) - 2
        are_all_known = self.file_hashes.keys() <= self.promises.files.keys()
        for consumer in self.consumers.values():
            if consumer.replay_of is None:
                defined = self.route_bitmask_for_paths(consumer.definition.routes)
                if consumer.has_restricted_routes or consumer.taken_routes:
                    current = self._routes_of_current_filter(consumer.definition)
                    consumer.set_former_filter(current, NO_FILTER)
                    consumer.diverted_routes &= ~current
                    consumer.taken_routes &= ~current
                route_mask = self.promises.route_mask(
                    consumer.definition.name, defined, consumer.route_mask & existing,
                    are_all_known=are_all_known,
                )  # fmt: skip
                consumer.subscribe(route_mask, self._index.last)
            elif consumer.replay_of in self.consumer_ids:
                target = self.consumers[self.consumer_ids[consumer.replay_of]]
                follow_consumer(consumer, target, log_format)
        self.conflicts.forget_uncontradicted_commands()
        self.revisions.forget_obsolete_commands(self.consumer_ids)
        if are_all_known:
            self.promises.forget_uncontradicted_commands()

    def route_and_consumer_counts_with(
        self,
        config: ApplyConfig,
        compactable_position: Position,
        member_names: Collection[str],
    ) -> tuple[int, int]:
        """Return the numbers of routes and consumers that the cluster would have with `config`.

        Above the route limit, routes that are in no member's file and have no message after
        `compactable_position` are not counted, because merging would remove them.
        """
        paths = self._route_paths_including(config)
        names = {consumer.name for consumer in config.consumers} | self.consumer_ids.keys()
        ids_needed = self._last_route + len(paths) - len(self.routes)
        if ids_needed > ROUTE_IDS_MAX:
            return ids_needed, len(names)
        if len(paths) > ROUTES_MAX:
            paths -= self._unused_route_paths(config, compactable_position, member_names)
        return len(paths), len(names)

    def _route_paths_including(self, config: ApplyConfig) -> set[str]:
        return {route.path for route in config.routes} | self.routes.keys()

    def _unused_route_paths(
        self,
        config: ApplyConfig,
        compactable_position: Position,
        member_names: Collection[str],
    ) -> set[str]:
        """Return the routes that neither `config`, a member's file nor a stored message uses."""
        if not set(member_names) <= self._route_mask_by_node.keys():
            return set()  # a member's file is not yet known
        needed = self._index.route_mask_of_messages_after(compactable_position)
        for member in member_names:
            needed |= self._route_mask_by_node[member]
        unused = {path for path, route in self.routes.items() if not needed >> route.id & 1}
        return unused - {route.path for route in config.routes}

    def forget_config_file_of_node(self, node: str) -> None:
        self.file_hashes.pop(node, None)
        self._route_mask_by_node.pop(node, None)
        self.revisions.forget_member(node)
        self.conflicts.forget_member(node)
        self.promises.files.pop(node, None)
        self._invalidate_caches()

    def _add_consumer(
        self, definition: ConsumerDefinition, resolve_start: StartPositionResolver
    ) -> None:
        target = decode_consumer(definition).replay.of
        if target is not None and target not in self.consumer_ids:
            return  # the replay's consumer was removed before this entry
        self.last_consumer += 1
        consumer = self.build_consumer(ConsumerId(self.last_consumer), definition, resolve_start)
        consumer.paused = target is not None and self.consumers[self.consumer_ids[target]].paused
        self.consumers[consumer.id] = consumer
        self.consumer_ids[definition.name] = consumer.id

    def build_consumer(
        self,
        consumer_id: ConsumerId,
        definition: ConsumerDefinition,
        resolve_start: StartPositionResolver,
    ) -> Consumer:
        """Build a consumer with its backlog, from where `resolve_start` puts its ``from`` setting.

        A replay also gets a fixed end. A replay of filtered messages skips all others, and those
        that an earlier replay delivered.
        """
        from_position = resolve_start(definition.from_)
        consumer = Consumer(
            consumer_id,
            definition,
            from_position,
            self.route_bitmask_for_paths(definition.routes),
            self._index,
        )
        if consumer.replay_of is not None:
            through = consumer.settings.replay.through or self._index.last
            consumer.subscribe(0, Position(min(max(from_position, through), self._index.last)))
        consumer.initialize_backlog_counts()
        if consumer.replay_of is not None and consumer.settings.replay.filtered:
            filtered = self.consumers[self.consumer_ids[consumer.replay_of]].filtered
            consumer.skip_ranges(filtered.gaps(from_position + 1, self._index.last))
            consumer.skip_ranges(filtered.replayed)
        return consumer

    def remove_consumer(
        self, consumer: Consumer, index: Index, log_time_us: int, log_format: int
    ) -> None:
        """Remove a consumer and record its removal. Its name can be reused, but its id cannot."""
        definition = consumer.definition
        del self.consumers[consumer.id], self.consumer_ids[definition.name]
        self.promises.forget_consumer(definition.name)
        self.revisions.rollouts.forget_consumer(definition.name)
        self.conflicts.on_command(definition.name)
        self.conflicts.on_decided(definition.name)
        self._invalidate_caches()
        keeps_count = consumer.replay_of is not None and log_format >= REPLAYED_FILTERED_SINCE
        self.removed[consumer.id] = RemovedConsumer(
            consumer.id, definition.name, index, log_time_us, consumer.backlog,
            consumer.settings.dead_letter.max_age_us, consumer.filtered.count if keeps_count else 0,
        )  # fmt: skip

    def route_bitmask_for_paths(self, paths: Sequence[str]) -> int:
        """Return a mask with one bit per id of the routes at `paths`; no paths means all routes."""
        if not paths:
            return ALL_ROUTES
        known = {self.routes[path].id for path in paths if path in self.routes}
        return sum(1 << route for route in known)

    def snapshot_state(self) -> SnapshotFields:
        tombstones = [
            msgspec.structs.astuple(each)[: None if each.filtered else -1]
            for each in self.removed.values()
        ]
        removed = [self.last_consumer, tombstones]
        revisions = [*self.revisions.snapshot_state(), *self.promises.snapshot_state()]
        revisions += self.conflicts.snapshot_state()
        rollouts = self.revisions.rollouts.snapshot_state()
        details = [*self.producer_names.snapshot_state(), self.unstored_routes.snapshot_state()]
        details += [*self.route_layouts.snapshot_state(), self.withheld_files.snapshot_state()]
        details += [self.retired_files.snapshot_state(), *self.end_markers.snapshot_state()]
        details += self.access_history.snapshot_state()
        details += [self.producer_names.abandoned.snapshot_state()]
        details += self.revisions.commands.snapshot_state()
        revisions += [*(rollouts or [[]]), *details] if any(details) else rollouts
        if self._route_mask_by_node or self._last_route != len(self.routes) or any(revisions):
            masks = [[node, f"{mask:x}"] for node, mask in sorted(self._route_mask_by_node.items())]
            removed.append([self._last_route, self._accepted_on_removed_routes, masks])
        if any(revisions):
            removed.append(revisions)
        return [
            [
                [route.id, definition_as_cbor_values(route.definition), self.accepted[route.id]]
                for route in self.routes.values()
            ],
            [consumer.snapshot_state() for consumer in self.consumers.values()],
            sorted(self.file_hashes.items()),
            removed,
        ]

    def restore(self, header: SnapshotHeader) -> None:
        self._last_route = header.last_route_id
        if (removed := header.removed.routes) is not None:
            self._accepted_on_removed_routes = removed.accepted
            masks = {node: int(mask, 16) for node, mask in removed.references}
            self._route_mask_by_node = masks
            require_consistent_snapshot(
                header.format > 1,
                all(mask >> (self._last_route + 1) == 0 for mask in masks.values()),
                part="route references",
            )
        last = 0
        for route in header.routes:
            require_consistent_snapshot(last < route.id <= self._last_route, part="routes")
            self.routes[route.definition.path] = Route(route.id, route.definition)
            self.paths[route.id] = route.definition.path
            self.accepted[route.id] = route.accepted
            last = route.id
        accepted = sum(self.accepted.values()) + self._accepted_on_removed_routes
        require_consistent_snapshot(accepted == header.accepted.last_position, part="routes")
        self.last_consumer = header.removed.last_consumer
        before = 0
        for snapshot in header.consumers:
            require_consistent_snapshot(
                before < snapshot.id <= self.last_consumer, part="consumers"
            )
            consumer = Consumer(
                snapshot.id, snapshot.definition, snapshot.from_position, 0, self._index
            )
            consumer.restore(snapshot, header)
            self.consumers[snapshot.id] = consumer
            self.consumer_ids[snapshot.definition.name] = snapshot.id
            before = snapshot.id
        require_consistent_snapshot(len(self.consumer_ids) == len(self.consumers), part="consumers")
        self._restore_removed_consumers(header)
        self.chain_links.restore(header, self.paths, self.consumers)
        self.file_hashes.update(header.file_hashes)
        require_consistent_snapshot(
            self.file_hashes.keys() <= {member.name for member in header.members.members},
            part="configuration file hashes",
        )
        if (revisions := header.removed.revisions) is not None:
            require_consistent_snapshot(header.format >= REVISIONS_SINCE, part="log format")
            self.revisions.restore(revisions, set(self.file_hashes))
            self.promises.restore(revisions)
            self.conflicts.restore(revisions)
            self.producer_names.restore(revisions, header.format)
            self.unstored_routes.restore(revisions)
            self.route_layouts.restore(revisions)
            self.withheld_files.restore(revisions)
            self.retired_files.restore(revisions)
            self.end_markers.restore(revisions)
            self.access_history.restore(revisions.access_changes, revisions.access_rules)

    def _restore_removed_consumers(self, header: SnapshotHeader) -> None:
        before = Index(0)
        for snapshot in header.removed.consumers:
            require_consistent_snapshot(
                snapshot.id <= self.last_consumer,
                snapshot.id not in self.consumers,
                snapshot.id not in self.removed,
                not snapshot.filtered or header.format >= REPLAYED_FILTERED_SINCE,
                # replays are removed with their consumer
                before <= snapshot.index <= header.applied.index,
                snapshot.log_time_us <= header.applied.log_time_us,
                snapshot.dropped <= header.accepted.last_position,
                part="removed consumers",
            )
            self.removed[snapshot.id] = snapshot
            before = snapshot.index
