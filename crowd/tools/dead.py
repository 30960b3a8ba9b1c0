"""`crowd dead`: client for ``/api/dead``, and formatting of letters and bulk jobs."""

from __future__ import annotations

import base64
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlencode

import msgspec

from crowd.model.errors import CrowdError
from crowd.model.units import counted
from crowd.tools.admin_client import (
    LOOK_EVERY_S,
    AdminResponseError,
    NotChangedError,
    best_port,
    send,
    token_of,
)
from crowd.tools.freshness import require_current, warn_if_stale
from crowd.tools.terminal import ProgressLine, Tone, colored, table_lines

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.tools.admin_client import AdminPort
    from crowd.tools.change_wait import ChangeWait

PAGE: Final = 1_000
"""The maximum page size of a node (`crowd.admin.dead_letter_api.PAGE_MAX`)."""

_TONES: Final = {"dead": Tone.BAD, "parked": Tone.WAITS, "replay": Tone.GOOD}
"""The color of each letter state."""

CREDENTIAL_HEADERS: Final = frozenset({"authorization", "cookie", "proxy-authorization"})
MASK: Final = "(masked; use --reveal)"

Found = dict[str, Any]
"""A letter, as ``/api/dead`` returns it."""


class Filters(msgspec.Struct, frozen=True, omit_defaults=True):
    """Criteria that a letter must all match. Period bounds are RFC 3339 times or message ids."""

    consumer: str | None = None
    reason: str | None = None
    state: str | None = None
    since: str | None = None
    until: str | None = None


def letters(
    port: AdminPort, filters: Filters, *, after: int, limit: int
) -> tuple[list[Found], int | None]:
    """Fetch up to `limit` letters numbered above `after`; return them and the next `after`.

    The latter is None if there are no more letters. Raises CrowdError.
    """
    token = token_of(port)
    found: list[Found] = []
    following: int | None = after
    while following is not None and len(found) <= limit:  # an extra one shows that more follow
        query = msgspec.to_builtins(filters) | {
            "after": following,
            "limit": min(PAGE, limit + 1 - len(found)),
        }
        page = send(port, "GET", f"/api/dead?{urlencode(query)}", token=token)
        found += page["letters"]
        following = page["next"]
    return found[:limit], found[limit - 1]["number"] if len(found) > limit else None


def last_letter_of(ports: Sequence[AdminPort], message_id: str) -> int:
    """Return the highest letter number of a message. Raises CrowdError if it has no letter."""
    consumers = get_from_any(ports, f"/api/find/{message_id}")[0]["found"]["consumers"]
    numbers: list[int] = [each["letter"] for each in consumers if "letter" in each]
    if not numbers:
        raise CrowdError(f"message {message_id} is not a dead letter")
    return max(numbers)


def letter_lines(found: Sequence[Found], following: int | None) -> list[str]:
    """Format letters as a table."""
    if not found:
        return ["no letters"]
    heads = ("number", "consumer", "state", "reason", "status", "attempts", "buried", "size", "id")
    rows = [
        [
            one["number"], one["consumer"], colored(one["state"], _TONES.get(one["state"])),
            one["reason"], one["status"],
            one["attempts"], moment(one["buried_us"]), one["size"], one["id"],
        ]
        for one in found
    ]  # fmt: skip
    more = [] if following is None else [f"more: --after {following}"]
    return table_lines(heads, rows) + more


