"""Columnar storage and compression for one chunk of ``crowd.ledger.position_index``.

Each row of the columns is a *run*: consecutive messages of one route in one log entry. A chunk is
serialized once, when it is sealed, and the same bytes are kept in memory, written to checkpoints
and sent to peers: a CBOR array of the summary fields followed by the delta-encoded, little-endian,
compressed columns. See docs/internals/ledger.md.
"""

from __future__ import annotations

import sys
import zlib
from array import array
from bisect import bisect_left, bisect_right
from itertools import accumulate, chain, compress, pairwise
from operator import sub
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
from msgspec import Meta

from crowd.ledger.byte_order import convert_byte_order
from crowd.ledger.snapshot_header import require_consistent_snapshot
from crowd.model.codec import pack, unpack
from crowd.model.command import MESSAGES_MAX
from crowd.model.definition import ROUTE_IDS_MAX
from crowd.model.errors import MalformedError
from crowd.model.struct import Amount, CborStruct, Counted

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from crowd.ledger.snapshot_header import PositionIndexSnapshot

CHUNK_ROWS: Final = 4_096
"""Runs per chunk. Sealing or decompressing a chunk takes under 1 ms of a 5 ms tick, and the 10,000
summaries of 40 million runs can be scanned in 1 ms.
"""

ROWS_MAX: Final = CHUNK_ROWS + MESSAGES_MAX
"""Maximum runs in a chunk. It exceeds `CHUNK_ROWS` because log entries are never split."""

_COMPRESSION_LEVEL: Final = 1  # the deltas are nearly constant, so higher levels gain little

_FEW_ROUTES_MAX: Final = 4
"""Up to this many routes, one C-level scan per route is faster than one Python loop."""

_ROW_BYTES: Final = 8 + 2 + 2 + 4 + 2
"""Uncompressed size of a sealed run: index delta, message count, route, bytes, gap."""


class UncompressedIndexChunk:
    """An uncompressed chunk of the position index, stored as one array per field.

    Each row is a run: consecutive messages of one route in one log entry. ``sizes`` is the total
    bytes of each run, and ``through`` is its inclusive running sum. ``gaps`` counts the
    deduplicated messages, which have no position, since the entry's previous run.
    """

    __slots__ = ("firsts", "gaps", "indexes", "routes", "sizes", "through")

    def __init__(self) -> None:
        self.indexes = array("Q")
        self.firsts = array("Q")
        self.routes = array("H")
        self.sizes = array("I")
        self.gaps = array("H")
        self.through = array("Q")

    def offset_in_batch(self, row: int) -> int:
        """Return the offset, within its log entry's batch, of the first message of row `row`."""
        start = bisect_left(self.indexes, self.indexes[row])
        return self.firsts[row] - self.firsts[start] + sum(self.gaps[start : row + 1])

    def count_and_bytes(self, first: int, last: int, end: int, routes: int) -> tuple[int, int]:
        """Return the number and bytes of messages `first` to `last` on the routes in mask `routes`.

        The columns must not be empty. `end` is their last position, and `last` must not exceed it.
        Positions below the first run are ignored. Partial runs are prorated.
        """
        firsts = self.firsts
        first = max(first, firsts[0])
        start, stop = bisect_right(firsts, first) - 1, bisect_right(firsts, last)
        values = self.routes[start:stop]
        matching = {route for route in set(values) if routes >> route & 1}
        chosen = list(map(matching.__contains__, values))
        starts = firsts[start:stop]
        starts[0] = first
        count = sum(compress(map(sub, chain(starts[1:], (last + 1,)), starts), chosen))
        size = sum(compress(self.sizes[start:stop], chosen))
        if chosen[0]:
            size -= self.estimate_bytes_up_to_position(start, first - 1, end)
        if chosen[-1]:
            size -= self.sizes[stop - 1] - self.estimate_bytes_up_to_position(stop - 1, last, end)
        return count, size

    def estimate_bytes_up_to_position(self, row: int, position: int, end: int) -> int:
        """Estimate the bytes of row `row`'s messages up to `position`, assuming equal sizes.

        `end` is the chunk's last position. Rounding down makes the parts add up to the row's size.
        """
        start = self.firsts[row]
        following = self.firsts[row + 1] if row + 1 < len(self.firsts) else end + 1
        return self.sizes[row] * (position - start + 1) // (following - start)

    def snapshot_state(self) -> list[bytes]:
        """Return the columns as little-endian integers of 8, 8, 2, 4 and 2 bytes."""
        columns = (self.indexes, self.firsts, self.routes, self.sizes, self.gaps)
        return [convert_byte_order(column, "little").tobytes() for column in columns]

    def restore(self, part: PositionIndexSnapshot, last: int) -> None:
        """Load the columns from a snapshot whose last run ends at position `last`."""
        given = (part.indexes, part.firsts, part.routes, part.sizes, part.gaps)
        columns = (self.indexes, self.firsts, self.routes, self.sizes, self.gaps)
        for column, data in zip(columns, given, strict=True):
            require_consistent_snapshot(len(data) % column.itemsize == 0, what="open index chunk")
            column.frombytes(data)
            if sys.byteorder == "big":
                column.byteswap()
        self.through.extend(accumulate(self.sizes))
        rows = len(self.firsts)
        require_consistent_snapshot(
            all(len(column) == rows for column in columns), rows < ROWS_MAX, what="open index chunk"
        )
        if rows:
            counts = [b - a for a, b in pairwise((*self.firsts, last + 1))]
            require_consistent_snapshot(
                0 < min(counts) <= max(counts) <= MESSAGES_MAX,
                min(self.routes) > 0,
                all(a <= b for a, b in pairwise(self.indexes)),
                _log_entries_fit_message_limit(self.indexes, counts, self.gaps),
                what="open index chunk",
            )


