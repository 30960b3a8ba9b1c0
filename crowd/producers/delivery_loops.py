"""Detects a consumer's URL that leads back to crowd. No I/O.

Without a key, each round stores a new message, until ``Via`` has `LOOP_HOPS_MAX` entries. With a key or
event id, the delivery is a duplicate of the message that it carries, and a 200 would end that message.

Invariant: no delivery is acknowledged as a duplicate of its own message.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.http.server.headers import ParsedRequestHeaders
    from crowd.model.message import MessageIdCodec

LOOP_HOPS_MAX: Final = 4
"""A request that crowd has already delivered this many times is rejected as a loop. Clusters may be
chained, but a consumer URL that points back to crowd would create new messages forever.
"""


def delivered_message_id(fields: ParsedRequestHeaders) -> bytes:
    """Return the id of the single message that a request delivers, or b""."""
    ids = (value for name, value in fields.received if name.lower() == b"crowd-message-id")
    return next(ids, b"").strip()


def repeats_own_message(
    fields: ParsedRequestHeaders, ids: MessageIdCodec, originals: Iterable[tuple[int, int]]
) -> bool:
    """Return whether a request delivers one of the messages of which it is a duplicate.

    `originals` are their first positions and counts. The sender can forge the headers, but that only
    gets its own duplicate a 508.
    """
    sent = {name.lower(): value for name, value in fields.received}
    if not (sent_id := delivered_message_id(fields) or sent.get(b"crowd-message-id-first")):
        return False
    try:
        if (first := ids.position_for_id(sent_id.strip().decode("ascii"))) is None:
            return False
        last = int(sent.get(b"crowd-position-last", first))
    except ValueError:
        return False
    return any(start <= last and first < start + count for start, count in originals)


def namespace_for_hops(namespace: str, hops: int) -> str:
    """Return the namespace of a key that has been delivered or proxied `hops` times.

    A request that returns through another route or cluster has another message's id. It becomes a new
    message instead, so that `LOOP_HOPS_MAX` ends the loop. A retry has the same hops, unless a batch joins
    it with a message that has more; then it is only stored twice. Zero hops and one hop share a
    namespace, so that a sender can move behind a second cluster.
    """
    return namespace if hops < 2 else f"{namespace}\n\n{hops}"
