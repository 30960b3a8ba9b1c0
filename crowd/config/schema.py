"""Declarations of configuration tables and their keys. `crowd.config.options` has the instances.

One `Option` declares a key's name, type, default and description. Parsing, ``crowd check`` and the
reference page are all derived from it. A value is stored in one of two ways:

- in a dedicated struct field (`TableSchema.add_field`). The set of such fields is frozen, because
  they are part of the log format and of the file hash;
- as a pair of name and JSON text in the struct's ``options`` field (`TableSchema.add_option`).
  Pairs at their default are omitted, so a new key changes no log entry or file hash.
  ``crowd.replica.format_version`` rejects a replicated key until every member supports it.

A consumer is the exception: its pairs are parsed at once into `crowd.config.settings`, and
`crowd.config.codec` has their stored names and log formats.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol, overload

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from crowd.config.table_reader import TableReader
    from crowd.config.value_type import ValueType


FORMAT_WITH_OPTIONS: Final = 2
"""The first log format version in which definitions have an ``options`` field for new keys."""

TEXT_MAX: Final = 4_096
"""Maximum characters of JSON text in ``options``, as in the log (`crowd.model.struct.Text`)."""

type TomlValue = str | int | float | bool | list[Any] | dict[str, Any]
type KeyAndJsonValue = tuple[str, str]

type KeysReadSoFar = Mapping[str, Any]
"""The keys read so far in this and enclosing tables, and the arguments of `parse_to_struct_kwargs`."""


class _ParsedTomlTable(Protocol):
    """A parsed table, such as a route, that stores some keys as (key name, value as JSON)."""

    @property
    def options(self) -> tuple[KeyAndJsonValue, ...]: ...


def _never(_: KeysReadSoFar) -> bool:
    return False


class Option[T](msgspec.Struct, frozen=True):
    """The declaration of one key of the configuration file.

    - ``key``: its name in a file. A dot denotes a subtable.
    - ``name``: its name in ``options``, and so in the log and the admin API. It never changes.
    - ``default``: a TOML value, None (optional), `REQUIRED`, or a function of the keys read so far.
    - ``description``: Markdown for the reference page.
    - ``struct_field``: the parsed struct's field for the value. If empty, the value is stored as
      JSON in the struct's list of extra keys, ``options``.
    - ``since_format``: the version of the Raft log's format that all members must support before
      the key can be used; 0 if it is not replicated.
    - ``only_if``: unless it returns true for the keys read so far, the key is reported as unknown.
    - ``type_for``: chooses a stricter ``type`` from the keys read so far.
    - ``is_superseded``: the key keeps its effect, but only files that set it see it listed.
    """

    key: str
    name: str
    type: ValueType[T]
    default: Any
    description: str
    struct_field: str = ""
    since_format: int = 0
    only_if: Callable[[KeysReadSoFar], object] | None = None
    type_for: Callable[[KeysReadSoFar], ValueType[T]] | None = None
    is_superseded: bool = False

    @property
    def is_settable(self) -> bool:
        """Whether a file may contain this key."""
        return self.only_if is not _never

    @property
    def parsed_default(self) -> T:
        return self._parse(None if self.default is None else self.type.canonical(self.default))

    def value_or_default(self, parsed_settings: _ParsedTomlTable) -> T:
        """Return the value that a parsed table, such as a route, has for this key, or the default.

        It is parsed on each call, so cache it. A value from a newer version that is invalid here
        yields the default.
        """
        text = dict(parsed_settings.options).get(self.name)
        try:
            return self._parse(self.default if text is None else msgspec.json.decode(text))
        except ValueError, TypeError:
            return self.parsed_default

    def _parse(self, value: Any) -> T:
        return self.type.parse(value) if value is not None else None  # type: ignore[return-value]

    def read_from_toml(self, table: TableReader, context: KeysReadSoFar) -> Any:
        """Validate this key in `table`, and return what the parsed struct stores for it.

        That is the parsed value if it has a struct field, or else JSON text ("" for the default).
        """
        table, key = table.resolve_dotted_key(self.key)
        if self.is_superseded and not table.has(key):
            return ""
        if self.struct_field:
            default = self.default(context) if callable(self.default) else self.default
            type_ = self.type_for(context) if self.type_for else self.type
            return table.read(key, type_, default, self.description)
        as_json = self.type.replace(placeholder="", parse=self._encode_json)
        text = table.read(key, as_json, self.default, self.description) or ""
        if len(text) > TEXT_MAX:
            table.add_problem(key, f"{self.type.expected}, at most {TEXT_MAX:,} characters as JSON")
            return ""
        return text

    def log_format_needed(self, definition: _ParsedTomlTable) -> int:
        value = self.value_or_default(definition)
        return max(self.since_format, 0 if value is None else self.type.since_format(value))

    def _encode_json(self, value: Any) -> str:
        """Validate a TOML value and return it as JSON text, or "" if it equals the default."""
        if self._parse(value) == self.parsed_default:
            return ""
        return msgspec.json.encode(value, order="deterministic").decode()


class TableSchema:
    """The declaration of a TOML table: which keys and subtables it may have, and their types.

    ``known`` maps their keys to their declarations. They are parsed in the order of declaration.
    """

    def __init__(self) -> None:
        self.known: dict[str, Option[Any] | SubtableSchema] = {}

    @overload
    def add_option[T](
        self,
        name: str,
        type_: ValueType[T],
        default: None,
        description: str,
        *,
        since_format: int = 0,
        stored_as: str = "",
    ) -> Option[T | None]: ...
    @overload
    def add_option[T](
        self, name: str, type_: ValueType[T], default: TomlValue, description: str, *, since_format: int = 0,
        stored_as: str = "",
    ) -> Option[T]: ...  # fmt: skip
    def add_option[T](
        self,
        name: str,
        type_: ValueType[T],
        default: Any,
        description: str,
        *,
        since_format: int = 0,
        stored_as: str = "",
    ) -> Option[Any]:
        """Declare a key stored in the struct's ``options``. A dot in `name` denotes a subtable.

        `stored_as` is the name in ``options`` of a key that has been renamed.
        """
        option = Option(name, stored_as or name, type_, default, description, "", since_format)
        return self._add_declaration(option)

    def add_superseded_key(self, name: str, type_: ValueType[Any], default: TomlValue) -> None:
        """Declare a key that the manual no longer offers (`crowd.config.successors`)."""
        self._add_declaration(Option(name, name, type_, default, "", is_superseded=True))

    def add_key_not_settable_in_file[T](
        self, name: str, type_: ValueType[T], *, since_format: int = 0
    ) -> Option[T | None]:
        """Declare a replicated key that crowd sets itself, and that a file cannot contain.

        All members must support version `since_format` of the Raft log's format before it is used.
        """
        option: Option[Any] = Option(name, name, type_, None, "", "", since_format, _never)
        return self._add_declaration(option)

    def add_field(
        self, name: str, type_: ValueType[Any], default: Any, description: str, struct_field: str = "",
        only_if: Callable[[KeysReadSoFar], object] | None = None,
        type_for: Callable[[KeysReadSoFar], ValueType[Any]] | None = None,
    ) -> None:  # fmt: skip
        """Declare the TOML key `name`, stored in a struct field, by default of the same name.

        Given the keys read so far, `only_if` decides whether the key is allowed, and `type_for`
        replaces `type_`.
        """
        field = struct_field or name
        self._add_declaration(
            Option(name, name, type_, default, description, field, 0, only_if, type_for)
        )

    def add_table(
        self, name: str, constructor: Callable[..., Any], description: str = "", struct_field: str = "",
        *, is_optional: bool = False, is_array: bool = False,
    ) -> SubtableSchema:  # fmt: skip
        """Declare a nested table, and return it so that its keys can be declared."""
        field = struct_field or name
        return self._add_declaration(
            SubtableSchema(name, constructor, description, field, is_optional, is_array)
        )

    def _add_declaration[Declaration: Option[Any] | SubtableSchema](
        self, declaration: Declaration
    ) -> Declaration:
        key = declaration.key if isinstance(declaration, Option) else declaration.name
        assert key not in self.known, f"{key} is declared twice"
        self.known[key] = declaration
        return declaration

    def parse_to_struct_kwargs(
        self, table: TableReader, /, **inputs_for_defaults: Any
    ) -> dict[str, Any]:
        """Validate all declared keys in `table`, and return the parsed struct's keyword arguments.

        Problems are recorded in `table`. `inputs_for_defaults` is passed to computed defaults and conditions.
        """
        fields, option_pairs = {}, []
        for name, entry in self.known.items():
            if (
                isinstance(entry, Option)
                and entry.only_if
                and not entry.only_if(inputs_for_defaults)
            ):
                continue
            value = entry.read_from_toml(table, inputs_for_defaults)
            if entry.struct_field:
                fields[entry.struct_field] = inputs_for_defaults[name] = value
            elif value:
                option_pairs.append((entry.name, value))
        if option_pairs:
            fields["options"] = tuple(sorted(option_pairs))
        return fields

    def find_option_declaration(self, name: str) -> Option[Any] | None:
        """Return the declaration of the key that is stored in ``options`` as `name`, if any."""
        declared = (each for each in self.known.values() if isinstance(each, Option))
        return next(
            (each for each in declared if each.name == name and not each.struct_field), None
        )

    def min_log_format_per_config_key(self, definition: _ParsedTomlTable) -> dict[str, int]:
        """Return the Raft log format version needed by each optional key that `definition` sets."""
        needed = {}
        for name, _ in definition.options:
            if option := self.find_option_declaration(name):
                needed[option.key] = option.log_format_needed(definition)
            else:
                needed[name] = FORMAT_WITH_OPTIONS
        return needed

    def option(self, key: str) -> Option[Any]:
        """Return the declaration of a key that was added to this table itself."""
        option = self.known[key]
        assert isinstance(option, Option), f"{key} is a table"
        return option

    def options_by_key(self, prefix: str = "") -> Iterator[tuple[str, Option[Any]]]:
        """Yield the dotted key and the declaration of each option, including those of subtables."""
        for name, entry in self.known.items():
            if isinstance(entry, Option):
                yield prefix + name, entry
            else:
                yield from entry.options_by_key(f"{prefix}{name}.")


@dataclass
class SubtableSchema(TableSchema):
    """The declaration of a nested TOML table or array of tables.

    ``constructor`` is called with each table's fields. If absent, an optional table is read as
    None, an array as empty, and any other table with its defaults.
    """

    name: str
    constructor: Callable[..., Any]
    description: str
    struct_field: str
    is_optional: bool
    is_array: bool

    def __post_init__(self) -> None:
        super().__init__()

    def read_from_toml(self, parent: TableReader, context: KeysReadSoFar) -> Any:
        if not parent.has(self.name) and (self.is_optional or self.is_array):
            parent.list_absent_key_in_report(self.name, self.description)
            return () if self.is_array else None
        readers = parent.table_array(self.name) if self.is_array else [parent.subtable(self.name)]
        built = tuple(
            self.constructor(**self.parse_to_struct_kwargs(each, **context)) for each in readers
        )
        return built if self.is_array else built[0]
