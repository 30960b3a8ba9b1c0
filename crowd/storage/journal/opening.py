"""Journal startup: lock the directory, verify the log and clean up after a crash.

This deliberately blocks the reactor, so that nothing is served before the journal is verified.
"""

from __future__ import annotations

import os
import secrets
import time
from contextlib import closing
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.logger import Logger

from crowd.model.errors import (
    CorruptDataError,
    DataDirectoryError,
    NoSpaceError,
    StorageFailedError,
)
from crowd.storage.journal.appender import Appender
from crowd.storage.journal.filesystem import NO_SPACE
from crowd.storage.journal.format import (
    SEGMENT_HEADER_BYTES,
    SEGMENT_SUFFIX,
    LogWriteBatch,
    SegmentHeader,
    encode_segment_header,
    segment_name,
)
from crowd.storage.journal.journal import Journal
from crowd.storage.journal.length_marker import replace_length_marker
from crowd.storage.journal.metadata_file import (
    FILE_NAME,
    JournalMetadata,
    MetadataFile,
    create_metadata,
    open_metadata,
)
from crowd.storage.journal.recovery import RecoveredJournal, recover
from crowd.storage.journal.rewrite import finish_interrupted_erasure
from crowd.storage.journal.sectors import BadSectorTolerantFileSystem

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from crowd.storage.journal.interfaces import File, FileSystem, IoExecutor

SEGMENT_BYTES: Final = 64 << 20
"""Size of a log segment file: about a second of writing. A 20 GiB backlog needs 320 files."""
CACHE_BYTES: Final = 8 << 20
"""Size of the cache of the newest entries: a second at full load, for readers that keep up."""
JOURNAL_ID_BYTES: Final = 16
LOCK_NAME: Final = "lock"
FIRST_ENTRY: Final = (b"\x01", 1, 0)
"""The no-op entry with which pysyncobj starts every log."""

_log = Logger()


def open_journal(  # noqa: PLR0913  keyword-only dependencies and sizes
    directory: str,
    *,
    cluster: str,
    node: str,
    filesystem: FileSystem,
    writer: IoExecutor,
    background: IoExecutor | None = None,
    checkpoint_index: Callable[[], int] = lambda: 0,
    segment_bytes: int = SEGMENT_BYTES,
    cache_bytes: int = CACHE_BYTES,
    monotonic_s: Callable[[], float] = time.perf_counter,
    random_bytes: Callable[[int], bytes] = secrets.token_bytes,
) -> Journal:
    """Open the journal in `directory`, creating it if necessary. Blocks.

    Every segment is verified, except those with a valid index file and no entry above
    `checkpoint_index()`. That function is called once the directory is locked, and returns 0 if
    there is no checkpoint. Every entry of the returned journal is durable, including any that a
    killed process left unsynced.

    `writer` is the thread that appends. `background` verifies checksums and writes index files,
    and defaults to `writer`. The journal closes both. `monotonic_s` is a clock for metrics.

    Raises DataDirectoryError if the directory is in use or belongs to another node or cluster, and
    StorageFailedError on an I/O error. Any corruption other than a torn last batch raises
    CorruptDataError with the file, offset and index, and leaves the log unchanged.
    """
    filesystem = BadSectorTolerantFileSystem(filesystem)
    try:
        filesystem.make_directory(directory)
        lock = filesystem.lock(f"{directory}/{LOCK_NAME}")
    except PermissionError as error:
        detail = f"user {os.geteuid()} has no write permission for the data directory"
        raise DataDirectoryError(
            f"{directory}: {detail}; change its owner or set `node.data_dir`"
        ) from error
    except OSError as error:
        raise DataDirectoryError(f"{directory}: cannot use the data directory: {error}") from error
    try:
        metadata_file = _open_or_create_metadata(filesystem, directory, cluster, node, random_bytes)
        if name := finish_interrupted_erasure(filesystem, directory):
            _log.info(
                "{directory}: completed an interrupted erasure in {name}",
                directory=directory,
                name=name,
            )
        found = recover(filesystem, directory, metadata_file.metadata, checkpoint_index())
        file = _clean_up_and_open_last_segment(filesystem, directory, found)
        if found.terms.last_term > metadata_file.metadata.term:
            # An entry became durable before its term did. No vote was sent in that term, because a
            # vote is sent only once it is durable.
            later = {"term": found.terms.last_term, "vote": None}
            metadata_file.write(msgspec.structs.replace(metadata_file.metadata, **later))
        appender = Appender(
            filesystem, directory, metadata_file, found.tail, file,
            segment_bytes, monotonic_s, random_bytes,
        )  # fmt: skip
        if found.tail.batch == 1:
            _initialize_empty_log(found, appender)
        # The previous run's preallocated file was deleted along with the other temporary files.
        appender.reserve_next_segment()
    except (OSError, NoSpaceError) as error:
        lock.close()
        raise StorageFailedError(f"{directory}: could not open the journal: {error}") from error
    except BaseException:
        lock.close()
        raise
    return Journal(
        found, metadata_file.metadata, appender, writer, background or writer, lock, filesystem,
        directory, cache_bytes=cache_bytes,
    )  # fmt: skip


