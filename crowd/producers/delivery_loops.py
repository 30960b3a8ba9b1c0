"""Detects a consumer's URL that leads back to that consumer, to a route that its message came from, or to a dead end. No I/O.

A 200 for such a delivery would end its message. The copy may be a duplicate of that message, fail the
consumer's filter, or lose fields to a second ``transform``. So the first return is refused, and the
message stays as it is until the URL is corrected. So does one for a route without a consumer.

A sender can forge the headers, which gets its own message a 508, and any batch that contains it.
"""

from __future__ import annotations

from collections import Counter
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from crowd.config.options import ALLOW_LOOPS
from crowd.http.server.problems import LOOP, NO_CONSUMER, problem_reply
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

TRACED_SINCE: Final = 6
"""The first log format in which every member's deliveries have a trace."""

_RETURNED: Final = problem_reply(
    LOOP,
    "A consumer's url points back to that consumer, or to a route that this message came from; change that url. "
    "If messages are meant to return, set allow_loops = true on the route, which then discards those that it deduplicates",
)
_ENDLESS: Final = problem_reply(LOOP, "A consumer's url points back to crowd; change that url")
_UNTRACED: Final = problem_reply(
    LOOP,
    "This cluster delivered the request, which may be a loop, and a proxy has removed X-Crowd-Trace; "
    "change the consumer's url, or let the proxy pass that header",
)
_DEAD_END: Final = problem_reply(
    NO_CONSUMER,
    "No consumer would receive this delivery; correct the url or path that sent it, or give this route a consumer. "
    'To discard it instead, add one with this route and url = "void:"',
)


type RouteMasks = tuple[tuple[str, int], ...]
"""Each consumer's name, with one bit for each route that it receives now."""


class ClusterFacts(Protocol):
    """The part of `crowd.producers.message_log.MessageLog` that identifies this cluster's deliveries."""

    @property
    def message_id_codec(self) -> MessageIdCodec: ...

    @property
    def log_format_version(self) -> int: ...

    @property
    def route_masks(self) -> RouteMasks: ...


class LoopGuard(NamedTuple):
    """The rule of one route."""

    allows_loops: bool

    def rejection(
        self, fields: ParsedRequestHeaders, log: ClusterFacts, route: RouteId
    ) -> Reply | None:
        rounds = self._count_rounds(fields.trace, log, route)
        if rounds and not self.allows_loops:
            return _RETURNED
        if rounds >= LOOP_ROUNDS_MAX or fields.crowd_hops >= LOOP_HOPS_MAX:
            return _ENDLESS
        if not self.allows_loops and _has_lost_trace(fields, log):
            return _UNTRACED
        is_dead_end = fields.is_delivery and not _consumers_of(route, log.route_masks)
        return _DEAD_END if is_dead_end else None

    def _count_rounds(self, trace: bytes, log: ClusterFacts, route: RouteId) -> int:
        # A restored cluster has a new tag, but the keys, routes and consumers of its predecessors.
        ids = log.message_id_codec
        known = ids.tag, *ids.last_position_by_predecessor
        if not (tags := tuple(each for each in known if each.encode() in trace)):
            return 0
        own = _own_entries(tags, route, _consumers_of(route, log.route_masks))
        return max(Counter(filter(own.__contains__, parse_trace(trace))).values(), default=0)


def _has_lost_trace(fields: ParsedRequestHeaders, log: ClusterFacts) -> bool:
    """Return whether this cluster delivered the request, and something has removed its entries."""
    ids = log.message_id_codec
    is_own = fields.is_delivery and ids.has_own_tag(fields.message_id)
    return (
        is_own and ids.tag.encode() not in fields.trace and log.log_format_version >= TRACED_SINCE
    )


@lru_cache(maxsize=256)  # Holds the routes that receive deliveries.
def _consumers_of(route: RouteId, masks: RouteMasks) -> tuple[str, ...]:
    return tuple(name for name, mask in masks if mask >> route & 1)


@lru_cache(maxsize=256)  # As above.
def _own_entries(
    tags: tuple[str, ...], route: RouteId, consumers: tuple[str, ...]
) -> frozenset[bytes]:
    return frozenset(each for tag in tags for each in trace_entries(tag, route, consumers))


def routes_that_allow_loops(configuration: Configuration) -> set[str]:
    return {each.path for each in configuration.policies if ALLOW_LOOPS.value_or_default(each)}
