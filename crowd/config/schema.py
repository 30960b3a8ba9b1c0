"""Declarations of configuration tables and their keys. `crowd.config.options` has the instances.

One `Option` declares a key's name, type, default and description. Parsing, ``crowd check`` and the
reference page are all derived from it. A value is stored in one of two ways:

- in a dedicated struct field (`Table.add_field`). The set of such fields is frozen, because they
  are part of the log format and of the file hash;
- as an extension (`Table.add_option`): a pair of name and JSON text in the struct's ``options`` field.
  Extensions at their default are omitted, so adding one changes no log entry or file hash.
  ``crowd.replica.format_version`` rejects a replicated extension until every member supports it.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypeAlias, TypeVar, overload

import msgspec

from crowd.config.value_type import ValueType

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from crowd.config.table_reader import TableReader

T = TypeVar("T")

FORMAT_WITH_OPTIONS: Final = 2
"""The first log format version in which definitions have an ``options`` field for new keys."""

TEXT_MAX: Final = 4_096
"""Maximum characters of an extension's JSON text, as in the log (`crowd.model.struct.Text`)."""

TomlValue: TypeAlias = str | int | float | bool | list[Any] | dict[str, Any]

Context: TypeAlias = "Mapping[str, Any]"
"""The arguments of `Table.read`, and by name the keys read so far in this and enclosing tables."""


class _HasOptions(Protocol):
    @property
    def options(self) -> tuple[tuple[str, str], ...]: ...


class Option(msgspec.Struct, Generic[T], frozen=True):
    """The declaration of one configuration key.

    - ``default``: a TOML value, None (optional), `REQUIRED`, or a function of the `Context`.
    - ``description``: Markdown for the reference page.
    - ``field``: the struct field that holds the value, or "" for an extension.
    - ``since_format``: the log format version that introduced an extension; 0 if it is not replicated.
    - ``only_if``: unless it returns true, the key is reported as unknown.
    - ``type_for``: chooses a stricter ``type`` from the context.
    """

    name: str
    type: ValueType[T]
    default: Any
    description: str
    field: str = ""
    since_format: int = 0
    only_if: Callable[[Context], object] | None = None
    type_for: Callable[[Context], ValueType[T]] | None = None

    def value_in(self, definition: _HasOptions) -> T:
        """Return this option's value from the ``options`` field of `definition`.

        It is parsed on each call, so cache it. A value from a newer version that is invalid here
        yields the default. `Table.check_options_supported` reports such values.
        """
        text = dict(definition.options).get(self.name)
        try:
            return self._parse(self.default if text is None else msgspec.json.decode(text))
        except (ValueError, TypeError):
            return self._parse(self.default)

    def _parse(self, value: Any) -> T:
        return self.type.parse(value) if value is not None else None  # type: ignore[return-value]

    def read(self, table: TableReader, context: Context) -> Any:
        """Read this key: its value, or if stored in ``options``, JSON text ("" for the default)."""
        *parents, key = self.name.split(".")
        for name in parents:
            table = table.subtable(name)
        if self.field:
            default = self.default(context) if callable(self.default) else self.default
            type_ = self.type_for(context) if self.type_for else self.type
            return table.read(key, type_, default, self.description)
        as_json = ValueType(self.type.expected, "", self._encode_json, self.type.format_invalid)
        text = table.read(key, as_json, self.default, self.description) or ""
        if len(text) > TEXT_MAX:
            table.add_problem(key, f"{self.type.expected}, at most {TEXT_MAX:,} characters as JSON")
            return ""
        return text

    def _encode_json(self, value: Any) -> str:
        """Validate a TOML value and return it as JSON text, or "" if it equals the default."""
        if self._parse(value) == self._parse(self.default):
            return ""
        return msgspec.json.encode(value, order="deterministic").decode()


