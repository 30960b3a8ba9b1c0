"""`crowd erase`: submit message ids for erasure, and confirm it on every member.

The exit status is 0 only if every batch was committed and every member of the cluster, not just
those whose admin port is known, has finished rewriting its files. Members without a reachable
admin port are followed through the reports that they send to their peers (``/api/cluster``).
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.admin.ops.proposals import PROPOSAL_TIMEOUT_S
from crowd.cli.admin_client import (
    POLL_INTERVAL_S,
    AdminClientError,
    AdminEndpoint,
    JsonObject,
    endpoints_from_options,
)
from crowd.cli.cluster_status import fetch_statuses
from crowd.cli.freshness import (
    MEMBER_STATES,
    fetch_peer_status_reports,
    require_node_up_to_date,
    select_newest_current_node,
)
from crowd.cli.output import text_printer
from crowd.cli.terminal import ExitStatus, print_error, print_line, require_confirmation
from crowd.model.command import ERASE_BATCH_MAX
from crowd.model.errors import CrowdError, UsageError
from crowd.model.message import is_lost_in_restore
from crowd.model.units import format_count

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterable, Sequence

    from crowd.cli.arguments import CommandParser

EraseRequestId = str

ResultPrinter = Callable[[str, JsonObject], None]
"""Prints one result, given both as a line of text and as the object for `--json`."""


ERASE_TIMEOUT_S: Final = 600.0
"""Timeout for all members to finish erasing. A node scans a gigabyte of its log in a minute."""

COMMIT_TIMEOUT_S: Final = PROPOSAL_TIMEOUT_S + 5.0
"""Timeout for an erase request to be committed. A node retries it for `PROPOSAL_TIMEOUT_S`."""

COMMIT_POLL_S: Final = 0.02
"""Polling interval while a batch of message IDs is committed, which takes milliseconds."""

UNREACHABLE_S: Final = 5.0
"""How long a connected member may fail to report its progress: several polls by its peer."""


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Permanently erase the content of messages on every node.",
        "crowd erase 5f0c21aa-00000000000004d2",
        "crowd find ana@example.com --json | crowd erase - --yes",
    )
    command.add_argument(
        "ids",
        metavar="ID",
        nargs="+",
        help="a Crowd-Message-Id, or - to read the output of `crowd find --json` from standard input",
    )
    command.add_yes_option()
    command.add_json_option("one JSON object per message and per node")
    command.add_connection_options()
    command.set_defaults(run=run_erase)


def run_erase(options: argparse.Namespace) -> ExitStatus:
    endpoints = endpoints_from_options(options)
    ids, is_complete = options.ids, True
    if ids == ["-"]:
        if not options.yes:
            raise UsageError("reading message IDs from standard input requires --yes")
        lines = _parse_input_lines(sys.stdin)
        ids, is_complete = [line.id for line in lines], not any(line.incomplete for line in lines)
    if not ids:
        raise CrowdError("no message IDs in the input; nothing was erased")
    if not options.yes:
        text_printer(options)(
            f"{format_count(len(ids), 'message')} will be permanently erased on every node, and pending deliveries cancelled"
        )
        require_confirmation("Erase them? Type yes: ", "nothing was erased")
    status = erase_messages(endpoints, ids, as_json=options.json)
    if not is_complete:
        raise CrowdError(
            "the search was incomplete, so more messages may match; run `crowd find` and `crowd erase` again"
        )
    return status


class _FindCommandOutputLine(msgspec.Struct, frozen=True):
    """The fields of a `crowd find --json` output line that `crowd erase -` needs."""

    id: str
    incomplete: bool = False


def _parse_input_lines(lines: Iterable[str]) -> list[_FindCommandOutputLine]:
    """Parse lines that are either message IDs or the output of `crowd find --json`."""
    try:
        return [
            msgspec.json.decode(line, type=_FindCommandOutputLine)
            if line.startswith("{")
            else _FindCommandOutputLine(line)
            for line in filter(None, map(str.strip, lines))
        ]
    except msgspec.MsgspecError as error:
        raise UsageError(
            f"standard input: {error}; expected message IDs, or the output of `crowd find --json`"
        ) from None


def erase_messages(
    endpoints: Sequence[AdminEndpoint], ids: Sequence[str], *, as_json: bool = False
) -> ExitStatus:
    """Erase messages and print each node's result; return 0 if all finished. Raises CrowdError."""

    def report(text: str, fields: JsonObject) -> None:
        print_line(msgspec.json.encode(fields).decode() if as_json else text)

    endpoint = select_newest_current_node(endpoints)
    token, request_id = endpoint.read_token(), ""
    require_node_up_to_date(endpoint)
    ids, absent = _split_by_restore(ids, endpoint.request("GET", "/api/status"))
    if absent:
        print_error(
            f"left out {format_count(len(absent), 'ID')}, such as {absent[0]}, that the cluster lost when it was restored "
            "or recovered. Such a message has a new ID if it was resent or recovered, so run `crowd find` again"
        )
    if not ids:
        return 1
    copied_to = set[str]()
    for start in range(0, len(ids), ERASE_BATCH_MAX):
        batch = ids[start : start + ERASE_BATCH_MAX]
        try:
            request_id, routes = _commit_erase_batch(endpoint, token, batch, report)
        except CrowdError:
            if start:
                print_error(
                    f"only the first {start:,} of {len(ids):,} messages are certain to be erased; "
                    f"repeat the command from {batch[0]}"
                )
            raise
        copied_to.update(routes)
    if copied_to:
        print_error(
            f"note: a chain may have stored copies on {', '.join(sorted(copied_to))}. They are separate messages, and may lack "
            "the text that you searched for; run `crowd find` with a value that they keep, and erase those too"
        )
    # A search no longer finds these messages, but erasing any one waits for all.
    confirm = (
        f"the erasure is committed; to confirm it on every member later, run `crowd erase {ids[0]}`"
    )
    try:
        problems = _wait_until_all_members_erased(endpoints, endpoint, request_id, report)
    except CrowdError:
        print_error(confirm)
        raise
    for line in (*problems, confirm) if problems else ():
        print_error(line)
    _warn_about_unerased_copies(endpoint)
    return 1 if problems or absent else 0