class SealedIndexChunk(msgspec.Struct, frozen=True, gc=False):
    """An immutable, compressed chunk of the position index, with a summary for searches.

    The chunk covers positions ``first``-``last`` and entries ``first_index``-``last_index``.
    ``routes`` is a bit mask. ``columns_at`` is the offset of the compressed columns in the section.
    ``counts`` and ``sizes`` are message and byte totals per route, in route id order. They cost 12
    bytes per route and let a new consumer's backlog be counted without decompressing the chunk.
    """

    first: int
    last: int
    routes: int
    first_index: int
    last_index: int
    bytes_before: int
    rows: int
    section: bytes
    columns_at: int
    counts: array[int]
    sizes: array[int]

    def count_and_bytes(self, routes: int) -> tuple[int, int]:
        if not self.routes & ~routes:
            return self.last - self.first + 1, sum(self.sizes)
        left, count, size = self.routes & routes, 0, 0
        while left:
            bit = left & -left
            slot = (self.routes & (bit - 1)).bit_count()
            count += self.counts[slot]
            size += self.sizes[slot]
            left ^= bit
        return count, size

    def decompress(self) -> UncompressedIndexChunk:
        steps, counts, routes, sizes, gaps = _decompress_columns(
            self.section, self.columns_at, self.rows
        )
        columns = UncompressedIndexChunk()
        columns.routes, columns.sizes, columns.gaps = routes, sizes, gaps
        columns.indexes = array("Q", accumulate(steps[1:], initial=self.first_index))
        columns.firsts = array("Q", accumulate(counts[:-1], initial=self.first))
        columns.through = array("Q", accumulate(sizes))
        return columns


