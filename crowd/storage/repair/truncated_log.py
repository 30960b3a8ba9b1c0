"""Makes a data directory agree with a log that lost its end, for ``crowd recover --partial``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.model.errors import CorruptDataError, LogEndsBeforeCheckpointError, TruncatedLogError
from crowd.storage.checkpoints import CHUNK_BYTES, CheckpointStore
from crowd.storage.checkpoints.files import BASE_SUFFIX, RECEIVED_SUFFIX, CheckpointDirectory
from crowd.storage.journal.length_marker import remove_length_marker
from crowd.storage.journal.shutdown_marker import remove_shutdown_marker
from crowd.storage.repair.offline_node import SynchronousIoExecutor

if TYPE_CHECKING:
    from crowd.storage.journal.interfaces import FileSystem


def accept_truncated_log(
    filesystem: FileSystem, directory: str, cluster: str, error: TruncatedLogError
) -> None:
    """Remove the evidence that `error` reports. The caller must hold the directory's lock.

    Raises CorruptDataError, and keeps every checkpoint, if no state could be rebuilt afterwards.
    """
    remove_length_marker(filesystem, directory)
    remove_shutdown_marker(filesystem, directory)
    if not isinstance(error, LogEndsBeforeCheckpointError):
        return
    store = CheckpointStore(
        directory, cluster=cluster, filesystem=filesystem, background=SynchronousIoExecutor()
    )
    later = [each for each in store.checkpoints if each.index >= error.entries.stop]
    new_start = None
    if error.entries.start > 1:  # otherwise the log needs no checkpoint
        within = [each for each in store.checkpoints if each.index in error.entries]
        if within:
            store.load(within[-1])
        elif store.base is not None and store.base in later:
            store.load(new_start := store.base)
            later.remove(new_start)
        else:
            problem = "the log was truncated, and no intact checkpoint precedes its end"
            raise CorruptDataError(problem, place=directory)
    files = CheckpointDirectory(filesystem, directory, cluster, CHUNK_BYTES)
    files.remove(path for each in later for path in files.possible_file_paths(each))
    filesystem.sync_directory(directory)  # a later checkpoint would make a received one obsolete
    if new_start is not None:
        # The log restarts from a received checkpoint. The audit then lists what is missing.
        index = new_start.index
        filesystem.rename(files.path(index, BASE_SUFFIX), files.path(index, RECEIVED_SUFFIX))
        filesystem.sync_directory(directory)
