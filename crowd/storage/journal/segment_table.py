"""In-memory description of the segments, which maps a log index to its file and term. No I/O.

Nothing is stored per entry: record offsets are in a segment's summary or index file, and terms are
run-length encoded. The segment table mirrors the disk, so it lags the journal by the changes that
are not yet written.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING, Final

from crowd.storage.journal.format import SEGMENT_HEADER_BYTES, RecordKind, segment_name

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.storage.journal.appender import AppendedBatch
    from crowd.storage.journal.format import LogTruncation, LogWriteBatch, SegmentHeader

_BASE: Final = attrgetter("base")
_FIRST_INDEX: Final = itemgetter(0)


class Segment:
    """One file of the log, which holds `count` entries starting at log index `base`.

    ``summary`` holds the entries' file offsets until they are saved in the segment's index file.
    The segment that is being appended to always has one.
    """

    def __init__(self, header: SegmentHeader, summary: SegmentSummary | None) -> None:
        self.header = header
        self.number = header.number
        self.name = segment_name(header.number)
        self.salt = header.salt
        self.base = header.next_index
        self.count = self.used_bytes = 0
        self.summary = summary

    @property
    def last_index(self) -> int:
        """The index of the last entry that was not truncated, or ``base - 1`` if there is none."""
        return self.base + self.count - 1


class SegmentTable:
    """The log's segments, oldest first. Each starts right after the previous one's last index."""

    def __init__(self) -> None:
        self.segments: list[Segment] = []

    @property
    def first_index(self) -> int:
        """The first index on disk, or ``last_index + 1`` if there are no entries."""
        return self.segments[0].base

    @property
    def last_index(self) -> int:
        return self.segments[-1].last_index

    def add_segment(self, segment: Segment) -> None:
        assert not self.segments or segment.base == self.last_index + 1
        self.segments.append(segment)

    def add_batch(self, batch: LogWriteBatch, appended: AppendedBatch) -> None:
        """Record a durable batch: its new segments, truncation and entries, in that order."""
        for header in appended.new_segments:
            self.add_segment(Segment(header, SegmentSummary(header)))
        if truncation := batch.truncation:
            if truncation.kind is RecordKind.RESET:
                self.discard_all_entries(truncation.index)
            else:
                self.truncate_above(truncation.index)
        segment = self.segments[-1]
        segment.count += len(batch.entries)
        segment.used_bytes = appended.end
        assert segment.summary is not None, "the last segment has no index file"
        segment.summary.add_batch(batch, appended.start, appended.end, appended.offsets)

    def truncate_above(self, last_kept_index: int) -> None:
        for segment in reversed(self.segments):
            if segment.base <= last_kept_index + 1:
                segment.count = min(segment.count, last_kept_index + 1 - segment.base)
                return
            # An emptied segment stays in the table. Move its base to keep the bases sorted.
            segment.base, segment.count = last_kept_index + 1, 0

    def discard_all_entries(self, next_index: int) -> None:
        """Record in memory that no segment file has live entries; the log restarts at `next_index`."""
        for segment in self.segments:
            segment.base, segment.count = next_index, 0

    def find_segment(self, index: int) -> Segment:
        """Return the segment that holds the entry at `index`. Raises IndexError if not on disk."""
        slot = bisect_right(self.segments, index, key=_BASE) - 1
        if slot < 0 or index > self.segments[slot].last_index:
            raise IndexError(f"entry {index} is not on disk")
        return self.segments[slot]

    def pop_segments_below(self, index: int, count_max: int) -> list[Segment]:
        """Remove and return the oldest segments whose entries are all below `index`; keep one."""
        count = min(count_max, max(0, bisect_right(self.segments, index, key=_BASE) - 1))
        dropped = self.segments[:count]
        del self.segments[:count]
        return dropped


class RunLengthEncodedTerms:
    """Run-length encoded terms of consecutive entries. Terms never decrease (Raft, figure 3)."""

    def __init__(self) -> None:
        self.runs: list[tuple[int, int]] = []
        """The (first log index, term) of each run of consecutive entries with the same term."""

    @property
    def last_term(self) -> int:
        """The last entry's term; 0 if there is no entry."""
        return self.runs[-1][1] if self.runs else 0

    def record_entry_term(self, index: int, term: int) -> None:
        if not self.runs or self.runs[-1][1] != term:
            self.runs.append((index, term))

    def truncate_above(self, last_kept_index: int) -> None:
        del self.runs[bisect_right(self.runs, last_kept_index, key=_FIRST_INDEX) :]

    def drop_below(self, index: int) -> None:
        del self.runs[: max(0, bisect_right(self.runs, index, key=_FIRST_INDEX) - 1)]

    def term_at(self, index: int) -> int:
        return self.runs[bisect_right(self.runs, index, key=_FIRST_INDEX) - 1][1]


class SegmentSummary:
    """The net effect of one segment file on the log, as saved in the segment's index file.

    Applying the summaries in order gives the same log as replaying every write.

    - ``base``, ``count``: it has `count` entries from log index `base`, and these replace any from
      that index on in earlier segments.
    - ``reset``: it discards the earlier segments' entries entirely, as after a snapshot.
    - ``offsets``: the entries' file offsets; empty if they were not loaded.
    - ``end_batch``, ``used_bytes``: the sequence number and file offset of the next write.
    """

    def __init__(self, header: SegmentHeader) -> None:
        self.header = header
        self.used_bytes = SEGMENT_HEADER_BYTES
        self.end_batch = header.first_batch
        self.reset = False
        self.base = header.next_index
        self.count = self.commit_index = 0
        self.offsets = array("I")
        self.terms = RunLengthEncodedTerms()

    @property
    def last_index(self) -> int:
        """The segment's last log index after truncations, or ``base - 1`` if it has no entry."""
        return self.base + self.count - 1

    def add_batch(
        self,
        batch: LogWriteBatch,
        start_offset: int,
        end_offset: int,
        record_offsets: Sequence[int],
    ) -> None:
        """Record a log write and its byte range. `record_offsets` count from `start_offset`."""
        if batch.truncation is not None:
            self._truncate(batch.truncation)
        if entries := batch.entries:
            self.offsets.extend(array("I", [start_offset + offset for offset in record_offsets]))
            self.count += len(entries)
            # Terms never decrease, so equal terms at both ends mean a single run.
            for _, index, term in entries[:1] if entries[0][2] == entries[-1][2] else entries:
                self.terms.record_entry_term(index, term)
        self.end_batch += 1
        self.used_bytes = end_offset
        self.commit_index = max(self.commit_index, batch.commit_index)

    def _truncate(self, truncation: LogTruncation) -> None:
        is_reset = truncation.kind is RecordKind.RESET
        self.reset |= is_reset
        self.terms.truncate_above(-1 if is_reset else truncation.index)
        if is_reset or truncation.next_index < self.base:
            self.base = truncation.next_index
        self.count = truncation.next_index - self.base
        del self.offsets[self.count :]
