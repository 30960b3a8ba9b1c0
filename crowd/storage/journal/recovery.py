"""Crash recovery: reads the journal, without modifying it, to tell a torn tail from corruption.

A batch is started only after the previous one is durable. So only the last batch can be torn, and
it can be truncated because it was never acknowledged. An invalid batch that is followed by a later
batch's header was once durable: it is corrupt, and the journal is rejected. The same applies to
anything else that a crash cannot cause: an invalid segment header, a missing or shortened segment,
or an index or batch number out of sequence. Alagappan et al., "Protocol-Aware Recovery for
Consensus-Based Storage", FAST '18, explains why the distinction matters.

Corruption in the last batch is indistinguishable from a torn write. For that reason,
`Journal.onOneSecondTimer` appends an empty batch within a second.
"""

from __future__ import annotations

import re
from contextlib import closing
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from crowd.model.errors import CorruptDataError, TruncatedLogError
from crowd.storage.journal.appender import AppendPosition
from crowd.storage.journal.filesystem import TEMP_SUFFIX
from crowd.storage.journal.format import (
    BATCH_HEADER_BYTES,
    BATCH_MAGIC,
    SEGMENT_HEADER_BYTES,
    SEGMENT_SUFFIX,
    BatchHeader,
    LogTruncation,
    LogWriteBatch,
    RecordKind,
    SegmentHeader,
    VerifiedRecord,
    decode_batch_header,
    decode_segment_header,
    segment_name,
    verify_record,
)
from crowd.storage.journal.index_file import (
    INDEX_SUFFIX,
    encode_index,
    load_index,
    read_index_header,
)
from crowd.storage.journal.length_marker import read_marked_length
from crowd.storage.journal.segment_table import (
    RunLengthEncodedTerms,
    Segment,
    SegmentSummary,
    SegmentTable,
)
from crowd.storage.journal.shutdown_marker import read_shutdown_batch

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.storage.journal.interfaces import File, FileSystem
    from crowd.storage.journal.metadata_file import JournalMetadata

_CHUNK_BYTES: Final = 1 << 20
"""Chunk size for scanning the part of a segment after its last valid batch."""
_SEGMENT_NAME: Final = re.compile(r"[0-9]{16}" + re.escape(SEGMENT_SUFFIX))
_INDEX_NAME: Final = re.compile(r"[0-9]{16}" + re.escape(INDEX_SUFFIX))
_ZEROS: Final = bytes(_CHUNK_BYTES)


class RecoveredJournal(msgspec.Struct):
    """The state recovered from a journal's files.

    ``torn_bytes`` is the length of the last segment's torn tail, which must be truncated.
    ``bad_headers`` holds the index files' copies of corrupt segment headers, which must be written
    back. ``last_start`` is the offset of the last segment's last batch.
    """

    leftovers: list[str]
    segment_table: SegmentTable = msgspec.field(default_factory=SegmentTable)
    terms: RunLengthEncodedTerms = msgspec.field(default_factory=RunLengthEncodedTerms)
    tail: AppendPosition = msgspec.field(default_factory=lambda: AppendPosition(0, 0, 0, 1, 1))
    commit_index: int = 0
    confirmed: bool = False
    last_start: int = 0
    torn_bytes: int = 0
    bad_headers: list[SegmentHeader] = []
    skipped_segments: int = 0

    def check_continuity(self, path: str, header: SegmentHeader) -> None:
        """Raise CorruptDataError unless a segment continues the log that was recovered so far."""
        tail = self.tail
        if (header.first_batch, header.next_index) != (tail.batch, tail.next_index):
            what = f"batches {tail.batch} to {header.first_batch - 1}, up to index {header.next_index - 1},"
            raise self.corruption_error(path, f"{what} are missing before the log segment")

    def add_segment(self, path: str, summary: SegmentSummary, *, has_index_file: bool) -> None:
        """Append a segment file's entries to the recovered log, dropping any that they replace."""
        terms, header = self.terms, summary.header
        segment = Segment(header, None if has_index_file else summary)
        self.segment_table.add_segment(segment)
        if summary.reset:
            self.segment_table.discard_all_entries(summary.base)
            terms.truncate_above(-1)
        elif summary.base < header.next_index:
            self.segment_table.truncate_above(summary.base - 1)
            terms.truncate_above(summary.base - 1)
        for first, term in summary.terms.runs:
            if term < terms.last_term:
                problem = f"log entry {first} of term {term} is out of order"
                raise self.corruption_error(path, problem)
            terms.record_entry_term(first, term)
        segment.count, segment.used_bytes = summary.count, summary.used_bytes
        self.tail = AppendPosition(
            header.number,
            header.salt,
            summary.used_bytes,
            summary.end_batch,
            summary.last_index + 1,
        )
        self.commit_index = max(self.commit_index, summary.commit_index)

    def corruption_error(self, path: str, problem: str) -> CorruptDataError:
        return CorruptDataError(problem, place=f"{path}, offset 0, index {self.tail.next_index}")


