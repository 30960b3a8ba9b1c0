"""Replicated delivery progress of one consumer: its watermark, settled ranges and backlog.

A message is *settled* once the consumer no longer needs it from the log: it was delivered,
dead-lettered, filtered or skipped. Invariants:

- Whether a message belongs to a consumer is fixed when it is accepted; a change of routes affects
  only later messages. The backlog is therefore the consumer's total minus what it has settled.
- Every position up to the watermark is settled or does not belong to this consumer. The next
  position is a pending message of this consumer, or does not exist yet.
- Every settled range above the watermark starts directly after a pending message, because other
  consumers' positions are merged into the range that follows them. So there are no more ranges than
  pending messages, however the routes are interleaved.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.config import options
from crowd.ledger.filtered import FilteredMessages
from crowd.ledger.ranges import RangeSet
from crowd.ledger.snapshot_header import decode_ranges, require_consistent_snapshot
from crowd.model.definition import definition_as_cbor_values
from crowd.model.message import Position, SkippedPositions
from crowd.model.struct import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from crowd.ledger.position_index import PositionIndex
    from crowd.ledger.snapshot_header import ConsumerSnapshot, SnapshotHeader
    from crowd.model.definition import ConsumerDefinition
    from crowd.model.message import ConsumerId, RouteId

ALL_ROUTES: Final = -1
"""Route mask of a consumer that subscribes to every route, including future ones."""

SCAN_POSITIONS_MAX: Final = 16_384
"""Positions scanned past the first pending one per call: four index chunks, or about 1 ms."""


class _Subscription(msgspec.Struct, frozen=True, gc=False):
    """The routes, as a bit mask by route id, that a consumer receives above position ``after``."""

    after: int
    routes: int


class Consumer:
    """Replicated delivery progress of one consumer. Only the ledger may modify it.

    It receives the messages above ``from_position``. ``settled_count`` counts those that it is done
    with, including the skipped and the filtered ones.
    """

    def __init__(
        self,
        consumer: ConsumerId,
        definition: ConsumerDefinition,
        from_position: Position,
        routes: int,
        position_index: PositionIndex,
    ) -> None:
        self.id = consumer
        self._index = position_index
        self.set_definition(definition)
        self.from_position = from_position
        self.watermark = from_position
        self.settled = RangeSet()
        self.paused = False
        self.is_restored = False
        """Whether the consumer was loaded from a checkpoint rather than a log entry. Local."""
        self.total_count = 0
        self.settled_count = 0
        self.skipped = 0
        self.filtered = FilteredMessages()
        self.backlog_bytes = 0
        """Size of the pending messages. It is an estimate while a batch is partly delivered."""
        self.settled_bytes = 0
        """Bytes settled on this ledger instance, for the drain rate. Not replicated."""
        # Cache, not replicated; None when it must be rebuilt.
        self._skipped_positions: SkippedPositions | None = SkippedPositions()
        self.change_count = 0
        """Counter of applied changes that may affect delivery. Not replicated."""
        self._subscriptions = [_Subscription(from_position, routes)]
        # Cache, not replicated: this range has no pending message. It stays valid because new
        # messages get higher positions and no command makes an old position pending.
        self._scanned_range = (0, 0)

    def initialize_backlog_counts(self) -> None:
        self.total_count, self.backlog_bytes = self._subscribed_count_and_bytes(
            self.from_position + 1, self._index.last
        )
        self._advance_watermark()

    def set_definition(self, definition: ConsumerDefinition) -> None:
        self.definition = definition
        self.replay_of = options.REPLAY_OF.value_in(definition)
        """Name of the target consumer if this is a replay, otherwise None."""
        self.is_filtered = options.REPLAY_TEXT.value_in(definition) is not None
        """Whether this is a replay with a text filter, which settles non-matching messages."""
        self._bytes_max = definition.backlog_bytes or INTEGER_MAX
        self._messages_max = definition.backlog_messages or INTEGER_MAX
        self._skips_when_full = definition.when_full == "skip"

    @property
    def is_backlog_full(self) -> bool:
        """Whether the backlog has reached its byte or message limit. A limit of 0 is unlimited."""
        return self.backlog_bytes >= self._bytes_max or self.backlog >= self._messages_max

    @property
    def route_mask(self) -> int:
        return self._subscriptions[-1].routes

    def subscribe(self, routes: int, after: Position) -> None:
        """Receive the routes in the bit mask `routes` for messages after position `after`."""
        if routes == self.route_mask:
            return
        ends = [following.after for following in self._subscriptions[1:]] + [after]
        # Drop subscriptions that are empty or end at or below the watermark.
        self._subscriptions = [
            subscription
            for subscription, end in zip(self._subscriptions, ends, strict=True)
            if end > max(subscription.after, self.watermark)
        ]
        self._subscriptions.append(_Subscription(after, routes))

    @property
    def position_of_last_route_change(self) -> Position:
        """Last message position before the consumer's routes changed; 0 if they never did."""
        last = self._subscriptions[-1].after
        return Position(last if last > self.from_position else 0)

    @property
    def oldest_known_subscription_position(self) -> Position:
        """Message position after which the consumer's history of subscribed routes is known."""
        return Position(self._subscriptions[0].after)

    @property
    def last_settled_position(self) -> Position:
        return Position(max(self.watermark, self.settled.previous_range_end(INTEGER_MAX) or 0))

    @property
    def skipped_positions(self) -> SkippedPositions:
        """The messages that need no more delivery attempts, as of the last skip or erasure.

        The dispatcher compares this copy of the settled positions by identity and cancels the
        messages in it. It is built on demand, so applying an entry never copies anything, and its
        size does not grow with past erasures.
        """
        if self._skipped_positions is None:
            self._skipped_positions = SkippedPositions(self.watermark, self.settled.copy())
        return self._skipped_positions

    @property
    def backlog(self) -> int:
        """Number of this consumer's pending messages."""
        return self.total_count - self.settled_count

    @property
    def settled_range_count(self) -> int:
        return len(self.settled)

    def add_batch_to_backlog(
        self, totals: Iterable[tuple[RouteId, int, int]], before: Position
    ) -> None:
        """Add the batch accepted after position `before` to the backlog.

        `totals` is (route, messages, bytes) for each route in the batch. A batch without a
        subscribed route returns early, because there may be hundreds of consumers.
        """
        routes, count = self._subscriptions[-1].routes, 0
        is_skipped = self._skips_when_full and self.is_backlog_full
        for route, messages, size in totals:
            if routes >> route & 1:
                count += messages
                self.backlog_bytes += size
        if not (count or is_skipped):
            if self.watermark == before:  # the backlog is empty
                self.watermark = self._index.last
            return
        self.total_count += count
        self.change_count += 1
        if self.watermark == before:
            self._advance_watermark()
        if is_skipped:
            self.skip_range(Position(before + 1), self._index.last)

    def skip_through(self, through: Position) -> None:
        """Skip all existing messages up to position `through`, at an operator's request."""
        self._skipped_positions = None
        self.skip_range(Position(1), through)

    def skip_ranges(self, ranges: Iterable[tuple[int, int]]) -> None:
        """Skip the messages in these inclusive ranges, wherever they are in the backlog.

        The cost depends on `ranges` only, not on earlier erasures. A range that is already settled
        costs one binary search.
        """
        unsettled: list[tuple[Position, Position]] = []
        for first, last in ranges:
            if last <= self.watermark or (self.settled.end_of_containing_range(first) or 0) >= last:
                continue
            is_adjacent = bool(unsettled) and unsettled[-1][1] + 1 == first
            unsettled.append(
                (unsettled.pop()[0] if is_adjacent else Position(first), Position(last))
            )
        if unsettled:
            before = self.settled_count
            self.settle(unsettled)
            self.skipped += self.settled_count - before
            if self.settled_count > before:
                self._skipped_positions = None

    def skip_range(self, first: Position, last: Position) -> None:
        """Drop the pending messages from `first` to `last` and count them as skipped."""
        before = self.settled_count
        self.settle([(first, last)])
        self.skipped += self.settled_count - before

    def mark_ranges_filtered(self, ranges: Sequence[tuple[Position, Position]]) -> None:
        """Remove the inclusive position `ranges` from the backlog as excluded by the filter."""
        for start, end in ranges:
            first, last = max(start, self.watermark + 1), min(end, self._index.last)
            for a, b in self.settled.gaps(first, last) if first <= last else ():
                count, _ = self._subscribed_count_and_bytes(a, b)
                if count:
                    self.filtered.count += count
                    self.filtered.add_range(a, b)
        self.settle(ranges)

    def settle(self, ranges: Iterable[tuple[Position, Position]]) -> None:
        """Remove the messages in the inclusive position `ranges` from the backlog.

        Positions that do not exist yet are ignored, since they cannot have been delivered.
        """
        self.change_count += 1
        for start, end in ranges:
            first, last = max(start, self.watermark + 1), min(end, self._index.last)
            if first > last:
                continue
            for a, b in self.settled.gaps(first, last):
                messages, size = self._subscribed_count_and_bytes(a, b)
                self.settled_count += messages
                self.backlog_bytes -= size
                self.settled_bytes += size
            self.settled.add(self._extend_back_to_last_pending(first), last)
        self._advance_watermark()

    def _extend_back_to_last_pending(self, first: int) -> int:
        """Return the lowest position from which no message before `first` is still pending."""
        below = max(self.watermark, self.settled.previous_range_end(first - 1) or 0)
        if first - 1 in self.settled:  # fast path for the usual case
            return first
        for subscription, until in reversed(self._subscriptions_in_range(below + 1, first - 1)):
            if subscription.routes == ALL_ROUTES:
                return until + 1
            found = self._index.last_position_on_routes(
                max(below, subscription.after) + 1, until, subscription.routes
            )
            if found is not None:
                return found + 1
        return below + 1

    def _advance_watermark(self) -> None:
        before = watermark = int(self.watermark)
        while True:
            end = self.settled.end_of_containing_range(watermark + 1)
            start = (watermark if end is None else end) + 1
            following = next(self._subscribed_position_ranges(start, self._index.last), None)
            reached = self._index.last if following is None else following[0] - 1
            if reached == watermark:
                break
            watermark = reached
        if watermark > before:
            self.watermark = Position(watermark)
            self.settled.discard_through(watermark)

    def pending_positions(self, after: Position, limit: int) -> list[Position]:
        """Return up to `limit` (at least 1) pending positions above `after`, in ascending order.

        Only an empty result means that there are none: the scan stops `SCAN_POSITIONS_MAX`
        positions after the first match. Takes microseconds per position, and up to a few
        milliseconds if the consumer's messages are sparse.
        """
        first = max(after, self.watermark) + 1
        scanned_from, scanned_to = self._scanned_range
        start = scanned_to + 1 if scanned_from <= first <= scanned_to else first
        found: list[Position] = []
        until = self._index.last
        for gap_first, gap_last in self.settled.gaps(start, self._index.last):
            for a, b in self._subscribed_position_ranges(gap_first, gap_last):
                if not found:
                    until = Position(min(self._index.last, a + SCAN_POSITIONS_MAX))
                stop = min(b, until, a + limit - len(found) - 1)
                found.extend(map(Position, range(a, stop + 1)))
                if len(found) >= limit or b >= until:
                    return found
        if not found and self._index.last >= first:
            self._scanned_range = (first, self._index.last)
        return found

    def is_settled(self, position: Position) -> bool:
        """Return whether the consumer is done with the message at `position`, or never gets it."""
        return (
            position <= self.watermark
            or position in self.settled
            or not self._was_subscribed_at_position(position)
        )

    def select_settled_positions(self, positions: Collection[Position]) -> list[Position]:
        """Return those of `positions` (non-empty, all this consumer's) that are not pending."""
        first, last = min(positions), max(positions)
        if first > self.watermark and not self.settled.overlaps(first, last):
            return []  # the usual case
        return [position for position in positions if self.is_in_settled_range(position)]

    def is_recipient_of(self, position: Position) -> bool:
        """Return whether the message at `position`, settled or not, belongs to this consumer.

        Past subscriptions are only kept above the watermark. For older positions the current routes
        are used.
        """
        if not self.from_position < position <= self._index.last:
            return False
        if position > self._subscriptions[0].after:
            return self._was_subscribed_at_position(position)
        return bool(self.route_mask >> self._index.locate(position).route & 1)

    def _was_subscribed_at_position(self, position: Position) -> bool:
        current = self._subscriptions[-1]
        if current.routes == ALL_ROUTES and position > current.after:
            return position <= self._index.last
        return next(self._subscribed_position_ranges(position, position), None) is not None

    def is_in_settled_range(self, position: Position) -> bool:
        return position <= self.watermark or position in self.settled

    def _subscriptions_in_range(self, first: int, last: int) -> list[tuple[_Subscription, int]]:
        """Return the subscriptions that overlap a position range, each with its last position."""
        if first > last:
            return []
        if len(self._subscriptions) == 1:
            return [(self._subscriptions[0], last)] if self._subscriptions[0].after < last else []
        ends = [following.after for following in self._subscriptions[1:]] + [last]
        return [
            (subscription, min(end, last))
            for subscription, end in zip(self._subscriptions, ends, strict=True)
            if subscription.after < last and end >= first
        ]

    def _subscribed_position_ranges(self, first: int, last: int) -> Iterator[tuple[int, int]]:
        """Yield ascending (first, last) ranges of this consumer's messages, settled or not."""
        for subscription, end in self._subscriptions_in_range(first, last):
            start = max(first, subscription.after + 1)
            if subscription.routes == ALL_ROUTES:
                if start <= min(end, self._index.last):
                    yield start, min(end, self._index.last)
            elif subscription.routes:
                yield from self._index.position_ranges_on_routes(start, end, subscription.routes)

    def _subscribed_count_and_bytes(self, first: int, last: int) -> tuple[int, int]:
        """Return the number and total bytes of this consumer's messages from `first` to `last`.

        The range must exist and lie above the watermark, so that none of it has been compacted.
        """
        count = size = 0
        for subscription, end in self._subscriptions_in_range(first, last):
            start = max(first, subscription.after + 1)
            if subscription.routes == ALL_ROUTES:
                count += end - start + 1
                size += self._index.cumulative_bytes(end) - self._index.cumulative_bytes(start - 1)
            elif subscription.routes:
                more, more_bytes = self._index.count_and_bytes(start, end, subscription.routes)
                count += more
                size += more_bytes
        return count, size

    def snapshot_state(self) -> list[Any]:
        return [
            self.id,
            definition_as_cbor_values(self.definition),
            self.from_position,
            self.watermark,
            self.settled.to_bytes(),
            self.paused,
            self.total_count,
            self.settled_count,
            self.skipped,
            self.backlog_bytes,
            [[each.after, f"{each.routes:x}"] for each in self._subscriptions],
            *self.filtered.snapshot_state(),
        ]

    def restore(self, part: ConsumerSnapshot, header: SnapshotHeader) -> None:
        self.is_restored = True
        self.watermark, self.paused = part.watermark, part.paused
        self.total_count, self.settled_count = part.total_count, part.settled_count
        self.skipped, self.backlog_bytes = part.skipped, part.backlog_bytes
        self._subscriptions = [
            _Subscription(after, int(routes, 16)) for after, routes in part.subscriptions
        ]
        self.settled = decode_ranges(part.settled, "settled positions")
        settled = list(self.settled)
        last_position = header.accepted.last_position
        if part.filtered is not None:
            self.filtered.restore(part.filtered, last_position)
        require_consistent_snapshot(
            part.from_position <= part.watermark <= last_position,
            header.position_index.first <= part.watermark + 1
            or header.released.relocation is not None,
            not settled or part.watermark + 1 < settled[0][0] <= settled[-1][1] <= last_position,
            part.skipped + self.filtered.count <= part.settled_count <= part.total_count,
            part.total_count <= last_position - part.from_position,
            part.backlog_bytes <= header.accepted.bytes_total,
            part.backlog_bytes == 0 or part.settled_count < part.total_count,
            self._subscriptions[0].after <= part.watermark,
            self._subscriptions[-1].after <= last_position,
            all(a.after < b.after for a, b in pairwise(self._subscriptions)),
            all(
                subscription.routes >> (header.last_route_id + 1) in {0, ALL_ROUTES}
                for subscription in self._subscriptions
            ),
            what="consumer",
        )
