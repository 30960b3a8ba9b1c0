"""`crowd replay`: client for ``/api/replays``, with a preview and progress output.

The cluster runs the replay, so interrupting the command does not stop it.
"""

from __future__ import annotations

import shlex
import sys
import time
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

from crowd.model.errors import CrowdError
from crowd.model.units import counted
from crowd.tools.admin_client import (
    LOOK_EVERY_S,
    AdminResponseError,
    NotChangedError,
    best_port,
    optional_token,
    send,
    token_of,
)
from crowd.tools.dead import moment
from crowd.tools.freshness import require_current
from crowd.tools.terminal import can_redraw, confirmed, print_error, say, table_lines

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.tools.admin_client import AdminPort

UNREACHABLE_S: Final = 60.0
"""How long to wait for news of a replay. An election takes only a few seconds."""

PROGRESS_EVERY_S: Final = 10.0
"""Interval between progress lines when the output is not a terminal."""

_OLDER_NODE: Final = (
    "This node runs an older version, which does not check whether the replay can overwrite newer state "
    "or includes messages from before the consumer existed."
)


def begin(
    ports: Sequence[AdminPort], request: dict[str, Any], *, ask: bool, watch: bool = True
) -> int:
    """Preview a replay, confirm if `ask`, start it, and follow it if `watch`.

    Returns the exit status. Raises CrowdError.
    """
    port = best_port(ports)
    token = token_of(port)
    require_current(port)  # the node decides from its own state where the replay ends
    found = send(port, "POST", "/api/replays/count", request, token=token)
    for line in preview_lines(found):
        say(line)
    if not found["messages"] or found.get("meant") == 0:
        return 1
    if ask and not confirmed("Replay them? Type yes: "):
        print_error("nothing was replayed")
        return 1
    name = send(port, "POST", "/api/replays", request, token=token)["name"]
    try:
        _wait_until_committed(port, name)
        say(f"{name} begins")
        status = follow(ports, name) if watch else 0
    except KeyboardInterrupt:
        print_error(
            f"\n{name} goes on: see `crowd replay list`, or end it with `crowd replay cancel`"
        )
        raise
    if found.get("truncated"):
        print_error(
            "the replay covers only part of the period: the log does not go back far enough"
        )
        return 1
    return status


def _wait_until_committed(port: AdminPort, name: str) -> None:
    """Wait until the node that received the request lists the replay. Raises CrowdError."""
    deadline_s = time.monotonic() + UNREACHABLE_S
    while True:
        found = replays(port)
        if _find_replay([*found["replays"], *found["ended"]], name) is not None:
            return
        if time.monotonic() > deadline_s:
            raise NotChangedError(
                f"{name} has not begun; see `crowd status`, and `crowd replay list` before you try again"
            )
        time.sleep(LOOK_EVERY_S)


def preview_lines(found: dict[str, Any]) -> list[str]:
    """Format the preview of a replay, including its warnings."""
    log = found["log_from_us"]
    reach = "the log is empty" if log is None else f"the log goes back to {moment(log)}"
    if not found["messages"]:
        had = f"{found['consumer']} had nothing in that period that is still there: {reach}"
        return [had, "what it has not had yet comes anyway"]
    who, many, text = found["consumer"], counted(found["messages"], "message"), found.get("text")
    again = "" if found.get("new") or found.get("maybe_new") else " once more"
    gets, takes = (
        f"{who} gets {many}{again}",
        f"at {found['rate']} that takes {format_duration(found['takes_s'])}",
    )
    meant = found.get("meant")
    if meant == 0:
        return [f"none of {many} that {who} had in that period contains {text!r}; {reach}"]
    if meant is not None:
        gets = f"{who} gets {meant:,} of {many}{again}, those that contain {text!r}"
    elif text is not None:
        gets, takes = (
            f"{who} gets{again}, of {many}, those that contain {text!r}",
            f"{takes} at most",
        )
    warnings = [f"warning: {each}" for each in found.get("warnings", [_OLDER_NODE])]
    return [f"{gets}, from {moment(found['first_us'])} on; {reach}", takes, *warnings]


def format_duration(seconds: float) -> str:
    """Format a duration, rounded to seconds or minutes."""
    minutes = round(seconds / 60)
    if seconds < 90:
        return f"{max(1, round(seconds))} s"
    return f"{minutes} min" if minutes < 90 else f"{minutes // 60} h {minutes % 60} min"


