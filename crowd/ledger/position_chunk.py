"""Columnar storage and compression for one chunk of ``crowd.ledger.position_index``.

Each row of the columns is a *span*: consecutive messages of one route in one log entry. A chunk is
serialized once, when it is sealed, and the same bytes are kept in memory, written to checkpoints
and sent to peers: a CBOR array of the summary fields followed by the delta-encoded, little-endian,
compressed columns. See docs/internals/ledger.md.
"""

from __future__ import annotations

import zlib
from array import array
from bisect import bisect_left, bisect_right
from functools import partial
from itertools import accumulate, chain, compress, pairwise
from operator import sub
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta, field

from crowd.ledger.byte_order import array_from_bytes, array_to_bytes, columns_from_bytes
from crowd.ledger.snapshot_header import decode_snapshot_fields, require_consistent_snapshot
from crowd.model.codec import pack, unpack
from crowd.model.command import BULK_MESSAGES_MAX, MESSAGES_MAX
from crowd.model.definition import ROUTE_IDS_MAX
from crowd.model.errors import MalformedError
from crowd.model.struct import Amount, CborStruct, Counted

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from crowd.ledger.snapshot_header import PositionIndexSnapshot

CHUNK_ROWS: Final = 4_096
"""Spans per chunk. Sealing or decompressing a chunk takes under 1 ms of a 5 ms tick, and the 10,000
summaries of 40 million spans can be scanned in 1 ms.
"""

ROWS_MAX: Final = CHUNK_ROWS + MESSAGES_MAX + 1
"""Maximum spans in a chunk. It exceeds `CHUNK_ROWS` because log entries are never split. A larger
bulk request has one route, so only its keys, at most `MESSAGES_MAX`, can separate spans.
"""

_COMPRESSION_LEVEL: Final = 1  # the deltas are nearly constant, so higher levels gain little

_FEW_ROUTES_MAX: Final = 4
"""Up to this many routes, one C-level scan per route is faster than one Python loop."""

_ROW_BYTES: Final = 8 + 2 + 2 + 4 + 2
"""Uncompressed size of a sealed span: index delta, message count, route, bytes, gap."""


class UncompressedPositionChunk(msgspec.Struct):
    """A part of the map from message position to log entry, as one array per field.

    Item N of each array describes *span* N: consecutive messages of one route in one log entry.

    - ``indexes``, ``firsts``, ``routes``: its log index, first position and route.
    - ``sizes``, ``through``: its bytes, and the inclusive running sum of those.
    - ``gaps``: the number of duplicates, which have no position, since the entry's previous span.
    """

    last: int
    """Position of the last message."""
    bytes_before: int
    """Bytes of all messages before the chunk."""
    route_mask: int = 0
    indexes: array[int] = field(default_factory=partial(array, "Q"))
    firsts: array[int] = field(default_factory=partial(array, "Q"))
    routes: array[int] = field(default_factory=partial(array, "H"))
    sizes: array[int] = field(default_factory=partial(array, "I"))
    gaps: array[int] = field(default_factory=partial(array, "H"))
    through: array[int] = field(default_factory=partial(array, "Q"))

    def last_position_of_span(self, span_number: int) -> int:
        return self.firsts[span_number + 1] - 1 if span_number + 1 < len(self.firsts) else self.last

    def offset_in_batch(self, span_number: int) -> int:
        """Return how many messages precede a span's first one in its log entry, with duplicates."""
        start = bisect_left(self.indexes, self.indexes[span_number])
        return (
            self.firsts[span_number] - self.firsts[start] + sum(self.gaps[start : span_number + 1])
        )

    def count_messages_and_bytes(
        self, first_position: int, last_position: int, route_mask: int
    ) -> tuple[int, int]:
        """Return the number and bytes of the messages in a range that are on the given routes.

        The range must end in this chunk, but may start earlier. Bytes are estimated within a batch.
        """
        firsts = self.firsts
        first_position = max(first_position, firsts[0])
        start, stop = bisect_right(firsts, first_position) - 1, bisect_right(firsts, last_position)
        values = self.routes[start:stop]
        matching = {route for route in set(values) if route_mask >> route & 1}
        chosen = list(map(matching.__contains__, values))
        starts = firsts[start:stop]
        starts[0] = first_position
        count = sum(
            compress(
                map(sub, chain(starts[1:], (last_position + 1,)), starts, strict=False), chosen
            )
        )
        size = sum(compress(self.sizes[start:stop], chosen))
        if chosen[0]:
            size -= self.estimate_span_bytes_through(start, first_position - 1)
        if chosen[-1]:
            size -= self.sizes[stop - 1] - self.estimate_span_bytes_through(stop - 1, last_position)
        return count, size

    def estimate_span_bytes_through(self, span_number: int, position: int) -> int:
        """Estimate the bytes of one span's messages up to `position`, assuming equal sizes.

        Rounding down makes the parts add up to the span's size.
        """
        before, last = self.firsts[span_number] - 1, self.last_position_of_span(span_number)
        return self.sizes[span_number] * (position - before) // (last - before)

    def snapshot_state(self) -> list[bytes]:
        """Return the arrays for a snapshot, as little-endian bytes, except the running sum."""
        columns = (self.indexes, self.firsts, self.routes, self.sizes, self.gaps)
        return [array_to_bytes(column, "little") for column in columns]

    def restore(self, snapshot: PositionIndexSnapshot) -> None:
        """Load the rows of the newest, unfilled chunk from a snapshot."""
        given = (snapshot.indexes, snapshot.firsts, snapshot.routes, snapshot.sizes, snapshot.gaps)
        columns = (self.indexes, self.firsts, self.routes, self.sizes, self.gaps)
        for column, data in zip(columns, given, strict=True):
            require_consistent_snapshot(len(data) % column.itemsize == 0, part="open index chunk")
            column.extend(array_from_bytes(column.typecode, data, "little"))
        self.route_mask = sum(1 << route for route in set(self.routes))
        self.through.extend(accumulate(self.sizes))
        rows = len(self.firsts)
        require_consistent_snapshot(
            all(len(column) == rows for column in columns), rows < ROWS_MAX, part="open index chunk"
        )
        if rows:
            counts = [b - a for a, b in pairwise((*self.firsts, self.last + 1))]
            require_consistent_snapshot(
                0 < min(counts) <= max(counts) <= BULK_MESSAGES_MAX,
                min(self.routes) > 0,
                all(a <= b for a, b in pairwise(self.indexes)),
                _are_batch_sizes_within_limit(self.indexes, counts, self.gaps),
                part="open index chunk",
            )


