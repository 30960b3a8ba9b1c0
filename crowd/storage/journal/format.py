"""On-disk format of the journal (diagrams: docs/internals/journal-format.md). No I/O.

A segment is a header, then contiguous batches, then zeros. A batch is the data of one write: a
header and its records. A record holds an entry or a truncation. All integers are little-endian.

Checksums are CRC-32C (RFC 3720, B.4). Those of batches and records are seeded with the segment's
salt, so stale data from an older file, or a batch forged in a message body, fails verification even
at the right offset.
"""

from __future__ import annotations

import enum
import struct
from array import array
from typing import Final

import msgspec
from google_crc32c import extend as crc32c

Entry = tuple[bytes, int, int]
"""A Raft log entry: (command, index, term), as in pysyncobj."""
ErrorMessage = str
type RecordOffsets = array[int]

SEGMENT_MAGIC: Final = b"\x89crowdJ\n"
"""File signature. Like PNG's, it reveals a copy that altered line endings or the high bit."""
BATCH_MAGIC: Final = b"\xb1BAT"
FORMAT: Final = 1
SEGMENT_SUFFIX: Final = ".segment"

_SEGMENT: Final = struct.Struct("<8sIIQQQ16s")  # magic, format, salt, number, batch, index, journal
_CRC: Final = struct.Struct("<I")
SEGMENT_HEADER_BYTES: Final = _SEGMENT.size + _CRC.size

_BATCH: Final = struct.Struct("<QQII")  # number, commit index, body bytes, records
_BATCH_PREFIX_BYTES: Final = 8  # magic and checksum
BATCH_HEADER_BYTES: Final = _BATCH_PREFIX_BYTES + _BATCH.size

_RECORD: Final = struct.Struct("<IQQB")  # payload bytes, index, term, kind
_RECORD_ALL: Final = struct.Struct("<IIQQB")  # the same, preceded by the checksum
RECORD_HEADER_BYTES: Final = _RECORD_ALL.size

COMMAND_BYTES_MAX: Final = 1 << 26
"""Maximum command size, 64 MiB: four times the largest message. This also limits reads."""


class RecordKind(enum.IntEnum):
    """The type of a record in a log segment. Zero is unused, so zeroed space is never a record."""

    ENTRY = 1
    """The payload is the command of the entry at this index."""
    CUT = 2
    """The record removes all log entries above its index."""
    RESET = 3
    """The record discards the whole log. The next entry has the record's index."""


class LogTruncation(msgspec.Struct, frozen=True, gc=False):
    """Removal of entries above `index` (CUT) or of all (RESET); always a batch's first record."""

    kind: RecordKind
    index: int

    @property
    def next_index(self) -> int:
        """The log index of the first entry that is appended after this truncation."""
        return self.index if self.kind is RecordKind.RESET else self.index + 1


class LogWriteBatch(msgspec.Struct, frozen=True):
    """The contents of one write to the log: an optional truncation, then entries.

    An empty batch is a marker: it proves to crash recovery that the previous batch was durable.
    """

    truncation: LogTruncation | None
    entries: list[Entry]
    commit_index: int


class SegmentHeader(msgspec.Struct, frozen=True, gc=False):
    """The header of a segment file.

    ``number`` counts segments from 1. ``first_batch`` is the number of the segment's first batch,
    and ``next_index`` is the index of its first entry, unless that batch starts with a truncation.
    Together they reveal a missing or shortened predecessor.
    """

    salt: int
    number: int
    first_batch: int
    next_index: int
    journal_id: bytes


class BatchHeader(msgspec.Struct, frozen=True, gc=False):
    """The header of the records of one log write (a batch), numbered from 1 across all segments."""

    number: int
    commit_index: int
    body_bytes: int
    records: int


class VerifiedRecord(msgspec.Struct, frozen=True, gc=False):
    """A log record with a valid checksum, and its byte range in the buffer that was verified."""

    kind: int
    index: int
    term: int
    start: int
    end: int


def segment_name(segment_number: int) -> str:
    return f"{segment_number:016d}{SEGMENT_SUFFIX}"


def encode_segment_header(header: SegmentHeader) -> bytes:
    data = _SEGMENT.pack(
        SEGMENT_MAGIC, FORMAT, header.salt, header.number, header.first_batch,
        header.next_index, header.journal_id,
    )  # fmt: skip
    return data + _CRC.pack(crc32c(0, data))


