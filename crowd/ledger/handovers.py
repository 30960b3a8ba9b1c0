"""Record of the dead letters that ``dlq replay --to`` delivered to another destination than their own.

    1. A write fails at `v1`, and becomes a dead letter. Its route moves to `v2`.
    2. An operator replays it to `v2`, or to `archive`. Either way, `v1` lacks it (`crowd.ledger.dropped_messages`).
    3. The client retries with its key. Only in the first case does its API have the write.

The ledger cannot decide that at step 2, because each node's file names the API. This record errs towards
"not received", and never affects the result of a log entry. Below `DROPPED_MESSAGES_SINCE` it is not replicated.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING

from crowd.ledger.ranges import RangeSet
from crowd.ledger.snapshot_header import (
    HANDOVER_RANGES_MAX,
    SnapshotFields,
    decode_ranges,
    require_consistent_snapshot,
)
from crowd.model.command import DROPPED_MESSAGES_SINCE

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.ledger.snapshot_header import SnapshotHeader
    from crowd.model.message import ConsumerId

type _Record = dict[tuple[ConsumerId, ConsumerId], RangeSet]


class Handovers:
    """Positions by the dead letter's owner and its recipient. No set is empty."""

    def __init__(self) -> None:
        self._replicated: _Record = {}
        self._local: _Record = {}

    def recipients_of(self, position: int, owner: ConsumerId | None = None) -> set[ConsumerId]:
        """Without `owner`, any consumer's dead letter counts."""
        pairs = chain(self._replicated.items(), self._local.items())
        return {to for (of, to), each in pairs if owner in {None, of} and position in each}

    def add(
        self, log_format: int, owner: ConsumerId, recipient: ConsumerId, positions: Iterable[int]
    ) -> None:
        record = self._replicated if log_format >= DROPPED_MESSAGES_SINCE else self._local
        for position in positions:
            record.setdefault((owner, recipient), RangeSet()).add(position, position)
        while sum(map(len, record.values())) > HANDOVER_RANGES_MAX:
            pair = max(sorted(record), key=lambda each: len(record[each]))
            ranges = list(record[pair])
            record[pair].discard(ranges[0][0], ranges[len(ranges) // 2][1])  # the older half
            if not record[pair]:
                del record[pair]

    def forget_consumer(self, consumer: ConsumerId) -> None:
        for record in (self._replicated, self._local):
            for pair in [each for each in record if consumer in each]:
                del record[pair]

    def snapshot_state(self) -> SnapshotFields:
        return [[*pair, self._replicated[pair].to_bytes()] for pair in sorted(self._replicated)]

    def restore(self, header: SnapshotHeader) -> None:
        part, last, rows = "handovers", header.accepted.last_position, header.accepted.handovers
        self._replicated = {(of, to): decode_ranges(x, part) for of, to, x in rows}
        sets = self._replicated.values()
        require_consistent_snapshot(
            not sets or header.format >= DROPPED_MESSAGES_SINCE,
            sum(map(len, sets)) <= HANDOVER_RANGES_MAX,
            all(each and not each.values_after(last, 1) for each in sets),
            part=part,
        )
