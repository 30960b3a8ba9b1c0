"""`crowd replay`: redeliver a time range of the log to one consumer, through ``/api/replays``.

The cluster runs the replay, so interrupting the command does not stop it.
"""

from __future__ import annotations

import shlex
import sys
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from crowd.cli.admin_client import (
    POLL_INTERVAL_S,
    AdminClientError,
    AdminEndpoint,
    AdminResponseError,
    JsonObject,
    endpoints_from_options,
)
from crowd.cli.arguments import CommandParser, normalize_rate_text
from crowd.cli.change_poller import ClusterChangePoller
from crowd.cli.cluster_status import select_leader_or_freshest_node
from crowd.cli.consumer_queries import fetch_consumers, fetch_consumers_from_node
from crowd.cli.formatting import format_log_start_time, format_time
from crowd.cli.freshness import (
    check_if_node_is_stale,
    require_node_up_to_date,
    select_newest_current_node,
)
from crowd.cli.output import CommandOutput, print_output
from crowd.cli.redelivery_guard import require_protected_redeliveries
from crowd.cli.terminal import (
    CLEAR_LINE,
    ExitStatus,
    can_redraw,
    format_table,
    print_error,
    print_line,
    require_confirmation,
)
from crowd.cli.void_guard import may_prompt, resuming
from crowd.config.replays import original_name
from crowd.model.errors import CrowdError, UsageError
from crowd.model.units import format_count, format_duration

if TYPE_CHECKING:
    import argparse
    from collections.abc import Sequence

ACTIONS: Final = ("pause", "resume", "cancel")

UNREACHABLE_S: Final = 60.0
"""Timeout for a replay to appear in a node's list. An election takes only a few seconds."""

PROGRESS_INTERVAL_S: Final = 10.0
"""Interval between progress lines when the output is not a terminal."""

_OLDER_NODE: Final = (
    "This node runs an older version, which does not check whether the replay can overwrite newer state "
    "or includes messages from before the consumer existed."
)


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Redeliver the messages of a time range to one consumer.",
        "crowd replay crm --since 10:00 --until 12:00 --route /leads --rate 50/s",
        "crowd replay crm --since 10:00 --text anna@example.com",
        "crowd replay crm --filtered",
        "crowd replay list",
        "crowd replay cancel crm.replay-3f9a",
    )
    add = command.add_argument
    target_help = "the consumer to replay to, or an action: list, pause, resume or cancel"
    command.add_name_argument("target", "consumers", "CONSUMER", help=target_help)
    add("replay", metavar="REPLAY", nargs="?", help="name of the replay to pause, resume or cancel")
    command.add_time_range_options("accepted")
    add("--route", action="append", metavar="PATH", help="filter by route; may be repeated")
    add("--text", help="only messages whose body contains this text, as in `crowd find`")
    add("--filtered", action="store_true", help="only messages that the consumer's filter excluded")
    add(
        "--rate",
        type=normalize_rate_text,
        help="rate limit, such as 50/s (default: the consumer's rate limit, or 100/s)",
    )
    command.add_yes_option()
    add("--detach", action="store_true", help="do not wait for the replay to finish")
    command.add_output_options("the list as a JSON object")
    command.add_connection_options()
    command.set_defaults(run=run_replay)


def run_replay(options: argparse.Namespace) -> ExitStatus:
    is_action = options.target in ACTIONS
    if is_action and options.replay is None:
        raise UsageError(f"missing argument: expected the name of the replay to {options.target}")
    if not is_action and options.replay is not None:
        raise UsageError(
            f"unexpected argument {options.replay!r}; only pause, resume and cancel take a replay name"
        )
    endpoints = endpoints_from_options(options)

    def fetch() -> CommandOutput:
        endpoint = select_leader_or_freshest_node(endpoints)
        is_stale = check_if_node_is_stale(endpoint)
        replays = fetch_replays(endpoint)
        return CommandOutput(replays, format_replay_table(replays), int(is_stale))

    if options.target == "list":
        return print_output(options, fetch)
    if is_action:
        before = fetch_consumers(endpoints) if options.target == "resume" else []
        replays = (each for each in before if each.get("replay_of"))
        with resuming(options.replay, replays, prompts=may_prompt(options)):
            return pause_resume_or_cancel_replay(endpoints, options.replay, options.target)
    request = {
        "consumer": options.target, "since": options.since, "until": options.until,
        "routes": options.route or [], "rate": options.rate,
    }  # fmt: skip
    if options.text is not None:  # nodes of the previous release reject this key
        request["text"] = options.text
    if options.filtered:  # likewise
        request["filtered"] = True
    return start_replay(endpoints, request, confirm=not options.yes, watch=not options.detach)