class CompressedPositionChunk(msgspec.Struct, frozen=True, gc=False):
    """An immutable, compressed chunk of the position index, with a summary for searches.

    The chunk covers positions ``first``-``last`` and entries ``first_index``-``last_index``.
    ``columns_at`` is the offset of the compressed columns in the section.
    ``counts`` and ``sizes`` are message and byte totals per route, in route id order. They cost 12
    bytes per route and let a new consumer's backlog be counted without decompressing the chunk.
    """

    first: int
    last: int
    route_mask: int
    first_index: int
    last_index: int
    bytes_before: int
    rows: int
    section: bytes
    columns_at: int
    counts: array[int]
    sizes: array[int]

    def count_messages_and_bytes(self, route_mask: int) -> tuple[int, int]:
        if not self.route_mask & ~route_mask:
            return self.last - self.first + 1, sum(self.sizes)
        left, count, size = self.route_mask & route_mask, 0, 0
        while left:
            bit = left & -left
            slot = (self.route_mask & (bit - 1)).bit_count()
            count += self.counts[slot]
            size += self.sizes[slot]
            left ^= bit
        return count, size

    def decompress(self) -> UncompressedPositionChunk:
        stored = _decompress_columns(memoryview(self.section)[self.columns_at :], self.rows)
        indexes = array("Q", accumulate(stored.index_deltas[1:], initial=self.first_index))
        firsts = array("Q", accumulate(stored.counts[:-1], initial=self.first))
        return UncompressedPositionChunk(
            self.last, self.bytes_before, self.route_mask, indexes, firsts,
            stored.routes, stored.sizes, stored.gaps, array("Q", accumulate(stored.sizes)),
        )  # fmt: skip


