"""The header that lists the routes from which crowd has delivered a request. No I/O.

Each delivery adds an entry for its message's route, as in ``CDN-Loop`` (RFC 8586), so that a route can
recognize a request that returns (`crowd.producers.delivery_loops`).

The name is not reserved, so that proxies and older releases pass it on. It contains ``trace``, so that
0.5.0 ignores it when it compares a retry with the original.
"""

from __future__ import annotations

import re
from collections import Counter
from itertools import islice
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.model.message import Message, RouteId

TRACE_HEADER: Final = b"X-Crowd-Trace"
TRACE_NAME: Final = TRACE_HEADER.lower()

BATCH_ENTRIES_MAX: Final = 128
"""Producers can set the header, and must not make a batch's head too large for its consumer."""

_ENTRY: Final = re.compile(rb"\b[0-9a-f]{8}/[0-9]{1,6}\b")


def trace_entry(cluster_tag: str, route: RouteId) -> bytes:
    return b"%b/%d" % (cluster_tag.encode(), route)


def parse_trace(value: bytes) -> list[bytes]:
    return _ENTRY.findall(value)


def merge_traces(items: Iterable[tuple[Message, bytes]]) -> bytes:
    """Return the trace of a batch, given each message with the entry of its own route.

    An entry occurs as often as in any one message, because the count is the number of rounds.
    """
    length = len(TRACE_NAME)
    distinct: dict[tuple[bytes, bytes], None] = {}
    for message, own in items:
        earlier = b""
        for name, value in message.headers:
            if len(name) == length and name.lower() == TRACE_NAME:  # spares most names a copy
                earlier += b"," + value
        distinct[own, earlier] = None
    # Number each repetition, so that a union keeps the highest count. The limit keeps the first entries.
    merged = {(own, 1): None for own, _ in distinct if own}
    for own, earlier in distinct:
        for entry, count in Counter(parse_trace(own + earlier)).items():
            merged |= {(entry, number + 1): None for number in range(count)}
    return b", ".join(sorted(entry for entry, _ in islice(merged, BATCH_ENTRIES_MAX)))
