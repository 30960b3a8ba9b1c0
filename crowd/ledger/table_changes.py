"""Decides which changes of a consumer's table are unsafe if that table may be outdated.

A reload in any log format and `crowd consumer apply` share this rule. Applying the log must not use
it: a released format cannot change, and this rule covers every future option.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.config.codec import decode_consumer
from crowd.config.consumer_table import toml_values
from crowd.ledger.filter_history import may_exclude_more

if TYPE_CHECKING:
    from crowd.model.definition import ConsumerDefinition

_SELECTION: Final = {"routes", "filter", "exclude"}
"""These have their own rules, under which a wider selection need not wait."""

_PACE: Final = {
    "adaptive", "backlog", "backlog_messages", "batch.bytes", "batch.count", "batch.linger",
    "breaker", "burst_concurrency", "concurrency", "dead_letter.max_bytes", "from", "rate", "retry",
    "timeout",
}  # fmt: skip
"""Options and groups that at worst delay a message, refuse it or make it a dead letter."""


def changed_delivery_options(old: ConsumerDefinition, new: ConsumerDefinition) -> set[str]:
    """Return the keys whose values differ, except for those that select messages."""
    before, after = (toml_values(decode_consumer(each)) for each in (old, new))
    return {key for key in before | after if before.get(key) != after.get(key)} - _SELECTION


def unsafe_options(current: ConsumerDefinition, table: ConsumerDefinition) -> list[str]:
    """Return the changed options that may send a message elsewhere, alter it or delete it."""
    keys = sorted(changed_delivery_options(current, table))
    if decode_consumer(table).when_full == "skip":
        return keys  # a slower consumer then skips more
    return [key for key in keys if _PACE.isdisjoint({key, key.partition(".")[0]})]


def may_lose_messages(current: ConsumerDefinition, table: ConsumerDefinition) -> bool:
    return bool(unsafe_options(current, table)) or may_exclude_more(current, table)
