"""Write path of the Raft log: appends and fsyncs batches of entries in the writer thread.

The log is append-only, apart from in-place repairs. Each batch is durable before the next one
starts, so a power failure can tear only the last batch. A truncation is also a record. It precedes
the entries that replace the truncated ones, so they cannot be durable without it.
"""

from __future__ import annotations

from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.logger import Logger

from crowd.model.errors import CorruptDataError, NoSpaceError, StorageFailedError
from crowd.storage.journal.filesystem import NO_SPACE, TEMP_SUFFIX, translate_disk_full_error
from crowd.storage.journal.format import (
    SEGMENT_HEADER_BYTES,
    LogWriteBatch,
    RecordKind,
    SegmentHeader,
    encode_batch,
    encode_segment_header,
    segment_name,
)
from crowd.storage.journal.length_marker import (
    read_marked_length,
    remove_length_marker,
    replace_length_marker,
)
from crowd.storage.journal.metadata_file import FILE_NAME, create_metadata
from crowd.storage.journal.preallocation import LARGE_BATCH_BYTES, PreallocatedSegment
from crowd.storage.journal.shutdown_marker import create_shutdown_marker

if TYPE_CHECKING:
    from array import array
    from collections.abc import Callable, Iterator

    from crowd.storage.journal.interfaces import File, Succeeded
    from crowd.storage.journal.metadata_file import MetadataFile
    from crowd.storage.journal.rewrite import SegmentOverwrite
    from crowd.storage.journal.sectors import BadSectorTolerantFileSystem


_RECREATING_FILE: Final = "{path} was deleted or moved while the node was running; recreating it"
_log = Logger()


class AppendedBatch(msgspec.Struct, frozen=True):
    """Result of a log write: the batch's byte range in its file, and each record's offset.

    ``new_segments`` were created since the previous batch; this batch is in the newest segment.
    ``needs_preallocation`` requests a call to `Appender.zero_fill_next_segment`.
    """

    new_segments: tuple[SegmentHeader, ...]
    start: int
    end: int
    offsets: array[int]
    took_s: float
    needs_preallocation: bool


class AppendPosition(msgspec.Struct):
    """The log's write position: segment ``number``, and the offset and number of the next batch."""

    number: int
    salt: int
    used_bytes: int
    batch: int
    next_index: int


