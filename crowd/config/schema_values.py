"""The scalar values that a JSON Schema declares for one field, as the texts that a filter matches. No I/O."""

from __future__ import annotations

import json
import re
from enum import IntEnum
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from crowd.model.message_filter import ANY_VALUE

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.model.message_filter import FilterCondition

VALUES_MAX: Final = 512
"""A field with more values counts as any text."""

_KEYWORDS: Final = ("type", "pattern", "format")
_BOOLEANS: Final = ("true", "false")
_NUMBER: Final = re.compile(r"-?\d+(\.\d+)?([eE][-+]?\d+)?")


class Place(IntEnum):
    """The requests that a subschema describes. A nested one has the greatest place on its path."""

    ALL = 0
    ALTERNATIVE = 1
    CONDITIONAL = 2


class FieldValues(NamedTuple):
    """A value is ``listed`` once per place. ``form`` is a digest of the types, patterns and formats."""

    listed: tuple[str, ...] = ()
    admits_text: bool = True
    admits_numbers: bool = True
    form: str = ""

    def may_match(self, condition: FilterCondition) -> bool:
        if self.admits_text or ANY_VALUE in condition.globs or condition.matches(self.listed):
            return True
        return self.admits_numbers and any(
            (*condition.globs, *map(_NUMBER.fullmatch, condition.exact))
        )


def field_values(schemas: Sequence[tuple[Place, dict[str, Any]]]) -> FieldValues:
    """Combine the subschemas of one field. The result may admit more than the schema does."""
    listed, kinds, forms = list[str](), {each: set[str]() for each in Place}, set[str]()
    for place, schema in schemas:
        values, types = _values_and_open_types(schema)
        listed += values
        kinds[place].update(types, ["listed"] if values else [])
        forms.update(json.dumps([x, schema[x]]) for x in _KEYWORDS if x in schema)
        forms.update("boolean" if x in _BOOLEANS else "other" for x in values)
    own, alternatives = kinds[Place.ALL], kinds[Place.ALTERNATIVE]
    is_closed = any(x == Place.ALL and each.keys() & {"enum", "const"} for x, each in schemas)
    found = {"listed"} if is_closed and "listed" in own else alternatives or own or {"string"}
    form = sha256(repr(sorted(forms)).encode()).hexdigest()[:16] if forms else ""
    if len({*listed}) > VALUES_MAX:
        return FieldValues(form=form)
    admits_text = not found.isdisjoint({"string", "array"})
    admits_numbers = admits_text or not found.isdisjoint({"number", "integer"})
    return FieldValues(tuple(sorted(listed)), admits_text, admits_numbers, form)


def _values_and_open_types(schema: dict[str, Any]) -> tuple[list[str], set[str]]:
    values = [schema["const"]] if "const" in schema else schema.get("enum")
    if isinstance(values, list):
        scalars = (x for x in values[: VALUES_MAX + 1] if isinstance(x, str | int | float))
        # The record cannot store a lone surrogate.
        texts = (x if isinstance(x, str) else json.dumps(x) for x in scalars)
        return [each.encode(errors="replace").decode() for each in texts], set()
    declared = schema.get("type", [])
    types = {*map(str, declared if isinstance(declared, list) else [declared])} - {"null"}
    return ([*_BOOLEANS] if "boolean" in types else []), types
