"""Index of relocated messages: pending messages that were copied to the end of the log.

The log can only be truncated from its start, so one old pending message would keep every later
entry on disk. As in the cleaner of a log-structured file system (Rosenblum and Ousterhout, 1992),
the leader copies the live messages forward in `RelocateMessages` entries, and the old entries are then
compacted. A relocated message keeps its position and stays pending: only its location changes.

Messages are copied in *passes*, in ascending order. For example:

    entry  10  Accept    position 1, for a consumer that is down
    ...        Accept    positions 2 to 9000, all delivered; a checkpoint at entry 800 ends at 7000
    entry 901  Relocate  after 0, through 7000: a copy of position 1. Starts a pass.
    entry 990  Release   800. Allowed, as 7000 <= cursor and 800 < started_index.

Invariant: every pending message at or below `cursor` has a copy at or after `started_index`.

Invariant: every pending message at or below the compaction index has a record here, and every
record points to an entry above that index.
"""

from __future__ import annotations

import hashlib
from array import array
from bisect import bisect_left, bisect_right
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from crowd.ledger.byte_order import convert_byte_order
from crowd.ledger.snapshot_header import require_consistent_snapshot
from crowd.model.command import MESSAGES_MAX, Index
from crowd.model.message import Position, RouteId

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.ledger.snapshot_header import SnapshotHeader

RELOCATED_MAX: Final = 250_000
"""Maximum number of pending messages copied in one relocation pass. Their records take 10 MB."""

RECORDS_MAX: Final = 2 * RELOCATED_MAX
"""Maximum number of records: those of the current pass, and those of the pass that it replaces."""

_TYPE_CODES: Final = "QQHHQIQ"
"""The `array` type of each field of `RelocatedMessage`."""

_RECORD_BYTES: Final = sum(array(code).itemsize for code in _TYPE_CODES)


class RelocatedMessage(NamedTuple):
    """Location of a pending message that was copied to the end of the log, with its route and size.

    ``size_bytes`` and ``cumulative_bytes`` come from `PositionIndex.cumulative_bytes`, so that byte
    counts are the same on nodes that have compacted the original entry and nodes that have not.
    """

    position: Position
    entry: Index
    offset: int
    route: RouteId
    cumulative_bytes: int
    size_bytes: int
    accepted_us: int


