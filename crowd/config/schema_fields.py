"""Lists the fields that a JSON Schema declares, as the pointers of ``json:`` selectors. No I/O."""

from __future__ import annotations

import json
import re
from collections import Counter, deque
from collections.abc import Mapping  # noqa: TC003  needed to decode the record
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import unquote

from crowd.config.schema_values import FieldValues, Place, field_values
from crowd.model.selector import ANY_ITEM

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.config.policy import AdmissionPolicy

SUBSCHEMAS_MAX: Final = 4_096
"""References can multiply a schema's fields. The outermost ones are visited first."""
_POINTER_LENGTH_MAX: Final = 256

_SAME_VALUE: Final = {
    "allOf": Place.ALL, "anyOf": Place.ALTERNATIVE, "oneOf": Place.ALTERNATIVE,
    "then": Place.CONDITIONAL, "else": Place.CONDITIONAL,
}  # fmt: skip
_ITEMS: Final = {
    "items": Place.ALL,
    "prefixItems": Place.CONDITIONAL,
    "contains": Place.CONDITIONAL,
}
_LISTED_LENGTH_MAX: Final = 131_072
"""Limits the values of one schema, because a node records them."""
_INDEX: Final = re.compile(r"(?<=/)\d+(?=/|$)")
_REQUIRED: Final = object()


class SchemaFields(NamedTuple):
    """A pointer is listed once per place, so its count falls if it leaves one alternative."""

    described: tuple[str, ...] = ()
    required: tuple[str, ...] = ()
    values: Mapping[str, FieldValues] = {}

    def values_of(self, pointer: str) -> FieldValues:
        """Return those of its items for an array, as a selector does."""
        return self.values.get(f"{pointer}/{ANY_ITEM}") or self.values.get(pointer, FieldValues())

    @property
    def pointers(self) -> set[str]:
        return {*self.described, *self.required}

    def replaced_in(self, new: SchemaFields) -> set[str]:
        """Return the fields that `new` lacks, or that give up a place while a new field gains one of that kind."""
        found, added = self.pointers - new.pointers, new.pointers - self.pointers
        for before, after in ((self.described, new.described), (self.required, new.required)):
            if added.intersection(after):
                found.update(Counter(before) - Counter(after))
        return found


def with_any_index(pointer: str) -> str:
    return _INDEX.sub(ANY_ITEM, pointer)


def schema_digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()


def fields_by_schema(policies: Iterable[AdmissionPolicy]) -> dict[str, SchemaFields]:
    texts = {each.content.schema_text for each in policies if each.content}
    return {schema_digest(x): declared_fields(json.loads(x)) for x in sorted(filter(None, texts))}


def declared_fields(root: object) -> SchemaFields:
    """Follow a recursive reference only once."""
    described, required = list[str](), list[str]()
    pending = deque([("", "", root, Place.ALL, frozenset[str]())])
    by_pointer: dict[str, list[tuple[Place, dict[str, Any]]]] = {}
    room = SUBSCHEMAS_MAX
    while pending:
        parent, step, schema, place, followed = pending.popleft()
        pointer = parent + step
        if schema is False or len(pointer) > _POINTER_LENGTH_MAX:
            continue
        if step:
            (required if schema is _REQUIRED else described).append(with_any_index(pointer))
        if room and isinstance(schema, dict):
            by_pointer.setdefault(with_any_index(pointer), []).append((place, schema))
            children = [
                (pointer, x, y, max(place, own), followed) for x, y, own in _subschemas(schema)
            ]
            if isinstance(reference := schema.get("$ref"), str) and reference not in followed:
                children.append(
                    (pointer, "", _resolve(reference, root), place, followed | {reference})
                )
            pending.extend(children[:room])
            room = max(0, room - len(children))
    # An alternative that was not visited may admit any value.
    values = dict(_limited_values(by_pointer)) if room else {}
    return SchemaFields(tuple(sorted(described)), tuple(sorted(required)), values)


def _limited_values(
    by_pointer: dict[str, list[tuple[Place, dict[str, Any]]]],
) -> Iterator[tuple[str, FieldValues]]:
    room = _LISTED_LENGTH_MAX
    for pointer, schemas in by_pointer.items():
        values = field_values(schemas)
        if (room := room - sum(len(x) or 1 for x in values.listed)) < 0:
            return
        if values != FieldValues():
            yield pointer, values


def _subschemas(schema: dict[str, Any]) -> Iterator[tuple[str, object, Place]]:
    properties = schema.get("properties")
    fields = {x: _REQUIRED for x in _as_list(schema.get("required")) if isinstance(x, str)}
    for name, each in (
        *fields.items(),
        *(properties.items() if isinstance(properties, dict) else ()),
    ):
        is_retired = isinstance(properties, dict) and _admits_no_value(properties.get(name))
        if name.isprintable() and not is_retired:  # or else no selector finds it
            yield "/" + name.replace("~", "~0").replace("/", "~1"), each, Place.ALL
    for step, keywords in (("", _SAME_VALUE), (f"/{ANY_ITEM}", _ITEMS)):
        yield from ((step, each, keywords[x]) for x in keywords for each in _as_list(schema.get(x)))


def _admits_no_value(schema: object) -> bool:
    """Return whether a field is forbidden, or can only be null."""
    if not isinstance(schema, dict):
        return schema is False
    values = [schema["const"]] if "const" in schema else schema.get("enum")
    is_null = _as_list(schema.get("type")) == ["null"] or values in ([], [None])
    return is_null or schema.get("not") in ({}, True)


def _as_list(value: object) -> list[object]:
    return value if isinstance(value, list) else [] if value is None else [value]


def _resolve(reference: str, root: object) -> object:
    """Return None unless it is a pointer through the objects of this document."""
    first, *steps = unquote(reference).split("/")
    value = root if first == "#" else None
    for each in steps:
        name = each.replace("~1", "/").replace("~0", "~")
        value = value.get(name) if isinstance(value, dict) else None
    return value
