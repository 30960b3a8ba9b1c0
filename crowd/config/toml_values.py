"""Formatting of TOML keys and inline values, for messages and for generated files."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_BARE_KEY: Final = re.compile(r"[A-Za-z0-9_-]+\Z")


def quote_for_terminal(text: str) -> str:
    """Quote a TOML string, escaping terminal control and bidirectional text characters."""
    quoted = json.dumps(text, ensure_ascii=False)
    return "".join(char if char.isprintable() else f"\\U{ord(char):08x}" for char in quoted)


def quote_for_file(text: str) -> str:
    """Quote a TOML string with only the escapes that TOML requires: those of JSON, and DEL."""
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")


def format_key(key: str, quote: Callable[[str], str] = quote_for_terminal) -> str:
    return key if _BARE_KEY.match(key) else quote(key)


def format_pairs(table: Mapping[str, object], quote: Callable[[str], str]) -> list[str]:
    """Return ``key = value`` for each item of `table`."""
    return [f"{format_key(key, quote)} = {format_value(table[key], quote)}" for key in table]


def format_value(value: object, quote: Callable[[str], str] = quote_for_terminal) -> str:
    """Format a value on one line. Dicts become inline tables."""
    if isinstance(value, str):
        return quote(value)
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, list):
        return "[" + ", ".join(format_value(item, quote) for item in value) + "]"
    if isinstance(value, dict):
        return "{ " + ", ".join(format_pairs(value, quote)) + " }" if value else "{}"
    return str(value)