class SegmentListing(NamedTuple):
    """The numbers of a log's segment files, and the names of obsolete files to delete."""

    numbers: range
    leftovers: list[str]


class VerifiedBatch(msgspec.Struct, frozen=True):
    """One log write with valid checksums, from file offset ``start`` to ``end``.

    The byte range of each of its ``records`` is relative to ``start``.
    """

    start: int
    end: int
    header: BatchHeader
    records: list[VerifiedRecord]


def recover(
    filesystem: FileSystem, directory: str, metadata: JournalMetadata, checkpoint_index: int = 0
) -> RecoveredJournal:
    """Rebuild the log's state from its segment files. Raises CorruptDataError and OSError.

    A segment is skipped if it has a valid index file and no entry above `checkpoint_index`. Startup
    does not need those entries; the scrubber verifies them later, as does every read.
    """
    numbers, leftovers = list_segments(filesystem, directory, metadata)
    found = RecoveredJournal(leftovers)
    for number in numbers:
        path, is_last = f"{directory}/{segment_name(number)}", number == numbers[-1]
        indexed = None if is_last else read_index_header(filesystem, directory, number)
        with closing(filesystem.open(path)) as file:
            if is_last:
                # A killed process may have left writes in the page cache, so sync them first. A
                # failed sync may have left pages that are marked clean but never reached the disk,
                # so evict the cache before reading.
                file.sync()
                file.drop_page_cache()
            header = decode_segment_header(file.read(SEGMENT_HEADER_BYTES, 0))
            if isinstance(header, str):
                if indexed is None:
                    raise found.corruption_error(path, header)
                header = indexed.header
                found.bad_headers.append(header)
            if number == numbers[0]:
                found.tail.batch, found.tail.next_index = header.first_batch, header.next_index
            if (header.number, header.journal_id) != (number, metadata.journal_id):
                problem = "a log segment was renamed or belongs to another log"
                raise found.corruption_error(path, problem)
            found.check_continuity(path, header)
            if indexed and indexed.header == header and indexed.last_index <= checkpoint_index:
                found.skipped_segments += 1
                found.confirmed = False
                found.add_segment(path, indexed, has_index_file=True)
                continue
            scan = SegmentScan(path, header)
            scan.verify_batches(file, is_last_segment=is_last)
            if is_last:
                scan.verify_length(file, read_marked_length(filesystem, directory, number))
                scan.verify_last_batch(read_shutdown_batch(filesystem, directory))
        found.torn_bytes = scan.torn_bytes
        found.confirmed, found.last_start = scan.confirmed, scan.last_start
        stored = indexed and load_index(filesystem, directory, header)
        is_indexed = stored is not None and encode_index(stored) == encode_index(scan.summary)
        found.add_segment(path, scan.summary, has_index_file=is_indexed)
    found.commit_index = min(found.commit_index, found.tail.next_index - 1)
    return found


