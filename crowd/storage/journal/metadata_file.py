"""Metadata file that holds the node's identity, term and vote.

The file has two checksummed slots. An update writes and syncs one slot before it touches the other,
and counts as durable only when both have it. If one slot is torn by a crash or corrupted later, the
other therefore still holds every acknowledged update, and an older vote can never reappear (Raft,
figure 2: a server votes at most once per term; pysyncobj defect D8).
"""

from __future__ import annotations

import struct
from contextlib import closing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from google_crc32c import value as crc32c
from twisted.logger import Logger

from crowd.model.codec import pack, unpack
from crowd.model.errors import CorruptDataError, MalformedError
from crowd.storage.journal.filesystem import TEMP_SUFFIX

if TYPE_CHECKING:
    from crowd.storage.journal.interfaces import File, FileSystem

FILE_NAME: Final = "memory"
SLOT_BYTES: Final = 8192
"""Size of each of the two copies of the metadata: two pages, so that they never share a page."""
RAFT_CONFIG_BYTES_MAX: Final = 7 << 10
"""Maximum size of the stored Raft configuration, which in practice stays below 6 KiB."""

_MAGIC: Final = b"\x89crowdM\n"
_FORMAT: Final = 1
_HEADER: Final = struct.Struct("<8sIIQI")  # magic, checksum of what follows, format, sequence, size

_log = Logger()


class JournalMetadata(msgspec.Struct, frozen=True, array_like=True):
    """The node's identity, Raft term and vote, and range of log segments, written as one unit.

    ``first_segment`` and ``last_segment`` give the segments that must exist, so that a missing one
    is detected. A later segment may also exist if it was created just before a crash.
    ``encoded_raft_config`` is the cluster membership, which is opaque to the journal.
    """

    journal_id: bytes
    cluster: str
    node: str
    term: int = 0
    vote: str | None = None
    first_segment: int = 1
    last_segment: int = 0
    encoded_raft_config: bytes = b""


class MetadataCopy(NamedTuple):
    """One of the metadata file's two redundant copies. ``sequence`` counts the updates."""

    sequence: int
    metadata: JournalMetadata


def _encode_metadata_with_checksum(metadata: JournalMetadata, sequence: int) -> bytes:
    body = pack(msgspec.structs.astuple(metadata))
    rest = struct.pack("<IQI", _FORMAT, sequence, len(body)) + body
    data = _MAGIC + struct.pack("<I", crc32c(rest)) + rest
    assert len(data) <= SLOT_BYTES
    return data.ljust(SLOT_BYTES, b"\0")


def _verify_and_decode_metadata(slot: bytes) -> MetadataCopy | None:
    if len(slot) < _HEADER.size:
        return None
    magic, stored, version, sequence, size = _HEADER.unpack_from(slot)
    end = _HEADER.size + size
    if magic != _MAGIC or version != _FORMAT or end > SLOT_BYTES:
        return None
    if crc32c(slot[12:end]) != stored or slot[end:].strip(b"\0"):
        return None
    try:
        return MetadataCopy(sequence, JournalMetadata(*unpack(slot[_HEADER.size : end])))
    except MalformedError, TypeError:
        return None


@dataclass(eq=False)
class MetadataFile:
    """The open file that stores the node's identity, Raft term and vote. Writer thread only."""

    file: File
    metadata: JournalMetadata
    _sequence: int
    _newest_slot: int

    def write(self, metadata: JournalMetadata) -> None:
        """Persist `metadata`. On OSError, either the old or the new value is durable."""
        self._sequence += 1
        data = _encode_metadata_with_checksum(metadata, self._sequence)
        for slot in (1 - self._newest_slot, self._newest_slot):
            self.file.write(data, slot * SLOT_BYTES)
            # Sync each slot before touching the other, so that a crash tears at most one.
            self.file.sync()
        self.metadata = metadata


def create_metadata(
    filesystem: FileSystem, directory: str, metadata: JournalMetadata
) -> MetadataFile:
    """Durably create the metadata file with both redundant copies written. Raises OSError."""
    path = f"{directory}/{FILE_NAME}"
    file = filesystem.open(path + TEMP_SUFFIX, create=True)
    file.write(_encode_metadata_with_checksum(metadata, 1) * 2, 0)
    # Sync before the rename, so that a file with the final name is always complete.
    file.sync()
    filesystem.rename(path + TEMP_SUFFIX, path)
    # Make the name durable before anything depends on this journal's ID.
    filesystem.sync_directory(directory)
    return MetadataFile(file, metadata, 1, 0)


def read_both_metadata_copies(file: File) -> list[MetadataCopy | None]:
    """Return the metadata file's two redundant copies, with None in place of a corrupt one."""
    return [
        _verify_and_decode_metadata(file.read(SLOT_BYTES, slot * SLOT_BYTES)) for slot in (0, 1)
    ]


def read_metadata(filesystem: FileSystem, directory: str) -> JournalMetadata:
    """Read the metadata file without changing it. Raises the same errors as `open_metadata`."""
    path = f"{directory}/{FILE_NAME}"
    with closing(filesystem.open(path)) as file:
        return _newest_intact_copy(read_both_metadata_copies(file), path).metadata


def open_metadata(filesystem: FileSystem, directory: str) -> MetadataFile:
    """Open the metadata file for updates, and rewrite a corrupt or stale copy in it.

    Raises FileNotFoundError if the file is missing, CorruptDataError if both copies are corrupt,
    and OSError.
    """
    path = f"{directory}/{FILE_NAME}"
    file = filesystem.open(path)
    # A killed process may have left writes in the page cache. Sync them, then evict the cache so
    # that only data that is on disk is trusted.
    file.sync()
    file.drop_page_cache()
    copies = read_both_metadata_copies(file)
    if not any(copies):
        file.close()
    newest = _newest_intact_copy(copies, path)
    opened = MetadataFile(file, newest.metadata, newest.sequence, copies.index(newest))
    if copies[0] != copies[1]:
        opened.write(newest.metadata)
        _log.warn(
            "{directory}: repaired one of the two copies of the Raft term and vote",
            directory=directory,
        )
    return opened


def _newest_intact_copy(copies: list[MetadataCopy | None], path: str) -> MetadataCopy:
    if not any(copies):
        raise CorruptDataError(
            "both copies of the Raft term and vote are corrupt", place=f"{path}, offset 0"
        )
    return max(filter(None, copies), key=lambda copy: copy.sequence)
