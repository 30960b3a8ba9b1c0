"""`crowd why`: client for ``/api/why``, and formatting of its explanation."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from crowd.delivery.scheduling.outcome import printable
from crowd.tools.admin_client import best_port, optional_token, send
from crowd.tools.dead import moment

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.tools.admin_client import AdminPort

Found = dict[str, Any]
"""A message, as ``/api/why`` explains it."""


def explain(ports: Sequence[AdminPort], name: str) -> Found:
    """Fetch a message's explanation, preferably from the leader. Raises CrowdError."""
    port = best_port(ports)
    return send(port, "GET", f"/api/why/{quote(name.strip(), '')}", token=optional_token(port))


def why_lines(found: Found) -> list[str]:
    """Format an explanation. Text from producers and consumers is made printable."""
    lines = [f"message {found['id']}: {found['state']}", f"  {_accepted(found)}"]
    if not found["consumers"]:
        lines += _sentences(found)
    for consumer in found["consumers"]:
        lines += ["", f"{consumer['name']}: {consumer['state']}", *_sentences(consumer)]
        if consumer["next_us"] is not None:
            lines.append(f"  next try: {moment(consumer['next_us'])}")
        if consumer["attempts"]:
            lines.append(f"  attempts: {consumer['attempts']}")
        lines += [f"    {_attempt(attempt)}" for attempt in consumer["last"]]
    if found["consumers_left_out"]:
        lines += ["", f"and {found['consumers_left_out']} more consumers"]
    return [*lines, "", f"attempts kept: {found['attempts_kept']}"]


def _sentences(explanation: Found) -> list[str]:
    return [f"  why: {printable(explanation['why'])}", f"  do:  {printable(explanation['do'])}"]


def _accepted(found: Found) -> str:
    accepted = found["accepted"]
    route = "a route that is not kept" if found["route"] is None else f"route {found['route']}"
    if accepted is None:
        return f"on {route}; when it was accepted is not at hand"
    by = accepted["by"] or "a node that is no longer on record"
    text = f"accepted {moment(accepted['at_us'])} by {by}, on {route}"
    if "target" not in accepted:
        return text
    request = printable(f"{accepted['method']} {accepted['target']}")
    client = printable(accepted["client"]) or "a UNIX socket"
    return f"{text}: {request} from {client}, {accepted['body_bytes']} bytes"


def _attempt(attempt: Found) -> str:
    excerpt = f": {printable(attempt['said'])}" if attempt["said"] else ""
    return f"{moment(attempt['at_us'])} {printable(attempt['answer'])}{excerpt}"