def list_segments(
    filesystem: FileSystem, directory: str, metadata: JournalMetadata
) -> SegmentListing:
    """List the log's segments and obsolete files. Raises CorruptDataError for a gap."""
    names = filesystem.list_directory(directory)
    present = {int(name[:16]) for name in names if _SEGMENT_NAME.fullmatch(name)}
    # One unrecorded segment may exist if it was created just before a crash.
    expected = range(metadata.first_segment, max(metadata.last_segment, *present, 0) + 1)
    for number in expected:
        if number not in present:
            raise CorruptDataError(
                "a log segment is missing", place=f"{directory}/{segment_name(number)}, offset 0"
            )
    leftovers = [segment_name(number) for number in sorted(present) if number not in expected]
    leftovers += [
        name
        for name in names
        if name.endswith(TEMP_SUFFIX)
        # The active segment must not have an index file, since it is still growing.
        or (_INDEX_NAME.fullmatch(name) and int(name[:16]) not in expected[:-1])
    ]
    return SegmentListing(expected, leftovers)


class SegmentScan:
    """A scan of one log segment that verifies its batches and summarizes their entries.

    ``confirmed`` is true if the last batch is empty, which proves that the previous one was
    durable. ``last_start`` is the offset of the last batch, and ``torn_bytes`` the length of an
    incomplete write after it.
    """

    def __init__(self, path: str, header: SegmentHeader) -> None:
        self._path = path
        self._offset = SEGMENT_HEADER_BYTES
        self.summary = SegmentSummary(header)
        self.confirmed = False
        self.last_start = self.torn_bytes = 0

    def verify_batches(self, file: File, *, is_last_segment: bool) -> None:
        """Scan the file; raise CorruptDataError. Only the last segment may end in a torn write."""
        summary = self.summary
        for batch in iter_valid_batches(file, summary.header):
            self._offset = self.last_start = batch.start
            self._add_batch_to_summary(batch)
            self._offset = batch.end
        torn_bytes = _torn_write_size_unless_corrupt(file, summary)
        if torn_bytes is None:
            raise self._corruption_error("checksum mismatch in the middle of the log")
        if torn_bytes and not is_last_segment:
            raise self._corruption_error("checksum mismatch in a sealed log segment")
        self.torn_bytes = torn_bytes

    def verify_length(self, file: File, marked_bytes: int) -> None:
        """Raise TruncatedLogError if the scanned file was shortened and may have lost batches."""
        size_bytes = file.size()
        # No batch starts with a zero, so zeros after a valid batch prove that it was the last.
        ends_in_unused_space = size_bytes > self.summary.used_bytes and not self.torn_bytes
        if size_bytes < marked_bytes and not ends_in_unused_space:
            raise self._corruption_error(
                f"truncated log segment: found {size_bytes:,} bytes; expected {marked_bytes:,}",
                TruncatedLogError,
            )

    def verify_last_batch(self, shutdown_batch: int) -> None:
        """Raise TruncatedLogError if the log ends earlier than it did at a clean shutdown."""
        summary, header = self.summary, self.summary.header
        last_batch = summary.end_batch - 1
        # `crowd repair` merges the segment into one batch and a confirmation, which commit none of
        # its entries. It leaves the marker in place, of which 0.4.0's version is unaware.
        is_salvaged = (
            last_batch == header.first_batch + 1
            and self.confirmed
            and summary.commit_index == header.next_index - 1
            and not self.torn_bytes
        )
        if last_batch < shutdown_batch and not is_salvaged:
            raise self._corruption_error(
                f"truncated log segment: found {last_batch:,} log writes; "
                f"expected {shutdown_batch:,}, as at the last shutdown,",
                TruncatedLogError,
            )

    def _add_batch_to_summary(self, batch: VerifiedBatch) -> None:
        summary, records, truncation = self.summary, batch.records, None
        next_index, last_term = summary.last_index + 1, summary.terms.last_term
        if records and records[0].kind != RecordKind.ENTRY:
            first, *records = records
            if first.kind not in (RecordKind.CUT, RecordKind.RESET) or (
                first.kind == RecordKind.CUT and first.index > summary.last_index
            ):
                raise self._corruption_error(f"unexpected log record of type {first.kind}")
            truncation = LogTruncation(RecordKind(first.kind), first.index)
            # The preceding term is only known once the summaries are merged.
            next_index, last_term = truncation.next_index, 0
        entries = []
        for record in records:
            index, term = record.index, record.term
            if record.kind != RecordKind.ENTRY:
                raise self._corruption_error(f"unexpected log record of type {record.kind}")
            if index != next_index or term < last_term:
                raise self._corruption_error(f"log entry {index} of term {term} is out of order")
            entries.append((b"", index, term))  # a summary does not need the command
            next_index, last_term = index + 1, term
        written = LogWriteBatch(truncation, entries, batch.header.commit_index)
        summary.add_batch(written, batch.start, batch.end, [record.start for record in records])
        self.confirmed = not batch.records

    def _corruption_error(
        self, problem: str, kind: type[CorruptDataError] = CorruptDataError
    ) -> CorruptDataError:
        place = f"{self._path}, offset {self._offset}, index {self.summary.last_index + 1}"
        return kind(problem, place=place)


