"""Merges an ordered consumer's backlog with its replays, by position within each ordering key.

A replay redelivers old messages, and runs as a separate consumer. Without this barrier either of the
two could send an old write after a newer one for the same key, undoing an update or resurrecting a
deleted resource.

Each side has a barrier, which reads the keys of the messages that the other side has yet to send. A
message waits for the earlier ones of its key, and for any whose key is still unread. The earliest
message of the two sides therefore never waits, so they cannot deadlock. A replay also waits for the
consumer's earlier dead letters that block the key.

A message can also be settled out of order, by being filtered, erased or rejected. So the barrier
keeps every message of a key, not only the first.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from crowd.delivery.replay_handover import ReplayHandover
from crowd.delivery.scheduling.pending_queue import READ_MAX
from crowd.delivery.scheduling.retry_state import dead_letter_number, is_pseudo_position
from crowd.model.command import REPLAY_HANDOVER_SINCE
from crowd.model.message import Position

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.delivery.dead_letter_loader import DeadLetterLoader
    from crowd.delivery.interfaces import RaftLeaderOperations
    from crowd.delivery.message_reader import MessageReader
    from crowd.delivery.scheduling.scheduler import DeliveryScheduler
    from crowd.delivery.waiting_hooks import PipelineParts
    from crowd.model.message import ConsumerId

POSITIONS_MAX: Final = 250_000
"""Positions kept for one replay or backlog: 50 MB at worst. Later messages wait until more fit."""

BARRIER_POLL_S: Final = 0.02
"""How often blocked messages are examined again."""


class _Pipeline(Protocol):
    scheduler: DeliveryScheduler
    dead_letters: DeadLetterLoader


class _PositionsByKey(msgspec.Struct):
    """The messages that the other side has yet to send, by ordering key, indexed up to ``cursor``."""

    cursor: Position = Position(0)  # the last position read
    is_complete: bool = False
    positions: dict[bytes, list[Position]] = {}
    count: int = 0


class SameKeyReplayBarrier:
    """Holds back the messages of a consumer behind those of its replays, or the reverse."""

    def __init__(
        self, parts: PipelineParts, leadership: RaftLeaderOperations,
        pipeline_of: Callable[[ConsumerId], _Pipeline | None],
    ) -> None:  # fmt: skip
        self._consumer, self._ledger, self._scheduler = (
            parts.consumer,
            parts.ledger,
            parts.scheduler,
        )
        self._name, self._replay_of = parts.settings().name, parts.settings().replay.of
        self._pipeline_of = pipeline_of
        self._reader = (
            parts.reader if parts.scheduler.settings.order.key_depends_on_content else None
        )
        """None if all messages have the same key."""
        self._handover = ReplayHandover(parts.consumer, parts.ledger, parts.scheduler, leadership)
        self._others: dict[ConsumerId, _PositionsByKey] = {}
        self._seen = (0, 0)  # the number of consumers and the newest id
        self._is_reading = False
        self._requeue_s = -math.inf
        self._consumer_deliveries = math.inf  # at the last poll

    def poll(self, now_s: float) -> None:
        """Index more messages of the other side by ordering key, and release those that waited."""
        consumers, queue = self._ledger.consumers, self._scheduler.queue
        seen = len(consumers), next(reversed(consumers.keys()))  # type: ignore[call-overload]  # a dict
        if seen != self._seen:
            self._seen = seen
            self._others = {
                number: self._others.get(number) or _PositionsByKey()
                for number, other in consumers.items()
                if other.replay_of == self._name or other.settings.name == self._replay_of
            }
        if self._replay_of is None:
            self._handover.poll([consumers[each] for each in self._others])
        else:
            self._observe_consumer(now_s)
        self._is_reading = False
        for other, keys in self._others.items():
            if self._reader is not None and not keys.is_complete:
                self._is_reading |= self._read_keys_and_check_for_more(other, keys, self._reader)
        if now_s >= self._requeue_s:
            self._requeue_s = now_s + BARRIER_POLL_S
            queue.requeue_messages_blocked_by_replay()

    def _observe_consumer(self, now_s: float) -> None:
        """While a replay blocks its consumer, count that one's deliveries as evidence of health.

        Otherwise a few rejected messages would look like an outage, and never release their keys.
        """
        schedulers = [x.scheduler for x in filter(None, map(self._pipeline_of, self._others))]
        is_blocking = any(each.queue.replay_blocked for each in schedulers)
        delivered = sum(each.breaker.delivered for each in schedulers)
        if is_blocking and delivered > self._consumer_deliveries:
            self._scheduler.on_destination_succeeded(now_s)
        self._scheduler.queue.blocks_consumer, self._consumer_deliveries = is_blocking, delivered

    def poll_delay_s(self) -> float | None:
        if self._is_reading:
            return 0.0
        is_waiting = self._scheduler.queue.replay_blocked or self._handover.is_unfinished
        return BARRIER_POLL_S if is_waiting else None

    def _read_keys_and_check_for_more(
        self, other: ConsumerId, keys: _PositionsByKey, reader: MessageReader
    ) -> bool:
        """Index more messages by key; return whether to call again without waiting."""
        if keys.count >= POSITIONS_MAX:
            if self._ledger.delivery_watermark(other) < keys.cursor:
                return False
            keys.positions, keys.count = {}, 0
        pending = self._ledger.pending_positions(other, keys.cursor, READ_MAX)
        if self._replay_of is not None and pending and pending[0] > self._scheduler.queue.cursor:
            keys.cursor = Position(pending[0] - 1)  # usually, the whole backlog follows the replay
            return False
        keys.is_complete = not pending
        found, is_corrupt = reader.read_ordering_keys(pending)
        for position, key in zip(pending, found, strict=False):
            keys.cursor = position
            if key is not None:
                keys.positions.setdefault(key, []).append(position)
                keys.count += 1
        return bool(pending) and not is_corrupt

    def must_wait(self, ordering_key: bytes, position: Position) -> bool:
        """Return whether the other side must first settle a message of this key.

        `position` is the scheduler's, and so may stand for a dead letter.
        """
        others = ((x, keys) for x, keys in self._others.items() if x in self._ledger.consumers)
        if self._replay_of is not None:
            return any(self._awaits_consumer(*each, ordering_key, position) for each in others)
        if self._others and is_pseudo_position(position):
            position = self._place_of_dead_letter(position)
        return any(self._may_send(*each, ordering_key, position) for each in others)

    def _place_of_dead_letter(self, pseudo_position: Position) -> Position:
        """Place a dead letter behind all replayed messages, unless the later ones wait for it."""
        letter = self._ledger.dead_letters.get(dead_letter_number(pseudo_position))
        if letter is None or not self._scheduler.settings.dead_letters_block:
            return self._ledger.last_position
        return letter.position

    def _awaits_consumer(
        self, consumer: ConsumerId, keys: _PositionsByKey, ordering_key: bytes, position: Position
    ) -> bool:
        ledger, pipeline = self._ledger, self._pipeline_of(consumer)
        if is_pseudo_position(position) or ledger.consumers[consumer].paused:
            return False  # a replay that an operator resumed alone would never finish
        if pipeline is None or pipeline.dead_letters.has_unread_keys:
            return True
        if pipeline.scheduler.has_blocking_letter_before(position, ordering_key):
            return True
        # Without a `ReplayHandover`, the replay goes first with a message that both have.
        through = position if ledger.format >= REPLAY_HANDOVER_SINCE else Position(position - 1)
        return self._may_send(consumer, keys, ordering_key, through)

    def _may_send(
        self, other: ConsumerId, keys: _PositionsByKey, ordering_key: bytes, through: Position
    ) -> bool:
        ledger = self._ledger
        if not keys.is_complete and keys.cursor < through:
            unread = ledger.pending_positions(other, keys.cursor, 1)
            if unread and unread[0] <= through:
                return True
        positions = keys.positions.get(ordering_key, [])
        end = kept = bisect_right(positions, through)
        while kept and ledger.is_settled(other, positions[kept - 1]):
            kept -= 1
        del positions[kept:end]
        return kept > 0
