"""Discovers a directory's checkpoints at startup.

Only each file's header and length are checked here, which blocks the reactor for a few
milliseconds. The contents are verified on load and by the scrubber.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.model.errors import StorageFailedError
from crowd.storage.checkpoints.files import (
    BASE_SUFFIX,
    FILE_NAME_PATTERN,
    RECEIVED_SUFFIX,
    TEMP_SUFFIX,
    CheckpointFiles,
)
from crowd.storage.checkpoints.format import (
    CLUSTER_BYTES,
    DIGEST_BYTES,
    HEADER_BYTES,
    Checkpoint,
    decode_header,
)
from crowd.storage.checkpoints.store import CheckpointDirectoryScan, CheckpointStore
from crowd.storage.journal.sectors import BadSectorTolerantFileSystem

if TYPE_CHECKING:
    from crowd.storage.journal.interfaces import FileSystem, IoExecutor

CHUNK_BYTES: Final = 256 << 10
"""I/O chunk size: about half a millisecond of CPU time and a millisecond of disk time."""


def open_checkpoint_store(
    directory: str,
    *,
    cluster: str,
    filesystem: FileSystem,
    background: IoExecutor,
    chunk_bytes: int = CHUNK_BYTES,
) -> CheckpointStore:
    """Open the checkpoints in `directory`, which must exist and be locked by its journal.

    Temporary files and obsolete checkpoints are deleted. A checkpoint with an invalid header or
    length is ignored and listed in ``corruption_reports``. Blocks; later I/O runs on `background`.
    Raises UnsupportedFormatError for a newer format, and StorageFailedError on an I/O error.
    """
    assert len(cluster) < CLUSTER_BYTES, "a cluster's name is a DNS label"
    filesystem = BadSectorTolerantFileSystem(filesystem)
    files = CheckpointFiles(filesystem, directory, cluster, chunk_bytes)
    try:
        found = _scan_directory(files)
        # A killed process may have left unsynced names. Make them durable before relying on them.
        filesystem.sync_directory(directory)
    except OSError as error:
        raise StorageFailedError(f"{directory}: could not open checkpoints: {error}") from error
    return CheckpointStore(files, background, found)


def _scan_directory(files: CheckpointFiles) -> CheckpointDirectoryScan:
    found = CheckpointDirectoryScan([], None, None, [], [])
    kept: dict[int, Checkpoint] = {}
    received: list[Checkpoint] = []
    leftovers = []
    for name in files.filesystem.list_directory(files.directory):
        if name.endswith(TEMP_SUFFIX):
            leftovers.append(name)
        if (match := FILE_NAME_PATTERN.fullmatch(name)) is None:
            continue
        checkpoint = _read_checkpoint_metadata(files, name, int(match[1]))
        if isinstance(checkpoint, str):
            found.corruption_reports.append(checkpoint)
            found.corrupt_files.append(name)
        elif match[2] == RECEIVED_SUFFIX:
            received.append(checkpoint)
        else:
            kept[checkpoint.index] = checkpoint
            if match[2] == BASE_SUFFIX and (
                found.base is None or found.base.index < checkpoint.index
            ):
                found.base = checkpoint
    found.kept = [kept[index] for index in sorted(kept)]
    if received:
        received.sort(key=lambda checkpoint: checkpoint.index)
        newest = received.pop()
        # A received checkpoint is obsolete if a local one caught up with it during the transfer.
        if not found.kept or newest.index > found.kept[-1].index:
            found.received = msgspec.structs.replace(newest, installed=False)
        else:
            received.append(newest)
    leftovers += [f"{checkpoint.index:016d}{RECEIVED_SUFFIX}" for checkpoint in received]
    files.remove(leftovers)
    return found


def _read_checkpoint_metadata(files: CheckpointFiles, name: str, index: int) -> Checkpoint | str:
    """Return a checkpoint file's metadata, or an error message with the location."""
    path = f"{files.directory}/{name}"
    with closing(files.filesystem.open(path)) as file:
        size_bytes = file.size()
        header = decode_header(file.read(HEADER_BYTES, 0), files.cluster)
        if isinstance(header, str):
            return f"{header} at {path}, offset 0"
        position = header.position
        if position.index != index:
            return f"checkpoint index {position.index} does not match the file name at {path}, offset 0"
        if header.size_bytes != size_bytes:
            what = (
                f"wrong checkpoint size: found {size_bytes:,} bytes; expected {header.size_bytes:,}"
            )
            return f"{what} at {path}, offset {min(size_bytes, header.size_bytes)}"
        digest = file.read(DIGEST_BYTES, size_bytes - DIGEST_BYTES)
    return position.to_checkpoint(size_bytes, digest)
