"""Compares the values that a chain's sender writes with those that a later consumer reads. No I/O."""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, NamedTuple

from crowd.config.selector_uses import consumer_selectors
from crowd.model.header_classes import ALWAYS_FORWARDED
from crowd.model.json_source import json_pointer_steps
from crowd.model.selector import MessageFieldSelector

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.config.settings import ConsumerSettings
    from crowd.config.value_types import BodyTemplate


class _Value(Enum):
    """How a copy gets a value."""

    MISSING = auto()
    PASSED = auto()  # if the producer sent it
    KEPT = auto()  # a ``transform`` lists it under its own name
    WRITTEN = auto()


class Change(NamedTuple):
    """A consumer's table in force, and its next one, which may be equal."""

    old: ConsumerSettings
    new: ConsumerSettings


def dropped_value(sender: Change, reader: ConsumerSettings) -> str | None:
    """Return a selector whose value the sender stops sending, unless the reader also reads one that it adds."""
    values = {each: _values(sender, each) for each in _selectors(reader)}
    if any(_is_lost(new, old) for old, new in values.values()):
        return None
    return min((str(x) for x, (old, new) in values.items() if _is_lost(old, new)), default=None)


def unwritten_value(sender: Change, reader: Change) -> str | None:
    """Return a selector that the sender does not write, if such selectors replace one that it wrote."""
    before, after = _selectors(reader.old), _selectors(reader.new)
    had_value = any(_values(sender, each)[0] is not _Value.MISSING for each in before - after)
    if had_value and all(_values(sender, each)[1] is _Value.MISSING for each in after - before):
        return min(map(str, after - before), default=None)
    return None


def _selectors(reader: ConsumerSettings) -> set[MessageFieldSelector]:
    return {each for _, each in consumer_selectors(reader)}


def _is_lost(old: _Value, new: _Value) -> bool:
    if new is _Value.MISSING:
        return old is not _Value.MISSING
    return old is _Value.WRITTEN and new is _Value.PASSED


def _values(sender: Change, selector: MessageFieldSelector) -> list[_Value]:
    """Return what a selector finds in the old copies, and in the new ones."""
    if selector.source == "header":
        return [_header_value(each, selector.name) for each in sender]
    if selector.source != "json":
        return [_Value.PASSED, _Value.PASSED]
    keys = [each.object_key for each in json_pointer_steps(selector.name)]
    are_events = [each.format == "cloudevents-structured" and not each.batch for each in sender]
    is_data = any(are_events) and keys[:1] == ["data"]
    return [
        _field_value(each.transform, keys[is_data:]) if is_event == is_data else _Value.MISSING
        for each, is_event in zip(sender, are_events, strict=True)
    ]


def _header_value(sender: ConsumerSettings, name: str) -> _Value:
    if any(name == each.lower() for each, _ in sender.headers):
        return _Value.WRITTEN
    listed = sender.forward_headers
    is_passed = (
        listed is None or name in map(str.lower, listed) or name.encode() in ALWAYS_FORWARDED
    )
    return _Value.PASSED if is_passed else _Value.MISSING


def _field_value(transform: str | BodyTemplate, keys: Sequence[str]) -> _Value:
    if isinstance(transform, str):
        return _Value.PASSED
    for depth, key in enumerate(keys, 1):
        if (found := transform.get(key)) is None:
            return _Value.MISSING
        if isinstance(found, MessageFieldSelector):
            source = json_pointer_steps(found.name) if found.source == "json" else ()
            is_same = [each.object_key for each in source] == keys[:depth]
            return _Value.KEPT if is_same else _Value.WRITTEN
        transform = found
    return _Value.WRITTEN
