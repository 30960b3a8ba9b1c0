"""In-place overwrite of a record or header, for repair and erasure. Runs in the writer thread.

A repair restores the original bytes. A record is determined by its entry and the segment's salt,
and a header by the surrounding data. The only exception is the commit index of a repaired batch
header, which is a lower bound anyway. Erasure replaces an intact entry with one of the same length.

The order is: write, fdatasync, evict from the page cache, read back. A crash during a repair leaves
a mixture of corrupt and correct bytes. The checksum covers the whole record, so the result is
either corrupt or correct, never a different entry.

A torn erasure would destroy an intact record, permanently in a single-node cluster. So the new
bytes are first saved in a redo file, which startup replays before it reads the log. The order is:
write and sync the redo file, rename it, sync the directory, overwrite the segment, delete the redo
file. If it reappears after a crash, replaying it is harmless: the segment has only been appended to
since. On a full disk, the redo file borrows the spare segment's space, or else the erasure waits.

Bytes outside the range are not changed. The log's last batch is never overwritten, because a tear
there would look like a torn append and be truncated.
"""

from __future__ import annotations

import struct
from contextlib import closing
from typing import TYPE_CHECKING, Final

import msgspec
from google_crc32c import extend as crc32c

from crowd.model.errors import NoSpaceError
from crowd.storage.journal.filesystem import (
    NO_SPACE,
    TEMP_SUFFIX,
    remove_if_exists,
    translate_disk_full_error,
)
from crowd.storage.journal.format import (
    BATCH_HEADER_BYTES,
    RECORD_HEADER_BYTES,
    declared_record_size,
    decode_batch_header,
    verify_record,
)

if TYPE_CHECKING:
    from crowd.storage.journal.interfaces import Succeeded
    from crowd.storage.journal.sectors import BadSectorTolerantFile, BadSectorTolerantFileSystem

REDO_FILE_NAME: Final = "redo"
_REDO_MAGIC: Final = b"\x89crowdR\n"
_REDO_HEAD: Final = struct.Struct("<8sIHQ")  # magic, checksum of the rest, name length, offset
_CRC_END: Final = 12
_REDO_OVERHEAD_BYTES: Final = 64 << 10
"""Room for the head of a redo file, and for the file system's metadata and block size."""

SegmentFileName = str


