"""Restores the replicated state from a local checkpoint or from the leader's snapshot.

This replaces pysyncobj's snapshot loading, which can lose acknowledged entries (defects D5, D10).

A node never applies the erasures that a snapshot covers, so it deletes all entries below it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from twisted.logger import Logger

from crowd.model.errors import CorruptDataError, MalformedError
from crowd.replica.hooks import call_hooks

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.replica.components import RaftEngineInterface
    from crowd.storage.checkpoints import Checkpoint, CheckpointContents


class SnapshotInstaller:
    _log = Logger()

    def __init__(self, replica: RaftEngineInterface) -> None:
        self._replica = replica
        self.in_progress: Checkpoint | None = None
        """The snapshot that is restored, but whose log entry is not yet known to be durable."""
        self._installed_index = 0
        self.restored_index = 0
        """The ledger got the entries up to here from a checkpoint."""
        self.installed_hooks: list[Callable[[], None]] = []
        """Called when the leader's snapshot has replaced the ledger's state."""

    @property
    def has_superseded_entries(self) -> bool:
        """Whether entries below an installed snapshot remain on disk until the next compaction."""
        journal = self._replica.journal
        return journal.first_index < self._installed_index or journal.holds_discarded_entries()

    def restore_checkpoint(self, checkpoint: Checkpoint, contents: CheckpointContents) -> None:
        """Replace the ledger's state. Raises CorruptDataError if the checkpoint is invalid."""
        replica, ledger = self._replica, self._replica.ledger
        location = f"checkpoint {checkpoint.index}"
        try:
            ledger.restore(contents.sections)
        except MalformedError as error:
            raise CorruptDataError(str(error), place=location) from error
        if ledger.applied_index != checkpoint.index:
            detail = f"the checkpoint contains the state as of log index {ledger.applied_index}, not {checkpoint.index}"
            raise CorruptDataError(detail, place=location)
        replica.log_clock.advance_to(ledger.log_time_us, replica.clock.seconds())
        replica.compaction.on_ledger_restored()
        replica.rejections.on_ledger_restored()
        self.restored_index = checkpoint.index
        replica.letters.start_payload_consistency_check()

    def install(self, checkpoint: Checkpoint) -> None:
        """Replace this node's state with the leader's snapshot, already verified and on disk."""
        replica = self._replica
        if checkpoint.index <= replica.raft.applied_index:
            replica.store.discard_received_checkpoint()
            return
        contents = replica.store.load(checkpoint)
        self.restore_checkpoint(checkpoint, contents)
        replica.eraser.drop_pending_erasures()
        self._log.info("installed the leader's snapshot at index {index}", index=checkpoint.index)
        call_hooks(self.installed_hooks)
        self.in_progress = checkpoint
        replica.raft.install_snapshot(contents.entry)
        replica.journal.discard_entries_below(checkpoint.index)  # if Raft kept a matching log
        replica.reconfiguration.update_raft_config_from_ledger()
        replica.journal.flush()
        replica.scheduler.schedule_tick()

    def finish_install_if_log_durable(self) -> None:
        """Mark the snapshot as installed once the log that starts with it is durable."""
        snapshot = self.in_progress
        if snapshot is not None and self._replica.journal.durable_index >= snapshot.index:
            self.in_progress, self._installed_index = None, snapshot.index
            self._replica.store.adopt_received_checkpoint(snapshot)