def decode_segment_header(data: bytes) -> SegmentHeader | ErrorMessage:
    """Decode the segment header at the start of `data`, or return an error message."""
    if len(data) < SEGMENT_HEADER_BYTES:
        return f"truncated log segment: found {len(data)} bytes; expected at least {SEGMENT_HEADER_BYTES}"
    magic, version, salt, number, batch, index, journal_id = _SEGMENT.unpack_from(data)
    if magic != SEGMENT_MAGIC:
        return "not a log segment (wrong magic number)"
    if crc32c(0, data[: _SEGMENT.size]) != _CRC.unpack_from(data, _SEGMENT.size)[0]:
        return "log segment header checksum mismatch"
    if version != FORMAT:
        return f"found a log segment of format {version}; expected {FORMAT}"
    return SegmentHeader(salt, number, batch, index, journal_id)


def encode_batch(
    checksum_seed: int, batch_number: int, batch: LogWriteBatch
) -> tuple[bytes, RecordOffsets]:
    """Encode one log write, and return it with the offset of each entry's record in it.

    Takes about 1.5 µs per entry plus 0.05 µs per KiB. It runs in the writer thread but competes
    with the reactor for the GIL.
    """
    truncation, entries = batch.truncation, batch.entries
    parts: list[bytes] = [b""]
    offset = BATCH_HEADER_BYTES
    offsets = array("I")
    if truncation is not None:
        head = _RECORD.pack(0, truncation.index, 0, truncation.kind)
        parts += (_CRC.pack(crc32c(checksum_seed, head)), head)
        offset += RECORD_HEADER_BYTES
    pack, pack_crc, kind = _RECORD.pack, _CRC.pack, int(RecordKind.ENTRY)
    for command, index, term in entries:
        head = pack(len(command), index, term, kind)
        parts += (pack_crc(crc32c(crc32c(checksum_seed, head), command)), head, command)
        offsets.append(offset)
        offset += RECORD_HEADER_BYTES + len(command)
    records = len(entries) + (truncation is not None)
    header = BatchHeader(batch_number, batch.commit_index, offset - BATCH_HEADER_BYTES, records)
    parts[0] = encode_batch_header(checksum_seed, header)
    return b"".join(parts), offsets


def encode_batch_header(checksum_seed: int, header: BatchHeader) -> bytes:
    head = _BATCH.pack(header.number, header.commit_index, header.body_bytes, header.records)
    return BATCH_MAGIC + _CRC.pack(crc32c(checksum_seed, head)) + head


def encode_record(checksum_seed: int, entry: Entry) -> bytes:
    """Encode a log entry as an on-disk record. `checksum_seed` is the segment's salt."""
    command, index, term = entry
    head = _RECORD.pack(len(command), index, term, RecordKind.ENTRY)
    return _CRC.pack(crc32c(crc32c(checksum_seed, head), command)) + head + command


def decode_batch_header(data: bytes, checksum_seed: int, offset: int = 0) -> BatchHeader | None:
    """Decode the batch header at `offset`, or return None if it is absent or corrupt."""
    end = offset + BATCH_HEADER_BYTES
    if data[offset : offset + 4] != BATCH_MAGIC or len(data) < end:
        return None
    (stored,) = _CRC.unpack_from(data, offset + 4)
    if crc32c(checksum_seed, data[offset + _BATCH_PREFIX_BYTES : end]) != stored:
        return None
    return BatchHeader(*_BATCH.unpack_from(data, offset + _BATCH_PREFIX_BYTES))


def verify_record(data: bytes, checksum_seed: int, offset: int) -> VerifiedRecord | None:
    """Verify the log record at `offset` of `data`; return None if incomplete or corrupt."""
    body = offset + RECORD_HEADER_BYTES
    if len(data) < body:
        return None
    stored, size, index, term, kind = _RECORD_ALL.unpack_from(data, offset)
    end = body + size
    if len(data) < end or crc32c(checksum_seed, data[offset + _CRC.size : end]) != stored:
        return None
    return VerifiedRecord(kind, index, term, offset, end)


def decode_entry(data: bytes, checksum_seed: int, offset: int) -> Entry | None:
    """Return the log entry in the record at `offset` of `data`, or None if it is invalid."""
    record = verify_record(data, checksum_seed, offset)
    if record is None or record.kind != RecordKind.ENTRY:
        return None
    return data[offset + RECORD_HEADER_BYTES : record.end], record.index, record.term


def declared_record_size(header: bytes) -> int:
    """Return the unverified size that a record's header declares, including the header."""
    if len(header) < RECORD_HEADER_BYTES:
        return RECORD_HEADER_BYTES
    return RECORD_HEADER_BYTES + int(_RECORD_ALL.unpack(header)[1])
