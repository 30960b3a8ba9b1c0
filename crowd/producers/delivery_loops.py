"""Detects a consumer's URL that leads back to a route that its message came from. No I/O.

Without a key, each round stores a new message, until a limit ends the loop. With a key or event id, the
delivery is a duplicate of a message that it carries, and a 200 would end that message.

Invariant: no delivery is acknowledged as a duplicate of a message from which it descends.
A sender can forge the headers, but that only gets its own message a 508.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.model.route_trace import trace_entry

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.http.server.headers import ParsedRequestHeaders
    from crowd.model.message import MessageIdCodec, RouteId

LOOP_HOPS_MAX: Final = 4
"""A request whose ``Via`` names crowd this many times is a loop. Fewer hops may be a chain of clusters."""

LOOP_ROUNDS_MAX: Final = 8
"""A request that has left one route this many times is a loop, although a batch or a proxy has reset
``Via``. Fewer rounds may be an API that calls itself through crowd, with the headers that it received.
"""


def is_endless(fields: ParsedRequestHeaders, ids: MessageIdCodec, route: RouteId) -> bool:
    return fields.crowd_hops >= LOOP_HOPS_MAX or _rounds(fields, ids, route) >= LOOP_ROUNDS_MAX


def may_repeat_own_message(
    fields: ParsedRequestHeaders,
    ids: MessageIdCodec,
    route: RouteId,
    originals: Sequence[range],
) -> bool:
    """Return whether a duplicate may descend from one of its `originals`, which are positions."""
    if (delivered := _delivered_position(fields, ids)) is not None:
        if any(delivered in each for each in originals):
            return True  # a leader of 0.5.0 adds no trace
        if all(delivered < each.start for each in originals):
            return False  # an earlier attempt stored them
    return _rounds(fields, ids, route) > 0


def _rounds(fields: ParsedRequestHeaders, ids: MessageIdCodec, route: RouteId) -> int:
    return fields.trace.count(trace_entry(ids.tag, route))


def _delivered_position(fields: ParsedRequestHeaders, ids: MessageIdCodec) -> int | None:
    if not fields.message_id:
        return None
    try:
        return ids.position_for_id(fields.message_id.decode("ascii"))
    except ValueError:
        return None
