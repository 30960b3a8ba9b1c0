"""Detects a consumer's URL that leads back to a route that its message came from. No I/O.

A 200 for such a delivery would end its message. The copy may be a duplicate of that message, fail the
consumer's filter, or lose fields to a second ``transform``. So the first return is refused, and the
message stays as it is until the URL is corrected.

A sender can forge the headers, but that only gets its own message a 508.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.config.options import ALLOW_LOOPS
from crowd.http.server.problems import LOOP, problem_reply
from crowd.model.route_trace import trace_entry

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
    "A consumer's url points back to a route that this message came from; change that url. "
    "If messages are meant to return, set allow_loops = true on the route",
)
_ENDLESS: Final = problem_reply(LOOP, "A consumer's url points back to crowd; change that url")


def routes_that_allow_loops(configuration: Configuration) -> set[str]:
    return {each.path for each in configuration.policies if ALLOW_LOOPS.value_or_default(each)}


def loop_reply(
    fields: ParsedRequestHeaders, ids: MessageIdCodec, route: RouteId, *, allows_loops: bool
) -> Reply | None:
    """Return the rejection of a request that is in a loop, or None."""
    # A restored cluster has a new tag, but the keys, routes and consumers of its predecessors.
    own = {trace_entry(tag, route) for tag in (ids.tag, *ids.last_position_by_predecessor)}
    rounds = sum(each in own for each in fields.trace)
    if rounds and not allows_loops:
        return _RETURNED
    return _ENDLESS if rounds >= LOOP_ROUNDS_MAX or fields.crowd_hops >= LOOP_HOPS_MAX else None
