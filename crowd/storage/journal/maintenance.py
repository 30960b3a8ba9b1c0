"""Scheduling of log segment maintenance: index files, checksum scrubbing and in-place repair.

This module runs in the reactor. Index files and scrubbing use the background thread. Repairs use
the writer thread, the only thread that modifies segments.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import msgspec
from twisted.logger import Logger

from crowd.model.errors import CorruptDataError, NoSpaceError
from crowd.storage.journal.filesystem import remove_if_exists
from crowd.storage.journal.format import encode_record
from crowd.storage.journal.index_file import index_file_name, write_index
from crowd.storage.journal.rewrite import SegmentOverwrite
from crowd.storage.journal.scrub import ChunkCorruptionReport, CorruptRange, Scrubber

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.storage.journal.appender import Appender
    from crowd.storage.journal.format import Entry
    from crowd.storage.journal.interfaces import FileSystem, IoExecutor, Succeeded
    from crowd.storage.journal.reader import SegmentReader
    from crowd.storage.journal.segment_table import Segment, SegmentTable


class ScrubResult(msgspec.Struct, frozen=True):
    """The result of verifying one chunk of the log. ``corrupt_ranges`` need a copy from a peer."""

    read_bytes: int
    corrupt_ranges: tuple[CorruptRange, ...]


class MaintenanceCounters(msgspec.Struct):
    """Metrics of background log verification and repair.

    A pass covers each log segment file once, except the one being appended to.
    """

    scrubbed_bytes: int = 0
    passes: int = 0
    corruptions: int = msgspec.field(default=0, name="flaws")
    repairs: int = msgspec.field(default=0, name="mended")


@dataclass(eq=False)
class SegmentMaintenance:
    """Scheduler of the log's background work: index files, checksum verification and repair.

    An I/O error is passed to `on_fatal`, which stops the node.
    """

    _log = Logger()

    _filesystem: FileSystem
    _directory: str
    _segment_table: SegmentTable
    _reader: SegmentReader
    _appender: Appender
    _writer: IoExecutor
    _background: IoExecutor
    _on_fatal: Callable[[BaseException], None]
    last_start: int
    """Offset of the log's last batch. Nothing at or after it may be overwritten."""

    def __post_init__(self) -> None:
        self._scrubber = Scrubber(self._filesystem, self._directory)
        self._scrub_number = 0
        self._scrubbing = self._indexing = self._is_disk_full = self._closed = False
        self._overwrite_lacks_space = False
        self.counters = MaintenanceCounters()
        self._reader.on_offsets_rebuilt = self.write_missing_index_files

    def write_missing_index_files(self, *, despite_full_disk: bool = False) -> None:
        """Write the index file of each completed log segment that lacks one, in the background.

        Once a write has found the disk full, only a call with `despite_full_disk` tries again.
        """
        self._is_disk_full = self._is_disk_full and not despite_full_disk
        if self._indexing or self._is_disk_full or self._closed:
            return
        for segment in self._segment_table.segments[:-1]:
            if segment.summary is not None:
                self._indexing = True
                job = partial(write_index, self._filesystem, self._directory, segment.summary)
                self._background.submit(job, partial(self._on_index_file_written, segment))
                return

    def on_segments_deleted(self, segment_numbers: range) -> None:
        """Delete the index files of deleted segments, and stop scrubbing those segments.

        This runs in the background thread, so it is ordered after any index write in flight.
        """
        if not self._closed:
            self._background.submit(
                partial(self._remove_index_files, segment_numbers), self._on_index_files_removed
            )

    def _remove_index_files(self, segment_numbers: range) -> None:
        self._scrubber.on_segments_deleted(segment_numbers)
        for number in segment_numbers:
            remove_if_exists(self._filesystem, f"{self._directory}/{index_file_name(number)}")

    def _on_index_files_removed(self, result: BaseException | None) -> None:
        if result is not None:
            self._on_fatal(result)

    def _on_index_file_written(self, segment: Segment, result: BaseException | None) -> None:
        self._indexing = False
        if isinstance(result, NoSpaceError):
            self._is_disk_full = True
            self._log.warn(
                "{error}; until this index file is written, startup must scan its log segment",
                error=result,
            )
            return
        if result is not None:
            self._on_fatal(result)
            return
        summary, segment.summary = segment.summary, None
        if summary is not None:
            self._reader.cache_offsets(segment.number, summary.offsets)
        self.write_missing_index_files()

    def scrub_next_chunk(self, on_scrubbed: Callable[[ScrubResult], object]) -> None:
        """Verify the checksums of the log's next chunk. The callback is never synchronous."""
        sealed = self._segment_table.segments[:-1]
        assert not self._scrubbing, "one chunk at a time"
        if not sealed or self._closed:
            self._writer.call_soon(partial(on_scrubbed, ScrubResult(0, ())))
            return
        segment = next((each for each in sealed if each.number >= self._scrub_number), None)
        if segment is None:
            self.counters.passes += 1
            segment = sealed[0]
        self._scrubbing = True
        self._scrub_number = segment.number
        self._background.submit(
            partial(self._scrubber.scrub_next_chunk, segment.header, segment.summary),
            partial(self._on_segment_chunk_scrubbed, segment, on_scrubbed),
        )

    def _on_segment_chunk_scrubbed(
        self,
        segment: Segment,
        on_scrubbed: Callable[[ScrubResult], object],
        result: ChunkCorruptionReport | BaseException,
    ) -> None:
        self._scrubbing = False
        if self._closed:
            return
        if isinstance(result, BaseException):
            self._on_fatal(result)
            return
        if result.is_segment_finished:
            self._scrub_number = segment.number + 1
        corrupt_ranges = tuple(
            self._exclude_truncated_entries(segment, corruption)
            for corruption in result.corrupt_ranges
        )
        if segment not in self._segment_table.segments:
            corrupt_ranges = ()
        counters = self.counters
        counters.scrubbed_bytes += result.read_bytes
        counters.corruptions += (
            len(corrupt_ranges) + len(result.header_repairs) + result.index_repaired
        )
        counters.repairs += result.index_repaired
        for corruption in corrupt_ranges:
            self._log.error(
                "found corruption in the log at {place} (entries {first} to {last})",
                place=corruption.place, first=corruption.first_index, last=corruption.last_index,
            )  # fmt: skip
        report = ScrubResult(result.read_bytes, corrupt_ranges)

        def on_header_written(repair: SegmentOverwrite, succeeded: bool) -> None:  # noqa: FBT001
            if not succeeded:
                self._log.warn(
                    "{directory}: could not repair a corrupt header in the log; the next scrub will retry",
                    directory=self._directory,
                )
            if repair is result.header_repairs[-1]:
                on_scrubbed(report)

        for repair in result.header_repairs:
            self._overwrite_in_writer_thread(repair, partial(on_header_written, repair))
        if not result.header_repairs:
            on_scrubbed(report)

    def _exclude_truncated_entries(
        self, segment: Segment, corruption: CorruptRange
    ) -> CorruptRange:
        """Restrict a corrupt range to the entries that were not truncated from the log."""
        first = max(corruption.first_index, segment.base)
        last = max(first - 1, min(corruption.last_index, segment.last_index))
        return CorruptRange(corruption.place, first, last)

    def overwrite_record(
        self,
        entry: Entry,
        expected_term: int,
        on_done: Callable[[Succeeded], object],
        *,
        atomically: bool = False,
    ) -> None:
        """Overwrite a log entry's record on disk, and report whether that succeeded.

        The entry must have `expected_term`, the log's term at its index. Write `atomically` if the
        old record is valid, because a crash must not tear it.
        """
        try:
            segment, start, next_start = self._reader.locate_record(entry[1])
        except CorruptDataError, IndexError:
            segment = None
        is_last = segment is not None and segment is self._segment_table.segments[-1]
        if segment is None or entry[2] != expected_term or (is_last and start >= self.last_start):
            self._writer.call_soon(partial(on_done, False))
            return
        data = encode_record(segment.salt, entry)
        overwrite = SegmentOverwrite(
            segment.name,
            segment.salt,
            start,
            data,
            next_start,
            has_replica=True,
            uses_redo=atomically,
        )
        self._overwrite_in_writer_thread(overwrite, on_done)

    def _overwrite_in_writer_thread(
        self, overwrite: SegmentOverwrite, on_done: Callable[[Succeeded], object]
    ) -> None:
        def written(result: bool | BaseException) -> None:  # noqa: FBT001  writer callback
            if self._closed:
                return
            lacks_space = isinstance(result, NoSpaceError)
            if lacks_space and not self._overwrite_lacks_space:
                work = "erasure, and so compaction," if overwrite.uses_redo else "repair"
                self._log.warn(
                    "{error}; {work} waits until you free some space", error=result, work=work
                )
            self._overwrite_lacks_space = lacks_space
            if isinstance(result, BaseException) and not lacks_space:
                self._on_fatal(result)
                return
            if result is True and not overwrite.uses_redo:
                self.counters.repairs += 1
                self._log.info(
                    "repaired log segment {name} at offset {offset}",
                    name=overwrite.name,
                    offset=overwrite.start,
                )
            on_done(result is True)

        self._writer.submit(partial(self._appender.overwrite_segment_bytes, overwrite), written)

    def stop(self) -> None:
        """Start no more index file writes or checksum scans, and report no more scans or repairs."""
        self._closed = True

    def close(self) -> None:
        self.stop()
        self._background.close()
        self._scrubber.close()
