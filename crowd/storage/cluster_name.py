"""Renaming of a single node's cluster, when its file gains or loses a ``[cluster]`` table.

Without that table, the cluster is named after the node. The name is stored in the metadata file, in
the Raft configuration and in each checkpoint's header, which peers compare with their own name. The
log and the ledger keep the original name, so every member still computes the same state.

While the files are rewritten, the metadata holds both names, separated by a space. That matches no
configuration, so after a crash the next start completes the renaming, to either name.
"""

from __future__ import annotations

from contextlib import closing, suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace
from twisted.logger import Logger

from crowd.model.errors import CorruptDataError, MalformedError, StorageFailedError
from crowd.raft.membership import RaftConfiguration, decode_raft_config, encode_raft_config
from crowd.storage.checkpoints import CHUNK_BYTES
from crowd.storage.checkpoints.files import FILE_NAME_PATTERN, TEMP_SUFFIX
from crowd.storage.checkpoints.format import (
    HEADER_BYTES,
    CheckpointEncoder,
    CheckpointVerifier,
    decode_header,
)
from crowd.storage.journal.metadata_file import open_metadata, read_metadata
from crowd.storage.journal.opening import LOCK_NAME

if TYPE_CHECKING:
    from collections.abc import Collection

    from crowd.storage.journal.interfaces import File, FileSystem
    from crowd.storage.journal.metadata_file import JournalMetadata

_log = Logger()


def adopt_cluster_name(filesystem: FileSystem, directory: str, *, cluster: str, node: str) -> None:
    """Rename a stopped single node's cluster to `cluster`, if either name is the node's. Blocks.

    Any other directory is left for `open_storage` to accept or refuse. Raises StorageFailedError,
    or DataDirectoryError if the directory is in use.
    """
    try:
        metadata = read_metadata(filesystem, directory)
    except OSError, CorruptDataError:
        return
    if _raft_config_if_renamable(metadata, cluster, node) is None:
        return
    try:
        with closing(filesystem.lock(f"{directory}/{LOCK_NAME}")):
            _rename(filesystem, directory, cluster, node)
    except OSError as error:
        raise StorageFailedError(f"{directory}: could not rename the cluster: {error}") from error


def _raft_config_if_renamable(
    metadata: JournalMetadata, cluster: str, node: str
) -> RaftConfiguration | None:
    names = metadata.cluster.split()
    if metadata.cluster == cluster or metadata.node != node or node not in {*names, cluster}:
        return None
    if not metadata.encoded_raft_config:
        return RaftConfiguration(0, 0, ())
    for name in names:
        with suppress(MalformedError):
            raft_config = decode_raft_config(name, metadata.encoded_raft_config)
            # Other members would keep the old name, and reject this node.
            return raft_config if raft_config.names == {node} else None
    return None


def _rename(filesystem: FileSystem, directory: str, cluster: str, node: str) -> None:
    stored = open_metadata(filesystem, directory)
    with closing(stored.file):
        metadata = stored.metadata
        # Again, since the node may have been running until the lock was taken.
        if (raft_config := _raft_config_if_renamable(metadata, cluster, node)) is None:
            return
        old_names = sorted(set(metadata.cluster.split()) - {cluster})
        stored.write(replace(metadata, cluster=" ".join([*old_names, cluster])))
        rename_in_checkpoints(filesystem, directory, old_names, cluster)
        encoded = encode_raft_config(cluster, raft_config) if raft_config.members else b""
        stored.write(replace(metadata, cluster=cluster, encoded_raft_config=encoded))
    _log.info("renamed cluster {old} to {cluster}", old=old_names[0], cluster=cluster)


def rename_in_checkpoints(
    filesystem: FileSystem, directory: str, old_names: Collection[str], cluster: str
) -> None:
    """Durably give the checkpoints of `old_names` the name `cluster`. Raises OSError.

    A corrupt checkpoint is left as it is: new checksums would hide the corruption.
    """
    for file_name in filter(FILE_NAME_PATTERN.fullmatch, filesystem.list_directory(directory)):
        path = f"{directory}/{file_name}"
        for old_name in old_names:
            with suppress(CorruptDataError):
                with closing(filesystem.open(path)) as file:
                    encoder = _reencode(file, path, old_name, cluster)
                _replace_file(filesystem, path, encoder)
    # Sync before the metadata declares the renaming complete.
    filesystem.sync_directory(directory)


def _reencode(file: File, path: str, old_name: str, cluster: str) -> CheckpointEncoder:
    header = decode_header(file.read(HEADER_BYTES, 0), old_name, path)
    verifier = CheckpointVerifier(path, old_name, keep_contents=True)
    for offset in range(0, file.size(), CHUNK_BYTES):
        verifier.feed(file.read(CHUNK_BYTES, offset))
    verifier.finish()
    return CheckpointEncoder(header.last_entry, cluster, verifier.bodies, CHUNK_BYTES)


def _replace_file(filesystem: FileSystem, path: str, encoder: CheckpointEncoder) -> None:
    temp_path, offset = path.rpartition(".")[0] + TEMP_SUFFIX, 0
    with closing(filesystem.open(temp_path, create=True)) as file:
        for chunk in encoder:
            file.write(chunk, offset)
            offset += len(chunk)
        # Sync before the rename, which replaces the only copy.
        file.sync()
    filesystem.rename(temp_path, path)
