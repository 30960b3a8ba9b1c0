"""Decides from the files and the responses to which consumers a message was promised.

Nothing here comes from crowd's code or state. An acknowledged message is promised to a consumer if:

- the consumer subscribes to its route in the file that the responding node had loaded,
- it passes the consumer's filter in the file that the operator had rolled out, and
- one file has both that route and a filter that it passes: the node's, or the last one with the route.

The third condition matters only if an edit took the route. A later filter was not written for it.

While a node loads a file, or a rollout is in progress, two files are candidates. Only what both of
them promise counts. Accidents are not recorded as files: a node with an emptied file or a lost
variable owes what it owed before, and a node that returns with an outdated file changes no filter.
"""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tests.faults.deployments import Deployment, Subscription

UPSTREAM = "upstream"
"""The recipient of a request that was forwarded instead of stored."""


@dataclass
class _Period:
    value: Any
    since: float
    until: float = math.inf


class Timeline:
    """The values that may have been in force at each time. Times are Unix seconds."""

    def __init__(self) -> None:
        self._periods: list[_Period] = []

    def begin_change(self, value: Any, now: float) -> None:
        self._periods.append(_Period(value, now))

    def end_change(self, now: float) -> None:
        """Record that only the newest value is in force from `now` on."""
        for period in self._periods[:-1]:
            period.until = min(period.until, now)

    def during(self, since: float, until: float) -> list[Any]:
        return [each.value for each in self._periods if each.since <= until and since <= each.until]


class Promises:
    """`files` holds each node's `Deployment`s, and `filters` each consumer's `Subscription`s.

    `route_filters` holds, by consumer and path, only the subscriptions that have that route.
    """

    def __init__(self) -> None:
        self.files: dict[str, Timeline] = defaultdict(Timeline)
        self.filters: dict[str, Timeline] = defaultdict(Timeline)
        self.route_filters: dict[tuple[str, str], Timeline] = defaultdict(Timeline)

    def begin_rollout(self, file: Deployment, now: float) -> None:
        """A consumer that `file` omits keeps its filter, because only a command removes it."""
        for name, subscription in file.consumers.items():
            self.filters[name].begin_change(subscription, now)
            for path in filter(subscription.has_route, file.stored):
                self.route_filters[name, path].begin_change(subscription, now)

    def end_rollout(self, now: float) -> None:
        for timeline in (*self.filters.values(), *self.route_filters.values()):
            timeline.end_change(now)

    def recipients(self, response: dict[str, Any]) -> set[str] | None:
        """Return who must receive an acknowledged request, or None if no file allowed a 2xx."""
        period, path = (response["time"] - response["latency"], response["time"]), response["path"]
        files: list[Deployment] = self.files[response["node"]].during(*period)
        if not response["is_stored"]:
            return {UPSTREAM} if any(path in file.forwarded for file in files) else None
        if not (files := [file for file in files if path in file.stored]):
            return None
        subscribers = set.intersection(*(
            {name for name, each in file.consumers.items() if each.has_route(path)} for file in files
        ))  # fmt: skip

        def passes(candidates: Iterable[Subscription]) -> bool:
            return all(each.has_type(response["type"]) for each in candidates)

        def is_selected(name: str) -> bool:
            own = (file.consumers[name] for file in files)
            last = self.route_filters[name, path].during(*period)
            return passes(self.filters[name].during(*period)) and (passes(own) or passes(last))

        return set(filter(is_selected, subscribers))
