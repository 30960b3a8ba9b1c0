"""Index of the pending messages that were copied (relocated) to the end of the log.

The log can only be truncated from its start, so one old pending message would keep every later
entry on disk. As in the cleaner of a log-structured file system (Rosenblum and Ousterhout, 1992),
the leader copies the live messages forward in `RelocateMessages` entries, and the old
entries are then compacted. A copied message keeps its position and stays pending.

Messages are copied in *passes*, in ascending order. For example:

    entry  10  AcceptMessages    position 1, for a consumer that is down
    ...        AcceptMessages    positions 2 to 9000, all delivered; entry 800 ends at position 7000
    entry 901  RelocateMessages  copies position 1, covers positions 1 to 7000, and starts a pass
    entry 990  AllowCompaction   up to 800: the pass has covered 7000, and started after entry 800

Invariant: every pending message up to `cursor`, the last position that the pass has covered, has a
copy at or after `started_index`, the first entry of the pass.

Invariant: every pending message at or below the compactable index has a record here, and every
record points to an entry above that index.
"""

from __future__ import annotations

import hashlib
from array import array
from bisect import bisect_left, bisect_right
from itertools import pairwise
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.ledger.byte_order import array_to_bytes, columns_from_bytes
from crowd.ledger.snapshot_header import SnapshotFields, require_consistent_snapshot
from crowd.model.command import MESSAGES_MAX, Index
from crowd.model.message import Position, RouteId

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.ledger.snapshot_header import SnapshotHeader

RECORDS_MAX: Final = 500_000
"""Maximum number of records: 20 MB, in memory and in each checkpoint. It is part of the log format,
because it determines whether a `RelocateMessages` takes effect."""

RELOCATED_MAX: Final = 450_000
"""Maximum number of pending messages for which the leader relocates. A pass replaces the previous
one's records as it advances, so the margin is only for messages that a new consumer adds."""

_TYPE_CODES: Final = "QQHHQIQ"
"""The `array` type of each field of `Relocation`."""

_RECORD_BYTES: Final = sum(array(code).itemsize for code in _TYPE_CODES)


class Relocation(NamedTuple):
    """The new location of a relocated message.

    ``total_bytes_through`` is the size of this and all earlier messages. With it, nodes compute the
    same backlog sizes whether or not they have compacted the original entry.
    """

    position: Position
    entry: Index
    offset: int
    route: RouteId
    total_bytes_through: int
    size_bytes: int
    accepted_us: int