def start_replay(
    endpoints: Sequence[AdminEndpoint], request: JsonObject, *, confirm: bool, watch: bool
) -> ExitStatus:
    """Preview a replay, prompt if `confirm`, start it, and show its progress if `watch`."""
    endpoint = select_newest_current_node(endpoints)
    token = endpoint.read_token()
    require_node_up_to_date(endpoint)  # the node decides from its own state where the replay ends
    preview = endpoint.request("POST", "/api/replays/count", request, token=token)
    print_line("\n".join(format_replay_preview(preview)))
    if not preview["messages"] or preview.get("meant") == 0:
        return 1
    if confirm:
        require_confirmation("Replay them? Type yes: ", "nothing was replayed")
    name = endpoint.request("POST", "/api/replays", request, token=token)["name"]
    try:
        _wait_until_committed(endpoint, name)
        print_line(f"{name} started")
        count = preview.get("meant") or preview["messages"]
        status = watch_replay_progress(endpoints, name, count) if watch else 0
    except KeyboardInterrupt:
        print_error(
            f"\n{name} is still running: check it with `crowd replay list`, or stop it with `crowd replay cancel`"
        )
        raise
    if preview.get("truncated"):
        print_error(
            "the replay covers only part of the time range: the log does not go back far enough"
        )
        return 1
    if preview.get("forgotten") or preview.get("undecodable"):
        print_error("the replay covers only part of the time range: see the warning above")
        return 1
    return status


def _wait_until_committed(endpoint: AdminEndpoint, name: str) -> None:
    """Wait until the node that received the request lists the replay. Raises CrowdError."""
    for _ in ClusterChangePoller(UNREACHABLE_S).poll():
        listing = fetch_replays(endpoint)
        if _find_replay([*listing["replays"], *listing["ended"]], name) is not None:
            return
    raise AdminClientError(
        f"{name} has not started; check `crowd status` and `crowd replay list` before you retry"
    )


def format_replay_preview(preview: JsonObject) -> list[str]:
    consumer, text = preview["consumer"], preview.get("text")
    log_start = format_log_start_time(preview["log_from_us"])
    omissions = [f"warning: {each}" for each in preview.get("warnings", ())]
    if not preview["messages"] and preview.get("filtered"):
        return [
            f"nothing to replay: no message in that time range is recorded as filtered for {consumer} and not yet replayed; {log_start}",
            *omissions,
        ]
    if not preview["messages"]:
        return [
            f"nothing to replay: the log has no messages delivered to {consumer} in that time range; {log_start}",
            "messages that are still pending need no replay: they will be delivered normally",
            *omissions,
        ]
    noun = "filtered message" if preview.get("filtered") else "message"
    messages, matches = format_count(preview["messages"], noun), preview.get("meant")
    if matches == 0:
        return [
            f"nothing to replay: {text!r} was not found in {messages} in that time range; {log_start}",
            *omissions,
        ]
    duration = f"at {preview['rate']}, this takes {format_duration(preview['takes_s'])}"
    if matches is not None:
        messages = f"the {matches:,} of {messages} that contain {text!r}"
    elif text is not None:
        messages, duration = f"those of {messages} that contain {text!r}", f"{duration} at most"
    is_new = any(map(preview.get, ("new", "maybe_new", "filtered")))
    action = "delivered" if is_new else "redelivered"
    if preview.get("filtered"):
        consumer += " if its filter now allows it"
    summary = f"{messages} will be {action} to {consumer}, starting from {format_time(preview['first_us'])}"
    warnings = [f"warning: {each}" for each in preview.get("warnings", [_OLDER_NODE])]
    return [f"{summary}; {log_start}", duration, *warnings]


