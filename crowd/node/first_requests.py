"""Decides when a starting node begins to accept connections. Until then, they wait in the kernel.

A proxied request does not pass through the log, so only this wait keeps it from preceding the
revocations that the node has missed (`crowd.node.revoked_access`). The wait is limited, because
proxying needs no quorum. A node that is still behind then relies on `crowd.node.revocation_notices`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from crowd.config.doubtful_routes import proxied_routes_of_member

if TYPE_CHECKING:
    from crowd.config.configuration import Configuration
    from crowd.model.clock import Clock
    from crowd.replica.engine import RaftEngine

CATCH_UP_TIMEOUT_S: Final = 5.0
"""Covers reconnecting to the peers, and an election."""


class FirstRequestGate:
    _log = Logger()

    def __init__(self, clock: Clock, engine: RaftEngine, configuration: Configuration) -> None:
        self._clock, self._engine = clock, engine
        self.opened: Deferred[None] = Deferred()
        if not proxied_routes_of_member(configuration):
            self.opened.callback(None)

    def start(self) -> None:
        if not self.opened.called:
            self._engine.applied_hooks.append(self._on_entries_applied)
            self._clock.callLater(CATCH_UP_TIMEOUT_S, self._on_timeout)

    def _on_entries_applied(self) -> None:
        if not self.opened.called and self._engine.proposer.has_open_session:
            self.opened.callback(None)

    def _on_timeout(self) -> None:
        if self.opened.called:
            return
        if self._engine.raft.leader is None:
            self._log.warn(
                "accepting connections after {seconds:g} s without contact with a leader; "
                "proxied routes may admit clients whose access was revoked while this node was "
                "stopped. Check that its file is current",
                seconds=CATCH_UP_TIMEOUT_S,
            )
        self.opened.callback(None)
