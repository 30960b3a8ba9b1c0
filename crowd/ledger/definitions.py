"""Replicated route and consumer definitions, merged from all nodes' configuration files.

Invariant: ids are assigned from 1 in order of definition and are never reused. Omitting a consumer
from a file never removes it. A route is removed only at the route limit, and only if no member's
file references it and it has no retained messages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from crowd.config import options
from crowd.config.replays import inherit_consumer_settings
from crowd.ledger.consumers import ALL_ROUTES, Consumer
from crowd.ledger.snapshot_header import RemovedConsumer, require_consistent_snapshot
from crowd.model.command import NO_FILE_HASH, Index
from crowd.model.definition import (
    CONSUMERS_MAX,
    FORMAT_1_LIMITS,
    ROUTE_IDS_MAX,
    ROUTES_MAX,
    definition_as_cbor_values,
    parse_consumer_start_point,
)
from crowd.model.message import ConsumerId, Position, RouteId

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from crowd.ledger.position_index import PositionIndex
    from crowd.ledger.snapshot_header import SnapshotHeader
    from crowd.ledger.time_index import TimeIndex
    from crowd.model.command import ApplyConfig
    from crowd.model.definition import ConsumerDefinition, RouteDefinition


def route_and_consumer_limits(version: int) -> tuple[int, int]:
    return FORMAT_1_LIMITS if version < 2 else (ROUTES_MAX, CONSUMERS_MAX)


class Route(msgspec.Struct, frozen=True, gc=False):
    id: RouteId
    definition: RouteDefinition


class StartPositionResolver(msgspec.Struct, frozen=True, gc=False):
    """Resolver of a new consumer's ``from`` setting to a position in the log.

    The result is never below ``released_position`` (compacted) or ``horizon`` (too old to replay).
    """

    released_position: Position
    log_time_us: int
    time_index: TimeIndex
    horizon: Position = Position(0)

    def resolve(self, text: str, last_position: Position) -> Position:
        """Return the position just before the start of a consumer whose ``from`` is `text`.

        A future time means now. A past time resolves to the last time index sample before it, so no
        later message is missed, but some earlier ones may be included.
        """
        start = parse_consumer_start_point(text)
        if start.at == "now" or (start.at == "time" and start.value > self.log_time_us):
            return last_position
        if start.at == "position":
            position = start.value - 1
        else:
            position = self.time_index.position_before(start.value)
        return Position(min(max(position, self.released_position, self.horizon), last_position))


class ConfiguredRoutesByNode:
    """The routes in each member's configuration file, as a bit mask. Not recorded in format 1."""

    def __init__(self) -> None:
        self.last = 0
        """Highest route id assigned."""
        self.accepted = 0
        """Total messages accepted on routes that have been removed."""
        self._by_node: dict[str, int] = {}

    def set_node_routes(self, node: str, routes: Iterable[RouteId]) -> None:
        self._by_node[node] = sum(1 << route for route in set(routes))

    def remove_node(self, node: str) -> None:
        self._by_node.pop(node, None)

    def referenced_route_mask(self, members: Collection[str]) -> int | None:
        """Return the bit mask of routes in any member's file; None if a file is not yet known."""
        if not set(members) <= self._by_node.keys():
            return None
        routes = 0
        for member in members:
            routes |= self._by_node[member]
        return routes

    def snapshot_state(self, routes: int) -> list[Any]:
        """Return the last route id and each node's routes for a snapshot; empty if redundant."""
        if not self._by_node and self.last == routes:
            return []
        references = [[node, f"{mask:x}"] for node, mask in sorted(self._by_node.items())]
        return [[self.last, self.accepted, references]]

    def restore(self, header: SnapshotHeader) -> None:
        self.last = header.last_route_id
        part = header.removed.routes
        if part is not None:
            self.accepted = part.accepted
            self._by_node = {node: int(mask, 16) for node, mask in part.references}
            require_consistent_snapshot(
                header.format > 1,
                all(0 <= mask >> (self.last + 1) == 0 for mask in self._by_node.values()),
                what="route references",
            )


