"""Elasticsearch's bulk API format, which OpenSearch and others also accept.

See "Bulk index or delete documents" in the Elasticsearch reference. Each message is one action
with the message id as the document id, which makes redelivery idempotent: ``index`` replaces the
document, and ``create``, the only action that a data stream accepts, responds 409.

``"errors": false`` does not mean that every document was indexed. A data stream with a failure store
diverts an invalid one there, under a new id, and responds 201 ("Failure store" in Elastic's manual).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

import msgspec
from msgspec import Meta

from crowd.delivery.formats.json_body import compact_json, wrap_body_as_base64
from crowd.delivery.scheduling.outcome import AttemptFailure, ConsumerResponse
from crowd.http.client.failure import FailureKind
from crowd.model.command import DETAIL_LENGTH_MAX
from crowd.model.disclosure import own_text

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.http.client.request import DeliveryMetadata
    from crowd.model.message import Message

MEDIA_TYPE: Final = b"application/x-ndjson"

PATH: Final = b"/_bulk"

NEEDS_CREATE: Final = AttemptFailure(
    FailureKind.BUSY,
    own_text('the target is a data stream, which needs elasticsearch.action = "create"'),
)
"""The result of an ``index`` action for a data stream. The message is not at fault."""

_IN_FAILURE_STORE: Final = (
    b"Elasticsearch did not index the document, but put it in the data stream's failure store. "
    b"Search STREAM::failures for the cause"
)

_UNWRITABLE_INDEX_ERRORS: Final = (
    b"index_closed_exception",
    b"cluster_block_exception",
    b"] blocked by: [",  # the reason of a block, in case ``filter_path`` omits the type
)

_RESPONSE_BASE_BYTES: Final = 64 << 10
_RESPONSE_ITEM_BYTES: Final = 2 << 10  # a success takes 200 bytes, an error rarely 1,000
_RESPONSE_BYTES_MAX: Final = 16 << 20


def response_bytes_max(message_count: int) -> int:
    return min(_RESPONSE_BASE_BYTES + message_count * _RESPONSE_ITEM_BYTES, _RESPONSE_BYTES_MAX)


class _BulkResponseItem(msgspec.Struct, frozen=True, rename={"id": "_id"}):
    status: Annotated[int, Meta(ge=100, le=599)]
    id: str | None = None
    error: msgspec.Raw = msgspec.Raw()
    failure_store: str = ""


class _BulkResponse(msgspec.Struct, frozen=True):
    errors: bool
    items: list[dict[str, _BulkResponseItem]] = msgspec.field(default_factory=list)

    @property
    def has_failures(self) -> bool:
        return self.errors or any(
            item.status >= 300 or item.failure_store == "used"
            for by_action in self.items
            for item in by_action.values()
        )


_decode = msgspec.json.Decoder(_BulkResponse).decode


def encode_bulk_lines(message: Message, metadata: DeliveryMetadata, action: str) -> bytes:
    """Return a message's action line and document line, each ending in a newline.

    A document must be an object. A body that is a JSON object is compacted to one line, and any
    other is wrapped by `crowd.delivery.formats.json_body.wrap_body_as_base64`.
    """
    document = compact_json(message.body)
    if document is None or not document.startswith(b"{"):
        document = wrap_body_as_base64(message)
    return b'{"%b":{"_id":"%b"}}\n%b\n' % (action.encode(), metadata.id.encode("ascii"), document)


def parse_bulk_response(
    message_ids: Sequence[str], response: ConsumerResponse, body: bytes
) -> list[AttemptResult]:
    """Return the per-message results of a 2xx bulk response, in batch order.

    If the body cannot be matched to the batch, every outcome is unknown and all messages are
    retried under the same ids.
    """

    def fail_all(reason: str) -> list[AttemptResult]:
        return [AttemptFailure(FailureKind.MALFORMED, own_text(reason))] * len(message_ids)

    try:
        bulk = _decode(body)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return fail_all("the response is not a valid bulk response, or is too large")
    if not bulk.has_failures:
        return [response] * len(message_ids)
    if len(bulk.items) != len(message_ids):
        return fail_all(
            f"the bulk response has {len(bulk.items):,} items for {len(message_ids):,} messages"
        )
    per_message: list[AttemptResult] = []
    for message_id, results in zip(message_ids, bulk.items, strict=True):
        action, result = next(iter(results.items()), ("", None))
        if result is not None and result.failure_store == "used":
            # The status that it would have got without a failure store.
            per_message.append(ConsumerResponse(400, None, _IN_FAILURE_STORE))
            continue
        if result is None or result.id not in {None, message_id}:
            return fail_all("the items of the bulk response do not match the messages sent")
        excerpt = bytes(result.error)[:DETAIL_LENGTH_MAX]
        if action == "create" and result.status == 409:  # an earlier attempt stored it
            per_message.append(ConsumerResponse(200))
        elif action == "index" and result.status == 400 and _is_data_stream_error(excerpt):
            per_message.append(NEEDS_CREATE)
        else:
            per_message.append(ConsumerResponse(result.status, response.retry_after_s, excerpt))
    return per_message


def is_index_unwritable(response: ConsumerResponse) -> bool:
    """Return whether an error says that the index is closed or has a write block."""
    return response.status in {400, 403, 429} and any(
        text in response.body_excerpt for text in _UNWRITABLE_INDEX_ERRORS
    )


def _is_data_stream_error(error: bytes) -> bool:
    """Return whether an item's error asks for ``create``. ``filter_path`` may omit its reason."""
    if b'"reason"' in error:
        return b"op_type of create" in error
    return b"illegal_argument_exception" in error
