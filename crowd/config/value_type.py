"""`ValueType`, which validates and describes a configuration value, and factories for common ones.

A factory derives the validation and its description from the same limits, so the two cannot
diverge. All limits are inclusive.
"""

from __future__ import annotations

import enum
import re
from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.model.units import DURATION_UNITS, SIZE_UNITS, parse_duration_us, parse_size_bytes

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


TEXT_MAX: Final = 4_096
"""Maximum characters in a string, as in a replicated definition (`crowd.model.command`)."""

_ITEMS_MAX: Final = 1_024
"""Default maximum array length, well above any realistic use."""


class InvalidArrayElementError(ValueError):
    """An array in the configuration has an invalid element, which is the error's argument."""


class ExplainedValueError(ValueError):
    """A value is invalid for a reason that is hard to see. The reason never quotes the value.

    The error message reads "found VALUE, `subject` `predicate`".
    """

    def __init__(self, predicate: str, subject: str = "which") -> None:
        super().__init__(f"{subject} {predicate}")
        self.predicate = predicate


class Interpolation(enum.Enum):
    """Where in a value ``${NAME}`` is replaced by an environment variable."""

    EVERYWHERE = enum.auto()
    SECRET_PATHS = enum.auto()
    """Only in ``file:`` references, so that a secret itself never enters the log."""
    NOWHERE = enum.auto()
    """In selectors, patterns and response bodies the text may be meant literally."""


STRING_SCHEMA: Final = {"type": "string"}
STRINGS_SCHEMA: Final = {"type": ["array", "string"], "items": STRING_SCHEMA}
STRING_TABLE_SCHEMA: Final = {"type": "object", "additionalProperties": STRING_SCHEMA}


def as_array(value: Any) -> Any:
    """Return a lone string as an array of one element, and any other value unchanged."""
    return [value] if isinstance(value, str) else value


def _as_toml(value: Any) -> Any:
    return list(value) if isinstance(value, tuple) else value


class ValueType[T](msgspec.Struct, frozen=True):
    """The parser of one kind of TOML value, such as a URL or a size, and its error message.

    - ``expected``: describes valid values, in error messages and in the reference.
    - ``placeholder``: replaces an invalid value, so that parsing can continue after an error.
    - ``parse``: converts a TOML value, or raises ValueError or TypeError.
    - ``format``: converts a parsed value back to a TOML value.
    - ``format_invalid``: formats an invalid value for an error message without revealing secrets.
    - ``is_local_path``: the value is resolved against the configuration file's directory.
    - ``is_input_file``: the value is the path of a file that the node reads.
    - ``canonical``: converts a value to the one spelling that is parsed and stored, which is that
      of the oldest release. For example, the statuses ``[422]`` become ``["422"]``.
    - ``json_schema``: describes valid values to an editor. It may accept more than ``parse``.
    - ``since_format``: the log format that a parsed value needs, if its key needs an older one.
    """

    expected: str
    placeholder: T
    parse: Callable[[Any], T]
    format_invalid: Callable[[object], str] | None = None
    is_local_path: bool = False
    canonical: Callable[[Any], Any] = lambda value: value
    interpolation: Interpolation = Interpolation.EVERYWHERE
    json_schema: Mapping[str, Any] = msgspec.field(default_factory=lambda: STRING_SCHEMA)
    since_format: Callable[[T], int] = lambda _: 0
    format: Callable[[T], Any] = _as_toml
    is_input_file: bool = False

    def map[U](self, convert: Callable[[T], U]) -> ValueType[U]:
        """Return a type that accepts the same values, and applies `convert` after parsing."""
        return self.replace(
            placeholder=convert(self.placeholder), parse=lambda value: convert(self.parse(value))
        )

    def replace(self, **changes: Any) -> ValueType[Any]:
        return msgspec.structs.replace(self, **changes)


def integer_type(minimum: int, maximum: int, valid_values_text: str = "") -> ValueType[int]:
    return ValueType(
        valid_values_text or f"a whole number from {minimum:,} to {maximum:,}",
        0,
        parser_from_predicate(lambda value: type(value) is int and minimum <= value <= maximum),
        json_schema={"type": "integer", "minimum": minimum, "maximum": maximum},
    )


def float_type(minimum: float, maximum: int, expected_suffix: str = "") -> ValueType[float]:
    check = parser_from_predicate(
        lambda value: type(value) in {int, float} and minimum <= value <= maximum
    )
    expected = f"a number from {minimum:,} to {maximum:,}{expected_suffix}"
    schema = {"type": "number", "minimum": minimum, "maximum": maximum}
    return ValueType(expected, 1.0, lambda value: float(check(value)), json_schema=schema)


