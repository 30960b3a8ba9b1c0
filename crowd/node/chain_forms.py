"""Compares the values that a chain's sender writes with those that a later consumer reads. No I/O."""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import parse_qs

from crowd.config.selector_uses import consumer_selectors
from crowd.ledger.chain_links import fixed_query
from crowd.model.header_classes import ALWAYS_FORWARDED, is_event_attribute, is_reserved_attribute
from crowd.model.json_source import json_pointer_steps
from crowd.model.message import CLAIM_HEADER_PREFIX, claim_event_attribute
from crowd.model.selector import MessageFieldSelector

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from crowd.config.settings import ConsumerSettings
    from crowd.config.value_types import BodyTemplate

REQUEST_PATH: Final = MessageFieldSelector("path")
"""The source of the event attributes that have a request's whole path. No option can select it."""

_PATH_ATTRIBUTES: Final = frozenset({"source", "subject"})
_CLAIM_HEADER: Final = CLAIM_HEADER_PREFIX.decode().lower()
_CLAIM_ATTRIBUTE: Final = claim_event_attribute(CLAIM_HEADER_PREFIX).decode()


class _Origin(Enum):
    """How a copy gets a value."""

    MISSING = auto()
    PASSED = auto()  # if the producer sent it
    KEPT = auto()  # a ``transform`` lists it under its own name
    WRITTEN = auto()
    CONSTANT = auto()  # ``headers`` or ``path`` replaces the producer's


class Change(NamedTuple):
    """A consumer's table in force, and its next one, which may be equal."""

    old: ConsumerSettings
    new: ConsumerSettings


class Reads(NamedTuple):
    """The selectors by which a consumer reads a route's copies, before and after an edit."""

    old: frozenset[MessageFieldSelector]
    new: frozenset[MessageFieldSelector]

    @classmethod
    def of(cls, reader: Change) -> Reads:
        return cls(*(frozenset(x for _, x in consumer_selectors(each)) for each in reader))

    def before(self, relay: Change) -> Reads:
        """Return where those values are in the messages that a relay gets."""
        sources = (
            (_source(table, x) for x in each) for table, each in zip(relay, self, strict=True)
        )
        return Reads(*(frozenset(filter(None, each)) for each in sources))


def dropped_value(sender: Change, reads: Reads) -> str | None:
    """Return a selector whose value the sender stops sending, unless the reader also reads one that it adds."""
    values = {each: _values(sender, each) for each in reads.new}
    if any(_is_lost(new, old) for old, new in values.values()):
        return None
    return min((str(x) for x, (old, new) in values.items() if _is_lost(old, new)), default=None)


def overwritten_value(sender: Change, reads: Reads) -> str | None:
    """Return a selector that the reader keeps, and that now finds a constant, or a field in place of an event's attribute."""
    is_unwrapped = _wraps_body(sender.old) and not _wraps_body(sender.new)

    def is_overwritten(selector: MessageFieldSelector) -> bool:
        if is_unwrapped and selector.source == "json" and _is_attribute(selector.name[1:]):
            return MessageFieldSelector("json", f"/data{selector.name}") not in reads.new
        old, new = _values(sender, selector)
        return old in {_Origin.PASSED, _Origin.WRITTEN} and new is _Origin.CONSTANT

    return min(map(str, filter(is_overwritten, reads.old & reads.new)), default=None)


def _is_attribute(key: str) -> bool:
    return key in {"id", "source", "subject", "time", "type"} or is_reserved_attribute(key)


def unwritten_value(sender: Change, reads: Reads) -> str | None:
    """Return a selector that the sender does not write, if such selectors replace one that it wrote."""
    lost, gained = reads.old - reads.new, reads.new - reads.old
    had_value = any(_values(sender, each)[0] is not _Origin.MISSING for each in lost)
    if had_value and all(_values(sender, each)[1] is _Origin.MISSING for each in gained):
        return min(map(str, gained), default=None)
    return None


def source_through(
    senders: Sequence[ConsumerSettings],
    selector: MessageFieldSelector,
    own_headers: Iterable[str] = (),
) -> MessageFieldSelector | None:
    """Return where a value of a copy is in the message that the first of these consumers got.

    `own_headers` are those that the message's route may add. An event has them as attributes.
    """
    first, *relays = senders
    found: MessageFieldSelector | None = selector
    for each in reversed(relays):
        found = found and _source(each, found)
    if found and (attribute := _event_attribute(first, found)):
        return _attribute_source(attribute, own_headers)
    return found and _source(first, found)


def _event_attribute(sender: ConsumerSettings, selector: MessageFieldSelector) -> str:
    """Return the name of the event attribute that a selector finds in a sender's copies, or ""."""
    if _wraps_body(sender):
        is_attribute = selector.source == "json" and selector.name.count("/") == 1
        return selector.name[1:] if is_attribute else ""
    is_header = selector.source == "header" and is_event_attribute(selector.name.encode())
    is_written = is_header and _header_value(sender, selector.name) is _Origin.WRITTEN
    return selector.name.removeprefix("ce-") if is_written else ""


