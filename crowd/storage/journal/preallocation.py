"""Preallocation of the next segment's file. Runs in the writer thread.

Writing to blocks that were allocated but never written also updates file system metadata. On ext4
that makes a batch's fdatasync 50% slower, or worse if other nodes share the disk
(``tests/unit/storage/journal/measure.py``). So the file is zero-filled in advance, one chunk after
each batch: a few batches wait about a millisecond, and none waits for the whole file. Nothing is
zero-filled after a large batch, where the metadata cost is negligible and the zeros would double
the bytes written.

The space is reserved long before it is zero-filled. On a full disk, this reserve lets the node
write the entries that allow space to be freed, and finish an erasure, which compaction waits for.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from crowd.model.errors import NoSpaceError
from crowd.storage.journal.filesystem import NO_SPACE, TEMP_SUFFIX, translate_disk_full_error

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.storage.journal.interfaces import File, FileSystem

_log = Logger()

CHUNK_BYTES: Final = 512 << 10
"""Chunk size for zero-filling: about a millisecond of disk time."""
_ZEROS: Final = bytes(CHUNK_BYTES)
LARGE_BATCH_BYTES: Final = 256 << 10
"""Log writes of this size skip zero-filling the next segment, which costs more than it saves."""


class PreallocatedSegment:
    """The file that becomes the next log segment, with its disk space allocated in advance.

    If the disk fills up before the space is allocated, the file is deleted.
    """

    def __init__(self, filesystem: FileSystem, directory: str, segment_bytes: int) -> None:
        self._filesystem = filesystem
        self._path = f"{directory}/spare{TEMP_SUFFIX}"
        self._segment_bytes = segment_bytes
        self._file: File | None = None
        self._zeroed_bytes = 0
        self._is_disk_full = self.has_disk_space = False

    @property
    def needs_disk_space(self) -> bool:
        return not (self.has_disk_space or self._is_disk_full)

    @property
    def needs_zero_fill(self) -> bool:
        return self._zeroed_bytes < self._segment_bytes and not self._is_disk_full

    def allocate_disk_space(self) -> None:
        """Allocate the segment's space, if available. Not synced: no restart relies on it."""
        if self.has_disk_space:
            return
        try:
            self._ensure_open().allocate(self._segment_bytes)
        except OSError as error:
            self._tolerate_disk_full(error)
            return
        self.has_disk_space, self._is_disk_full = True, False

    def zero_fill_chunk(self) -> None:
        """Write and sync the next chunk of zeros, so that later appends fsync faster."""
        if not self.needs_zero_fill:
            return
        zeros = _ZEROS[: self._segment_bytes - self._zeroed_bytes]
        try:
            file = self._ensure_open()
            file.write(zeros, self._zeroed_bytes)
        except OSError as error:
            self._tolerate_disk_full(error)
            return
        self._zeroed_bytes += len(zeros)
        # Sync each chunk, because one large sync at the end would delay the next batch.
        file.sync()

    @contextmanager
    def lending_space(self, size_bytes: int) -> Iterator[None]:
        """Free that much of the reserved space for the block, and then try to get it back."""
        file, kept_bytes = self._ensure_open(), max(0, self._segment_bytes - size_bytes)
        with translate_disk_full_error("a shorter spare segment"):
            file.truncate(kept_bytes)
        self._zeroed_bytes = min(self._zeroed_bytes, kept_bytes)
        try:
            yield
        finally:
            try:
                with translate_disk_full_error("the spare segment"):
                    file.allocate(self._segment_bytes)
            except NoSpaceError:
                _log.warn(
                    "the disk is full, and an erasure has used up to {size:,} bytes of the log's reserve; free some space",
                    size=self._segment_bytes - kept_bytes,
                )

    def convert_to_segment(self, path: str, size_bytes: int, header: bytes) -> File:
        """Turn the preallocated file into the log segment `path`, and return it open.

        It gets a length of at least `size_bytes`, and starts with `header`. Raises NoSpaceError.
        """
        with translate_disk_full_error(f"a log segment of {size_bytes:,} bytes"):
            try:
                file = self._ensure_open()
                if size_bytes > self._segment_bytes or not self.has_disk_space:
                    file.allocate(size_bytes)
                file.write(header, 0)
            except OSError as error:
                # Keep an existing reservation, even if it is too small for this segment.
                if error.errno in NO_SPACE and not self.has_disk_space:
                    self._delete_file()
                raise
        # Sync the header and length before the rename. Every named segment then has a header, so a
        # bad header always means corruption and never a crash.
        file.sync()
        self._filesystem.rename(self._path, path)
        self._reset_for_next_segment()
        return file

    def close(self) -> None:
        """Close the file. The next startup deletes it."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _ensure_open(self) -> File:
        if self._file is None:
            self._file = self._filesystem.open(self._path, create=True)
        return self._file

    def _tolerate_disk_full(self, error: OSError) -> None:
        if error.errno not in NO_SPACE:
            raise error
        if not self.has_disk_space:
            self._delete_file()
        self._is_disk_full = True

    def _reset_for_next_segment(self) -> None:
        self._file, self._zeroed_bytes = None, 0
        self._is_disk_full = self.has_disk_space = False

    def _delete_file(self) -> None:
        file = self._file
        self._reset_for_next_segment()
        if file is not None:
            file.close()
            self._filesystem.remove(self._path)