class Table:
    """The declaration of a TOML table. ``known`` has its keys and subtables in reading order."""

    def __init__(self) -> None:
        self.known: dict[str, Option[Any] | Subtable] = {}

    @overload
    def add_option(
        self,
        name: str,
        type_: ValueType[T],
        default: None,
        description: str,
        *,
        since_format: int = 0,
    ) -> Option[T | None]: ...
    @overload
    def add_option(
        self, name: str, type_: ValueType[T], default: TomlValue, description: str, *, since_format: int = 0
    ) -> Option[T]: ...  # fmt: skip
    def add_option(
        self,
        name: str,
        type_: ValueType[T],
        default: Any,
        description: str,
        *,
        since_format: int = 0,
    ) -> Option[Any]:
        """Declare a key stored in the struct's ``options``. A dot in `name` denotes a subtable."""
        option = Option(name, type_, default, description, since_format=since_format)
        self._register(option)
        return option

    def add_internal_option(
        self, name: str, type_: ValueType[T], *, since_format: int
    ) -> Option[T | None]:
        """Declare an option that only an admin API request can set, never a configuration file."""
        option: Option[Any] = Option(
            name, type_, None, "", since_format=since_format, only_if=lambda _: False
        )
        self._register(option)
        return option

    def add_field(
        self, name: str, type_: ValueType[Any], default: Any, description: str, field: str = "",
        only_if: Callable[[Context], object] | None = None,
        type_for: Callable[[Context], ValueType[Any]] | None = None,
    ) -> None:  # fmt: skip
        """Declare a key that is stored in the struct field `field`, by default `name`."""
        self._register(
            Option(name, type_, default, description, field or name, 0, only_if, type_for)
        )

    def add_table(
        self, name: str, build: Callable[..., Any], description: str = "", field: str = "",
        *, is_optional: bool = False, is_array: bool = False,
    ) -> Table:  # fmt: skip
        """Declare a `Subtable`, and return its `Table` so that keys can be added to it."""
        table = Table()
        self._register(
            Subtable(name, table, build, description, field or name, is_optional, is_array)
        )
        return table

    def _register(self, entry: Option[Any] | Subtable) -> None:
        assert entry.name not in self.known, f"{entry.name} is declared twice"
        self.known[entry.name] = entry

    def read(self, table: TableReader, /, **context: Any) -> dict[str, Any]:
        """Read all keys, record problems in `table`, and return the struct's keyword arguments."""
        fields, extensions = {}, []
        for name, entry in self.known.items():
            if isinstance(entry, Option) and entry.only_if and not entry.only_if(context):
                continue
            value = entry.read(table, context)
            if entry.field:
                fields[entry.field] = context[name] = value
            elif value:
                extensions.append((name, value))
        if extensions:
            fields["options"] = tuple(sorted(extensions))
        return fields

    def find_option_declaration(self, name: str) -> Option[Any] | None:
        entry = self.known.get(name)
        return entry if isinstance(entry, Option) and not entry.field else None

    def log_format_by_option(self, definition: _HasOptions) -> dict[str, int]:
        """Return, for each key in `definition.options`, the log format version that it requires."""
        return {
            name: option.since_format
            if (option := self.find_option_declaration(name))
            else FORMAT_WITH_OPTIONS
            for name, _ in definition.options
        }

    def check_options_supported(self, definition: _HasOptions) -> None:
        """Raise ValueError if `definition.options` has a key or value unknown to this version.

        A release knows everything that its log format allows, but development builds may differ.
        """
        for name, text in definition.options:
            option = self.find_option_declaration(name)
            if option is None:
                raise ValueError(f"{name}: this version of crowd does not support this option")
            with suppress(ValueError, TypeError):
                if option.type.parse(msgspec.json.decode(text)) is not None:
                    continue
            expected = option.type.expected
            raise ValueError(f"{name}: found {text}; this version of crowd expects {expected}")


class Subtable(msgspec.Struct, frozen=True):
    """The declaration of a nested TOML table or array of tables.

    ``build`` is called with each table's fields. If absent, an optional table is read as None, an
    array as empty, and any other table with its defaults.
    """

    name: str
    table: Table
    build: Callable[..., Any]
    description: str
    field: str
    is_optional: bool
    is_array: bool

    def read(self, parent: TableReader, context: Context) -> Any:
        if not parent.has(self.name) and (self.is_optional or self.is_array):
            parent.record_computed_default(self.name, description=self.description)
            return () if self.is_array else None
        readers = parent.table_array(self.name) if self.is_array else [parent.subtable(self.name)]
        built = tuple(self.build(**self.table.read(reader, **context)) for reader in readers)
        return built if self.is_array else built[0]
