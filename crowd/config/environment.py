"""Interpolation of environment variables in configuration values, with the syntax of Compose.

``${NAME}`` is the variable's value. ``${NAME:-default}`` is `default` if the variable is unset or
empty. ``$${NAME}`` is the literal text ``${NAME}``. Any other ``$`` is an ordinary character.

Strings are expanded after the TOML is parsed, and only once, so a variable can neither add keys nor
refer to another variable.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_VARIABLE: Final = re.compile(r"\$(\$?)\{([A-Za-z_][A-Za-z0-9_]*)(?::-([^{}]*))?\}")
_ANY_VARIABLE: Final = re.compile(r"\$\{(\w*(?:[:.]\w+)*)")
"""Also matches other programs' syntax, such as the OpenTelemetry Collector's ``${env:NAME}``."""
_UNBRACED_VARIABLE: Final = re.compile(r"\$[A-Z_][A-Z0-9_]*\b|\{\$\w+(?::[^{}]*)?\}")
"""The shell's ``$NAME`` and Caddy's ``{$NAME}``. Lower case is normal in URLs, as in ``/$batch``."""


class InterpolationError(ValueError):
    """A value cannot be expanded. The arguments say what was found and what was expected."""


class VariableUse(NamedTuple):
    """One expansion of a variable, and whether it gave the default or, lacking one, was empty.

    ``key`` is the full name of its option, such as ``consumer[api].retry.max_duration``.
    """

    name: str
    is_default: bool
    is_empty: bool = False
    key: str = ""

    @property
    def has_value(self) -> bool:
        return not (self.is_default or self.is_empty)


def expand_variables(
    text: str,
    getenv: Callable[[str], str | None],
    on_use: Callable[[VariableUse], None] = lambda _: None,
) -> str:
    """Return `text` with its variables replaced. Raises InterpolationError."""

    def value_of(match: re.Match[str]) -> str:
        is_escaped, name, default = match.groups()
        if is_escaped:
            return match[0][1:]
        value = getenv(name)
        on_use(
            VariableUse(
                name,
                is_default=default is not None and not value,
                is_empty=default is None and not value,
            )
        )
        if default is not None:
            return value or default
        if value is None:
            raise InterpolationError(
                f"${{{name}}}, but the environment variable {name} is not set",
                f"it to be set, a default as in ${{{name}:-value}}, or $${{{name}}} for the literal text",
            )
        return value

    return _VARIABLE.sub(value_of, text)


def escape_variables(text: str) -> str:
    """Return the text that `expand_variables` turns into `text`."""
    return _VARIABLE.sub(lambda match: f"${match[0]}", text)


def has_malformed_variable(text: str) -> bool:
    """Return whether `text` has something like ``${NAME-default}``, which stays literal."""
    return "${" in _VARIABLE.sub("", text)


def has_unbraced_variable(text: str) -> bool:
    """Return whether `text` has ``$NAME`` or ``{$NAME}``, which stay literal."""
    return _UNBRACED_VARIABLE.search(text) is not None


def empty_variables(text: str, getenv: Callable[[str], str | None]) -> Iterator[str]:
    """Yield the names of the variables in `text` that are empty and have no default."""
    for match in _VARIABLE.finditer(text):
        is_escaped, name, default = match.groups()
        if not is_escaped and default is None and getenv(name) == "":
            yield name


def first_variable(text: str) -> str | None:
    """Return the first ``${...}`` of any syntax in `text`, without its default, or None."""
    match = _ANY_VARIABLE.search(text)
    return None if match is None else f"${{{match[1]}}}"


def map_strings(value: Any, convert: Callable[[str], str]) -> Any:
    """Apply `convert` to a string, or to the strings directly in an array or a table."""
    if isinstance(value, list):
        return [convert(each) if isinstance(each, str) else each for each in value]
    if isinstance(value, dict):
        return {key: convert(v) if isinstance(v, str) else v for key, v in value.items()}
    return convert(value) if isinstance(value, str) else value


def strings_in(value: Any) -> Iterator[str]:
    """Yield every string in a valid TOML value, including the keys of its tables."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict):
        yield from strings_in([*value, *value.values()])
    elif isinstance(value, list):
        for each in value:
            yield from strings_in(each)
