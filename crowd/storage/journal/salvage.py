"""Salvages the intact entries of a corrupt log, for a node with no peer to repair it from.

An entry is recovered if its record has a valid checksum, wherever it is in the segment. Indices
missing between recovered entries are lost. Only `rewrite_segment` modifies files.
"""

from __future__ import annotations

import re
from contextlib import closing
from itertools import zip_longest
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.model.errors import CorruptDataError, TruncatedLogError
from crowd.storage.journal.filesystem import TEMP_SUFFIX, remove_if_exists
from crowd.storage.journal.format import (
    BATCH_HEADER_BYTES,
    RECORD_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
    LogWriteBatch,
    RecordKind,
    SegmentHeader,
    decode_batch_header,
    decode_segment_header,
    encode_batch,
    encode_segment_header,
    segment_name,
    verify_record,
)
from crowd.storage.journal.index_file import index_file_name, read_index_header
from crowd.storage.journal.length_marker import read_marked_length
from crowd.storage.journal.recovery import SegmentScan, list_segments
from crowd.storage.journal.shutdown_marker import read_shutdown_batch

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from crowd.storage.journal.format import Entry
    from crowd.storage.journal.interfaces import FileSystem
    from crowd.storage.journal.metadata_file import JournalMetadata

LOST_COMMAND: Final = b""
"""Placeholder command of a lost entry. A real command has at least one byte."""
_MISSING_END: Final = b"\xff" * BATCH_HEADER_BYTES
"""Unreadable data that stands for the end of a shortened segment, so that it counts as lost."""
_RECORD: Final = re.compile(rb".{13}\0{3}.{4}\0{4}[\1-\3]", re.DOTALL)
"""Matches a possible record header: an index below 2^40, a term below 2^32 and a valid kind."""


class SalvagedSegment(msgspec.Struct, frozen=True):
    """The entries recovered from a corrupt log segment, with `LOST_COMMAND` for each lost one.

    ``end_batch`` is the sequence number of the first log write (batch) after this segment.
    """

    header: SegmentHeader
    end_batch: int
    entries: list[Entry]
    is_corrupt: bool


def salvage_segments(
    filesystem: FileSystem, directory: str, metadata: JournalMetadata, last_index: int
) -> Iterator[SalvagedSegment]:
    """Salvage and yield each segment in order. The log is known to have reached `last_index`.

    Raises CorruptDataError if a segment is missing, if both copies of its header are corrupt, or if the
    log contains a truncation. Raises OSError on an I/O error.
    """
    numbers = list_segments(filesystem, directory, metadata).numbers
    headers = [_read_segment_header(filesystem, directory, number) for number in numbers]
    names = map(segment_name, numbers)
    for name, header, following in zip_longest(names, headers, headers[1:]):
        path, is_last, is_corrupt = f"{directory}/{name}", following is None, False
        scan = SegmentScan(path, header)
        marked_bytes = read_marked_length(filesystem, directory, header.number) if is_last else 0
        with closing(filesystem.open(path)) as file:
            data = file.read(file.size(), 0)
            try:
                scan.verify_batches(file, is_last_segment=is_last)
                scan.verify_length(file, marked_bytes)
                if is_last:
                    scan.verify_last_batch(read_shutdown_batch(filesystem, directory))
                data = data[: scan.summary.used_bytes]  # drop any torn tail
            except CorruptDataError as error:
                is_corrupt = True
                if isinstance(error, TruncatedLogError) or len(data) < marked_bytes:
                    data += _MISSING_END
        end_index = last_index + 1 if is_last else following.next_index
        entries = _salvage_entries(
            path,
            data,
            header,
            end_index,
            is_first_segment=header is headers[0],
            is_last_segment=is_last,
        )
        first_index = entries[0][1] if entries else header.next_index
        yield SalvagedSegment(
            msgspec.structs.replace(header, next_index=first_index),
            header.first_batch + 2 if is_last else following.first_batch,
            entries,
            is_corrupt,
        )


