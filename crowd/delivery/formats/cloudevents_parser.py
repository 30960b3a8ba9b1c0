"""Parser for messages that were posted as CloudEvents 1.0, in binary or structured mode.

Only messages that were marked as possible events on ingestion are parsed. Content-Type selects the
mode (HTTP binding, section 3). Anything without version 1.0, an id, a source and a type is treated
as an ordinary message.
"""

from __future__ import annotations

import re
from base64 import b64decode
from codecs import BOM_UTF8
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from crowd.delivery.formats.json_body import (
    compact_json,
    content_coding,
    find_header,
    is_json_type,
    media_type,
)
from crowd.model.cloudevent import EVENT_MEDIA_TYPE, decode_header_value
from crowd.model.content_encoding import TooLargeError, coding_of, decompress
from crowd.model.errors import MalformedMessageError
from crowd.model.header_classes import is_reserved_attribute
from crowd.model.json_source import charge_for_reformatting, split_json
from crowd.model.message import EVENT_MARK
from crowd.model.message_view import work_left_for
from crowd.model.selector import MessageFieldSelector, UnreadableBodyError
from crowd.model.work_budget import WorkBudget, WorkLimitError

if TYPE_CHECKING:
    from crowd.model.message import Message
    from crowd.model.message_view import MessageView

DECODED_BYTES_MAX: Final = 4 << 20
"""Maximum decompressed size of an event, limited because decoding blocks the reactor."""

_ATTRIBUTE_WORK: Final = 4_000
"""Work to parse one member of an event, and to encode it again."""

_NAME: Final = re.compile(r"[a-z0-9]+\Z")
_REQUIRED: Final = ("id", "source", "type")
_DATA: Final = ("datacontenttype", "data", "data_base64")
_PRINTABLE_TYPE: Final = re.compile(r"[\x21-\x7e](?:[\x20-\x7e]*[\x21-\x7e])?\Z")
_INTEGER_OR_BOOLEAN: Final = re.compile(rb"-?[0-9]+|true|false")


class PostedEvent(msgspec.Struct, frozen=True, gc=False):
    """A CloudEvent that a producer posted.

    ``attributes`` are its context attributes in their original order, without the payload and its
    content type. ``json_object`` is the whole body of a structured-mode event. Neither includes
    crowd's own extensions.
    """

    attributes: dict[str, str]
    json_object: dict[str, msgspec.Raw] | None = None


def parse_event(message: Message) -> PostedEvent | None:
    """Parse a message as an event, or return None if it is not one.

    Raises MalformedMessageError if that exceeds the work limit.
    """
    if EVENT_MARK not in message.headers:
        return None
    if _is_structured(message):
        return _parse_structured(message)
    return _cloudevent_if_attributes_valid(binary_event_attributes(message), None)


def binary_event_attributes(message: Message) -> dict[str, str]:
    """Return the attributes of a message in binary mode, even if the event is invalid; else none."""
    if EVENT_MARK not in message.headers or _is_structured(message):
        return {}
    if find_header(message, b"ce-specversion") is None:
        return {}
    attributes: dict[str, str] = {}
    for header, value in message.headers:
        lowered = header.lower()
        if lowered.startswith(b"ce-"):
            attributes.setdefault(lowered[3:].decode("latin-1"), _decode_attribute(value))
    if content_coding(message) is not None:
        attributes.pop("contentencoding", None)  # the Content-Encoding header takes precedence
    return _producers_attributes(attributes)


def structured_event_identity(message: Message, view: MessageView) -> dict[str, str]:
    """Return the required attributes and the time of a valid event in structured mode; else none.

    `view` is the message's, so that the body is parsed only once. Raises WorkLimitError.
    """
    if EVENT_MARK not in message.headers or not _is_structured(message):
        return {}
    attributes = {}
    try:
        for name in ("specversion", *_REQUIRED, "time"):
            selector = MessageFieldSelector("json", f"/{name}")
            if (view.select_json(selector) or b"").startswith(b'"'):
                attributes[name] = view.select_text(selector) or ""
    except WorkLimitError:
        raise
    except UnreadableBodyError:
        return {}
    return attributes if _has_required_attributes(attributes) else {}