class Definitions:
    """The cluster's replicated routes and consumers, merged from all configuration files."""

    def __init__(self, position_index: PositionIndex) -> None:
        self._index = position_index
        self.routes: dict[str, Route] = {}
        """Routes by path, in id order."""
        self.accepted: dict[RouteId, int] = {}
        """Total messages accepted on each route."""
        self.consumers: dict[ConsumerId, Consumer] = {}
        self.consumer_ids: dict[str, ConsumerId] = {}
        self.last_consumer = 0
        """Highest consumer id assigned."""
        self.removed: dict[ConsumerId, RemovedConsumer] = {}
        """Tombstones of the last `REMOVED_CONSUMERS_MAX` removed consumers, oldest first."""
        self.file_hashes: dict[str, bytes] = {}
        self._references = ConfiguredRoutesByNode()

    def merge_config(
        self,
        file: ApplyConfig,
        resolver: StartPositionResolver,
        version: int,
        members: Collection[str],
    ) -> bool:
        """Add or replace the definitions in one node's file; return whether it was applied.

        `version` is the log format, which determines the limits. Applying a node's previous file
        again has no effect, so a node that restarts with an old file does not undo another node's
        changes. A file that exceeds a limit changes nothing and its hash is not recorded, so its
        node reports it as not applied. An operator's request records no hash either;
        ``crowd.ledger.request_dedup`` deduplicates it.
        """
        if self.file_hashes.get(file.node) == file.file_hash:
            return False
        routes, consumers = self.count_routes_and_consumers_after_merge(
            file, resolver.released_position, members
        )
        routes_max, consumers_max = route_and_consumer_limits(version)
        if routes > routes_max or consumers > consumers_max:
            return False
        if routes < len(self._route_paths_after_merge(file)):
            for path in self._unused_routes(file, resolver.released_position, members):
                self._references.accepted += self.accepted.pop(self.routes.pop(path).id)
        for route in file.routes:
            known = self.routes.get(route.path)
            if known is None:
                self._references.last += 1
            route_id = RouteId(self._references.last) if known is None else known.id
            self.routes[route.path] = Route(route_id, route)
            self.accepted.setdefault(route_id, 0)
        if file.file_hash != NO_FILE_HASH:
            self.file_hashes[file.node] = file.file_hash
            if version > 1:
                self._references.set_node_routes(
                    file.node, (self.routes[route.path].id for route in file.routes)
                )
        for definition in file.consumers:
            consumer_id = self.consumer_ids.get(definition.name)
            if consumer_id is None:
                self._add_consumer(definition, resolver)
            else:
                self.consumers[consumer_id].set_definition(definition)
        self._recompute_route_subscriptions()
        return True

    def _recompute_route_subscriptions(self) -> None:
        """Recompute subscriptions, and copy each consumer's settings to its replays.

        Covers all consumers, because one file may define a route that another file's consumer uses.
        """
        for consumer in self.consumers.values():
            if consumer.replay_of is None:
                consumer.subscribe(
                    self.route_bitmask_for_paths(consumer.definition.routes), self._index.last
                )
            elif consumer.replay_of in self.consumer_ids:
                target = self.consumers[self.consumer_ids[consumer.replay_of]]
                updated = inherit_consumer_settings(consumer.definition, target.definition)
                if updated != consumer.definition:
                    consumer.set_definition(updated)

    def count_routes_and_consumers_after_merge(
        self, file: ApplyConfig, released_position: Position, members: Collection[str]
    ) -> tuple[int, int]:
        """Return the numbers of routes and consumers that merging `file` would result in.

        Above the route limit, unused routes are not counted, because merging would remove them.
        """
        paths = self._route_paths_after_merge(file)
        names = {consumer.name for consumer in file.consumers} | self.consumer_ids.keys()
        ids_needed = self._references.last + len(paths) - len(self.routes)
        if ids_needed > ROUTE_IDS_MAX:
            return ids_needed, len(names)
        if len(paths) > ROUTES_MAX:
            paths -= self._unused_routes(file, released_position, members)
        return len(paths), len(names)

    def _route_paths_after_merge(self, file: ApplyConfig) -> set[str]:
        return {route.path for route in file.routes} | self.routes.keys()

    def _unused_routes(
        self, file: ApplyConfig, released_position: Position, members: Collection[str]
    ) -> set[str]:
        """Return the paths without retained messages that neither `file` nor a member defines."""
        referenced = self._references.referenced_route_mask(members)
        if referenced is None:
            return set()
        needed = referenced | self._index.route_mask_after_position(released_position)
        unused = {path for path, route in self.routes.items() if not needed >> route.id & 1}
        return unused - {route.path for route in file.routes}

    def remove_node_config(self, node: str) -> None:
        self.file_hashes.pop(node, None)
        self._references.remove_node(node)

    def _add_consumer(
        self, definition: ConsumerDefinition, resolver: StartPositionResolver
    ) -> None:
        target = options.REPLAY_OF.value_in(definition)
        if target is not None and target not in self.consumer_ids:
            return  # the replay's consumer was removed before this entry
        self.last_consumer += 1
        consumer = self.build_consumer(ConsumerId(self.last_consumer), definition, resolver)
        consumer.paused = target is not None and self.consumers[self.consumer_ids[target]].paused
        self.consumers[consumer.id] = consumer
        self.consumer_ids[definition.name] = consumer.id

    def build_consumer(
        self,
        consumer_id: ConsumerId,
        definition: ConsumerDefinition,
        resolver: StartPositionResolver,
    ) -> Consumer:
        """Build a consumer with its start position and backlog. A replay also gets a fixed end."""
        from_position = resolver.resolve(definition.from_, self._index.last)
        consumer = Consumer(
            consumer_id,
            definition,
            from_position,
            self.route_bitmask_for_paths(definition.routes),
            self._index,
        )
        if consumer.replay_of is not None:
            through = options.REPLAY_THROUGH.value_in(definition) or self._index.last
            consumer.subscribe(0, Position(min(max(from_position, through), self._index.last)))
        consumer.initialize_backlog_counts()
        return consumer

    def remove_consumer(self, consumer: Consumer, index: Index, log_time_us: int) -> None:
        """Remove a consumer and record its removal. Its name can be reused, but its id cannot."""
        definition = consumer.definition
        del self.consumers[consumer.id], self.consumer_ids[definition.name]
        self.removed[consumer.id] = RemovedConsumer(
            consumer.id, definition.name, index, log_time_us, consumer.backlog,
            definition.dead.for_us,
        )  # fmt: skip

    def route_bitmask_for_paths(self, paths: Sequence[str]) -> int:
        """Return a mask with one bit per id of the routes at `paths`; no paths means all routes."""
        if not paths:
            return ALL_ROUTES
        known = {self.routes[path].id for path in paths if path in self.routes}
        return sum(1 << route for route in known)

    def snapshot_state(self) -> list[Any]:
        return [
            [
                [route.id, definition_as_cbor_values(route.definition), self.accepted[route.id]]
                for route in self.routes.values()
            ],
            [consumer.snapshot_state() for consumer in self.consumers.values()],
            sorted(self.file_hashes.items()),
            [
                self.last_consumer,
                list(map(msgspec.structs.astuple, self.removed.values())),
                *self._references.snapshot_state(len(self.routes)),
            ],
        ]

    def restore(self, header: SnapshotHeader) -> None:
        self._references.restore(header)
        last = 0
        for route in header.routes:
            require_consistent_snapshot(last < route.id <= self._references.last, what="routes")
            self.routes[route.definition.path] = Route(route.id, route.definition)
            self.accepted[route.id] = route.accepted
            last = route.id
        accepted = sum(self.accepted.values()) + self._references.accepted
        require_consistent_snapshot(accepted == header.accepted.last_position, what="routes")
        self.last_consumer = header.removed.last_consumer
        before = 0
        for part in header.consumers:
            require_consistent_snapshot(before < part.id <= self.last_consumer, what="consumers")
            consumer = Consumer(part.id, part.definition, part.from_position, 0, self._index)
            consumer.restore(part, header)
            self.consumers[part.id] = consumer
            self.consumer_ids[part.definition.name] = part.id
            before = part.id
        require_consistent_snapshot(len(self.consumer_ids) == len(self.consumers), what="consumers")
        self._restore_removed_consumers(header)
        self.file_hashes = dict(header.file_hashes)
        require_consistent_snapshot(
            self.file_hashes.keys() <= {member.name for member in header.members.members},
            what="configuration file hashes",
        )

    def _restore_removed_consumers(self, header: SnapshotHeader) -> None:
        before = Index(0)
        for part in header.removed.consumers:
            require_consistent_snapshot(
                part.id <= self.last_consumer,
                part.id not in self.consumers,
                part.id not in self.removed,
                # replays are removed with their consumer
                before <= part.index <= header.applied.index,
                part.log_time_us <= header.applied.log_time_us,
                part.dropped <= header.accepted.last_position,
                what="removed consumers",
            )
            self.removed[part.id] = part
            before = part.index
