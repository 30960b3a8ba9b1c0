"""Encoding of several messages as one HTTP request.

``crowd.delivery.scheduling.batch_scheduler`` chooses the messages of a batch.
"""

from __future__ import annotations

import hashlib
from itertools import starmap
from typing import TYPE_CHECKING, Final

from crowd.delivery.formats import elasticsearch
from crowd.delivery.formats.cloudevents import encode_event_json
from crowd.delivery.formats.json_body import compact_json, wrap_body_as_base64
from crowd.model.cloudevent import BATCH_MEDIA_TYPE
from crowd.model.message import DEFINITION_HEADER
from crowd.model.route_trace import batch_trace_lines

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.http.client.request import DeliveryMetadata, HTTPAddress
    from crowd.model.message import Message

type BatchItems = Sequence[tuple[Message, DeliveryMetadata]]

MEDIA_TYPES: Final = {
    "ndjson": b"application/x-ndjson",
    "json": b"application/json",
    "cloudevents": BATCH_MEDIA_TYPE,
    "elasticsearch": elasticsearch.MEDIA_TYPE,
}


def batch_body(batch_format: str, items: BatchItems, bulk_action: str = "index") -> bytes:
    """Encode messages as one request body. `batch_format` is a key of `MEDIA_TYPES`."""
    if batch_format == "elasticsearch":
        return b"".join([elasticsearch.encode_bulk_lines(*item, bulk_action) for item in items])
    if batch_format == "cloudevents":
        return b"[%b]" % b",\n".join(starmap(encode_event_json, items))
    values = [compact_json(message.body) or wrap_body_as_base64(message) for message, _ in items]
    if batch_format == "json":
        return b"[%b]" % b",\n".join(values)
    assert batch_format == "ndjson", batch_format
    values.append(b"")  # terminates the last line
    return b"\n".join(values)


def batch_request_target(batch_format: str, destination: HTTPAddress) -> bytes:
    """Return the request target for batches: the URL's path plus the ``path`` option, if set."""
    if destination.path is not None:
        return destination.prefix + destination.path
    if batch_format == "elasticsearch" and not destination.prefix.endswith(elasticsearch.PATH):
        return destination.prefix + elasticsearch.PATH
    return destination.prefix or b"/"


def batch_id(items: BatchItems) -> bytes:
    """Return a batch id that depends only on the message ids and their order."""
    ids = "\n".join([metadata.id for _, metadata in items])
    return b"batch-" + hashlib.sha256(ids.encode("ascii")).hexdigest()[:32].encode("ascii")


def encode_batch_http_head(
    batch_format: str, destination: HTTPAddress, items: BatchItems, content_length: int,
    extra_headers: Sequence[tuple[bytes, bytes]],
) -> bytes:  # fmt: skip
    """Return a batch's request line and headers, including the final empty line.

    Replayed dead letters are batched separately and marked ``Crowd-Replay``. The Crowd-Position
    headers give the lowest and highest position, whatever the order of `items`.
    """
    positions = [metadata.position for _, metadata in items]
    replay = [b"Crowd-Replay: 1"] if all(metadata.replay for _, metadata in items) else []
    mark = items[0][1].definition
    definition = [b"%b: %b" % (DEFINITION_HEADER, mark)] if mark else []
    lines = [
        b"POST %b HTTP/1.1" % batch_request_target(batch_format, destination),
        b"Host: " + destination.authority,
        b"Content-Type: " + MEDIA_TYPES[batch_format],
        b"Content-Length: %d" % content_length,
        *[b"%b: %b" % pair for pair in extra_headers],
        b"Via: 1.1 crowd",
        *batch_trace_lines([(message, metadata.trace) for message, metadata in items]),
        *definition,
        *replay,
        b"Crowd-Batch: %d" % len(items),
        b"Crowd-Position-First: %d" % min(positions),
        b"Crowd-Position-Last: %d" % max(positions),
        b"Crowd-Attempt: %d\r\n\r\n" % max([metadata.attempt for _, metadata in items]),
    ]
    return b"\r\n".join(lines)
