"""Reads a configuration file as TOML, without interpreting it."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any, Final

from crowd.config.encoding import decode_text_file
from crowd.model.errors import ConfigurationError

NESTING_MAX: Final = 64
"""Maximum depth of tables and arrays, which later steps walk recursively. No option needs 16."""


def read_toml_file(path: str | Path) -> dict[str, Any]:
    """Return a file's content as written. Raises ConfigurationError unless it is valid TOML."""
    return parse_toml(read_config_text(Path(path)), str(path))


def parse_toml(text: str, source: str) -> dict[str, Any]:
    try:
        content = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        problem = f"{source}: found invalid TOML ({error}); expected TOML 1.0"
        raise ConfigurationError((problem,)) from None
    except RecursionError:
        content = None
    if content is None or _is_nested_too_deeply(content):
        problem = f"{source}: found tables or arrays nested more than {NESTING_MAX} deep; expected fewer levels"
        raise ConfigurationError((problem,))
    return content


def _is_nested_too_deeply(content: dict[str, Any]) -> bool:
    level: list[Any] = [content]
    for _ in range(NESTING_MAX + 1):
        children = (each.values() if isinstance(each, dict) else each for each in level)
        level = [each for values in children for each in values if isinstance(each, dict | list)]
    return bool(level)


def read_config_text(path: Path) -> str:
    try:
        return decode_text_file(path.read_bytes())
    except OSError as error:
        problem = f"{path}: cannot read the configuration file: {error.strerror}"
        raise ConfigurationError((problem,)) from None
    except ValueError as error:
        raise ConfigurationError((f"{path}: found {error}; expected a TOML file",)) from None
