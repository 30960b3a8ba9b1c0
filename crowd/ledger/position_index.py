"""In-memory index from message position to log entry, offset in the batch, and route.

It stores *spans*: consecutive messages of one route within one entry. Spans cover the positions
without gaps, so each stores only its start. A deduplicated message has no position and ends the
span. Every `CHUNK_ROWS` spans are sealed into a compressed chunk (``crowd.ledger.position_chunk``),
whose summary (range, route mask, bytes) lets searches skip it. This takes under 3 bytes per span in
single-message entries (measured by tests/unit/ledger/test_position_index.py).

Below `PositionIndex.first` only relocated messages are known. They include every pending message
there, so a consumer's unsettled ranges give the same results before and after compaction.

Invariant: positions increase and entry indexes never decrease. The last span ends at `last`. All
spans of an entry are in the same chunk.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.ledger.position_chunk import (
    CHUNK_ROWS,
    UncompressedPositionChunk,
    compress_position_chunk,
    parse_position_chunk,
)
from crowd.ledger.relocations import RelocationIndex
from crowd.ledger.snapshot_header import SnapshotFields, require_consistent_snapshot
from crowd.model.command import Index
from crowd.model.message import Position, RouteId

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.ledger.position_chunk import CompressedPositionChunk
    from crowd.ledger.snapshot_header import SnapshotHeader

_DECOMPRESSED_MAX: Final = 8
"""Size of the LRU cache of decompressed chunks: about 1 MiB at 30 bytes per span. Consumers read
only near their watermarks and near the newest position.
"""


class LogLocation(msgspec.Struct, frozen=True, gc=False):
    """A message's log location (entry index and zero-based offset in the batch) and its route."""

    index: Index
    offset: int
    route: RouteId


class MessageSpanInLogEntry(msgspec.Struct, frozen=True, gc=False):
    """Consecutive messages of one route, with positions ``first`` to ``last``, in one log entry.

    ``index`` is the entry's log index, and ``offset`` the number of messages before them in it.
    """

    first: Position
    last: Position
    index: Index
    offset: int
    route: RouteId


