"""Who asked for a change over the admin port, and from where: a line of the node's log for each.

Decides what such a line says, and how much of it may be text from outside. Who asks says it in
``Crowd-Operator``, and proves no more than to have the token. A request that is refused for its token
has a line, too, but only some each minute: anybody can send many. Leaves all else to the pages.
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
"""Characters of each text from outside."""

_MEANT: Final = ("letters", "consumer", "all", "reason", "state", "since", "until", "to", "rate")
"""What a body says of which letters are meant. What else one says may be secret, or stands in the answer."""

_HUSHED: Final = {"text", "again", "warnings"}
"""Of answers: what somebody looks for in messages is as secret as they are. ``again`` repeats it."""

_READS: Final = {b"GET", b"HEAD"}
_OF_PROBLEMS: Final = {"type", "title", "status"}
"""Of RFC 9457; ``detail`` says it all."""

_REFUSALS: Final = {401, 403}
"""For a token that is missing or wrong, and for a page from elsewhere."""


class ChangeLog:
    """Writes what operators change into the log. In the reactor only."""

    _log = Logger()

    def __init__(self, seconds: Callable[[], float] = time.monotonic) -> None:
        self._seconds = seconds
        self._minute = -1
        self._refused = 0

    def noting(self, page: Callable[..., Any]) -> Callable[..., Any]:
        """Return `page`, which answers a request with a body, now or later, with a line for what it changed."""

        @wraps(page)
        def show(request: Any, **values: Any) -> Any:
            body = page(request, **values)
            if isinstance(body, Deferred):
                return body.addCallback(self._note, request)
            return self._note(body, request)

        return show

    def _note(self, body: bytes | None, request: Any) -> bytes | None:
        """Write the line for an answer, if it needs one; return its body."""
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
        # Only a browser's page sends an Origin, and no page but this port's own may change something.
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
        """Return whether one more refusal is told; the last one of a minute's says that it is the last."""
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
    """Return text from outside as one bounded line of printable ASCII."""
    return ascii(text[:TEXT_MAX].decode("utf-8", "replace"))[1:-1][:TEXT_MAX]


def _facts(body: bytes | None) -> dict[str, Any]:
    """Return what a body of JSON says, nothing for another one."""
    try:
        value = json.loads(body or b"{}")
    except (ValueError, RecursionError):
        return {}
    return value if isinstance(value, dict) else {}
