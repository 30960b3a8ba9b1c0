"""Replicated delivery progress of one consumer: which of its messages are still pending.

A message is *settled* once it is delivered, dead-lettered, filtered out or skipped. The *watermark*
is the position before the oldest pending message, like a committed offset. Invariants:

- Whether a message belongs to a consumer is fixed when it is accepted; a change of routes affects
  only later messages. The backlog is therefore the consumer's total minus what it has settled.
- Every position up to the watermark is settled or does not belong to this consumer. The next
  position is a pending message of this consumer, or does not exist yet.
- Every settled range above the watermark starts directly after a pending message, because other
  consumers' positions are merged into the range that follows them. So there are no more ranges than
  pending messages, however the routes are interleaved.
"""

from __future__ import annotations

from functools import reduce
from itertools import islice, pairwise
from operator import or_
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from crowd.config.codec import decode_consumer
from crowd.ledger.filter_history import FilterHistory, FilterText, changes_filter
from crowd.ledger.former_filters import FormerFilters
from crowd.ledger.ranges import RangeSet
from crowd.ledger.snapshot_header import SnapshotFields, decode_ranges, require_consistent_snapshot
from crowd.model.command import DIVERTED_ROUTES_SINCE, REPLAYED_FILTERED_SINCE
from crowd.model.definition import definition_as_cbor_values
from crowd.model.message import Position, SkippedOrErasedMessages
from crowd.model.struct import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

    from crowd.ledger.position_index import PositionIndex
    from crowd.ledger.snapshot_header import ConsumerSnapshot, SnapshotHeader
    from crowd.model.definition import ConsumerDefinition
    from crowd.model.message import ConsumerId, RouteId

ALL_ROUTES: Final = -1
"""Route mask of a consumer that subscribes to every route, including future ones."""

_RECENT_SUBSCRIPTIONS_MAX: Final = 8
"""More edits of one consumer's routes than happen while a client waits."""

SCAN_POSITIONS_MAX: Final = 16_384
"""Positions scanned past the first pending one per call: four index chunks, or about 1 ms."""


FILTERED_RANGES_MAX: Final = 4_096
"""Maximum ranges of filtered positions: 64 KiB per consumer in each checkpoint and digest."""

STREAK_MESSAGES_MIN: Final = 10
STREAK_US_MIN: Final = 10 * 60 * 1_000_000
"""Messages and log time after which a filter that excludes everything is pointed out."""


class _FilterStreak(NamedTuple):
    """The start of a run of filtered messages: its log time, and the consumer's counts before it."""

    since_us: int
    filtered_count: int
    passed_count: int


