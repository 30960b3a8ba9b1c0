"""Extraction of CloudEvents' ``source`` and ``id`` from requests, for deduplication. No I/O.

``source`` and ``id`` together identify an event (CloudEvents 1.0.2, section 3.1): two events that
agree in both are duplicates, whatever else they contain.

A request can be an event in binary mode, with ``ce-`` headers (HTTP binding, section 3.1), an event
in structured mode, or a batch. Header values are percent-encoded (3.1.3.2) and may be quoted.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from crowd.model.cloudevent import EVENT_MEDIA_TYPE, decode_header_value
from crowd.model.header_classes import IDEMPOTENCY_KEY
from crowd.model.key_scope import parse_idempotency_key
from crowd.producers.admission.content import decompress_body
from crowd.producers.admission.json_boundaries import UnbalancedError, select_value
from crowd.producers.admission.verdict import RejectionReason, RequestRejection

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.producers.admission.verdict import BulkMessageBodies, EventId, RequestToCheck

_Text = Annotated[str, msgspec.Meta(min_length=1, max_length=4_096)]


class _EventIdentity(msgspec.Struct, gc=False):
    source: _Text
    id: _Text


_decode_identity: Final = msgspec.json.Decoder(_EventIdentity).decode


def read_cloudevent_ids(
    request: RequestToCheck, elements: BulkMessageBodies | None, decoded_bytes_max: int
) -> Sequence[EventId] | RequestRejection:
    """Return the source and id of each CloudEvent in the request; empty if it has none.

    The result is also empty if there is an Idempotency-Key, which takes precedence. An event
    without a source or id is rejected.
    """
    if parse_idempotency_key(request.header_values(IDEMPOTENCY_KEY)):
        return ()
    if elements is not None:
        if elements.content_type != EVENT_MEDIA_TYPE:
            return ()
        return _read_json_event_ids(elements.bodies, is_batch=True)
    if request.media_type() == EVENT_MEDIA_TYPE:
        body = decompress_body(request, decoded_bytes_max)
        return (
            body
            if isinstance(body, RequestRejection)
            else _read_json_event_ids([body], is_batch=False)
        )
    return _read_header_event_id(request) if request.header_values(b"ce-specversion") else ()


def _read_json_event_ids(
    bodies: Sequence[bytes | msgspec.Raw], *, is_batch: bool
) -> Sequence[EventId] | RequestRejection:
    event_ids = []
    for index, body in enumerate(bodies):
        try:
            event = _read_identity(body) if is_batch else _decode_identity(body)
            event_ids.append((event.source.encode("utf-8"), event.id.encode("utf-8")))
        except (RecursionError, ValueError) as error:  # msgspec's errors are ValueErrors
            is_field_error = isinstance(error, msgspec.ValidationError)
            needed = "a source and an id" if is_field_error else "to be valid JSON"
            detail = f"A CloudEvent needs {needed}: {str(error) or 'nested too deeply'}"
            if not is_batch:
                return RequestRejection(RejectionReason.MALFORMED, detail)
            facts = (("index", index),)
            return RequestRejection(
                RejectionReason.MALFORMED, f"Element {index}: {detail}", facts=facts
            )
    return tuple(event_ids)


def _read_identity(body: bytes | msgspec.Raw) -> _EventIdentity:
    """Decode an event's source and id, even if another member is invalid JSON, such as ``NaN``.

    This is for a batch, whose other events a rejection would cost.
    """
    try:
        return _decode_identity(body)
    except msgspec.ValidationError:
        raise
    except RecursionError, ValueError:
        return _decode_identity(_only_source_and_id(bytes(body)))


def _only_source_and_id(event: bytes) -> bytes:
    try:
        values = {name: select_value(event, f"/{name}") for name in ("source", "id")}
    except UnbalancedError:
        raise ValueError("it is not a JSON object") from None
    return msgspec.json.encode({name: msgspec.Raw(raw) for name, raw in values.items() if raw})


def _read_header_event_id(request: RequestToCheck) -> Sequence[EventId] | RequestRejection:
    parts = []
    for name in (b"ce-source", b"ce-id"):
        values = request.header_values(name)
        try:
            value = decode_header_value(values[0]).encode("utf-8") if len(values) == 1 else b""
        except UnicodeDecodeError:
            value = b""
        if not 0 < len(value) <= 4_096:
            detail = (
                f"A CloudEvent needs one {name.decode('ascii')} header of 1 to 4,096 UTF-8 bytes"
            )
            return RequestRejection(RejectionReason.MALFORMED, detail)
        parts.append(value)
    return ((parts[0], parts[1]),)
