"""Interfaces for the journal's dependencies: a file system and an I/O thread.

The real implementations and the test fakes pass the same contract tests.

Durability model: a file's data is durable once its `sync` returns, and its name once
`sync_directory` returns for its directory. An earlier crash may keep, lose or garble any part of an
unsynced write, but never changes bytes outside that write's range (SQLite calls this powersafe
overwrite).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable

Succeeded = bool


class Lock(Protocol):
    def close(self) -> None:
        """Release the lock."""


class File(Protocol):
    """An open file. Any method may raise OSError. Threads may read while one thread writes."""

    def read(self, size_bytes: int, offset: int) -> bytes:
        """Read `size_bytes` at `offset`. The result is shorter only at the end of the file."""

    def write(self, data: bytes, offset: int) -> None:
        """Write all of `data` without syncing. After an error, any part of it may be written."""

    def allocate(self, total_bytes: int) -> None:
        """Extend the file with zeros to at least this length, and reserve the disk space."""

    def truncate(self, total_bytes: int) -> None:
        """Shorten the file to this length, or extend it with a hole. Does not sync."""

    def sync(self) -> None:
        """Make the file's data and length durable."""

    def drop_page_cache(self) -> None:
        """Evict synced data from the page cache, so that the next read goes to the disk."""

    def size(self) -> int:
        """Return the file's length in bytes."""

    def is_still_at_path(self, path: str) -> bool:
        """Return whether `path` still refers to this file, which may have been moved or deleted."""

    def close(self) -> None:
        """Close the file. Does not sync."""


class FileSystem(Protocol):
    """File system operations on absolute paths. Any method may raise OSError."""

    def make_directory(self, path: str) -> None:
        """Durably create the directory and any missing parents, unless it already exists."""

    def list_directory(self, path: str) -> list[str]:
        """Return the names of a directory's files, sorted."""

    def open(self, path: str, *, create: bool = False) -> File:
        """Open a file for reading and writing. `create` creates or truncates it."""

    def rename(self, old: str, new: str) -> None:
        """Rename a file, replacing any existing target. Does not sync."""

    def remove(self, path: str) -> None:
        """Delete a file. Does not sync. Raises FileNotFoundError if it does not exist."""

    def sync_directory(self, path: str) -> None:
        """Make the directory's entries durable."""

    def lock(self, path: str) -> Lock:
        """Lock a file and write the PID to it. Raises DataDirectoryError if already locked."""


class IoExecutor(Protocol):
    """A single thread that runs jobs in submission order."""

    def submit[T](
        self, job: Callable[[], T], on_result: Callable[[T | BaseException], None]
    ) -> None:
        """Run `job` in the thread; later, pass on its result or exception in the reactor."""

    def call_soon(self, call: Callable[[], object]) -> None:
        """Schedule `call` in the reactor's next iteration, so that log appends can be batched."""

    def close(self) -> None:
        """Wait for submitted jobs and stop the thread. Submitting another job raises an error."""