class PositionIndex:
    """Map from each stored message's position to its log entry. Ranges are inclusive."""

    def __init__(self, *, chunk_rows: int = CHUNK_ROWS) -> None:
        self._chunk_rows = chunk_rows
        self.first = Position(1)
        """Lowest position that is still indexed, or the next position if none is."""
        self.last = Position(0)
        self.bytes_total = 0
        """Bytes of all messages ever appended, including compacted ones."""
        self.relocations = RelocationIndex()
        self._chunks: list[CompressedPositionChunk] = []
        self._open = UncompressedPositionChunk(last=0, bytes_before=0)
        self._decompressed = OrderedDict[int, UncompressedPositionChunk]()  # by first position

    def append_batch(
        self,
        index: Index,
        routes: Sequence[RouteId],
        sizes: Sequence[int],
        duplicate_offsets: Sequence[int] = (),
    ) -> Position:
        """Append one log entry's messages and return the first position assigned.

        `sizes` are in bytes. `index` must exceed all earlier indexes, and route ids must be below
        65,536. The messages at the ascending, zero-based `duplicate_offsets` get no position. If
        that is all of them, the next unused position is returned.
        """
        first = Position(self.last + 1)
        if not duplicate_offsets and routes.count(routes[0]) == len(routes):
            self._append_message_span(index, first, routes[0], sum(sizes))
        else:
            self._append_batch_as_several_spans(index, routes, sizes, duplicate_offsets)
        self._open.last = self.last = Position(self.last + len(routes) - len(duplicate_offsets))
        if len(self._open.firsts) >= self._chunk_rows:
            self._chunks.append(compress_position_chunk(self._open))
            self._open = UncompressedPositionChunk(self.last, self.bytes_total)
        return first

    def _append_batch_as_several_spans(
        self,
        index: Index,
        routes: Sequence[RouteId],
        sizes: Sequence[int],
        duplicate_offsets: Sequence[int],
    ) -> None:
        """Index a batch that has to be split wherever its route changes or it has a duplicate."""
        position, start, duplicates = self.last + 1, 0, 0
        for stop in (*duplicate_offsets, len(routes)):
            for route, run in groupby(routes[start:stop]):
                end = start + sum(1 for _ in run)
                self._append_message_span(index, position, route, sum(sizes[start:end]), duplicates)
                position, start, duplicates = position + end - start, end, 0
            start, duplicates = stop + 1, duplicates + 1

    def _append_message_span(
        self, index: Index, first_position: int, route: int, size: int, duplicates_before: int = 0
    ) -> None:
        chunk = self._open
        chunk.indexes.append(index)
        chunk.firsts.append(first_position)
        chunk.routes.append(route)
        chunk.sizes.append(size)
        chunk.gaps.append(duplicates_before)
        self.bytes_total += size
        chunk.through.append(self.bytes_total - chunk.bytes_before)
        chunk.route_mask |= 1 << route

    def _chunk_summary(
        self, chunk_number: int
    ) -> CompressedPositionChunk | UncompressedPositionChunk:
        return self._chunks[chunk_number] if chunk_number < len(self._chunks) else self._open

    def _decompressed_chunk(self, chunk_number: int) -> UncompressedPositionChunk:
        """Return one chunk of the index, decompressed, through an LRU cache. The oldest is 0."""
        if chunk_number == len(self._chunks):
            return self._open
        sealed = self._chunks[chunk_number]
        if sealed.first in self._decompressed:
            self._decompressed.move_to_end(sealed.first)
        else:
            self._decompressed[sealed.first] = sealed.decompress()
            if len(self._decompressed) > _DECOMPRESSED_MAX:
                self._decompressed.popitem(last=False)
        return self._decompressed[sealed.first]

    def _chunk_number_of(self, position: int) -> int:
        if self._open.firsts and position >= self._open.firsts[0]:
            return len(self._chunks)
        return max(0, bisect_right(self._chunks, position, key=attrgetter("first")) - 1)

    def locate(self, position: Position) -> LogLocation:
        """Return the log location of `position`. Raises LookupError if it is not indexed."""
        run = self.log_span_containing(position)
        return LogLocation(run.index, run.offset + position - run.first, run.route)

    @property
    def first_log_index(self) -> Index:
        """Index of the oldest log entry whose messages can still be located; 0 if none."""
        return self.locate(self.first).index if self.first <= self.last else Index(0)

    def log_span_containing(self, position: Position) -> MessageSpanInLogEntry:
        """Return the consecutive messages of one route and log entry that include `position`.

        Spans are immutable. For a compacted message, return its relocated copy.
        Raises LookupError if `position` is not indexed.
        """
        if not self.first <= position <= self.last:
            if (copy := self.locate_relocated(position)) is not None:
                return copy
            raise LookupError(
                f"position {position} is outside the indexed range {self.first}-{self.last}"
            )
        chunk = self._decompressed_chunk(self._chunk_number_of(position))
        row = bisect_right(chunk.firsts, position) - 1
        return MessageSpanInLogEntry(
            Position(chunk.firsts[row]),
            Position(chunk.last_position_of_span(row)),
            Index(chunk.indexes[row]),
            chunk.offset_in_batch(row),
            RouteId(chunk.routes[row]),
        )

    def locate_relocated(self, position: Position) -> MessageSpanInLogEntry | None:
        """Return where a message was last copied to in the log, or None if it never was."""
        if (copy := self.relocations.get(position)) is None:
            return None
        return MessageSpanInLogEntry(position, position, copy.entry, copy.offset, copy.route)

    def position_ranges_on_routes(
        self, first: int, last: int, route_mask: int
    ) -> Iterator[tuple[int, int]]:
        """Yield the ascending (first, last) ranges of messages on the routes in `route_mask`.

        Nothing may be appended during iteration.
        """
        if first < self.first:
            compacted = min(last, self.first - 1)
            for position in self.relocations.positions_on_routes(first, compacted, route_mask):
                yield position, position
        first, last = max(first, self.first), min(last, self.last)
        if first > last:
            return
        for number in range(self._chunk_number_of(first), len(self._chunks) + 1):
            if not route_mask & self._chunk_summary(number).route_mask:
                continue
            chunk = self._decompressed_chunk(number)
            start = max(0, bisect_right(chunk.firsts, first) - 1)
            for row, route in enumerate(chunk.routes[start:], start):
                if chunk.firsts[row] > last:
                    return
                if route_mask >> route & 1:
                    yield max(first, chunk.firsts[row]), min(last, chunk.last_position_of_span(row))

    def last_position_on_routes(self, first: int, last: int, route_mask: int) -> int | None:
        """Return the last message in the range that is on a route in `route_mask`, or None."""
        low, high = max(first, self.first), min(last, self.last)
        numbers = range(self._chunk_number_of(high), self._chunk_number_of(low) - 1, -1)
        for number in numbers if low <= high else ():
            if not route_mask & self._chunk_summary(number).route_mask:
                continue
            chunk = self._decompressed_chunk(number)
            for row in reversed(range(bisect_right(chunk.firsts, high))):
                if route_mask >> chunk.routes[row] & 1:
                    end = min(high, chunk.last_position_of_span(row))
                    return end if end >= first else None
        if first >= self.first:
            return None
        compacted = min(last, self.first - 1)
        return self.relocations.last_position_on_routes(first, compacted, route_mask)

    def route_mask_of_messages_after(self, position: Position) -> int:
        """Return one bit per id of the routes that have a message after `position`.

        Older messages that were copied for compaction count too. The message after `position` must
        still be indexed.
        """
        route_mask = self.relocations.route_mask
        if position >= self.last:
            return route_mask
        number = self._chunk_number_of(position + 1)
        chunk = self._decompressed_chunk(number)
        for route in set(chunk.routes[bisect_right(chunk.firsts, position + 1) - 1 :]):
            route_mask |= 1 << route
        for later in range(number + 1, len(self._chunks) + 1):
            route_mask |= self._chunk_summary(later).route_mask
        return route_mask

    def count_messages_and_bytes(self, first: int, last: int, route_mask: int) -> tuple[int, int]:
        """Return the number and bytes of messages `first` to `last` on the routes in `route_mask`.

        Only the two end chunks are decompressed. The others are counted from their summaries in
        about 1 µs each. Bytes are estimated within a batch, as in `total_bytes_through`.
        """
        totals = [(0, 0)]
        if first < self.first:
            compacted = min(last, self.first - 1)
            totals.append(self.relocations.count_messages_and_bytes(first, compacted, route_mask))
        first, last = max(first, self.first), min(last, self.last)
        if first <= last:
            low, high = self._chunk_number_of(first), self._chunk_number_of(last)
            newest = self._decompressed_chunk(high)
            totals.append(newest.count_messages_and_bytes(first, last, route_mask))
            if low < high:
                between = self._chunks[low + 1 : high]
                totals += (each.count_messages_and_bytes(route_mask) for each in between)
                oldest = self._decompressed_chunk(low)
                totals.append(oldest.count_messages_and_bytes(first, oldest.last, route_mask))
        counts, sizes = zip(*totals, strict=True)
        return sum(counts), sum(sizes)

    def last_message_position_at_log_index(self, index: Index) -> Position:
        """Return the position of the last message in the log entries up to and including `index`.

        The entries after `index` must not have been compacted. Costs a binary search.
        """
        number = bisect_right(self._chunks, index, key=attrgetter("last_index"))
        chunk = self._decompressed_chunk(number)
        row = bisect_right(chunk.indexes, index)
        return Position(chunk.firsts[row] - 1) if row < len(chunk.firsts) else self.last

    def first_position_at_or_after(self, index: Index, offset_in_batch: int) -> Position:
        """Return the position of the first message stored at or after a place in the log.

        If there is none, it is the next unused number. Messages that were rejected or deduplicated
        do not count. Costs two binary searches.
        """
        first = self.last_message_position_at_log_index(Index(index - 1)) + 1
        of_entry = range(first, self.last_message_position_at_log_index(index) + 1)
        ahead = bisect_left(
            of_entry, offset_in_batch, key=lambda each: self.locate(Position(each)).offset
        )
        return Position(first + ahead)

    def has_non_duplicate_message_at(self, index: Index, offset_in_batch: int) -> bool:
        """Return whether a message in log entry `index` has a position; duplicates do not."""
        position = self.first_position_at_or_after(index, offset_in_batch)
        if position > self.last:
            return False
        location = self.locate(position)
        return (location.index, location.offset) == (index, offset_in_batch)

    def bytes_after(self, position: int) -> int:
        return self.bytes_total - self.total_bytes_through(position)

    def total_bytes_through(self, position: int) -> int:
        """Return the total bytes of all messages up to `position`; estimated within a batch."""
        if position >= self.last:
            return self.bytes_total
        if position < self.first:
            known = self.relocations.total_bytes_through(position)
            return self._chunk_summary(0).bytes_before if known is None else known
        chunk = self._decompressed_chunk(self._chunk_number_of(position))
        row = bisect_right(chunk.firsts, position) - 1
        before = chunk.bytes_before + chunk.through[row] - chunk.sizes[row]
        return before + chunk.estimate_span_bytes_through(row, position)

    def drop_log_entries_below(self, log_index: Index) -> None:
        count = bisect_left(self._chunks, log_index, key=attrgetter("last_index"))
        for chunk in self._chunks[:count]:
            self._decompressed.pop(chunk.first, None)
            self.first = Position(chunk.last + 1)
        del self._chunks[:count]

    def snapshot_sections(self) -> Iterator[bytes]:
        return (chunk.section for chunk in self._chunks)

    def snapshot_state(self) -> SnapshotFields:
        """Return the part of the index that a snapshot keeps in its header.

        That is the first position, the newest chunk, and the locations of the compaction copies.
        """
        relocated = [self.relocations.to_bytes()] if self.relocations else []
        return [self.first, *self._open.snapshot_state(), *relocated]

    def restore(self, header: SnapshotHeader, sections: Sequence[bytes]) -> None:
        """Load the position index from a snapshot. Validation takes 0.5 ms per chunk."""
        self.first, self.last = header.position_index.first, header.accepted.last_position
        self.bytes_total = header.accepted.bytes_total
        following, index, bytes_before = int(self.first), 0, 0
        for section in sections:
            chunk = parse_position_chunk(section)
            if following == self.first > 1:
                bytes_before = chunk.bytes_before  # bytes of compacted spans cannot be verified
            require_consistent_snapshot(
                chunk.first == following,
                chunk.first_index > index,
                chunk.bytes_before == bytes_before,
                chunk.route_mask >> (header.last_route_id + 1) == 0,
                part="order of index chunks",
            )
            following, index = chunk.last + 1, chunk.last_index
            bytes_before += sum(chunk.sizes)
            self._chunks.append(chunk)
        opened = self._open
        opened.last = self.last
        opened.restore(header.position_index)
        opened.bytes_before = self.bytes_total - sum(opened.sizes)
        self.relocations.restore(header)
        require_consistent_snapshot(
            following == (opened.firsts[0] if opened.firsts else self.last + 1),
            not opened.indexes or opened.indexes[0] > index,
            (opened.indexes[-1] if opened.indexes else index) <= header.applied.index,
            opened.bytes_before == bytes_before or (not sections and self.first > 1),
            opened.bytes_before >= 0,
            opened.route_mask >> (header.last_route_id + 1) == 0,
            part="open index chunk",
        )
