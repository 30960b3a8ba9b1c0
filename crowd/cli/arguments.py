"""Command-line options, value parsers and completers that several commands share."""

from __future__ import annotations

import argparse
import re
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from crowd.model.units import (
    format_utc_time,
    normalize_rate_unit,
    parse_duration_us,
    parse_iso_time_us,
)

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import TypeAlias

    Subcommands: TypeAlias = argparse._SubParsersAction[argparse.ArgumentParser]  # noqa: SLF001


WATCH_INTERVAL_S: Final = 2.0
"""Default refresh interval of `--watch`, the same as that of watch(1)."""

LIMIT_DEFAULT: Final = 100
"""Default number of results in a text listing. JSON output is unlimited by default."""

STATES: Final = ("waiting", "delivered", "rejected", "dead", "parked", "replay", "filtered")
"""The values of `--state` (`crowd.admin.ops.search_filter.State`)."""

_MESSAGE_ID: Final = re.compile(r"[0-9a-f]{8}-[0-9a-f]{16}")

COMPLETION_TIMEOUT_S: Final = 0.5
"""Timeout for fetching names during shell completion."""


def set_command_description(
    command: argparse.ArgumentParser, description: str, *examples: str
) -> None:
    command.description = description
    command.epilog = "\n".join(["examples:", *(f"  {example}" for example in examples)])
    command.formatter_class = argparse.RawDescriptionHelpFormatter


def add_subcommand_group(command: argparse.ArgumentParser) -> Subcommands:
    return command.add_subparsers(title="subcommands", required=True, metavar="SUBCOMMAND")


def add_subcommand(
    group: Subcommands,
    name: str,
    summary: str,
    run: Callable[[argparse.Namespace], int],
    example: str,
) -> argparse.ArgumentParser:
    """Add a subcommand, such as the ``list`` of `crowd dead list`, with the connection options."""
    subcommand = group.add_parser(name, help=summary)
    set_command_description(subcommand, f"{summary[0].upper()}{summary[1:]}.", example)
    add_connection_options(subcommand)
    subcommand.set_defaults(run=run)
    return subcommand


def add_connection_options(command: argparse.ArgumentParser, *, several: bool = False) -> None:
    group = command.add_argument_group("connection options")
    nodes = group.add_mutually_exclusive_group()
    nodes.add_argument(
        "--directory",
        metavar="DIR",
        help="directory with the nodes' configuration files (*.toml), or one node's data directory",
    )
    nodes.add_argument(
        "--admin",
        metavar="URL",
        nargs="+" if several else None,
        help="URL of a node's admin API, http or https (default: $CROWD_ADMIN)",
    )
    group.add_argument(
        "--token-file",
        metavar="FILE",
        help="file with the admin token, for use with --admin (default: $CROWD_TOKEN_FILE)",
    )
    group.add_argument(
        "--cacert",
        metavar="FILE",
        help="verify https with this CA bundle (PEM) instead of the system's (default: $CROWD_CACERT)",
    )


def add_json_option(command: argparse.ArgumentParser, output: str = "a JSON object") -> None:
    command.add_argument("--json", action="store_true", help=f"print {output}")


def add_output_options(command: argparse.ArgumentParser, output: str = "a JSON object") -> None:
    """Add the `--json` and `--watch` options, which select the output format and refresh interval."""
    add_json_option(command, output)
    command.add_argument(
        "--watch",
        metavar="SECONDS",
        type=_parse_watch_interval_s,
        nargs="?",
        const=WATCH_INTERVAL_S,
        help=f"refresh the output at this interval until interrupted (default: {WATCH_INTERVAL_S:g})",
    )


def add_wait_options(command: argparse.ArgumentParser, default_s: float = 60.0) -> None:
    """Add `--wait` (how long to wait for a change to take effect) and `--json`."""
    command.add_argument(
        "--wait",
        metavar="DURATION",
        type=parse_duration_s,
        default=default_s,
        help=f"maximum time to wait for the change to take effect (default: {default_s:g}s)",
    )
    add_json_option(command, "one JSON object per change")


def add_time_range_options(command: argparse.ArgumentParser, event: str) -> None:
    """Add `--since` and `--until`. `event` is the verb in their help text, such as "accepted"."""
    for name, relation in (("--since", "at or after"), ("--until", "before")):
        text = (
            f"only messages {event} {relation} this time: 10:03, RFC 3339, '2h ago' or a message ID"
        )
        command.add_argument(name, type=parse_time_or_message_id, metavar="TIME", help=text)