def scan_segment(filesystem: FileSystem, directory: str, header: SegmentHeader) -> SegmentSummary:
    """Scan a sealed segment and return its summary. Raises CorruptDataError and OSError."""
    path = f"{directory}/{segment_name(header.number)}"
    scan = SegmentScan(path, header)
    with closing(filesystem.open(path)) as file:
        scan.verify_batches(file, is_last_segment=False)
    return scan.summary


def iter_valid_batches(file: File, segment_header: SegmentHeader) -> Iterator[VerifiedBatch]:
    """Yield the log writes in a segment file until one is corrupt or out of sequence."""
    start, salt = SEGMENT_HEADER_BYTES, segment_header.salt
    for number in count(segment_header.first_batch):
        data = file.read(BATCH_HEADER_BYTES, start)
        header = decode_batch_header(data, salt)
        if header is None or header.number != number:
            return
        data += file.read(header.body_bytes, start + BATCH_HEADER_BYTES)
        records, end = [], BATCH_HEADER_BYTES
        for _ in range(header.records):
            if (record := verify_record(data, salt, end)) is None:
                return
            records.append(record)
            end = record.end
        if not end == len(data) == BATCH_HEADER_BYTES + header.body_bytes:
            return
        yield VerifiedBatch(start, start + end, header, records)
        start += end


def _torn_write_size_unless_corrupt(file: File, valid_part: SegmentSummary) -> int | None:
    """Return the size of the incomplete write after a segment's last valid batch.

    Returns 0 if only zeros follow. Returns None if the header of a later batch follows, which
    proves that the invalid batch was durable and is corrupt.
    """
    start, salt, number = valid_part.used_bytes, valid_part.header.salt, valid_part.end_batch
    overlap = BATCH_HEADER_BYTES - 1  # to find a header that spans two chunks
    is_all_zeros = True
    offset = start
    while chunk := file.read(_CHUNK_BYTES, offset):
        if chunk != _ZEROS[: len(chunk)]:
            is_all_zeros = False
            at = -1
            while (at := chunk.find(BATCH_MAGIC, at + 1)) >= 0:
                header = decode_batch_header(chunk, salt, at)
                if header is not None and header.number > number:
                    return None
        if len(chunk) < _CHUNK_BYTES:
            break
        offset += _CHUNK_BYTES - overlap
    return 0 if is_all_zeros else file.size() - start
