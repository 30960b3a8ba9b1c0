"""Audit log for the admin port: one line in the node's log for each requested change.

The operator's name comes from the ``Crowd-Operator`` header and is not verified: a request proves
only that its sender has the token. Authentication failures are logged too, but rate-limited,
because anybody can cause them. Untrusted text is escaped and truncated.
"""

from __future__ import annotations

import json
import time
from functools import wraps
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger

if TYPE_CHECKING:
    from collections.abc import Callable

REFUSED_A_MINUTE: Final = 10
TEXT_MAX: Final = 200
"""Maximum characters logged of each untrusted value."""

_MEANT: Final = ("letters", "consumer", "all", "reason", "state", "since", "until", "to", "rate")
"""Request body keys that are logged: those that select letters. Other keys may be secret, or appear
in the response anyway.
"""

_HUSHED: Final = {"text", "again", "warnings"}
"""Response keys that are not logged. A search text is as sensitive as the messages, and ``again``
repeats it.
"""

_READS: Final = {b"GET", b"HEAD"}
_OF_PROBLEMS: Final = {"type", "title", "status"}
"""RFC 9457 keys that are not logged, because ``detail`` is enough."""

_REFUSALS: Final = {401, 403}
"""Statuses for a missing or wrong token, and for a foreign origin."""


class ChangeLog:
    """Logs operators' changes and authentication failures. Reactor thread only."""

    _log = Logger()

    def __init__(self, seconds: Callable[[], float] = time.monotonic) -> None:
        self._seconds = seconds
        self._minute = -1
        self._refused = 0

    def noting(self, page: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a handler so that its requests are audited.

        The handler returns a response body, or a Deferred of one.
        """

        @wraps(page)
        def show(request: Any, **values: Any) -> Any:
            body = page(request, **values)
            if isinstance(body, Deferred):
                return body.addCallback(self._note, request)
            return self._note(body, request)

        return show

    def _note(self, body: bytes | None, request: Any) -> bytes | None:
        """Log the request if it was a change or failed authentication; return `body`."""
        if request.code in _REFUSALS:
            if self._may_tell():
                self._write("is refused", _facts(body), request)
        elif request.method not in _READS:
            request.content.seek(0)
            asked = _facts(request.content.read())
            meant = {name: asked[name] for name in _MEANT if name in asked}
            self._write("asks for", _facts(body) | meant, request)
        return body

    def _write(self, verb: str, facts: dict[str, Any], request: Any) -> None:
        fields = request.requestHeaders
        # Only browsers send Origin, and the dashboard is the only page allowed to make changes.
        unnamed = b"dashboard" if fields.hasHeader(b"Origin") else b"somebody"
        client = str(getattr(request.getClientAddress(), "host", "")).encode()
        if claimed := request.getHeader(b"X-Forwarded-For"):
            client += b" for " + claimed
        words = [str(facts.pop("detail", ""))]
        words += [
            f"{name} {value}" for name, value in facts.items() if name not in _OF_PROBLEMS | _HUSHED
        ]
        self._log.info(
            "{operator} from {client} {verb} {method} {path}: {status}, {outcome}",
            operator=_plain(request.getHeader(b"Crowd-Operator") or unnamed),
            client=_plain(client),
            verb=verb,
            method=_plain(request.method),
            path=_plain(request.path),
            status=request.code,
            outcome=_plain(", ".join(filter(None, words)).encode()),
        )

    def _may_tell(self) -> bool:
        """Count an authentication failure; return whether this minute's limit allows logging it."""
        minute = int(self._seconds() / 60)
        if minute != self._minute:
            self._minute, self._refused = minute, 0
        self._refused += 1
        if self._refused == REFUSED_A_MINUTE + 1:
            self._log.warn(
                "more requests are refused for their token; they are told again in a minute"
            )
        return self._refused <= REFUSED_A_MINUTE


def _plain(text: bytes) -> str:
    """Return untrusted text as one line of printable ASCII, at most `TEXT_MAX` long."""
    return ascii(text[:TEXT_MAX].decode("utf-8", "replace"))[1:-1][:TEXT_MAX]


def _facts(body: bytes | None) -> dict[str, Any]:
    """Parse a body as a JSON object; return an empty dict if it is anything else."""
    try:
        value = json.loads(body or b"{}")
    except (ValueError, RecursionError):
        return {}
    return value if isinstance(value, dict) else {}
