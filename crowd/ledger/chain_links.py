"""Which consumer's deliveries have reached which of the cluster's own routes (log format 6).

A *link* is learned from the mark of a stored copy, so it also shows a chain that the tables do not, as through
a proxy that rewrites the path. An erased copy keeps its mark, but one that `crowd repair` replaced does not. So links
decide no state transition, and are in the snapshot but not in the state digest.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.codec import decode_consumer
from crowd.ledger.snapshot_header import require_consistent_snapshot
from crowd.ledger.table_changes import changed_delivery_options
from crowd.model.message import SELECTION_MARKS_SINCE

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Iterator, Mapping

    from crowd.config.settings import ConsumerSettings
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.snapshot_header import SnapshotFields, SnapshotHeader
    from crowd.model.definition import ConsumerDefinition
    from crowd.model.message import ConsumerId, Position, RouteId

_FORM_OPTIONS: Final = frozenset(
    {"batch", "batch.format", "format", "forward_headers", "headers", "keep_host", "transform"}
)


def changed_form_options(old: ConsumerDefinition, new: ConsumerDefinition) -> set[str]:
    """Return the changed options that decide which values a copy has. ``path`` does so by its query."""
    keys = changed_delivery_options(old, new) & _FORM_OPTIONS
    before, after = (fixed_query(decode_consumer(each)) for each in (old, new))
    return keys if before == after else {*keys, "path"}


def fixed_query(sender: ConsumerSettings) -> str:
    """Return the query that replaces each message's own; empty if there is none."""
    return (sender.path or "").partition("?")[2]


class RouteCopies(NamedTuple):
    """Marked copies start after `first_after`. Messages through `old_through` may have an earlier form."""

    first_after: int
    old_through: int = 0


class ChainLinks:
    def __init__(self) -> None:
        self.by_route: dict[RouteId, RouteCopies] = {}
        self._by_sender: dict[ConsumerId, set[RouteId]] = {}
        self.moved: dict[ConsumerId, dict[RouteId, Position]] = {}
        """The links without a copy since their sender got another address, and the last position before that."""

    def record(
        self, sender: ConsumerId, route: RouteId, before: Position, old_through: int
    ) -> None:
        """Record copies that follow the position `before`."""
        self._by_sender.setdefault(sender, set()).add(route)
        self._keep_moved(sender, self.moved.get(sender, {}).keys() - {route})
        known = self.by_route.get(route, RouteCopies(before))
        self.by_route[route] = known._replace(old_through=max(known.old_through, old_through))

    def on_edit(
        self,
        sender: Consumer,
        old: ConsumerDefinition,
        position: Position,
        consumers: Mapping[ConsumerId, Consumer],
    ) -> None:
        if old == sender.definition or not (routes := self.routes_of(sender.id)):
            return
        before, after = decode_consumer(old), sender.settings
        if (before.urls, before.path) != (after.urls, after.path):
            self.moved[sender.id] = dict.fromkeys(routes, position)
        if changed_form_options(old, sender.definition):
            self._outdate_after(sender, position, consumers)

    def on_routes_edited(
        self,
        routes: Collection[RouteId],
        position: Position,
        consumers: Mapping[ConsumerId, Consumer],
    ) -> None:
        """Outdate the messages and copies of routes that now store other values, even before a first link."""
        for route in routes:
            known = self.by_route.get(route, RouteCopies(position))
            self.by_route[route] = known._replace(old_through=position)
        mask = sum(1 << route for route in routes)
        for each in consumers.values():
            if each.route_mask & mask:
                self._outdate_after(each, position, consumers)

    def on_delivered(self, sender: ConsumerId, position: int) -> None:
        """End the links that a delivery to the new address has not confirmed. Its copy would precede this."""
        moved = self.moved.get(sender, {})
        if ended := {route for route, after in moved.items() if position > after}:
            self._by_sender[sender] -= ended
            self._keep_moved(sender, moved.keys() - ended)

    def _keep_moved(self, sender: ConsumerId, routes: Container[RouteId]) -> None:
        if kept := {x: after for x, after in self.moved.pop(sender, {}).items() if x in routes}:
            self.moved[sender] = kept

    def on_consumer_removed(
        self, sender: Consumer, position: Position, consumers: Mapping[ConsumerId, Consumer]
    ) -> None:
        """Outdate its copies, because a successor may send another form."""
        self._outdate_after(sender, position, consumers)
        self._by_sender.pop(sender.id, None)
        self.moved.pop(sender.id, None)

    def _outdate_after(
        self, sender: Consumer, position: Position, consumers: Mapping[ConsumerId, Consumer]
    ) -> None:
        for each in (sender, *self.consumers_after(sender, consumers)):
            for route in self.routes_of(each.id):
                self.by_route[route] = self.by_route[route]._replace(old_through=position)

    def keep_routes(self, known: Container[RouteId]) -> None:
        self.by_route = {x: each for x, each in self.by_route.items() if x in known}
        for sender, routes in self._by_sender.items():
            routes.intersection_update(self.by_route)
            self._keep_moved(sender, routes)

    def routes_of(self, sender: ConsumerId) -> Collection[RouteId]:
        return self._by_sender.get(sender, ())

    def may_relay_old_form(self, sender: Consumer, *, has_letters: bool) -> bool:
        """Return whether a consumer or replay may still send old copies from its backlog, or from dead letters."""
        return self.may_get_old_form(sender, 1 if has_letters else sender.watermark + 1)

    def may_get_old_form(self, consumer: Consumer, position: int) -> bool:
        """Return whether a consumer's message at this position may have an earlier form."""
        return any(
            each.old_through >= position and consumer.route_mask >> route & 1
            for route, each in self.by_route.items()
        )

    def is_old(self, sender: ConsumerId, position: Position) -> bool:
        """Return whether a copy that this consumer sent may have an earlier form."""
        return any(position <= self.by_route[x].old_through for x in self.routes_of(sender))

    def consumers_after(
        self, sender: Consumer, consumers: Mapping[ConsumerId, Consumer]
    ) -> Iterator[Consumer]:
        """Yield those that get its deliveries, at any distance."""
        found, waiting = {sender.id}, [sender]
        while waiting:
            mask = sum(1 << route for route in self.routes_of(waiting.pop().id))
            for each in consumers.values() if mask else ():
                if each.route_mask & mask and not each.replay_of and each.id not in found:
                    found.add(each.id)
                    waiting.append(each)
                    yield each

    def snapshot_state(self) -> SnapshotFields:
        senders: dict[RouteId, SnapshotFields] = {route: [] for route in self.by_route}
        for number, routes in sorted(self._by_sender.items()):
            for route in routes:
                senders[route].append([number, self.moved.get(number, {}).get(route)])
        return [[route, *each, senders[route]] for route, each in sorted(self.by_route.items())]

    def restore(
        self, header: SnapshotHeader, routes: Container[RouteId], consumers: Container[ConsumerId]
    ) -> None:
        for route, first_after, old_through, senders in header.chain_links:
            require_consistent_snapshot(
                header.format >= SELECTION_MARKS_SINCE,
                route in routes,
                all(number in consumers for number, _ in senders),
                part="chain links",
            )
            self.by_route[route] = RouteCopies(first_after, old_through)
            for number, moved in senders:
                self._by_sender.setdefault(number, set()).add(route)
                if moved is not None:
                    self.moved.setdefault(number, {})[route] = moved
