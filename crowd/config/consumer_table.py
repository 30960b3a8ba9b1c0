"""Writes a consumer's settings as the ``[[consumer]]`` table that gives them.

Invariant: reading the table results in the same definition, unless it is a replay's.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from crowd.config import environment, options, successors
from crowd.config.destinations import destination_of
from crowd.config.settings import value_of
from crowd.config.table_reader import REQUIRED, is_interpolated
from crowd.config.toml_values import format_value

if TYPE_CHECKING:
    from crowd.config.schema import Option
    from crowd.config.settings import ConsumerSettings


def toml_values(consumer: ConsumerSettings) -> dict[str, Any]:
    """Return the TOML value of each option that is set or has a default, by its dotted key."""
    values = {}
    needs_predecessor = successors.keys_needing_predecessor(consumer)
    for key, option in options.CONSUMER.options_by_key():
        if option.is_superseded and key != successors.WITHOUT_EQUIVALENT:
            continue
        if key in consumer.spellings:
            values[key] = msgspec.json.decode(consumer.spellings[key])
        elif (value := value_of(consumer, key)) is not None:
            shown_key = successors.PREDECESSORS[key] if key in needs_predecessor else key
            values[shown_key] = option.type.format(value)
    return values


def non_default_keys(consumer: ConsumerSettings) -> set[str]:
    """Return the options that a table must have to define this consumer."""
    declared = dict(options.CONSUMER.options_by_key())
    return {key for key, x in toml_values(consumer).items() if not _is_default(declared[key], x)}


def format_table(consumer: ConsumerSettings) -> list[str]:
    """Return the lines of a consumer's table. Defaults are omitted, and so follow later releases."""
    declared, lines = dict(options.CONSUMER.options_by_key()), ["[[consumer]]"]
    values = toml_values(consumer)
    if destination_of(consumer.url) is not None and values.get("batch.format") == "ndjson":
        del values["batch.format"]  # the default, which has no effect on a queue or table
    for key, value in values.items():
        option = declared[key]
        if not _is_default(option, value):
            line = f"{key} = {format_value(_escape_variables(option, value))}"
            lines.append(line if option.is_settable else f"# {line}")
    if consumer.batch is not None and not any(line.startswith("batch.") for line in lines):
        lines.append("batch = {}")
    return lines + [f"# {each.error}" for each in consumer.unsupported]


def _is_default(option: Option[Any], value: Any) -> bool:
    if option.default is None or option.default is REQUIRED or callable(option.default):
        return False
    return bool(value == option.type.format(option.parsed_default))


def _escape_variables(option: Option[Any], value: Any) -> Any:
    def escape(text: str) -> str:
        is_expanded = is_interpolated(text, option.type.interpolation)
        return environment.escape_variables(text) if is_expanded else text

    return environment.map_strings(value, escape)
