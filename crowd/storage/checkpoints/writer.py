"""Writing of one checkpoint file: the reactor thread drives it, and an I/O thread executes it.

The file gets its final name only after both its contents and the log entries it covers are durable,
so a restart never finds a ledger that is ahead of the log.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from crowd.storage.checkpoints.background import StepwiseBackgroundTask
from crowd.storage.checkpoints.files import CHECKPOINT_SUFFIX

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.model.errors import NoSpaceError
    from crowd.storage.checkpoints.background import IoThreadJobRunner
    from crowd.storage.checkpoints.files import CheckpointDirectory
    from crowd.storage.checkpoints.format import Checkpoint, CheckpointEncoder


@dataclass(eq=False)
class CheckpointWriter:
    """Task that writes a checkpoint to a temporary file, and renames it once the log is durable.

    It starts at once. `on_written` is called once, unless the task is cancelled.
    """

    _files: CheckpointDirectory
    _background: IoThreadJobRunner
    _encoder: CheckpointEncoder
    _is_log_durable: Callable[[], bool]
    _on_written: Callable[[Checkpoint | NoSpaceError], None]

    def __post_init__(self) -> None:
        self._path = self._files.path(self._encoder.header.last_entry.index, CHECKPOINT_SUFFIX)
        self._temp_path = self._files.new_temp_path()
        self._written = self._renaming = self._cancelled = False
        steps = self._files.write_temp_file(self._temp_path, self._encoder)
        self._task = StepwiseBackgroundTask(
            self._background, "write a checkpoint", steps, self._on_file_written
        )

    def finalize_checkpoint_if_log_synced(self) -> None:
        if not self._written or self._renaming or not self._is_log_durable():
            return
        self._renaming = True
        job = partial(self._files.rename_durably, self._temp_path, self._path)
        self._background.submit_job("rename a checkpoint", job, self._on_file_renamed)

    def cancel(self) -> None:
        """Cancel the checkpoint and delete its file. No callback fires afterwards."""
        self._cancelled = True
        if self._renaming:
            return  # `_on_file_renamed` deletes the file
        if self._written:
            self._remove_file(self._temp_path)
        else:
            self._task.stop()  # `_on_file_written` then deletes the file

    def _on_file_written(self, result: NoSpaceError | None) -> None:
        if self._cancelled:
            self._remove_file(self._temp_path)
        elif result is not None:
            self._on_written(result)
        else:
            self._written = True
            self.finalize_checkpoint_if_log_synced()

    def _on_file_renamed(self, result: NoSpaceError | None) -> None:
        if self._cancelled:
            self._remove_file(self._path)
        else:
            self._on_written(
                result or self._encoder.header.to_checkpoint_metadata(self._encoder.digest)
            )

    def _remove_file(self, path: str) -> None:
        self._background.submit_job("remove a checkpoint", partial(self._files.remove, [path]))
