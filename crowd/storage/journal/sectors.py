"""File system wrapper that presents unreadable sectors as ordinary corruption.

An unreadable block reads as filler bytes that fail every checksum. The mechanisms that handle a
flipped bit (redundant copies, scrubbing, repair from a peer) therefore handle bad sectors too.
Rewriting a bad sector makes the disk remap it.

Linux reads a whole block even to write part of it, so `BadSectorTolerantFile.overwrite` replaces an
unreadable block entirely and discards its other contents. Use it only when a peer has a copy: the
error may have been a transient failure of a cable, controller or network.
"""

from __future__ import annotations

import errno
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

if TYPE_CHECKING:
    from crowd.storage.journal.interfaces import File, FileSystem

UNREADABLE: Final = (errno.EIO, errno.ENODATA, errno.EBADMSG)
"""Errors that Linux returns for a bad sector, and checksumming file systems for a bad block."""
BLOCK_BYTES: Final = 4096
BLOCKS_MAX: Final = 10_000
"""Maximum unreadable blocks tracked (40 MiB). Beyond that, a read error stops the node."""
_FILLER: Final = b"\xee"


class BadSectorTolerantFileSystem:
    """File system wrapper whose files remain readable despite bad sectors."""

    _log = Logger()

    def __init__(self, filesystem: FileSystem) -> None:
        self._filesystem = filesystem
        self._bad_blocks: dict[str, set[int]] = {}
        self.make_directory = filesystem.make_directory
        self.list_directory = filesystem.list_directory
        self.lock = filesystem.lock
        self.sync_directory = filesystem.sync_directory

    def open(self, path: str, *, create: bool = False) -> BadSectorTolerantFile:
        if create:
            self.clear_bad_blocks(path)
        return BadSectorTolerantFile(self, self._filesystem.open(path, create=create), path)

    def rename(self, old: str, new: str) -> None:
        self._filesystem.rename(old, new)
        self.clear_bad_blocks(old)
        self.clear_bad_blocks(new)

    def remove(self, path: str) -> None:
        self._filesystem.remove(path)
        self.clear_bad_blocks(path)

    def bad_blocks(self, path: str) -> frozenset[int]:
        return frozenset(self._bad_blocks.get(path, ()))

    def record_bad_block(self, path: str, block_number: int, error: OSError) -> None:
        """Remember that a 4 KiB block of a file is unreadable, since each retry could take seconds.

        Raises `error`, the failure of the read, once `BLOCKS_MAX` blocks are unreadable.
        """
        blocks = self._bad_blocks.setdefault(path, set())
        if block_number in blocks:
            return
        if sum(map(len, list(self._bad_blocks.values()))) >= BLOCKS_MAX:
            raise error
        blocks.add(block_number)
        self._log.error(
            "could not read {path} at offset {offset}: {error}; treating the block as corrupt",
            path=path, offset=block_number * BLOCK_BYTES, error=error,
        )  # fmt: skip

    def clear_bad_blocks(self, path: str) -> None:
        self._bad_blocks.pop(path, None)


class BadSectorTolerantFile:
    """File wrapper that returns fixed filler bytes for unreadable disk blocks."""

    def __init__(self, system: BadSectorTolerantFileSystem, file: File, path: str) -> None:
        self._system, self._file, self._path = system, file, path
        self.allocate, self.truncate = file.allocate, file.truncate
        self.write, self.sync, self.size, self.close = file.write, file.sync, file.size, file.close
        self.is_still_at_path = file.is_still_at_path

    def read(self, size_bytes: int, offset: int) -> bytes:
        if not self._system.bad_blocks(self._path):
            try:
                return self._file.read(size_bytes, offset)
            except OSError as error:
                if error.errno not in UNREADABLE:
                    raise
        return self._read_blocks(size_bytes, offset)

    def is_readable(self, size_bytes: int, offset: int) -> bool:
        """Return whether the range is free of known bad blocks."""
        blocks = range(offset // BLOCK_BYTES, -(-(offset + size_bytes) // BLOCK_BYTES))
        return self._system.bad_blocks(self._path).isdisjoint(blocks)

    def overwrite(self, data: bytes, offset: int) -> None:
        """Write `data` at `offset`, replacing a whole disk block if it is unreadable.

        The rest of such a block is filled with bytes that fail every checksum.
        """
        start, end = offset - offset % BLOCK_BYTES, offset + len(data)
        before = self._read_blocks(offset - start, start)
        after = self._read_blocks(-end % BLOCK_BYTES, end)
        if not self.is_readable(1, end):
            data += after
        if not self.is_readable(1, start):
            data, offset = before + data, start
        self._file.write(data, offset)

    def drop_page_cache(self) -> None:
        """Make the next read go to the disk, and retry any unreadable blocks."""
        self._system.clear_bad_blocks(self._path)
        self._file.drop_page_cache()

    def _read_blocks(self, size_bytes: int, offset: int) -> bytes:
        end = min(offset + size_bytes, self._file.size())
        parts = []
        while offset < end:
            count = min(end - offset, BLOCK_BYTES - offset % BLOCK_BYTES)
            parts.append(self._read_within_one_block(count, offset))
            offset += count
        return b"".join(parts)

    def _read_within_one_block(self, size_bytes: int, offset: int) -> bytes:
        block = offset // BLOCK_BYTES
        if block not in self._system.bad_blocks(self._path):
            try:
                return self._file.read(size_bytes, offset)
            except OSError as error:
                if error.errno not in UNREADABLE:
                    raise
                self._system.record_bad_block(self._path, block, error)
        return _FILLER * size_bytes