def _read_segment_header(
    filesystem: FileSystem, directory: str, segment_number: int
) -> SegmentHeader:
    """Return a segment's header, falling back to the copy in its index file."""
    path = f"{directory}/{segment_name(segment_number)}"
    with closing(filesystem.open(path)) as file:
        header = decode_segment_header(file.read(SEGMENT_HEADER_BYTES, 0))
    if isinstance(header, SegmentHeader):
        return header
    if indexed := read_index_header(filesystem, directory, segment_number):
        return indexed.header
    raise CorruptDataError(header, place=f"{path}, offset 0")


def _salvage_entries(
    path: str,
    data: bytes,
    header: SegmentHeader,
    end_index: int,
    *,
    is_first_segment: bool,
    is_last_segment: bool,
) -> list[Entry]:
    """Return the log entries in a segment file's `data`, with a placeholder for each corrupt one.

    The segment is known to have held the entries below `end_index`. Only the log's first segment
    may restart the log at another index. Unreadable data at the end of the last segment held an
    unknown number of entries, and gets one more placeholder (`LOST_COMMAND`).
    """
    entries: list[Entry] = []
    next_index, at, end = header.next_index, SEGMENT_HEADER_BYTES, SEGMENT_HEADER_BYTES
    used = len(data.rstrip(b"\0"))  # a record header ends with its non-zero kind
    while found := _RECORD.search(data, at, used):
        start = found.start()
        record = verify_record(data, header.salt, start)
        if record is None:
            at = start + 1
            continue
        kind, index, term = record.kind, record.index, record.term
        at = end = record.end
        if kind == RecordKind.RESET and is_first_segment:  # a restored node's log starts this way
            entries, next_index = [], index
            continue
        if kind != RecordKind.ENTRY or not next_index <= index <= next_index + len(data):
            place = f"{path}, offset {start}, index {next_index}"
            raise CorruptDataError(
                "cannot salvage a log that was truncated, as after a leader change,", place=place
            )
        entries += [(LOST_COMMAND, lost, 0) for lost in range(next_index, index)]
        entries.append((data[start + RECORD_HEADER_BYTES : end], index, term))
        next_index = index + 1
    while (batch := decode_batch_header(data, header.salt, end)) and not batch.records:
        end += BATCH_HEADER_BYTES
    entries += [(LOST_COMMAND, lost, 0) for lost in range(next_index, end_index)]
    if is_last_segment and end < used:
        first_index = entries[0][1] if entries else header.next_index
        entries.append((LOST_COMMAND, first_index + len(entries), 0))
    return entries


def rewrite_segment(
    filesystem: FileSystem,
    directory: str,
    segment: SalvagedSegment,
    back_up: Callable[[str, bytes], None],
) -> None:
    """Atomically replace a segment's file with one that holds its entries in a single batch.

    `back_up` is first called with the old file's name and contents. Raises OSError.
    """
    header, entries = segment.header, segment.entries
    name = segment_name(header.number)
    with closing(filesystem.open(f"{directory}/{name}")) as file:
        old = file.read(file.size(), 0)
    back_up(name, old)
    data = bytearray(encode_segment_header(header))
    # Pad with empty batches up to the batch number in the next segment's header. The last segment
    # also gets an empty batch, so that corruption is not mistaken for a torn write.
    for number in range(header.first_batch, segment.end_batch):
        batch = LogWriteBatch(None, entries, header.next_index - 1)
        data += encode_batch(header.salt, number, batch)[0]
        entries = []
    with closing(filesystem.open(f"{directory}/{name}{TEMP_SUFFIX}", create=True)) as file:
        # Restore the marked length by writing, because not every file system can preallocate.
        marked_bytes = read_marked_length(filesystem, directory, header.number)
        file.write(bytes(data).ljust(marked_bytes, b"\0"), 0)
        file.allocate(max(len(old), len(data)))  # the last segment needs space for appends
        file.sync()
    # Delete the stale index file first, or startup would trust it.
    remove_if_exists(filesystem, f"{directory}/{index_file_name(header.number)}")
    filesystem.sync_directory(directory)
    filesystem.rename(f"{directory}/{name}{TEMP_SUFFIX}", f"{directory}/{name}")
    filesystem.sync_directory(directory)