@dataclass(eq=False)
class Appender:
    """Log writer that appends batches to the active segment and starts a new one when it is full.

    An I/O error raises StorageFailedError. The state on disk is then unknown, and every later call
    fails too (invariant I8).
    """

    _filesystem: BadSectorTolerantFileSystem
    _directory: str
    _metadata_file: MetadataFile
    _tail: AppendPosition
    _file: File | None
    _segment_bytes: int
    _monotonic_s: Callable[[], float]
    _random_bytes: Callable[[int], bytes]

    def __post_init__(self) -> None:
        self.recreated_count = 0
        """How often the active segment was recreated because its file was deleted or moved."""
        self._new_segments: list[SegmentHeader] = []
        self._is_truncated = False  # a failed write was rolled back, and the rollback is not synced
        self._marked_bytes = read_marked_length(
            self._filesystem, self._directory, self._tail.number
        )
        self.next_segment = PreallocatedSegment(
            self._filesystem, self._directory, self._segment_bytes
        )
        self.failed = False

    def append(self, batch: LogWriteBatch) -> AppendedBatch:
        """Write and sync a batch. After NoSpaceError nothing has changed, and it may be retried."""
        self._raise_if_failed()
        started_s = self._monotonic_s()
        try:
            self._recreate_unlinked_files()
            return self._write_and_sync_batch(batch, started_s)
        except OSError as error:
            raise self._mark_failed("append to the log", error) from error

    def check_files_exist(self) -> None:
        """Check that the journal's files were not deleted or moved while the node is running.

        If the metadata file or the segment being appended to is gone, it is recreated from the open
        copy. Raises CorruptDataError if an older segment is gone, or the newest was truncated.
        """
        with self._treat_io_errors_as_fatal("check the log files"):
            with suppress(NoSpaceError):
                self._recreate_unlinked_files()
            present = set(self._filesystem.list_directory(self._directory))
        metadata = self._metadata_file.metadata
        for number in range(metadata.first_segment, self._tail.number):
            if segment_name(number) not in present:
                self.failed = True
                raise CorruptDataError(
                    "a log segment was deleted while the node was running (if it was moved, move it back)",
                    place=f"{self._directory}/{segment_name(number)}",
                )

    def _recreate_unlinked_files(self) -> None:
        """Recreate the metadata file or active segment if deleted; raise if the latter shrank."""
        path = f"{self._directory}/{FILE_NAME}"
        if not self._metadata_file.file.is_still_at_path(path):
            _log.error(_RECREATING_FILE, path=path)
            old = self._metadata_file
            self._metadata_file = create_metadata(self._filesystem, self._directory, old.metadata)
            old.file.close()
        file, used_bytes = self._file, self._tail.used_bytes
        if file is None:
            return
        path = f"{self._directory}/{segment_name(self._tail.number)}"
        if file.size() < used_bytes:
            self.failed = True
            raise CorruptDataError(
                f"a log segment was truncated to {file.size():,} bytes while the node was running",
                place=path,
            )
        if file.is_still_at_path(path):
            return
        _log.error(_RECREATING_FILE, path=path)
        # The open file is the only copy. On a full disk, acknowledge nothing until this succeeds.
        with translate_disk_full_error(f"a new copy of {path}"):
            copy = self._filesystem.open(path + TEMP_SUFFIX, create=True)
            try:
                copy.write(file.read(used_bytes, 0), 0)
                copy.allocate(file.size())
            except OSError:
                copy.close()
                self._filesystem.remove(path + TEMP_SUFFIX)
                raise
        # Sync the data before the rename, and the directory before any further acknowledgement.
        copy.sync()
        remove_length_marker(self._filesystem, self._directory)  # the copy may be shorter
        self._filesystem.rename(path + TEMP_SUFFIX, path)
        self._marked_bytes = replace_length_marker(
            self._filesystem, self._directory, self._tail.number, copy.size()
        )
        self._filesystem.sync_directory(self._directory)
        self._file = copy
        self.recreated_count += 1
        file.close()

    def zero_fill_next_segment(self, *, completely: bool = False) -> None:
        """Write zeros to the preallocated next segment (one chunk, or all) to speed up fsyncs."""
        with self._treat_io_errors_as_fatal("preallocate a log segment"):
            self.next_segment.allocate_disk_space()
            if self._is_segment_half_full or completely:
                self.next_segment.zero_fill_chunk()
            while completely and self.next_segment.needs_zero_fill:
                self.next_segment.zero_fill_chunk()

    def reserve_next_segment(self) -> None:
        """Reserve disk space for the next segment, if available."""
        with self._treat_io_errors_as_fatal("reserve disk space for a log segment"):
            self.next_segment.allocate_disk_space()

    def update_metadata(self, **changed_fields: object) -> None:
        """Durably set fields of `JournalMetadata`, such as term and vote. Even ENOSPC is fatal."""
        file = self._metadata_file
        with self._treat_io_errors_as_fatal("write the Raft term and vote"):
            file.write(msgspec.structs.replace(file.metadata, **changed_fields))

    def remove_segments(self, segment_numbers: range) -> None:
        # Record the new first segment durably first, or a missing file would count as corruption.
        self.update_metadata(first_segment=segment_numbers.stop)
        # No sync is needed: a file that reappears after a crash is deleted at startup.
        with self._treat_io_errors_as_fatal("delete compacted log segments"):
            for number in segment_numbers:
                self._filesystem.remove(f"{self._directory}/{segment_name(number)}")

    def overwrite_segment_bytes(self, overwrite: SegmentOverwrite) -> Succeeded:
        """Overwrite log bytes on disk, for repair or erasure; return whether they read back intact.

        It also returns False if the file is gone or the bytes do not fit. It may be retried after
        NoSpaceError. An I/O error is fatal.
        """
        with self._treat_io_errors_as_fatal("overwrite a log record"):
            try:
                return overwrite.apply_to_segment_file(self._filesystem, self._directory)
            except NoSpaceError:
                if not (overwrite.uses_redo and self.next_segment.has_disk_space):
                    raise
            with self.next_segment.lending_space(overwrite.redo_bytes_max):
                return overwrite.apply_to_segment_file(self._filesystem, self._directory)

    def mark_shutdown(self) -> None:
        """Record the last durable batch, so that the next startup detects its loss."""
        with self._treat_io_errors_as_fatal("record the end of the log"):
            create_shutdown_marker(self._filesystem, self._directory, self._tail.batch - 1)

    def close(self) -> None:
        self.next_segment.close()
        if self._file is not None:
            self._file.close()
        self._metadata_file.file.close()

    def _write_and_sync_batch(self, batch: LogWriteBatch, started_s: float) -> AppendedBatch:
        tail = self._tail
        truncation = batch.truncation
        next_index = truncation.next_index if truncation else tail.next_index
        if truncation and truncation.kind is RecordKind.CUT and next_index >= tail.next_index:
            # The truncated entries never reached the disk.
            batch, next_index = msgspec.structs.replace(batch, truncation=None), tail.next_index
        assert not batch.entries or batch.entries[0][1] == next_index, "a gap in the log"
        number = tail.number
        data, offsets = encode_batch(tail.salt, tail.batch, batch)
        if self._file is None or tail.used_bytes + len(data) > self._segment_bytes:
            self._start_segment(len(data))
        elif truncation and truncation.kind is RecordKind.RESET:
            # The discarded entries may hold erased messages, and only whole segments are deleted.
            # On a full disk the reset must proceed anyway, since it is what frees space.
            with suppress(NoSpaceError):
                self._start_segment(len(data))
        if tail.number != number:  # a new segment has a new salt
            data, offsets = encode_batch(tail.salt, tail.batch, batch)
        assert self._file is not None
        start = tail.used_bytes
        try:
            self._file.write(data, start)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            self._mark_length(start)
            # Roll back so that the retry starts clean. No sync is needed while this is the last
            # segment: if these bytes reappear after a crash, they are an unacknowledged torn tail.
            self._file.truncate(start)
            self._is_truncated = True
            raise NoSpaceError(f"no disk space for a log write of {len(data):,} bytes") from error
        exceeds_marker = start + len(data) > self._marked_bytes
        if exceeds_marker and self._file.size() < self._segment_bytes:
            # Restore the full length, so that one marker covers all later batches. Unlike
            # preallocation, a hole takes no space from a disk that is nearly full.
            with suppress(NoSpaceError), translate_disk_full_error("a longer log segment"):
                self._file.truncate(self._segment_bytes)
        # The batch may be acknowledged only after this sync returns (invariant I1). Any error is
        # fatal, even ENOSPC, because the kernel may have dropped the dirty pages (invariant I8).
        self._file.sync()
        self._is_truncated = False
        if exceeds_marker:
            self._mark_length(self._file.size())
        tail.used_bytes = start + len(data)
        tail.batch += 1
        tail.next_index = next_index + len(batch.entries)
        new_segments, self._new_segments = tuple(self._new_segments), []
        took_s = self._monotonic_s() - started_s
        # Reserve the next segment's space immediately, in case the disk fills up. Zero-fill it only
        # once this segment is half full, so that a burst of batches is not delayed.
        needs_preallocation = self.next_segment.needs_disk_space or (
            self._is_segment_half_full
            and len(data) < LARGE_BATCH_BYTES
            and self.next_segment.needs_zero_fill
        )
        return AppendedBatch(
            new_segments, start, tail.used_bytes, offsets, took_s, needs_preallocation
        )

    def _mark_length(self, size_bytes: int) -> None:
        """Durably set the active segment's minimum length, which the file must have on disk."""
        if size_bytes == self._marked_bytes:
            return
        remove_length_marker(self._filesystem, self._directory)
        self._marked_bytes = replace_length_marker(
            self._filesystem, self._directory, self._tail.number, size_bytes
        )
        if self._marked_bytes:  # otherwise the next batch tries again
            self._filesystem.sync_directory(self._directory)

    @property
    def _is_segment_half_full(self) -> bool:
        return self._tail.used_bytes > self._segment_bytes // 2

    def _start_segment(self, batch_bytes: int) -> None:
        if self._file is not None and self._is_truncated:
            # Make the rollback durable first. Once a later segment exists, rolled-back bytes that
            # reappear after a crash would count as corruption.
            self._file.sync()
            self._is_truncated = False
        tail = self._tail
        number = tail.number + 1
        salt = int.from_bytes(self._random_bytes(4), "little")
        metadata = self._metadata_file.metadata
        header = SegmentHeader(salt, number, tail.batch, tail.next_index, metadata.journal_id)
        path = f"{self._directory}/{segment_name(number)}"
        # A batch never spans segments, so an oversized batch gets a larger segment.
        size_bytes = max(self._segment_bytes, SEGMENT_HEADER_BYTES + batch_bytes)
        file = self.next_segment.convert_to_segment(path, size_bytes, encode_segment_header(header))
        self._marked_bytes = replace_length_marker(
            self._filesystem, self._directory, number, file.size()
        )
        # Without this sync, a crash could lose the file along with acknowledged batches.
        self._filesystem.sync_directory(self._directory)
        # Durable before a batch is acknowledged, so that the file's loss is detected. A crash just
        # before this leaves an empty, unrecorded segment, which recovery accepts.
        self.update_metadata(last_segment=number)
        if self._file is not None:
            # The old segment is synced, so free its unused space. If a crash undoes this, the
            # trailing zeros also mark the end of the segment.
            self._file.truncate(tail.used_bytes)
            self._file.close()
        self._file = file
        tail.number, tail.salt, tail.used_bytes = number, salt, SEGMENT_HEADER_BYTES
        self._new_segments.append(header)

    @contextmanager
    def _treat_io_errors_as_fatal(self, operation: str) -> Iterator[None]:
        self._raise_if_failed()
        try:
            yield
        except OSError as error:
            raise self._mark_failed(operation, error) from error

    def _raise_if_failed(self) -> None:
        if self.failed:
            raise StorageFailedError("the log cannot be written after an earlier I/O error")

    def _mark_failed(self, operation: str, error: OSError) -> StorageFailedError:
        self.failed = True
        return StorageFailedError(f"{self._directory}: could not {operation}: {error}")
