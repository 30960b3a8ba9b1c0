"""JSON Schema (draft 7) of the configuration file, generated from the option declarations.

It is for completion in editors, so it never rejects a valid file. It cannot express most limits,
or checks across keys: ``crowd check`` remains the authority. Old names are marked deprecated.
"""

from __future__ import annotations

import re
from copy import deepcopy
from inspect import cleandoc
from typing import TYPE_CHECKING, Any, Final

from crowd.config import aliases, options, shared_file, successors
from crowd.config.schema import Option, TableSchema
from crowd.config.table_reader import REQUIRED

if TYPE_CHECKING:
    from collections.abc import Iterable

type JsonSchema = dict[str, Any]

_VARIABLE: Final = {"type": "string", "pattern": r"\$\{"}


def file_schema() -> JsonSchema:
    node = _table("node", "Settings of this node, or of all nodes in a shared file.", options.NODE)
    cluster = _table("cluster", "Omit it for a single-node cluster.", options.CLUSTER)
    member = _table(
        "node", "Settings of one node, overriding [node].", options.NODE, options.MEMBER
    )
    del member["properties"]["name"]
    member["properties"] |= {key: cluster["properties"][key] for key in shared_file.CLUSTER_KEYS}
    # A shared file has the other required keys of [cluster] in [nodes.NAME], or the reverse.
    cluster["required"] = ["name"]
    del member["required"]
    limits = (options.LIMITS, options.IDEMPOTENCY_LIMITS)
    route = _table("route", "Which requests are accepted.", options.ROUTE, options.ADMISSION)
    root = _object("Configuration of a crowd node or cluster.")
    root["properties"] = {
        "node": node,
        "nodes": {"type": "object", "additionalProperties": member},
        "cluster": cluster,
        "limits": _table("limits", "Resource limits and timeouts.", *limits),
        "notify": _table("notify", "Webhook for alerts.", options.NOTIFY),
        "route": _array(route),
        "consumer": _array(_table("consumer", "Where messages are delivered.", options.CONSUMER)),
    }
    return {"$schema": "http://json-schema.org/draft-07/schema#", "title": "crowd", **root}


def _object(description: str = "") -> JsonSchema:
    described = {"description": plain_text(description)} if description else {}
    return {**described, "type": "object", "additionalProperties": False, "properties": {}}


def _array(table: JsonSchema) -> JsonSchema:
    return {"description": table["description"], "type": "array", "items": table}


def _table(path: str, description: str, *declarations: TableSchema) -> JsonSchema:
    schema = _declared_keys(path, description, declarations)
    _add_old_names(schema, path)
    return schema


def _declared_keys(path: str, description: str, tables: Iterable[TableSchema]) -> JsonSchema:
    schema = _object(description)
    for key, entry in (item for table in tables for item in table.known.items()):
        if not isinstance(entry, Option):
            table = _declared_keys(f"{path}.{key}", entry.description, [entry])
            if f"{path}.{key}" in aliases.SHORTHANDS:
                table["type"] = ["object", "string"]
            schema["properties"][key] = _array(table) if entry.is_array else table
        elif entry.is_settable:
            *subtables, name = key.split(".")
            parent = schema
            for subtable in subtables:
                parent = parent["properties"].setdefault(subtable, _object())
            parent["properties"][name] = _option(f"{path}.{key}", entry)
            # A renamed key may be present under either name.
            is_renamed = name in aliases.RENAMED_KEYS.get(path, {}).values()
            if entry.default is REQUIRED and not (entry.only_if or is_renamed):
                parent.setdefault("required", []).append(name)
    return schema


def _option(key: str, option: Option[Any]) -> JsonSchema:
    schema: JsonSchema = dict(option.type.json_schema)
    if "enum" in schema:
        old_values = [
            {"const": old, "deprecated": True} for old in aliases.RENAMED_VALUES.get(key, ())
        ]
        schema = {"anyOf": [schema, *old_values, _VARIABLE]}
    if option.is_superseded:
        old = key.removeprefix("consumer.")
        successor = next(new for new, each in successors.PREDECESSORS.items() if each == old)
        return _deprecated(schema, f"Superseded by {successor}.")
    schema["description"] = f"{plain_text(option.description)}\n\nValue: {option.type.expected}."
    if not (option.default is None or option.default is REQUIRED or callable(option.default)):
        schema["default"] = option.default
    return schema


def _add_old_names(table: JsonSchema, path: str) -> None:
    properties = table.get("items", table).get("properties", {})
    for name, schema in properties.items():
        _add_old_names(schema, f"{path}.{name}")
    for old, new in aliases.RENAMED_KEYS.get(path, {}).items():
        properties[old] = _deprecated(deepcopy(properties[new]), f"The old name of {new}.")


def _deprecated(schema: JsonSchema, description: str) -> JsonSchema:
    # Taplo, the language server of most TOML editors, then omits the key from completions.
    return schema | {"description": description, "deprecated": True, "x-taplo": {"hidden": True}}


def plain_text(markdown: str) -> str:
    """Return a description without its links, whose targets are relative to the manual."""
    return re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", cleandoc(markdown))