def _split_by_restore(ids: Sequence[str], status: JsonObject) -> tuple[list[str], list[str]]:
    """Return the IDs to submit, and those that an earlier cluster assigned after its data was copied."""
    last_by_tag = status.get("predecessors", {})  # up to 0.5.0, a node does not report them
    present, absent = list[str](), list[str]()
    for each in ids:
        (absent if is_lost_in_restore(each, last_by_tag) else present).append(each)
    return present, absent


def _warn_about_unerased_copies(endpoint: AdminEndpoint) -> None:
    """Warn if checkpoints or a replay's search text may still contain the erased data."""
    if endpoint.request("GET", "/api/status").get("checkpoints"):
        print_error(
            "note: existing checkpoints are not rewritten, so they and new backups can hold a message or an error "
            "response until later traffic lets the log be compacted past them"
        )
    for replay in endpoint.request("GET", "/api/replays")["replays"]:
        if replay.get("text") is not None:
            print_error(
                f"note: the search text of {replay['name']} is stored until that replay ends; "
                f"`crowd replay cancel {replay['name']}` erases it"
            )


def _commit_erase_batch(
    endpoint: AdminEndpoint, token: str, ids: Sequence[str], report: ResultPrinter
) -> tuple[EraseRequestId, list[str]]:
    """Submit one batch of message IDs and wait until it is applied. Also return the routes with copies."""
    response = endpoint.request("POST", "/api/erase", {"messages": list(ids)}, token=token)
    request_id: str = response["order"]
    deadline_s = time.monotonic() + COMMIT_TIMEOUT_S
    while not (progress := endpoint.request("GET", f"/api/erase/{request_id}"))["heard"]:
        if time.monotonic() > deadline_s:
            raise AdminClientError(
                "the erasure was not committed; run the command again once `crowd status` shows a leader"
            )
        time.sleep(COMMIT_POLL_S)
    if progress.get("full"):
        raise AdminClientError(
            "the cluster's list of erased messages is full, so these messages may not have been erased; "
            "run the command again after the log has been compacted"
        )
    for message in response["messages"]:
        pending = ", ".join(message["waits_for"])
        outcome = (
            f"delivery to {pending} cancelled, but an earlier attempt may have arrived"
            if pending
            else "no deliveries were pending"
        )
        report(f"{message['id']}: {outcome}", message)
    return request_id, response.get("copied_to", [])  # up to 0.5.0, a node does not report them


