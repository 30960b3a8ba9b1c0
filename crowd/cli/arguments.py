"""The argument parser of `crowd`, with the options and value parsers that commands share."""

from __future__ import annotations

import argparse
import re
from datetime import UTC, datetime
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, Literal

from crowd.model.units import (
    format_utc_time,
    normalize_rate_unit,
    parse_duration_us,
    parse_iso_time_us,
)
lazy from crowd.cli.admin_client import endpoints_from_options
lazy from crowd.cli.cluster_status import fetch_node_status

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.cli.terminal import ExitStatus


WATCH_INTERVAL_S: Final = 2.0
"""Default refresh interval of `--watch`, the same as that of watch(1)."""

LIMIT_DEFAULT: Final = 100
"""Default number of results in a text listing. JSON output is unlimited by default."""

STATES: Final = (
    "pending",
    "delivered",
    "rejected",
    "dead",
    "parked",
    "replay",
    "filtered",
    "unconfirmed",
)
"""The values of `--state` (`crowd.admin.ops.search_filter.State`, where "pending" is "waiting")."""

_MESSAGE_ID: Final = re.compile(r"[0-9a-f]{8}-[0-9a-f]{16}")

COMPLETION_TIMEOUT_S: Final = 0.5
"""Timeout for fetching names during shell completion."""


