"""Index file of a sealed segment, which lets startup skip scanning that segment.

The file stores the segment's summary and is only a cache. If it is missing or invalid, the segment
is scanned and the file is rewritten, so its name needs no directory sync.

Two checksums cover the file. The header's is verified at every startup. The checksum of the
offsets, which make up most of the file, is verified when they are loaded.
"""

from __future__ import annotations

import struct
import sys
from array import array
from contextlib import closing
from typing import TYPE_CHECKING, Final

from google_crc32c import extend as crc32c

from crowd.model.errors import NoSpaceError
from crowd.storage.journal.filesystem import (
    TEMP_SUFFIX,
    remove_if_exists,
    translate_disk_full_error,
)
from crowd.storage.journal.format import SegmentHeader
from crowd.storage.journal.segment_table import SegmentSummary

if TYPE_CHECKING:
    from crowd.storage.journal.interfaces import File, FileSystem

INDEX_SUFFIX: Final = ".index"
_MAGIC: Final = b"\x89crowdI\n"
_FORMAT: Final = 1
_PREFIX: Final = struct.Struct("<8sI")  # magic, checksum of the rest of the head
_HEAD: Final = struct.Struct("<IIQQQ16sQQQQIIII")
# format, salt, number, first batch, next index, journal ID (the last five as in the segment
# header), end batch, used bytes, base, commit index, reset, count, runs, checksum of the offsets
_RUN: Final = struct.Struct("<QQ")  # first index, term
HEAD_BYTES: Final = _PREFIX.size + _HEAD.size
_OFFSET_BYTES: Final = 4


def index_file_name(segment_number: int) -> str:
    return f"{segment_number:016d}{INDEX_SUFFIX}"


def encode_index(summary: SegmentSummary) -> bytes:
    """Encode a log segment's summary and record offsets as its index file (0.2 ms for 190,000)."""
    assert len(summary.offsets) == summary.count
    header, runs = summary.header, summary.terms.runs
    offsets = _to_little_endian(summary.offsets).tobytes()
    rest = _HEAD.pack(
        _FORMAT, header.salt, header.number, header.first_batch, header.next_index,
        header.journal_id, summary.end_batch, summary.used_bytes, summary.base,
        summary.commit_index, summary.reset, summary.count, len(runs), crc32c(0, offsets),
    ) + b"".join(_RUN.pack(first, term) for first, term in runs)  # fmt: skip
    return _PREFIX.pack(_MAGIC, crc32c(0, rest)) + rest + offsets


def read_index_header(
    filesystem: FileSystem, directory: str, segment_number: int
) -> SegmentSummary | None:
    """Return a segment's summary without offsets; None if its index file is missing or invalid."""
    try:
        with closing(filesystem.open(f"{directory}/{index_file_name(segment_number)}")) as file:
            return _parse_index_file(file, with_offsets=False)
    except FileNotFoundError:
        return None


def load_index(
    filesystem: FileSystem, directory: str, header: SegmentHeader, *, uncached: bool = False
) -> SegmentSummary | None:
    """Load a segment's full summary from its index file.

    Returns None if the file is missing, is corrupt or belongs to another segment. `uncached`
    bypasses the page cache, which could hide corruption on disk.
    """
    try:
        with closing(filesystem.open(f"{directory}/{index_file_name(header.number)}")) as file:
            if uncached:
                file.drop_page_cache()
            summary = _parse_index_file(file, with_offsets=True)
    except FileNotFoundError:
        return None
    return summary if summary is not None and summary.header == header else None


def write_index(filesystem: FileSystem, directory: str, summary: SegmentSummary) -> None:
    """Write a segment's index file, replacing any existing one.

    Raises NoSpaceError, with nothing changed, if the disk is full, and OSError otherwise.
    """
    path = f"{directory}/{index_file_name(summary.header.number)}"
    with translate_disk_full_error(path):
        file = filesystem.open(path + TEMP_SUFFIX, create=True)
    with closing(file):
        try:
            with translate_disk_full_error(path):
                file.write(encode_index(summary), 0)
        except NoSpaceError:
            remove_if_exists(filesystem, path + TEMP_SUFFIX)
            raise
        # Sync before the rename, so that a named index file was complete when written. The
        # directory is not synced: if a crash loses the name, the segment is scanned. A sync error
        # is fatal, even ENOSPC (invariant I8).
        file.sync()
    filesystem.rename(path + TEMP_SUFFIX, path)


def _parse_index_file(file: File, *, with_offsets: bool) -> SegmentSummary | None:
    data = file.read(HEAD_BYTES, 0)
    if len(data) < HEAD_BYTES:
        return None
    magic, stored = _PREFIX.unpack_from(data)
    (
        version, salt, number, first_batch, next_index, journal_id, end_batch, used_bytes, base,
        commit_index, reset, count, runs, offsets_crc,
    ) = _HEAD.unpack_from(data, _PREFIX.size)  # fmt: skip
    start = HEAD_BYTES + _RUN.size * runs
    # Check the file size first, so that a corrupt count cannot cause a huge read.
    if magic != _MAGIC or file.size() != start + _OFFSET_BYTES * count:
        return None
    data += file.read(start - HEAD_BYTES, HEAD_BYTES)
    if crc32c(0, data[_PREFIX.size :]) != stored or version != _FORMAT:
        return None
    summary = SegmentSummary(SegmentHeader(salt, number, first_batch, next_index, journal_id))
    summary.end_batch, summary.base, summary.commit_index = end_batch, base, commit_index
    summary.reset, summary.count, summary.used_bytes = bool(reset), count, used_bytes
    summary.terms.runs += _RUN.iter_unpack(data[HEAD_BYTES:])
    if with_offsets:
        offsets = file.read(_OFFSET_BYTES * count, start)
        if crc32c(0, offsets) != offsets_crc:
            return None
        summary.offsets = _to_little_endian(array("I", offsets))
    return summary


def _to_little_endian(offsets: array[int]) -> array[int]:
    if sys.byteorder != "little":  # pragma: no cover
        offsets = array("I", offsets)
        offsets.byteswap()
    return offsets