class SegmentOverwrite(msgspec.Struct, frozen=True):
    """A request to write `data` at offset `start` of log segment file `name`.

    It repairs corruption or erases a message. ``next_start`` is the offset of the next known
    record, or of the end of the segment's data.

    With `has_replica`, a peer has this entry and its neighbours, so an unreadable block may be
    overwritten entirely. Otherwise such a block is left alone, as it may become readable again.
    With `uses_redo`, the existing record is intact, so a redo file protects it from a torn write.
    """

    name: str
    salt: int
    start: int
    data: bytes
    next_start: int
    has_replica: bool = False
    uses_redo: bool = False

    @property
    def redo_bytes_max(self) -> int:
        return len(self.data) + _REDO_OVERHEAD_BYTES

    def apply_to_segment_file(
        self, filesystem: BadSectorTolerantFileSystem, directory: str
    ) -> Succeeded:
        """Overwrite the bytes in the segment, sync, and return whether they read back correctly.

        Raises NoSpaceError, after which it may be retried.
        """
        if self.uses_redo:  # an earlier one may have run out of space, and still need its redo file
            finish_interrupted_erasure(filesystem, directory)
        try:
            file = filesystem.open(f"{directory}/{self.name}")
        except FileNotFoundError:
            return False  # the segment was deleted in the meantime
        with closing(file):
            if not self._data_ends_at_record_boundary(file):
                return False
            if self.uses_redo:
                self._save_copy_for_crash_recovery(filesystem, directory)
            succeeded = self._write_data_and_verify(file)
            if self.uses_redo and succeeded:
                filesystem.remove(f"{directory}/{REDO_FILE_NAME}")
            return succeeded

    def _data_ends_at_record_boundary(self, file: BadSectorTolerantFile) -> bool:
        """Return whether the new bytes end where a record or batch header begins.

        The record may be that of a truncated entry. A gap of the size of a batch header is accepted
        unverified: the header may share the corrupt sector.
        """
        end = self.start + len(self.data)
        gap_bytes = self.next_start - end
        if gap_bytes in (0, BATCH_HEADER_BYTES, BATCH_HEADER_BYTES + RECORD_HEADER_BYTES):
            return True
        if gap_bytes < RECORD_HEADER_BYTES:
            return False
        head = file.read(BATCH_HEADER_BYTES, end)
        if decode_batch_header(head, self.salt) is not None:
            return True
        size_bytes = min(declared_record_size(head[:RECORD_HEADER_BYTES]), gap_bytes)
        return verify_record(file.read(size_bytes, end), self.salt, 0) is not None

    def _write_data_and_verify(self, file: BadSectorTolerantFile) -> Succeeded:
        file.drop_page_cache()  # the page cache may hide corruption on disk
        if file.read(len(self.data), self.start) == self.data:
            return True
        if not (self.has_replica or file.is_readable(len(self.data), self.start)):
            return False
        with translate_disk_full_error(f"an overwrite in {self.name}"):  # with copy-on-write
            file.overwrite(self.data, self.start)
        # Sync before reporting the entry as repaired.
        file.sync()
        file.drop_page_cache()
        return file.read(len(self.data), self.start) == self.data

    def _save_copy_for_crash_recovery(
        self, filesystem: BadSectorTolerantFileSystem, directory: str
    ) -> None:
        """Durably save this overwrite, to be replayed after a crash."""
        path, name = f"{directory}/{REDO_FILE_NAME}", self.name.encode()
        rest = _REDO_HEAD.pack(_REDO_MAGIC, 0, len(name), self.start)[_CRC_END:] + name + self.data
        is_syncing = False
        try:
            with closing(filesystem.open(path + TEMP_SUFFIX, create=True)) as file:
                file.write(_REDO_MAGIC + crc32c(0, rest).to_bytes(4, "little") + rest, 0)
                is_syncing = True  # a failed sync is fatal, even with ENOSPC (invariant I8)
                file.sync()
                is_syncing = False
            filesystem.rename(path + TEMP_SUFFIX, path)
        except OSError as error:
            if is_syncing or error.errno not in NO_SPACE:
                raise
            remove_if_exists(filesystem, path + TEMP_SUFFIX)
            raise NoSpaceError(f"no disk space for a redo file of {len(rest):,} bytes") from error
        filesystem.sync_directory(directory)


def finish_interrupted_erasure(
    filesystem: BadSectorTolerantFileSystem, directory: str
) -> SegmentFileName | None:
    """Finish an erasure in a log segment that a crash or a full disk may have left half written.

    The new bytes were saved beforehand in the redo file, which is now deleted. Returns the name of
    the segment file that was written, or None. Raises NoSpaceError.
    """
    path, names = f"{directory}/{REDO_FILE_NAME}", filesystem.list_directory(directory)
    if REDO_FILE_NAME not in names:
        return None
    with closing(filesystem.open(path)) as file:
        stored = file.read(file.size(), 0)
    replayed = None
    if len(stored) > _REDO_HEAD.size:
        _, checksum, name_bytes, start = _REDO_HEAD.unpack_from(stored)
        body = stored[_REDO_HEAD.size :]
        is_intact = crc32c(0, stored[_CRC_END:]) == checksum
        if is_intact and (name := body[:name_bytes].decode()) in names:
            with closing(filesystem.open(f"{directory}/{name}")) as file:
                with translate_disk_full_error(f"an overwrite in {name}"):
                    file.write(body[name_bytes:], start)
                file.sync()
            replayed = name
    filesystem.remove(path)
    return replayed
