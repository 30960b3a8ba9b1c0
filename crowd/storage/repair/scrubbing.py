"""Background checksum verification, which finds corruption in rarely read log and checkpoints."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from crowd.model.errors import CorruptEntryError

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.storage.checkpoints import CheckpointStore
    from crowd.storage.journal import Journal, ScrubResult


@dataclass(eq=False)
class ScrubScheduler:
    """Scheduler of background checksum verification for the log and the checkpoints.

    Each step verifies a chunk of the log; every `checkpoints_every`-th step verifies a checkpoint.
    """

    _journal: Journal
    _store: CheckpointStore
    _on_corrupt_entry: Callable[[CorruptEntryError], object]
    checkpoints_every: int
    _steps: int = 0
    _busy: bool = False

    def scrub_next_chunk(self, *, verify_checkpoint_not_log: bool) -> None:
        """Start verifying the checksums of the next 512 KiB of the log, or of one checkpoint file.

        It does nothing while the previous call's work is running. `verify_checkpoint_not_log` selects a
        checkpoint, after a follower rejected one as corrupt. Reactor thread only.
        """
        if self._busy:
            return
        self._busy = True
        self._steps += 1
        if self._steps % self.checkpoints_every and not verify_checkpoint_not_log:
            self._journal.scrub_next_chunk(self._on_log_scrubbed)
        else:
            self._store.scrub_next_checkpoint(self._on_checkpoint_scrubbed)

    def _on_log_scrubbed(self, result: ScrubResult) -> None:
        self._busy = False
        for corruption in result.corrupt_ranges:
            for index in range(corruption.first_index, corruption.last_index + 1):
                detail = "the background scrub found a corrupt log entry"
                self._on_corrupt_entry(
                    CorruptEntryError(detail, place=corruption.place, index=index)
                )

    def _on_checkpoint_scrubbed(self, _: object) -> None:
        self._busy = False  # the store has logged any corrupt checkpoint and stopped using it