def add_paging_options(command: argparse.ArgumentParser) -> None:
    """Add `--limit` and `--after`. The limit is None unless it was given."""
    add = command.add_argument
    add(
        "--limit",
        metavar="N",
        type=parse_positive_int,
        help=f"maximum number of results (default: {LIMIT_DEFAULT}; unlimited with --json)",
    )
    add(
        "--after",
        metavar="ID",
        type=parse_page_cursor,
        help="list only results after this message ID or dead letter number",
    )


def add_reveal_option(command: argparse.ArgumentParser) -> None:
    text = "show the Authorization, Cookie and Proxy-Authorization headers (--json always does)"
    command.add_argument("--reveal", action="store_true", help=text)


def add_yes_option(command: argparse.ArgumentParser) -> None:
    command.add_argument("--yes", action="store_true", help="skip the confirmation prompt")


def enable_shell_name_completion(argument: argparse.Action, kind: str) -> None:
    """Complete an argument with names fetched from a node. `kind` is "consumers" or "members"."""

    def fetch_names(parsed_args: argparse.Namespace, **_: Any) -> list[str]:
        # Imported here so that offline commands do not load the HTTP client.
        from crowd.cli.admin_client import endpoints_from_options  # noqa: PLC0415
        from crowd.cli.cluster_status import fetch_node_status  # noqa: PLC0415

        defaults = dict.fromkeys(("admin", "directory", "token_file", "cacert"))
        for endpoint in endpoints_from_options(argparse.Namespace(**defaults | vars(parsed_args))):
            status = fetch_node_status(endpoint.admin, endpoint.cacert, COMPLETION_TIMEOUT_S)
            if kind in status:
                return [item if isinstance(item, str) else item["name"] for item in status[kind]]
        return []

    argument.completer = fetch_names  # type: ignore[attr-defined]  # argcomplete's convention


def parse_duration_s(text: str) -> float:
    try:
        return parse_duration_us(text) / 1e6
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _parse_watch_interval_s(text: str) -> float:
    """Parse a `--watch` interval: plain seconds, as for watch(1), or a duration."""
    every_s = float(text) if text.replace(".", "", 1).isdecimal() else parse_duration_s(text)
    if not 0.1 <= every_s <= 86_400:
        raise argparse.ArgumentTypeError(
            f"found {text!r}; expected an interval between 0.1 seconds and 1 day"
        )
    return every_s


def parse_time(text: str, now: datetime | None = None) -> str:
    """Convert a time argument to RFC 3339.

    Accepts a timestamp (in local time if it has no zone), a time of day today, or a duration such
    as ``2h ago``.
    """
    now = now or datetime.now(UTC)
    try:
        ago_us = parse_duration_us(text.removesuffix("ago").strip())
        return format_utc_time(max(0, int(now.timestamp() * 1e6) - ago_us))
    except ValueError:
        pass
    try:
        local = now.astimezone()
        day = f"{local:%Y-%m-%dT}" if text[2:3] == ":" else ""
        typed = datetime.fromisoformat(day + text)
        return format_utc_time(parse_iso_time_us(typed.astimezone().isoformat()))
    except (ValueError, OverflowError):
        raise argparse.ArgumentTypeError(
            f'found {text!r}; expected a time such as "10:03" or "2026-11-24T12:00:00Z", "2h ago", or a message ID'
        ) from None


def parse_time_or_message_id(text: str) -> str:
    """Return a message ID unchanged, or convert a time to RFC 3339."""
    return text if _MESSAGE_ID.fullmatch(text) else parse_time(text)


def parse_page_cursor(text: str) -> str | int:
    """Parse the value of `--after`: a message ID, or a dead letter number."""
    if text.isdecimal():
        return int(text)
    if not _MESSAGE_ID.fullmatch(text):
        raise argparse.ArgumentTypeError(
            f"found {text!r}; expected a message ID or a dead letter number"
        )
    return text


def parse_rate(text: str) -> str:
    """Return a rate with its unit, such as ``30/min``. A plain number is per second."""
    try:
        return normalize_rate_unit(f"{text}/s" if text.replace(".", "", 1).isdecimal() else text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def parse_positive_int(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"found {text!r}; expected a positive integer")
    return int(text)


def parse_port(text: str) -> int:
    """Parse a TCP port. 0 means any free port."""
    if not text.isdecimal() or int(text) > 65_535:
        raise argparse.ArgumentTypeError(f"found {text!r}; expected a port from 0 to 65535")
    return int(text)
