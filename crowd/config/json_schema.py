"""JSON Schema validation that is safe for untrusted input. Wraps jsonschema-rs; no I/O.

Drafts 4 to 2020-12 are supported. Every ``$ref`` must resolve within the schema, since nothing is
fetched. Patterns must suit a linear-time regex engine, since producers control the matched text.

Two library features let a crafted document consume excessive time, and are replaced here:

- ``uniqueItems`` uses a hash that treats integers as doubles and ignores nesting, and then compares
  colliding items pairwise.
- When no alternative of ``anyOf`` or ``oneOf`` matches, the library collects every error of every
  alternative, recursively.

The library is an optional extra, imported only when a schema is configured.
docs/internals/decisions/0017-checking-content.md compares it with the alternatives.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, Never

import msgspec

_MESSAGE_MAX: Final = 300
"""Maximum characters of a validation error in a response. The error may quote the request."""

POINTER_MAX: Final = 1024
"""Maximum characters of a JSON pointer in a response. Its names also come from the request."""

_NAME_MAP_KEYWORDS: Final = frozenset({
    "properties", "patternProperties", "dependencies", "dependentSchemas", "definitions", "$defs",
})  # fmt: skip
_DATA_KEYWORDS: Final = frozenset({"const", "enum", "default", "examples"})
_UNION_MESSAGES: Final = {
    "anyOf": "the value does not match any schema in anyOf",
    "oneOf": "the value does not match exactly one schema in oneOf",
}


class SchemaViolation(NamedTuple):
    """Where (RFC 6901) and why a document is invalid. The pointer is None if unknown or too long."""

    json_pointer: str | None
    message: str


@dataclass
class Schema:
    """A compiled JSON Schema. `_validator` decides validity, and `_explainer` finds the reason."""

    _validator: Any
    _explainer: Any | None
    _error_type: type[Exception]

    def first_violation(self, value: Any) -> SchemaViolation | None:
        if self._validator.is_valid(value):
            return None
        try:
            if self._explainer is not None:
                self._explainer.validate(value)
        except self._error_type as error:
            pointer = format_json_pointer(error.instance_path)  # type: ignore[attr-defined]  # the library's
            detail = _describe_validation_error(error)
            detail = detail if len(detail) <= _MESSAGE_MAX else detail[:_MESSAGE_MAX] + "…"
            if len(pointer) > POINTER_MAX:
                detail += f"; its JSON pointer is longer than {POINTER_MAX:,} characters"
                return SchemaViolation(None, detail)
            return SchemaViolation(pointer, detail)
        return SchemaViolation(None, "the value does not match the schema")


def compile_schema(text: str) -> Schema:
    """Compile a schema from JSON text. Raises ValueError with the reason if it is invalid."""
    try:
        import jsonschema_rs  # noqa: PLC0415  optional dependency
    except ImportError:
        raise ValueError(
            "jsonschema-rs is not installed (run pip install 'jsonschema-rs==0.61.*')"
        ) from None
    try:
        document = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"invalid JSON ({error})") from None
    if type(document) not in {dict, bool}:
        raise ValueError("JSON that is neither an object nor a boolean")
    build_validator = partial(
        jsonschema_rs.validator_for,
        retriever=_reject_remote_ref,
        pattern_options=jsonschema_rs.RegexOptions(),
        keywords={"uniqueItems": _UniqueItemsValidator},
    )
    try:
        validator = build_validator(document)
    except (jsonschema_rs.ValidationError, jsonschema_rs.ReferencingError, ValueError) as error:
        detail = str(error).partition("\n")[0]
        raise ValueError(f"an invalid or unsupported schema ({detail[:_MESSAGE_MAX]})") from None
    try:
        simplified = _schema_with_terse_union_errors(
            document, keep_annotations="unevaluated" in text
        )
        explainer = build_validator(simplified)
    except jsonschema_rs.ValidationError, jsonschema_rs.ReferencingError, RecursionError:
        explainer = (
            None  # a $ref points into an alternative that `_schema_with_terse_union_errors` moved
        )
    return Schema(validator, explainer, jsonschema_rs.ValidationError)


class _UniqueItemsValidator:
    """A linear-time implementation of the ``uniqueItems`` keyword."""

    def __init__(self, parent: Any, enabled: bool, path: Any) -> None:  # noqa: FBT001  library API
        del parent, path
        self._enabled = enabled

    def validate(self, value: Any) -> None:
        if self._enabled and type(value) is list and len(value) > 1 and not _are_unique(value):
            raise ValueError("the array has duplicate items")


def _parse_json_number(text: str) -> int | float:
    value = float(text)
    return int(value) if value.is_integer() else value


_encode: Final = msgspec.json.Encoder(order="sorted").encode
_decode: Final = msgspec.json.Decoder(float_hook=_parse_json_number).decode


def _are_unique(items: list[Any]) -> bool:
    """Return whether all items are distinct. Numbers compare by value, so 1.0 equals 1."""
    if all(type(each) is str for each in items):
        return len(set(items)) == len(items)
    # Compare as JSON text. Python randomizes the hashes of strings, but those of numbers are
    # predictable and could be made to collide.
    return len(set(map(_encode, _decode(_encode(items))))) == len(items)


def _schema_with_terse_union_errors(schema: Any, *, keep_annotations: bool) -> Any:
    """Return an equivalent schema whose ``anyOf`` and ``oneOf`` fail without collecting errors.

    Set `keep_annotations` if the schema uses ``unevaluatedProperties`` or ``unevaluatedItems``.
    """
    simplify = partial(_schema_with_terse_union_errors, keep_annotations=keep_annotations)
    if type(schema) is list:
        return [simplify(each) for each in schema]
    if type(schema) is not dict:
        return schema
    rewritten: dict[str, Any] = {}
    unions: list[dict[str, Any]] = []
    for key, value in schema.items():
        if key in _UNION_MESSAGES and type(value) is list:
            # Under `not`, only validity is computed. But `not` also discards the annotations that
            # the "unevaluated" keywords need, so `if` is added to produce them.
            unions.append({"not": {"not": {key: value}}})
            if keep_annotations:
                unions.append({"if": {key: value}})
        elif key in _NAME_MAP_KEYWORDS and type(value) is dict:
            rewritten[key] = {name: simplify(each) for name, each in value.items()}
        else:
            rewritten[key] = value if key in _DATA_KEYWORDS else simplify(value)
    if unions:
        rewritten["allOf"] = [*rewritten.get("allOf", ()), *unions]
    return rewritten


def _describe_validation_error(error: Any) -> str:
    """Return the library's error message, or a fixed one for a failed ``anyOf`` or ``oneOf``."""
    if error.kind.name == "not" and type(error.kind.schema) is dict:
        inner = error.kind.schema.get("not")
        for key, detail in _UNION_MESSAGES.items():
            if type(inner) is dict and inner.keys() == {key}:
                return detail
    return str(error.message)


def format_json_pointer(path: list[str | int]) -> str:
    """Format a path in a document as a JSON pointer (RFC 6901)."""
    return "".join(f"/{str(part).replace('~', '~0').replace('/', '~1')}" for part in path)


def _reject_remote_ref(uri: str) -> Never:
    raise ValueError(f"remote reference {uri} is not supported; include it in the schema")
