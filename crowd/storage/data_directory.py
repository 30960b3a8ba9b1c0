"""Opens a node's journal, checkpoints and dead-letter store, and checks that they are consistent.

The ledger is restored from the newest intact checkpoint, so only the log above it is read at
startup (docs/internals/engine-defects.md, D4 and D5). The journal's lock is acquired first, so a
directory in use by another process is never modified.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from twisted.logger import Logger

from crowd.model.errors import CorruptDataError, FatalError, LogEndsBeforeCheckpointError
from crowd.storage.checkpoints import CHUNK_BYTES, CheckpointStore
from crowd.storage.journal import open_journal

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.storage.checkpoints import Checkpoint, CheckpointContents
    from crowd.storage.dead_letters import DeadLetterStore
    from crowd.storage.journal import Journal
    from crowd.storage.journal.interfaces import FileSystem, IoExecutor

    _LoadedCheckpoint = tuple[Checkpoint, CheckpointContents]

_log = Logger()


class NodeStorage(NamedTuple):
    """A node's open log, checkpoints and dead letters, and the checkpoint to start from, if any."""

    journal: Journal
    checkpoints: CheckpointStore
    dead_letters: DeadLetterStore
    restored: _LoadedCheckpoint | None


def open_storage(
    directory: str,
    *,
    cluster: str,
    node: str,
    filesystem: FileSystem,
    writer: IoExecutor,
    background: IoExecutor,
    open_dead_letter_store: Callable[[], DeadLetterStore],
    chunk_bytes: int = CHUNK_BYTES,
    **journal_options: object,
) -> NodeStorage:
    """Open a node's data directory, creating it if necessary. Blocks.

    `writer` is the thread that appends to the log, and `background` runs low-priority I/O. A
    snapshot that was fully received but not installed before the node stopped is installed now.

    Raises the errors of `open_journal` and `open_dead_letter_store`, and CorruptDataError if the
    log ends before its own checkpoint or starts after every intact one.
    """
    opened: list[tuple[CheckpointStore, _LoadedCheckpoint | None]] = []

    def open_checkpoints() -> int:
        store = CheckpointStore(
            directory, cluster=cluster, filesystem=filesystem, background=background,
            chunk_bytes=chunk_bytes,
        )  # fmt: skip
        found = _load_newest_intact_checkpoint(store)
        opened.append((store, found))
        return found[0].index if found is not None else 0

    journal = open_journal(
        directory, cluster=cluster, node=node, filesystem=filesystem, writer=writer,
        background=background, checkpoint_index=open_checkpoints, **journal_options,  # type: ignore[arg-type]
    )  # fmt: skip
    ((store, restored),) = opened
    if store.received is not None and (restored is None or restored[0] != store.received):
        # Obsolete: the log advanced before the snapshot was installed.
        store.discard_received_checkpoint()
    try:
        _align_log_with_checkpoint(directory, journal, store, restored)
        dead_letters = open_dead_letter_store()
    except FatalError:
        journal.close()
        raise
    return NodeStorage(journal, store, dead_letters, restored)


def _load_newest_intact_checkpoint(
    store: CheckpointStore,
) -> _LoadedCheckpoint | None:
    received = () if store.received is None else (store.received,)
    for checkpoint in sorted(
        (*store.checkpoints, *received), key=lambda found: found.index, reverse=True
    ):
        try:
            return checkpoint, store.load(checkpoint)
        except CorruptDataError as error:
            _log.error(
                "could not load a checkpoint at startup because it is corrupt: {error}", error=error
            )
    return None


def _align_log_with_checkpoint(
    directory: str,
    journal: Journal,
    store: CheckpointStore,
    restored: _LoadedCheckpoint | None,
) -> None:
    """Check that the log contains the checkpoint's entry, or restart the log from that entry.

    Raises CorruptDataError if the two cannot be reconciled.
    """
    if restored is None:
        if journal.first_index > 1:
            raise CorruptDataError(
                f"the log starts at index {journal.first_index}, but there is no intact checkpoint",
                place=f"{directory}: {', '.join(store.corruption_reports) or 'no checkpoint'}",
            )
        return
    checkpoint, loaded = restored
    index, term = checkpoint.index, checkpoint.term
    within = journal.first_index <= index <= journal.last_index
    if within and journal.term_at(index) == term:
        if not checkpoint.installed:
            journal.discard_entries_below(index)  # as `SnapshotInstaller.install` does
        return
    if not checkpoint.installed:
        # The node stopped after receiving the snapshot but before resetting the log.
        journal.clear()
        journal.add(*loaded.entry)
        return
    problem = (
        f"the log (entries {journal.first_index} to {journal.last_index}) does not contain "
        f"the checkpoint's entry (index {index}, term {term})"
    )
    if index > journal.last_index:
        entries = range(journal.first_index, journal.last_index + 1)
        raise LogEndsBeforeCheckpointError(problem, place=directory, entries=entries)
    raise CorruptDataError(problem, place=directory)
