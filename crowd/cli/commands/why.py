"""`crowd why`: explain why a message has not been delivered, and what to do."""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import quote

from crowd.cli.admin_client import (
    AdminClientError,
    AdminEndpoint,
    JsonObject,
    endpoints_from_options,
)
from crowd.cli.cluster_status import select_leader_or_freshest_node
from crowd.cli.formatting import format_time, target_to_show, without_credentials_of
from crowd.cli.output import fetch_and_print
from crowd.delivery.scheduling.outcome import to_printable_line
from crowd.model.credential_mask import REDACTED
from crowd.model.echoed_credentials import mask_attempts

if TYPE_CHECKING:
    import argparse

    from crowd.cli.arguments import CommandParser
    from crowd.cli.terminal import ExitStatus


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Explain why a message has not been delivered, and how to fix it.",
        "crowd why 5f3a9c01-000000000000002a",
    )
    command.add_argument("id", metavar="ID", help="the Crowd-Message-Id returned to the producer")
    command.add_output_options()
    command.add_connection_options()
    command.set_defaults(run=run_why)


def run_why(options: argparse.Namespace) -> ExitStatus:
    endpoints = endpoints_from_options(options)

    def fetch() -> JsonObject:
        endpoint = select_leader_or_freshest_node(endpoints)
        return fetch_explanation(endpoint, options.id, reveal=options.json)

    return fetch_and_print(options, fetch, format_explanation)


def fetch_explanation(endpoint: AdminEndpoint, message_id: str, *, reveal: bool) -> JsonObject:
    """Fetch a message's explanation. Its credentials are masked in the errors unless `reveal`."""
    name, token = quote(message_id.strip(), ""), endpoint.read_token_if_available()
    explanation = endpoint.request("GET", f"/api/why/{name}", token=token)
    # Without the token, a node sends no error texts.
    if reveal or token is None or not any(each["last"] for each in explanation["consumers"]):
        return explanation
    try:
        message = endpoint.request("GET", f"/api/find/{name}", token=token)["message"]
    except AdminClientError as error:
        if getattr(error, "status", None) == 401:
            return explanation
        message = None
    for consumer in explanation["consumers"]:
        mask_attempts(consumer, lambda text: without_credentials_of(message, text, REDACTED))
    return explanation


def format_explanation(explanation: JsonObject) -> list[str]:
    """Format why a message is or is not delivered. Unprintable characters are replaced."""
    lines = [
        f"message {explanation['id']}: {explanation['state']}",
        f"  {_format_accepted_time_and_route(explanation)}",
    ]
    if not explanation["consumers"]:
        lines += _format_cause_and_remedy(explanation)
    for consumer in explanation["consumers"]:
        lines += ["", f"{consumer['name']}: {consumer['state']}"]
        lines += _format_cause_and_remedy(consumer)
        if consumer["next_us"] is not None:
            lines.append(f"  next attempt: {format_time(consumer['next_us'])}")
        if consumer["attempts"]:
            lines.append(f"  attempts: {consumer['attempts']}")
        lines += [f"    {_format_attempt(attempt)}" for attempt in consumer["last"]]
    if explanation["consumers_left_out"]:
        lines += ["", f"and {explanation['consumers_left_out']} more consumers"]
    for note in explanation.get("notes", ()):  # up to 0.5.0, a node has none
        lines += ["", f"note: {to_printable_line(note)}"]
    return [*lines, "", f"attempt history: {explanation['attempts_kept']}"]


def _format_cause_and_remedy(explanation: JsonObject) -> list[str]:
    return [
        f"  cause:  {to_printable_line(explanation['why'])}",
        f"  action: {to_printable_line(explanation['do'])}",
    ]


def _format_accepted_time_and_route(explanation: JsonObject) -> str:
    accepted = explanation["accepted"]
    route = "an unknown route" if explanation["route"] is None else f"route {explanation['route']}"
    if accepted is None:
        return f"accepted on {route} at an unknown time"
    by = (
        f" by {accepted['by']}" if accepted["by"] else ""
    )  # not kept for old sessions or relocations
    text = f"accepted {format_time(accepted['at_us'])}{by}, on {route}"
    if "target" not in accepted:
        return text
    request = to_printable_line(f"{accepted['method']} {target_to_show(accepted)}")
    client = to_printable_line(accepted["client"]) or "a UNIX socket"
    return f"{text}: {request} from {client}, {accepted['body_bytes']} bytes"


def _format_attempt(attempt: JsonObject) -> str:
    excerpt = f": {to_printable_line(attempt['said'])}" if attempt["said"] else ""
    return f"{format_time(attempt['at_us'])} {to_printable_line(attempt['answer'])}{excerpt}"
