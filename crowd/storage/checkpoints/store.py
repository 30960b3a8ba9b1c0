"""Checkpoint store: writes, retains, sends, receives and scrubs snapshots of the replicated state.

The store runs in the reactor thread. Its file I/O runs in a shared background thread, in short
steps so that no task occupies that thread for long. Invariants:

- Every checkpoint in `checkpoints` was complete and durably named when it was first listed.
- A checkpoint is listed only once the log is durable up to its index, so a restart never finds a
  state that is ahead of the log.
- `base`, the checkpoint below which the log may be deleted, advances only once the change is
  durable, so no restart uses an older one.
- `base` never exceeds the index passed to `allow_compaction_to`.
"""

from __future__ import annotations

from collections import Counter
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.logger import Logger

from crowd.model.errors import CorruptDataError, NoSpaceError, StorageFailedError
from crowd.storage.checkpoints.background import IoThreadJobRunner, StepwiseBackgroundTask
from crowd.storage.checkpoints.files import (
    BASE_SUFFIX,
    CHECKPOINT_SUFFIX,
    FILE_NAME_PATTERN,
    RECEIVED_SUFFIX,
    TEMP_SUFFIX,
    CheckpointDirectory,
)
from crowd.storage.checkpoints.format import (
    CLUSTER_BYTES,
    Checkpoint,
    CheckpointEncoder,
    LastIncludedEntry,
)
from crowd.storage.checkpoints.receiver import CheckpointReceiver
from crowd.storage.checkpoints.retention import checkpoints_to_delete, choose_next_log_start
from crowd.storage.checkpoints.writer import CheckpointWriter
from crowd.storage.journal.sectors import BadSectorTolerantFileSystem

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from crowd.model.errors import FatalError
    from crowd.storage.checkpoints.background import StepwiseJob
    from crowd.storage.journal.format import Entry
    from crowd.storage.journal.interfaces import File, FileSystem, IoExecutor

CHUNK_BYTES: Final = 256 << 10
"""I/O chunk size: about half a millisecond of CPU time and a millisecond of disk time."""
READ_BYTES_MAX: Final = 256 << 10
"""Maximum size of a blocking read in the reactor: one transfer chunk (``crowd.peers.wire``)."""

CorruptionReports = tuple[str, ...]


class CheckpointContents(msgspec.Struct, frozen=True):
    """A loaded checkpoint: the last log entry that it covers, and the serialized state in parts."""

    entry: Entry
    sections: tuple[bytes, ...]


