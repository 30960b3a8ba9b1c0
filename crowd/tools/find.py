"""`crowd find`: client for ``/api/find``, and formatting of its results."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlencode

from crowd.tools.admin_port import (
    NotChangedError,
    best_port,
    stream,
    token_of,
)
from crowd.tools.arguments import LIMIT_DEFAULT
from crowd.tools.dead import escaped, moment, of_any
from crowd.tools.freshness import warn_if_stale
from crowd.tools.terminal import ProgressLine, complain, say

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from crowd.tools.admin_port import AdminPort

LIMIT_MAX: Final = 1_000_000
"""The most that a node returns for one search (`crowd.admin.find_pages.LIMIT_MAX`)."""


def find(ports: Sequence[AdminPort], asked: dict[str, Any], *, as_json: bool) -> int:
    """Print the messages that a node finds, and how far it searched.

    `asked` is the query of ``/api/find``; what is None is left out. Returns 0 if the node is current
    and either everything was searched or an explicit ``limit`` was reached. Raises CrowdError.
    """
    port = best_port(ports)
    token = token_of(port)
    is_stale = warn_if_stale(port)
    query = asked | {"limit": min(asked["limit"] or LIMIT_MAX, LIMIT_MAX)}
    shown_max = LIMIT_MAX
    if asked["limit"] is None and not as_json:
        # One more than is shown, to learn whether there are more.
        shown_max, query["limit"] = LIMIT_DEFAULT, LIMIT_DEFAULT + 1
    if isinstance(after := asked["after"], int):
        query["after"] = of_any(ports, f"/api/dead/{after}")[0]["letter"]["id"] if after else None
    path = "/api/find?" + urlencode(
        {key: value for key, value in query.items() if value is not None}
    )
    output, is_complete = _Output(as_json=as_json), False
    try:
        looked = _print_results(stream(port, path, token=token), output, shown_max)
        if looked is None or looked["end"] is None:
            raise NotChangedError(f"{port.admin}: ended in the middle of its answer")
        is_reliable = not (is_stale or looked["unread"])
        is_complete = is_reliable and looked["end"] == "all"
    finally:
        output.close(is_complete=is_complete)
    complain(ending(output.count, looked))
    is_as_requested = looked["end"] == "limit" and output.count == asked["limit"]
    return 0 if is_complete or (is_reliable and is_as_requested) else 1


class _Output:
    """Prints results. The last JSON line of a partial result gets ``"incomplete": true``.

    A pipeline's exit status is that of its last command, so this is how `crowd erase -` learns of it.
    Each JSON line is therefore held back until the next one arrives.
    """

    def __init__(self, *, as_json: bool) -> None:
        self.count = 0
        self.last: dict[str, Any] = {}
        self._as_json = as_json

    def add(self, found: dict[str, Any]) -> None:
        if not self._as_json:
            say("\n".join(found_lines(found)))
        elif self.last:
            say(json.dumps(self.last))
        self.count, self.last = self.count + 1, found

    def close(self, *, is_complete: bool) -> None:
        if self._as_json and self.last:
            say(json.dumps(self.last if is_complete else self.last | {"incomplete": True}))


def _print_results(
    lines: Iterable[dict[str, Any]], output: _Output, shown_max: int
) -> dict[str, Any] | None:
    """Print at most `shown_max` results; return the final progress report, or None if a result came last."""
    looked, is_cut = None, False
    with ProgressLine() as progress:
        for line in lines:
            looked = line.get("looked")
            if looked is not None:
                progress.tell(f"{output.count} found, {looked['share']:.0%} looked through")
            elif output.count < shown_max:
                progress.clear()
                output.add(line)
            else:
                is_cut = True
    return looked | {"after": output.last["id"]} if looked and is_cut else looked


def found_lines(found: dict[str, Any]) -> list[str]:
    """Format one search result, with unprintable characters escaped."""
    head = f"{moment(found['accepted_us'])}  {found['id']}  {found['method']} {found['target']}"
    return [f"{escaped(head)}  {states(found)}", f"    {escaped(found['excerpt'])}"]


def states(found: dict[str, Any]) -> str:
    """Format a search result's delivery state for each consumer."""
    told = [
        f"{each['name']}: {each['state']}"
        + (f" (letter {each['letter']})" if "letter" in each else "")
        for each in found["consumers"]
    ]
    return escaped(", ".join(told) or "no consumer takes it")


def ending(count: int, looked: dict[str, Any]) -> str:
    """Format a search's summary: result count, coverage, and how far back the log goes."""
    since = looked["log_from_us"]
    reach = "the log is empty" if since is None else f"the log goes back to {moment(since)}"
    told = [f"{count or 'nothing'} found", reach]
    if looked["end"] != "all":
        through = looked["through_us"]
        told.append(
            f"looked through {looked['share']:.0%}"
            + (f", up to {moment(through)}" if through else "")
        )
    if looked["unread"]:
        told.append(f"{looked['unread']} entries or letters could not be read here")
    if looked["problem"]:
        told.append(escaped(looked["problem"]))
    more = looked["end"] != "all" and looked["after"]
    return "; ".join(told) + (f"\nmore: --after {looked['after']}" if more else "")
