"""Audit log for the admin port: one line in the node's log for each requested change.

The operator's name comes from the ``Crowd-Operator`` header and is not verified: a request proves
only that its sender has the token. Authentication failures are logged too, but rate-limited,
because anybody can cause them. Untrusted text is escaped and truncated.
"""

from __future__ import annotations

import json
import time
from typing import TYPE_CHECKING, Any, Final

from twisted.logger import Logger

if TYPE_CHECKING:
    from collections.abc import Callable

AUTH_FAILURES_PER_MINUTE: Final = 10
TEXT_MAX: Final = 200
"""Maximum characters logged of each untrusted value."""

_LOGGED_REQUEST_KEYS: Final = (
    "letters", "consumer", "all", "reason", "state", "since", "until", "to", "rate",
)  # fmt: skip
"""Request fields that are logged: the dead letter selection. Others may be secret or redundant."""

_OMITTED_KEYS: Final = {"text", "again", "warnings", "type", "title", "status"}
"""Response keys that are not logged. A search text is as sensitive as the messages, and ``again``
repeats it. Of an RFC 9457 problem, ``detail`` is enough.
"""

_READ_METHODS: Final = {b"GET", b"HEAD"}
_AUTH_STATUSES: Final = {401, 403}
"""Statuses for a missing or wrong token, and for a foreign origin."""


class AuditLog:
    """Logs operators' changes and authentication failures. Reactor thread only."""

    _log = Logger()

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._seconds = now_s
        self._minute = -1
        self._auth_failures = 0

    def record(self, request: Any, response_body: bytes | None) -> None:
        """Log the request if it asked for a change or failed authentication."""
        if request.code in _AUTH_STATUSES:
            if self._should_log_auth_failure():
                self._log_request("was denied", _parse_json_object(response_body), request)
        elif request.method not in _READ_METHODS:
            request.content.seek(0)
            body = _parse_json_object(request.content.read())
            selection = {key: body[key] for key in _LOGGED_REQUEST_KEYS if key in body}
            self._log_request("requested", _parse_json_object(response_body) | selection, request)

    def _log_request(self, verb: str, details: dict[str, Any], request: Any) -> None:
        # Only browsers send Origin, and the dashboard is the only page allowed to make changes.
        unnamed = b"dashboard" if request.requestHeaders.hasHeader(b"Origin") else b"anonymous"
        client = str(getattr(request.getClientAddress(), "host", "")).encode()
        if claimed := request.getHeader(b"X-Forwarded-For"):
            client += b" for " + claimed
        parts = [str(details.pop("detail", ""))]
        parts += [f"{name} {value}" for name, value in details.items() if name not in _OMITTED_KEYS]
        self._log.info(
            "{operator} from {client} {verb} {method} {path}: {status}, {outcome}",
            operator=_sanitize_for_log(request.getHeader(b"Crowd-Operator") or unnamed),
            client=_sanitize_for_log(client),
            verb=verb,
            method=_sanitize_for_log(request.method),
            path=_sanitize_for_log(request.path),
            status=request.code,
            outcome=_sanitize_for_log(", ".join(filter(None, parts)).encode()),
        )

    def _should_log_auth_failure(self) -> bool:
        """Count an authentication failure; return whether this minute's limit allows logging it."""
        minute = int(self._seconds() / 60)
        if minute != self._minute:
            self._minute, self._auth_failures = minute, 0
        self._auth_failures += 1
        if self._auth_failures == AUTH_FAILURES_PER_MINUTE + 1:
            self._log.warn(
                "too many admin authentication failures; further failures will not be logged for up to a minute"
            )
        return self._auth_failures <= AUTH_FAILURES_PER_MINUTE


def _sanitize_for_log(text: bytes) -> str:
    """Return untrusted text as one line of printable ASCII, at most `TEXT_MAX` long."""
    return ascii(text[:TEXT_MAX].decode("utf-8", "replace"))[1:-1][:TEXT_MAX]


def _parse_json_object(body: bytes | None) -> dict[str, Any]:
    try:
        value = json.loads(body or b"{}")
    except ValueError, RecursionError:
        return {}
    return value if isinstance(value, dict) else {}