def has_journal(file_names: Iterable[str]) -> bool:
    """Return False if `open_journal` would create a new journal in a directory with these files."""
    return any(name == FILE_NAME or name.endswith(SEGMENT_SUFFIX) for name in file_names)


def _open_or_create_metadata(
    filesystem: FileSystem,
    directory: str,
    cluster: str,
    node: str,
    random_bytes: Callable[[int], bytes],
) -> MetadataFile:
    try:
        metadata_file = open_metadata(filesystem, directory)
    except FileNotFoundError:
        # The metadata file is created before any segment.
        if any(name.endswith(SEGMENT_SUFFIX) for name in filesystem.list_directory(directory)):
            raise CorruptDataError(
                "the log exists, but the file with its Raft term and vote is missing",
                place=f"{directory}/{FILE_NAME}, offset 0",
            ) from None
        metadata = JournalMetadata(random_bytes(JOURNAL_ID_BYTES), cluster, node)
        return create_metadata(filesystem, directory, metadata)
    metadata = metadata_file.metadata
    if (metadata.cluster, metadata.node) != (cluster, node):
        metadata_file.file.close()
        raise DataDirectoryError(
            f"{directory}: found the journal of node {metadata.node!r} of cluster "
            f"{metadata.cluster!r}; expected node {node!r} of cluster {cluster!r}. "
            "Stored data keeps both names, so restore `node.name` and `[cluster]`, or correct `node.data_dir`"
        )
    return metadata_file


def _clean_up_and_open_last_segment(
    filesystem: BadSectorTolerantFileSystem, directory: str, recovered: RecoveredJournal
) -> File | None:
    """Remove leftover files and any torn write, and return the last segment, open for appending."""
    for name in recovered.leftovers:
        filesystem.remove(f"{directory}/{name}")
    for header in recovered.bad_headers:
        _repair_segment_header(filesystem, directory, header)
    # A killed process may not have synced the last segment's name, and that segment's entries are
    # about to be reported as durable. The length marker, which is among the leftovers, must also be
    # gone before a torn write is truncated.
    filesystem.sync_directory(directory)
    if not recovered.segment_table.segments:
        return None
    segment = recovered.segment_table.segments[-1]
    file = filesystem.open(f"{directory}/{segment.name}")
    if recovered.torn_bytes:
        size_bytes = file.size()
        file.truncate(segment.used_bytes)
        try:
            file.allocate(size_bytes)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            # Not fatal: the next append detects a full disk itself.
            _log.warn(
                "could not reserve disk space for log segment {name}: {error}",
                name=segment.name,
                error=error,
            )
        # Sync the truncation before appending. Otherwise a crash could leave part of the old batch
        # after a new one, which recovery might report as corruption.
        file.sync()
        _log.warn(
            "{directory}: truncated a torn write in {name} at offset {offset}, after index {index}",
            directory=directory,
            name=segment.name,
            offset=segment.used_bytes,
            index=recovered.tail.next_index - 1,
        )
    replace_length_marker(filesystem, directory, recovered.tail.number, file.size())
    filesystem.sync_directory(directory)
    return file


def _repair_segment_header(
    filesystem: BadSectorTolerantFileSystem, directory: str, header: SegmentHeader
) -> None:
    """Durably restore a segment's header from the copy in its index file.

    An unreadable block is skipped, because its entries must first be fetched from a peer.
    """
    name = segment_name(header.number)
    with closing(filesystem.open(f"{directory}/{name}")) as file:
        if not file.is_readable(SEGMENT_HEADER_BYTES, 0):
            return
        file.write(encode_segment_header(header), 0)
        file.sync()
    _log.warn(
        "{directory}: repaired the header of log segment {name}", directory=directory, name=name
    )


def _initialize_empty_log(recovered: RecoveredJournal, appender: Appender) -> None:
    """Write the first entry of a new log, or of a log whose creation was interrupted."""
    if not recovered.segment_table.segments:
        appender.zero_fill_next_segment(completely=True)  # no request is waiting yet
    batch = LogWriteBatch(None, [FIRST_ENTRY], 1)
    appended = appender.append(batch)
    recovered.segment_table.add_batch(batch, appended)
    recovered.last_start = appended.start
    recovered.terms.record_entry_term(1, 0)
    recovered.confirmed = False
