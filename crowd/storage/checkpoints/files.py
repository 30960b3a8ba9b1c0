"""Naming and I/O of checkpoint files. The comment at each sync says what depends on it.

A file's suffix encodes its state. It is written as ``.part``, which startup deletes, and is renamed
only once its contents are durable. An invalid file with a final name was therefore corrupted later.
The base checkpoint, below which the log may be compacted, has the suffix ``.floor``, so a single
durable rename both promotes it and obsoletes all older checkpoints.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from crowd.model.errors import (
    CorruptDataError,
    MalformedError,
    NoSpaceError,
    UnsupportedFormatError,
)
from crowd.storage.checkpoints.background import sync_file
from crowd.storage.checkpoints.format import Checkpoint, CheckpointVerifier
from crowd.storage.journal.filesystem import NO_SPACE

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable

    from crowd.storage.checkpoints.format import CheckpointEncoder
    from crowd.storage.journal.interfaces import File, FileSystem

CHECKPOINT_SUFFIX: Final = ".checkpoint"
BASE_SUFFIX: Final = ".floor"
RECEIVED_SUFFIX: Final = ".install"
TEMP_SUFFIX: Final = ".part"
FILE_NAME_PATTERN: Final = re.compile(r"([0-9]{16,19})(\.checkpoint|\.floor|\.install)")

SYNC_EVERY_CHUNKS: Final = 16
"""Sync every 4 MiB, because one large sync at the end would delay the journal's next batch."""


class CheckpointFiles:
    """Operations on the checkpoint files of one directory. Methods may raise OSError."""

    def __init__(
        self, filesystem: FileSystem, directory: str, cluster: str, chunk_bytes: int
    ) -> None:
        self.filesystem = filesystem
        self.directory = directory
        self.cluster = cluster
        self.chunk_bytes = chunk_bytes
        self._temp_files = 0

    def path(self, index: int, suffix: str) -> str:
        return f"{self.directory}/{index:016d}{suffix}"

    def new_temp_path(self) -> str:
        """Return a temporary path that is unique within this process. Reactor thread only."""
        self._temp_files += 1
        return f"{self.directory}/{self._temp_files:016d}{TEMP_SUFFIX}"

    def open(self, checkpoint: Checkpoint) -> tuple[File, str]:
        """Open a checkpoint under its current suffix, and return the file and its path.

        Safe to call from any thread. Raises FileNotFoundError if the checkpoint does not exist.
        """
        # Try every suffix twice, because the file may be renamed concurrently.
        for suffix in (CHECKPOINT_SUFFIX, BASE_SUFFIX, RECEIVED_SUFFIX) * 2:
            path = self.path(checkpoint.index, suffix)
            try:
                return self.filesystem.open(path), path
            except FileNotFoundError:
                pass
        raise FileNotFoundError(f"{self.path(checkpoint.index, CHECKPOINT_SUFFIX)}: no such file")

    def read_and_verify(
        self, file: File, path: str, *, keep: bool
    ) -> Generator[None, None, CheckpointVerifier]:
        """Verify a file chunk by chunk. Raises CorruptDataError or UnsupportedFormatError."""
        # Bypass the page cache, which may hold data that a failed sync never wrote.
        file.drop_page_cache()
        verifier = CheckpointVerifier(path, self.cluster, keep=keep)
        offset = 0
        while data := file.read(self.chunk_bytes, offset):
            verifier.feed(data)
            offset += len(data)
            yield
        verifier.finish()
        return verifier

    def write_temp_file(
        self, path: str, encoder: CheckpointEncoder
    ) -> Generator[None, None, NoSpaceError | None]:
        """Write and sync a checkpoint chunk by chunk. If the disk is full, delete the file."""
        file: File | None = None
        try:
            file = self.filesystem.open(path, create=True)
            # Preallocate the whole file, so that a full disk is detected before any write.
            file.allocate(encoder.size_bytes)
            offset = 0
            for number, chunk in enumerate(encoder, 1):
                file.write(chunk, offset)
                offset += len(chunk)
                yield
                if number % SYNC_EVERY_CHUNKS == 0:
                    sync_file(file)
                    yield
            # Sync before the rename, so that a named checkpoint was complete when written.
            sync_file(file)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            if file is not None:
                self.filesystem.remove(path)
            return NoSpaceError(f"no disk space for a checkpoint of {encoder.size_bytes:,} bytes")
        finally:
            if file is not None:
                file.close()
        return None

    def rename_durably(self, temp_path: str, path: str) -> NoSpaceError | None:
        try:
            self.filesystem.rename(temp_path, path)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            self.filesystem.remove(temp_path)
            return NoSpaceError(f"no disk space to create {path}")
        # Sync before reporting success, because the log may be compacted right after.
        self.filesystem.sync_directory(self.directory)
        return None

    def mark_as_log_start(self, index: int, suffix: str) -> None:
        """Durably rename a checkpoint to mark that the log below its index may be deleted."""
        self.filesystem.rename(self.path(index, suffix), self.path(index, BASE_SUFFIX))
        # Sync before the log is compacted and older checkpoints are deleted. Otherwise a restart
        # could find an older base, and send followers a checkpoint that the log no longer reaches.
        self.filesystem.sync_directory(self.directory)

    def remove(self, names: Iterable[str]) -> None:
        """Delete the named files, ignoring those that do not exist."""
        present = set(self.filesystem.list_directory(self.directory))
        for name in names:
            if name in present:
                self.filesystem.remove(f"{self.directory}/{name}")
        # No sync is needed: a file that reappears after a crash is deleted at startup.

    def file_names(self, index: int) -> tuple[str, ...]:
        """Return both names that the checkpoint at `index` can have: regular or compaction base."""
        return tuple(f"{index:016d}{suffix}" for suffix in (CHECKPOINT_SUFFIX, BASE_SUFFIX))


def verify_received_file(
    files: CheckpointFiles, file: File, path: str, digest: bytes, total: int
) -> Generator[None, None, Checkpoint | MalformedError]:
    """Read back a checkpoint from a peer, and check it against the announced digest and size."""
    try:
        verifier = yield from files.read_and_verify(file, path, keep=False)
    except (CorruptDataError, UnsupportedFormatError) as error:
        return MalformedError(f"the received checkpoint is invalid: {error}")
    checkpoint = verifier.finish()
    if (checkpoint.digest, checkpoint.size_bytes) != (digest, total):
        return MalformedError(
            f"received checkpoint {checkpoint.digest.hex()} of {checkpoint.size_bytes} bytes; "
            f"expected {digest.hex()} of {total}"
        )
    return checkpoint
