"""FIFO byte queue that keeps its two ends in memory and its middle in a temporary file.

    read() <- head <- file <- tail <- write()

Invariants: at most one disk operation is in flight. Bytes skip the file only while it has nothing
unread, so their order is preserved. A writer that pauses while `is_full` keeps the memory below
four chunks plus two writes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from crowd.producers.proxy.spool_storage import SpoolFile, SpoolStorage

CHUNK_BYTES: Final = 128 << 10
"""Size of a disk operation. A body of less than two chunks never reaches the disk."""


class SpoolOwner(Protocol):
    def on_spool_ready(self) -> None:
        """Check the spool again, because a disk operation has finished."""

    def on_spool_lost(self, reason: str) -> None:
        """Fail the request: unread data is gone, and the spool is closed."""


class Spool:
    """The part of one body that its sender has written and its receiver has not yet read."""

    def __init__(self, storage: SpoolStorage, owner: SpoolOwner) -> None:
        self.has_overflowed = False
        """Whether the disk accepts no more of this body, so that only reading frees capacity."""
        self._storage = storage
        self._owner: SpoolOwner | None = owner
        self._head = b""
        self._tail = bytearray()
        self._file: SpoolFile | None = None
        self._read_offset = self._write_offset = 0
        self._writing = b""  # between the file and the tail
        self._is_reading = False

    @property
    def is_full(self) -> bool:
        return len(self._writing) + len(self._tail) >= 2 * CHUNK_BYTES

    @property
    def is_empty(self) -> bool:
        return not (self._head or self._tail or self._has_middle)

    @property
    def _has_middle(self) -> bool:
        return bool(self._writing) or self._read_offset < self._write_offset

    def write(self, data: bytes) -> None:
        self._tail += data
        self._start_disk_operation()

    def read(self) -> bytes:
        """Return the next bytes. If there are none but not `is_empty`, `on_spool_ready` follows."""
        data, self._head = self._head, b""
        if not (data or self._has_middle):
            data = self._take_tail()
        self._start_disk_operation()
        return data

    def close(self) -> None:
        """Free the memory and the file. The owner gets no more calls."""
        self._owner = None
        self._head = self._writing = b""
        self._tail.clear()
        self._discard_file()

    def _take_tail(self) -> bytes:
        data = bytes(self._tail)
        self._tail.clear()
        return data

    def _start_disk_operation(self) -> None:
        if self._writing or self._is_reading:
            return
        if not self._head and self._file is not None and self._has_middle:
            self._is_reading = True
            size = min(CHUNK_BYTES, self._write_offset - self._read_offset)
            self._storage.read(self._file, self._read_offset, size, self._on_read)
        elif len(self._tail) >= CHUNK_BYTES and not self._head:
            self._head = self._take_tail()
        elif len(self._tail) >= CHUNK_BYTES and not self.has_overflowed:
            file = self._file = self._file or self._storage.new_file(self._on_evicted)
            data = self._take_tail()
            if self._storage.try_append(file, data, self._on_written):
                self._writing = data
            else:
                self._on_overflow(data)

    def _on_overflow(self, unwritten: bytes) -> None:
        self.has_overflowed = True
        self._tail[:0] = unwritten

    def _on_written(self, is_written: bool) -> None:  # noqa: FBT001  a result
        if self._owner is None:
            return
        data, self._writing = self._writing, b""
        if is_written:
            self._write_offset += len(data)
        else:
            self._on_overflow(data)
        self._start_disk_operation()
        self._owner.on_spool_ready()

    def _on_read(self, data: bytes) -> None:
        if self._owner is None:
            return
        self._is_reading = False
        self._head = data
        self._read_offset += len(data)
        if not self._has_middle:  # the reader has caught up, so the disk space can be freed
            self._discard_file()
        self._start_disk_operation()
        self._owner.on_spool_ready()

    def _on_evicted(self, reason: str) -> None:
        if not self._has_middle:  # the file's only write failed, so nothing is lost
            self._discard_file()
            return
        owner = self._owner
        self.close()
        if owner is not None:
            owner.on_spool_lost(reason)

    def _discard_file(self) -> None:
        file, self._file = self._file, None
        self._read_offset = self._write_offset = 0
        if file is not None:
            self._storage.discard(file)
