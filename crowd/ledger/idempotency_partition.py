"""One partition of the idempotency keys, belonging to one producer or shared by several.

Records are stored oldest first, in segments that are already in snapshot format.
``crowd.ledger.idempotency`` assigns keys to partitions and decides when segments are dropped.

Invariant: positions and log times ascend across records and segments.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from collections import deque
from itertools import chain, pairwise
from struct import Struct
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.ledger.idempotency_index import RECORD_BYTES, key_ids_in_records
from crowd.ledger.snapshot_header import SnapshotFields, require_consistent_snapshot
from crowd.model.idempotency import DIGESTS_BYTES, KEY_ID_BYTES
from crowd.model.struct import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.ledger.idempotency_index import IdempotencyKeyIndex
    from crowd.ledger.snapshot_header import OpenKeyBlockSnapshot

SEGMENT_KEYS_MAX: Final = 4_096
"""Maximum keys per segment: 160 KiB, which takes a few hundred microseconds to seal and at most a
few milliseconds to drop. Half a million keys fill 123 segments.
"""

_POSITIONS: Final = Struct(f">{DIGESTS_BYTES}xQ")


class IdempotencyKeyBlock(msgspec.Struct, frozen=True, gc=False):
    """An immutable block of idempotency key records; the newest was stored at time ``last_us``."""

    number: int
    last_us: int
    section: bytes
    sha256: bytes

    @property
    def key_count(self) -> int:
        return len(self.section) // RECORD_BYTES


class IdempotencyKeyPartition:
    """The idempotency keys of one producer, or of several that share the partition.

    Keys are appended to an open block of records, a *segment*. A full or old segment is sealed, and
    later dropped as a whole. Lookups go through `index`, which all partitions share.
    """

    def __init__(self, index: IdempotencyKeyIndex) -> None:
        self.sealed: deque[IdempotencyKeyBlock] = deque()
        self.sealed_count = 0
        self._index = index
        self._open = bytearray()
        self._number = 0  # number of the open segment, valid once it has a key
        self._since_us = 0  # log time of the open segment's first key
        self._last_us = 0  # log time of its newest key

    @property
    def open_block_key_count(self) -> int:
        return len(self._open) // RECORD_BYTES

    @property
    def key_count(self) -> int:
        return self.sealed_count + self.open_block_key_count

    def append_key(
        self, key_digest: bytes, request_digest: bytes, position: int, log_time_us: int
    ) -> None:
        """Store the digests of a new idempotency key and its request, for the newest message."""
        open_segment = self._open
        if not open_segment:
            self._since_us = log_time_us
            self._number = self._index.register_key_block(open_segment)
        self._last_us = log_time_us
        self._index.add_key(
            key_digest[:KEY_ID_BYTES], self._number, len(open_segment) // RECORD_BYTES
        )
        open_segment += key_digest
        open_segment += request_digest
        open_segment += position.to_bytes(8, "big")

    def close_newest_key_block(self) -> None:
        self._append_closed_key_block(self._number, self._last_us, bytes(self._open))
        self._open = bytearray()
        self._since_us = self._last_us = 0

    def _append_closed_key_block(self, number: int, last_us: int, section: bytes) -> None:
        self.sealed.append(self._build_closed_key_block(number, last_us, section))
        self.sealed_count += self.sealed[-1].key_count

    def _build_closed_key_block(
        self, number: int, last_us: int, section: bytes
    ) -> IdempotencyKeyBlock:
        self._index.segments[number] = section
        return IdempotencyKeyBlock(number, last_us, section, hashlib.sha256(section).digest())

    def drop_oldest_key_block(self) -> IdempotencyKeyBlock:
        oldest = self.sealed.popleft()
        self.sealed_count -= oldest.key_count
        self._index.remove_key_block(oldest.number)
        return oldest

    def delete_idempotency_key_of(self, position: int) -> None:
        """Make the idempotency key of the message at `position` reusable, if it is stored here.

        A tombstone replaces the key and expires with its segment, so counts and order do not
        change.
        """
        if (slot := _find_key_record_by_position(self._open, position)) is not None:
            self._replace_key_with_placeholder(self._open, self._number, slot, position)
            return
        number = bisect_left(
            self.sealed,
            position,
            key=lambda each: message_position_of_key_record(each.section[-RECORD_BYTES:]),
        )
        if number == len(self.sealed):
            return
        segment = self.sealed[number]
        if (slot := _find_key_record_by_position(segment.section, position)) is not None:
            records = bytearray(segment.section)
            self._replace_key_with_placeholder(records, segment.number, slot, position)
            self.sealed[number] = self._build_closed_key_block(
                segment.number, segment.last_us, bytes(records)
            )

    def _replace_key_with_placeholder(
        self, records: bytearray, segment_number: int, record_index: int, position: int
    ) -> None:
        name = slice(record_index * RECORD_BYTES, record_index * RECORD_BYTES + KEY_ID_BYTES)
        self._index.remove_key(bytes(records[name]), segment_number, record_index)
        records[name] = tombstone = position.to_bytes(KEY_ID_BYTES, "big")  # unique, never a digest
        self._index.add_key(tombstone, segment_number, record_index)

    def open_block_close_time_us(self, max_age_us: int) -> int:
        """Return when the block of keys being filled is `max_age_us` old and must be closed."""
        return self._since_us + max_age_us if self._open else INTEGER_MAX

    def oldest_keys_expiry_time_us(self, window_us: int) -> int:
        return self.sealed[0].last_us + window_us if self.sealed else INTEGER_MAX

    def last_position_with_expired_key(self, cutoff_us: int) -> int:
        """Return the last message in the blocks that have no key newer than `cutoff_us`, or 0."""
        through = 0
        for segment in self.sealed:
            if segment.last_us > cutoff_us:
                return through
            through = message_position_of_key_record(segment.section[-RECORD_BYTES:])
        if self._open and self._last_us <= cutoff_us:
            through = message_position_of_key_record(self._open[-RECORD_BYTES:])
        return through

    def packed_key_records(self) -> Iterator[bytes | bytearray]:
        """Yield the packed idempotency key records of each segment, oldest first."""
        yield from (segment.section for segment in self.sealed)
        yield self._open

    def snapshot_state(self) -> SnapshotFields:
        """Return the time and hash of each full block of keys, and the keys of the unfilled one."""
        return [
            [[segment.last_us, segment.sha256] for segment in self.sealed],
            [self._since_us, self._last_us, bytes(self._open)],
        ]

    def restore(
        self, segments: Sequence[tuple[int, bytes]], open_segment: OpenKeyBlockSnapshot,
        sections: Iterator[bytes], seen_keys: set[bytes],
    ) -> tuple[int, int]:  # fmt: skip
        """Load the keys from a snapshot; return the newest key's message position and log time.

        `segments` lists the full blocks of keys, whose records are read from `sections`, and
        `open_segment` is the unfilled one. Every key id is added to `seen_keys`.
        """
        before, before_us = 0, 0
        for last_us, _ in segments:
            section = next(sections)
            require_consistent_snapshot(
                section != b"", before_us <= last_us, part="idempotency key segments"
            )
            before, before_us = _validate_key_block(section, before, seen_keys), last_us
            self._append_closed_key_block(
                self._index.register_and_index_key_block(section), last_us, section
            )
        before = _validate_key_block(open_segment.records, before, seen_keys)
        times_us = open_segment.since_us, open_segment.last_us
        require_consistent_snapshot(
            before_us <= times_us[0] <= times_us[1] if open_segment.records else not any(times_us),
            part="open idempotency key segment",
        )
        if open_segment.records:
            self._open = bytearray(open_segment.records)
            self._number = self._index.register_and_index_key_block(self._open)
        self._since_us, self._last_us = times_us
        return before, max(before_us, open_segment.last_us)


def message_position_of_key_record(record: bytes | bytearray) -> int:
    """Return the position of the first message stored under the record's key."""
    return int.from_bytes(record[DIGESTS_BYTES:], "big")


def _find_key_record_by_position(records: bytes | bytearray, position: int) -> int | None:
    def position_at(slot: int) -> int:
        return message_position_of_key_record(
            records[slot * RECORD_BYTES : (slot + 1) * RECORD_BYTES]
        )

    count = len(records) // RECORD_BYTES
    slot = bisect_left(range(count), position, key=position_at)
    return slot if slot < count and position_at(slot) == position else None


def _validate_key_block(records: bytes, previous_position: int, seen_keys: set[bytes]) -> int:
    """Validate a block of key records, and return its last position or `previous_position`.

    Adds the keys to `seen_keys`. Raises MalformedError if one is repeated or positions do not
    ascend.
    """
    count, rest = divmod(len(records), RECORD_BYTES)
    require_consistent_snapshot(
        rest == 0, count <= SEGMENT_KEYS_MAX, part="idempotency key segment"
    )
    positions: list[int] = [
        previous_position,
        *chain.from_iterable(_POSITIONS.iter_unpack(records)),
    ]
    expected = len(seen_keys) + count
    seen_keys.update(key_ids_in_records(records))
    require_consistent_snapshot(
        all(one < other for one, other in pairwise(positions)),
        len(seen_keys) == expected,
        part="idempotency keys",
    )
    return positions[-1]
