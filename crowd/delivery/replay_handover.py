"""Takes an ordered consumer's pending messages out of its replays, so that each arrives once.

A message that was already in flight when the replay began may arrive before the replay's earlier
messages, which would then overwrite it. So it stays in the replay until its result is proposed: if
it was delivered, the replay sends it again. Meanwhile, `crowd.delivery.replay_barrier` lets neither
side start a message that both have.

Below log format 6, a replay keeps the pending messages of its range, and sends them first.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.ledger.ranges import RangeSet
from crowd.model.command import RANGES_MAX, REPLAY_HANDOVER_SINCE, LeavePendingToConsumer
from crowd.model.message import Position

if TYPE_CHECKING:
    from crowd.delivery.interfaces import RaftLeaderOperations
    from crowd.delivery.scheduling.scheduler import DeliveryScheduler
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import ConsumerId


class ReplayHandover:
    """Part of the pipeline of the consumer, which alone knows what is in flight."""

    def __init__(
        self, consumer: ConsumerId, ledger: LedgerQueries, scheduler: DeliveryScheduler,
        leadership: RaftLeaderOperations,
    ) -> None:  # fmt: skip
        self._consumer, self._ledger = consumer, ledger
        self._scheduler, self._leadership = scheduler, leadership
        self._proposed: dict[ConsumerId, tuple[bool, set[Position]]] = {}
        """By replay: whether the consumer was paused at the last proposal, and what that omitted."""
        self.is_unfinished = False
        """Whether to call `poll` again soon."""

    def poll(self, replays: list[Consumer]) -> None:
        self.is_unfinished = False
        self._proposed = {x.id: self._proposed[x.id] for x in replays if x.id in self._proposed}
        for replay in replays if self._ledger.format >= REPLAY_HANDOVER_SINCE else ():
            self.is_unfinished |= not self._hand_over(replay)

    def _hand_over(self, replay: Consumer) -> bool:
        """Propose the next step for a replay; return whether it was the last."""
        consumer = self._ledger.consumers[self._consumer]
        was_paused, omitted = self._proposed.get(replay.id, (None, set()))
        if was_paused == consumer.paused and not omitted:
            return True
        busy = {x for x in self._scheduler.positions_without_proposed_result() if x > 0}
        if was_paused == consumer.paused and omitted & busy:
            return False
        # An operator may resume only the replay, which must then send the gaps of its range too.
        after = consumer.highest_settled_position if consumer.paused else consumer.watermark
        omitted, kept = {x for x in busy if not replay.is_settled(x)}, RangeSet()
        for position in sorted(omitted):
            kept.add(position, position)
        gaps = kept.gaps(after + 1, replay.replay_end) if after < replay.replay_end else ()
        ranges = tuple((Position(first), Position(last)) for first, last in gaps)[:RANGES_MAX]
        if ranges and not self._leadership.try_propose(LeavePendingToConsumer(replay.id, ranges)):
            return False
        self._proposed[replay.id] = consumer.paused, omitted
        return not omitted
