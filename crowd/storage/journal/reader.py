"""Reads and verifies log entries that are no longer cached in memory.

Reads are synchronous in the reactor thread, with a few files kept open. They serve lagging
followers and consumers, mostly from the page cache. Each read is one contiguous range, no larger
than requested, so the reactor waits for a single seek.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from twisted.logger import Logger

from crowd.model.errors import CorruptDataError, CorruptEntryError, StorageFailedError
from crowd.storage.journal.format import (
    RECORD_HEADER_BYTES,
    RecordKind,
    declared_record_size,
    decode_entry,
)
from crowd.storage.journal.index_file import load_index
from crowd.storage.journal.recovery import iter_valid_batches, scan_segment

if TYPE_CHECKING:
    from array import array
    from collections.abc import Callable

    from crowd.storage.journal.format import Entry
    from crowd.storage.journal.interfaces import File, FileSystem
    from crowd.storage.journal.segment_table import Segment, SegmentTable

_OPEN_FILES_MAX: Final = 8
"""Segment files kept open: enough for a lagging follower and a few consumers, one each."""
CACHED_SEGMENTS_MAX: Final = 8
"""Segments whose offsets are cached: 6 MB in total, at 190,000 entries per segment."""


class EntryFileRange(msgspec.Struct, frozen=True, array_like=True):
    """The location of consecutive entries in a segment file, for another process to read.

    ``starts`` holds the record offsets as the bytes of an ``array("I")``. The last record ends at
    or before ``end``. The records decode with `decode_entry` and ``salt``, unless the file has
    since been deleted or reused for another segment.
    """

    path: str
    salt: int
    index: int
    starts: bytes
    end: int


class RecordLocation(NamedTuple):
    """A log entry's segment, its file offset, and the offset at which the next entry starts."""

    segment: Segment
    start: int
    next_start: int


