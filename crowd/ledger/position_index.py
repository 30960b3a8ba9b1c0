"""In-memory index from message position to log entry, offset in the batch, and route.

It stores *runs*: consecutive messages of one route within one entry. Runs cover the positions
without gaps, so each stores only its start. A deduplicated message has no position and ends the
run. Every `CHUNK_ROWS` runs are sealed into a compressed chunk (``crowd.ledger.position_chunk``),
whose summary (span, route mask, bytes) lets searches skip it. This takes under 3 bytes per run for
single-message entries (measured by tests/unit/ledger/test_position_index.py).

Below `PositionIndex.first` only relocated messages are known. They include every pending message
there, so a consumer's unsettled ranges give the same results before and after compaction.

Invariant: positions increase and entry indexes never decrease. The last run ends at `last`. All
runs of an entry are in the same chunk.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.ledger.position_chunk import (
    CHUNK_ROWS,
    UncompressedIndexChunk,
    compress_index_chunk,
    parse_chunk,
)
from crowd.ledger.relocations import RelocationIndex
from crowd.ledger.snapshot_header import require_consistent_snapshot
from crowd.model.command import Index
from crowd.model.message import Position, RouteId

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.ledger.position_chunk import SealedIndexChunk
    from crowd.ledger.snapshot_header import PositionIndexSnapshot, SnapshotHeader

_DECOMPRESSED_MAX: Final = 8
"""Size of the LRU cache of decompressed chunks: about 1 MiB at 30 bytes per run. Consumers read
only near their watermarks and near the newest position.
"""


class LogLocation(msgspec.Struct, frozen=True, gc=False):
    """A message's log location (entry index and zero-based offset in the batch) and its route."""

    index: Index
    offset: int
    route: RouteId


class MessageRun(msgspec.Struct, frozen=True, gc=False):
    """Consecutive messages of one route in one log entry, from zero-based ``offset`` in it."""

    first: Position
    last: Position
    index: Index
    offset: int
    route: RouteId