class RelocationIndex:
    """Index of the pending messages that were copied to the end of the log to allow compaction.

    It also tracks the copying. Ranges are inclusive. A record may outlive its message's delivery.
    """

    def __init__(self) -> None:
        self.started_index = Index(0)
        """The first entry of the current pass; 0 before the first pass."""
        self.last_index = Index(0)
        """The newest entry of the current pass."""
        self.cursor = Position(0)
        """The last position that the current pass has covered."""
        self._columns = tuple(array(code) for code in _TYPE_CODES)
        self._positions, _, _, self._routes, _, self._sizes, _ = self._columns
        self._digest: bytes | None = None  # cached: hashing all records takes up to 30 ms

    def can_record_relocation(self, after: Position, through: Position, count: int) -> bool:
        """Return whether copying may start or resume after `after`, and `count` more records fit."""
        replaced = len(self._record_indexes_for_positions(after + 1, through))
        return after in {0, self.cursor} and len(self) - replaced + count <= RECORDS_MAX

    def record_copied_messages(
        self, index: Index, after: Position, through: Position, records: Sequence[RelocatedMessage]
    ) -> None:
        """Record the copies of messages `after` + 1 to `through`; `after` = 0 restarts copying."""
        if not after:
            self.started_index = index
        self.last_index, self.cursor = index, through
        self._replace_records(self._record_indexes_for_positions(after + 1, through), records)

    def resume_copying_from_position(self, position: Position) -> None:
        """Make copying resume from `position`, because a new consumer needs the later messages."""
        self.cursor = min(self.cursor, position)

    def discard_through(self, position: Position) -> None:
        """Forget the copies of messages up to `position`, which no consumer needs."""
        self._replace_records(self._record_indexes_for_positions(0, position), ())

    def _replace_records(self, slots: range, records: Sequence[RelocatedMessage]) -> None:
        if slots or records:
            for field, column in enumerate(self._columns):
                values = array(column.typecode, (record[field] for record in records))
                column[slots.start : slots.stop] = values
            self._digest = None

    def __len__(self) -> int:
        return len(self._positions)

    def __contains__(self, position: int) -> bool:
        return bool(self._record_indexes_for_positions(position, position))

    def count_copies_through(self, position: Position) -> int:
        return bisect_right(self._positions, position)

    def are_pending_messages_copied_through(self, floor: Index, through: Position) -> bool:
        """Return whether all pending messages up to `through` have a copy after entry `floor`."""
        return through <= self.cursor and floor < self.started_index

    def get(self, position: int) -> RelocatedMessage | None:
        slots = self._record_indexes_for_positions(position, position)
        return (
            RelocatedMessage._make(column[slots[0]] for column in self._columns) if slots else None
        )

    def positions_on_routes(self, first: int, last: int, routes: int = -1) -> Iterator[Position]:
        """Yield the ascending relocated positions in the range whose route is in mask `routes`."""
        for slot in self._record_indexes_for_positions(first, last):
            if routes >> self._routes[slot] & 1:
                yield Position(self._positions[slot])

    def last_position_on_routes(self, first: int, last: int, routes: int) -> int | None:
        for slot in reversed(self._record_indexes_for_positions(first, last)):
            if routes >> self._routes[slot] & 1:
                return self._positions[slot]
        return None

    def count_and_bytes(self, first: int, last: int, routes: int) -> tuple[int, int]:
        """Return the number and bytes of copied messages in the range, on the routes in the mask."""
        slots = self._record_indexes_for_positions(first, last)
        sizes = [self._sizes[slot] for slot in slots if routes >> self._routes[slot] & 1]
        return len(sizes), sum(sizes)

    def cumulative_bytes(self, position: int) -> int | None:
        """Return the bytes of all messages up to `position`; None unless it or the next was copied."""
        if (record := self.get(position)) is not None:
            return record.cumulative_bytes
        if (record := self.get(position + 1)) is not None:
            return record.cumulative_bytes - record.size_bytes
        return None

    @property
    def route_mask(self) -> int:
        return sum(1 << route for route in set(self._routes))

    def _record_indexes_for_positions(self, first: int, last: int) -> range:
        start = bisect_left(self._positions, first)
        return range(start, max(start, bisect_right(self._positions, last)))

    def snapshot_state(self) -> list[Any]:
        """Return relocation's progress and record hash for a snapshot; empty if it never ran."""
        if not self.started_index:
            return []
        if self._digest is None:
            self._digest = hashlib.sha256(self.to_bytes()).digest()
        return [[self.started_index, self.last_index, self.cursor, self._digest]]

    def to_bytes(self) -> bytes:
        """Serialize the relocated messages' records by column, as little-endian integers."""
        return b"".join(convert_byte_order(column, "little").tobytes() for column in self._columns)

    def restore(self, header: SnapshotHeader) -> None:
        part, data = header.released.relocation, header.position_index.relocated
        count, rest = divmod(len(data), _RECORD_BYTES)
        require_consistent_snapshot(
            not rest, count <= RECORDS_MAX, part is not None or not data, what="relocations"
        )
        if part is None:
            return
        self.started_index, self.last_index = part.started_index, part.last_index
        self.cursor = part.cursor
        start = 0
        for column in self._columns:
            stop = start + count * column.itemsize
            column.extend(convert_byte_order(array(column.typecode, data[start:stop]), "little"))
            start = stop
        positions, entries, offsets, routes, *_ = self._columns
        released_position = header.released.position
        require_consistent_snapshot(
            0 < self.started_index <= self.last_index <= header.applied.index,
            self.cursor <= header.accepted.last_position,
            all(a < b for a, b in pairwise((0, *positions, header.accepted.last_position + 1))),
            all(header.released.index < entry <= header.applied.index for entry in entries),
            all(offset < MESSAGES_MAX for offset in offsets),
            all(0 < route <= header.last_route_id for route in set(routes)),
            all(
                each.watermark + 1 in self
                for each in header.consumers
                if each.watermark < released_position
            ),
            what="relocations",
        )
