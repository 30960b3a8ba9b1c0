"""Decides which consumer is a route's *API*: the one whose response goes to its waiting clients. No I/O.

That is the first subscriber in this node's file. If it does not receive the route, the next receiver
takes its place, unless another one may have replaced it:

    1. The files list `v1` and then `audit`. Nodes a and b load a file with `v2` and `audit`.
    2. An operator removes `v1`. Node c's next subscriber is `audit`, whose 422 would drop a write.

Invariant: a waiting client's message is proposed only while the consumer in its mark is the undisputed
API. The mark is set at admission, which may precede a reload or the logging of its file. A route with
``response_from = "upstream"`` accepts nothing without an API: its clients would take a 200 for the API's.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.ledger.revisions import consumer_label
from crowd.waiting.marks import awaited_consumer

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.model.message import ConsumerId, RouteId

_CHANGED: Final = "the route's first consumer has just changed; the message was not stored"
_DISPUTED: Final = (
    "the route's first consumer in this node's file does not receive it, and its successor is "
    "unknown; the message was not stored"
)
_MISSING: Final = "no consumer receives this route, so none can respond; the message was not stored"


class Api(NamedTuple):
    consumer: ConsumerId | None
    is_disputed: bool = False


class ApiChoice:
    """The APIs under one file, whose consumers are `tables`."""

    def __init__(
        self,
        ledger: Ledger,
        tables: Iterable[ConsumerSettings] = (),
        upstream_paths: Collection[str] = (),
    ) -> None:
        self._ledger, self._upstream_paths = ledger, upstream_paths
        self._tables = tuple(tables)
        self.subscriptions = [(each.name, frozenset(each.routes)) for each in self._tables]
        self._cache: dict[RouteId, Api] = {}
        self._cached_for: object = None

    def of_route(self, route: RouteId) -> Api:
        if (token := self._ledger.subscriptions_token) is not self._cached_for:
            self._cache, self._cached_for = {}, token
        if route not in self._cache:
            self._cache[route] = self._choose(route)
        return self._cache[route]

    def refusal(self, route: RouteId, stored: bytes) -> str:
        """Return why a message must not be proposed now, or ""."""
        if (awaited := awaited_consumer(stored)) is None:
            return _MISSING if self._upstream_paths and self.is_missing(route) else ""
        api = self.of_route(route)
        return _DISPUTED if api.is_disputed else _CHANGED if awaited != api.consumer else ""

    def is_missing(self, route: RouteId) -> bool:
        is_needed = self._ledger.route_path(route) in self._upstream_paths
        return is_needed and self.of_route(route).consumer is None

    def _choose(self, route: RouteId) -> Api:
        ledger, bit = self._ledger, 1 << route
        receivers = {x.settings.name: x.id for x in ledger.consumers.values() if x.route_mask & bit}
        if len(receivers) < 2:
            return Api(next(iter(receivers.values()), None))
        path = ledger.route_path(route)
        listed = [each.name for each in self._tables if each.subscribes_to(path)]
        names = [name for name, _ in self.subscriptions if name in receivers or name in listed[:1]]
        own = next((x for x in names if x in listed or self._is_commanded(receivers[x], path)), "")
        if own in receivers:
            return Api(receivers[own])
        successor = next(each for each in (*names, *receivers) if each in receivers)
        rivals = receivers.keys() - listed | receivers.keys() & self._apis_of_members(bit)
        return Api(receivers[successor], bool(own and rivals - {successor}))

    def _is_commanded(self, consumer: ConsumerId, path: str | None) -> bool:
        """Return whether a command gave it the route, and not only another member's file."""
        table = self._ledger.consumers[consumer].definition
        return table.subscribes_to(path) and self._ledger.revisions.is_from_command(table)

    def _apis_of_members(self, route_mask: int) -> Iterator[str]:
        for node, file in self._ledger.promises.files.items():
            names = {
                consumer_label(x): x for x, mask in file.by_consumer.items() if mask & route_mask
            }
            # Only the digests keep the file's order in a checkpoint.
            in_order = self._ledger.revisions.digests_of(node)
            yield next((names[label] for label in in_order if label in names), "")


def paths_without_api(config: Configuration, ledger: Ledger) -> list[str]:
    """Return the routes with a configured wait whose API is disputed or missing."""
    in_force = {each.definition for each in ledger.consumers.values()}
    waiting = {each.path for each in config.policies if each.wait_s}
    # Only these can have lost their first subscriber, and choosing takes time per consumer.
    paths = {
        path for each in {*config.consumers} - in_force for path in each.subscribed_paths(waiting)
    }
    if not (paths := paths & waiting & ledger.routes.keys()):
        return []
    apis = ApiChoice(ledger, config.consumer_settings, upstream_paths(config))
    routes = {path: ledger.routes[path].id for path in sorted(paths)}
    return [
        path for path, x in routes.items() if apis.of_route(x).is_disputed or apis.is_missing(x)
    ]


def upstream_paths(config: Configuration) -> set[str]:
    return {each.path for each in config.policies if each.answer == "upstream"}
