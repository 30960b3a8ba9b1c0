"""TLS session resumption for one server address (RFC 8446, 2.2; RFC 5077).

A resumed handshake has no certificates, which makes a new connection much cheaper. It proves that
the server is the one that an earlier, full handshake has verified. No early data is sent, so a
request cannot be replayed.

Invariant: only the session of a full, verified handshake is offered, for at most `SESSION_AGE_MAX_S`
after that connection was opened, and only with the same certificate files.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from crowd.model.clock import Clock

SESSION_AGE_MAX_S: Final = 30.0
"""As long as a connection is reused, which also skips verification."""

PAUSE_S: Final = 600.0
"""How long no session is offered after one has failed. Some servers abort such a handshake."""


class TLSSessionCache:
    """The latest session with one address. Contexts and sessions are OpenSSL's, and opaque here."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._context: Any = None
        self._session: Any = None
        self._expires_s = self._paused_until_s = -math.inf

    def session_for(self, context: Any) -> Any:
        """Return the session to offer on a connection that uses `context`, or None."""
        is_usable = self._paused_until_s <= self._clock.seconds() < self._expires_s
        return self._session if is_usable and context is self._context else None

    def store(self, context: Any, session: Any, opened_s: float) -> None:
        """Keep the session of a connection that was opened at `opened_s` and fully verified."""
        expires_s = opened_s + SESSION_AGE_MAX_S
        if expires_s >= self._expires_s:  # connections close in any order
            self._context, self._session, self._expires_s = context, session, expires_s

    def pause(self) -> None:
        self._paused_until_s = self._clock.seconds() + PAUSE_S
