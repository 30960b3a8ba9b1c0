"""`crowd find`: search messages by content and delivery state."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from crowd.model.errors import UsageError
from crowd.tools.arguments import (
    STATES,
    add_json,
    add_node_options,
    add_paging,
    add_period,
    add_reveal,
    explain,
    named,
    ports_of,
)

if TYPE_CHECKING:
    import argparse

_QUERY_OPTIONS: Final = (
    "text", "header", "path", "key", "since", "until", "state", "consumer", "after", "limit", "within",
)  # fmt: skip
"""Options that are passed to the node as query parameters of the same name."""


def add_arguments(command: argparse.ArgumentParser) -> None:
    """Add the arguments of `crowd find`."""
    explain(
        command,
        "Look for messages by what is in them and what became of them.",
        "crowd find anna@example.com --since 10:00",
        "crowd find --consumer audit --state dead",
    )
    add = command.add_argument
    add(
        "text",
        metavar="TEXT",
        nargs="?",
        help="in the body, also if that is compressed or escapes letters, as JSON may",
    )
    add("--header", metavar="'NAME: TEXT'", help="in this header field; NAME alone: with any value")
    add("--path", metavar="TEXT", help="in the path or query")
    add("--key", help="the whole Idempotency-Key")
    add_period(command, "accepted")
    add("--state", choices=STATES, help="its state for --consumer, or for any consumer")
    named(add("--consumer", metavar="NAME", help="messages of this consumer"), "consumers")
    add("--id", metavar="ID", help="show this message whole")
    add_reveal(command)
    add_listing(command)
    add(
        "--within",
        default="60s",
        metavar="DURATION",
        help="end after it, at most an hour (default 60s)",
    )
    add_node_options(command)
    command.set_defaults(run=_run)


def add_listing(command: argparse.ArgumentParser) -> None:
    """Add the paging options and ``--json``, whose output is ASCII and safe for a terminal."""
    add_paging(command)
    add_json(command, "one JSON object a line")


def _run(options: argparse.Namespace) -> int:
    from crowd.tools.dead import get_from_any, message_lines
    from crowd.tools.find import find, states
    from crowd.tools.terminal import say

    ports = ports_of(options)
    query = {name: getattr(options, name) for name in _QUERY_OPTIONS}
    if options.id is None:
        return find(ports, query, as_json=options.json)
    if any(query[name] is not None for name in _QUERY_OPTIONS[:8]):
        raise UsageError("found --id beside what to look for; expected it alone")
    message, is_stale = get_from_any(ports, f"/api/find/{quote(options.id, safe='')}")
    if options.json:
        say(json.dumps(message))
    else:
        lines = message_lines(message["message"], reveal=options.reveal)
        say("\n".join([states(message["found"]), "", *lines]))
    return int(is_stale)
