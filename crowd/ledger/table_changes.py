"""Decides which changes of a consumer's table are unsafe if that table may be outdated.

A reload in any log format and `crowd consumer apply` share this rule. Applying the log must not use
it: a released format cannot change, and this rule covers every future option.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from crowd.config.codec import decode_consumer, encode_consumer
from crowd.config.consumer_table import non_default_keys, toml_values
from crowd.config.destinations import is_void
from crowd.config.selector_uses import consumer_selectors
from crowd.ledger.dead_letter_retention import EXPIRY_NOTICE_US
from crowd.ledger.filter_history import may_exclude_more
from crowd.ledger.filter_rollouts import takes_route
from crowd.ledger.success_changes import (
    classifies_responses,
    options_widening_success,
)
from crowd.model.definition import CONSUMERS_MAX
from crowd.model.header_classes import is_event_attribute

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.config.settings import ConsumerSettings
    from crowd.model.definition import ConsumerDefinition

SELECTION_KEYS: Final = {"routes", "filter", "exclude"}
"""These have their own rules, under which a wider selection need not wait."""

_PACE: Final = {
    "adaptive", "backlog", "backlog_messages", "batch.bytes", "batch.count", "batch.linger",
    "breaker", "burst_concurrency", "concurrency", "dead_letter.max_bytes", "from", "rate", "retry",
    "timeout",
}  # fmt: skip
"""Options and groups that at worst delay a message, refuse it or make it a dead letter."""

_NEUTRAL: Final = {"egress", "on_dead_letter", "order", "url", "work_limit"}
"""Those that lose and change no message. `adds_destination` judges ``url``, and `discarding_options` ``void:``."""

_DISCARDING: Final = {"dead_letter.max_age", "when_full"}
_OMITTING: Final = {"batch", "batch.format", "forward_headers", "transform"}
_EVENT_ATTRIBUTES: Final = "all attributes of an event"


@lru_cache(2 * CONSUMERS_MAX)
def _option_values(table: ConsumerDefinition) -> dict[str, object]:
    return toml_values(decode_consumer(table))


def _changed_options(old: ConsumerDefinition, new: ConsumerDefinition) -> set[str]:
    before, after = _option_values(old), _option_values(new)
    return {key for key in before | after if before.get(key) != after.get(key)}


def changed_delivery_options(old: ConsumerDefinition, new: ConsumerDefinition) -> set[str]:
    """Return the keys whose values differ, except for those that select messages."""
    return _changed_options(old, new) - SELECTION_KEYS


@lru_cache(2 * CONSUMERS_MAX)
def options_beyond_pace(table: ConsumerDefinition) -> dict[str, object]:
    """Return the options that neither set the pace nor select messages. Defaults vary by release."""
    keys = non_default_keys(decode_consumer(table)) - SELECTION_KEYS
    return {key: _option_values(table)[key] for key in keys if not sets_pace(key)}


def unsafe_selections(current: ConsumerDefinition, table: ConsumerDefinition) -> set[str]:
    """Return the changed options by which `table` may select fewer messages."""
    keys = {"routes"} if takes_route(current, table) else set()
    if may_exclude_more(current, table):
        keys |= _changed_options(current, table) & {"filter", "exclude"}
    return keys


def unsafe_options(current: ConsumerDefinition, table: ConsumerDefinition) -> list[str]:
    """Return the changed options that may send a message elsewhere, alter it or delete it."""
    return unsafe_among(changed_delivery_options(current, table), decode_consumer(table))


def unsafe_among(changed_keys: Iterable[str], table: ConsumerSettings) -> list[str]:
    """Omit the options that set the pace, unless a slower consumer skips more."""
    return sorted(key for key in changed_keys if table.when_full == "skip" or not sets_pace(key))


def altering_options(current: ConsumerDefinition, table: ConsumerDefinition) -> list[str]:
    """Return the unsafe options that may be right for only some of the consumer's messages."""
    if current == table:
        return []
    old, new = (decode_consumer(each).dead_letter.max_age_us for each in (current, table))
    keys = (x for x in unsafe_options(current, table) if x.partition(".")[0] not in _NEUTRAL)
    return [key for key in keys if key != "dead_letter.max_age" or new < old]


def may_discard(unsafe_key: str) -> bool:
    """Return whether an option can be among the `discarding_options`, whatever its values."""
    is_listed = unsafe_key in _DISCARDING | _OMITTING
    return is_listed or classifies_responses(unsafe_key) or sets_pace(unsafe_key)


def discarding_options(current: ConsumerDefinition, table: ConsumerDefinition) -> list[str]:
    """Return the options by which `table` may end a message, or omit a part of it, without a copy."""
    if current == table:
        return []
    old, new = decode_consumer(current), decode_consumer(table)
    keys = {x for x in altering_options(current, table) if x in _DISCARDING or sets_pace(x)}
    if new.when_full != "skip":
        keys.discard("when_full")
    if not is_void(old):
        keys.update(["url"] if is_void(new) else _omitting_options(current, table))
        keys.update(options_widening_success(old, new))
    return sorted(keys)


