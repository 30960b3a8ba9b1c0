"""The journal's file system interfaces, implemented with Linux system calls.

``fdatasync`` persists a file's data and the metadata needed to read it back, including its length.
It skips timestamps, which saves a second write. A failed ``fdatasync`` is never retried: Linux
drops the dirty pages and reports the error only once, so a second call would falsely succeed
(invariant I8).
"""

from __future__ import annotations

import errno
import fcntl
import os
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from crowd.model.errors import DataDirectoryError, NoSpaceError
from crowd.storage import atomic_file

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.storage.journal.interfaces import FileSystem, Lock

NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT)
TEMP_SUFFIX: Final = atomic_file.TEMP_SUFFIX
_NO_PREALLOCATION: Final = (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS)
"""Errors from a file system without preallocation. There, a file grows as it is written."""


@contextmanager
def translate_disk_full_error(operation: str) -> Iterator[None]:
    """Translate the OSError of a full disk into a NoSpaceError that names `operation`.

    Never sync within this block: a failed sync is always fatal (invariant I8).
    """
    try:
        yield
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
        raise NoSpaceError(f"no disk space for {operation}") from error


def remove_if_exists(filesystem: FileSystem, path: str) -> None:
    with suppress(FileNotFoundError):
        filesystem.remove(path)


class DiskFile:
    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def read(self, size_bytes: int, offset: int) -> bytes:
        data = os.pread(self._descriptor, size_bytes, offset)
        if len(data) == size_bytes or not data:
            return data
        parts = [data]
        while data:  # a signal can also cause a short read
            size_bytes -= len(data)
            offset += len(data)
            data = os.pread(self._descriptor, size_bytes, offset)
            parts.append(data)
        return b"".join(parts)

    def write(self, data: bytes, offset: int) -> None:
        """Write all of `data`, resuming after a short write so that ENOSPC is reported."""
        written = os.pwrite(self._descriptor, data, offset)
        while written < len(data):
            count = os.pwrite(self._descriptor, data[written:], offset + written)
            if count == 0:
                raise OSError(
                    errno.EIO, "the disk accepted only part of a write and reported no error"
                )
            written += count

    def allocate(self, total_bytes: int) -> None:
        try:
            os.posix_fallocate(self._descriptor, 0, total_bytes)
        except OSError as error:
            if error.errno not in _NO_PREALLOCATION:
                raise

    def truncate(self, total_bytes: int) -> None:
        os.ftruncate(self._descriptor, total_bytes)

    def sync(self) -> None:
        os.fdatasync(self._descriptor)

    def drop_page_cache(self) -> None:
        """Evict this file's clean pages from the page cache.

        After a failed fdatasync, Linux keeps the pages and marks them clean, so another process
        would read data that never reached the disk.
        """
        os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def is_still_at_path(self, path: str) -> bool:
        try:
            return os.path.samestat(os.fstat(self._descriptor), os.stat(path))  # noqa: PTH116  hot path
        except FileNotFoundError:
            return False

    def close(self) -> None:
        os.close(self._descriptor)


class DiskFileSystem:
    def make_directory(self, path: str) -> None:
        if Path(path).is_dir():
            return
        parent = str(Path(path).absolute().parent)
        self.make_directory(parent)
        Path(path).mkdir(0o750)
        # Sync the parent, or a crash could lose the new directory with everything in it.
        self.sync_directory(parent)

    def list_directory(self, path: str) -> list[str]:
        return sorted(entry.name for entry in Path(path).iterdir())

    def open(self, path: str, *, create: bool = False) -> DiskFile:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_TRUNC if create else 0)
        return DiskFile(os.open(path, flags, 0o640))

    def rename(self, old: str, new: str) -> None:
        Path(old).replace(new)

    def remove(self, path: str) -> None:
        Path(path).unlink()

    def sync_directory(self, path: str) -> None:
        atomic_file.sync_directory(path)

    def lock(self, path: str) -> Lock:
        """Take an exclusive ``flock``, which the kernel releases however the process exits.

        The file is never deleted, since that would race with another locker.
        """
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip() or "unknown"
            os.close(descriptor)
            raise DataDirectoryError(
                f"{Path(path).parent}: the data directory is in use by process {holder}; "
                "stop that process or use another directory"
            ) from None
        # The PID is informational. Its fixed width means that rewriting it needs no new space.
        with suppress(OSError):
            os.pwrite(descriptor, b"%-20d\n" % os.getpid(), 0)
        return DiskFile(descriptor)


class ReadOnlyFileSystem(DiskFileSystem):
    """Opens files without write access, for a directory that may not allow it."""

    def open(self, path: str, *, create: bool = False) -> DiskFile:
        assert not create
        return DiskFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
