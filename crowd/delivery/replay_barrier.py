"""Keeps new messages behind replayed ones that have the same ordering key.

A replay redelivers old messages, and runs as a separate consumer. Without this barrier it would
send an old write after a newer one for the same key, undoing an update or resurrecting a deleted
resource.

The barrier reads the keys of the messages that the replay has yet to send, and blocks each key
until none is left for it. Until all keys are known, every key is blocked.

A message can also leave the replay out of order, by being filtered, erased or rejected. So the
barrier keeps every message of a key, not only the last.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd.delivery.scheduling.pending_queue import READ_MAX
from crowd.model.message import Position

if TYPE_CHECKING:
    from crowd.delivery.message_reader import MessageReader
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import ConsumerId

POSITIONS_MAX: Final = 250_000
"""Positions kept for one replay: 50 MB at worst. Beyond it, all keys block until the rest fits."""

BARRIER_POLL_S: Final = 0.02
"""How often blocked messages are examined again."""


class _ReplayPositionsByKey(msgspec.Struct):
    """The messages that one replay has yet to send, by ordering key, indexed up to ``cursor``."""

    cursor: Position = Position(0)  # the last position read
    is_complete: bool = False
    positions: dict[bytes, list[Position]] = {}
    count: int = 0


class SameKeyReplayBarrier:
    """Holds back a consumer's new messages while older ones with the same key are redelivered.

    `name` is the consumer. `reader` extracts ordering keys; it is None if all messages have the
    same key.
    """

    def __init__(self, name: str, ledger: LedgerQueries, reader: MessageReader | None) -> None:
        self._name = name
        self._ledger = ledger
        self._reader = reader
        self._replays: dict[ConsumerId, _ReplayPositionsByKey] = {}
        self._seen = (0, 0)  # the number of consumers and the newest id
        self.is_reading = False
        """Whether `read_ordering_keys_of_replays` has more messages to read right away."""

    def read_ordering_keys_of_replays(self) -> None:
        """Find this consumer's running replays, and index more of their messages by ordering key."""
        consumers = self._ledger.consumers
        seen = len(consumers), next(reversed(consumers.keys()))  # type: ignore[call-overload]  # a dict
        if seen != self._seen:
            self._seen = seen
            self._replays = {
                number: self._replays.get(number) or _ReplayPositionsByKey()
                for number, consumer in consumers.items()
                if consumer.replay_of == self._name
            }
        self.is_reading = False
        for replay, keys in self._replays.items():
            if self._reader is not None and not keys.is_complete:
                self.is_reading |= self._read_keys_and_check_for_more(replay, keys, self._reader)

    def _read_keys_and_check_for_more(
        self, replay: ConsumerId, keys: _ReplayPositionsByKey, reader: MessageReader
    ) -> bool:
        """Index more of a replay's messages by key; return whether to call again without waiting."""
        if keys.count >= POSITIONS_MAX:
            if self._ledger.delivery_watermark(replay) < keys.cursor:
                return False
            keys.positions, keys.count = {}, 0
        pending = self._ledger.pending_positions(replay, keys.cursor, READ_MAX)
        keys.is_complete = not pending
        found, is_corrupt = reader.read_ordering_keys(pending)
        for position, key in zip(pending, found, strict=False):
            keys.cursor = position
            if key is not None:
                keys.positions.setdefault(key, []).append(position)
                keys.count += 1
        return bool(pending) and not is_corrupt

    def find_replay_with_pending_key(self, ordering_key: bytes) -> ConsumerId | None:
        """Return the id of a replay that may still send a message with this key, or else None."""
        ledger = self._ledger
        for replay, keys in self._replays.items():
            if replay not in ledger.consumers or not ledger.consumers[replay].backlog:
                continue
            if not keys.is_complete:
                return replay
            positions = keys.positions.get(ordering_key, [])
            while positions and ledger.is_settled(replay, positions[-1]):
                positions.pop()
            if positions:
                return replay
        return None