def moment(time_us: int) -> str:
    """Format microseconds since 1970 as a UTC timestamp."""
    return datetime.fromtimestamp(time_us / 1e6, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def get_from_any(ports: Sequence[AdminPort], path: str) -> tuple[Found, bool]:
    """GET `path` from the first node that has the data; also return whether that node is stale.

    Raises CrowdError.
    """
    first = best_port(ports)
    last: AdminResponseError | None = None
    for port in (first, *(port for port in ports if port != first)):
        try:
            token = token_of(port)
            is_stale = warn_if_stale(port)  # first: it also explains a 404
            return send(port, "GET", path, token=token), is_stale
        except AdminResponseError as error:
            if error.status != 503:
                raise
            last = error
    assert last is not None
    raise last


def letter_detail_lines(found: Found, *, reveal: bool = False) -> list[str]:
    """Format a letter and its message."""
    one, message = found["letter"], found["message"]
    whom = f" to {one['target']}" if one["target"] else ""
    span = f"from {moment(one['first_us'])} to {moment(one['last_us'])}"
    return [
        f"letter {one['number']} of {one['consumer']}, {one['state']}{whom}",
        f"message {one['id']}, {one['size']} bytes stored, SHA-256 {one['sha256']}",
        f"{one['reason']}: status {one['status'] or 'none'}, {one['attempts']} attempts {span}",
        f"buried {moment(one['buried_us'])}",
        *([f"last answer: {escaped(one['words'])}"] if one["words"] else []),
        "",
        *message_lines(message, reveal=reveal),
    ]


def message_lines(message: Found, *, reveal: bool = False) -> list[str]:
    """Format a stored request. Unprintable characters are escaped, and credentials masked unless `reveal`."""
    masked = frozenset() if reveal else CREDENTIAL_HEADERS
    lines = [
        f"{escaped(message['method'])} {escaped(message['target'])}",
        *(
            f"{escaped(name)}: {MASK if name.lower() in masked else escaped(value)}"
            for name, value in message["headers"]
        ),
        "",
    ]
    decoded = message.get("decoded")
    text = message.get("text") if decoded is None else decoded["text"]
    if text is not None:
        lines += ["\t".join(map(escaped, line.split("\t"))) for line in text.splitlines()]
        if decoded is not None:
            part = "" if decoded["is_whole"] else "the beginning of "
            lines.append(f"({part}what {message['body_bytes']} bytes of {decoded['coding']} hold)")
        return lines
    body = base64.b64decode(message["body"])
    body_lines = [repr(body[:256])[2:-1]] if body else []
    return [
        *lines,
        *body_lines,
        f"({message['body_bytes']} bytes that are no text; --json has them)",
    ]


def escaped(text: str) -> str:
    """Escape unprintable characters, so that untrusted text is safe for a terminal."""
    return "".join(one if one.isprintable() else ascii(one)[1:-1] for one in text)


def orders(ports: Sequence[AdminPort]) -> list[Found]:
    """Fetch the jobs of all nodes, each tagged with its ``admin`` URL. Raises CrowdError."""
    return [
        {"admin": port.admin, **order}
        for port in ports
        for order in _fetch_jobs(port, token_of(port))
    ]


def job_lines(found: Sequence[Found]) -> list[str]:
    """Format jobs as a table."""
    if not found:
        return ["no orders since the nodes were started"]
    heads = ("node", "order", "kind", "letters", "state")
    rows = [[one["admin"], one["order"], one["kind"], one["done"], _state_of(one)] for one in found]
    return table_lines(heads, rows)


def _state_of(order: Found) -> str:
    if not order["ended"]:
        return colored("under way", Tone.WAITS)
    if order["problem"] is not None:
        return colored(f"ended early: {order['problem']}", Tone.BAD)
    return colored("done", Tone.GOOD)


def _fetch_jobs(port: AdminPort, token: str) -> list[Found]:
    found: list[Found] = send(port, "GET", "/api/dead/orders", token=token)["orders"]
    return found


def order(
    ports: Sequence[AdminPort], kind: str, selection: dict[str, Any], wait: ChangeWait
) -> None:
    """Start a replay or purge job and wait for it to finish.

    `selection` is the body for ``/api/dead/replay`` or ``/api/dead/purge``. Raises CrowdError;
    NotChangedError if the job is rejected, ends early or times out. After a timeout the job keeps
    running.
    """
    port = best_port(ports)
    token = token_of(port)
    require_current(port)  # the node selects the letters from its own state
    number = send(port, "POST", f"/api/dead/{kind}", selection, token=token)["order"]
    known = _ended(port, token, number, wait)
    if known["problem"] is not None:
        raise NotChangedError(
            f"order {number} ended after {counted(known['done'], 'letter')}: {known['problem']}"
        )
    done, letters = {"replay": "to be delivered again", "purge": "purged"}[kind], known["done"]
    text = f"{counted(letters, 'letter')} {'is' if letters == 1 else 'are'} {done}"
    wait.done(text, kind, order=number, letters=letters)


def _ended(port: AdminPort, token: str, number: int, wait: ChangeWait) -> Found:
    """Poll a job, showing progress, and return its final state. Raises NotChangedError."""
    until_s = wait.seconds() + wait.wait_s
    reported = 0
    with ProgressLine() as progress:
        while True:
            known = next((one for one in _fetch_jobs(port, token) if one["order"] == number), None)
            if known is None:
                raise NotChangedError(f"{port.admin} does not know order {number} any more")
            if known["ended"]:
                return known
            if wait.seconds() >= until_s:
                raise NotChangedError(
                    f"order {number} of {port.admin} goes on: {counted(known['done'], 'letter')} in "
                    f"{wait.wait_s:g} s"
                )
            if known["done"] > reported:
                reported = known["done"]
                text = f"order {number}: {counted(reported, 'letter')} so far"
                (progress.tell if progress.is_shown else wait.tell)(text)
            wait.sleep(LOOK_EVERY_S)