class FilteredOutMessages:
    """The number of messages that a consumer's filter excluded, and the most recent positions.

    Invariant: only positions up to ``horizon`` have been forgotten. Any message there may have been
    excluded, so none is reported as delivered.

    ``replayed`` has those that a replay has delivered since. If it is full, the oldest are
    forgotten, and another replay would deliver them again.
    """

    def __init__(self) -> None:
        self.count = 0
        self.horizon = 0
        self.replayed = RangeSet()
        self._positions = RangeSet()

    def __contains__(self, position: int) -> bool:
        return position in self._positions

    def __iter__(self) -> Iterator[tuple[int, int]]:
        return iter(self._positions)

    def gaps(self, first: int, last: int) -> Iterator[tuple[int, int]]:
        """Yield the ranges from `first` to `last` that are not known to be filtered out."""
        if first <= last:
            yield from self._positions.gaps(first, last)

    def add_range(self, first: int, last: int) -> None:
        """Record messages `first` to `last` as filtered out; if full, forget the oldest eighth."""
        if last > self.horizon:
            self._positions.add(max(first, self.horizon + 1), last)
        if len(self._positions) > FILTERED_RANGES_MAX:
            _, self.horizon = next(islice(self._positions, FILTERED_RANGES_MAX // 8, None))
            self._positions.discard_through(self.horizon)

    def may_lack(self, position: int) -> bool:
        """Return whether a message may have been filtered out, and no replay has delivered it."""
        return (position <= self.horizon or position in self) and position not in self.replayed

    def mark_replayed(self, ranges: Iterable[tuple[int, int]]) -> None:
        """Record that a replay delivered these messages, if any of them were filtered out."""
        for first, last in ranges:
            if self._positions.overlaps(first, last):
                self.replayed.add(first, last)
        if (excess := len(self.replayed) - FILTERED_RANGES_MAX) > 0:
            _, last = next(islice(self.replayed, excess + FILTERED_RANGES_MAX // 8, None))
            self.replayed.discard_through(last)

    def snapshot_state(self) -> SnapshotFields:
        """Return the count and positions of filtered messages for a snapshot; empty if none."""
        return [[self.count, self.horizon, self._positions.to_bytes()]] if self.count else []

    def restore(
        self, count: int, forgotten_through: int, positions: bytes, last_position: int
    ) -> None:
        self.count, self.horizon = count, forgotten_through
        self._positions = decode_ranges(positions, "filtered positions")
        require_consistent_snapshot(
            self.horizon <= last_position,
            len(self._positions) <= FILTERED_RANGES_MAX,
            not self._positions.overlaps(0, self.horizon),
            not self._positions.values_after(last_position, 1),
            part="filtered positions",
        )


class _RouteSubscription(msgspec.Struct, frozen=True, gc=False):
    """The routes, as a bit mask by route id, that a consumer receives above position ``after``."""

    after: int
    route_mask: int


class DestinationChange(NamedTuple):
    """The last message, dead letter and log entry when a consumer got its destination or a wide route, and the stored routes.

    ``moved_position`` and ``moved_index`` count only a destination.
    """

    position: int = 0
    letter: int = 0
    log_index: int = 0
    moved_position: int = 0
    moved_index: int = 0
    routes: int = 0


class Consumer:
    """Replicated delivery progress of one consumer. Only the ledger may modify it.

    - ``from_position``: the consumer receives the messages after this position.
    - ``watermark``: no message up to this position is pending.
    - ``settled``: later positions that are delivered, dead-lettered, filtered out or skipped.
    - ``settled_count``: the number of all its messages that are no longer pending.
    """

    def __init__(
        self,
        consumer: ConsumerId,
        definition: ConsumerDefinition,
        from_position: Position,
        route_mask: int,
        position_index: PositionIndex,
    ) -> None:
        self.id = consumer
        self._index = position_index
        self._set_definition(definition)
        self.filter_history = FilterHistory()
        self.former_filters = FormerFilters()
        self.taken_routes = 0
        """Mask of the routes that it has lost, other than by a rename."""
        self.diverted_routes = 0
        """Mask of the routes that must not reach its destination (`crowd.ledger.diverted_routes`)."""
        self.diverted_after_letter = 0
        """Only the replay of a dead letter with a higher number overrides that."""
        self.destination = DestinationChange()
        self.redefined_at = 0
        """The log index at which it got its destination, selection, order or ``transform``."""
        self.from_position = from_position
        self.watermark = from_position
        self.settled = RangeSet()
        self.paused = False
        self.is_restored = False
        """Whether the consumer was loaded from a checkpoint rather than a log entry. Local."""
        self.total_count = 0
        self.settled_count = 0
        self.skipped = 0
        self.filtered = FilteredOutMessages()
        self._filter_streak: _FilterStreak | None = None  # not replicated
        self.backlog_bytes = 0
        """Size of the pending messages. It is an estimate while a batch is partly delivered."""
        self.settled_bytes = 0
        """Bytes settled on this ledger instance, for the drain rate. Not replicated."""
        # Cache, not replicated; None when it must be rebuilt.
        self._skipped_positions: SkippedOrErasedMessages | None = SkippedOrErasedMessages()
        self.change_count = 0
        """Counter of applied changes that may affect delivery. Not replicated."""
        self._subscriptions = [_RouteSubscription(from_position, route_mask)]
        self._recent_subscriptions: list[_RouteSubscription] = []  # replaced ones; not replicated
        # Cache, not replicated: this range has no pending message. It stays valid because new
        # messages get higher positions and no command makes an old position pending.
        self._scanned_range = (0, 0)

    def initialize_backlog_counts(self) -> None:
        self.total_count, self.backlog_bytes = self._count_subscribed_messages_and_bytes(
            self.from_position + 1, self._index.last
        )
        self._advance_watermark_to_pending_message()

    def redefine(self, definition: ConsumerDefinition, log_format: int) -> None:
        """Replace the definition, and remember the filter under which the backlog was accepted."""
        if changes_filter(self.definition, definition):
            replaced = FilterText.of(self.definition)
            self.filter_history.add(replaced, self._index.last, self.watermark, log_format)
            self._filter_streak = None
        self._set_definition(definition)

    def set_former_filter(self, route_mask: int, text: FilterText) -> None:
        in_use = self.route_mask_with_backlog
        self.former_filters.assign(route_mask, text, in_use)

    def add_former_filter(self, route_mask: int, text: FilterText) -> None:
        self.former_filters.narrow(route_mask, text, self.route_mask_with_backlog)

    @property
    def has_restricted_routes(self) -> bool:
        """Whether delivery must check the route of each message."""
        return bool(self.former_filters or self.diverted_routes)

    def _set_definition(self, definition: ConsumerDefinition) -> None:
        self.definition = definition
        """The stored form, for snapshots and for comparing with proposals. Read `settings`."""
        self.settings = settings = decode_consumer(definition)
        self.replay_of = settings.replay.of
        """Name of the target consumer if this is a replay, otherwise None."""
        self.is_filtered = settings.replay.text is not None
        """Whether this is a replay with a text filter, which settles non-matching messages."""
        self._bytes_max = settings.backlog_bytes or INTEGER_MAX
        self._messages_max = settings.backlog_messages or INTEGER_MAX
        self._skips_when_full = settings.when_full == "skip"

    @property
    def has_started(self) -> bool:
        """Whether a message has a result, other than being filtered out or skipped."""
        return self._passed_count > self.skipped

    @property
    def is_backlog_full(self) -> bool:
        """Whether the backlog has reached its byte or message limit. A limit of 0 is unlimited."""
        return self.backlog_bytes >= self._bytes_max or self.backlog >= self._messages_max

    @property
    def route_mask(self) -> int:
        """The routes that the consumer now receives, as one bit per route id."""
        return self._subscriptions[-1].route_mask

    def subscribe(self, route_mask: int, after_position: Position) -> None:
        """Change which routes the consumer receives, for the messages after `after_position`."""
        if route_mask == self.route_mask:
            return
        ends = [following.after for following in self._subscriptions[1:]] + [after_position]
        self._recent_subscriptions.append(self._subscriptions[-1])
        del self._recent_subscriptions[:-_RECENT_SUBSCRIPTIONS_MAX]
        # Drop subscriptions that are empty or end at or below the watermark.
        self._subscriptions = [
            subscription
            for subscription, end in zip(self._subscriptions, ends, strict=True)
            if end > max(subscription.after, self.watermark)
        ]
        self._subscriptions.append(_RouteSubscription(after_position, route_mask))

    @property
    def replay_end(self) -> Position:
        """The last position of a replay's range."""
        return Position(self._subscriptions[-1].after)

    @property
    def route_mask_with_backlog(self) -> int:
        """The current routes, and the earlier ones on which messages may be pending."""
        return reduce(or_, (each.route_mask for each in self._subscriptions))

    @property
    def position_of_last_route_change(self) -> Position:
        """Last message position before the consumer's routes changed; 0 if they never did."""
        last = self._subscriptions[-1].after
        return Position(last if last > self.from_position else 0)

    @property
    def route_history_start_position(self) -> Position:
        """Message position up to which the consumer's former route lists have been forgotten."""
        return Position(self._subscriptions[0].after)

    @property
    def highest_settled_position(self) -> Position:
        return Position(max(self.watermark, self.settled.end_of_last_range_below(INTEGER_MAX) or 0))

    @property
    def skipped_positions(self) -> SkippedOrErasedMessages:
        """The messages that were no longer pending when one was last skipped or erased.

        Whenever this is a new object, the dispatcher cancels their attempts. It is built on demand,
        so applying an entry never copies anything, and its size does not grow with past erasures.
        """
        if self._skipped_positions is None:
            self._skipped_positions = SkippedOrErasedMessages(self.watermark, self.settled.copy())
        return self._skipped_positions

    @property
    def backlog(self) -> int:
        """Number of this consumer's pending messages."""
        return self.total_count - self.settled_count

    @property
    def settled_range_count(self) -> int:
        return len(self.settled)

    def add_batch_to_backlog(
        self,
        count_and_bytes_by_route: Iterable[tuple[RouteId, int, int]],
        position_before: Position,
    ) -> bool:
        """Count a newly accepted batch of messages, which starts at `position_before` + 1.

        Those on the consumer's routes become pending, or are skipped if its backlog is full and it
        is configured to skip. Returns whether they were skipped.
        """
        route_mask, count = self._subscriptions[-1].route_mask, 0
        is_skipped = self._skips_when_full and self.is_backlog_full
        for route, messages, size in count_and_bytes_by_route:
            if route_mask >> route & 1:
                count += messages
                self.backlog_bytes += size
        if not (count or is_skipped):  # return early: there may be hundreds of consumers
            if self.watermark == position_before:  # the backlog is empty
                self.watermark = self._index.last
            return False
        self.total_count += count
        self.change_count += 1
        if self.watermark == position_before:
            self._advance_watermark_to_pending_message()
        if is_skipped:
            self.skip_range(Position(position_before + 1), self._index.last)
        return is_skipped

    def skip_messages_through(self, position: Position) -> None:
        """Skip all existing messages up to `position`, at an operator's request."""
        self._skipped_positions = None
        self.skip_range(Position(1), position)

    def skip_ranges(self, position_ranges: Iterable[tuple[int, int]]) -> None:
        """Drop the pending messages in these inclusive ranges, and count them as skipped.

        The cost does not grow with earlier erasures: a range already dropped takes a binary search.
        """
        unsettled = RangeSet()
        for first, last in position_ranges:
            if last > max(self.watermark, self.settled.end_of_containing_range(first) or 0):
                unsettled.add(first, last)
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

    def drop_filtered_out_messages(
        self, position_ranges: Sequence[tuple[Position, Position]], log_time_us: int
    ) -> None:
        """Settle the messages in the inclusive `position_ranges` as excluded by the filter."""
        if self._filter_streak is None or self._filter_streak.passed_count != self._passed_count:
            self._filter_streak = _FilterStreak(
                log_time_us, self.filtered.count, self._passed_count
            )
        for start, end in position_ranges:
            first, last = max(start, self.watermark + 1), min(end, self._index.last)
            for a, b in self.settled.gaps(first, last) if first <= last else ():
                count, _ = self._count_subscribed_messages_and_bytes(a, b)
                if count:
                    self.filtered.count += count
                    self.filtered.add_range(a, b)
        self.settle(position_ranges)

    @property
    def _passed_count(self) -> int:
        return self.settled_count - self.filtered.count

    def all_filtered(self, log_time_us: int) -> dict[str, int] | None:
        """Return since when the filter has excluded every message, and how many; None if it has not.

        A short run is not reported, and a restart from a checkpoint begins a new one.
        """
        streak = self._filter_streak
        # A settled range above the watermark follows a message that passed and is still pending.
        if streak is None or streak.passed_count != self._passed_count or self.settled:
            return None
        count = self.filtered.count - streak.filtered_count
        if count < STREAK_MESSAGES_MIN or log_time_us - streak.since_us < STREAK_US_MIN:
            return None
        return {"since_us": streak.since_us, "messages": count}

    def settle(self, position_ranges: Iterable[tuple[int, int]]) -> None:
        """Settle the messages in the inclusive `position_ranges`.

        Positions that do not exist yet are ignored, since they cannot have been delivered.
        """
        self.change_count += 1
        for start, end in position_ranges:
            first, last = max(start, self.watermark + 1), min(end, self._index.last)
            if first > last:
                continue
            for a, b in self.settled.gaps(first, last):
                messages, size = self._count_subscribed_messages_and_bytes(a, b)
                self.settled_count += messages
                self.backlog_bytes -= size
                self.settled_bytes += size
            self.settled.add(self._start_of_unsubscribed_gap_before(first), last)
        self._advance_watermark_to_pending_message()

    def _start_of_unsubscribed_gap_before(self, position: int) -> int:
        """Return the start of the run of other routes' messages that ends just before `position`."""
        if position - 1 in self.settled:  # fast path for the usual case
            return position
        below = max(self.watermark, self.settled.end_of_last_range_below(position - 1) or 0)
        subscriptions = self._routes_and_end_positions(below + 1, position - 1)
        for subscription, until in reversed(subscriptions):
            if subscription.route_mask == ALL_ROUTES:
                return until + 1
            found = self._index.last_position_on_routes(
                max(below, subscription.after) + 1, until, subscription.route_mask
            )
            if found is not None:
                return found + 1
        return below + 1

    def _advance_watermark_to_pending_message(self) -> None:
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

    def unsettled_ranges(self, first: int, last: int) -> Iterator[tuple[int, int]]:
        """Yield the unsettled ranges from `first` to `last`, which may span other routes' messages."""
        first, last = max(first, self.watermark + 1), min(last, self._index.last)
        return self.settled.gaps(first, last) if first <= last else iter(())

    def end_of_backlog_on(self, route_mask: int, through: int | None = None) -> int:
        """Return the position of its last message on those routes above the watermark, or 0."""
        last = self._index.last if through is None else min(through, self._index.last)
        return self._last_above_watermark(last, lambda own: route_mask & own)

    def last_unsubscribed_on(self, route_mask: int) -> int:
        """Return the last position on those routes above the watermark that is not for it, or 0."""
        return self._last_above_watermark(self._index.last, lambda own: route_mask & ~own)

    def _last_above_watermark(self, last: int, select_routes: Callable[[int], int]) -> int:
        for each, end in reversed(self._routes_and_end_positions(self.watermark + 1, last)):
            first, mask = max(self.watermark, each.after) + 1, select_routes(each.route_mask)
            if mask and (found := self._index.last_position_on_routes(first, end, mask)):
                return found
        return 0

    def pending_ranges_within(self, ranges: Iterable[tuple[int, int]]) -> Iterator[tuple[int, int]]:
        """Yield the ranges of this consumer's pending messages within the inclusive `ranges`."""
        for start, end in ranges:
            for first, last in self.unsettled_ranges(start, end):
                yield from self._subscribed_position_ranges(first, last)

    def pending_ranges_among(
        self, route_mask: int, ranges: Iterable[tuple[int, int]]
    ) -> Iterator[tuple[int, int]]:
        """Like `pending_ranges_within`, but exact only for the messages on those routes.

        That takes far fewer ranges if the consumer has all of the routes, or none.
        """
        for first, last in ranges:
            for each, end in self._routes_and_end_positions(max(first, self.watermark + 1), last):
                start = max(first, each.after + 1)
                if not route_mask & ~each.route_mask:
                    yield from self.unsettled_ranges(start, end)
                elif route_mask & each.route_mask:
                    yield from self.pending_ranges_within([(start, end)])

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
        """Return whether the message at `position` is settled, or is not for this consumer."""
        return (
            position <= self.watermark
            or position in self.settled
            or not self._is_on_subscribed_route(position)
        )

    def select_settled(self, positions: Collection[Position]) -> list[Position]:
        """Return those of `positions` (non-empty, all this consumer's) that are settled."""
        first, last = min(positions), max(positions)
        if first > self.watermark and not self.settled.overlaps(first, last):
            return []  # the usual case
        return [position for position in positions if self.is_own_settled(position)]

    def was_subscribed_to(self, position: Position) -> bool | None:
        """Return whether the message at `position`, delivered or not, is for this consumer.

        Earlier route lists are not replicated once their messages are no longer pending. The
        result is None if this process has not seen that list, as after a restart.
        """
        if not self.from_position < position <= self._index.last:
            return False
        if position > self.route_history_start_position:
            return self._is_on_subscribed_route(position)
        for each in reversed(self._recent_subscriptions):
            if each.after < position:
                return bool(each.route_mask >> self._index.locate(position).route & 1)
        return None

    def is_recipient_of(self, position: Position) -> bool:
        """Like `was_subscribed_to`, but use the current routes if the earlier ones are unknown."""
        known = self.was_subscribed_to(position)
        if known is None:
            return bool(self.route_mask >> self._index.locate(position).route & 1)
        return known

    def may_be_recipient_of(self, position: Position) -> bool:
        return self.was_subscribed_to(position) is not False

    def _is_on_subscribed_route(self, position: Position) -> bool:
        current = self._subscriptions[-1]
        if current.route_mask == ALL_ROUTES and position > current.after:
            return position <= self._index.last
        return next(self._subscribed_position_ranges(position, position), None) is not None

    def is_own_settled(self, position: Position) -> bool:
        """Like `is_settled`, but faster, for a message that is known to be this consumer's."""
        return position <= self.watermark or position in self.settled

    def _routes_and_end_positions(
        self, first: int, last: int
    ) -> list[tuple[_RouteSubscription, int]]:
        """Return each set of routes in force for messages `first` to `last`, and where it ends."""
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
        """Yield ascending (first, last) ranges of this consumer's messages, delivered or not."""
        for subscription, end in self._routes_and_end_positions(first, last):
            start = max(first, subscription.after + 1)
            if subscription.route_mask == ALL_ROUTES:
                if start <= min(end, self._index.last):
                    yield start, min(end, self._index.last)
            elif subscription.route_mask:
                yield from self._index.position_ranges_on_routes(
                    start, end, subscription.route_mask
                )

    def _count_subscribed_messages_and_bytes(self, first: int, last: int) -> tuple[int, int]:
        """Return the number and total bytes of this consumer's messages from `first` to `last`.

        The range must exist and not precede the oldest pending message, or it may be compacted.
        """
        count = size = 0
        for subscription, end in self._routes_and_end_positions(first, last):
            start = max(first, subscription.after + 1)
            if subscription.route_mask == ALL_ROUTES:
                count += end - start + 1
                size += self._index.total_bytes_through(end)
                size -= self._index.total_bytes_through(start - 1)
            elif subscription.route_mask:
                more, more_bytes = self._index.count_messages_and_bytes(
                    start, end, subscription.route_mask
                )
                count += more
                size += more_bytes
        return count, size

    def snapshot_state(self) -> SnapshotFields:
        diverted = self.diverted_routes, self.diverted_after_letter
        optional = [
            *(self.filtered.snapshot_state() or [None]),
            self.filter_history.snapshot_state(),
            self.filtered.replayed.to_bytes(),
            self.former_filters.snapshot_state(),
        ]
        restrictions = [
            [f"{diverted[0]:x}", diverted[1]],
            f"{self.taken_routes:x}",
            [*self.destination[:-1], f"{self.destination.routes:x}"],
            self.redefined_at,
        ]
        used = 3 if any(self.destination) else 2 if self.taken_routes else int(any(diverted))
        optional += restrictions if self.redefined_at else restrictions[:used]
        while optional and not optional[-1]:
            optional.pop()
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
            [[each.after, f"{each.route_mask:x}"] for each in self._subscriptions],
            *optional,
        ]

    def restore(self, snapshot: ConsumerSnapshot, header: SnapshotHeader) -> None:
        self.is_restored = True
        self.watermark, self.paused = snapshot.watermark, snapshot.paused
        self.total_count, self.settled_count = snapshot.total_count, snapshot.settled_count
        self.skipped, self.backlog_bytes = snapshot.skipped, snapshot.backlog_bytes
        self._subscriptions = [
            _RouteSubscription(after, int(routes, 16)) for after, routes in snapshot.subscriptions
        ]
        self.settled = decode_ranges(snapshot.settled, "settled positions")
        settled = list(self.settled)
        last_position = header.accepted.last_position
        if snapshot.filtered is not None:
            self.filtered.restore(*snapshot.filtered, last_position)
        self.filter_history.restore(snapshot.earlier_filters, last_position, header.format)
        self.former_filters.restore(snapshot.former_filters, header.format)
        mask, self.diverted_after_letter = snapshot.diverted
        self.diverted_routes = int(mask, 16)
        self.taken_routes = int(snapshot.taken, 16)
        position, letter, index, moved_position, moved_index, mask = snapshot.destination
        self.destination = DestinationChange(
            position, letter, index, moved_position, moved_index, int(mask, 16)
        )
        self.redefined_at = snapshot.redefined_at
        masks = self.diverted_routes | self.taken_routes | self.destination.routes
        require_consistent_snapshot(
            masks >= 0,
            not any((masks, *self.destination, self.redefined_at))
            or header.format >= DIVERTED_ROUTES_SINCE,
            moved_position <= position <= last_position,
            part="diverted routes",
        )
        replayed = self.filtered.replayed = decode_ranges(snapshot.replayed, "replayed positions")
        require_consistent_snapshot(
            not replayed or (header.format >= REPLAYED_FILTERED_SINCE and self.filtered.count > 0),
            len(replayed) <= FILTERED_RANGES_MAX and not replayed.values_after(last_position, 1),
            snapshot.from_position <= snapshot.watermark <= last_position,
            header.position_index.first <= snapshot.watermark + 1
            or header.compactable.relocation is not None,
            not settled or self.watermark + 1 < settled[0][0] <= settled[-1][1] <= last_position,
            self.skipped + self.filtered.count <= self.settled_count <= self.total_count,
            snapshot.total_count <= last_position - snapshot.from_position,
            snapshot.backlog_bytes <= header.accepted.bytes_total,
            snapshot.backlog_bytes == 0 or snapshot.settled_count < snapshot.total_count,
            self._subscriptions[0].after <= snapshot.watermark,
            self._subscriptions[-1].after <= last_position,
            all(a.after < b.after for a, b in pairwise(self._subscriptions)),
            all(
                subscription.route_mask >> (header.last_route_id + 1) in {0, ALL_ROUTES}
                for subscription in self._subscriptions
            ),
            part="consumer",
        )
