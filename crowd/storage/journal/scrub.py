"""Background verification (scrubbing) of the checksums of log segments, chunk by chunk.

The scrubber checks every checksum from a segment's header to its end. It resumes after a corruption
by using the index file's offsets to find the next record, or the batch header to find the next
batch. If both are corrupt at the same location, it reports a wider range than was affected. A
corrupt header is rebuilt from the surrounding data; a corrupt entry must be fetched from a peer.
"""

from __future__ import annotations

from bisect import bisect_left
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.model.errors import CorruptDataError, NoSpaceError
from crowd.storage.journal.format import (
    BATCH_HEADER_BYTES,
    BATCH_MAGIC,
    RECORD_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
    BatchHeader,
    RecordKind,
    declared_record_size,
    decode_batch_header,
    encode_batch_header,
    encode_segment_header,
    segment_name,
    verify_record,
)
from crowd.storage.journal.index_file import load_index, write_index
from crowd.storage.journal.recovery import scan_segment
from crowd.storage.journal.rewrite import SegmentOverwrite

if TYPE_CHECKING:
    from crowd.storage.journal.format import SegmentHeader
    from crowd.storage.journal.interfaces import File, FileSystem
    from crowd.storage.journal.segment_table import SegmentSummary

CHUNK_BYTES: Final = 512 << 10
"""Size of one read. Verifying it takes about 4 ms, competing with the reactor for the GIL."""
_BytesStillToRead = int


class CorruptRange(msgspec.Struct, frozen=True):
    """A corrupt location in the log, and the range of entries known to be affected, if any."""

    place: str
    first_index: int
    last_index: int


class ChunkCorruptionReport(msgspec.Struct):
    """The corruption found in one chunk of a log segment, and writes that repair its headers."""

    read_bytes: int = 0
    corrupt_ranges: list[CorruptRange] = []
    header_repairs: list[SegmentOverwrite] = []
    is_segment_finished: bool = False
    index_repaired: bool = False


@dataclass(eq=False)
class Scrubber:
    """Verifier of the checksums of completed log segment files, one chunk at a time."""

    _filesystem: FileSystem
    _directory: str
    _cursor: _ScrubCursor | None = None

    def scrub_next_chunk(
        self, header: SegmentHeader, summary: SegmentSummary | None
    ) -> ChunkCorruptionReport:
        """Verify the next chunk of a segment, or its first if the last call was for another.

        Without a `summary`, it is loaded from the index file. A segment that no longer exists is
        reported as finished and intact. Raises OSError.
        """
        findings = ChunkCorruptionReport()
        if self._cursor is None or self._cursor.header != header:
            self.close()
            with suppress(FileNotFoundError):
                self._open_segment_for_scrubbing(header, summary, findings)
        if self._cursor is None:
            findings.is_segment_finished = True
            return findings
        self._cursor.scrub_next_chunk(findings)
        if findings.is_segment_finished:
            self.close()
        return findings

    def on_segments_deleted(self, segment_numbers: range) -> None:
        """Close the current segment if it was deleted, since an open file still occupies space."""
        if self._cursor is not None and self._cursor.header.number in segment_numbers:
            self.close()

    def close(self) -> None:
        if self._cursor is not None:
            self._cursor.file.close()
            self._cursor = None

    def _open_segment_for_scrubbing(
        self, header: SegmentHeader, summary: SegmentSummary | None, findings: ChunkCorruptionReport
    ) -> None:
        path = f"{self._directory}/{segment_name(header.number)}"
        file = self._filesystem.open(path)
        try:
            file.drop_page_cache()  # verify the disk, not the page cache
            if summary := summary or self._load_or_rebuild_index(header, findings):
                self._cursor = _ScrubCursor(file, path, summary)
        finally:
            if self._cursor is None:
                file.close()

    def _load_or_rebuild_index(
        self, header: SegmentHeader, findings: ChunkCorruptionReport
    ) -> SegmentSummary | None:
        summary = load_index(self._filesystem, self._directory, header, uncached=True)
        if summary is not None:
            return summary
        try:
            summary = scan_segment(self._filesystem, self._directory, header)
            write_index(self._filesystem, self._directory, summary)
            findings.index_repaired = True
        except NoSpaceError:
            pass  # the next pass retries
        except CorruptDataError as error:
            # The segment and its index file are both corrupt, so the affected entries are unknown.
            first = header.next_index
            findings.corrupt_ranges.append(CorruptRange(error.place, first, first - 1))
        return summary


