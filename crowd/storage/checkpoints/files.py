"""Naming and I/O of checkpoint files. The comment at each sync says what depends on it.

A file's suffix encodes its state. It is written as ``.part``, which startup deletes, and is renamed
only once its contents are durable. An invalid file with a final name was therefore corrupted later.
The base checkpoint, below which the log may be compacted, has the suffix ``.floor``, so a single
durable rename both promotes it and obsoletes all older checkpoints.
"""

from __future__ import annotations

import re
from contextlib import closing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from crowd.model.errors import CorruptDataError, NoSpaceError
from crowd.storage.checkpoints.background import sync_file
from crowd.storage.checkpoints.format import (
    DIGEST_BYTES,
    HEADER_BYTES,
    Checkpoint,
    CheckpointVerifier,
    decode_header,
)
from crowd.storage.journal.filesystem import NO_SPACE

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.storage.checkpoints.background import StepwiseJob
    from crowd.storage.checkpoints.format import CheckpointEncoder
    from crowd.storage.journal.interfaces import File, FileSystem

CHECKPOINT_SUFFIX: Final = ".checkpoint"
BASE_SUFFIX: Final = ".floor"
RECEIVED_SUFFIX: Final = ".install"
TEMP_SUFFIX: Final = ".part"
FILE_NAME_PATTERN: Final = re.compile(r"([0-9]{16,19})(\.checkpoint|\.floor|\.install)")

SYNC_EVERY_CHUNKS: Final = 16
"""Sync every 4 MiB, because one large sync at the end would delay the journal's next batch."""

type OpenFileAndPath = tuple[File, str]


@dataclass(eq=False)
class CheckpointDirectory:
    """Operations on the checkpoint files of one directory. Methods may raise OSError."""

    filesystem: FileSystem
    directory: str
    cluster: str
    chunk_bytes: int
    _temp_files: int = 0

    def path(self, index: int, suffix: str) -> str:
        return f"{self.directory}/{index:016d}{suffix}"

    def possible_file_paths(self, checkpoint: Checkpoint) -> list[str]:
        """Return the paths of a checkpoint before and after the log may be compacted up to it."""
        return [self.path(checkpoint.index, suffix) for suffix in (CHECKPOINT_SUFFIX, BASE_SUFFIX)]

    def new_temp_path(self) -> str:
        """Return a temporary path that is unique within this process. Reactor thread only."""
        self._temp_files += 1
        return self.path(self._temp_files, TEMP_SUFFIX)

    def open(self, checkpoint: Checkpoint) -> OpenFileAndPath:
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

    def read_metadata(self, path: str, expected_index: int) -> Checkpoint:
        """Check a file's header and length, but not its contents. Raises CorruptDataError."""
        with closing(self.filesystem.open(path)) as file:
            size_bytes = file.size()
            header = decode_header(file.read(HEADER_BYTES, 0), self.cluster, path)
            if header.last_entry.index != expected_index:
                raise CorruptDataError(
                    f"checkpoint index {header.last_entry.index} does not match the file name",
                    place=f"{path}, offset 0",
                )
            if header.size_bytes != size_bytes:
                raise CorruptDataError(
                    f"wrong checkpoint size: found {size_bytes:,} bytes; expected {header.size_bytes:,}",
                    place=f"{path}, offset {min(size_bytes, header.size_bytes)}",
                )
            return header.to_checkpoint_metadata(file.read(DIGEST_BYTES, size_bytes - DIGEST_BYTES))

    def read_and_verify(
        self, file: File, path: str, *, keep_contents: bool
    ) -> StepwiseJob[CheckpointVerifier]:
        """Verify a file chunk by chunk. Raises CorruptDataError or UnsupportedFormatError."""
        # Bypass the page cache, which may hold data that a failed sync never wrote.
        file.drop_page_cache()
        verifier = CheckpointVerifier(path, self.cluster, keep_contents=keep_contents)
        offset = 0
        while data := file.read(self.chunk_bytes, offset):
            verifier.feed(data)
            offset += len(data)
            yield
        verifier.finish()
        return verifier

    def write_temp_file(
        self, path: str, encoder: CheckpointEncoder
    ) -> StepwiseJob[NoSpaceError | None]:
        """Write and sync a checkpoint chunk by chunk. If the disk is full, delete the file."""
        file: File | None = None
        size_bytes = encoder.header.size_bytes
        try:
            file = self.filesystem.open(path, create=True)
            # Preallocate the whole file, so that a full disk is detected before any write.
            file.allocate(size_bytes)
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
            return NoSpaceError(f"no disk space for a checkpoint of {size_bytes:,} bytes")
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

    def mark_log_compactable_below(self, index: int, old_file_suffix: str) -> None:
        """Durably rename a checkpoint to mark that the log below its index may be deleted."""
        self.filesystem.rename(self.path(index, old_file_suffix), self.path(index, BASE_SUFFIX))
        # Sync before the log is compacted and older checkpoints are deleted. Otherwise a restart
        # could find an older base, and send followers a checkpoint that the log no longer reaches.
        self.filesystem.sync_directory(self.directory)

    def remove(self, paths: Iterable[str]) -> None:
        """Delete checkpoint files, ignoring those that do not exist."""
        present = set(self.filesystem.list_directory(self.directory))
        for path in paths:
            if path.rpartition("/")[2] in present:
                self.filesystem.remove(path)
        # No sync is needed: a file that reappears after a crash is deleted at startup.