class _SerializedChunk(CborStruct, frozen=True):
    """Stored form of a position index chunk. ``routes`` is a big-endian bit mask of route ids."""

    first: Counted
    last: Counted
    routes: Annotated[bytes, Meta(max_length=ROUTE_IDS_MAX // 8 + 1)]
    first_index: Counted
    last_index: Counted
    bytes_before: Amount
    rows: Annotated[int, Meta(ge=1, le=ROWS_MAX)]
    columns: bytes


def compress_index_chunk(
    columns: UncompressedIndexChunk, last: int, routes: int, bytes_before: int
) -> SealedIndexChunk:
    """Compress non-empty `columns`, which end at position `last`, into a chunk."""
    indexes, firsts = columns.indexes, columns.firsts
    steps = array("Q", (0, *map(sub, indexes[1:], indexes)))
    counts = array("H", (*map(sub, firsts[1:], firsts), last + 1 - firsts[-1]))
    packed = zlib.compress(
        b"".join(
            convert_byte_order(column, "little").tobytes()
            for column in (steps, counts, columns.routes, columns.sizes, columns.gaps)
        ),
        _COMPRESSION_LEVEL,
    )
    mask = routes.to_bytes((routes.bit_length() + 7) // 8, "big")
    section = pack(
        [firsts[0], last, mask, indexes[0], indexes[-1], bytes_before, len(firsts), packed]
    )
    return SealedIndexChunk(
        firsts[0], last, routes, indexes[0], indexes[-1], bytes_before, len(firsts),
        section, len(section) - len(packed),
        *_count_and_bytes_by_route(counts, columns.routes, columns.sizes),
    )  # fmt: skip


def parse_chunk(section: bytes) -> tuple[SealedIndexChunk, int]:
    """Decode and validate an index chunk (0.5 ms); return it and its messages' total bytes."""
    try:
        header = msgspec.convert(unpack(section), _SerializedChunk)
    except msgspec.ValidationError as error:
        raise MalformedError(
            f"invalid checkpoint: cannot decode an index chunk: {error}"
        ) from error
    columns_at = len(section) - len(header.columns)
    steps, counts, routes, sizes, gaps = _decompress_columns(section, columns_at, header.rows)
    mask = int.from_bytes(header.routes, "big")
    require_consistent_snapshot(
        steps[0] == 0,
        sum(steps) == header.last_index - header.first_index,
        min(counts) > 0,
        sum(counts) == header.last - header.first + 1,
        min(routes) > 0,
        sum(1 << route for route in set(routes)) == mask,
        _log_entries_fit_message_limit(accumulate(steps), counts, gaps),
        what="index chunk",
    )
    chunk = SealedIndexChunk(
        header.first, header.last, mask, header.first_index, header.last_index, header.bytes_before,
        header.rows, section, columns_at, *_count_and_bytes_by_route(counts, routes, sizes),
    )  # fmt: skip
    return chunk, sum(sizes)


def _log_entries_fit_message_limit(
    indexes: Iterable[int], counts: Sequence[int], gaps: array[int]
) -> bool:
    """Return whether no log entry has over `MESSAGES_MAX` messages, duplicates included."""
    if not any(gaps):
        return True  # without gaps, the message counts were limited on append
    lengths: dict[int, int] = {}
    for index, count, gap in zip(indexes, counts, gaps, strict=True):
        lengths[index] = lengths.get(index, 0) + count + gap
    return max(lengths.values()) <= MESSAGES_MAX


def _count_and_bytes_by_route(
    counts: array[int], routes: array[int], sizes: array[int]
) -> tuple[array[int], array[int]]:
    route_ids = sorted(set(routes))
    chosen = (
        [list(map(route.__eq__, routes)) for route in route_ids]
        if len(route_ids) <= _FEW_ROUTES_MAX
        else []
    )
    if chosen:  # avoids a Python loop over the runs
        return (
            array("I", (sum(compress(counts, rows)) for rows in chosen)),
            array("Q", (sum(compress(sizes, rows)) for rows in chosen)),
        )
    messages, values = dict.fromkeys(route_ids, 0), dict.fromkeys(route_ids, 0)
    for route, count, size in zip(routes, counts, sizes, strict=True):
        messages[route] += count
        values[route] += size
    return array("I", messages.values()), array("Q", values.values())


def _decompress_columns(
    section: bytes, columns_at: int, rows: int
) -> tuple[array[int], array[int], array[int], array[int], array[int]]:
    """Return a chunk's columns: log index deltas, message counts, routes, bytes, duplicate counts."""
    size = rows * _ROW_BYTES
    inflater = zlib.decompressobj()
    try:
        packed = inflater.decompress(memoryview(section)[columns_at:], size + 1)
    except zlib.error as error:
        raise MalformedError(
            f"invalid checkpoint: cannot decode an index chunk: {error}"
        ) from error
    require_consistent_snapshot(
        len(packed) == size, inflater.eof, not inflater.unused_data, what="index chunk"
    )
    columns = array("Q"), array("H"), array("H"), array("I"), array("H")
    start = 0
    for column in columns:
        stop = start + rows * column.itemsize
        column.frombytes(packed[start:stop])
        if sys.byteorder == "big":
            column.byteswap()
        start = stop
    return columns
