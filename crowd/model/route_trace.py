"""The headers that list the routes and consumers through which crowd has delivered a request. No I/O.

Each delivery adds an entry for its message's route and one for its consumer, as in ``CDN-Loop``
(RFC 8586), so that a route can recognize a request that returns (`crowd.producers.delivery_loops`).

`TRACE_HEADER` is not reserved, so that proxies and older releases pass it on. Its name contains
``trace``, so that 0.5.0 ignores it when it compares a retry with the original.

Producers can forge that header, and the items of a bulk request inherit it. So a batch has only the
earlier entries of all its messages there. Those of some are in `PARTIAL_TRACE_HEADER`, which is reserved,
and so never stored.
"""

from __future__ import annotations

import re
from collections import Counter
from functools import lru_cache, reduce
from itertools import islice
from operator import and_
from typing import TYPE_CHECKING, Final
from zlib import crc32

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from crowd.model.message import Message, RouteId

TRACE_HEADER: Final = b"X-Crowd-Trace"
TRACE_NAME: Final = TRACE_HEADER.lower()
PARTIAL_TRACE_HEADER: Final = b"Crowd-Batch-Trace"

BATCH_ENTRIES_MAX: Final = 128
"""For each of a batch's three kinds of entries, so that its head does not become too large for a consumer."""

_MESSAGE_ENTRIES_MAX: Final = 16
"""The last entries of one message in `PARTIAL_TRACE_HEADER`, so that it cannot displace the others'."""

TRACE_BYTES_MAX: Final = 8192
"""How much of a trace's end is read. That holds both headers of any batch, and limits a forged one's work."""

_BATCH_BYTES: Final = 65_536
_MESSAGE_BYTES_MIN: Final = 128
"""The different traces of a batch share `_BATCH_BYTES`, but each keeps its last four hops."""

_ENTRY: Final = re.compile(rb"\b[0-9a-f]{8}/(?:[0-9]{1,6}|c[0-9a-f]{8})\b")


@lru_cache(maxsize=1024)  # Holds the pairs that are being delivered.
def delivery_trace(cluster_tag: str, route: RouteId | None, consumer_name: str) -> bytes:
    return b", ".join(trace_entries(cluster_tag, route, (consumer_name,)))


def trace_entries(
    cluster_tag: str, route: RouteId | None, consumer_names: Iterable[str]
) -> list[bytes]:
    tag = cluster_tag.encode()
    consumers = [b"%b/c%08x" % (tag, crc32(each.encode())) for each in consumer_names]
    return consumers if route is None else [b"%b/%d" % (tag, route), *consumers]


def parse_trace(value: bytes, bytes_max: int = TRACE_BYTES_MAX) -> list[bytes]:
    return _ENTRY.findall(value, max(0, len(value) - bytes_max))


def batch_trace_lines(items: Sequence[tuple[Message, bytes]]) -> list[bytes]:
    """Return a batch's header lines, given each message with its `delivery_trace`."""
    own = dict.fromkeys(_ENTRY.findall(b",".join({trace: None for _, trace in items})))
    values = Counter([_earlier_trace(message) for message, _ in items])
    bytes_max = max(_MESSAGE_BYTES_MIN, min(TRACE_BYTES_MAX, _BATCH_BYTES // len(values)))
    earlier = [(parse_trace(value, bytes_max), count) for value, count in values.items()]
    shared = reduce(and_, [Counter(entries) for entries, _ in earlier])  # a count is the rounds
    partial = Counter[bytes]()
    for entries, count in earlier:
        partial.update({x: count for x in entries[-_MESSAGE_ENTRIES_MAX:] if x not in shared})
    headers = {
        TRACE_HEADER: [
            *[*shared.elements()][-BATCH_ENTRIES_MAX:],  # crowd's own follow any forged ones
            *islice(own, BATCH_ENTRIES_MAX),
        ],
        PARTIAL_TRACE_HEADER: [entry for entry, _ in partial.most_common(BATCH_ENTRIES_MAX)],
    }
    return [b"%b: %b" % (name, b", ".join(each)) for name, each in headers.items() if each]


def _earlier_trace(message: Message) -> bytes:
    length, found = len(TRACE_NAME), b""
    for name, value in message.headers:
        if len(name) == length and name.lower() == TRACE_NAME:  # the length spares most a copy
            found += b"," + value
    return found[-TRACE_BYTES_MAX:]
