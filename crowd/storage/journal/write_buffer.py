"""Buffer for log changes that have not been submitted to the writer thread. No I/O.

The buffer is drained one batch at a time. A truncation precedes the entries appended after it.
Entries that are truncated while still buffered never reach the disk.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd.storage.journal.format import LogTruncation, LogWriteBatch, RecordKind

if TYPE_CHECKING:
    from crowd.storage.journal.format import Entry

BATCH_BYTES_MAX: Final = 8 << 20
"""Maximum command bytes in a batch of several entries: tens of milliseconds of disk time."""


class JournalWriteBuffer(msgspec.Struct):
    """Buffer of log changes that are not yet written: an optional truncation, then entries.

    ``size_bytes`` is the total size of their commands.
    """

    truncation: LogTruncation | None = None
    entries: list[Entry] = []
    size_bytes: int = 0

    def __bool__(self) -> bool:
        return bool(self.entries) or self.truncation is not None

    def truncate_above(self, last_kept: int) -> None:
        """Drop buffered entries above `last_kept`, and queue a truncation record if needed."""
        while self.entries and self.entries[-1][1] > last_kept:
            self.size_bytes -= len(self.entries.pop()[0])
        if self.entries or (
            self.truncation is not None and self.truncation.kind is RecordKind.RESET
        ):
            return  # all truncated entries were still in the buffer
        if self.truncation is None or last_kept < self.truncation.index:
            self.truncation = LogTruncation(RecordKind.CUT, last_kept)

    def clear(self) -> None:
        self.truncation, self.entries, self.size_bytes = None, [], 0

    def restart_log_at(self, next_index: int) -> None:
        """Queue a record that discards the whole log, which then continues at `next_index`.

        It is written together with the next entry, so that a crash never leaves the log empty.
        """
        assert not self.entries
        self.truncation = LogTruncation(RecordKind.RESET, next_index)

    def pop_batch(self, commit_index_to_persist: int) -> LogWriteBatch:
        """Remove and return the next log write: up to `BATCH_BYTES_MAX`, or one larger entry."""
        truncation, self.truncation = self.truncation, None
        entries = self.entries
        if self.size_bytes <= BATCH_BYTES_MAX:
            self.entries, self.size_bytes = [], 0
            return LogWriteBatch(truncation, entries, commit_index_to_persist)
        count = size_bytes = 0
        for command, _, _ in entries:
            if count and size_bytes + len(command) > BATCH_BYTES_MAX:
                break
            size_bytes += len(command)
            count += 1
        self.entries = entries[count:]
        self.size_bytes -= size_bytes
        return LogWriteBatch(truncation, entries[:count], commit_index_to_persist)

    def requeue_batch(self, batch: LogWriteBatch, last_kept: int) -> None:
        """Requeue a batch whose write was rolled back, without its entries above `last_kept`."""
        if self.truncation is not None and self.truncation.kind is RecordKind.RESET:
            return  # a later reset supersedes the batch
        kept = [entry for entry in batch.entries if entry[1] <= last_kept]
        self.entries[:0] = kept
        self.size_bytes += sum(len(entry[0]) for entry in kept)
        before, after = batch.truncation, self.truncation
        # Keep whichever truncation removes more.
        if after is None or (
            before is not None and (before.kind is RecordKind.RESET or before.index < after.index)
        ):
            self.truncation = before