class _ScrubCursor:
    """Position of the checksum verification within one log segment.

    ``_body_end`` is None after a corrupt batch header. That batch ends at the next header found.
    """

    def __init__(self, file: File, path: str, summary: SegmentSummary) -> None:
        self.file = file
        self.header = summary.header
        self._path = path
        self._summary = summary
        self._offsets = summary.offsets
        self._salt = summary.header.salt
        self._offset = SEGMENT_HEADER_BYTES
        self._batch = summary.header.first_batch
        self._body_end: int | None = SEGMENT_HEADER_BYTES
        # State for corrupt batch headers: the current batch's offset and record count, the headers
        # reconstructed for a run of such batches, and whether their records are intact.
        self._corrupt_batch_start = self._records = 0
        self._rebuilt_headers: list[SegmentOverwrite] = []
        self._are_records_intact = True
        self._checked_header = False

    def scrub_next_chunk(self, findings: ChunkCorruptionReport) -> None:
        used_bytes = self._summary.used_bytes
        if not self._checked_header:
            self._check_segment_header(findings)
        start = self._offset
        size_bytes = min(CHUNK_BYTES, used_bytes - start)
        data = self._read_zero_padded(start, size_bytes)
        while self._offset < used_bytes:
            missing_bytes = self._verify_header_or_record(data, start, findings)
            if missing_bytes:
                if self._offset > start:
                    break
                # The record is larger than a chunk.
                data = self._read_zero_padded(start, len(data) + missing_bytes)
        findings.read_bytes += len(data)
        if self._offset >= used_bytes:
            self._report_batch_header_repairs(used_bytes, self._summary.end_batch, findings)
            findings.is_segment_finished = True

    def _read_zero_padded(self, start: int, size_bytes: int) -> bytes:
        # Pad a truncated file with zeros, which never decode as a record or header.
        return self.file.read(size_bytes, start).ljust(size_bytes, b"\0")

    def _check_segment_header(self, findings: ChunkCorruptionReport) -> None:
        self._checked_header = True
        data = encode_segment_header(self.header)
        if self.file.read(len(data), 0) != data:
            findings.header_repairs.append(self._build_header_repair_write(0, data))

    def _verify_header_or_record(
        self, chunk: bytes, chunk_offset: int, findings: ChunkCorruptionReport
    ) -> _BytesStillToRead:
        """Verify the batch header or record at the cursor, and add any corruption to `findings`.

        `chunk` was read at `chunk_offset` in the file. If it ends too early, nothing is verified
        and the number of missing bytes is returned; otherwise 0.
        """
        at = self._offset
        here = at - chunk_offset
        if self._body_end is None or at == self._body_end:
            left = self._summary.used_bytes - at
            missing = min(left, BATCH_HEADER_BYTES) - (len(chunk) - here)
            if missing > 0:
                return missing
            header = decode_batch_header(chunk, self._salt, here)
            if header is not None and self._is_expected_batch_header(header, at):
                self._report_batch_header_repairs(at, header.number, findings)
                self._offset += BATCH_HEADER_BYTES
                self._batch = header.number + 1
                self._body_end = self._offset + header.body_bytes
                return 0
            if self._body_end is not None:
                self._are_records_intact = True  # earlier batches do not affect this reconstruction
                self._skip_corrupt_batch_header(at)
                return 0
        return self._verify_record(chunk, chunk_offset, findings)

    def _is_expected_batch_header(self, header: BatchHeader, offset: int) -> bool:
        if offset + BATCH_HEADER_BYTES + header.body_bytes > self._summary.used_bytes:
            return False
        if self._body_end is None:
            return header.number >= self._batch  # tolerate gaps after multiple corruptions
        return header.number == self._batch

    def _verify_record(
        self, chunk: bytes, chunk_offset: int, findings: ChunkCorruptionReport
    ) -> _BytesStillToRead:
        at = self._offset
        here = at - chunk_offset
        slot = bisect_left(self._offsets, at)
        known = slot < len(self._offsets) and self._offsets[slot] == at
        following = slot + known
        limit = self._summary.used_bytes if self._body_end is None else self._body_end
        if following < len(self._offsets):
            limit = min(limit, self._offsets[following])
        header = chunk[here : here + RECORD_HEADER_BYTES]
        need = min(declared_record_size(header), limit - at)
        if need > len(chunk) - here:
            return need - (len(chunk) - here)
        found = verify_record(chunk, self._salt, here)
        if found is not None and chunk_offset + found.end <= limit:
            is_expected = (
                found.kind == RecordKind.ENTRY and found.index == self._summary.base + slot
            )
            if is_expected or not known:
                self._offset = chunk_offset + found.end
                self._records += 1
                return 0
        if (
            not known
            and self._are_records_intact
            and self._body_end is None
            and self._could_hold_only_batch_headers(limit - at)
        ):
            # The gap is exactly the size of empty batches, so assume another corrupt header.
            self._reconstruct_corrupt_batch_header(at)
            self._skip_corrupt_batch_header(at)
            return 0
        self._are_records_intact = False
        index = self._summary.base + slot
        last = index if known else index - 1
        findings.corrupt_ranges.append(CorruptRange(self._format_path_and_offset(at), index, last))
        self._offset = self._next_offset_after_corruption(chunk, chunk_offset, limit)
        return 0

    def _could_hold_only_batch_headers(self, corrupt_range_bytes: int) -> bool:
        """Return whether a corrupt gap has the size of batch headers, so it holds no log entry."""
        headers, rest = divmod(corrupt_range_bytes, BATCH_HEADER_BYTES)
        return headers > 0 and rest in (0, RECORD_HEADER_BYTES)

    def _next_offset_after_corruption(self, chunk: bytes, chunk_offset: int, limit: int) -> int:
        """Return where to resume after corruption: the next known record or valid batch header."""
        if self._body_end is not None:
            return limit
        at = self._offset - chunk_offset
        while (at := chunk.find(BATCH_MAGIC, at + 1, limit - chunk_offset)) >= 0:
            header = decode_batch_header(chunk, self._salt, at)
            if header is not None and header.number >= self._batch:
                return chunk_offset + at
        return limit

    def _skip_corrupt_batch_header(self, offset: int) -> None:
        self._corrupt_batch_start, self._records = offset, 0
        self._batch += 1
        self._body_end = None
        self._offset = offset + BATCH_HEADER_BYTES

    def _reconstruct_corrupt_batch_header(self, batch_end_offset: int) -> None:
        """Reconstruct a corrupt batch header from the size and number of the records after it."""
        body_bytes = batch_end_offset - self._corrupt_batch_start - BATCH_HEADER_BYTES
        if body_bytes < 0:  # too short to have been a batch
            self._are_records_intact = False
            return
        header = BatchHeader(self._batch - 1, 0, body_bytes, self._records)
        data = encode_batch_header(self._salt, header)
        self._rebuilt_headers.append(
            self._build_header_repair_write(self._corrupt_batch_start, data)
        )

    def _report_batch_header_repairs(
        self, batch_end_offset: int, next_batch_number: int, findings: ChunkCorruptionReport
    ) -> None:
        """End a run of batches with corrupt headers, and add the rebuilt headers to `findings`.

        If a record in the run is corrupt, or the batches counted do not lead up to
        `next_batch_number`, the headers cannot be trusted and the run is reported as corrupt.
        """
        if self._body_end is not None:
            return
        self._reconstruct_corrupt_batch_header(batch_end_offset)
        if self._are_records_intact and self._batch == next_batch_number:
            findings.header_repairs += self._rebuilt_headers
        else:
            first = self._summary.base
            findings.corrupt_ranges.append(
                CorruptRange(
                    self._format_path_and_offset(self._corrupt_batch_start), first, first - 1
                )
            )
        self._rebuilt_headers = []

    def _build_header_repair_write(self, start: int, data: bytes) -> SegmentOverwrite:
        name = segment_name(self.header.number)
        return SegmentOverwrite(name, self._salt, start, data, start + len(data))

    def _format_path_and_offset(self, offset: int) -> str:
        return f"{self._path}, offset {offset}"
