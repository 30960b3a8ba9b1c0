"""Record of the dead letters that ``dlq replay --to`` delivered to another destination than their own.

    1. A write fails at `v1`, and becomes a dead letter. Its route moves to `v2`.
    2. An operator replays it to `v2`, or to `archive`. Either way, `v1` lacks it (`crowd.ledger.dropped_messages`).
    3. The client retries with its key. Only in the first case does its API have the write.

The ledger cannot decide that at step 2, because each node's file names the API. This record errs towards
"not received", and never affects the result of a log entry. Below `DROPPED_MESSAGES_SINCE` it is not replicated.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.ledger.ranges import RangeSet
from crowd.ledger.snapshot_header import SnapshotFields, decode_ranges, require_consistent_snapshot
from crowd.model.command import DROPPED_MESSAGES_SINCE

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.ledger.snapshot_header import SnapshotHeader
    from crowd.model.message import ConsumerId

RANGES_MAX: Final = 16_384
"""Maximum ranges of all consumers together, as for the dropped messages that they excuse."""


class Handovers:
    """Positions by recipient."""

    def __init__(self) -> None:
        self._replicated: dict[ConsumerId, RangeSet] = {}
        self._local: dict[ConsumerId, RangeSet] = {}

    def recipients_of(self, position: int) -> set[ConsumerId]:
        records = self._replicated, self._local
        return {x for each in records for x, positions in each.items() if position in positions}

    def add(self, log_format: int, recipient: ConsumerId, positions: Iterable[int]) -> None:
        record = self._replicated if log_format >= DROPPED_MESSAGES_SINCE else self._local
        for position in positions:
            record.setdefault(recipient, RangeSet()).add(position, position)
        while sum(map(len, record.values())) > RANGES_MAX:
            largest = max((record[each] for each in sorted(record)), key=len)
            ranges = list(largest)
            largest.discard(ranges[0][0], ranges[len(ranges) // 2][1])  # the older half

    def forget_consumer(self, consumer: ConsumerId) -> None:
        self._replicated.pop(consumer, None)
        self._local.pop(consumer, None)

    def snapshot_state(self) -> SnapshotFields:
        record = self._replicated
        return [[each, record[each].to_bytes()] for each in sorted(record) if record[each]]

    def restore(self, header: SnapshotHeader) -> None:
        part, last = "handovers", header.accepted.last_position
        self._replicated = {each: decode_ranges(x, part) for each, x in header.accepted.handovers}
        sets = self._replicated.values()
        require_consistent_snapshot(
            not sets or header.format >= DROPPED_MESSAGES_SINCE,
            sum(map(len, sets)) <= RANGES_MAX,
            not any(each.values_after(last, 1) for each in sets),
            part=part,
        )