def _omitting_options(current: ConsumerDefinition, table: ConsumerDefinition) -> Iterator[str]:
    old, new = (_limited_parts(decode_consumer(each)) for each in (current, table))
    if "batch" in old:  # it has no request's headers
        old["forward_headers"] = old["batch"]
        if "batch" in new:
            new.pop("forward_headers", None)
    yield from (key for key in new if key not in old or _omits(old[key], new[key]))
    headers = new.get("batch", new.get("forward_headers"))
    if "transform" not in new and headers is not None:
        read = (x.partition("header:") for x in old.get("transform", ()))
        if _beyond({name.lower() for source, _, name in read if not source}, headers):
            yield "transform"


def options_discarding_backlog(
    current: ConsumerDefinition, table: ConsumerDefinition, *, is_rollback: bool
) -> list[str]:
    """Return those by which a pending message, or a part of it, may never be processed.

    A rollback may omit a part, because it must be able to end an exposure at once.
    ``when_full`` and the backlog's limits affect only later messages.
    """
    expires_soon = decode_consumer(table).dead_letter.max_age_us < EXPIRY_NOTICE_US
    keys = {"url", "dead_letter.max_age"} if expires_soon else {"url"}
    keys.update(() if is_rollback else _OMITTING)
    return [x for x in discarding_options(current, table) if x in keys or classifies_responses(x)]


def discards_at_delivery(keys: Iterable[str]) -> bool:
    """Return whether discarding options act on every message that is sent, even a replayed one."""
    return any(x == "url" or x in _OMITTING or classifies_responses(x) for x in keys)


def omits_parts(keys: Iterable[str]) -> bool:
    return not _OMITTING.isdisjoint(keys)


def _omits(old: set[str], new: set[str]) -> bool:
    """Allow another name for a path variable, which `crowd.node.variable_edits` judges."""
    before, after = ({x for x in each if x.startswith("path:")} for each in (old, new))
    return bool(_beyond(old - before, new)) or len(after) < len(before)


def _beyond(parts: set[str], other: set[str]) -> set[str]:
    has_events = _EVENT_ATTRIBUTES in other
    return {x for x in parts - other if not (has_events and is_event_attribute(x.encode()))}


def deletes_unsent_messages(current: ConsumerDefinition, table: ConsumerDefinition) -> bool:
    """Return whether `table` may skip a message that should become a dead letter, or expire that early."""
    keys = altering_options(current, table)
    return "dead_letter.max_age" in keys or any(map(skips_new_messages, keys))


def skips_new_messages(unsafe_key: str) -> bool:
    return unsafe_key == "when_full" or sets_pace(unsafe_key)


def sets_pace(key: str) -> bool:
    return not _PACE.isdisjoint({key, key.partition(".")[0]})


def may_lose_messages(current: ConsumerDefinition, table: ConsumerDefinition) -> bool:
    return bool(unsafe_options(current, table)) or may_exclude_more(current, table)


def revealing_options(current: ConsumerDefinition, table: ConsumerDefinition) -> list[str]:
    """Return the options by which `table` may send a part of a request that `current` withholds."""
    old, new = (_limited_parts(decode_consumer(each)) for each in (current, table))
    return [key for key in old if key not in new or _beyond(new[key], old[key])]


def widening_options(current: ConsumerDefinition, table: ConsumerDefinition) -> set[str]:
    """Return the options by which `table` may send a message or a part that `current` withholds."""
    return {*unsafe_selections(table, current), *revealing_options(current, table)}


def _limited_parts(consumer: ConsumerSettings) -> dict[str, set[str]]:
    """Return the values that are sent, by each option that withholds all others."""
    parts = {}
    if consumer.batch and consumer.is_http:  # a queue or table gets the same records in a batch
        has_events = consumer.batch.format == "cloudevents" or consumer.format != "request"
        parts["batch"] = {_EVENT_ATTRIBUTES} if has_events else set[str]()
    if isinstance(consumer.transform, dict):
        parts["transform"] = {
            str(x) for key, x in consumer_selectors(consumer) if key == "transform"
        }
    if not consumer.is_http:
        events = [_EVENT_ATTRIBUTES] if consumer.queues_event_attributes else []
        parts["forward_headers"] = {*consumer.queue_headers, *events}
    elif consumer.forward_headers is not None:
        parts["forward_headers"] = {"content-type", *map(str.lower, consumer.forward_headers)}
    return parts


def with_longer_retention(
    table: ConsumerDefinition, current: ConsumerDefinition
) -> ConsumerDefinition:
    """Return a `table` that deletes no dead letter which `current` keeps."""
    age_us = max(decode_consumer(each).dead_letter.max_age_us for each in (table, current))
    settings = decode_consumer(table)
    retention = replace(settings.dead_letter, max_age_us=age_us)
    return encode_consumer(replace(settings, dead_letter=retention))
