"""Sends each peer the access history, because its log may take minutes to catch up.

A notice counts only until the receiver has applied as much as the sender had, so an outdated one
closes nothing that the receiver's own ledger would not close on its way.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.ledger.access_history import AccessHistory
from crowd.model.command import PRODUCER_NAMES_SINCE
from crowd.peers.wire import RevocationNotice

if TYPE_CHECKING:
    from crowd.peers.wire import Hello
    from crowd.replica.engine import RaftEngine


class RevocationNotices:
    def __init__(self, engine: RaftEngine) -> None:
        self._engine = engine
        self._journal_ids: dict[str, bytes] = {}
        self._index = 0
        self._announced = AccessHistory(), 0
        engine.peers.hello_hooks.append(self._on_hello)
        engine.peers.revocation_hooks.append(self._on_notice)

    @property
    def unapplied(self) -> tuple[AccessHistory, int] | None:
        """The history and baseline of the newest notice, while it is ahead of the ledger."""
        return self._announced if self._index > self._engine.ledger.applied_index else None

    def on_caught_up(self) -> None:
        """Resend, because a peer may have connected before this node had applied its log."""
        self._index = 0  # an empty node may have met another cluster first
        for peer in self._journal_ids:
            self._send(peer)

    def _on_hello(self, peer: str, hello: Hello) -> None:
        self._journal_ids[peer] = hello.journal_id
        self._send(peer)

    def _send(self, peer: str) -> None:
        engine, ledger = self._engine, self._engine.ledger
        if not engine.formats.peer_supports_format(peer, PRODUCER_NAMES_SINCE):
            return
        history = ledger.access_history
        # Neither identical files nor a history of only the current ones shows a removal.
        if len(rules := history.rules_by_mask()) > 1 and not history.is_too_large:
            baseline = ledger.revisions.baseline_number(peer, self._journal_ids[peer])
            engine.peers.send(
                peer, RevocationNotice(ledger.applied_index, baseline, history.changes, rules)
            )

    def _on_notice(self, notice: RevocationNotice) -> None:
        if notice.index > self._index:
            self._index = notice.index
            self._announced = AccessHistory(notice.changes, notice.rules), notice.baseline