def _attribute_source(attribute: str, own_headers: Iterable[str]) -> MessageFieldSelector | None:
    """Return what an attribute is made from. It hides any hyphens in a claim that no known route has."""
    if attribute in _PATH_ATTRIBUTES:
        return REQUEST_PATH
    for name in ("crowd-producer", "crowd-issuer", "crowd-subject", *sorted(own_headers)):
        if claim_event_attribute(name.encode()).decode() == attribute:
            return MessageFieldSelector("header", name)
    if attribute.startswith(_CLAIM_ATTRIBUTE):
        return MessageFieldSelector("header", attribute.replace(_CLAIM_ATTRIBUTE, _CLAIM_HEADER, 1))
    return None


def _source(relay: ConsumerSettings, selector: MessageFieldSelector) -> MessageFieldSelector | None:
    """Return None for a value that the relay does not get from the message."""
    if selector.reads_sender or selector.source == "path":  # the next route supplies it
        return None
    if selector.source != "json":
        return selector if _request_value(relay, selector) is _Origin.PASSED else None
    return _field_source(relay, selector.name)


def _field_source(relay: ConsumerSettings, pointer: str) -> MessageFieldSelector | None:
    transform = relay.transform
    if _wraps_body(relay):
        if not pointer.startswith("/data/"):
            return None
        pointer = pointer.removeprefix("/data")
    if isinstance(transform, str):
        return MessageFieldSelector("json", pointer)
    steps = json_pointer_steps(pointer)
    found, depth = _template_value(transform, [each.object_key for each in steps])
    if not isinstance(found, MessageFieldSelector):
        return None
    if found.source == "json" and depth < len(steps):
        return MessageFieldSelector(
            "json", "/".join([found.name, *pointer.split("/")[depth + 1 :]])
        )
    return found


def _is_lost(old: _Origin, new: _Origin) -> bool:
    if new is _Origin.MISSING:
        return old is not _Origin.MISSING
    return old in {_Origin.WRITTEN, _Origin.CONSTANT} and new is _Origin.PASSED


def _values(sender: Change, selector: MessageFieldSelector) -> list[_Origin]:
    """Return what a selector finds in the old copies, and in the new ones."""
    if selector.source != "json":
        return [_request_value(each, selector) for each in sender]
    keys = [each.object_key for each in json_pointer_steps(selector.name)]
    is_data = any(map(_wraps_body, sender)) and keys[:1] == ["data"]
    return [
        _field_value(x.transform, keys[is_data:]) if _wraps_body(x) == is_data else _Origin.MISSING
        for x in sender
    ]


def _wraps_body(sender: ConsumerSettings) -> bool:
    is_event_batch = sender.batch is not None and sender.batch.format == "cloudevents"
    return is_event_batch or sender.format == "cloudevents-structured"


def _request_value(sender: ConsumerSettings, selector: MessageFieldSelector) -> _Origin:
    """Judge any selector but a JSON pointer. A batch has none of its messages' headers or queries."""
    if selector.source == "header":
        return _header_value(sender, selector.name)
    if selector.source == "query" and (query := fixed_query(sender)):
        return (
            _Origin.CONSTANT
            if selector.name in parse_qs(query, keep_blank_values=True)
            else _Origin.MISSING
        )
    is_converted = sender.transform != "original" or _wraps_body(sender)
    if selector.source in {"form", "form-json"} and is_converted:
        return _Origin.MISSING
    return _Origin.MISSING if selector.source == "query" and sender.batch else _Origin.PASSED


def _header_value(sender: ConsumerSettings, name: str) -> _Origin:
    if any(name == each.lower() for each, _ in sender.headers):
        return _Origin.CONSTANT
    if sender.batch:
        return _Origin.MISSING
    if sender.format != "request" and is_event_attribute(name.encode()):
        return _Origin.MISSING if _wraps_body(sender) else _Origin.WRITTEN
    if name == "host":
        return _Origin.PASSED if sender.keep_host else _Origin.MISSING
    listed = sender.forward_headers
    is_listed = listed is None or name in map(str.lower, listed)
    return _Origin.PASSED if is_listed or name.encode() in ALWAYS_FORWARDED else _Origin.MISSING


def _field_value(transform: str | BodyTemplate, keys: Sequence[str]) -> _Origin:
    if isinstance(transform, str):
        return _Origin.PASSED
    found, depth = _template_value(transform, keys)
    if not isinstance(found, MessageFieldSelector):
        return _Origin.MISSING if found is None else _Origin.WRITTEN
    if found.source not in {"json", "form-json"}:  # a text has no members
        return _Origin.WRITTEN if depth == len(keys) else _Origin.MISSING
    source = json_pointer_steps(found.name) if found.source == "json" else ()
    return _Origin.KEPT if [x.object_key for x in source] == keys[:depth] else _Origin.WRITTEN


def _template_value(
    template: BodyTemplate, keys: Sequence[str]
) -> tuple[MessageFieldSelector | BodyTemplate | None, int]:
    """Follow `keys` as far as the template's tables go. Return the value there, and the number of keys used."""
    for depth, key in enumerate(keys, 1):
        if not isinstance(found := template.get(key), dict):
            return found, depth
        template = found
    return template, len(keys)
