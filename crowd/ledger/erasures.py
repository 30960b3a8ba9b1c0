"""Tracking of erased messages, and of the log entries that this node must still overwrite.

``crowd.storage.erasure`` rewrites the log files. An erased message keeps its position, so counts
are unaffected. Only erased positions that a new consumer could still start before are recorded.

A restarted or lagging node may apply entries whose messages were already replaced by tombstones.
Its ledger then differs from the others until it reaches the `EraseMessages` entry, which restarts
the message hash chain and purges the dead letters, so that all ledgers agree again.

A replay's search text is as private as the messages that it selects, so it is erased from the log
when the replay ends. A ledger that applies the erased definition likewise differs until it reaches
the `RemoveConsumer`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd.config.codec import decode_consumer
from crowd.config.replays import is_replay_search_text_erased
from crowd.ledger.ranges import RangeSet
from crowd.ledger.snapshot_header import decode_ranges
from crowd.model.command import ApplyConfig, IdempotentOperatorCommand
from crowd.model.idempotency import (
    MISMATCH,
    BulkRequestResult,
    PackedDuplicateRanges,
    unpack_duplicate_message_ranges,
)
from crowd.model.message import Position

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Sequence

    from crowd.ledger.consumers import Consumer
    from crowd.ledger.position_index import PositionIndex
    from crowd.ledger.sessions import ProposalSession
    from crowd.model.command import AcceptMessages, Command, DeadLetterPayload, Index

ERASED_RANGES_MAX: Final = 65_536
"""Maximum ranges of erased positions (1 MiB). Log compaction frees them."""


class ErasureTask(msgspec.Struct, frozen=True):
    """A task to overwrite erased data in this node's log files.

    - ``first_index``, ``last_index``: the log entries to search.
    - ``positions``: the erased messages, whose dead letters and other copies may be in any entry.
    - ``offsets``: by log index, the zero-based offsets of the messages to erase in that entry.
    - ``erase_all_below_index``: set if a message's entry is no longer known. All accepted messages
      in the entries before it are then erased, but no other message's dead letter.
    - ``only_search_texts``: erase just the texts that finished replays searched bodies for.
    """

    first_index: int
    last_index: int
    positions: frozenset[int]
    offsets: dict[int, set[int]]
    erase_all_below_index: int = 0
    only_search_texts: bool = False


def _position_of_each_message(
    first_position: Position, message_count: int, duplicates: PackedDuplicateRanges
) -> list[int]:
    """Return the position of each of an accepted batch's messages, in batch order.

    New messages are numbered from `first_position`. A duplicate gets the number of the original, or
    0 if its idempotency key belongs to a different request.
    """
    spans = tuple(unpack_duplicate_message_ranges(duplicates))
    positions = BulkRequestResult(first_position, message_count, spans).position_of_each_message()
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
        self.positions = RangeSet()
        """The erased messages that a new consumer could still start before."""
        # The attributes below are not replicated.
        self.has_hashed_tombstones = False
        """Whether the message hash chain includes a message that was already erased in the log."""
        self._tasks: list[ErasureTask] = []
        self._search_text_entries: dict[str, list[int]] = {}  # log indexes by replay name
        self._replays_with_erased_text: set[str] = set()

    @property
    def is_state_same_as_on_other_nodes(self) -> bool:
        """Whether erasures leave this node's state equal to the others' at the same log index.

        False from applying an entry that was already overwritten until applying the erase command.
        """
        return not (self.has_hashed_tombstones or self._replays_with_erased_text)

    @property
    def can_record_more_erasures(self) -> bool:
        return len(self.positions) < ERASED_RANGES_MAX

    def record_erasure(
        self, positions: Sequence[Position], log_index: Index, compactable_position: Position
    ) -> None:
        """Queue the overwriting of the messages that the command at `log_index` erases.

        Also remember those after `compactable_position`, where a new consumer can start.
        """
        offsets: dict[int, set[int]] = {}
        erase_all_below_index = 0
        for position in positions:
            if position > compactable_position:
                self.positions.add(position, position)
            if position >= self._index.first:
                location = self._index.locate(position)
                offsets.setdefault(location.index, set()).add(location.offset)
            else:
                erase_all_below_index = self._index.first_log_index or log_index
        first_index = min(offsets, default=log_index)
        self._tasks.append(
            ErasureTask(
                first_index, log_index, frozenset(positions), offsets, erase_all_below_index
            )
        )
        self.has_hashed_tombstones = False  # the hash chain restarts

    def forget_erasures_through(self, through: Position) -> None:
        """Forget erased positions up to `through`: no new consumer can start that early."""
        self.positions.discard_through(through)

    def erase_retries_of_erased_messages(
        self, log_index: Index, batch: AcceptMessages, session: ProposalSession
    ) -> None:
        """If the batch at `log_index` resends erased messages, queue their overwriting there."""
        first = session.accepted.get(batch.number)
        if first is None or not self.positions:
            return
        duplicates = session.duplicates.get(batch.number, b"")
        positions = _position_of_each_message(first, len(batch.messages), duplicates)
        offsets = {
            offset for offset, position in enumerate(positions) if position in self.positions
        }
        if offsets:
            self._tasks.append(ErasureTask(log_index, log_index, frozenset(), {log_index: offsets}))

    def erase_dead_letters_of_erased_messages(
        self,
        log_index: Index,
        payloads: Sequence[DeadLetterPayload],
        may_be_erased: Callable[[Position], bool],
    ) -> None:
        """If the entry at `log_index` dead-letters erased messages, queue their overwriting there.

        `may_be_erased` decides for those whose erasure would not be recorded. The task has offsets,
        because positions would also select that message's earlier entries, which a follower may need.
        """
        offsets = {
            offset
            for offset, each in enumerate(payloads)
            if each.position in self.positions or may_be_erased(each.position)
        }
        if offsets:
            self._tasks.append(ErasureTask(log_index, log_index, frozenset(), {log_index: offsets}))

    def note_search_text_for_erasure(
        self, log_index: Index, command: Command, consumer_names: Container[str]
    ) -> None:
        """If `command` starts a replay that searches bodies for a text, plan to erase that text.

        The entry at `log_index` is overwritten when the replay ends, or now if the replay is not
        among `consumer_names`, because the command had no effect or is a late duplicate.
        """
        inner = command.command if isinstance(command, IdempotentOperatorCommand) else command
        for each in inner.consumers if isinstance(inner, ApplyConfig) else ():
            if decode_consumer(each).replay.text is None:
                continue
            if each.name not in consumer_names:
                self._queue_search_text_erasure(log_index, log_index)
                continue
            self._search_text_entries.setdefault(each.name, []).append(log_index)
            if is_replay_search_text_erased(each):
                self._replays_with_erased_text.add(each.name)

    def on_consumer_removed(self, log_index: Index, consumer: Consumer) -> None:
        """If `consumer` replayed the messages that contain a text, erase that text from the log."""
        name = consumer.definition.name
        self._replays_with_erased_text.discard(name)
        logged = self._search_text_entries.pop(name, [])
        if consumer.is_filtered and consumer.is_restored:
            # The defining entry is unknown, but it follows the replay's last message.
            last = consumer.settings.replay.through or 0
            is_known = self._index.first <= last <= self._index.last
            self._queue_search_text_erasure(
                self._index.locate(Position(last)).index if is_known else 1, log_index
            )
        else:
            for each in logged:
                self._queue_search_text_erasure(each, each)

    def _queue_search_text_erasure(self, first_index: int, last_index: int) -> None:
        self._tasks.append(
            ErasureTask(first_index, last_index, frozenset(), {}, only_search_texts=True)
        )

    def erase_copies_of_erased_messages(
        self, log_index: Index, positions: Sequence[Position],
        pending_positions: Container[Position], compactable_position: Position,
    ) -> None:  # fmt: skip
        """Queue the overwriting of erased messages that were copied to `log_index` for compaction.

        `positions` are the entry's messages, and those in `pending_positions` are kept. Erasures up
        to `compactable_position` are not recorded, so every other copy of those is
        overwritten.
        """
        offsets = {
            offset
            for offset, position in enumerate(positions)
            if position not in pending_positions
            and (position <= compactable_position or position in self.positions)
        }
        if offsets:
            self._tasks.append(ErasureTask(log_index, log_index, frozenset(), {log_index: offsets}))

    def redo_erasures_in_log_through(self, log_index: Index) -> None:
        """Queue the erasures up to `log_index` again: an entry from a peer may lack them."""
        offsets: dict[int, set[int]] = {}
        positions: set[int] = set()
        for first, last in self.positions:
            for position in range(first, last + 1):
                location = self._index.locate(Position(position))
                if location.index <= log_index:
                    positions.add(position)
                    offsets.setdefault(location.index, set()).add(location.offset)
        if positions:
            self._tasks.append(ErasureTask(min(offsets), log_index, frozenset(positions), offsets))

    def is_erased(self, position: Position) -> bool:
        """Return whether a message was erased. Messages in compacted entries are not tracked."""
        return position in self.positions

    def pop_erasure_tasks(self) -> list[ErasureTask]:
        tasks, self._tasks = self._tasks, []
        return tasks

    def snapshot_state(self) -> bytes:
        return self.positions.to_bytes()

    def restore(self, state: bytes) -> None:
        self.positions = decode_ranges(state, "erased positions")
