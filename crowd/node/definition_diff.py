"""Comparison of two definitions option by option, in the configuration file's terms.

An option whose type redacts invalid values may hold a secret. Of its value, only secret references
and the origins of URLs are shown.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from crowd.config import consumer_table, options, toml_values
from crowd.config.codec import decode_consumer, decode_upstream
from crowd.config.schema import Option
from crowd.config.table_reader import format_url_redacted
from crowd.config.value_types import is_secret_reference
from crowd.model.definition import ConsumerDefinition, RouteDefinition

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.schema import TableSchema

_URL: Final = re.compile(r"[A-Za-z]+://")
_PUBLIC_PREFIXES: Final = ("file:", "env:", "void:")


class OptionChange(NamedTuple):
    """A changed option, with its old and new value as redacted TOML."""

    name: str
    old: str
    new: str

    def __str__(self) -> str:
        if self.old == self.new:
            return f"{self.name} in a part that may be secret"
        return f"{self.name} from {self.old} to {self.new}"


def changed_options(
    schema: TableSchema, old: msgspec.Struct, new: msgspec.Struct
) -> list[OptionChange]:
    """Return the options of `schema` whose values differ between two definitions."""
    before, after = _toml_values(schema, old), _toml_values(schema, new)
    return [
        OptionChange(key, _format(option, before.get(key)), _format(option, after.get(key)))
        for key, option in schema.options_by_key()
        if before.get(key) != after.get(key)
    ]


def _toml_values(schema: TableSchema, definition: msgspec.Struct) -> dict[str, Any]:
    if isinstance(definition, ConsumerDefinition):
        return consumer_table.toml_values(decode_consumer(definition))
    values = dict(_stored_values(schema, definition))
    if isinstance(definition, RouteDefinition) and values.pop(options.ORIGINS.key, None):
        values["upstream"] = list(decode_upstream(definition).urls)
    return values


def _stored_values(
    schema: TableSchema, table: msgspec.Struct, prefix: str = ""
) -> Iterator[tuple[str, Any]]:
    """Yield the dotted key and the TOML value of each option that `table` stores."""
    stored = dict(getattr(table, "options", ()))
    for name, entry in schema.known.items():
        value = getattr(table, entry.struct_field, None)
        if not isinstance(entry, Option):
            yield from _stored_values(entry, getattr(table, entry.struct_field), f"{prefix}{name}.")
        elif value is not None:
            yield prefix + name, entry.type.format(value)
        elif entry.name in stored:
            try:
                yield prefix + name, msgspec.json.decode(stored[entry.name])
            except msgspec.DecodeError:
                yield prefix + name, "(invalid)"


def _format(option: Option[Any], value: Any) -> str:
    if value is None:
        return "(not set)"
    if option.name == "routes" and not value:
        return "[] (all routes)"
    return toml_values.format_value(value if option.type.format_invalid is None else _redact(value))


def _redact(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(_redact, value))
    if isinstance(value, dict):  # headers, whose constants are withheld even if they resemble URLs
        return {key: each if is_secret_reference(str(each)) else "…" for key, each in value.items()}
    if isinstance(value, str) and value.startswith(_PUBLIC_PREFIXES):
        return value
    if isinstance(value, str) and _URL.match(value):
        return format_url_redacted(value).strip('"')
    return "…"