class _PositionChunkFields(CborStruct, frozen=True):
    """Stored form of a position index chunk. ``routes`` is a big-endian bit mask of route ids."""

    first: Counted
    last: Counted
    routes: Annotated[bytes, Meta(max_length=ROUTE_IDS_MAX // 8 + 1)]
    first_index: Counted
    last_index: Counted
    bytes_before: Amount
    rows: Annotated[int, Meta(ge=1, le=ROWS_MAX)]
    columns: bytes


class _PositionChunkColumns(NamedTuple):
    """The arrays of a position index chunk as they are compressed.

    Each has one item per span of consecutive messages of one route in one log entry.
    """

    index_deltas: array[int]
    counts: array[int]
    routes: array[int]
    sizes: array[int]
    gaps: array[int]


def compress_position_chunk(chunk: UncompressedPositionChunk) -> CompressedPositionChunk:
    indexes, firsts = chunk.indexes, chunk.firsts
    deltas = array("Q", (0, *map(sub, indexes[1:], indexes, strict=False)))
    counts = array("H", (*map(sub, firsts[1:], firsts, strict=False), chunk.last + 1 - firsts[-1]))
    stored = _PositionChunkColumns(deltas, counts, chunk.routes, chunk.sizes, chunk.gaps)
    data = b"".join(array_to_bytes(column, "little") for column in stored)
    mask = chunk.route_mask.to_bytes((chunk.route_mask.bit_length() + 7) // 8, "big")
    fields = _PositionChunkFields(
        firsts[0], chunk.last, mask, indexes[0], indexes[-1], chunk.bytes_before, len(firsts),
        zlib.compress(data, _COMPRESSION_LEVEL),
    )  # fmt: skip
    return _summarize_compressed_chunk(pack(msgspec.structs.astuple(fields)), fields, stored)


def parse_position_chunk(encoded: bytes) -> CompressedPositionChunk:
    """Decode and validate a chunk of the position index from a snapshot. Takes 0.5 ms."""
    fields = decode_snapshot_fields(unpack(encoded), _PositionChunkFields, "an index chunk")
    stored = _decompress_columns(fields.columns, fields.rows)
    require_consistent_snapshot(
        stored.index_deltas[0] == 0,
        sum(stored.index_deltas) == fields.last_index - fields.first_index,
        min(stored.counts) > 0,
        sum(stored.counts) == fields.last - fields.first + 1,
        min(stored.routes) > 0,
        sum(1 << route for route in set(stored.routes)) == int.from_bytes(fields.routes, "big"),
        _are_batch_sizes_within_limit(accumulate(stored.index_deltas), stored.counts, stored.gaps),
        part="index chunk",
    )
    return _summarize_compressed_chunk(encoded, fields, stored)


def _summarize_compressed_chunk(
    encoded: bytes, fields: _PositionChunkFields, stored: _PositionChunkColumns
) -> CompressedPositionChunk:
    return CompressedPositionChunk(
        fields.first, fields.last, int.from_bytes(fields.routes, "big"), fields.first_index,
        fields.last_index, fields.bytes_before, fields.rows, encoded,
        len(encoded) - len(fields.columns), *_message_count_and_bytes_by_route(stored),
    )  # fmt: skip


def _are_batch_sizes_within_limit(
    log_indexes: Iterable[int], message_counts: Sequence[int], duplicate_counts: array[int]
) -> bool:
    """Return whether no log entry has over `BULK_MESSAGES_MAX` messages, duplicates included."""
    if not any(duplicate_counts):
        return True  # without gaps, the message counts were limited on append
    lengths: dict[int, int] = {}
    for index, count, gap in zip(log_indexes, message_counts, duplicate_counts, strict=True):
        lengths[index] = lengths.get(index, 0) + count + gap
    return max(lengths.values()) <= BULK_MESSAGES_MAX


def _message_count_and_bytes_by_route(
    stored: _PositionChunkColumns,
) -> tuple[array[int], array[int]]:
    _, counts, routes, sizes, _ = stored
    route_ids = sorted(set(routes))
    if len(route_ids) <= _FEW_ROUTES_MAX:  # avoids a Python loop over the spans
        chosen = [list(map(route.__eq__, routes)) for route in route_ids]
        return (
            array("I", (sum(compress(counts, rows)) for rows in chosen)),
            array("Q", (sum(compress(sizes, rows)) for rows in chosen)),
        )
    messages, values = dict.fromkeys(route_ids, 0), dict.fromkeys(route_ids, 0)
    for route, count, size in zip(routes, counts, sizes, strict=True):
        messages[route] += count
        values[route] += size
    return array("I", messages.values()), array("Q", values.values())


def _decompress_columns(compressed: bytes | memoryview, span_count: int) -> _PositionChunkColumns:
    size = span_count * _ROW_BYTES
    inflater = zlib.decompressobj()
    try:
        packed = inflater.decompress(compressed, size + 1)
    except zlib.error as error:
        raise MalformedError(
            f"invalid checkpoint: cannot decode an index chunk: {error}"
        ) from error
    require_consistent_snapshot(
        len(packed) == size, inflater.eof, not inflater.unused_data, part="index chunk"
    )
    return _PositionChunkColumns(*columns_from_bytes("QHHIH", packed, span_count))
