"""Writes a checkpoint to disk as its chunks arrive from a peer.

The checkpoint is accepted once it has been read back from disk and matches the announced digest and
size. ``crowd.storage.snapshot_transfer`` implements the protocol.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.model.errors import (
    CorruptDataError,
    MalformedError,
    NoSpaceError,
    UnsupportedFormatError,
)
from crowd.storage.checkpoints.background import StepwiseBackgroundTask, sync_file
from crowd.storage.checkpoints.files import RECEIVED_SUFFIX, SYNC_EVERY_CHUNKS
from crowd.storage.checkpoints.format import SIZE_BYTES_MIN, Checkpoint
from crowd.storage.journal.filesystem import NO_SPACE

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.storage.checkpoints.background import IoThreadJobRunner, StepwiseJob
    from crowd.storage.checkpoints.files import CheckpointDirectory
    from crowd.storage.journal.interfaces import File

PENDING_CHUNKS_MAX: Final = 4
"""Maximum chunks waiting to be written (1 MiB). Matches the sender's window."""
TOTAL_BYTES_MAX: Final = 4 << 30
"""Maximum size of a received checkpoint: enough for a billion log entries at a few bytes each."""

ReceiveResult = Checkpoint | MalformedError | NoSpaceError


@dataclass(eq=False)
class CheckpointReceiver:
    """Receiver that writes one checkpoint from a peer to disk, chunk by chunk.

    ``offset`` counts accepted bytes, ``written`` those on disk, unsynced.
    """

    _files: CheckpointDirectory
    _background: IoThreadJobRunner
    digest: bytes
    total_bytes: int
    _on_received: Callable[[Checkpoint], None]

    def __post_init__(self) -> None:
        if not SIZE_BYTES_MIN <= self.total_bytes <= TOTAL_BYTES_MAX:
            raise MalformedError(
                f"the peer announced a checkpoint of {self.total_bytes:,} bytes; expected "
                f"{SIZE_BYTES_MIN} to {TOTAL_BYTES_MAX:,}"
            )
        self.offset = self.written = self._pending = 0
        self._cancelled = False
        self._task: StepwiseBackgroundTask[ReceiveResult] | None = None
        # The remaining attributes belong to the background thread.
        self._path = self._files.new_temp_path()
        self._file: File | None = None
        self._chunks = 0

    @property
    def is_complete(self) -> bool:
        return self.offset == self.total_bytes

    def add_chunk(
        self, offset: int, data: bytes, on_written: Callable[[int | NoSpaceError], None]
    ) -> None:
        """Accept a chunk, unless it is out of order, the buffer is full or the disk is stalled.

        `on_written` is called with the number of bytes written so far (not synced), or once with
        NoSpaceError, which cancels the transfer. Raises MalformedError if the chunk extends past
        the announced size.
        """
        is_busy = self._pending == PENDING_CHUNKS_MAX or self._background.disk.is_stalled
        if self._cancelled or offset != self.offset or is_busy:
            return
        if offset + len(data) > self.total_bytes:
            raise MalformedError(
                f"a chunk exceeds the announced checkpoint size of {self.total_bytes:,} bytes"
            )
        self._pending += 1
        self.offset += len(data)
        self._background.submit_job(
            "write a received checkpoint",
            partial(self._write_chunk, data, offset),
            partial(self._on_chunk_written, self.offset, on_written),
        )

    def finish(self, on_verified: Callable[[ReceiveResult], None]) -> None:
        """Verify the complete file and durably rename it.

        If the file does not match the announcement, or has the wrong cluster or format, it is
        deleted and `on_verified` receives a MalformedError.
        """
        assert self.is_complete
        assert self._task is None
        self._task = StepwiseBackgroundTask(
            self._background,
            "verify a received checkpoint",
            self._verify_and_rename(),
            partial(self._on_checkpoint_verified, on_verified),
        )

    def cancel(self) -> None:
        """Abort the transfer and delete the partial file. No callback fires afterwards."""
        if self._cancelled:
            return
        self._cancelled = True
        if self._task is None:
            self._schedule_file_removal()
        else:
            self._task.stop()  # `_on_checkpoint_verified` then deletes the file

    def _on_chunk_written(
        self,
        offset: int,
        on_written: Callable[[int | NoSpaceError], None],
        result: NoSpaceError | None,
    ) -> None:
        self._pending -= 1
        if self._cancelled:
            return
        if result is None:
            self.written = offset
        else:
            self.cancel()
        on_written(offset if result is None else result)

    def _on_checkpoint_verified(
        self, on_verified: Callable[[ReceiveResult], None], result: ReceiveResult | None
    ) -> None:
        if self._cancelled:
            self._schedule_file_removal()
            return
        assert result is not None
        self._cancelled = True  # makes a later `cancel` a no-op
        if isinstance(result, Checkpoint):
            self._on_received(result)
        else:
            self._schedule_file_removal()
        on_verified(result)

    def _schedule_file_removal(self) -> None:
        self._background.submit_job("remove a received checkpoint", self._remove_file)

    # --- Background thread --------------------------------------------------------------------

    def _write_chunk(self, data: bytes, offset: int) -> NoSpaceError | None:
        try:
            if self._file is None:
                self._file = self._files.filesystem.open(self._path, create=True)
                self._file.allocate(self.total_bytes)
            self._file.write(data, offset)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            return NoSpaceError(f"no disk space for a checkpoint of {self.total_bytes:,} bytes")
        self._chunks += 1
        if self._chunks % SYNC_EVERY_CHUNKS == 0:
            sync_file(self._file)
        return None

    def _verify_and_rename(self) -> StepwiseJob[ReceiveResult]:
        file = self._file
        assert file is not None
        # Sync before the read-back and the rename, so that the data on disk is what gets verified.
        sync_file(file)
        yield
        try:
            verifier = yield from self._files.read_and_verify(file, self._path, keep_contents=False)
        except (CorruptDataError, UnsupportedFormatError) as error:
            return MalformedError(f"the received checkpoint is invalid: {error}")
        result = verifier.finish()
        if (result.digest, result.size_bytes) != (self.digest, self.total_bytes):
            return MalformedError(
                f"received checkpoint {result.digest.hex()} of {result.size_bytes} bytes; "
                f"expected {self.digest.hex()} of {self.total_bytes}"
            )
        self._close_file()
        path = self._files.path(result.index, RECEIVED_SUFFIX)
        if (no_space := self._files.rename_durably(self._path, path)) is not None:
            return no_space
        self._path = path
        return msgspec.structs.replace(result, installed=False)

    def _remove_file(self) -> None:
        self._close_file()
        self._files.remove([self._path])

    def _close_file(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None
