"""Which consumer's deliveries have reached which of the cluster's own routes (log format 6).

A *link* is learned from the mark of a stored copy, so it also shows a chain that the tables do not, as through
a proxy that rewrites the path. It decides no state transition: a node that reads an erased copy lacks its link.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.codec import decode_consumer
from crowd.ledger.snapshot_header import require_consistent_snapshot
from crowd.ledger.table_changes import changed_delivery_options

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Mapping

    from crowd.config.settings import ConsumerSettings
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.snapshot_header import RevisionsSnapshot, SnapshotFields
    from crowd.model.definition import ConsumerDefinition
    from crowd.model.message import ConsumerId, Position, RouteId

FORM_OPTIONS: Final = frozenset({"transform", "headers", "forward_headers"})
"""They decide which values a copy has."""


def has_same_address(one: ConsumerSettings, other: ConsumerSettings) -> bool:
    return (one.urls, one.path) == (other.urls, other.path)


class RouteCopies(NamedTuple):
    """Marked copies start after `first_after`. Those through `old_through` may have an earlier form."""

    first_after: int
    old_through: int = 0


class ChainLinks:
    def __init__(self) -> None:
        self.by_route: dict[RouteId, RouteCopies] = {}
        self._by_sender: dict[ConsumerId, dict[RouteId, Position | None]] = {}
        """With each route, the last position before the sender got another address, if it has."""

    def record(self, sender: ConsumerId, route: RouteId, before: Position) -> None:
        """Record a copy that follows the position `before`."""
        self._by_sender.setdefault(sender, {})[route] = None
        self.by_route.setdefault(route, RouteCopies(before))

    def on_edit(self, sender: Consumer, old: ConsumerDefinition, position: Position) -> None:
        if old == sender.definition or not (links := self._by_sender.get(sender.id)):
            return
        if not has_same_address(decode_consumer(old), sender.settings):
            self._by_sender[sender.id] = dict.fromkeys(self.routes_of(sender), position)
        if changed_delivery_options(old, sender.definition) & FORM_OPTIONS:
            self._outdate(links, position)

    def on_consumer_removed(self, sender: ConsumerId, position: Position) -> None:
        """Outdate its copies, because a successor may send another form."""
        self._outdate(self._by_sender.pop(sender, {}), position)

    def _outdate(self, routes: Iterable[RouteId], position: Position) -> None:
        for route in routes:
            self.by_route[route] = self.by_route[route]._replace(old_through=position)

    def keep_routes(self, known: Container[RouteId]) -> None:
        for route in [each for each in self.by_route if each not in known]:
            del self.by_route[route]
            for links in self._by_sender.values():
                links.pop(route, None)

    def routes_of(self, sender: Consumer) -> list[RouteId]:
        """Return its links. One outlasts a change of address until the sender has passed a newer message."""
        links = self._by_sender.get(sender.id, {})
        return [x for x, moved in links.items() if moved is None or sender.watermark <= moved]

    def relays_several_forms(
        self, relay: Consumer, consumers: Mapping[ConsumerId, Consumer]
    ) -> bool:
        """Return whether a route before this consumer, at any distance, has had copies in two forms."""
        mask, searched = relay.route_mask, 0
        while routes := {x for x in self.by_route if (mask & ~searched) >> x & 1}:
            if any(self.by_route[each].old_through for each in routes):
                return True
            searched = mask
            for sender, links in self._by_sender.items():
                mask |= consumers[sender].route_mask if routes & links.keys() else 0
        return False

    def consumers_after(
        self, sender: Consumer, consumers: Mapping[ConsumerId, Consumer]
    ) -> Iterator[Consumer]:
        """Yield those that get its deliveries, at any distance."""
        found, waiting = {sender.id}, [sender]
        while waiting:
            mask = sum(1 << route for route in self.routes_of(waiting.pop()))
            for each in consumers.values() if mask else ():
                if each.route_mask & mask and not each.replay_of and each.id not in found:
                    found.add(each.id)
                    waiting.append(each)
                    yield each

    def snapshot_state(self) -> SnapshotFields:
        senders = sorted(self._by_sender.items())
        return [
            [
                route,
                *copies,
                [[number, links[route]] for number, links in senders if route in links],
            ]
            for route, copies in sorted(self.by_route.items())
        ]

    def restore(
        self,
        snapshot: RevisionsSnapshot,
        routes: Container[RouteId],
        consumers: Container[ConsumerId],
    ) -> None:
        for route, first_after, old_through, senders in snapshot.chain_links:
            are_known = all(number in consumers for number, _ in senders)
            require_consistent_snapshot(route in routes, are_known, part="chain links")
            self.by_route[route] = RouteCopies(first_after, old_through)
            for number, moved in senders:
                self._by_sender.setdefault(number, {})[route] = moved
