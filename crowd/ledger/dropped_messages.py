"""Record of the messages that a command or an expiry took from a consumer before it had them.

Their idempotency keys remain in use, so a waiting client's retry is a duplicate, and must get no 200
(`crowd.waiting.retry_results`). Nor may their status or a replay assume that they were received.
Unlike `crowd.ledger.missed_messages`, which frees an event id only if that is safe, this record errs
towards "dropped", and outlives its consumer.

Invariant: the record never affects the result of a log entry. Below `DROPPED_MESSAGES_SINCE` it is not
replicated, and lasts only until the ledger is restored from a checkpoint.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Final

from crowd.config.replays import NAME_INFIX
from crowd.ledger.diverted_routes import adds_destination, may_reveal_more
from crowd.ledger.ranges import RangeSet
from crowd.ledger.snapshot_header import SnapshotFields, decode_ranges, require_consistent_snapshot
from crowd.ledger.success_changes import options_widening_success
from crowd.model.command import DROPPED_MESSAGES_SINCE

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from crowd.ledger.consumers import Consumer
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.ledger.snapshot_header import RemovedConsumer, SnapshotHeader
    from crowd.model.message import ConsumerId

RANGES_MAX: Final = 16_384
"""Maximum ranges of all consumers together: 256 KiB in each checkpoint and digest."""

EXACT_POSITIONS_MAX: Final = 8_192
"""Positions at the start of a dropped backlog in which other routes' messages are left out.

More would delay the apply. A number of ranges would not do: their splits differ between nodes.
"""


class DroppedMessages:
    """Positions by consumer. A range may span the messages of routes that the consumer lacks."""

    def __init__(self) -> None:
        self._replicated: dict[ConsumerId, RangeSet] = {}
        self._local: dict[ConsumerId, RangeSet] = {}

    def has(self, consumer: ConsumerId, position: int) -> bool:
        return any(position in each for each in self._sets_of(consumer))

    def has_any_after(self, consumer: ConsumerId, position: int) -> bool:
        return any(each.values_after(position, 1) for each in self._sets_of(consumer))

    def consumers_with(self, position: int) -> set[ConsumerId]:
        records = self._replicated, self._local
        return {x for each in records for x, positions in each.items() if position in positions}

    def add(self, log_format: int, ranges: Iterable[tuple[ConsumerId, int, int]]) -> None:
        record = self._replicated if log_format >= DROPPED_MESSAGES_SINCE else self._local
        for consumer, first, last in ranges:
            record.setdefault(consumer, RangeSet()).add(first, last)
        _limit(record)

    def add_unrecorded_removals(
        self, log_format: int, removed: Iterable[RemovedConsumer], last_position: int
    ) -> None:
        """Assume the worst of removals in an older format, which recorded only a count."""
        lossy = (each for each in removed if each.dropped and NAME_INFIX not in each.name)
        self.add(log_format, ((each.id, 1, last_position) for each in lossy))

    def on_replayed(self, consumer: ConsumerId, ranges: Iterable[tuple[int, int]]) -> None:
        sets = self._sets_of(consumer)
        for first, last in ranges if any(sets) else ():
            for each in sets:
                each.discard(first, last)
        _limit(self._replicated)
        _limit(self._local)

    def forget_consumer(self, consumer: ConsumerId) -> None:
        self._replicated.pop(consumer, None)
        self._local.pop(consumer, None)

    def _sets_of(self, consumer: ConsumerId) -> list[RangeSet]:
        return [each[consumer] for each in (self._replicated, self._local) if consumer in each]

    def snapshot_state(self) -> SnapshotFields:
        record = self._replicated
        return [[each, record[each].to_bytes()] for each in sorted(record) if record[each]]

    def restore(self, header: SnapshotHeader) -> None:
        part, last = "dropped messages", header.accepted.last_position
        self._replicated = {each: decode_ranges(x, part) for each, x in header.accepted.dropped}
        sets = self._replicated.values()
        require_consistent_snapshot(
            not sets or header.format >= DROPPED_MESSAGES_SINCE,
            sum(map(len, sets)) <= RANGES_MAX,
            not any(each.values_after(last, 1) for each in sets),
            part=part,
        )


def sent_elsewhere(
    delivered: Sequence[DeadLetterEntry], consumers: Mapping[ConsumerId, Consumer]
) -> list[DeadLetterEntry]:
    """Return the dead letters that ``dlq replay --to`` delivered, and that their own destination lacks."""

    @cache
    def is_elsewhere(owner_id: ConsumerId, target_id: ConsumerId) -> bool:
        owner, target = consumers.get(owner_id), consumers.get(target_id)
        if owner is None or target is None:
            return True
        own, other = owner.definition, target.definition
        accepts_failures = any(options_widening_success(owner.settings, target.settings))
        return accepts_failures or adds_destination(own, other) or may_reveal_more(other, own)

    return [x for x in delivered if x.target != x.consumer and is_elsewhere(x.consumer, x.target)]


def _limit(record: Mapping[ConsumerId, RangeSet]) -> None:
    """Merge the oldest ranges of the largest sets, so that no dropped message is forgotten."""
    while sum(map(len, record.values())) > RANGES_MAX:
        largest = max((record[each] for each in sorted(record)), key=len)
        ranges = list(largest)
        largest.add(ranges[0][0], ranges[len(ranges) // 2][1])
