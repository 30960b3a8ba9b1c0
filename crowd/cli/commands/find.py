"""`crowd find`: search messages by content and delivery state through ``/api/find``."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, urlencode

from crowd.cli.admin_client import (
    AdminClientError,
    AdminEndpoint,
    JsonObject,
    endpoints_from_options,
)
from crowd.cli.arguments import LIMIT_DEFAULT, CommandParser
from crowd.cli.cluster_status import select_leader_or_freshest_node
from crowd.cli.formatting import (
    format_log_start_time,
    format_message,
    format_time,
    target_to_show,
)
from crowd.cli.freshness import check_if_node_is_stale, get_json_with_node_failover
from crowd.cli.terminal import ExitStatus, ProgressLine, print_error, print_line
from crowd.model.errors import UsageError
from crowd.model.printable import escape_unprintable
from crowd.model.units import format_count

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterable, Sequence

LIMIT_MAX: Final = 1_000_000
"""Maximum number of results of one search (`crowd.admin.api.find.LIMIT_MAX`)."""

_FILTERS: Final = ("text", "header", "path", "key", "since", "until", "state", "consumer")


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Search messages by content and delivery state.",
        "crowd find anna@example.com --since 10:00",
        "crowd find --consumer audit --state dead",
    )
    add = command.add_argument
    add(
        "text",
        metavar="TEXT",
        nargs="?",
        help="text to find in the body, even if it is compressed or JSON-escaped",
    )
    add(
        "--header",
        metavar="'NAME: TEXT'",
        help="text to find in a header; NAME alone matches any value",
    )
    add("--path", metavar="TEXT", help="text to find in the path or query string")
    add("--key", help="exact Idempotency-Key to find")
    command.add_time_range_options("accepted")
    command.add_state_option(
        "only messages in this delivery state for any consumer, or for the one given with --consumer",
    )
    command.add_name_argument("--consumer", "consumers", help="filter by consumer")
    add("--id", metavar="ID", help="show the message with this ID in full")
    command.add_reveal_secrets_option()
    add_search_output_options(command)
    add(
        "--within",
        default="60s",
        metavar="DURATION",
        help="time limit for the search, at most 1h (default: 60s)",
    )
    command.add_connection_options()
    command.set_defaults(run=run_find)


def add_search_output_options(command: CommandParser) -> None:
    """Add the paging options and ``--json``, whose output is ASCII and safe for a terminal."""
    command.add_paging_options()
    command.add_json_option("one JSON object per line")


def run_find(options: argparse.Namespace) -> ExitStatus:
    endpoints = endpoints_from_options(options)
    query = {name: getattr(options, name) for name in (*_FILTERS, "after", "limit", "within")}
    if options.id is None:
        return search_messages(endpoints, query, as_json=options.json, reveal=options.reveal)
    if any(query[name] is not None for name in _FILTERS):
        raise UsageError("--id cannot be combined with search text or filters")
    message, is_stale = get_json_with_node_failover(
        endpoints, f"/api/find/{quote(options.id, safe='')}"
    )
    if options.json:
        print_line(json.dumps(message))
    else:
        lines = format_message(message["message"], reveal=options.reveal)
        print_line("\n".join([format_delivery_states(message["found"]), "", *lines]))
    return int(is_stale)


def search_messages(
    endpoints: Sequence[AdminEndpoint], criteria: JsonObject, *, as_json: bool, reveal: bool = False
) -> ExitStatus:
    """Print the messages that a node finds, and how far it searched.

    `criteria` is the query of ``/api/find``; None values are omitted. Returns 0 if the node is current
    and either everything was searched or an explicit ``limit`` was reached. Raises CrowdError.
    """
    endpoint = select_leader_or_freshest_node(endpoints)
    token = endpoint.read_token()
    is_stale = check_if_node_is_stale(endpoint)
    query = criteria | {"limit": min(criteria["limit"] or LIMIT_MAX, LIMIT_MAX)}
    printed_max = LIMIT_MAX
    if criteria["limit"] is None and not as_json:
        # One more than is shown, to learn whether there are more.
        printed_max, query["limit"] = LIMIT_DEFAULT, LIMIT_DEFAULT + 1
    if (after := criteria["after"]) == 0:
        query["after"] = None
    elif isinstance(after, int):  # a dead letter's number
        response, _ = get_json_with_node_failover(endpoints, f"/api/dead/{after}")
        query["after"] = response["letter"]["id"]
    query = {key: value for key, value in query.items() if value is not None}
    output, is_complete = _SearchResultPrinter(as_json=as_json, reveal=reveal), False
    try:
        lines = endpoint.stream_json_lines(f"/api/find?{urlencode(query)}", token=token)
        coverage = _print_matches_return_coverage(lines, output, printed_max)
        if coverage is None or coverage["end"] is None:
            raise AdminClientError(
                f"{endpoint.admin}: the response was cut off before the search finished"
            )
        is_reliable = not (is_stale or coverage["unread"])
        is_complete = is_reliable and coverage["end"] == "all"
    finally:
        output.close(is_complete=is_complete)
    print_error(format_search_summary(output.count, coverage))
    is_as_requested = coverage["end"] == "limit" and output.count == criteria["limit"]
    return 0 if is_complete or (is_reliable and is_as_requested) else 1


class _SearchResultPrinter:
    """Prints search results. The last JSON line of a partial result gets ``"incomplete": true``.

    A pipeline's exit status is that of its last command, so this is how `crowd erase -` learns of
    it. Each JSON line is therefore buffered until the next one arrives.
    """

    def __init__(self, *, as_json: bool, reveal: bool) -> None:
        self.count = 0
        self.last: JsonObject = {}
        self._as_json = as_json
        self._reveal = reveal

    def print_result(self, result: JsonObject) -> None:
        if not self._as_json:
            print_line("\n".join(format_result(result, reveal=self._reveal)))
        elif self.last:
            print_line(json.dumps(self.last))
        self.count, self.last = self.count + 1, result

    def close(self, *, is_complete: bool) -> None:
        if self._as_json and self.last:
            print_line(json.dumps(self.last if is_complete else self.last | {"incomplete": True}))


def _print_matches_return_coverage(
    lines: Iterable[JsonObject], output: _SearchResultPrinter, printed_max: int
) -> JsonObject | None:
    """Print up to `printed_max` matches; return the search's final summary, if it sent one."""
    coverage, is_cut = None, False
    with ProgressLine() as progress:
        for line in lines:
            coverage = line.get("looked")
            if coverage is not None:
                progress.update(f"{output.count} found, {coverage['share']:.0%} searched")
            elif output.count < printed_max:
                progress.clear()
                output.print_result(line)
            else:
                is_cut = True
    return coverage | {"after": output.last["id"]} if coverage and is_cut else coverage