class CommandParser(argparse.ArgumentParser):
    """Argument parser of one command or subcommand, with methods that add the shared options."""

    def set_help_text(self, description: str, *examples: str) -> None:
        """Set the description and the example command lines that `--help` prints."""
        self.description = description
        self.epilog = "\n".join(["examples:", *(f"  {example}" for example in examples)])
        self.formatter_class = argparse.RawDescriptionHelpFormatter

    @cached_property
    def _subcommands(self) -> Any:
        return self.add_subparsers(title="subcommands", required=True, metavar="SUBCOMMAND")

    def add_subcommand(
        self,
        name: str,
        summary: str,
        run: Callable[[argparse.Namespace], ExitStatus],
        example_args: str,
    ) -> CommandParser:
        """Add a subcommand, such as the ``list`` of `crowd dlq list`, with connection options."""
        subcommand: CommandParser = self._subcommands.add_parser(name, help=summary)
        example = f"{subcommand.prog} {example_args}"
        subcommand.set_help_text(f"{summary[0].upper()}{summary[1:]}.", example)
        subcommand.add_connection_options()
        subcommand.set_defaults(run=run)
        return subcommand

    def add_name_argument(
        self,
        name_or_flag: str,
        complete_with: Literal["consumers", "members"],
        metavar: str = "NAME",
        **argparse_options: Any,
    ) -> None:
        """Add an argument that the shell completes with consumer or member names from a node."""
        argument: Any = self.add_argument(name_or_flag, metavar=metavar, **argparse_options)
        argument.completer = partial(_fetch_names, complete_with)  # argcomplete's convention

    def add_connection_options(self, *, multiple_urls: bool = False) -> None:
        """Add the options that select nodes. With `multiple_urls`, `--admin` takes several."""
        group = self.add_argument_group("connection options")
        nodes = group.add_mutually_exclusive_group()
        nodes.add_argument(
            "--directory",
            metavar="DIR",
            help="directory with the nodes' configuration files (*.toml), or one node's data directory",
        )
        nodes.add_argument(
            "--admin",
            metavar="URL",
            nargs="+" if multiple_urls else None,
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

    def add_state_option(self, help_text: str) -> None:
        """Add `--state`, whose value is parsed to the admin API's name for the state."""
        argument: Any = self.add_argument(
            "--state", type=_parse_state, metavar=f"{{{','.join(STATES)}}}", help=help_text
        )
        argument.completer = lambda **_: STATES

    def add_node_options(self) -> None:
        """Add the flags of `crowd run` that locate a stopped node's data."""
        self.add_argument("--node", metavar="NAME", help="the node, if FILE describes several")
        self.add_argument(
            "--data-dir", metavar="DIR",
            help="data directory, instead of node.data_dir; needed if the node runs with this flag",
        )  # fmt: skip

    def add_json_option(self, output: str = "a JSON object") -> None:
        self.add_argument("--json", action="store_true", help=f"print {output}")

    def add_output_options(self, output: str = "a JSON object") -> None:
        """Add `--json` and `--watch`, which select the output format and refresh interval."""
        self.add_json_option(output)
        self.add_argument(
            "--watch",
            metavar="SECONDS",
            type=_parse_watch_interval_s,
            nargs="?",
            const=WATCH_INTERVAL_S,
            help=f"refresh the output at this interval until interrupted (default: {WATCH_INTERVAL_S:g})",
        )

    def add_wait_options(self, default_s: float = 60.0) -> None:
        """Add `--wait` (how long to wait for a change to take effect) and `--json`."""
        self.add_argument(
            "--wait",
            metavar="DURATION",
            type=parse_duration_s,
            default=default_s,
            help=f"maximum time to wait for the change to take effect (default: {default_s:g}s)",
        )
        self.add_json_option("one JSON object per change")

    def add_time_range_options(self, time_meaning: Literal["accepted", "dead-lettered"]) -> None:
        """Add `--since` and `--until`, which select messages by when they were accepted or failed."""
        for name, relation in (("--since", "at or after"), ("--until", "before")):
            text = f"only messages {time_meaning} {relation} this time: 10:03, RFC 3339, '2h ago' or a message ID"
            self.add_argument(name, type=parse_time_or_message_id, metavar="TIME", help=text)

    def add_paging_options(self) -> None:
        """Add `--limit` and `--after`. The limit is None unless it was given."""
        self.add_argument(
            "--limit",
            metavar="N",
            type=parse_positive_int,
            help=f"maximum number of results (default: {LIMIT_DEFAULT}; unlimited with --json)",
        )
        self.add_argument(
            "--after",
            metavar="ID",
            type=parse_page_cursor,
            help="list only results after this message ID or dead letter number",
        )

    def add_reveal_secrets_option(self) -> None:
        text = "show credentials in headers and in the query (--json always does)"
        self.add_argument("--reveal", action="store_true", help=text)

    def add_yes_option(self) -> None:
        self.add_argument("--yes", action="store_true", help="skip the confirmation prompt")


def _fetch_names(names_of: str, parsed_args: argparse.Namespace, **_: Any) -> list[str]:

    defaults = dict.fromkeys(("admin", "directory", "token_file", "cacert"))
    for endpoint in endpoints_from_options(argparse.Namespace(**defaults | vars(parsed_args))):
        status = fetch_node_status(endpoint.admin, endpoint.cacert, COMPLETION_TIMEOUT_S)
        if names_of in status:
            return [item if isinstance(item, str) else item["name"] for item in status[names_of]]
    return []


def _parse_state(text: str) -> str:
    if text not in {*STATES, "waiting"}:
        raise argparse.ArgumentTypeError(f"found {text!r}; expected one of {', '.join(STATES)}")
    return "waiting" if text == "pending" else text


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


def normalize_time_to_rfc3339(text: str, now: datetime | None = None) -> str:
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
    except ValueError, OverflowError:
        raise argparse.ArgumentTypeError(
            f'found {text!r}; expected a time such as "10:03" or "2026-11-24T12:00:00Z", "2h ago", or a message ID'
        ) from None


def parse_time_or_message_id(text: str) -> str:
    """Return a message ID unchanged, or convert a time to RFC 3339."""
    return text if _MESSAGE_ID.fullmatch(text) else normalize_time_to_rfc3339(text)


def parse_page_cursor(text: str) -> str | int:
    """Parse the value of `--after`: a message ID, or a dead letter number."""
    if text.isdecimal():
        return int(text)
    if not _MESSAGE_ID.fullmatch(text):
        raise argparse.ArgumentTypeError(
            f"found {text!r}; expected a message ID or a dead letter number"
        )
    return text


def normalize_rate_text(text: str) -> str:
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
