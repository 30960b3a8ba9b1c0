"""Counts the messages behind each warning of `crowd.admin.ops.replay_risks`. No I/O."""

from __future__ import annotations

from bisect import bisect_right
from functools import cached_property
from typing import TYPE_CHECKING

from crowd.admin.ops.replay_risks import ReplaySideEffects, removed_producers_passing
from crowd.config import options
from crowd.config.codec import encode_consumer
from crowd.config.destinations import is_void, keeps_first_copy
from crowd.config.replays import build_replay_consumer
from crowd.ledger.filter_history import FilterText
from crowd.ledger.ranges import RangeSet
from crowd.ledger.resends import find_resent
from crowd.ledger.route_coverage import former_routes
from crowd.model.message import Position

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Consumer, Ledger


class ReplayCounter:
    """Compares a `replay` that has not started with what its `consumer` has received.

    `matches` are the positions that its text filter selects, or None if they are not known.
    """

    def __init__(
        self,
        ledger: Ledger,
        consumer: Consumer,
        replay: ConsumerSettings,
        matches: list[int] | None,
    ) -> None:
        self._ledger, self._consumer, self._replay, self._matches = (
            ledger,
            consumer,
            replay,
            matches,
        )
        self._only_filtered = bool(replay.replay.filtered)
        self._last = replay.replay.through or 0
        if matches:
            self._first = matches[0]
        else:
            self._first = ledger.build_unregistered_consumer(encode_consumer(replay)).watermark + 1

    @cached_property
    def total(self) -> int:
        return self._replayed_up_to(self._last)

    def omitted_routes(self) -> list[str]:
        return former_routes(self._ledger, self._consumer, self._requested_start, self._last)

    def side_effects(self, routes: Sequence[str], *, is_truncated: bool) -> ReplaySideEffects:
        """`routes` are those that the operator named: all of them the consumer's own, or none."""
        consumer, ledger, replay = self._consumer, self._ledger, self._replay
        is_foreign = bool(routes) and not consumer.route_mask & ledger.route_bitmask_for_paths(
            routes
        )
        new, maybe_new, repeated = self._count_by_novelty(is_foreign=is_foreign)
        resent, unchecked = self._count_resent_and_unchecked() if self._only_filtered else (0, 0)
        former = consumer.former_filters.routes_excluding(FilterText.of(consumer.definition))
        selected = ledger.route_bitmask_for_paths(replay.routes)
        return ReplaySideEffects(
            new=new,
            maybe_new=maybe_new,
            later=self._count_later(repeated) if self.total else 0,
            is_estimate=replay.replay.text is not None and self._matches is None,
            is_ordered=consumer.settings.order != "none",
            keeps_first_copy=keeps_first_copy(consumer.settings),
            discards=is_void(consumer.settings),
            is_truncated=is_truncated,
            has_filter=replay.message_filter is not None,
            only_filtered=self._only_filtered,
            has_former_filter=bool(former & selected),
            has_taken_route=bool(consumer.taken_routes & selected),
            has_diverted_route=bool(consumer.diverted_routes & selected),
            once_filtered=0 if self._only_filtered else self._count_once_filtered(),
            forgotten=self._count_forgotten() if self._only_filtered else 0,
            resent=resent,
            unchecked=unchecked,
            removed_producers=removed_producers_passing(consumer, ledger),
        )

    @property
    def _requested_start(self) -> int:
        return self._ledger.resolve_start_position(self._replay.from_) + 1

    def _count_by_novelty(self, *, is_foreign: bool) -> tuple[int, int, int]:
        """Return how many messages are new to the consumer, may be new, and were its own."""
        consumer = self._consumer
        before_it_existed = self._replayed_up_to(consumer.from_position)
        repeated = 0 if is_foreign else self.total - before_it_existed
        if self._only_filtered:  # such messages were always the consumer's own
            return 0, 0, repeated
        routes_changed_at = max(consumer.from_position, consumer.position_of_last_route_change)
        maybe_new = self._replayed_up_to(routes_changed_at) - before_it_existed
        return self.total - maybe_new if is_foreign else before_it_existed, maybe_new, repeated

    def _count_later(self, repeated: int) -> int:
        """Count the consumer's settled messages from the replay's start on that the replay omits."""
        consumer, routes = self._consumer, self._ledger.routes
        own_routes = consumer.settings.routes and tuple(
            path for path, route in routes.items() if consumer.route_mask >> route.id & 1
        )  # with those that a member's file keeps
        first = max(self._first, consumer.from_position + 1)
        last = max(consumer.highest_settled_position, self._last)
        replay = self._ledger.build_unregistered_consumer(encode_consumer(self._replay))
        pending = RangeSet()
        for each in consumer.pending_ranges_within([(first, last)]):
            pending.add(*each)
        if self._matches is None:
            shared = sum(b - a + 1 for a, b in replay.pending_ranges_within(pending))
        else:
            shared = sum(each in pending for each in self._matches)
        settled = self._count(own_routes, first, last) - pending.value_count()
        return max(0, settled - (repeated - shared))

    def _count_once_filtered(self) -> int:
        filtered = self._consumer.filtered
        if not filtered.count:
            return 0
        recorded = self._count(self._replay.routes, self._first, self._last, only_filtered=True)
        return min(self._replayed_up_to(filtered.horizon) + recorded, self.total)

    def _count_forgotten(self) -> int:
        consumer = self._consumer
        first = max(consumer.from_position + 1, self._requested_start)
        return self._count(self._replay.routes, first, min(self._last, consumer.filtered.horizon))

    def _count_resent_and_unchecked(self) -> tuple[int, int]:
        ledger, routes = self._ledger, self._replay.routes
        replay = ledger.build_unregistered_consumer(encode_consumer(self._replay), keep_resent=True)
        found = find_resent(ledger, replay)
        has_provider_ids = any(
            options.PROVIDER_ID.value_or_default(route.definition)
            for path, route in ledger.routes.items()
            if path in routes or not routes
        )
        return len(found.positions), found.unchecked if has_provider_ids else 0

    def _replayed_up_to(self, position: int) -> int:
        if self._matches is not None:
            return bisect_right(self._matches, position)
        last = min(position, self._last)
        return self._count(
            self._replay.routes, self._first, last, only_filtered=self._only_filtered
        )

    def _count(
        self, routes: tuple[str, ...], first: int, last: int, *, only_filtered: bool = False
    ) -> int:
        """Count the messages on `routes` in a range of positions, except erased and rejected ones."""
        if first > last:
            return 0
        # The rate has no effect on the count.
        replay = build_replay_consumer(
            self._consumer.definition, "count", routes, "1/s", Position(first), Position(last),
            only_filtered=only_filtered,
        )  # fmt: skip
        return self._ledger.build_unregistered_consumer(replay).backlog