def watch_replay_progress(endpoints: Sequence[AdminEndpoint], name: str, count: int) -> ExitStatus:
    """Show the progress of a replay of `count` messages across leader changes; return 0 on success."""
    can_overwrite, printed_s, seen_s = can_redraw(sys.stderr), 0.0, time.monotonic()
    endpoint: AdminEndpoint | None = None
    started_s = seen_s
    while True:
        replay, problem = None, "the replay was not found; check that the cluster has a leader"
        try:
            endpoint = endpoint or select_leader_or_freshest_node(endpoints)
            response = fetch_replays(endpoint)
        except AdminResponseError:
            raise
        except CrowdError as error:  # the node may be down; pick another one
            endpoint, problem = None, str(error)
        else:
            replay = _find_replay(response["replays"], name)
            ended = _find_replay(response["ended"], name)
            if ended is not None:
                excluded = ended.get("excluded", 0)
                if excluded >= count and not ended["left"]:
                    print_error(f"{name} delivered nothing: the filter excluded every message")
                    return 1
                return _report_replay_result(name, pending=ended["left"], excluded=excluded)
        now_s = time.monotonic()
        if replay is not None:
            seen_s = now_s
            copies = replay.get("unconfirmed", 0)
            if replay["state"] == "done" and (replay["dead"] or copies):
                return _report_replay_result(name, dead_letters=replay["dead"], unconfirmed=copies)
            # A line that stays in the output must not make a short replay look as if it sent nothing.
            has_progress = replay["left"] < replay["messages"]
            if can_overwrite:
                print(CLEAR_LINE + format_progress(replay), end="", file=sys.stderr, flush=True)
            elif (
                now_s - (printed_s if has_progress else max(printed_s, started_s))
                >= PROGRESS_INTERVAL_S
            ):
                printed_s = now_s
                print_error(format_progress(replay))
        elif now_s - seen_s > UNREACHABLE_S:
            raise AdminClientError(f"{name}: {problem}")
        time.sleep(POLL_INTERVAL_S)


def _find_replay(replays: Sequence[JsonObject], name: str) -> JsonObject | None:
    return next((replay for replay in replays if replay["name"] == name), None)


def _report_replay_result(
    name: str, *, pending: int = 0, dead_letters: int = 0, excluded: int = 0, unconfirmed: int = 0
) -> ExitStatus:
    """Print how a replay ended; return the exit status."""
    if can_redraw(sys.stderr):
        print_error("")  # end the progress line
    if pending:
        print_error(f"{name} was stopped with {format_count(pending, 'message')} pending")
    elif dead_letters:
        count = format_count(dead_letters, "dead letter")
        print_line(f"{name} finished with {count}; see `crowd dlq list --consumer {name}`")
    else:
        print_line(f"{name} {_format_finished(excluded)}")
    if unconfirmed:
        print_error(
            f"warning: only a redirect suggests that the consumer processed {format_count(unconfirmed, 'message')}. "
            f"Check the locations of {name} in `crowd status`, then replay or purge the copies"
        )
    return 1 if pending or dead_letters else 0


def _format_finished(excluded: int) -> str:
    detail = f"; the filter excluded {format_count(excluded, 'message')}" if excluded else ""
    return f"finished{detail}"


def format_progress(replay: JsonObject) -> str:
    done = replay["messages"] - replay["left"]
    line = f"{done:,} of {replay['messages']:,}"
    if replay.get("text") is not None:
        line += " searched"
    if pending := replay.get("redelivering"):
        line += f", {pending:,} awaiting redelivery"
    if copies := replay.get("unconfirmed"):
        line += f", {copies:,} unconfirmed"
    if replay["state"] == "paused":
        return f"{line}, paused"
    if replay["troubles"]:
        return f"{line}; {'; '.join(replay['troubles'])}"
    is_advancing = replay["ends_in_s"] and replay["per_s"] >= 1
    ends = f", {format_duration(replay['ends_in_s'])} left" if is_advancing else ""
    return f"{line}, {replay['per_s']:.0f}/s{ends}"