class RelocationIndex:
    """The locations of relocated messages, and the progress of the current pass.

    Ranges are inclusive. A record may outlive its message's delivery.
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
        self._digest: bytes | None = None  # cached: hashing all records takes up to 60 ms

    def can_record(self, after_position: Position, through_position: Position, count: int) -> bool:
        """Return whether there is room for `count` copies of the messages in a range of positions.

        The range must start with the oldest message, or where the previous range of copies ended.
        """
        replaced = len(self._rows_between(after_position + 1, through_position))
        return after_position in {0, self.cursor} and len(self) - replaced + count <= RECORDS_MAX

    def record(
        self,
        log_index: Index,
        after_position: Position,
        through_position: Position,
        copies: Sequence[Relocation],
    ) -> None:
        """Record that the entry at `log_index` has copies of the pending messages in a range.

        With `after_position` = 0, the copying starts again from the oldest message.
        """
        if not after_position:
            self.started_index = log_index
        self.last_index, self.cursor = log_index, through_position
        self._replace_records(self._rows_between(after_position + 1, through_position), copies)

    def rewind_to(self, position: Position) -> None:
        """Have the messages after `position` copied again before compaction, for a new consumer."""
        self.cursor = min(self.cursor, position)

    def discard_through(self, position: Position) -> None:
        """Forget where messages up to `position` were copied to, as no consumer needs them."""
        self._replace_records(self._rows_between(0, position), ())

    def _replace_records(self, replaced_rows: range, copies: Sequence[Relocation]) -> None:
        if replaced_rows or copies:
            for field, column in enumerate(self._columns):
                values = array(column.typecode, (record[field] for record in copies))
                column[replaced_rows.start : replaced_rows.stop] = values
            self._digest = None

    def __len__(self) -> int:
        return len(self._positions)

    def __contains__(self, position: int) -> bool:
        return bool(self._rows_between(position, position))

    def count_through(self, position: Position) -> int:
        return bisect_right(self._positions, position)

    def allows_compaction_through(self, log_index: Index, last_position: Position) -> bool:
        """Return whether all pending messages to `last_position` have a copy after `log_index`."""
        return last_position <= self.cursor and log_index < self.started_index

    def get(self, position: int) -> Relocation | None:
        if not (slots := self._rows_between(position, position)):
            return None
        return Relocation._make(column[slots[0]] for column in self._columns)

    def positions_on_routes(
        self, first: int, last: int, route_mask: int = -1
    ) -> Iterator[Position]:
        """Yield, ascending, the messages in the range and `route_mask` that were copied forward."""
        for slot in self._rows_between(first, last):
            if route_mask >> self._routes[slot] & 1:
                yield Position(self._positions[slot])

    def last_position_on_routes(self, first: int, last: int, route_mask: int) -> int | None:
        for slot in reversed(self._rows_between(first, last)):
            if route_mask >> self._routes[slot] & 1:
                return self._positions[slot]
        return None

    def count_messages_and_bytes(self, first: int, last: int, route_mask: int) -> tuple[int, int]:
        """Return the number and bytes of the copied messages in a position range and route mask."""
        slots = self._rows_between(first, last)
        sizes = [self._sizes[slot] for slot in slots if route_mask >> self._routes[slot] & 1]
        return len(sizes), sum(sizes)

    def total_bytes_through(self, position: int) -> int | None:
        """Return the bytes of all messages up to `position`, even if the log is compacted there.

        Returns None unless that message or the next one has been copied.
        """
        if (record := self.get(position)) is not None:
            return record.total_bytes_through
        if (record := self.get(position + 1)) is not None:
            return record.total_bytes_through - record.size_bytes
        return None

    @property
    def route_mask(self) -> int:
        return sum(1 << route for route in set(self._routes))

    def _rows_between(self, first: int, last: int) -> range:
        start = bisect_left(self._positions, first)
        return range(start, max(start, bisect_right(self._positions, last)))

    def snapshot_state(self) -> SnapshotFields:
        """Return the progress of the pass, and the hash of the copies' locations.

        The result is empty if no message was ever relocated.
        """
        if not self.started_index:
            return []
        if self._digest is None:
            self._digest = hashlib.sha256(self.to_bytes()).digest()
        return [[self.started_index, self.last_index, self.cursor, self._digest]]

    def to_bytes(self) -> bytes:
        """Serialize the relocated messages' records by column, as little-endian integers."""
        return b"".join(array_to_bytes(column, "little") for column in self._columns)

    def restore(self, header: SnapshotHeader) -> None:
        progress, data = header.compactable.relocation, header.position_index.relocated
        count, rest = divmod(len(data), _RECORD_BYTES)
        require_consistent_snapshot(
            not rest, count <= RECORDS_MAX, progress is not None or not data, part="relocations"
        )
        if progress is None:
            return
        self.started_index, self.last_index = progress.started_index, progress.last_index
        self.cursor = progress.cursor
        stored = columns_from_bytes(_TYPE_CODES, data, count)
        for column, values in zip(self._columns, stored, strict=True):
            column.extend(values)
        positions, entries, offsets, routes, *_ = self._columns
        compactable_position = header.compactable.position
        require_consistent_snapshot(
            0 < self.started_index <= self.last_index <= header.applied.index,
            self.cursor <= header.accepted.last_position,
            all(a < b for a, b in pairwise((0, *positions, header.accepted.last_position + 1))),
            all(header.compactable.index < entry <= header.applied.index for entry in entries),
            all(offset < MESSAGES_MAX for offset in offsets),
            all(0 < route <= header.last_route_id for route in set(routes)),
            all(
                each.watermark + 1 in self
                for each in header.consumers
                if each.watermark < compactable_position
            ),
            part="relocations",
        )
