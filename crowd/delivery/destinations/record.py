"""Destination-independent encoding of a message as a record for a queue or table.

The encoding is pure, so every attempt sends the same bytes.
"""

from __future__ import annotations

from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote_to_bytes

import msgspec

from crowd.delivery.formats.cloudevents import EVENT_CONVERTER_BY_FORM
from crowd.delivery.formats.cloudevents_parser import binary_event_attributes
from crowd.delivery.scheduling.order import ALL, OrderingKeyExtractor
from crowd.http.client.header_templates import HeaderNames, HeaderTemplateCache
from crowd.http.client.request import to_origin_form
from crowd.model.header_classes import is_reserved
from crowd.model.message import producer_name, verified_claims, verified_user
from crowd.model.message_view import work_left_for
from crowd.model.units import format_timestamp
from crowd.model.work_budget import WORK_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.config.settings import ConsumerSettings
    from crowd.http.client.request import DeliveryMetadata
    from crowd.model.message import Message, Position

_NAME: Final = itemgetter(0)

_ATTRIBUTE_NAME_MAX: Final = 240
"""With a prefix, a longer name exceeds what AMQP and SQS allow. CloudEvents recommends 20."""

_ATTRIBUTE_RANK: Final = {"type": 0, "id": 1, "source": 2, "specversion": 3}
"""SQS has room for few attributes, so the most useful come first."""


class QueueRecord(msgspec.Struct, frozen=True, gc=False):
    """One message, encoded for a queue or table.

    ``key`` is the ordering key, if any: records with the same key are delivered in order.
    ``headers`` are the producer's headers that the consumer's settings pass on. ``replay``
    marks a requested redelivery. ``attributes`` describe the request, and then the CloudEvent
    that it was, as lowercase header names and text values.
    ``content_type`` is the body's type, even if that header is not passed on.
    ``default_charset`` is the consumer's, for a destination that reads the body as text, and
    ``work_limit`` is the budget that is left for that. ``accepted_us`` is the time of acceptance.
    """

    id: str
    position: Position
    key: bytes | None
    headers: tuple[tuple[str, str], ...]
    body: bytes
    replay: bool
    attributes: tuple[tuple[str, str], ...] = ()
    content_type: bytes = b""
    default_charset: str | None = None
    work_limit: int = WORK_MAX
    accepted_us: int = 0


def header_value_as_utf8(value: str) -> str:
    """Reinterpret a Latin-1 header value as UTF-8, or return it unchanged if it is not UTF-8."""
    try:
        return value.encode("latin-1").decode()
    except UnicodeDecodeError:
        return value


def combine_repeated_headers(headers: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Map each header name to its values, joined with commas (RFC 9110, 5.3)."""
    combined: dict[str, str] = {}
    for name, value in headers:
        combined[name] = f"{combined[name]}, {value}" if name in combined else value
    return combined


class _HeaderLayout(msgspec.Struct, frozen=True):
    """Indexes of the headers that a record needs, in any message with a given list of names."""

    passed: list[tuple[int, str, bool]]  # with the name, and whether the value is percent-encoded
    content_types: list[int]
    codings: list[int]


class QueueRecordEncoder:
    def __init__(self, settings: ConsumerSettings) -> None:
        """Set up a consumer's record encoding; raise ValueError if its ``order`` is invalid."""
        self._order = OrderingKeyExtractor.from_settings(settings)
        passed = {name.encode() for name in settings.queue_headers}
        # Content-Encoding and crowd's own headers are sent as attributes.
        as_headers = {name for name in passed if not is_reserved(name)} - {b"content-encoding"}
        self._default_charset = settings.default_charset
        self._to_event = EVENT_CONVERTER_BY_FORM.get(settings.format)
        self._layouts = HeaderTemplateCache(
            partial(_build_layout, as_headers, is_event=self._to_event is not None)
        )
        self._adds_event_attributes = self._to_event is None and settings.queues_event_attributes

    def encode(self, message: Message, metadata: DeliveryMetadata) -> QueueRecord:
        key = ALL if self._order.by == "all" else self._order.unhashed_ordering_key(message)
        attributes = _request_metadata_headers(message)
        if self._adds_event_attributes and (event := binary_event_attributes(message)):
            attributes += _event_attribute_headers(event)
        if self._to_event is not None:
            message = self._to_event(message, metadata)
        source = message.headers
        layout = self._layouts[tuple(map(_NAME, source))]
        headers = tuple([
            (name, (_unquote(source[index][1]) if is_quoted else source[index][1]).decode("latin-1"))
            for index, name, is_quoted in layout.passed
        ])  # fmt: skip
        content_type = b""
        for index in layout.content_types:
            content_type = content_type or source[index][1]
        if layout.codings and any(codings := [source[index][1] for index in layout.codings]):
            attributes.insert(0, ("content-encoding", b", ".join(codings).decode("latin-1")))
        return QueueRecord(
            metadata.id, metadata.position, key, headers, message.body, metadata.replay,
            tuple(attributes), content_type, self._default_charset, work_left_for(message),
            message.received_us,
        )  # fmt: skip


def _build_layout(passed: set[bytes], names: HeaderNames, *, is_event: bool) -> _HeaderLayout:
    """Select the `passed` headers, and the content type and attributes of a converted event."""
    layout = _HeaderLayout([], [], [])
    for index, name in enumerate(names):
        lowered = name.lower()
        is_attribute = is_event and lowered.startswith(b"ce-")
        if is_attribute or lowered in passed or (is_event and lowered == b"content-type"):
            layout.passed.append((index, name.decode("latin-1"), is_attribute))
        if lowered == b"content-type":
            layout.content_types.append(index)
        elif lowered == b"content-encoding":
            layout.codings.append(index)
    return layout


def _unquote(attribute: bytes) -> bytes:
    """Return an attribute as plain UTF-8. Only CloudEvents' HTTP binding has percent-encoding."""
    # CloudEvents forbids NUL in a string, and PostgreSQL would reject it.
    return unquote_to_bytes(attribute).replace(b"\0", "\ufffd".encode())


def _event_attribute_headers(event: dict[str, str]) -> list[tuple[str, str]]:
    """Name an event's attributes as headers. CloudEvents forbids NUL, and SQS an empty value."""
    names = sorted(event, key=lambda name: _ATTRIBUTE_RANK.get(name, len(_ATTRIBUTE_RANK)))
    return [
        (f"ce-{name}", event[name].replace("\0", "\ufffd"))
        for name in names
        if event[name] and len(name) <= _ATTRIBUTE_NAME_MAX
    ]


def _request_metadata_headers(message: Message) -> list[tuple[str, str]]:
    attributes = [
        ("crowd-method", message.method.decode("latin-1")),
        ("crowd-target", header_value_as_utf8(to_origin_form(message.target).decode("latin-1"))),
        ("crowd-accepted-at", format_timestamp(message.received_us).decode()),
    ]
    if producer := producer_name(message):
        attributes.append(("crowd-producer", producer))
        if user := verified_user(message):
            attributes += ("crowd-issuer", user[0].decode()), ("crowd-subject", user[1].decode())
            attributes += [
                (name.decode().lower(), value.decode()) for name, value in verified_claims(message)
            ]
    return attributes