def estimate_event_work(message: Message) -> int:
    """Return an upper bound for the work of `parse_event`, without parsing any JSON."""
    if EVENT_MARK not in message.headers or not _is_structured(message):
        return 0
    budget = WorkBudget(work_left_for(message))
    with suppress(TooLargeError, ValueError, WorkLimitError):
        body = decompress(message.body, coding_of(message.headers), DECODED_BYTES_MAX, budget)
        charge_for_reformatting(body, budget)
        budget.charge(_ATTRIBUTE_WORK * body.count(b":"))
    return budget.spent


class EventData(NamedTuple):
    content_type: str | None
    body: bytes


def extract_event_data(event_json: dict[str, msgspec.Raw]) -> EventData:
    """Return the payload of a structured-mode CloudEvent, from ``data`` or ``data_base64``."""
    declared = _json_string_or_none(event_json.get("datacontenttype"))
    content_type = declared if declared is not None and _PRINTABLE_TYPE.match(declared) else None
    encoded, data = _json_string_or_none(event_json.get("data_base64")), event_json.get("data")
    if encoded is not None:
        try:
            return EventData(content_type, b64decode(encoded, validate=True))
        except ValueError:
            return EventData(content_type, encoded.encode("utf-8"))
    if data is None:
        return EventData(content_type, b"")
    if content_type is None:  # defaults to JSON (JSON format, 3.1)
        return EventData("application/json", bytes(data))
    text = None if is_json_type(content_type.encode("ascii")) else _json_string_or_none(data)
    return EventData(content_type, bytes(data) if text is None else text.encode("utf-8"))


def _is_structured(message: Message) -> bool:
    return (media_type(message) or b"").partition(b";")[0].strip().lower() == EVENT_MEDIA_TYPE


def _parse_structured(message: Message) -> PostedEvent | None:
    budget = WorkBudget(work_left_for(message))
    try:
        body = decompress(message.body, coding_of(message.headers), DECODED_BYTES_MAX, budget)
        charge_for_reformatting(body, budget)
        compact = compact_json(body.removeprefix(BOM_UTF8)) or b""
        if not compact.startswith(b"{"):
            return None
        members = split_json(compact, len(compact), budget)
        assert type(members) is dict
        budget.charge(_ATTRIBUTE_WORK * len(members))
    except WorkLimitError as error:
        # As an ordinary message, the event would silently get another id and type.
        raise MalformedMessageError(f"cannot read the CloudEvent: {error}") from None
    except TooLargeError, UnreadableBodyError, ValueError:
        return None
    attributes = {}
    for name, raw in members.items():
        if name in _DATA:
            continue
        if (text := _json_string_or_none(raw)) is not None:
            attributes[name] = text
        elif name not in _REQUIRED and _INTEGER_OR_BOOLEAN.fullmatch(raw):
            attributes[name] = bytes(raw).decode("ascii")
    return _cloudevent_if_attributes_valid(
        attributes, {n: raw for n, raw in members.items() if not is_reserved_attribute(n)}
    )


def _cloudevent_if_attributes_valid(
    attributes: dict[str, str], json_object: dict[str, msgspec.Raw] | None
) -> PostedEvent | None:
    if not _has_required_attributes(attributes):
        return None
    return PostedEvent(_producers_attributes(attributes), json_object)


def _has_required_attributes(attributes: dict[str, str]) -> bool:
    return attributes.get("specversion") == "1.0" and all(map(attributes.get, _REQUIRED))


def _producers_attributes(attributes: dict[str, str]) -> dict[str, str]:
    """Return the context attributes that a producer may set."""
    return {
        n: v
        for n, v in attributes.items()
        if _NAME.match(n) and n not in _DATA and not is_reserved_attribute(n)
    }


def _decode_attribute(value: bytes) -> str:
    """Decode an attribute from a header value, keeping it verbatim if it is not UTF-8."""
    try:
        return decode_header_value(value)
    except UnicodeDecodeError:
        return value.decode("latin-1")


def _json_string_or_none(raw: msgspec.Raw | None) -> str | None:
    """Decode a JSON string. Other values are never decoded: Python cannot represent 1e999."""
    if raw is None or memoryview(raw)[0] != ord('"'):
        return None
    return msgspec.json.decode(raw, type=str)
