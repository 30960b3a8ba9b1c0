"""Comparison of two definitions option by option, in the configuration file's terms.

An option whose type redacts invalid values may hold a secret. Of its value, only secret references
and the origins of URLs are shown.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from crowd.config import toml_values
from crowd.config.aliases import RENAMED_VALUES
from crowd.config.schema import Option
from crowd.config.successors import with_successors_restored
from crowd.config.table_reader import format_url_redacted
from crowd.config.value_types import is_secret_reference
from crowd.model.definition import ConsumerDefinition
from crowd.model.units import DURATION_UNITS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.schema import TableSchema

_URL: Final = re.compile(r"[a-z]+://")
_PUBLIC_PREFIXES: Final = ("file:", "env:", "void:")
_BINARY_UNITS: Final = {"B": 1, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40}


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
    if isinstance(old, ConsumerDefinition) and isinstance(new, ConsumerDefinition):
        old, new = with_successors_restored(old), with_successors_restored(new)
    pairs = zip(_option_values(schema, old), _option_values(schema, new), strict=True)
    return [
        OptionChange(name, _format_value(name, option, before), _format_value(name, option, after))
        for (name, option, before), (_, _, after) in pairs
        if before != after
    ]


def _option_values(
    schema: TableSchema, table: msgspec.Struct | None, prefix: str = ""
) -> Iterator[tuple[str, Option[Any], Any]]:
    """Yield each option's dotted name, declaration and value, which is None if it is not stored."""
    stored = dict(getattr(table, "options", ()))
    for name, entry in schema.known.items():
        if not isinstance(entry, Option):
            subtable = getattr(table, entry.struct_field, None)
            yield from _option_values(entry, subtable, f"{prefix}{name}.")
        elif entry.struct_field:
            yield prefix + name, entry, getattr(table, entry.struct_field, None)
        else:
            yield prefix + name, entry, stored.get(entry.name)


def _format_value(name: str, option: Option[Any], value: Any) -> str:
    if value is None:
        return "(not set)"
    if not option.struct_field:
        try:
            value = msgspec.json.decode(value)
        except msgspec.DecodeError:
            return "(invalid)"
    elif option.struct_field.endswith("_us"):
        value = _with_unit(value, DURATION_UNITS)
    elif "bytes" in option.struct_field:
        value = _with_unit(value, _BINARY_UNITS)
    elif isinstance(value, tuple):
        value = list(value)
    if isinstance(value, str):
        value = RENAMED_VALUES.get(f"consumer.{name}", {}).get(value, value)
    return toml_values.format_value(value if option.type.format_invalid is None else _redact(value))


def _with_unit(amount: int | tuple[int, ...], units: dict[str, int]) -> str | list[Any]:
    """Express an amount, or each of several, in the largest of the ascending `units` that fits."""
    if isinstance(amount, tuple):
        return [_with_unit(each, units) for each in amount]
    unit = [name for name, size in units.items() if amount % size == 0][-1]
    return f"{amount // units[unit]} {unit}"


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
