"""Detects a consumer's URL that leads back to that consumer, or to a route that its message came from. No I/O.

A 200 for such a delivery would end its message. The copy may be a duplicate of that message, fail the
consumer's filter, or lose fields to a second ``transform``. So the first return is refused, and the
message stays as it is until the URL is corrected.

A sender can forge the headers, which gets its own message a 508, and any batch that contains it.
"""

from __future__ import annotations

from collections import Counter
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.options import ALLOW_LOOPS
from crowd.http.server.problems import LOOP, problem_reply
from crowd.model.route_trace import parse_trace, trace_entries

if TYPE_CHECKING:
    from crowd.config.configuration import Configuration
    from crowd.http.server.headers import ParsedRequestHeaders
    from crowd.http.server.response import Reply
    from crowd.model.message import MessageIdCodec, RouteId

LOOP_HOPS_MAX: Final = 4
"""A request whose ``Via`` names crowd this many times is a loop. Fewer hops may be a chain of clusters."""

LOOP_ROUNDS_MAX: Final = 8
"""Ends a loop on a route with ``allow_loops``, although a batch or a proxy has reset ``Via``."""

_RETURNED: Final = problem_reply(
    LOOP,
    "A consumer's url points back to that consumer, or to a route that this message came from; change that url. "
    "If messages are meant to return, set allow_loops = true on the route, which then discards those that it deduplicates",
)
_ENDLESS: Final = problem_reply(LOOP, "A consumer's url points back to crowd; change that url")


class LoopGuard(NamedTuple):
    """The rule of one route. `consumers` are those that subscribe to it in the node's file."""

    consumers: tuple[str, ...] = ()
    allows_loops: bool = False

    def rejection(
        self, fields: ParsedRequestHeaders, ids: MessageIdCodec, route: RouteId
    ) -> Reply | None:
        # A restored cluster has a new tag, but the keys, routes and consumers of its predecessors.
        tags = ids.tag, *ids.last_position_by_predecessor
        own, trace = _own_entries(tags, route, self.consumers), parse_trace(fields.trace)
        if own.isdisjoint(trace):
            rounds = 0
        elif self.allows_loops:
            rounds = max(Counter(filter(own.__contains__, trace)).values())
        else:
            return _RETURNED
        return _ENDLESS if rounds >= LOOP_ROUNDS_MAX or fields.crowd_hops >= LOOP_HOPS_MAX else None


@lru_cache(maxsize=256)  # Holds the routes that receive deliveries.
def _own_entries(
    tags: tuple[str, ...], route: RouteId, consumers: tuple[str, ...]
) -> frozenset[bytes]:
    return frozenset(each for tag in tags for each in trace_entries(tag, route, consumers))


def loop_guards(configuration: Configuration) -> dict[str, LoopGuard]:
    """Return the rules by route path."""
    allowed, consumers = routes_that_allow_loops(configuration), configuration.consumers
    return {
        path: LoopGuard(
            tuple(x.name for x in consumers if not x.routes or path in x.routes), path in allowed
        )
        for path in (route.path for route in configuration.routes)
    }


def routes_that_allow_loops(configuration: Configuration) -> set[str]:
    return {each.path for each in configuration.policies if ALLOW_LOOPS.value_or_default(each)}
