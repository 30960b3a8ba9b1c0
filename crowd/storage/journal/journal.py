"""The Raft log, term and vote, behind pysyncobj's journal interface. Reactor thread only.

An append only adds to lists in memory. Entries appended during one reactor iteration, or while a
write is in flight, form one batch: one write and one fdatasync in the writer thread (group commit).
When the sync returns, `durable_index` advances and the engine is notified. Invariants:

- ``durable_index <= last_index``. An entry is durable if it is on disk and has not been truncated
  since. If the log is truncated during a write, only the surviving entries become durable.
- All entries above `durable_index` are in memory, as are the newest durable ones, up to
  ``cache_bytes``. Older entries are read from disk and verified on every read.
- Durability is never reported early: `on_durable` is called only when a write completes.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final, overload

import msgspec
from twisted.logger import Logger

from crowd.model.disclosure import describe_exception
from crowd.model.errors import CorruptEntryError, FatalError, NoSpaceError, StorageFailedError
from crowd.model.histogram import LatencyHistogram
from crowd.storage.journal.entry_store import ENTRY_OVERHEAD_BYTES, EntryStore, LogEntryRangeView
from crowd.storage.journal.format import COMMAND_BYTES_MAX, LogWriteBatch
from crowd.storage.journal.hard_state import HardState
from crowd.storage.journal.maintenance import SegmentMaintenance
from crowd.storage.journal.reader import SegmentReader
from crowd.storage.journal.stall_detector import StallDetectingIoExecutor
from crowd.storage.journal.write_buffer import BATCH_BYTES_MAX, JournalWriteBuffer

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.storage.journal.appender import AppendedBatch, Appender
    from crowd.storage.journal.format import Entry
    from crowd.storage.journal.interfaces import FileSystem, IoExecutor, Lock, Succeeded
    from crowd.storage.journal.maintenance import ScrubResult
    from crowd.storage.journal.metadata_file import JournalMetadata
    from crowd.storage.journal.reader import EntryFileRange
    from crowd.storage.journal.recovery import RecoveredJournal

_NO_LIMIT: Final = 1 << 63


class JournalCounters(msgspec.Struct):
    """Log write metrics since startup. Write times include the fdatasync."""

    batches: int = 0
    entries: int = 0
    written_bytes: int = 0
    write_s: float = 0.0
    writes: LatencyHistogram = msgspec.field(default_factory=LatencyHistogram)

    def count_batch(self, batch: LogWriteBatch, write_result: AppendedBatch) -> None:
        self.batches += 1
        self.entries += len(batch.entries)
        self.written_bytes += write_result.end - write_result.start
        self.write_s += write_result.took_s
        self.writes.observe(write_result.took_s)


class Journal:
    """One node's Raft log. Create it with `open_journal`. Names in camel case are pysyncobj's.

    ``first_index``, ``last_index`` and ``last_term`` include entries that are not yet durable. An
    empty log has ``last_index == first_index - 1`` and ``last_term == 0``. ``full`` is true while
    the disk is full: entries accumulate in memory (see `unwritten_bytes`) and none becomes durable
    until a retry succeeds. ``vote_pending`` is true until the latest term and vote are durable.
    ``disk`` reports whether the writer thread is stalled.

    The engine sets two callbacks, neither of which is invoked from within a call to the journal:

    - `on_durable()`: `durable_index` advanced, or a term, vote or configuration became durable.
    - `on_fatal(error)`: a write or fsync failed. Nothing more becomes durable and the process must
      exit (invariant I8). Called once.
    """

    _log = Logger()

    def __init__(  # noqa: PLR0913  constructed only by open_journal
        self,
        recovered: RecoveredJournal,
        metadata: JournalMetadata,
        appender: Appender,
        writer: IoExecutor,
        background: IoExecutor,
        lock: Lock,
        filesystem: FileSystem,
        directory: str,
        *,
        cache_bytes: int,
    ) -> None:
        self.disk = writer = StallDetectingIoExecutor(writer, "log I/O", self._on_fatal_error)
        self._background = background = StallDetectingIoExecutor(
            background, "log maintenance", self._on_fatal_error
        )
        self._appender, self._writer, self._lock = appender, writer, lock
        self._segment_table = recovered.segment_table
        self._reader = reader = SegmentReader(filesystem, directory, recovered.segment_table)
        self._entry_store = EntryStore(reader, cache_bytes)
        self._maintenance = SegmentMaintenance(
            filesystem, directory, recovered.segment_table, reader, appender, writer, background,
            self._on_fatal_error, recovered.last_start,
        )  # fmt: skip
        self.maintenance_counters = self._maintenance.counters
        self._terms = recovered.terms
        self.counters = JournalCounters()
        self.journal_id = metadata.journal_id
        self.first_index = recovered.segment_table.first_index
        self.last_index = self.durable_index = recovered.segment_table.last_index
        self.last_term = recovered.terms.last_term
        self._first_entry: Entry | None = None
        self._last_entry: Entry | None = None
        self._write_buffer = JournalWriteBuffer()  # changes not yet submitted to the writer
        self._cleared = self._scheduled = False
        # The batch being written, and the highest index that survived truncations meanwhile.
        self._in_flight: LogWriteBatch | None = None
        self._flight_limit = _NO_LIMIT
        self._commit_index = max(1, recovered.commit_index)
        self._written_commit_index = recovered.commit_index
        self._confirmed = recovered.confirmed
        self._preallocating = self._checking_files = False
        self._recreated_count = self._deletions_in_flight = 0
        self._hard_state = HardState(
            metadata, appender, self._submit_writer_job, self._on_metadata_updated
        )
        self.vote_pending = self.full = False
        self.on_durable: Callable[[], None] = lambda: None
        self.on_fatal: Callable[[FatalError], None] = lambda _: None
        self._failed = self._closed = self._stopped = False  # stopped: failed or closed
        self._maintenance.write_missing_index_files()

    @property
    def unwritten_bytes(self) -> int:
        """Bytes of log entries buffered in memory and not yet being written, for backpressure."""
        return self._write_buffer.size_bytes

    @property
    def stored_bytes(self) -> int:
        """The log's size on disk, excluding preallocated space."""
        return sum(segment.used_bytes for segment in self._segment_table.segments)

    @property
    def has_segments_to_delete(self) -> bool:
        """Whether segment files with only discarded or compacted entries are still on disk."""
        oldest, *newer = self._segment_table.segments[:2]
        return bool(self._deletions_in_flight or (newer and not oldest.count))

    def holds_discarded_entries(self) -> bool:
        """Return whether the oldest segment also has entries that a log reset discarded.

        They cannot be read or overwritten, and remain until the segment is compacted. That happens
        if the disk was full during the reset, or if release 0.3 or earlier wrote it.
        """
        oldest = self._segment_table.segments[0]
        return (
            oldest.count > 0
            and oldest.base > oldest.header.next_index
            and self._reader.first_written_index(oldest) < oldest.base
        )

    @property
    def is_next_segment_reserved(self) -> bool:
        """Whether disk space is reserved for the next log segment, as headroom for a full disk."""
        return self._appender.next_segment.has_disk_space

    @property
    def encoded_raft_config(self) -> bytes:
        """The encoded Raft configuration with which this node starts; empty before bootstrap."""
        return self._hard_state.encoded_raft_config

    # --- Reading the log ----------------------------------------------------------------------

    def __len__(self) -> int:
        return self.last_index - self.first_index + 1

    @overload
    def __getitem__(self, offset: int) -> Entry: ...
    @overload
    def __getitem__(self, offset: slice) -> LogEntryRangeView: ...
    def __getitem__(self, offset: int | slice) -> Entry | LogEntryRangeView:
        """Return the entry at an offset from the first entry, or a lazy view for a slice.

        Raises IndexError if the offset is out of range, and the same errors as `entry`. `[-1]` and
        `[0]` are cached (0.1 µs) because pysyncobj reads them several times per message.
        """
        if offset == -1 and self._last_entry is not None:
            return self._last_entry
        if offset == 0 and self._first_entry is not None:
            return self._first_entry
        if isinstance(offset, slice):
            return LogEntryRangeView(self.entry, range(self.first_index, self.last_index + 1))[
                offset
            ]
        size = len(self)
        if not -size <= offset < size:
            raise IndexError(f"offset {offset} is outside a log of {size} entries")
        entry = self.entry(self.first_index + (offset if offset >= 0 else size + offset))
        if offset in (-1, size - 1):
            self._last_entry = entry
        if offset == 0:
            self._first_entry = entry
        return entry

    def entry(self, index: int) -> Entry:
        """Return (command, index, term) of the entry at `index`.

        Raises IndexError if it is not in the log, CorruptEntryError if its bytes on the disk
        do not match their checksum, StorageFailedError if they cannot be read.
        """
        if not self.first_index <= index <= self.last_index:
            raise self._outside_log_error(index)
        return self._entry_store.entry(index)

    def entries(self, from_index: int, bytes_max: int) -> list[Entry]:
        """Return consecutive entries: at least one, and at most `bytes_max` beyond the first.

        The result stops before a corrupt entry, and is empty if `from_index` is ``last_index + 1``.
        Raises the same errors as `entry`.
        """
        if from_index == self.last_index + 1:
            return []
        if not self.first_index <= from_index <= self.last_index:
            raise self._outside_log_error(from_index)
        return self._entry_store.entries(from_index, self.last_index, bytes_max)

    def locate_entries(self, first_index: int, last_index: int, bytes_max: int) -> EntryFileRange:
        """Return a file and byte range from which another process can read log entries.

        The range starts at `first_index`, and ends at `last_index`, the last durable entry, the end
        of the file or about `bytes_max`, whichever is first. Raises the same errors as `entry`.
        """
        return self._reader.locate_entries(
            first_index, min(last_index, self.durable_index), bytes_max
        )

    def term_at(self, index: int) -> int:
        if not self.first_index <= index <= self.last_index:
            raise self._outside_log_error(index)
        return self._terms.term_at(index)

    # --- Changing the log ---------------------------------------------------------------------

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry without waiting for it to become durable. Takes about 1 µs.

        Raises ValueError for an index gap (except after `clear`), a lower term or an oversized
        command.
        """
        size_bytes = len(command)
        if (
            idx != self.last_index + 1
            or term < self.last_term
            or size_bytes > COMMAND_BYTES_MAX
            or self._cleared
        ):
            self._reject_append_or_restart_log(size_bytes, idx, term)
        if term != self.last_term or idx == self.first_index:
            self._terms.record_entry_term(idx, term)
            self.last_term = term
        entry = (command, idx, term)
        self.last_index = idx
        self._last_entry = entry
        buffered, store = self._write_buffer, self._entry_store
        buffered.entries.append(entry)
        buffered.size_bytes += size_bytes
        store.cached.append(entry)
        store.cached_bytes += size_bytes + ENTRY_OVERHEAD_BYTES
        if self._in_flight is None and not self._scheduled:
            self._schedule_flush()

    def clear(self) -> None:
        """Empty the log. The next `add` may have any index.

        The reset is written in the same batch as that next entry, so a crash leaves either the old
        log or the start of the new one (pysyncobj defect D5).
        """
        self._truncate_caches_above(-1)
        self._write_buffer.clear()
        self._cleared = True
        self.first_index = self.last_index + 1
        self.durable_index = self._flight_limit = 0

    def discard_entries_below(self, index: int) -> None:
        """Reset the log to its entries from `index` on, so that the old segments can be deleted.

        Those entries may have been acknowledged, so they must be rewritten in one atomic batch.
        Does nothing if they exceed a batch, or if one of them is corrupt.
        """
        if index <= self.first_index:
            return
        kept: list[Entry] = []
        size_bytes = 0
        while index + len(kept) <= self.last_index:
            try:
                entries = self.entries(index + len(kept), BATCH_BYTES_MAX - size_bytes)
            except CorruptEntryError:
                return
            kept += entries
            size_bytes += sum(len(command) for command, _, _ in entries)
            if size_bytes > BATCH_BYTES_MAX:
                return
        self.clear()
        for entry in kept:
            self.add(*entry)

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802, N803
        """Truncate the log from the entry at offset `entryFrom` onwards (the first entry is 0).

        Readers see the change immediately. On disk it is recorded ahead of the next entries.
        """
        last_kept = self.first_index + entryFrom - 1
        if last_kept >= self.last_index:
            return
        assert last_kept >= self.first_index - 1
        self._truncate_caches_above(last_kept)
        self._write_buffer.truncate_above(last_kept)
        self.last_index = last_kept
        self.durable_index = min(self.durable_index, last_kept)
        self._flight_limit = min(self._flight_limit, last_kept)
        self._schedule_flush()

    def deleteEntriesTo(self, entryTo: int, *, segments_max: int = 1 << 30) -> None:  # noqa: N802, N803
        """Compact the log by deleting entries before offset `entryTo` (the first entry is 0).

        Only whole segments are deleted, at most `segments_max`, so the log may keep more than
        requested; see `first_index`. Entries that are not yet durable are always kept.
        """
        keep_from = min(self.first_index + entryTo, self.durable_index)
        dropped = self._segment_table.pop_segments_below(keep_from, segments_max)
        if not dropped:
            return
        numbers = range(dropped[0].number, dropped[-1].number + 1)
        self.first_index = self._segment_table.first_index
        self._reader.close_segments(dropped)
        self._entry_store.uncache_below(self.first_index)
        self._terms.drop_below(self.first_index)
        self._first_entry = None
        self._deletions_in_flight += 1
        self._submit_writer_job(
            partial(self._appender.remove_segments, numbers),
            partial(self._on_segments_deleted, numbers),
        )

    # --- Commit index, term and vote ----------------------------------------------------------

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803
        """Set the commit index. It is persisted with the next batch, within a second."""
        self._commit_index = raftCommitIndex

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        """Return the commit index. After a restart it is a lower bound within the durable log."""
        return self._commit_index

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803
        """Start persisting the term and vote. `vote_pending` is true until they are durable."""
        self._hard_state.set_term_and_vote(term, votedForNodeId)
        self.vote_pending = self._hard_state.has_unsynced_changes

    def getCurrentTerm(self) -> int:  # noqa: N802
        """Return the latest term, even if it is not yet durable."""
        return self._hard_state.term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        """Return the latest vote, even if it is not yet durable."""
        return self._hard_state.vote

    def save_raft_config(self, encoded: bytes, on_durable: Callable[[], object]) -> None:
        """Persist the encoded Raft configuration (the cluster membership). One call at a time."""
        self._hard_state.save_raft_config(encoded, on_durable)

    # --- Scrubbing and repair -----------------------------------------------------------------

    def scrub_next_chunk(self, on_scrubbed: Callable[[ScrubResult], object]) -> None:
        """Verify the checksums of the next chunk of the older log segments. One call at a time.

        Corrupt headers and index files are rewritten automatically; corrupt entries need
        `repair_entry`.
        """
        self._maintenance.scrub_next_chunk(on_scrubbed)

    def drop_page_cache(self, log_index: int) -> None:
        """Make the next read of a log entry go to the disk, even if its sector was unreadable."""
        self._reader.drop_page_cache(log_index)

    def repair_entry(self, entry: Entry, on_done: Callable[[Succeeded], object]) -> None:
        """Overwrite a corrupt record with a copy of its entry fetched from a peer.

        Reports True once the record is durable and reads back correctly. Reports False if the entry
        is not in the durable log with this term, does not fit, or is in the last batch. In the last
        case, retry later: even an idle log gets another batch within a second. Raises
        StorageFailedError if the segment cannot be read.
        """
        index = entry[1]
        if not self.first_index <= index <= self.durable_index or self._stopped:
            self._writer.call_soon(partial(on_done, False))
            return
        self._maintenance.overwrite_record(entry, self._terms.term_at(index), on_done)

    def overwrite_entry(self, entry: Entry, on_done: Callable[[Succeeded], object]) -> None:
        """Replace an intact entry with another of the same length, to erase its content.

        The result is reported as by `repair_entry`. It is False on a full disk. Until then, reads
        return the old or the new entry, and do not mistake the half-written record for corruption.
        """
        index = entry[1]
        if not self.first_index <= index <= self.durable_index or self._stopped:
            self._writer.call_soon(partial(on_done, False))
            return
        self._entry_store.replacement = entry

        def replaced(succeeded: bool) -> None:  # noqa: FBT001  writer callback
            self._first_entry = self._last_entry = self._entry_store.replacement = None
            if succeeded:
                self._entry_store.replace_if_cached(entry)
            on_done(succeeded)

        self._maintenance.overwrite_record(
            entry, self._terms.term_at(index), replaced, atomically=True
        )

    # --- Timers and shutdown ------------------------------------------------------------------

    def check_disk_health(self) -> None:
        """Check for stalled I/O threads and missing log files. Call every `POLL_INTERVAL_S`."""
        self.disk.check_disk_health()
        self._background.check_disk_health()
        if not self._checking_files:
            self._checking_files = True
            self._submit_writer_job(
                self._appender.check_files_exist, self._on_log_files_found_present
            )

    def flush(self) -> None:
        """Start writing the buffered changes to disk now, unless a write is already in flight."""
        if self._in_flight is not None or self.full or self._stopped:
            return
        if self._write_buffer:
            self._submit_batch(self._write_buffer.pop_batch(self._commit_index))

    def retry_after_disk_full(self) -> None:
        if self.full:
            self.full = False
            self.flush()

    def onOneSecondTimer(self) -> None:  # noqa: N802
        """Retry writes after a full disk and, if idle, mark the last log write as complete.

        The empty batch confirms that the previous one was durable, so that corruption there is not
        mistaken for a torn write. It also persists the commit index for the next restart.
        """
        self.retry_after_disk_full()
        self.flush()
        self._maintenance.write_missing_index_files(despite_full_disk=True)
        if not (self.is_next_segment_reserved or self._stopped):
            self._start_preallocation(self._appender.reserve_next_segment)
        idle = self._in_flight is None and not (self.full or self._stopped)
        if idle and not (self._confirmed and self._written_commit_index == self._commit_index):
            self._submit_batch(LogWriteBatch(None, [], self._commit_index))

    def close(self) -> None:
        """Flush, wait for the writer thread, and release the directory lock.

        Blocks for one or two writes. Entries buffered behind an in-flight write are dropped; they
        were never acknowledged. Neither `on_durable` nor `on_fatal` is called from here on. Raises
        StorageFailedError if a log write failed without `on_fatal` being called; the lock is
        released regardless.
        """
        if self._closed:
            return
        self.flush()
        self._closed = self._stopped = True
        # The commit index refers to the log in memory. If part of that log is unwritten, the disk
        # may hold different, uncommitted entries at the same indices.
        is_flushed = self._in_flight is None and not self._write_buffer
        commit_index = self._commit_index if is_flushed else self._written_commit_index
        try:
            self._maintenance.close()
            self._writer.close()
            if not self._failed:
                self._appender.mark_shutdown()
                self._appender.append(LogWriteBatch(None, [], commit_index))
        except NoSpaceError as error:
            # The log is valid without the confirmation; its last batch is just unconfirmed.
            self._log.warn(
                "could not write the final marker when closing the log (no data was lost): {error}",
                error=error,
            )
        finally:
            self._reader.close()
            self._appender.close()
            self._lock.close()

    _destroy = close  # pysyncobj's name

    # --- Internals ----------------------------------------------------------------------------

    def _outside_log_error(self, index: int) -> IndexError:
        return IndexError(
            f"entry {index} is outside the log ({self.first_index}..{self.last_index})"
        )

    def _reject_append_or_restart_log(self, command_bytes: int, index: int, term: int) -> None:
        if command_bytes > COMMAND_BYTES_MAX:
            raise ValueError(
                f"found a command of {command_bytes:,} bytes; expected at most {COMMAND_BYTES_MAX:,}"
            )
        if term < self.last_term:
            raise ValueError(
                f"cannot append entry {index} of term {term} after term {self.last_term}"
            )
        if not self._cleared:
            raise ValueError(f"cannot append entry {index} after entry {self.last_index}")
        self._cleared = False
        self.first_index = index
        self._write_buffer.restart_log_at(index)

    def _truncate_caches_above(self, last_kept: int) -> None:
        self._entry_store.uncache_above(last_kept)
        self._terms.truncate_above(last_kept)
        self.last_term = self._terms.last_term
        self._first_entry = self._last_entry = None

    def _schedule_flush(self) -> None:
        if not self._scheduled and self._in_flight is None:
            self._scheduled = True
            self._writer.call_soon(self._run_scheduled_flush)

    def _run_scheduled_flush(self) -> None:
        self._scheduled = False
        self.flush()

    def _submit_batch(self, batch: LogWriteBatch) -> None:
        self._in_flight, self._flight_limit = batch, _NO_LIMIT
        self._writer.submit(
            partial(self._appender.append, batch), partial(self._on_batch_written, batch)
        )

    def _on_batch_written(
        self, batch: LogWriteBatch, result: AppendedBatch | BaseException
    ) -> None:
        self._in_flight = None
        if self._closed:
            return
        if isinstance(result, NoSpaceError):
            self._write_buffer.requeue_batch(batch, self._flight_limit)
            self.full = True
            self._log.error("{error}; log writes are paused until space is freed", error=result)
            return
        if isinstance(result, BaseException):
            self._on_fatal_error(result)
            return
        self._reopen_recreated_segment_files()
        self._segment_table.add_batch(batch, result)
        self.counters.count_batch(batch, result)
        self._maintenance.last_start = result.start
        before = self.durable_index
        if batch.entries:
            # Entries truncated during the write are on disk but no longer in the log.
            self.durable_index = max(before, min(batch.entries[-1][1], self._flight_limit))
        self._confirmed = batch.truncation is None and not batch.entries
        self._written_commit_index = batch.commit_index
        self._entry_store.trim_cache_to_size_limit(self.durable_index)
        self.flush()  # first, so that the next write overlaps with the engine's callback
        if result.needs_preallocation:
            self._start_preallocation(self._appender.zero_fill_next_segment)
        if result.new_segments:
            self._maintenance.write_missing_index_files()
        if self.durable_index > before:
            self.on_durable()

    def _on_segments_deleted(self, numbers: range) -> None:
        self._deletions_in_flight -= 1
        self._maintenance.on_segments_deleted(numbers)

    def _on_log_files_found_present(self) -> None:
        self._checking_files = False
        self._reopen_recreated_segment_files()

    def _reopen_recreated_segment_files(self) -> None:
        if self._recreated_count != self._appender.recreated_count:
            self._recreated_count = self._appender.recreated_count
            self._reader.close()  # the old file is stale; the next read opens the new one

    def _start_preallocation(self, job: Callable[[], None]) -> None:
        if not self._preallocating:
            self._preallocating = True
            self._submit_writer_job(job, self._on_segment_preallocated)

    def _on_segment_preallocated(self) -> None:
        self._preallocating = False

    def _on_metadata_updated(self) -> None:
        self.vote_pending = self._hard_state.has_unsynced_changes
        self.on_durable()

    def _submit_writer_job(self, job: Callable[[], None], on_done: Callable[[], object]) -> None:
        """Run `job` in the writer thread and, if it succeeds, `on_done` in the reactor."""
        if self._stopped:
            return

        def done(result: BaseException | None) -> None:
            if self._closed:
                return
            if result is not None:
                self._on_fatal_error(result)
            else:
                on_done()

        self._writer.submit(job, done)

    def _on_fatal_error(self, error: BaseException) -> None:
        if self._failed:
            return
        if self._closed:  # the log is intact, and startup rebuilds or deletes index files
            self._log.error("a disk job failed while the log was closing: {error}", error=error)
            return
        self._failed = self._stopped = True
        self._maintenance.stop()
        if not isinstance(error, FatalError):
            cause = describe_exception(error).public
            fatal = StorageFailedError(f"the log writer thread failed: {cause}")
            fatal.__cause__ = error
            error = fatal
        self._log.critical("log storage failed: {error}", error=error)
        self.on_fatal(error)
