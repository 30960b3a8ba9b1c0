"""Keeps each ordering key's new messages behind its replayed ones.

A replay is a separate consumer. Without this barrier it would send an old write after a newer one
for the same key, undoing an update or resurrecting a deleted resource.

The barrier reads the keys of the replay's pending messages. A key is blocked until its last replayed
message is settled. Until all keys are known, every key is blocked.

A message can also be settled out of order: by the replay's filter, an erasure or a rejection. So the barrier
keeps every position of a key, not only the last.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.delivery.message_reader import READ_BYTES_MAX
from crowd.delivery.scheduling.pending_queue import READ_MAX
from crowd.model.message import Position

if TYPE_CHECKING:
    from crowd.delivery.message_reader import MessageReader
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import ConsumerId

POSITIONS_MAX: Final = 250_000
"""Positions kept for one replay: 50 MB at worst. With more, all keys are blocked until the rest fits."""

BARRIER_POLL_S: Final = 0.02
"""How often blocked messages are examined again."""


class _ReplayPositionsByOrderingKey:
    """Positions of the messages that one replay must send, by ordering key, read up to `cursor`."""

    def __init__(self) -> None:
        self.cursor = Position(0)
        self.is_complete = False
        self.positions: dict[bytes, list[Position]] = {}
        self.count = 0


class ReplayOrderingBarrier:
    """Barrier that keeps new messages behind replayed ones with the same ordering key.

    `reader` is None if all messages have the same ordering key.
    """

    def __init__(self, name: str, ledger: LedgerQueries, reader: MessageReader | None) -> None:
        self._name = name
        self._ledger = ledger
        self._reader = reader
        self._replays: dict[ConsumerId, _ReplayPositionsByOrderingKey] = {}
        self._seen = (0, 0)  # the number of consumers and the newest id
        self.is_reading = False
        """Whether `scan_replays` has more messages to read right away."""

    def scan_replays(self) -> None:
        """Detect replays that started or ended, and read more of their messages' ordering keys."""
        consumers = self._ledger.consumers
        seen = len(consumers), next(reversed(consumers.keys()))  # type: ignore[call-overload]  # a dict
        if seen != self._seen:
            self._seen = seen
            self._replays = {
                number: self._replays.get(number) or _ReplayPositionsByOrderingKey()
                for number, consumer in consumers.items()
                if consumer.replay_of == self._name
            }
        self.is_reading = False
        for replay, keys in self._replays.items():
            if self._reader is not None and not keys.is_complete:
                self.is_reading |= self._read_ordering_keys(replay, keys, self._reader)

    def _read_ordering_keys(
        self, replay: ConsumerId, keys: _ReplayPositionsByOrderingKey, reader: MessageReader
    ) -> bool:
        """Read the ordering keys of a replay's next messages; return whether more can be read now."""
        if keys.count >= POSITIONS_MAX:
            if self._ledger.watermark(replay) < keys.cursor:
                return False
            keys.positions, keys.count = {}, 0
        pending = self._ledger.pending_positions(replay, keys.cursor, READ_MAX)
        keys.is_complete = not pending
        read_bytes = 0
        for position in pending:
            stored = reader.read_encoded_message(position)
            if stored is None:
                return False
            if (key := reader.ordering_key(position, stored)) is not None:
                keys.positions.setdefault(key, []).append(position)
                keys.count += 1
            keys.cursor = position
            read_bytes += reader.decoding_cost_bytes(position, stored)
            if read_bytes > READ_BYTES_MAX:
                break
        return bool(pending)

    def blocking_replay(self, key: bytes) -> ConsumerId | None:
        """Return a replay that may still send a message with this key, or None."""
        ledger = self._ledger
        for replay, keys in self._replays.items():
            if replay not in ledger.consumers or not ledger.consumers[replay].backlog:
                continue
            if not keys.is_complete:
                return replay
            positions = keys.positions.get(key, [])
            while positions and ledger.is_settled(replay, positions[-1]):
                positions.pop()
            if positions:
                return replay
        return None