class PositionIndex:
    """Maps the positions of all retained messages to log entries. Ranges are inclusive."""

    def __init__(self, *, chunk_rows: int = CHUNK_ROWS) -> None:
        self._chunk_rows = chunk_rows
        self.first = Position(1)
        """Lowest position that is still indexed, or the next position if none is."""
        self.last = Position(0)
        self.bytes_total = 0
        """Bytes of all messages ever appended, including compacted ones."""
        self.relocations = RelocationIndex()
        self._chunks: list[SealedIndexChunk] = []
        self._starts = array("Q")  # each chunk's first position, for bisection
        self._open = UncompressedIndexChunk()
        self._open_routes = 0
        self._open_bytes_before = 0
        self._sealed_rows = 0
        self._decompressed: OrderedDict[int, UncompressedIndexChunk] = (
            OrderedDict()
        )  # by first position

    def append_batch(
        self,
        index: Index,
        routes: Sequence[RouteId],
        sizes: Sequence[int],
        omitted: Sequence[int] = (),
    ) -> Position:
        """Append one entry's messages and return the first position assigned.

        `sizes` are in bytes. `index` must exceed all earlier indexes, and route ids must be below
        65,536. The ascending, zero-based offsets in `omitted` get no position. If that is all of
        them, the next unused position is returned. The cost is linear in the number of runs.
        """
        first = Position(self.last + 1)
        if omitted:
            self._append_skipping_duplicates(index, routes, sizes, omitted)
        elif routes.count(routes[0]) == len(routes):
            self._append_index_row(index, first, routes[0], sum(sizes))
        else:
            self._append_runs_by_route(index, first, routes, sizes)
        self.last = Position(self.last + len(routes) - len(omitted))
        if len(self._open.firsts) >= self._chunk_rows:
            self._seal_open_chunk()
        return first

    def _append_skipping_duplicates(
        self, index: Index, routes: Sequence[RouteId], sizes: Sequence[int], omitted: Sequence[int]
    ) -> None:
        first, start, gap = self.last + 1, 0, 0
        for stop in (*omitted, len(routes)):
            if start < stop:
                self._append_runs_by_route(index, first, routes[start:stop], sizes[start:stop], gap)
                first, gap = first + stop - start, 0
            start, gap = stop + 1, gap + 1

    def _append_runs_by_route(
        self,
        index: Index,
        first: int,
        routes: Sequence[RouteId],
        sizes: Sequence[int],
        gap: int = 0,
    ) -> None:
        start = 0
        for route, run in groupby(routes):
            stop = start + sum(1 for _ in run)
            self._append_index_row(index, first + start, route, sum(sizes[start:stop]), gap)
            start, gap = stop, 0

    def _append_index_row(
        self, index: int, first: int, route: int, size: int, gap: int = 0
    ) -> None:
        columns = self._open
        columns.indexes.append(index)
        columns.firsts.append(first)
        columns.routes.append(route)
        columns.sizes.append(size)
        columns.gaps.append(gap)
        self.bytes_total += size
        columns.through.append(self.bytes_total - self._open_bytes_before)
        self._open_routes |= 1 << route

    def _seal_open_chunk(self) -> None:
        chunk = compress_index_chunk(
            self._open, self.last, self._open_routes, self._open_bytes_before
        )
        self._chunks.append(chunk)
        self._starts.append(chunk.first)
        self._sealed_rows += chunk.rows
        self._open = UncompressedIndexChunk()
        self._open_routes = 0
        self._open_bytes_before = self.bytes_total

    def _load_chunk_columns(self, chunk: int) -> UncompressedIndexChunk:
        """Return chunk number `chunk` decompressed and cached; past the last, the unfilled one."""
        if chunk == len(self._chunks):
            return self._open
        sealed = self._chunks[chunk]
        columns = self._decompressed.get(sealed.first)
        if columns is not None:
            self._decompressed.move_to_end(sealed.first)
            return columns
        columns = sealed.decompress()
        self._decompressed[sealed.first] = columns
        if len(self._decompressed) > _DECOMPRESSED_MAX:
            self._decompressed.popitem(last=False)
        return columns

    def _chunk_containing(self, position: int) -> int:
        if self._open.firsts and position >= self._open.firsts[0]:
            return len(self._chunks)
        return max(0, bisect_right(self._starts, position) - 1)

    def locate(self, position: Position) -> LogLocation:
        """Return the log location of `position`. Raises LookupError if it is not indexed."""
        run = self.message_run_containing(position)
        return LogLocation(run.index, run.offset + position - run.first, run.route)

    @property
    def first_log_index(self) -> Index:
        """Index of the oldest log entry in the position index, or 0 if it is empty."""
        return self.locate(self.first).index if self.first <= self.last else Index(0)

    def message_run_containing(self, position: Position) -> MessageRun:
        """Return the consecutive messages of one route and log entry that include `position`.

        Runs are immutable. For a compacted message, return its relocated copy.
        Raises LookupError if `position` is not indexed.
        """
        if not self.first <= position <= self.last:
            if (copy := self.relocated_copy_location(position)) is not None:
                return copy
            raise LookupError(
                f"position {position} is outside the indexed range {self.first}-{self.last}"
            )
        chunk = self._chunk_containing(position)
        columns = self._load_chunk_columns(chunk)
        row = bisect_right(columns.firsts, position) - 1
        return MessageRun(
            Position(columns.firsts[row]),
            Position(self._last_position_of_row(chunk, columns, row)),
            Index(columns.indexes[row]),
            columns.offset_in_batch(row),
            RouteId(columns.routes[row]),
        )

    def relocated_copy_location(self, position: Position) -> MessageRun | None:
        """Return where a message was last copied to in the log, or None if it never was."""
        copy = self.relocations.get(position)
        return (
            None
            if copy is None
            else MessageRun(position, position, copy.entry, copy.offset, copy.route)
        )

    def position_ranges_on_routes(
        self, first: int, last: int, routes: int
    ) -> Iterator[tuple[int, int]]:
        """Yield ascending (first, last) position ranges whose route is in the bit mask `routes`.

        Nothing may be appended during iteration.
        """
        if first < self.first:
            for position in self.relocations.positions_on_routes(
                first, min(last, self.first - 1), routes
            ):
                yield position, position
        first, last = max(first, self.first), min(last, self.last)
        if first > last:
            return
        for chunk in range(self._chunk_containing(first), len(self._chunks) + 1):
            if not routes & self._chunk_route_mask(chunk):
                continue
            columns = self._load_chunk_columns(chunk)
            firsts = columns.firsts
            row = max(0, bisect_right(firsts, first) - 1)
            for row_index, route in enumerate(columns.routes[row:], row):
                if firsts[row_index] > last:
                    return
                if routes >> route & 1:
                    yield (
                        max(first, firsts[row_index]),
                        min(last, self._last_position_of_row(chunk, columns, row_index)),
                    )

    def last_position_on_routes(self, first: int, last: int, routes: int) -> int | None:
        """Return the highest position in the range whose route is in the mask `routes`, or None."""
        found = self._last_indexed_position_on_routes(first, last, routes)
        if found is None and first < self.first:
            return self.relocations.last_position_on_routes(
                first, min(last, self.first - 1), routes
            )
        return found

    def _last_indexed_position_on_routes(self, first: int, last: int, routes: int) -> int | None:
        first, last = max(first, self.first), min(last, self.last)
        if first > last:
            return None
        for chunk in range(self._chunk_containing(last), self._chunk_containing(first) - 1, -1):
            if not routes & self._chunk_route_mask(chunk):
                continue
            columns = self._load_chunk_columns(chunk)
            for row in range(bisect_right(columns.firsts, last) - 1, -1, -1):
                if routes >> columns.routes[row] & 1:
                    end = min(last, self._last_position_of_row(chunk, columns, row))
                    return end if end >= first else None
        return None

    def route_mask_after_position(self, position: Position) -> int:
        """Return a bit mask of the routes used by messages after `position` or relocated ones.

        `position` must be at least `first` - 1.
        """
        routes = self.relocations.route_mask
        if position >= self.last:
            return routes
        chunk = self._chunk_containing(position + 1)
        columns = self._load_chunk_columns(chunk)
        row = bisect_right(columns.firsts, position + 1) - 1
        for route in set(columns.routes[row:]):
            routes |= 1 << route
        for later in range(chunk + 1, len(self._chunks) + 1):
            routes |= self._chunk_route_mask(later)
        return routes

    def _chunk_route_mask(self, chunk: int) -> int:
        is_open = chunk == len(self._chunks)
        return self._open_routes if is_open else self._chunks[chunk].routes

    def _last_position_of_row(self, chunk: int, columns: UncompressedIndexChunk, row: int) -> int:
        if row + 1 < len(columns.firsts):
            return columns.firsts[row + 1] - 1
        return self._chunk_last_position(chunk)

    def _chunk_last_position(self, chunk: int) -> int:
        return self.last if chunk == len(self._chunks) else self._chunks[chunk].last

    def count_and_bytes(self, first: int, last: int, routes: int) -> tuple[int, int]:
        """Return the number and bytes of messages `first` to `last` on the routes in mask `routes`.

        Only the two end chunks are decompressed. The others are counted from their summaries in
        about 1 µs each. Partial runs are prorated as in `cumulative_bytes`.
        """
        count, size = self._indexed_count_and_bytes(first, last, routes)
        if first >= self.first:
            return count, size
        more, more_bytes = self.relocations.count_and_bytes(
            first, min(last, self.first - 1), routes
        )
        return count + more, size + more_bytes

    def _indexed_count_and_bytes(self, first: int, last: int, routes: int) -> tuple[int, int]:
        first, last = max(first, self.first), min(last, self.last)
        if first > last:
            return 0, 0
        low, high = self._chunk_containing(first), self._chunk_containing(last)
        count, size = self._load_chunk_columns(high).count_and_bytes(
            first, last, self._chunk_last_position(high), routes
        )
        for chunk in self._chunks[low + 1 : high]:
            more, more_bytes = chunk.count_and_bytes(routes)
            count += more
            size += more_bytes
        if low < high:
            end = self._chunk_last_position(low)
            more, more_bytes = self._load_chunk_columns(low).count_and_bytes(
                first, end, end, routes
            )
            count += more
            size += more_bytes
        return count, size

    def last_message_position_at_log_index(self, index: Index) -> Position:
        """Return the last position in the log entries up to and including `index`.

        Later entries must still be indexed. Costs a binary search.
        """
        chunk = bisect_right(self._chunks, index, key=attrgetter("last_index"))
        columns = self._load_chunk_columns(chunk)
        row = bisect_right(columns.indexes, index)
        return Position(columns.firsts[row] - 1) if row < len(columns.firsts) else self.last

    def first_position_from_log_location(self, index: Index, offset: int) -> Position:
        """Return the first position at or after a log location, or `last` + 1 if there is none.

        Rejected and deduplicated messages have no position. Costs two binary searches.
        """
        first = self.last_message_position_at_log_index(Index(index - 1)) + 1
        of_entry = range(first, self.last_message_position_at_log_index(index) + 1)
        ahead = bisect_left(of_entry, offset, key=lambda each: self.locate(Position(each)).offset)
        return Position(first + ahead)

    def is_message_stored_at(self, index: Index, offset: int) -> bool:
        """Return whether the message at a log location was stored, rather than deduplicated."""
        position = self.first_position_from_log_location(index, offset)
        if position > self.last:
            return False
        location = self.locate(position)
        return (location.index, location.offset) == (index, offset)

    def bytes_after(self, position: int) -> int:
        return self.bytes_total - self.cumulative_bytes(position)

    def cumulative_bytes(self, position: int) -> int:
        """Return the total bytes of all messages up to `position`; estimated within a batch."""
        if position >= self.last:
            return self.bytes_total
        if position < self.first:
            known = self.relocations.cumulative_bytes(position)
            return self._bytes_before_chunk(0) if known is None else known
        chunk = self._chunk_containing(position)
        columns = self._load_chunk_columns(chunk)
        row = bisect_right(columns.firsts, position) - 1
        before = columns.through[row] - columns.sizes[row]
        part = columns.estimate_bytes_up_to_position(
            row, position, self._chunk_last_position(chunk)
        )
        return self._bytes_before_chunk(chunk) + before + part

    def _bytes_before_chunk(self, chunk: int) -> int:
        is_open = chunk == len(self._chunks)
        return self._open_bytes_before if is_open else self._chunks[chunk].bytes_before

    def drop_chunks_below(self, below: Index) -> None:
        count = 0
        while count < len(self._chunks) and self._chunks[count].last_index < below:
            self._decompressed.pop(self._chunks[count].first, None)
            self._sealed_rows -= self._chunks[count].rows
            count += 1
        if count:
            self.first = Position(self._chunks[count - 1].last + 1)
            del self._chunks[:count]
            del self._starts[:count]

    @property
    def run_count(self) -> int:
        """Number of index rows in memory: one per run of same-route messages in a log entry."""
        return self._sealed_rows + len(self._open.firsts)

    def snapshot_sections(self) -> Iterator[bytes]:
        return (chunk.section for chunk in self._chunks)

    def snapshot_state(self) -> list[Any]:
        """Return the first position, uncompressed rows and relocations as CBOR values."""
        relocated = [self.relocations.to_bytes()] if self.relocations else []
        return [self.first, *self._open.snapshot_state(), *relocated]

    def restore(self, header: SnapshotHeader, sections: Sequence[bytes]) -> None:
        """Load the position index from a snapshot. Validation takes 0.5 ms per chunk."""
        self.first, self.last = header.position_index.first, header.accepted.last_position
        self.bytes_total = header.accepted.bytes_total
        following, index, bytes_before = int(self.first), 0, 0
        for section in sections:
            chunk, size = parse_chunk(section)
            if following == self.first > 1:
                bytes_before = chunk.bytes_before  # bytes of compacted runs cannot be verified
            require_consistent_snapshot(
                chunk.first == following,
                chunk.first_index > index,
                chunk.bytes_before == bytes_before,
                chunk.routes >> (header.last_route_id + 1) == 0,
                what="order of index chunks",
            )
            following, index = chunk.last + 1, chunk.last_index
            bytes_before += size
            self._chunks.append(chunk)
            self._starts.append(chunk.first)
            self._sealed_rows += chunk.rows
        self._restore_open_chunk(header.position_index)
        self.relocations.restore(header)
        opened = self._open
        require_consistent_snapshot(
            following == (opened.firsts[0] if opened.firsts else self.last + 1),
            not opened.indexes or opened.indexes[0] > index,
            (opened.indexes[-1] if opened.indexes else index) <= header.applied.index,
            self._open_bytes_before == bytes_before or (not sections and self.first > 1),
            self._open_bytes_before >= 0,
            self._open_routes >> (header.last_route_id + 1) == 0,
            what="open index chunk",
        )

    def _restore_open_chunk(self, part: PositionIndexSnapshot) -> None:
        self._open.restore(part, self.last)
        self._open_bytes_before = self.bytes_total - sum(self._open.sizes)
        self._open_routes = sum(1 << route for route in set(self._open.routes))
