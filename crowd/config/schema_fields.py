"""Lists the fields that a JSON Schema declares, as the pointers of ``json:`` selectors. No I/O."""

from __future__ import annotations

import json
from collections import deque
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from crowd.model.selector import ANY_ITEM

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.config.policy import AdmissionPolicy

SUBSCHEMAS_MAX: Final = 4_096
"""References can multiply a schema's fields. The outermost ones are visited first."""
_POINTER_LENGTH_MAX: Final = 256

_SAME_VALUE: Final = ("allOf", "anyOf", "oneOf", "then", "else")
_ITEMS: Final = ("items", "prefixItems", "contains")


def schema_digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()


def fields_by_schema(policies: Iterable[AdmissionPolicy]) -> dict[str, tuple[str, ...]]:
    texts = {each.content.schema_text for each in policies if each.content}
    return {schema_digest(x): declared_fields(json.loads(x)) for x in sorted(filter(None, texts))}


def declared_fields(root: object) -> tuple[str, ...]:
    """Follow a recursive reference only once."""
    found, pending = set[str](), deque([("", root, frozenset[str]())])
    room = SUBSCHEMAS_MAX
    while pending:
        pointer, schema, followed = pending.popleft()
        if schema is False or len(pointer) > _POINTER_LENGTH_MAX:
            continue
        found.add(pointer)
        if room and isinstance(schema, dict):
            children = [(pointer + step, each, followed) for step, each in _subschemas(schema)]
            if isinstance(reference := schema.get("$ref"), str) and reference not in followed:
                children.append((pointer, _resolve(reference, root), followed | {reference}))
            pending.extend(children[:room])
            room = max(0, room - len(children))
    return tuple(sorted(found - {""}))


def _subschemas(schema: dict[str, Any]) -> Iterator[tuple[str, object]]:
    properties = schema.get("properties")
    fields = {x: True for x in _as_list(schema.get("required")) if isinstance(x, str)}
    for name, each in (fields | properties if isinstance(properties, dict) else fields).items():
        if name.isprintable():  # or else no selector can name it
            yield "/" + name.replace("~", "~0").replace("/", "~1"), each
    for step, keywords in (("", _SAME_VALUE), (f"/{ANY_ITEM}", _ITEMS)):
        yield from ((step, each) for x in keywords for each in _as_list(schema.get(x)))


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
