"""Describes the messages that a new consumer may have to catch up on after a removal. No I/O.

A tombstone has neither the consumer's routes nor its progress. So only the messages after a removal
are known not to have reached that consumer; earlier ones may belong to another tenant.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from crowd.config.replays import NAME_INFIX
from crowd.model.units import format_count, format_utc_time

if TYPE_CHECKING:
    from crowd.ledger.queries import LedgerQueries
    from crowd.ledger.snapshot_header import RemovedConsumer


class RemovalGap(msgspec.Struct, frozen=True):
    """A removed ``consumer``, the time ``since`` which it got nothing, and the backlog that it ``dropped``."""

    consumer: str
    since: str
    dropped: int

    @classmethod
    def of(cls, removed: RemovedConsumer) -> RemovalGap:
        whole_second_us = removed.log_time_us // 1_000_000 * 1_000_000
        return cls(removed.name, format_utc_time(whole_second_us), removed.dropped)

    def replay_advice(self, recipient: str) -> str:
        advice = f"deliver the messages since the removal with `crowd replay {recipient} --since {self.since}`"
        if self.dropped and recipient == self.consumer:
            advice += f". The removal also dropped {format_count(self.dropped, 'pending message')}; to include that backlog, give an earlier time"
        return advice


def gap_of(name: str, ledger: LedgerQueries) -> RemovalGap | None:
    """Return the last removal of a consumer with that name."""
    removals = reversed([*ledger.removed_consumers.values()])
    return next((RemovalGap.of(each) for each in removals if each.name == name), None)


def last_gap_in_log(ledger: LedgerQueries) -> RemovalGap | None:
    """Return the last removal of any consumer, if the log still has messages that precede it."""
    removals = reversed([*ledger.removed_consumers.values()])
    last = next((each for each in removals if NAME_INFIX not in each.name), None)
    return RemovalGap.of(last) if last and last.index > ledger.compactable_index else None
