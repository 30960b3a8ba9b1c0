"""Tracking of erased messages, and of the log entries that this node must still overwrite.

``crowd.storage.erasure`` rewrites the log files. An erased message keeps its position, so counts
are unaffected. Only erased positions that a new consumer could still start before are recorded.

A restarted or lagging node may apply entries whose messages were already replaced by tombstones.
Its ledger then differs from the others until it reaches the `EraseMessages` entry, which restarts the
message hash chain and purges the dead letters, so that all ledgers agree again.

A replay's search text is as private as the messages that it selects, so it is erased from the log
when the replay ends. A ledger that applies the erased definition likewise differs until it reaches
the `RemoveConsumer`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd.config import options
from crowd.config.replays import is_replay_text_filter_erased
from crowd.ledger.ranges import RangeSet
from crowd.ledger.snapshot_header import decode_ranges
from crowd.model.command import ApplyConfig, OperatorRequest
from crowd.model.idempotency import MISMATCH, BulkRequestResult, unpack_duplicate_spans
from crowd.model.message import Position
from crowd.model.tombstone import is_tombstone

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Sequence

    from crowd.ledger.consumers import Consumer
    from crowd.ledger.position_index import PositionIndex
    from crowd.ledger.sessions import Session
    from crowd.model.command import AcceptMessages, Command, DeadLetterPayload, Index

ERASED_RANGES_MAX: Final = 65_536
"""Maximum ranges of erased positions (1 MiB). Log compaction frees them."""


class ErasureTask(msgspec.Struct, frozen=True):
    """A task to erase messages in the local log, in entries ``first_index``-``last_index``.

    ``offsets`` maps entry indexes to zero-based message offsets; other entries may contain copies.
    If a message is no longer indexed its entry is unknown, and everything below ``released_below``
    is erased. With ``only_search_texts``, only the search texts of finished replays are erased.
    """

    first_index: int
    last_index: int
    positions: frozenset[int]
    offsets: dict[int, set[int]]
    released_below: int = 0
    only_search_texts: bool = False


def batch_positions(first: Position, count: int, duplicates: bytes) -> list[int]:
    """Return the position of each of the `count` messages of an accepted batch.

    A deduplicated message gets the position of the original, or 0 if the key was reused for a
    different request.
    """
    spans = tuple(unpack_duplicate_spans(duplicates))
    positions = BulkRequestResult(first, count, spans).positions()
    for offset, size, position in spans:
        if position == MISMATCH:
            positions[offset : offset + size] = [0] * size
    return positions


class ErasureTracker:
    """Record of the erased messages still in the log, and of the entries left to overwrite.

    The caller must `pop_erasure_tasks` after every applied entry.
    """

    def __init__(self, position_index: PositionIndex) -> None:
        self._index = position_index
        self._positions = RangeSet()
        # The attributes below are not replicated.
        self._has_hashed_tombstones = False
        self._erased_dead_letters: set[int] = set()
        self._tasks: list[ErasureTask] = []
        self._search_text_entries: dict[str, list[int]] = {}  # log indexes by replay name
        self._replays_with_erased_text: set[str] = set()

    @property
    def are_all_erase_commands_applied(self) -> bool:
        """Whether an erase command was applied for all data that was found already erased."""
        return not (
            self._has_hashed_tombstones
            or self._erased_dead_letters
            or self._replays_with_erased_text
        )

    @property
    def has_capacity(self) -> bool:
        return len(self._positions) < ERASED_RANGES_MAX

    def record_erasure(
        self, positions: Sequence[Position], index: Index, released_position: Position
    ) -> None:
        """Record the messages that the entry at `index` erases, and queue their local erasure."""
        offsets: dict[int, set[int]] = {}
        released_below = 0
        for position in positions:
            if position > released_position:
                self._positions.add(position, position)
            if position >= self._index.first:
                location = self._index.locate(position)
                offsets.setdefault(location.index, set()).add(location.offset)
            else:
                released_below = self._index.first_log_index or index
        first_index = min(offsets, default=index)
        self._tasks.append(
            ErasureTask(first_index, index, frozenset(positions), offsets, released_below)
        )
        self._has_hashed_tombstones = False  # the hash chain restarts
        self._erased_dead_letters.difference_update(positions)

    def discard_through(self, through: Position) -> None:
        """Forget erased positions up to `through`: no new consumer can start that early."""
        self._positions.discard_through(through)

    def mark_digest_incomparable_until_erase(self) -> None:
        """Note that a message was already erased when hashed, so digests differ until `EraseMessages`."""
        self._has_hashed_tombstones = True

    def erase_duplicates_of_erased_messages(
        self, index: Index, batch: AcceptMessages, session: Session
    ) -> None:
        """Queue the erasure of any messages in `batch` that repeat an already erased one."""
        first = session.accepted.get(batch.number)
        if first is None or not self._positions:
            return
        duplicates = session.duplicates.get(batch.number, b"")
        positions = batch_positions(first, len(batch.messages), duplicates)
        offsets = {
            offset for offset, position in enumerate(positions) if position in self._positions
        }
        if offsets:
            self._tasks.append(ErasureTask(index, index, frozenset(), {index: offsets}))

    def erase_dead_letter_copies(
        self,
        index: Index,
        payloads: Sequence[DeadLetterPayload],
        is_kept: Callable[[Position], bool],
    ) -> None:
        """Queue the erasure of new dead letters whose messages were erased in the meantime.

        Also record the payloads that are already erased, if `is_kept` is true for their position.
        """
        erased = frozenset(each.position for each in payloads if each.position in self._positions)
        if erased:
            self._tasks.append(ErasureTask(index, index, erased, {}))
        self._erased_dead_letters.update(
            each.position
            for each in payloads
            if is_tombstone(each.message) and is_kept(each.position)
        )

    def track_replay_search_text(
        self, index: Index, command: Command, consumers: Container[str]
    ) -> None:
        """Record which log entries contain a replay's search text, for later erasure.

        `consumers` are the names that exist after `command`. A request can be logged twice, even
        after its replay has ended, or have no effect.
        """
        inner = command.command if isinstance(command, OperatorRequest) else command
        for each in inner.consumers if isinstance(inner, ApplyConfig) else ():
            if options.REPLAY_TEXT.value_in(each) is None:
                continue
            if each.name not in consumers:
                self._queue_search_text_erasure(index, index)
                continue
            self._search_text_entries.setdefault(each.name, []).append(index)
            if is_replay_text_filter_erased(each):
                self._replays_with_erased_text.add(each.name)

    def on_consumer_removed(self, index: Index, consumer: Consumer) -> None:
        """Queue the erasure of a replay's search text when the entry at `index` ends the replay."""
        name = consumer.definition.name
        self._replays_with_erased_text.discard(name)
        logged = self._search_text_entries.pop(name, [])
        if consumer.is_filtered and consumer.is_restored:
            # The defining entry is unknown, but it follows the replay's last message.
            last = options.REPLAY_THROUGH.value_in(consumer.definition) or 0
            is_known = self._index.first <= last <= self._index.last
            self._queue_search_text_erasure(
                self._index.locate(Position(last)).index if is_known else 1, index
            )
        else:
            for each in logged:
                self._queue_search_text_erasure(each, each)

    def _queue_search_text_erasure(self, first_index: int, last_index: int) -> None:
        self._tasks.append(
            ErasureTask(first_index, last_index, frozenset(), {}, only_search_texts=True)
        )

    def erase_relocated_copies(
        self, index: Index, positions: Sequence[Position], adopted: Container[Position],
        released_position: Position,
    ) -> None:  # fmt: skip
        """Erase the copies in a `RelocateMessages` entry whose messages were erased while it was in flight.

        Erasures up to `released_position` are not recorded, so every unused copy there is erased.
        """
        offsets = {
            offset
            for offset, position in enumerate(positions)
            if position not in adopted
            and (position <= released_position or position in self._positions)
        }
        if offsets:
            self._tasks.append(ErasureTask(index, index, frozenset(), {index: offsets}))

    def requeue_erasures_through_index(self, index: Index) -> None:
        """Queue the erasures up to `index` again: an entry repaired from a peer may lack them."""
        offsets: dict[int, set[int]] = {}
        positions: set[int] = set()
        for first, last in self._positions:
            for position in range(first, last + 1):
                location = self._index.locate(Position(position))
                if location.index <= index:
                    positions.add(position)
                    offsets.setdefault(location.index, set()).add(location.offset)
        if positions:
            self._tasks.append(ErasureTask(min(offsets), index, frozenset(positions), offsets))

    def is_erased(self, position: Position) -> bool:
        """Return whether a message was erased. Messages in compacted entries are not tracked."""
        return position in self._positions

    def erased_ranges(self) -> RangeSet:
        return self._positions

    def pop_erasure_tasks(self) -> list[ErasureTask]:
        tasks, self._tasks = self._tasks, []
        return tasks

    def snapshot_state(self) -> bytes:
        return self._positions.to_bytes()

    def restore(self, state: bytes) -> None:
        self._positions = decode_ranges(state, "erased positions")