def format_replay_table(listing: JsonObject) -> list[str]:
    """Format the current replays as a table, followed by the recently ended ones."""
    rows = [
        (
            each["name"], each["state"], format_progress(each), each["dead"], each["rate"],
            " ".join(each["routes"]) or "all", each.get("text") or "",
        )
        for each in listing["replays"]
    ]  # fmt: skip
    headings = ("name", "state", "messages", "dead", "rate", "routes", "text")
    lines = format_table(headings, rows) if rows else ["no replays are running"]
    for each in listing["ended"]:
        pending = format_count(each["left"], "message")
        left = (
            f"stopped with {pending} pending"
            if each["left"]
            else _format_finished(each.get("excluded", 0))
        )
        lines.append(f"ended {format_time(each['ended_us'])}: {each['name']}, {left}")
    return lines


def pause_resume_or_cancel_replay(
    endpoints: Sequence[AdminEndpoint], name: str, action: str
) -> ExitStatus:
    """Pause, resume or cancel a replay. After a cancel, print the command that continues it."""
    endpoint = select_newest_current_node(endpoints)
    require_node_up_to_date(endpoint)
    if action == "cancel":
        require_protected_redeliveries(endpoint, {name}, "purge them with `crowd dlq purge`")
    path = f"/api/replays/{quote(name, '')}/{action}"
    response = endpoint.request("POST", path, token=endpoint.read_token())

    def is_applied() -> bool:
        replay = _find_replay(fetch_replays(endpoint)["replays"], name)
        if action == "cancel" or replay is None:
            return replay is None
        return bool(replay["state"] == "paused") == (action == "pause")

    hint = "the cluster has a leader, and repeat the command"
    ClusterChangePoller(UNREACHABLE_S).wait_until(endpoint, is_applied, hint)
    if action == "cancel":
        _report_cancellation(name, response)
    else:
        print_line(f"{name} {'paused' if action == 'pause' else 'resumed'}")
    if action == "resume":
        _warn_if_consumer_is_paused(endpoint, name)
    return 0


def _warn_if_consumer_is_paused(endpoint: AdminEndpoint, replay: str) -> None:
    name = original_name(replay)
    with suppress(AdminClientError):  # this must not make a finished change fail
        for each in fetch_consumers_from_node(endpoint):
            if each["name"] == name and each["paused"]:
                order = ", regardless of earlier pending messages" if each["backlog"] else ""
                print_error(
                    f"warning: consumer {name} is paused, but its replay now delivers to it{order}"
                )


def _report_cancellation(name: str, response: JsonObject) -> None:
    result = f"{name} cancelled with {format_count(response['left'], 'message')} pending"
    if response["left"]:
        if response["again"].get("text"):
            result += ", of which some may lack the text"
        print_line(f"{result}. To continue the replay, run:")
        print_line(f"  crowd replay {format_args_to_continue_replay(response['again'])}")
        print_error("warning: until then, what it has sent may have replaced newer values")
    else:
        print_line(result)
    if dead := response.get("dead"):
        order = (
            ". To keep the order, let them arrive before you continue" if response["left"] else ""
        )
        print_error(
            f"warning: the replay also leaves {format_count(dead, 'dead letter')}, which can expire; run "
            f"`crowd dlq replay --consumer {name} --all --to {response['again']['consumer']}`, which ignores `routes`{order}"
        )


def format_args_to_continue_replay(request: JsonObject) -> str:
    """Return the shell-quoted arguments that continue a cancelled replay."""
    routes = "".join(f" --route {shlex.quote(path)}" for path in request["routes"])
    text, until = request.get("text"), f" --until {request['until']}" if request["until"] else ""
    contains = "" if text is None else f" --text={shlex.quote(text)}"
    contains += " --filtered" if request.get("filtered") else ""
    return (
        f"{request['consumer']} --since {request['since']}{until}{routes}{contains} --rate "
        f"{request['rate']}"
    )


def fetch_replays(endpoint: AdminEndpoint) -> JsonObject:
    return endpoint.request("GET", "/api/replays", token=endpoint.read_token_if_available())