def _wait_until_all_members_erased(
    endpoints: Sequence[AdminEndpoint],
    endpoint: AdminEndpoint,
    request_id: str,
    report: ResultPrinter,
) -> list[str]:
    """Wait for every member to finish erasing; return an error for each that did not.

    `request_id` identifies the last erase request, which the node `endpoint` has already applied.
    """
    status = endpoint.request("GET", "/api/status")
    remaining, index = sorted(status["members"]), status["applied_index"]
    problems: list[str] = []
    direct = _endpoints_by_member(endpoints, remaining, problems.append)
    empty = endpoint.request("GET", f"/api/erase/{request_id}").get("empty_members", ())
    for name in set(remaining).intersection(empty):
        print_error(f"{name}: has never connected, so it has nothing to erase")
        remaining.remove(name)
    started_s = time.monotonic()
    reported_s, explained = dict.fromkeys(remaining, started_s), set[str]()
    while remaining and time.monotonic() < started_s + ERASE_TIMEOUT_S:
        view = fetch_peer_status_reports(endpoint)
        for name in list(remaining):
            node = view.get(name, {})
            progress = _fetch_erase_progress(direct.get(name), request_id, node.get("said"), index)
            if progress is not None:
                reported_s[name] = time.monotonic()
            if progress is not None and progress["done"]:
                if remains := _describe_unerased_entries(progress):
                    problems.append(f"{name}: {remains}")
                else:
                    admin = direct[name].admin if name in direct else None
                    report(
                        f"{admin or name}: erased", {"admin": admin, "node": name, "erased": True}
                    )
            elif not node.get("connected"):
                problems.append(
                    f"{name}: unreachable; it will erase the messages when it reconnects"
                )
            elif time.monotonic() > reported_s[name] + UNREACHABLE_S:
                problems.append(
                    f"{name}: does not report its progress (an older version?); "
                    "to confirm, run the command with --directory, or with that node's --admin"
                )
            else:
                _explain_low_disk(name, node.get("said") or {}, explained)
                continue
            remaining.remove(name)
        if remaining:
            time.sleep(POLL_INTERVAL_S)
    return problems + [
        f"{name}: still erasing after {ERASE_TIMEOUT_S:g} s; erasure continues in the background"
        for name in remaining
    ]


def _explain_low_disk(name: str, status: JsonObject, explained: set[str]) -> None:
    if name not in explained and status.get("disk_free_bytes", 0) < status.get(
        "disk_floor_bytes", 0
    ):
        explained.add(name)
        print_error(
            f"{name}: its disk is nearly full; if the erasure does not finish, free some space there"
        )


def _describe_unerased_entries(progress: JsonObject) -> str:
    """Return why a member that has finished erasing may still have the messages; empty if not."""
    if corrupt := progress.get("unreadable_entries"):
        return (
            f"{format_count(corrupt, 'corrupt log record')} could not be erased; "
            "repair the node, then run the command again"
        )
    if progress.get("superseded_entries"):
        return (
            "its oldest log file has entries from before it installed a snapshot, which may contain the messages; "
            "run the command again after the node has compacted its log, or replace its data directory"
        )
    return ""


def _endpoints_by_member(
    endpoints: Sequence[AdminEndpoint], members: Sequence[str], add_problem: Callable[[str], None]
) -> dict[str, AdminEndpoint]:
    """Return the reachable endpoints by member name. A node that is not a member is a problem."""
    direct = {}
    for endpoint, node in zip(endpoints, fetch_statuses(endpoints)["nodes"], strict=True):
        if "error" in node:
            print_error(f"{endpoint.admin}: {node['error']}")
        elif node["name"] in members and node["standing"] in MEMBER_STATES:
            direct[node["name"]] = endpoint
        else:
            add_problem(
                f"{node['name']} at {endpoint.admin} is not a member, so nothing is erased there; "
                "if it was removed, stop it and delete its data directory"
            )
    return direct


def _fetch_erase_progress(
    endpoint: AdminEndpoint | None,
    request_id: str,
    status_seen_by_peer: JsonObject | None,
    erase_log_index: int,
) -> JsonObject | None:
    """Return a member's erase progress from its admin API or a peer's report; None if unknown."""
    if endpoint is not None:
        with suppress(CrowdError):  # its peers may still reach it
            return endpoint.request("GET", f"/api/erase/{request_id}")
    if status_seen_by_peer is None or status_seen_by_peer.get("erasing") is None:
        return None
    is_applied = status_seen_by_peer["applied_index"] >= erase_log_index
    return {
        "done": is_applied and not status_seen_by_peer["erasing"],
        "unreadable_entries": status_seen_by_peer["unerased_entries"],
        "superseded_entries": status_seen_by_peer.get("superseded_entries"),
    }
