"""Text formatting of times and stored messages, shared by several commands."""

from __future__ import annotations

import base64
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from crowd.model.credential_mask import REDACTED, CredentialMask
from crowd.model.echoed_credentials import CUT_LENGTH_MIN, EchoMask
from crowd.model.errors import CrowdError
from crowd.model.printable import escape_unprintable
from crowd.model.units import format_utc_time
lazy from crowd.credentials.signing import Secret
lazy from crowd.delivery.redaction import redact_text

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.cli.admin_client import AdminEndpoint, JsonObject

MASK: Final = "(masked; use --reveal)"

_SEARCHED_MAX: Final = 100
"""Credentials of one request that are also searched for in other spellings, at about 10 ms each."""

_USUAL_NAMES: Final = CredentialMask()
"""For responses of nodes up to 0.4, which do not mask requests themselves."""


def format_time(time_us: int) -> str:
    """Format microseconds since 1970 in UTC, to the second."""
    return format_utc_time(time_us - time_us % 1_000_000)


def format_log_start_time(start_us: int | None) -> str:
    return (
        "the log is empty" if start_us is None else f"the log goes back to {format_time(start_us)}"
    )


def target_to_show(request: JsonObject, *, reveal: bool = False) -> str:
    """Return a request's target, with its credentials masked unless `reveal`."""
    if reveal:
        return str(request["target"])
    return request.get("masked_target") or _USUAL_NAMES.mask_url(request["target"])


def without_credentials_of(message: JsonObject | None, text: str, mask: str = MASK) -> str:
    """Mask the credentials of a stored request in `text`, such as a response that quotes them.

    Unlike a node, a command has the time to also search for them as for a consumer's secrets.
    """
    echoes = EchoMask(message, mask)
    # A client chooses these values, and a run of backslashes has exponentially many readings.
    searched = [Secret(each.encode()) for each in echoes.secrets if "\\" not in each]
    masked = echoes.mask_error(text)
    is_cut = len(text) >= CUT_LENGTH_MIN and not masked.endswith(mask)
    return redact_text(masked, searched[:_SEARCHED_MAX], is_truncated=is_cut)


def mask_last_error(consumer: JsonObject, endpoints: Iterable[AdminEndpoint]) -> None:
    """Mask a consumer's ``last_error`` in place, using the first node that has the failed message."""
    delivery = consumer.get("delivery") or {}
    error = delivery.get("last_error")
    if not error or any(error == public for public, _ in delivery["answers"]):
        return
    message_id = delivery.get("last_error_id")  # nodes up to 0.4 do not report it
    path, message = f"/api/find/{message_id}", None
    for endpoint in endpoints if message_id else ():
        with suppress(CrowdError):
            message = endpoint.request("GET", path, token=endpoint.read_token())["message"]
            break
    delivery["last_error"] = without_credentials_of(message, error, REDACTED)


def format_message(message: JsonObject, *, reveal: bool = False) -> list[str]:
    """Format a stored request. Unprintable characters are escaped, and credentials masked unless `reveal`."""
    headers = message["headers"]
    if not reveal:
        headers = message.get("masked_headers") or _USUAL_NAMES.mask_headers(headers)
    lines = [
        escape_unprintable(f"{message['method']} {target_to_show(message, reveal=reveal)}"),
        *(
            escape_unprintable(f"{name}: {MASK if value is None else value}")
            for name, value in headers
        ),
        "",
    ]
    decoded = message.get("decoded")
    text = message.get("text") if decoded is None else decoded["text"]
    if text is not None:
        lines += [
            "\t".join(map(escape_unprintable, line.split("\t"))) for line in text.splitlines()
        ]
        if decoded is not None:
            truncated = "" if decoded["is_whole"] else ", truncated"
            lines.append(
                f"(decoded from {message['body_bytes']:,} bytes of {decoded['coding']}{truncated})"
            )
        return lines
    body = base64.b64decode(message["body"])
    if body:
        lines.append(repr(body[:256])[2:-1])
    return [*lines, f"({message['body_bytes']:,} bytes of binary data; use --json to get them)"]


def last_failure(consumer: JsonObject) -> str:
    """Return why a consumer's last attempt failed, or "" if that no longer delays a message."""
    delivery = consumer.get("delivery") or {}
    is_delayed = consumer.get("backlog") or consumer.get("replaying") or delivery.get("troubles")
    if is_delayed and delivery.get("last_problem"):
        return str(delivery["last_problem"])
    if delivery.get("waiting") and not delivery.get("attempts"):
        return "no details, because a previous leader made it"
    return ""