def format_result(result: JsonObject, *, reveal: bool) -> list[str]:
    """Format one search result, with unprintable characters escaped."""
    target = target_to_show(result, reveal=reveal)
    head = f"{format_time(result['accepted_us'])}  {result['id']}  {result['method']} {target}"
    return [
        f"{escape_unprintable(head)}  {format_delivery_states(result)}",
        f"    {escape_unprintable(result['excerpt'])}",
    ]


def format_delivery_states(result: JsonObject) -> str:
    parts = []
    for each in result["consumers"]:
        noun = "unconfirmed copy" if each["state"] == "delivered" else "dead letter"
        number = f" ({noun} {each['letter']})" if "letter" in each else ""
        parts.append(f"{each['name']}: {each['state']}{number}")
    return escape_unprintable(", ".join(parts) or "no matching consumer")


def format_search_summary(count: int, coverage: JsonObject) -> str:
    parts = [f"{format_count(count, 'message')} found"]
    if coverage["log_from_us"] is not None or not coverage["problem"]:  # else it is unknown
        parts.append(format_log_start_time(coverage["log_from_us"]))
    if coverage["end"] != "all":
        through = coverage["through_us"]
        parts.append(
            f"searched {coverage['share']:.0%}"
            + (f", up to {format_time(through)}" if through else "")
        )
    undecodable = coverage.get("undecodable", 0)
    if unreadable := coverage["unread"] - undecodable:
        parts.append(f"{unreadable:,} log entries or dead letters are unreadable on this node")
    if undecodable:
        parts.append(
            f"{format_count(undecodable, 'message')} may contain the text, but cannot be decoded; "
            "list candidates with --header Content-Encoding or --header Content-Type"
        )
    if coverage["problem"]:
        parts.append(escape_unprintable(coverage["problem"]))
    more = coverage["end"] != "all" and coverage["after"]
    return "; ".join(parts) + (f"\nmore: --after {coverage['after']}" if more else "")