def size_bytes_type(minimum: str, maximum: str) -> ValueType[int]:
    """Return a `ValueType` that parses a size such as "1 MiB" to bytes, between two such sizes."""
    return _quantity_type("size", parse_size_bytes, SIZE_UNITS, minimum, maximum)


def duration_us_type(minimum: str, maximum: str) -> ValueType[int]:
    """Return a `ValueType` that parses a duration such as "5 min" to microseconds, within limits."""
    return _quantity_type("duration", parse_duration_us, DURATION_UNITS, minimum, maximum)


def duration_s_type(minimum: str, maximum: str, expected_suffix: str = "") -> ValueType[float]:
    """Return a `ValueType` that parses a duration such as "5 min" to seconds, within limits."""
    in_us = duration_us_type(minimum, maximum)
    return ValueType(in_us.expected + expected_suffix, 0.0, lambda value: in_us.parse(value) / 1e6)


def _quantity_type(
    quantity_name: str,
    parse_amount: Callable[[Any], int],
    ascending_units: Mapping[str, int],
    minimum_with_unit: str,
    maximum_with_unit: str,
) -> ValueType[int]:
    low, high = parse_amount(minimum_with_unit), parse_amount(maximum_with_unit)
    check = parser_from_predicate(lambda amount: low <= amount <= high)
    expected = f'a {quantity_name} from "{minimum_with_unit}" to "{maximum_with_unit}"'

    def format_amount(amount: int) -> str:
        if amount == low:  # zero would fit every unit
            return minimum_with_unit
        unit = [name for name, size in ascending_units.items() if amount % size == 0][-1]
        return f"{amount // ascending_units[unit]} {unit}"

    return ValueType(expected, 0, lambda value: check(parse_amount(value)), format=format_amount)


def enum_type(*choices: str, if_invalid: str = "") -> ValueType[str]:
    """Return a `ValueType` that accepts only the strings `choices`.

    After reporting an invalid value, parsing continues with `if_invalid` or the first choice.
    """
    *others, last = (f'"{choice}"' for choice in choices)
    expected = f"{', '.join(others)} or {last}"
    return ValueType(
        expected,
        if_invalid or choices[0],
        parser_from_predicate(lambda value: value in choices),
        json_schema={"type": "string", "enum": list(choices)},
    )


def regex_type(expected: str, pattern: str) -> ValueType[str]:
    return ValueType(expected, "", regex_parser(pattern))


def array_type(
    items_description: str,
    parse_item: Callable[[Any], str],
    length_min: int = 0,
    length_max: int = _ITEMS_MAX,
    format_invalid: Callable[[object], str] | None = None,
) -> ValueType[tuple[str, ...]]:
    """Return a `ValueType` for arrays without duplicates, or one string instead of an array.

    `items_description` is in the plural.
    """
    count = f"{length_min} to {length_max} " if length_min else f"at most {length_max} "
    description = f"an array of {count if length_max < _ITEMS_MAX else ''}{items_description}"
    return ValueType(
        description, (), array_parser(parse_item, length_min, length_max), format_invalid,
        canonical=as_array, json_schema=STRINGS_SCHEMA,
    )  # fmt: skip


def array_parser(
    parse_item: Callable[[Any], str], length_min: int, length_max: int
) -> Callable[[Any], tuple[str, ...]]:
    """Return a parser for arrays of `length_min` to `length_max` distinct items."""

    def parse(value: Any) -> tuple[str, ...]:
        if type(value) is not list or not length_min <= len(value) <= length_max:
            raise ValueError
        parsed = []
        for item in value:
            try:
                parsed.append(parse_item(item))
            except ValueError, TypeError:
                raise InvalidArrayElementError(item) from None
        if len(set(parsed)) != len(parsed):
            raise ValueError
        return tuple(parsed)

    return parse


def regex_parser(pattern: str) -> Callable[[Any], str]:
    """Return a parser that accepts only strings that match `pattern` in full."""
    matches = re.compile(pattern).fullmatch
    return parser_from_predicate(lambda value: type(value) is str and matches(value))


def parser_from_predicate(is_valid: Callable[[Any], object]) -> Callable[[Any], Any]:
    """Return a parser that returns a value unchanged if `is_valid`, and else raises ValueError."""

    def parse(value: Any) -> Any:
        if not is_valid(value):
            raise ValueError
        return value

    return parse
