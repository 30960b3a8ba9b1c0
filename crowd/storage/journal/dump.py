"""Human-readable dump of a stopped node's journal, for `crowd journal`.

Nothing is repaired, truncated or locked, so this also works on a copy of a corrupt directory.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

from crowd.model.errors import CorruptDataError, StorageFailedError
from crowd.storage.journal.filesystem import DiskFileSystem
from crowd.storage.journal.format import (
    SEGMENT_HEADER_BYTES,
    RecordKind,
    decode_segment_header,
    segment_name,
)
from crowd.storage.journal.index_file import load_index, read_index_header
from crowd.storage.journal.length_marker import MARKER_NAME
from crowd.storage.journal.metadata_file import JournalMetadata, read_metadata
from crowd.storage.journal.recovery import iter_valid_batches, list_segments, recover
from crowd.storage.journal.scrub import ChunkCorruptionReport, Scrubber
from crowd.storage.journal.sectors import BadSectorTolerantFileSystem
from crowd.storage.journal.shutdown_marker import SHUTDOWN_MARKER_NAME

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.storage.journal.interfaces import FileSystem
    from crowd.storage.journal.recovery import VerifiedBatch
    from crowd.storage.journal.segment_table import SegmentSummary


def dump_journal(directory: str, filesystem: FileSystem | None = None) -> Iterator[str]:
    """Yield lines that describe a journal. The last one begins with "good" or "damaged"."""
    filesystem = BadSectorTolerantFileSystem(filesystem or DiskFileSystem())
    try:
        metadata = read_metadata(filesystem, directory)
        yield f"journal {metadata.journal_id.hex()} of node {metadata.node} of cluster {metadata.cluster}"
        yield f"term {metadata.term}, vote {metadata.vote or 'none'}"
        numbers, leftovers = list_segments(filesystem, directory, metadata)
        for name in leftovers:
            if not (MARKER_NAME.fullmatch(name) or SHUTDOWN_MARKER_NAME.fullmatch(name)):
                yield f"{name}: leftover file; will be deleted at the next startup"
        for number in numbers:
            yield from _describe_segment(
                filesystem, directory, number, is_last=number == numbers[-1]
            )
        yield from _lines_on_startup_outcome(filesystem, directory, metadata)
    except CorruptDataError as error:
        yield f"damaged: {error}"
    except OSError as error:
        raise StorageFailedError(f"{directory}: could not read the journal: {error}") from error


def _describe_segment(
    filesystem: FileSystem, directory: str, segment_number: int, *, is_last: bool
) -> Iterator[str]:
    name = segment_name(segment_number)
    with closing(filesystem.open(f"{directory}/{name}")) as file:
        header = decode_segment_header(file.read(SEGMENT_HEADER_BYTES, 0))
        if isinstance(header, str):
            yield f"{name}: {header}"
            indexed = read_index_header(filesystem, directory, segment_number)
            if is_last or indexed is None:
                return
            yield f"{name}: the header will be restored from the index file at the next startup"
            header = indexed.header
        summary = None if is_last else load_index(filesystem, directory, header)
        if is_last:
            index_state = "active segment"
        elif summary is not None:
            index_state = "index file is valid"
        else:
            index_state = "index file is missing or corrupt and will be rebuilt at the next startup"
        yield f"{name}: {file.size()} bytes, from batch {header.first_batch}; {index_state}"
        for batch in iter_valid_batches(file, header):
            yield f"  {_describe_batch(batch)}"
    if summary is not None:  # otherwise the final status line reports the first corruption
        yield from _describe_corruptions(Scrubber(filesystem, directory), summary)


def _describe_corruptions(scrubber: Scrubber, summary: SegmentSummary) -> Iterator[str]:
    result = ChunkCorruptionReport()
    with closing(scrubber):
        while not result.is_segment_finished:
            result = scrubber.scrub_next_chunk(summary.header, summary)
            for corruption in result.corrupt_ranges:
                entries = range(corruption.first_index, corruption.last_index + 1)
                what = f"entry {entries[0]}" if entries else "data outside any log entry"
                yield f"  corrupt: {what} at {corruption.place}; a running node repairs it from its peers"
            for rewrite in result.header_repairs:
                yield f"  corrupt: header at offset {rewrite.start}; a running node repairs it"


def _describe_batch(batch: VerifiedBatch) -> str:
    parts = []
    entries = [record for record in batch.records if record.kind == RecordKind.ENTRY]
    for record in batch.records[:1]:
        if record.kind == RecordKind.CUT:
            parts.append(f"log truncated after entry {record.index}")
        elif record.kind == RecordKind.RESET:
            parts.append(f"log reset to index {record.index}")
    if entries:
        first, last = entries[0], entries[-1]
        terms = f"term {first.term}" + (f" to {last.term}" if last.term != first.term else "")
        parts.append(f"entries {first.index} to {last.index}, {terms}")
    return (
        f"batch {batch.header.number} at {batch.start}, {batch.end - batch.start} bytes: "
        f"{', '.join(parts) or 'confirmation'}; committed {batch.header.commit_index}"
    )


def _lines_on_startup_outcome(
    filesystem: FileSystem, directory: str, metadata: JournalMetadata
) -> Iterator[str]:
    found = recover(filesystem, directory, metadata)
    last_index = found.tail.next_index - 1
    if found.torn_bytes:
        yield f"torn write after entry {last_index}; will be truncated at the next startup"
    if found.segment_table.segments and last_index >= found.segment_table.first_index:
        yield (
            f"good: entries {found.segment_table.first_index} to {last_index}, "
            f"committed at least up to {found.commit_index}"
        )
    else:
        yield "good: no entries"
