"""Text formatting of times and stored messages, shared by several commands."""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING, Final

from crowd.model.units import format_utc_time

if TYPE_CHECKING:
    from crowd.cli.admin_client import JsonObject

CREDENTIAL_HEADERS: Final = frozenset({"authorization", "cookie", "proxy-authorization"})

MASK: Final = "(masked; use --reveal)"


def format_time(time_us: int) -> str:
    """Format microseconds since 1970 in UTC, to the second."""
    return format_utc_time(time_us - time_us % 1_000_000)


def format_log_start_time(start_us: int | None) -> str:
    return (
        "the log is empty" if start_us is None else f"the log goes back to {format_time(start_us)}"
    )


def escape_unprintable(text: str) -> str:
    """Escape unprintable characters, so that untrusted text is safe for a terminal."""
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


def format_message(message: JsonObject, *, reveal: bool = False) -> list[str]:
    """Format a stored request. Unprintable characters are escaped, and credentials masked unless `reveal`."""
    masked = frozenset() if reveal else CREDENTIAL_HEADERS
    lines = [
        f"{escape_unprintable(message['method'])} {escape_unprintable(message['target'])}",
        *(
            f"{escape_unprintable(name)}: {MASK if name.lower() in masked else escape_unprintable(value)}"
            for name, value in message["headers"]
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
