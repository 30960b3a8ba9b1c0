"""Records in the Raft log that a consumer rejected a waiting client's write (`RecordRejectedWrites` entries)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.model.command import (
    REJECT_BATCH_MAX,
    REJECT_SINCE,
    RecordRejectedWrites,
    UpgradeLogFormat,
)

if TYPE_CHECKING:
    from collections.abc import Container

    from crowd.delivery.interfaces import Leadership
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import ConsumerId, Position


class RejectedWriteProposer:
    """Proposes to Raft a consumer's rejections of waiting clients' writes; buffers one each."""

    def __init__(self, consumer: ConsumerId, ledger: LedgerQueries, leadership: Leadership) -> None:
        self._consumer = consumer
        self._ledger = ledger
        self._leadership = leadership
        self._is_upgrading = False
        self._messages: list[Position] = []
        self._dead_letters: list[Position] = []

    def ensure_log_supports_rejections(self) -> bool:
        """Return whether the Raft log format can record rejections; propose an upgrade if needed.

        It cannot while the format is too old and a member is disconnected or runs an older version.
        """
        if self._ledger.format >= REJECT_SINCE or self._is_upgrading:
            return True
        if not self._leadership.formats.describe_upgrade_blockers(REJECT_SINCE):
            self._is_upgrading = self._leadership.propose(UpgradeLogFormat(REJECT_SINCE))
        return self._is_upgrading

    def add(self, position: Position, *, as_dead_letter: bool) -> None:
        """Queue a rejected message for the Raft log. `ensure_log_supports_rejections` must have returned True."""
        (self._dead_letters if as_dead_letter else self._messages).append(position)

    @property
    def awaits_format_upgrade(self) -> bool:
        """Whether queued rejections await a log format upgrade. No `SettleMessages` may overtake them."""
        return bool(self._messages or self._dead_letters) and self._ledger.format < REJECT_SINCE

    def propose_message_rejections(self) -> bool:
        """Propose queued rejections; call before `SettleMessages`. Return False if no longer the leader."""
        messages, self._messages = self._messages, []
        if self._propose(messages, as_letters=False):
            return True
        self._messages = messages
        return False

    def propose_dead_letter_rejections(self, unproposed: Container[Position]) -> None:
        """Log the rejections of messages kept as dead letters, once their creation is proposed."""
        proposed = [position for position in self._dead_letters if position not in unproposed]
        self._dead_letters = [position for position in self._dead_letters if position in unproposed]
        self._propose(proposed, as_letters=True)

    def _propose(self, positions: list[Position], *, as_letters: bool) -> bool:
        ordered = tuple(sorted(set(positions)))
        return all(
            self._leadership.propose(
                RecordRejectedWrites(
                    self._consumer, ordered[start : start + REJECT_BATCH_MAX], as_letters
                )
            )
            for start in range(0, len(ordered), REJECT_BATCH_MAX)
        )