@dataclass(eq=False)
class SegmentReader:
    """Reader of log entries from disk, with LRU caches of open files and of record offsets."""

    _log = Logger()

    _filesystem: FileSystem
    _directory: str
    _segment_table: SegmentTable

    def __post_init__(self) -> None:
        self._offsets: OrderedDict[int, array[int]] = OrderedDict()  # by segment number
        self._files: OrderedDict[int, File] = OrderedDict()
        self._first_written = (0, 0)  # the segment number and result of `first_written_index`
        self.on_offsets_rebuilt: Callable[[], object] = lambda: None
        """Called after a segment was scanned, so that its index file can be rewritten."""

    def read_entries(self, index: int, last_index: int, bytes_max: int) -> list[Entry]:
        """Return at least one consecutive entry from `index` onwards, all from one segment.

        The result stops at `last_index`, after `bytes_max` of records beyond the first, or before a
        corrupt entry. Raises CorruptEntryError if the first entry is corrupt, IndexError if it is
        not on disk, and StorageFailedError on an I/O error.
        """
        segment = self._segment_table.find_segment(index)
        slot, offsets = index - segment.base, self._get_offsets(segment, index)
        stop = min(segment.count, slot + last_index - index + 1)
        start, end = offsets[slot], self._end_offset_of_record(segment, offsets, slot)
        end_max = end + bytes_max
        count = 1
        while slot + count < stop:
            next_end = self._end_offset_of_record(segment, offsets, slot + count)
            if next_end > end_max:
                break
            end = next_end
            count += 1
        data = self._read(segment, start, end - start)
        found: list[Entry] = []
        for step in range(count):
            entry = decode_entry(data, segment.salt, offsets[slot + step] - start)
            if entry is None or entry[1] != index + step:
                break
            found.append(entry)
        if not found:
            raise CorruptEntryError(
                "log entry checksum mismatch",
                place=f"{self._directory}/{segment.name}, offset {start}, index {index}",
                index=index,
            )
        return found

    def locate_entries(self, index: int, last_index: int, bytes_max: int) -> EntryFileRange:
        """Return the file and byte range of entries from `index`, up to about `bytes_max`."""
        segment = self._segment_table.find_segment(index)
        slot, offsets = index - segment.base, self._get_offsets(segment, index)
        stop = min(segment.count, slot + last_index - index + 1)
        stop = max(slot + 1, bisect_right(offsets, offsets[slot] + bytes_max, slot + 1, stop) - 1)
        return EntryFileRange(
            f"{self._directory}/{segment.name}", segment.salt, index,
            offsets[slot:stop].tobytes(), self._end_offset_of_record(segment, offsets, stop - 1),
        )  # fmt: skip

    def locate_record(self, index: int) -> RecordLocation:
        segment = self._segment_table.find_segment(index)
        slot, offsets = index - segment.base, self._get_offsets(segment, index)
        following = offsets[slot + 1] if slot + 1 < len(offsets) else segment.used_bytes
        return RecordLocation(segment, offsets[slot], following)

    def first_written_index(self, segment: Segment) -> int:
        """Return the index of the first entry in a segment's file, even if it was discarded since.

        The no-op at index 1 does not count. Returns 0 if no such entry can be read.
        """
        if self._first_written[0] != segment.number or not self._first_written[1]:
            try:
                indexes = (
                    record.index
                    for batch in iter_valid_batches(self._open_segment(segment), segment.header)
                    for record in batch.records
                    if record.kind == RecordKind.ENTRY and record.index > 1
                )
                self._first_written = segment.number, next(indexes, 0)
            except OSError:
                return 0
        return self._first_written[1]

    def drop_page_cache(self, index: int) -> None:
        self._open_segment(self._segment_table.find_segment(index)).drop_page_cache()

    def close_segments(self, segments: list[Segment]) -> None:
        for segment in segments:
            self._offsets.pop(segment.number, None)
            file = self._files.pop(segment.number, None)
            if file is not None:
                file.close()

    def close(self) -> None:
        while self._files:
            self._files.popitem()[1].close()

    def cache_offsets(self, segment_number: int, offsets: array[int]) -> None:
        self._offsets[segment_number] = offsets
        self._offsets.move_to_end(segment_number)
        if len(self._offsets) > CACHED_SEGMENTS_MAX:
            self._offsets.popitem(last=False)

    def _get_offsets(self, segment: Segment, requested_index: int) -> array[int]:
        """Return the file offsets of a segment's log entries, in index order.

        If the index file is invalid, the whole segment is scanned to rebuild it, which takes half a
        second for 64 MiB. Raises CorruptEntryError for `requested_index` if the segment is corrupt
        too, and StorageFailedError on an I/O error.
        """
        if segment.summary is not None:
            return segment.summary.offsets
        if segment.number in self._offsets:
            self._offsets.move_to_end(segment.number)
            return self._offsets[segment.number]
        try:
            if summary := load_index(self._filesystem, self._directory, segment.header):
                self.cache_offsets(segment.number, summary.offsets)
                return summary.offsets
            self._log.warn(
                "{directory}: the index file of {name} is missing or corrupt; rebuilding it",
                directory=self._directory,
                name=segment.name,
            )
            segment.summary = summary = scan_segment(
                self._filesystem, self._directory, segment.header
            )
        except CorruptDataError as error:
            raise CorruptEntryError(error.what, place=error.place, index=requested_index) from error
        except OSError as error:
            raise self._read_error(segment, error) from error
        self.on_offsets_rebuilt()
        return summary.offsets

    def _end_offset_of_record(
        self, segment: Segment, offsets: array[int], index_in_segment: int
    ) -> int:
        """Return the file offset at which an entry's record ends, given all entries' start `offsets`.

        This is an upper bound: it may include the next batch's header.
        """
        if index_in_segment + 1 < len(offsets):
            return offsets[index_in_segment + 1]
        # Use the length in the last record's own header, because megabytes of truncated entries may
        # follow it. That length is not verified yet, so clamp it.
        start = offsets[index_in_segment]
        size_bytes = declared_record_size(self._read(segment, start, RECORD_HEADER_BYTES))
        return min(start + size_bytes, segment.used_bytes)

    def _read(self, segment: Segment, start: int, size_bytes: int) -> bytes:
        try:
            return self._open_segment(segment).read(size_bytes, start)
        except OSError as error:
            raise self._read_error(segment, error) from error

    def _open_segment(self, segment: Segment) -> File:
        file = self._files.get(segment.number)
        if file is not None:
            self._files.move_to_end(segment.number)
            return file
        try:
            file = self._filesystem.open(f"{self._directory}/{segment.name}")
        except OSError as error:
            raise self._read_error(segment, error) from error
        self._files[segment.number] = file
        if len(self._files) > _OPEN_FILES_MAX:
            self._files.popitem(last=False)[1].close()
        return file

    def _read_error(self, segment: Segment, error: OSError) -> StorageFailedError:
        return StorageFailedError(f"could not read {self._directory}/{segment.name}: {error}")
