"""Merges an ordered consumer's backlog with its replays, by position within each ordering key.

A replay redelivers old messages, and runs as a separate consumer. Without this barrier either of the
two could send an old write after a newer one for the same key, undoing an update or resurrecting a
deleted resource.

Each side has a barrier, which reads the keys of the messages that the other side has yet to send. A
message waits for the earlier ones of its key, and for any whose key is still unread. The earliest
message of the two sides therefore never waits, so they cannot deadlock.

A message can also be settled out of order, by being filtered, erased or rejected. So the barrier
keeps every message of a key, not only the first.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.delivery.scheduling.pending_queue import READ_MAX
from crowd.model.message import Position

if TYPE_CHECKING:
    from crowd.delivery.message_reader import MessageReader
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import ConsumerId

POSITIONS_MAX: Final = 250_000
"""Positions kept for one replay or backlog: 50 MB at worst. Later messages wait until more fit."""

BARRIER_POLL_S: Final = 0.02
"""How often blocked messages are examined again."""


def awaited_original(replay: Consumer, ledger: LedgerQueries) -> Consumer | None:
    """Return the consumer to which a replay leaves the pending messages, and for which it waits.

    None if it is not a replay, or if an operator resumed it alone: it would never finish.
    """
    number = None if replay.replay_of is None else ledger.consumer_id(replay.replay_of)
    original = None if number is None else ledger.consumers[number]
    return None if original is None or (original.paused and not replay.paused) else original


class _PositionsByKey(msgspec.Struct):
    """The messages that the other side has yet to send, by ordering key, indexed up to ``cursor``."""

    cursor: Position = Position(0)  # the last position read
    is_complete: bool = False
    positions: dict[bytes, list[Position]] = {}
    count: int = 0


class SameKeyReplayBarrier:
    """Holds back the messages of a consumer behind those of its replays, or the reverse.

    `reader` extracts ordering keys; it is None if all messages have the same key.
    """

    def __init__(
        self, consumer: ConsumerId, ledger: LedgerQueries, reader: MessageReader | None
    ) -> None:
        settings = ledger.consumers[consumer].settings
        self._consumer = consumer
        self._name, self._replay = settings.name, settings.replay
        self._ledger = ledger
        self._reader = reader
        self._others: dict[ConsumerId, _PositionsByKey] = {}
        self._seen = (0, 0)  # the number of consumers and the newest id
        self.is_reading = False
        """Whether `read_ordering_keys` has more messages to read right away."""

    def read_ordering_keys(self) -> None:
        """Find the other side, and index more of its messages by ordering key."""
        consumers = self._ledger.consumers
        seen = len(consumers), next(reversed(consumers.keys()))  # type: ignore[call-overload]  # a dict
        if seen != self._seen:
            self._seen = seen
            self._others = {
                number: self._others.get(number) or _PositionsByKey()
                for number, other in consumers.items()
                if other.replay_of == self._name or other.settings.name == self._replay.of
            }
        self.is_reading = False
        for other, keys in self._others.items():
            if self._reader is not None and not keys.is_complete:
                self.is_reading |= self._read_keys_and_check_for_more(other, keys, self._reader)

    def _read_keys_and_check_for_more(
        self, other: ConsumerId, keys: _PositionsByKey, reader: MessageReader
    ) -> bool:
        """Index more messages by key; return whether to call again without waiting."""
        if keys.count >= POSITIONS_MAX:
            if self._ledger.delivery_watermark(other) < keys.cursor:
                return False
            keys.positions, keys.count = {}, 0
        pending = self._ledger.pending_positions(other, keys.cursor, READ_MAX)
        if self._replay.through is not None:
            pending = pending[: bisect_right(pending, self._replay.through)]
        keys.is_complete = not pending
        found, is_corrupt = reader.read_ordering_keys(pending)
        for position, key in zip(pending, found, strict=False):
            keys.cursor = position
            if key is not None:
                keys.positions.setdefault(key, []).append(position)
                keys.count += 1
        return bool(pending) and not is_corrupt

    def must_wait(self, ordering_key: bytes, position: Position | None) -> bool:
        """Return whether the other side may still send a message of this key before `position`.

        `position` is None for a dead letter with nothing behind it. A consumer's follows all
        replayed messages, and a replay's does not wait.
        """
        ledger = self._ledger
        if self._replay.of is None:
            # A message that both sides have waits too, until the replay has left it to the consumer.
            through = ledger.last_position if position is None else position
        elif position is None or not awaited_original(ledger.consumers[self._consumer], ledger):
            return False
        else:
            through = Position(position - 1)
        return any(
            self._may_send(other, keys, ordering_key, through)
            for other, keys in self._others.items()
            if other in ledger.consumers
        )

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
