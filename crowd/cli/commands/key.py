"""`crowd key`: generate a producer's API key and its configuration table.

A key is 32 random bytes in URL-safe base64, with a prefix that secret scanners can recognize. Only
its SHA-256 goes into the configuration; the key itself is not stored.
"""

from __future__ import annotations

import secrets
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from crowd.cli.output import CommandOutput, print_output
from crowd.config import toml_values, value_types
from crowd.config.table_reader import format_for_error

if TYPE_CHECKING:
    import argparse

    from crowd.cli.arguments import CommandParser
    from crowd.cli.terminal import ExitStatus

PREFIX: Final = "crowd_"

KEY_BYTES: Final = 32
"""256 bits, so brute force is infeasible even though the hash is fast."""


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Generate an API key for a producer, and the table to add to each node's configuration file.",
        "crowd key shop",
    )
    command.add_argument("name", metavar="NAME", help="name of the producer")
    command.add_json_option()
    command.set_defaults(run=generate_api_key)


def generate_api_key(options: argparse.Namespace) -> ExitStatus:
    key = PREFIX + secrets.token_urlsafe(KEY_BYTES)
    lines = format_key_and_config(options.name, key)
    value = {"name": options.name, "key": key, "table": "\n".join(lines[2:]) + "\n"}
    return print_output(options, lambda: CommandOutput(value, lines))


def format_key_and_config(name: str, key: str) -> list[str]:
    """Return the output lines: the key, a blank line, and its ``[[route.key]]`` table.

    Raises ValueError if `name` is not a valid producer name.
    """
    try:
        value_types.NAME.parse(name)
    except ValueError:
        raise ValueError(
            f"found {format_for_error(name)}; expected {value_types.NAME.expected}"
        ) from None
    return [
        key,
        "",
        "[[route.key]]",
        f"name = {toml_values.format_value(name)}",
        f"sha256 = [{toml_values.format_value(sha256(key.encode('ascii')).hexdigest())}]",
    ]
