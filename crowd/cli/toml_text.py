"""Minimal TOML writer for generated configuration files.

Users append ``[[route]]`` and ``[[consumer]]`` tables to these files. That requires header syntax
for every array of tables, where general-purpose writers put short ones inline.
"""

from __future__ import annotations

import json
import re
from typing import Any

_BARE = re.compile(r"[A-Za-z0-9_-]+\Z")


def format_toml(content: dict[str, Any]) -> str:
    """Serialize `content` as TOML. Top-level tables and ``[nodes.NAME]`` get headers; others are inline.

    Supports strings, integers, floats, booleans, and lists and dicts of these.
    """
    scalars, tables = {}, []
    for key, value in content.items():
        if key == "nodes":
            tables += [(f"[nodes.{_format_key(name)}]", table) for name, table in value.items()]
        elif isinstance(value, dict):
            tables.append((f"[{_format_key(key)}]", value))
        elif isinstance(value, list) and value and all(isinstance(item, dict) for item in value):
            tables += [(f"[[{_format_key(key)}]]", table) for table in value]
        else:
            scalars[key] = value
    sections = ["\n".join([header, *_format_key_value_lines(table)]) for header, table in tables]
    return "\n\n".join([*_format_key_value_lines(scalars), *sections]) + "\n"


def _format_key_value_lines(table: dict[str, Any]) -> list[str]:
    return [f"{_format_key(key)} = {_format_value(value)}" for key, value in table.items()]


def _format_key(key: str) -> str:
    return key if _BARE.match(key) else _format_string(key)


def _format_string(text: str) -> str:
    # JSON's escapes are valid in TOML, which also requires DEL to be escaped.
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")


def _format_value(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str):
        return _format_string(value)
    if isinstance(value, dict):
        return "{ " + ", ".join(_format_key_value_lines(value)) + " }" if value else "{}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_format_value, value)) + "]"
    return repr(value)
