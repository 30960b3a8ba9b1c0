"""Reads a TOML table key by key while collecting problems.

Problems have the form ``FILE: key: found X; expected Y``, and include unknown keys. They name a key
as it was written, so that the user can search for it. Invalid content never raises an exception:
reading continues with a placeholder value, so that the user sees every problem at once. Effective
values, including defaults, are recorded for ``crowd check``.
"""

from __future__ import annotations

import re
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.config import environment
from crowd.config.toml_values import format_key, format_value
from crowd.config.value_type import (
    TEXT_MAX,
    ExplainedValueError,
    Interpolation,
    InvalidArrayElementError,
)
from crowd.model.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from crowd.config.value_type import ValueType

REQUIRED: Final = object()
"""Sentinel default for a mandatory key."""

PEM_BEGIN: Final = "-----BEGIN "

_URL: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*:/*)?([^/?#\\]*)(.*)", re.DOTALL)

_FORMATTED_MAX: Final = 120
"""Maximum characters of a value quoted in a problem, to keep the message on one line."""


class EffectiveSetting(msgspec.Struct, frozen=True):
    """A key's effective setting: its full name, its value as TOML, and whether that is the default.

    This is the output of ``crowd check --json``. ``expected`` describes the valid values,
    ``default`` is a TOML value, `REQUIRED` or None, and ``about`` is the Markdown help text.
    """

    key: str
    value: str
    is_default: bool
    expected: str
    default: object
    about: str


class TomlTable(dict[str, Any]):
    """The content of a table under the current key names, and how the user wrote those keys."""

    def __init__(self) -> None:
        super().__init__()
        self.written_as: dict[str, str] = {}
        """The old name under which a key was written."""
        self.conflicts: dict[str, str] = {}
        """The old names that were written beside their new name, and that new name."""
        self.origins: dict[str, str] = {}
        """The full name of the flag, or the key in another table, that set a key."""

    def override(self, name: str, value: Any, origin: str) -> None:
        self[name], self.origins[name] = value, origin


@dataclass
class ConfigReport:
    """The problems, warnings and settings of one file, in the order in which keys were read.

    `source` names the file in messages. Relative paths in it are resolved against `directory`.
    Without `getenv`, ``${NAME}`` is ordinary text. `secret_warning` returns what is suspicious about
    the secret that a reference names, or "". `renamed_keys` is `crowd.config.aliases.RENAMED_KEYS`,
    and `advise_on_unknown_key` is that of `crowd.config.suggestions`.
    `files` collects the paths of the files that values name, which are not resolved.
    """

    source: str
    directory: Path = Path()
    getenv: Callable[[str], str | None] | None = None
    secret_warning: Callable[[str], str] = lambda _: ""
    renamed_keys: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    advise_on_unknown_key: Callable[[str, str, Mapping[str, str]], str] = lambda *_: ""
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    settings: list[EffectiveSetting] = field(default_factory=list)
    variables: list[environment.VariableUse] = field(default_factory=list)
    files: set[str] = field(default_factory=set)
    has_unset_variable: bool = False

    def add_problem(self, key: str, found: str, expected: str) -> None:
        self.problems.append(f"{self.source}: {key}: found {found}; expected {expected}")

    def add_conflict(self, old_key: str, new_name: str) -> None:
        self.add_problem(old_key, f"both this key and its new name, {new_name}", f"only {new_name}")

    def raise_if_invalid(self) -> None:
        if self.problems:
            raise ConfigurationError(
                tuple(self.problems), needs_environment=self.has_unset_variable
            )


class TableReader:
    """A reader for one TOML table. Call `check_unknown_keys` after reading it."""

    def __init__(
        self, content: dict[str, Any], prefix: str, report: ConfigReport, written_prefix: str = ""
    ) -> None:
        """`prefix` is the table's full name, and `written_prefix` the same as the user wrote it."""
        self._content = content
        self._spelling = content if isinstance(content, TomlTable) else TomlTable()
        self._prefix = prefix
        self._written_prefix = written_prefix or prefix
        self.report = report
        self._read_keys: list[str] = []
        self._canonical_values: dict[str, Any] = {}
        self._formatters: dict[str, Callable[[object], str]] = {}
        self._tables: dict[str, TableReader] = {}
        self._array_items: list[TableReader] = []
        self._is_checked = False

    def qualified_key(self, name: str) -> str:
        """Return the full dotted name of a key in this table, as the user wrote it."""
        written = self._spelling.written_as.get(name, name)
        return self._spelling.origins.get(name) or _join(self._written_prefix, written)

    def has(self, name: str) -> bool:
        return name in self._content

    def unvalidated_string(self, name: str) -> str:
        """Return a key's value with variables expanded, or "" if it is absent or not a string."""
        value = self._content.get(name)
        if not isinstance(value, str):
            return ""
        with suppress(environment.InterpolationError):  # `read` reports it
            return str(self._interpolate(value, Interpolation.EVERYWHERE, name))
        return value

    def canonical_content(self) -> dict[str, Any]:
        """Return a valid table's values, expanded and in the spelling that every release accepts."""
        return {
            name: self._tables[name].canonical_content()
            if name in self._tables
            else self._canonical_values[name]
            for name in self._content
        }

    def read(self, key_name: str, type_: ValueType[Any], default: object, help_text: str) -> Any:
        """Parse and return a key's value, or the type's placeholder if it is invalid.

        `default` applies if the key is absent: a TOML value, `REQUIRED`, or None to return None.
        """
        is_default = key_name not in self._content
        if is_default and default is None:
            self.list_absent_key_in_report(key_name, help_text, type_.expected)
            return None
        self._read_keys.append(key_name)
        self._formatters[key_name] = type_.format_invalid or format_for_error
        if is_default and default is REQUIRED:
            self.add_problem(key_name, type_.expected)
            return type_.placeholder
        written: Any = self._content.get(key_name, default)
        is_text = type_.json_schema.get("type") not in ("integer", "number", "boolean")
        if not is_text and isinstance(written, str) and environment.first_variable(written):
            self.add_problem(key_name, f"{type_.expected}; variables work only in text settings")
            return type_.placeholder
        try:
            value = self._interpolate(written, type_.interpolation, key_name)
        except environment.InterpolationError as error:
            self.add_problem(key_name, error.args[1], found=error.args[0])
            self.report.has_unset_variable = True
            return type_.placeholder
        try:
            self._canonical_values[key_name] = type_.canonical(value)
            parsed = type_.parse(self._canonical_values[key_name])
        except (ValueError, TypeError) as error:
            self.add_problem(key_name, type_.expected, found=_describe_invalid(type_, value, error))
            return type_.placeholder
        if not is_default:
            self._warn_about_strings(key_name, written, type_)
            self.report.files.update(_named_files(self._canonical_values[key_name], type_))
        key = _join(self._prefix, key_name)
        # Variables stay unexpanded in a value that may be secret, because settings go to CI logs.
        shown = written if type_.format_invalid else value
        setting = EffectiveSetting(
            key, format_value(shown), is_default, type_.expected, default, help_text
        )
        self.report.settings.append(setting)
        return str(self.report.directory.absolute() / parsed) if type_.is_local_path else parsed

    def _interpolate(self, value: Any, where: Interpolation, key_name: str) -> Any:
        def on_use(use: environment.VariableUse) -> None:
            self.report.variables.append(use._replace(key=_join(self._prefix, key_name)))

        getenv = self.report.getenv
        if getenv is None:
            return value
        return environment.map_strings(
            value,
            lambda text: (
                environment.expand_variables(text, getenv, on_use)
                if is_interpolated(text, where)
                else text
            ),
        )

    def _warn_about_strings(self, name: str, written: Any, type_: ValueType[Any]) -> None:
        """Warn about literal or empty variables in a valid value, and about suspicious secrets."""
        getenv, where = self.report.getenv, type_.interpolation
        if getenv is None:
            return
        if type_.is_local_path and self._canonical_values[name].partition("/")[0] == "~":
            self.warn(name, "starts with ~, which is used literally; write ${HOME}")
        for text in environment.strings_in(written):
            if not is_interpolated(text, where):
                if variable := environment.first_variable(text):
                    warning = f"contains {variable}, which is used literally in this key"
                    if where is Interpolation.SECRET_PATHS:
                        warning += '; to read a variable, write "env:NAME" as the whole value'
                    self.warn(name, warning)
            elif environment.has_malformed_variable(text):
                self.warn(name, "contains a literal ${; write ${NAME} or ${NAME:-default}")
            else:
                self._warn_about_expansion(name, text, getenv)
        if where is not Interpolation.NOWHERE:
            for text in environment.strings_in(self._canonical_values[name]):
                is_reference = text.startswith(("file:/", "env:"))
                if is_reference and (warning := self.report.secret_warning(text)):
                    self.warn(name, warning)

    def _warn_about_expansion(
        self, name: str, text: str, getenv: Callable[[str], str | None]
    ) -> None:
        for variable in dict.fromkeys(environment.empty_variables(text, getenv)):
            advice = f"set it, or write ${{{variable}:-}} if it may be empty"
            self.warn(name, f"uses the environment variable {variable}, which is empty; {advice}")
        with suppress(environment.InterpolationError):  # a table's keys are not expanded
            if environment.has_unbraced_variable(environment.expand_variables(text, getenv)):
                self.warn(name, "contains $NAME or {$NAME}, which is used literally; write ${NAME}")

    def subtable(self, name: str) -> TableReader:
        """Return the subtable `name`, empty if absent. Repeated calls return the same object."""
        if name in self._tables:
            return self._tables[name]
        self._read_keys.append(name)
        content = self._content.get(name, {})
        if not isinstance(content, dict):
            self.add_problem(name, "a table", found=format_with_strings_redacted(content))
            content = {}
        table = self._tables[name] = TableReader(
            content, _join(self._prefix, name), self.report, self.qualified_key(name)
        )
        return table

    def resolve_dotted_key(self, dotted_key: str) -> tuple[TableReader, str]:
        """Return the subtable that holds a key such as ``auth.oauth2.scopes``, and its last part."""
        name, _, rest = dotted_key.partition(".")
        return self.subtable(name).resolve_dotted_key(rest) if rest else (self, name)

    def table_array(self, name: str) -> list[TableReader]:
        """Return an array of tables, each labelled in messages by its name, path or number."""
        self._read_keys.append(name)
        contents = self._content.get(name, [])
        if not isinstance(contents, list) or not all(isinstance(c, dict) for c in contents):
            header = re.sub(r"\[.*?\]", "", self.qualified_key(name))
            expected = f"an array of tables, written as [[{header}]]"
            self.add_problem(name, expected, found=format_with_strings_redacted(contents))
            return []
        tables = []
        for number, content in enumerate(contents, 1):
            # Only routes are labelled by path, since a consumer's path may contain a secret.
            by_path = content.get("path", number) if name == "route" else number
            label = content.get("name", by_path)
            label = label if isinstance(label, str) and label.isprintable() else number
            tables.append(TableReader(content, f"{self.qualified_key(name)}[{label}]", self.report))
        self._array_items += tables
        return tables

    def add_problem(self, name: str, expected: str, *, found: str | None = None) -> None:
        """Record a problem with a key. `found` defaults to the key's formatted value."""
        if found is None:
            formatter = self._formatters.get(name, format_for_error)
            found = formatter(self._content[name]) if name in self._content else "nothing"
        self.report.add_problem(self.qualified_key(name), found, expected)

    def warn(self, name: str, predicate: str) -> None:
        """Record a warning that consists of the key's full name followed by `predicate`."""
        self.report.warnings.append(f"{self.qualified_key(name)} {predicate}")

    def warn_no_effect(self, name: str, reason: str) -> None:
        """Warn that a key has no effect, if the file sets it."""
        if self.has(name):
            self.warn(name, f"has no effect because {reason}")

    def list_absent_key_in_report(
        self,
        name: str,
        help_text: str = "",
        valid_values_text: str = "",
        value_text: str = "not set",
    ) -> None:
        """Add a key that is absent and has no default to the settings that ``crowd check`` prints."""
        self._read_keys.append(name)
        key = _join(self._prefix, name)
        self.report.settings.append(
            EffectiveSetting(key, value_text, True, valid_values_text, None, help_text)
        )

    def check_unknown_keys(self) -> None:
        """Report every key that was not read, in this table and its subtables."""
        if self._is_checked:
            return
        self._is_checked = True
        for old, new in self._spelling.conflicts.items():
            self.report.add_conflict(self.qualified_key(old), new)
        for name in self._content:
            if name not in self._read_keys:
                self._report_unknown_key(name)
        for table in (*self._tables.values(), *self._array_items):
            table.check_unknown_keys()

    def _report_unknown_key(self, name: str) -> None:
        path = re.sub(r"\[.*?\](?=\.|$)", "", self._prefix)
        renamed = self.report.renamed_keys.get(path, {})
        known = {key: key for key in self._read_keys}
        known |= {old: new for old, new in renamed.items() if new in known}
        advice = self.report.advise_on_unknown_key(path, name, known)
        advice = advice or "expected one that `crowd schema` lists"
        key = self.qualified_key(name)
        self.report.problems.append(f"{self.report.source}: {key}: found an unknown key; {advice}")


def _join(prefix: str, name: str) -> str:
    return f"{prefix}.{format_key(name)}" if prefix else format_key(name)


def is_interpolated(text: str, where: Interpolation) -> bool:
    is_path = where is Interpolation.SECRET_PATHS and text.startswith("file:")
    return is_path or where is Interpolation.EVERYWHERE


def _named_files(value: Any, type_: ValueType[Any]) -> list[str]:
    """Return the paths of the files that a valid value names, directly or as secret references."""
    if type_.is_input_file:
        return [value]
    if type_.interpolation is Interpolation.NOWHERE:
        return []
    # Only a key for secrets accepts a relative reference.
    prefix = "file:" if type_.interpolation is Interpolation.SECRET_PATHS else "file:/"
    strings = environment.strings_in(value)
    return [text.removeprefix("file:") for text in strings if text.startswith(prefix)]


def _has_overlong_string(value: object) -> bool:
    if isinstance(value, dict):
        return _has_overlong_string([*value, *value.values()])
    if isinstance(value, list):
        return any(map(_has_overlong_string, value))
    return isinstance(value, str) and len(value) > TEXT_MAX


def _describe_invalid(type_: ValueType[Any], value: Any, error: Exception) -> str:
    if not isinstance(error, ExplainedValueError) and _has_overlong_string(value):
        error = ExplainedValueError(f"has a string of more than {TEXT_MAX:,} characters")
    if isinstance(error, ExplainedValueError):
        return f"{(type_.format_invalid or format_for_error)(value)}, {error}"
    if type_.format_invalid:
        return type_.format_invalid(value)
    if isinstance(error, InvalidArrayElementError) and isinstance(value, list) and len(value) > 1:
        return f"[…, {format_for_error(error.args[0])}, …]"
    return format_for_error(value)


def repeated_strings(strings: Iterable[str]) -> list[str]:
    """Return the non-empty strings that occur more than once, sorted."""
    return sorted(text for text, count in Counter(strings).items() if text and count > 1)


def format_for_error(value: object) -> str:
    """Format a value as TOML, on one line of limited length. PEM is withheld: it may be a key."""
    text = format_value(value)
    return "the contents of a PEM file" if PEM_BEGIN in text else _truncate(text)


def format_redacted(_: object) -> str:
    """Return a fixed placeholder to show in error messages instead of a possibly secret value."""
    return "a redacted value"


def format_with_strings_redacted(value: object) -> str:
    """Format a value's type and keys, omitting strings because they may be secrets."""
    if isinstance(value, dict) and value:
        return _truncate("{ " + ", ".join(f"{format_key(key)} = …" for key in value) + " }")
    if isinstance(value, str | list) and value:
        return "a string" if isinstance(value, str) else "an array"
    return format_value(value)


def format_url_redacted(value: object) -> str:
    """Format a possibly invalid URL as scheme, host and port only. The rest may be secret."""
    match = _URL.match(value) if isinstance(value, str) else None
    if match is None:
        return format_with_strings_redacted(value)
    scheme, host, rest = match[1] or "", match[2], match[3]
    if re.search(r"[=;\s]", host.strip()):  # such as "host=db password=..."
        return format_redacted(value)
    if "@" in str(value):  # the end of an embedded password is ambiguous
        host = "…@…"
    return format_for_error(scheme + host + ("/…" if rest.strip("/") else rest))


def _truncate(text: str) -> str:
    """Also cut off what looks like a header's value, which may be a credential in the wrong place."""
    text = re.sub(
        r'(?i)("[\w-]+: |"[\w-]*(?:authorization|-key|-token)[:=])(?:[^"\\]|\\.)+"', r'\1…"', text
    )
    return text if len(text) <= _FORMATTED_MAX else text[:_FORMATTED_MAX] + "…"
