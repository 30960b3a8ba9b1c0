"""Checkpoint scheduling and log compaction, which limit restart time and disk use (I3, I7).

- A checkpoint holds the ledger as of an applied entry. It becomes valid once that entry and all
  dead letters up to it are durable, and their erasures are complete.
- The leader permits compaction by proposing `AllowCompaction` for a checkpoint, up to which the log
  is then *compactable*. Every earlier message must be past its retention and settled by every
  consumer. A node that starts from there is then missing nothing.
- A few old pending messages do not block this: ``crowd.replica.relocation`` first copies them
  to the end of the log.
- Each node's log starts at its base checkpoint, the newest one at or below the compactable index.
- Log growth normally drives all of this. When disk space is low, producers are rejected and the log
  stops growing, which would be a deadlock. So in that state every entry triggers a checkpoint, and
  the leader appends no-op entries until everything settled is compactable.

Reactor thread only.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from twisted.logger import Logger

from crowd.model.command import AllowCompaction, Index
from crowd.model.errors import CorruptEntryError, NoSpaceError
from crowd.model.message import Position
from crowd.storage.checkpoints import LastIncludedEntry

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.ledger import Ledger
    from crowd.storage.checkpoints import Checkpoint, CheckpointStore
    from crowd.storage.journal import Journal

SIZE_FACTOR: Final = 2
"""The log must grow by this multiple of a checkpoint's size before the next one. Checkpoints then
stay within a third of all writes, however large a long backlog makes the ledger.
"""
IDLE_S: Final = 5.0
"""Seconds without a new message after which a node that is low on disk forces log compaction."""
EXTRA_ROUND_INTERVAL_S: Final = 20.0
EXTRA_ROUNDS_MAX: Final = 3
"""Limit on repeated forced compactions at low disk space, for peers with later checkpoints."""
NOOP_INTERVAL_S: Final = 10.0
"""Interval between no-op entries during forced compaction; they let retention time elapse."""
SEGMENTS_PER_STEP: Final = 4
"""Log segments deleted at once. Deleting them delays the next log write by tens of ms."""


class LogGrowthPerCheckpoint(NamedTuple):
    """The amount of log growth that triggers a checkpoint, which limits the replay at a restart.

    Applying 16,384 entries or 64 MiB takes about a second.
    """

    entries: int = 16_384
    size_bytes: int = 64 << 20


@dataclass(eq=False)
class LogCompactor:
    """Scheduler of this node's state snapshots (checkpoints) and of deleting the log they cover.

    A message that no consumer needs is kept for `retention_us`, or until `retention_bytes` follow
    it, if that is not 0. `are_side_effects_durable` returns whether the dead letters and erasures
    of all log entries up to an index are on disk.
    """

    _ledger: Ledger
    _journal: Journal
    _store: CheckpointStore
    interval: LogGrowthPerCheckpoint
    retention_us: int
    retention_bytes: int = 0
    are_side_effects_durable: Callable[[int], bool] = lambda _: True
    is_awaiting_erasure: Callable[[int], bool] = lambda _: False

    _log = Logger()

    def __post_init__(self) -> None:
        self._grown_entries = self._grown_bytes = self._compacted_index = self._rounds = 0
        self._now_s = self._idle_since_s = self._target_set_s = 0.0
        self._last_noop_s = -NOOP_INTERVAL_S
        self._last_position = -1
        self._is_forced = self._is_out_of_space = False
        self._target_index: int | None = None  # index that forced compaction must reach

    def on_ledger_restored(self) -> None:
        self._grown_entries = self._grown_bytes = self._compacted_index = 0

    def on_entry_applied(self, size_bytes: int) -> None:
        self._grown_entries += 1
        self._grown_bytes += size_bytes

    @property
    def is_checkpoint_due(self) -> bool:
        store = self._store
        newest = store.newest
        if self._is_forced and (
            newest is None
            or newest.last_position < self._ledger.last_position
            or newest.log_time_us <= self._retention_cutoff_us
        ):
            return self._grown_entries > 0
        if store.base is None and len(store.checkpoints) < 2 and self._ledger.compactable_index:
            # The base checkpoint was corrupt. Take another soon, because the log is never compacted
            # up to the newest checkpoint.
            return self._grown_entries > 0
        if newest is not None and self._grown_bytes < SIZE_FACTOR * newest.size_bytes:
            return False
        return (
            self._grown_entries >= self.interval.entries
            or self._grown_bytes >= self.interval.size_bytes
        )

    def checkpoint_if_due(self) -> None:
        self._store.finalize_checkpoint_if_log_synced()
        if (
            self.is_checkpoint_due
            and not self._store.is_writing
            and self._ledger.can_compare_state_digest
        ):
            self._take_checkpoint()

    def force_if_disk_low(
        self, now_s: float, *, is_disk_low: bool, can_relocate: bool = False
    ) -> None:
        """Turn early checkpoints on or off, so that an idle node that is low on disk deletes its log.

        They are on while the disk is low, no messages arrive, and no consumer has a backlog (or
        `can_relocate` it). They end once the leader allows compaction past this node's last
        message, plus a few more rounds, because other nodes' checkpoints may be at later entries.
        `now_s` is monotonic.
        """
        ledger = self._ledger
        self._now_s = now_s
        if ledger.last_position != self._last_position:
            self._last_position, self._idle_since_s, self._rounds = ledger.last_position, now_s, 0
        base = self._store.base
        if base is None or base.last_position < ledger.last_position:
            self._target_index = None
        elif self._target_index is None:
            self._target_index, self._target_set_s = ledger.applied_index, now_s
        elif (
            is_disk_low
            and now_s - self._target_set_s >= EXTRA_ROUND_INTERVAL_S
            and self._rounds < EXTRA_ROUNDS_MAX
        ):
            self._target_index, self._target_set_s = ledger.applied_index, now_s
            self._rounds += 1
        target_index = self._target_index
        self._is_forced = (
            is_disk_low
            and bool(ledger.consumers)
            and (ledger.lowest_delivery_watermark >= ledger.last_position or can_relocate)
            and now_s - self._idle_since_s >= IDLE_S
            and (target_index is None or ledger.compactable_index < target_index)
        )

    def _take_checkpoint(self) -> None:
        ledger, journal = self._ledger, self._journal
        index = ledger.applied_index
        if self.is_awaiting_erasure(index):
            return  # the checkpoint would keep a copy of the entry, and pass it on as a snapshot
        try:
            entry = journal.entry(index)
        except CorruptEntryError:
            return  # the next reader triggers a repair; the checkpoint is taken after that
        self._grown_entries = self._grown_bytes = 0
        last_entry = LastIncludedEntry(index, entry[2], ledger.last_position, ledger.log_time_us)
        self._store.write_checkpoint(
            last_entry,
            entry,
            ledger.take_snapshot(),
            is_log_durable=lambda: (
                journal.durable_index >= index and self.are_side_effects_durable(index)
            ),
            on_written=self._on_checkpoint_done,
        )

    def _on_checkpoint_done(self, result: Checkpoint | NoSpaceError) -> None:
        is_known, self._is_out_of_space = self._is_out_of_space, isinstance(result, NoSpaceError)
        if not self._is_out_of_space:
            self.compact_log()
        elif not is_known:
            self._log.warn("could not write a checkpoint: {error}", error=result)

    def next_command(self) -> AllowCompaction | None:
        """Return the command that permits further log compaction, if the leader should propose one.

        The newest checkpoint is excluded: if it turns out to be corrupt, the previous one and the
        log can rebuild the ledger. The exception is when there is no space for another checkpoint,
        since nothing else would free any.
        """
        ledger = self._ledger
        lowest = ledger.lowest_delivery_watermark
        for checkpoint in self._eligible_checkpoints():
            if checkpoint.last_position <= lowest and self._is_past_retention(checkpoint):
                return AllowCompaction(index=Index(checkpoint.index)) if ledger.consumers else None
        blocked = self.blocked_checkpoint()
        if blocked is not None and self._is_relocated_past(blocked):
            return AllowCompaction(index=Index(blocked.index))
        return None

    def blocked_checkpoint(self) -> Checkpoint | None:
        """Return the oldest checkpoint, if only undelivered messages prevent compaction up to it.

        Checkpoints up to which the leader has already allowed compaction are ignored.
        """
        ledger = self._ledger
        oldest = next(reversed(self._eligible_checkpoints()), None)
        if (
            oldest is None
            or not ledger.consumers
            or oldest.last_position <= ledger.lowest_delivery_watermark
        ):
            return None
        return oldest if self._is_past_retention(oldest) else None

    def _eligible_checkpoints(self) -> list[Checkpoint]:
        """Return the checkpoints up to which the log could be compacted, newest first."""
        found = self._store.checkpoints
        usable = reversed(found if self._is_out_of_space else found[:-1])
        return [each for each in usable if each.index > self._ledger.compactable_index]

    def _is_relocated_past(self, checkpoint: Checkpoint) -> bool:
        """Return whether the log can be deleted up to `checkpoint` despite undelivered messages.

        Each of them must have been copied to a later entry. A newer checkpoint must also record the
        copies, so that `crowd repair` can name the lost messages if that entry is corrupt.
        """
        relocations, newest = self._ledger.relocations, self._store.checkpoints[-1]
        is_recorded = self._is_out_of_space or newest.index >= relocations.last_index
        return is_recorded and relocations.allows_compaction_through(
            Index(checkpoint.index), Position(checkpoint.last_position)
        )

    def noop_if_due(self) -> AllowCompaction | None:
        """Return a no-op command for the leader to propose if the log is idle and the disk is low.

        The new entry triggers a checkpoint, which allows compaction up to the previous one.
        """
        is_too_soon = self._now_s - self._last_noop_s < NOOP_INTERVAL_S
        if not self._is_forced or is_too_soon or self._store.is_writing or self.is_checkpoint_due:
            return None
        self._last_noop_s = self._now_s
        return AllowCompaction(index=Index(max(1, self._ledger.compactable_index)))

    def _is_past_retention(self, checkpoint: Checkpoint) -> bool:
        """Return whether the messages before a checkpoint are past the retention time or size."""
        if checkpoint.log_time_us <= self._retention_cutoff_us:
            return True
        limit = self.retention_bytes
        return 0 < limit <= self._ledger.position_index.bytes_after(checkpoint.last_position)

    @property
    def _retention_cutoff_us(self) -> int:
        return self._ledger.log_time_us - self.retention_us

    def compact_log(self) -> None:
        """Delete a few log segments below the newest checkpoint that the leader allows."""
        self._store.allow_compaction_to(self._ledger.compactable_index)
        base = self._store.base
        if base is None:
            return
        # At equality, this deletes the segments that a snapshot's log reset has emptied.
        if base.index >= self._journal.first_index:
            self._journal.deleteEntriesTo(
                base.index - self._journal.first_index, segments_max=SEGMENTS_PER_STEP
            )
        # A ledger restored from a snapshot may not have applied its `AllowCompaction` yet.
        compacted_index = min(base.index, self._ledger.compactable_index)
        if compacted_index > self._compacted_index:
            self._compacted_index = compacted_index
            self._ledger.compact_position_index(Index(compacted_index))
