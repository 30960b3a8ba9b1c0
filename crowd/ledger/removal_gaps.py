"""Describes the messages that a new consumer may have to catch up on after a removal. No I/O.

A tombstone has neither the consumer's routes nor its progress. So only the messages after a removal
are known not to have reached that consumer; earlier ones may belong to another tenant.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from crowd.config.replays import NAME_INFIX, original_name
from crowd.ledger.route_coverage import RECENT_US
from crowd.model.units import format_count, format_utc_time

if TYPE_CHECKING:
    from crowd.ledger.consumers import Consumer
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
    """Return the gap since the first removal of `name` that no replay has followed, or else since its last."""
    own = [each for each in ledger.removed_consumers.values() if each.name == name]
    if not (removals := _unreplayed_removals(name, ledger) or own[-1:]):
        return None
    dropped = sum(each.dropped for each in removals)
    return msgspec.structs.replace(RemovalGap.of(removals[0]), dropped=dropped)


def count_recent_messages_in_gap(consumer: Consumer, ledger: LedgerQueries) -> int:
    """Return an upper bound on the recent messages that a recreated consumer missed, and can still get."""
    if not (removals := _unreplayed_removals(consumer.settings.name, ledger)):
        return 0
    first = max(
        ledger.position_index.first_position_at_or_after(removals[0].index, 0),
        ledger.position_before_time(ledger.log_time_us - RECENT_US) + 1,
        ledger.last_position_too_old_to_replay + 1,
    )
    count = ledger.position_index.count_messages_and_bytes
    last = consumer.from_position
    return count(first, last, consumer.route_mask)[0] if first <= last else 0


def _unreplayed_removals(name: str, ledger: LedgerQueries) -> list[RemovedConsumer]:
    """Return the removals of `name` since its last replay started, oldest first.

    Of those that precede the log, only the last counts. A replay ends with its consumer at the latest.
    """
    if ledger.replays_of(name):
        return []
    found: list[RemovedConsumer] = []
    for each in ledger.removed_consumers.values():
        if each.name == name:
            found = [each] if each.index <= ledger.compactable_index else [*found, each]
        elif original_name(each.name) == name:
            found = [x for x in found if x.index == each.index]
    return found


def last_gap_in_log(ledger: LedgerQueries) -> RemovalGap | None:
    """Return the last removal of any consumer, if the log still has messages that precede it."""
    removals = reversed([*ledger.removed_consumers.values()])
    last = next((each for each in removals if NAME_INFIX not in each.name), None)
    return RemovalGap.of(last) if last and last.index > ledger.compactable_index else None