def follow(ports: Sequence[AdminPort], name: str) -> int:
    """Show a replay's progress across leader changes; return 0 if all of it was delivered."""
    live, told_s, seen_s = can_redraw(sys.stderr), 0.0, time.monotonic()
    port: AdminPort | None = None
    while True:
        found, problem = None, "nobody knows of it (is there a leader?)"
        try:
            port = port or best_port(ports)
            answer = replays(port)
        except AdminResponseError:
            raise
        except CrowdError as error:  # the node may be down; pick another one
            port, problem = None, str(error)
        else:
            found = _find_replay(answer["replays"], name)
            ended = _find_replay(answer["ended"], name)
            if ended is not None:
                _write_progress(live, end="\n")
                return _ended(name, ended["left"])
        now_s = time.monotonic()
        if found is not None:
            seen_s = now_s
            if found["state"] == "done" and found["dead"]:
                _write_progress(live, end="\n")
                letters = f"`crowd dead list --consumer {name}`"
                say(f"{name} is done, but for {found['dead']} dead letters: {letters}")
                return 1
            if live or now_s - told_s >= PROGRESS_EVERY_S:
                told_s = now_s
                _write_progress(live, progress_line(found), end="" if live else "\n")
        elif now_s - seen_s > UNREACHABLE_S:
            raise NotChangedError(f"{name}: {problem}")
        time.sleep(LOOK_EVERY_S)


def _find_replay(found: Sequence[dict[str, Any]], name: str) -> dict[str, Any] | None:
    return next((each for each in found if each["name"] == name), None)


def _write_progress(live: bool, line: str = "", *, end: str) -> None:  # noqa: FBT001 - selects the output mode
    """Write a progress line. If `live`, it replaces the previous one."""
    if live or line:
        start = "\r\x1b[K" if live and line else ""
        print(start + line, end=end, file=sys.stderr, flush=True)


def _ended(name: str, left: int) -> int:
    if not left:
        say(f"{name} is done")
        return 0
    print_error(f"{name} was ended with {counted(left, 'message')} left")
    return 1


def progress_line(found: dict[str, Any]) -> str:
    """Format a replay's progress as one line."""
    done = found["messages"] - found["left"]
    line = f"{done:,} of {found['messages']:,}"
    if found.get("text") is not None:
        line += " looked through"
    if found["state"] == "paused":
        return f"{line}, paused"
    if found["troubles"]:
        return f"{line}; {'; '.join(found['troubles'])}"
    moves = found["ends_in_s"] and found["per_s"] >= 1
    ends = f", {format_duration(found['ends_in_s'])} left" if moves else ""
    return f"{line}, {found['per_s']:.0f}/s{ends}"


def replay_lines(found: dict[str, Any]) -> list[str]:
    """Format the current replays as a table, followed by the recently ended ones."""
    rows = [
        (
            each["name"], each["state"], progress_line(each), each["dead"], each["rate"],
            " ".join(each["routes"]) or "all", each.get("text") or "",
        )
        for each in found["replays"]
    ]  # fmt: skip
    heads = ("name", "state", "messages", "dead", "rate", "routes", "text")
    lines = table_lines(heads, rows) if rows else ["no replay is under way"]
    for each in found["ended"]:
        left = f"with {counted(each['left'], 'message')} left" if each["left"] else "done"
        lines.append(f"ended {moment(each['ended_us'])}: {each['name']}, {left}")
    return lines


def change(ports: Sequence[AdminPort], name: str, verb: str) -> int:
    """Pause, resume or cancel a replay. After a cancel, print the command that continues it."""
    port = best_port(ports)
    require_current(port)
    answer = send(port, "POST", f"/api/replays/{quote(name, '')}/{verb}", token=token_of(port))
    until_s = time.monotonic() + UNREACHABLE_S
    while not _is_applied(replays(port), name, verb):
        if time.monotonic() > until_s:
            raise NotChangedError(f"asked {port.admin}, and not done yet (is there a leader?)")
        time.sleep(LOOK_EVERY_S)
    if verb != "cancel":
        say(f"{name} {'is paused' if verb == 'pause' else 'goes on'}")
        return 0
    say(
        f"{name} is cancelled; {counted(answer['left'], 'message')} {'was' if answer['left'] == 1 else 'were'} left. To take it up again there:"
    )
    say(f"  crowd replay {continue_arguments(answer['again'])}")
    return 0


def _is_applied(found: dict[str, Any], name: str, verb: str) -> bool:
    there = _find_replay(found["replays"], name)
    if verb == "cancel" or there is None:
        return there is None
    return bool(there["state"] == "paused") == (verb == "pause")


def continue_arguments(again: dict[str, Any]) -> str:
    """Return the shell-quoted arguments that continue a cancelled replay."""
    routes = "".join(f" --route {shlex.quote(path)}" for path in again["routes"])
    text = again.get("text")
    contains = "" if text is None else f" --text={shlex.quote(text)}"
    return (
        f"{again['consumer']} --since {again['since']} --until {again['until']}{routes}{contains} --rate "
        f"{again['rate']}"
    )


def replays(port: AdminPort) -> dict[str, Any]:
    """Fetch ``/api/replays`` from a node."""
    return send(port, "GET", "/api/replays", token=optional_token(port))
