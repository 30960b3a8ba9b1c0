"""Storage of the ``key_format`` option, whose default has changed.

A queue or table gets each message with a key, such as a Kafka partition key. If that comes from a
JSON string, crowd 0.2.0 keeps the quotes (``"json"``) and later versions omit them. If old and new
leaders took turns with different keys, one key's records would alternate between two partitions. So
an absent ``key_format`` means ``"text"`` in a file, but ``"json"`` in the replicated definition:

- The default, ``"text"``, is stored explicitly. That needs log format 3, so keys change once, when
  no older member is left.
- ``"json"`` is not stored. The definition equals that of 0.2.0, so a mixed cluster accepts it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from crowd.config.destinations import VOID, destination_of
from crowd.config.options import KEY_FORMAT

if TYPE_CHECKING:
    from crowd.config.table_reader import TableReader
    from crowd.model.definition import ConsumerDefinition

_TEXT_KEYS: Final = KEY_FORMAT.name, '"text"'


def with_replicated_key_quoting(
    table: TableReader, consumer: ConsumerDefinition
) -> ConsumerDefinition:
    """Return `consumer` with ``key_format`` as it is replicated: "text" stored, "json" omitted.

    The option says whether a message key that comes from a JSON string keeps its quotes. This warns
    if it is set for a consumer that has no such keys.
    """
    stored = [option for option in consumer.options if option[0] != KEY_FORMAT.name]
    has_json_keys = consumer.order.startswith(("json:", "form-json:"))
    if destination_of(consumer.url) in (None, VOID) or not has_json_keys:
        table.warn_no_effect(
            KEY_FORMAT.name, 'it applies only to a queue or table with order = "json:..."'
        )
    elif KEY_FORMAT.value_or_default(consumer) == "text":
        stored.append(_TEXT_KEYS)
    return replace(consumer, options=tuple(sorted(stored)))


def unquotes_json_ordering_keys(consumer: ConsumerDefinition) -> bool:
    """Return whether a queue's message key that comes from a JSON string is sent without quotes."""
    return _TEXT_KEYS in consumer.options


def with_legacy_key_quoting(consumer: ConsumerDefinition) -> ConsumerDefinition:
    """Return `consumer` as crowd 0.2.0 parses it, to which the ``key_format`` option is unknown."""
    return replace(consumer, options=tuple(each for each in consumer.options if each != _TEXT_KEYS))
