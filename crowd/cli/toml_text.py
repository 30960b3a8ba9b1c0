"""Minimal TOML writer for generated configuration files.

Users append ``[[route]]`` and ``[[consumer]]`` tables to these files. That requires header syntax
for every array of tables, where general-purpose writers put short ones inline.
"""

from __future__ import annotations

from typing import Any

from crowd.config.toml_values import format_key, format_pairs, quote_for_file


def format_toml(content: dict[str, Any]) -> str:
    """Serialize `content` as TOML. Top-level tables and ``[nodes.NAME]`` get headers; others are inline.

    Supports strings, integers, floats, booleans, and lists and dicts of these.
    """
    scalars, tables = {}, []
    for key, value in content.items():
        if key == "nodes" and isinstance(value, dict) and _are_tables(list(value.values())):
            tables += [(f"[nodes.{_format_key(name)}]", table) for name, table in value.items()]
        elif isinstance(value, dict):
            tables.append((f"[{_format_key(key)}]", value))
        elif isinstance(value, list) and _are_tables(value):
            tables += [(f"[[{_format_key(key)}]]", table) for table in value]
        else:
            scalars[key] = value
    sections = [
        "\n".join([header, *format_pairs(table, quote_for_file)]) for header, table in tables
    ]
    return "\n\n".join([*format_pairs(scalars, quote_for_file), *sections]) + "\n"


def _are_tables(values: list[Any]) -> bool:
    return bool(values) and all(isinstance(value, dict) for value in values)


def _format_key(key: str) -> str:
    return format_key(key, quote_for_file)