class CheckpointStore:
    """On-disk store of one node's state snapshots.

    ``checkpoints`` are the usable ones, in index order. ``base`` is the one below which the log may
    be compacted, if any. ``received`` is a checkpoint from a peer that is not in use yet, possibly
    because of a crash. ``corruption_reports`` describe the corruption found since startup.

    `on_fatal(error)` is called once if a write or fsync fails, and never from within a call to the
    store. Nothing more is written and the process must exit (invariant I8).
    """

    _log = Logger()

    def __init__(
        self,
        directory: str,
        *,
        cluster: str,
        filesystem: FileSystem,
        background: IoExecutor,
        chunk_bytes: int = CHUNK_BYTES,
    ) -> None:
        """Open the checkpoints in `directory`, which must exist and be locked by its journal.

        Blocks for a few milliseconds to check each file's header and length; the contents are
        verified on load and by scrubbing. Temporary files and obsolete checkpoints are deleted.
        Raises UnsupportedFormatError for a newer format, and StorageFailedError on an I/O error.
        """
        assert len(cluster) < CLUSTER_BYTES, "a cluster's name is a DNS label"
        filesystem = BadSectorTolerantFileSystem(filesystem)
        self._files = CheckpointDirectory(filesystem, directory, cluster, chunk_bytes)
        self._background = IoThreadJobRunner(background, "checkpoint I/O", self._on_fatal_error)
        self.disk = self._background.disk
        self.checkpoints: tuple[Checkpoint, ...] = ()
        self.base: Checkpoint | None = None
        self.received: Checkpoint | None = None
        self.corruption_reports: CorruptionReports = ()
        self._corrupt_files: list[str] = []
        self._compactable_index = self._scrubbed_index = -1
        self._next_base: Checkpoint | None = None  # promotion to base is in flight
        self._writing: CheckpointWriter | None = None
        self._incoming: CheckpointReceiver | None = None
        self._pins: Counter[bytes] = Counter()
        self._readers: dict[bytes, File] = {}
        self._scrubbing = False
        self.on_fatal: Callable[[FatalError], None] = lambda _: None
        try:
            self._scan_directory()
            # A killed process may have left unsynced names. Sync before relying on them.
            filesystem.sync_directory(directory)
        except OSError as error:
            raise StorageFailedError(f"{directory}: could not open checkpoints: {error}") from error
        self._delete_obsolete_checkpoints()

    def _scan_directory(self) -> None:
        files, leftovers = self._files, []
        kept: dict[int, Checkpoint] = {}
        received: list[Checkpoint] = []
        for name in files.filesystem.list_directory(files.directory):
            path = f"{files.directory}/{name}"
            if name.endswith(TEMP_SUFFIX):
                leftovers.append(path)
            if (match := FILE_NAME_PATTERN.fullmatch(name)) is None:
                continue
            try:
                checkpoint = files.read_metadata(path, int(match[1]))
            except CorruptDataError as error:
                self._report_corruption(str(error))
                self._corrupt_files.append(path)
                continue
            if match[2] == RECEIVED_SUFFIX:
                received.append(checkpoint)
                continue
            kept[checkpoint.index] = checkpoint
            if match[2] == BASE_SUFFIX and (
                self.base is None or self.base.index < checkpoint.index
            ):
                self.base = checkpoint
        self.checkpoints = tuple(kept[index] for index in sorted(kept))
        received.sort(key=lambda checkpoint: checkpoint.index)
        # A received checkpoint is obsolete if a local one caught up with it during the transfer.
        if received and received[-1].index > max(kept, default=-1):
            self.received = msgspec.structs.replace(received.pop(), installed=False)
        files.remove(leftovers + [files.path(each.index, RECEIVED_SUFFIX) for each in received])

    @property
    def newest(self) -> Checkpoint | None:
        return self.checkpoints[-1] if self.checkpoints else None

    @property
    def is_writing(self) -> bool:
        return self._writing is not None

    def load(self, checkpoint: Checkpoint) -> CheckpointContents:
        """Read, verify and return a checkpoint's contents. Blocks for about 2 ms per MiB.

        If the checkpoint is corrupt, it is dropped from the store and CorruptDataError is raised with
        the file and offset. Raises StorageFailedError on an I/O error.
        """
        try:
            file, path = self._files.open(checkpoint)
            try:
                reading = self._files.read_and_verify(file, path, keep_contents=True)
                while True:
                    next(reading)
            except StopIteration as end:
                verifier = end.value
            finally:
                file.close()
        except CorruptDataError as error:
            self._mark_corrupt(checkpoint, str(error))
            raise
        except OSError as error:
            raise StorageFailedError(
                f"could not read the checkpoint at {checkpoint.index}: {error}"
            ) from error
        command, *sections = verifier.bodies
        return CheckpointContents((command, checkpoint.index, checkpoint.term), tuple(sections))

    def write_checkpoint(
        self,
        last_entry: LastIncludedEntry,
        entry: Entry,
        sections: Sequence[bytes],
        *,
        is_log_durable: Callable[[], bool],
        on_written: Callable[[Checkpoint | NoSpaceError], None],
    ) -> None:
        """Write `sections`, the serialized replicated state, as a checkpoint. One at a time.

        `entry` is the log entry at the checkpoint's index. `is_log_durable()` returns whether the
        log is durable up to that index; it is checked once the file is written and on every
        `finalize_checkpoint_if_log_synced`.

        `on_written` receives the checkpoint once it is durable and listed, or NoSpaceError if the
        disk is full and nothing changed. It is not called if a received one is installed first.
        """
        assert self._writing is None, "one at a time"
        assert entry[1:] == (last_entry.index, last_entry.term)
        assert self.newest is None or last_entry.index > self.newest.index
        files = self._files
        encoder = CheckpointEncoder(
            last_entry, files.cluster, (entry[0], *sections), files.chunk_bytes
        )
        done = partial(self._on_checkpoint_written, on_written)
        self._writing = CheckpointWriter(files, self._background, encoder, is_log_durable, done)

    def finalize_checkpoint_if_log_synced(self) -> None:
        """Finish a written checkpoint that was waiting for its log entries to become durable."""
        if self._writing is not None:
            self._writing.finalize_checkpoint_if_log_synced()

    def _on_checkpoint_written(
        self,
        on_written: Callable[[Checkpoint | NoSpaceError], None],
        result: Checkpoint | NoSpaceError,
    ) -> None:
        self._writing = None
        if isinstance(result, Checkpoint):
            self.checkpoints += (result,)
            self._remove_corrupt_files(
                except_path=self._files.path(result.index, CHECKPOINT_SUFFIX)
            )
            self._delete_obsolete_checkpoints()
            self._advance_log_start()
        on_written(result)

    def allow_compaction_to(self, index: int) -> None:
        """Permit log compaction up to `index`; it is deferred while a checkpoint is being sent."""
        self._compactable_index = max(self._compactable_index, index)
        self._advance_log_start()

    def _advance_log_start(self) -> None:
        if self._next_base is not None or self._pins:
            return
        base = None if self.base is None else self.base.index
        index = choose_next_log_start(
            [kept.index for kept in self.checkpoints], base, self._compactable_index
        )
        if index is None:
            return
        self._next_base = next(kept for kept in self.checkpoints if kept.index == index)
        self._background.submit_job(
            "mark a checkpoint for log compaction",
            partial(self._files.mark_log_compactable_below, index, CHECKPOINT_SUFFIX),
            partial(self._on_new_log_start_durable, self._next_base),
        )

    def _on_new_log_start_durable(self, checkpoint: Checkpoint, _: None) -> None:
        self._next_base = None
        if checkpoint in self.checkpoints:  # not found corrupt or superseded in the meantime
            self.base = checkpoint
        self._delete_obsolete_checkpoints()
        self._advance_log_start()

    def _delete_obsolete_checkpoints(self) -> None:
        if self._next_base is not None:
            return  # the new base must not be deleted; this is called again once it is durable
        base = None if self.base is None else self.base.index
        indices = checkpoints_to_delete([kept.index for kept in self.checkpoints], base)
        obsolete = [kept for kept in self.checkpoints if kept.index in indices]
        if not obsolete:
            return
        self.checkpoints = tuple(kept for kept in self.checkpoints if kept not in obsolete)
        self._remove_files(
            path for each in obsolete for path in self._files.possible_file_paths(each)
        )

    def _remove_files(self, paths: Iterable[str]) -> None:
        self._background.submit_job(
            "remove a checkpoint", partial(self._files.remove, tuple(paths))
        )

    def pin(self, checkpoint: Checkpoint) -> None:
        """Open a checkpoint for sending to a follower, and pause log compaction until `unpin`.

        Every call needs a matching `unpin`. Raises StorageFailedError if the file cannot be opened.
        """
        if checkpoint.digest not in self._readers:
            try:
                self._readers[checkpoint.digest], _ = self._files.open(checkpoint)
            except OSError as error:
                raise StorageFailedError(f"could not open a checkpoint: {error}") from error
        self._pins[checkpoint.digest] += 1

    def unpin(self, checkpoint: Checkpoint) -> None:
        self._pins[checkpoint.digest] -= 1
        if not self._pins[checkpoint.digest]:
            del self._pins[checkpoint.digest]
            self._readers.pop(checkpoint.digest).close()
            self._advance_log_start()

    def read(self, checkpoint: Checkpoint, offset: int, size_bytes: int) -> bytes:
        """Read bytes of a checkpoint opened with `pin`. The receiving peer verifies them.

        Blocks for one read of at most `READ_BYTES_MAX`. Raises StorageFailedError.
        """
        assert size_bytes <= READ_BYTES_MAX
        try:
            return self._readers[checkpoint.digest].read(size_bytes, offset)
        except OSError as error:
            raise StorageFailedError(f"could not read a checkpoint: {error}") from error

    def start_receiving(self, sha256: bytes, total_bytes: int) -> CheckpointReceiver:
        """Start receiving the checkpoint file that a peer announced; cancel any earlier transfer.

        Raises MalformedError if `total_bytes` is not a possible size.
        """
        incoming = CheckpointReceiver(
            self._files, self._background, sha256, total_bytes, self._on_checkpoint_received
        )
        if self._incoming is not None:
            self._incoming.cancel()
        self._incoming = incoming
        return incoming

    def adopt_received_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Record that the node's state and log now start from the checkpoint that a peer sent.

        The log may be compacted below it, and all other checkpoints are deleted. If the process
        exits before this is durable, the next startup finds the checkpoint in ``received`` again.
        """
        assert checkpoint == self.received
        if self._writing is not None:
            self._writing.cancel()
            self._writing = None
        old = self.checkpoints
        self.received = None
        self.base = msgspec.structs.replace(checkpoint, installed=True)
        self.checkpoints = (self.base,)
        self._compactable_index = max(self._compactable_index, checkpoint.index)
        self._background.submit_job(
            "install a checkpoint",
            partial(self._files.mark_log_compactable_below, checkpoint.index, RECEIVED_SUFFIX),
        )
        base_path = self._files.path(checkpoint.index, BASE_SUFFIX)
        paths = {path for kept in old for path in self._files.possible_file_paths(kept)}
        self._remove_files(sorted(paths - {base_path}))
        self._remove_corrupt_files(except_path=base_path)

    def discard_received_checkpoint(self) -> None:
        if self.received is not None:
            self._remove_files([self._files.path(self.received.index, RECEIVED_SUFFIX)])
            self.received = None

    def _on_checkpoint_received(self, checkpoint: Checkpoint) -> None:
        if self.received is not None and self.received.index != checkpoint.index:
            self.discard_received_checkpoint()
        self.received = checkpoint
        self._incoming = None

    def scrub_next_checkpoint(self, on_scrubbed: Callable[[CorruptionReports], None]) -> None:
        """Verify the next checkpoint on disk, in rotation. Only one call may be in flight.

        `on_scrubbed` receives descriptions of any corruption, or an empty tuple. A corrupt
        checkpoint is dropped from the store, and its file is deleted once another one exists.
        """
        assert not self._scrubbing
        if not self.checkpoints:
            self.disk.call_soon(partial(on_scrubbed, ()))
            return
        later = [kept for kept in self.checkpoints if kept.index > self._scrubbed_index]
        checkpoint = (later or self.checkpoints)[0]
        self._scrubbed_index = checkpoint.index
        self._scrubbing = True
        StepwiseBackgroundTask(
            self._background,
            "scrub a checkpoint",
            self._verify_on_disk(checkpoint),
            partial(self._on_checkpoint_verified, checkpoint, on_scrubbed),
        )

    def _verify_on_disk(self, checkpoint: Checkpoint) -> StepwiseJob[str]:
        """Verify a checkpoint file step by step; return a description of its corruption, or ""."""
        path = self._files.path(checkpoint.index, CHECKPOINT_SUFFIX)
        try:
            file, path = self._files.open(checkpoint)
            with closing(file):
                yield from self._files.read_and_verify(file, path, keep_contents=False)
        except CorruptDataError as error:
            return str(error)
        except OSError as error:  # treat an unreadable sector as corruption
            return f"{error} at {path}"
        return ""

    def _on_checkpoint_verified(
        self,
        checkpoint: Checkpoint,
        on_scrubbed: Callable[[CorruptionReports], None],
        corruption_found: str | None,
    ) -> None:
        self._scrubbing = False
        if not corruption_found or checkpoint not in self.checkpoints:
            on_scrubbed(())  # intact, or already obsolete
            return
        self._mark_corrupt(checkpoint, corruption_found)
        on_scrubbed((corruption_found,))

    def _report_corruption(self, report: str) -> None:
        self._log.error("ignoring a corrupt checkpoint: {place}", place=report)
        self.corruption_reports += (report,)

    def _mark_corrupt(self, checkpoint: Checkpoint, report: str) -> None:
        self._report_corruption(report)
        if checkpoint == self.received:
            self.discard_received_checkpoint()
            return
        self.checkpoints = tuple(kept for kept in self.checkpoints if kept != checkpoint)
        if self.base == checkpoint:
            self.base = None  # until log compaction reaches another checkpoint
        self._corrupt_files += self._files.possible_file_paths(checkpoint)
        if self.checkpoints:
            self._remove_corrupt_files()

    def _remove_corrupt_files(self, except_path: str = "") -> None:
        """Delete corrupt checkpoint files, except `except_path`, which is now a new, valid file."""
        paths = [path for path in self._corrupt_files if path != except_path]
        self._corrupt_files = []
        if paths:
            self._remove_files(paths)

    def close(self) -> None:
        """Close files and suppress further callbacks. The caller then closes the I/O thread."""
        if self._incoming is not None:
            self._incoming.cancel()
        self._background.closed = True
        for reader in self._readers.values():
            reader.close()
        self._readers.clear()
        self._pins.clear()

    def _on_fatal_error(self, error: FatalError) -> None:
        self._log.critical("checkpoint storage failed: {error}", error=error)
        self.on_fatal(error)
