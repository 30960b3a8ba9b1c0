"""Background scrub that incrementally verifies the log and the checkpoints.

It finds corruption in data that is otherwise never read. The caller of `step` sets the pace, and
``crowd.raft.repairs`` repairs corrupt entries.

Reactor thread only.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.model.errors import DamagedEntryError

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.raft.checkpoints import CheckpointStore
    from crowd.raft.journal import Journal, ScrubResult


class Scrubbing:
    """Alternates between scrubbing the log and checkpoints. `damaged` receives each corrupt entry."""

    def __init__(
        self,
        journal: Journal,
        store: CheckpointStore,
        damaged: Callable[[DamagedEntryError], object],
        *,
        checkpoints_every: int,
    ) -> None:
        """Scrub a checkpoint instead of the log on every `checkpoints_every`-th step."""
        self._journal = journal
        self._store = store
        self._damaged = damaged
        self._every = checkpoints_every
        self._pieces = 0
        self._busy = False

    def step(self, *, doubtful: bool) -> None:
        """Verify the next chunk, unless the previous one is still in progress.

        `doubtful` means that a follower rejected a snapshot as corrupt, and selects a checkpoint.
        """
        if self._busy:
            return
        self._busy = True
        self._pieces += 1
        if self._pieces % self._every and not doubtful:
            self._journal.scrub(self._scrubbed)
        else:
            self._store.scrub(self._checked)

    def _scrubbed(self, result: ScrubResult) -> None:
        self._busy = False
        for flaw in result.flaws:
            for index in range(flaw.first_index, flaw.last_index + 1):
                words = "found by the scrub"
                self._damaged(DamagedEntryError(words, place=flaw.place, index=index))

    def _checked(self, _: object) -> None:
        self._busy = False  # the store has logged any corrupt checkpoint and stopped using it
