"""One partition of the idempotency keys, belonging to one producer or shared by several.

Records are stored oldest first, in blocks that are already in snapshot format.
``crowd.ledger.idempotency`` assigns keys to partitions and decides when blocks are dropped.

Invariant: positions and log times ascend across records and blocks.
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

BLOCK_KEYS_MAX: Final = 4_096
"""Maximum keys per block: 160 KiB, which takes a few hundred microseconds to close and at most a
few milliseconds to drop. Half a million keys fill 123 blocks.
"""

_POSITIONS: Final = Struct(f">{DIGESTS_BYTES}xQ")


class IdempotencyKeyBlock(msgspec.Struct, frozen=True, gc=False):
    """An immutable group of idempotency keys that expire together.

    ``section`` holds their packed records, and ``last_us`` is when the newest was stored.
    """

    number: int
    last_us: int
    section: bytes
    sha256: bytes

    @property
    def key_count(self) -> int:
        return len(self.section) // RECORD_BYTES


class IdempotencyKeyPartition:
    """The idempotency keys of one producer, or of several that share the partition.

    Keys are appended to an open block of records. A full or old block is closed, and later dropped
    as a whole. Lookups go through `index`, which all partitions share.
    """

    def __init__(self, index: IdempotencyKeyIndex) -> None:
        self.closed_blocks: deque[IdempotencyKeyBlock] = deque()
        self.closed_key_count = 0
        self._index = index
        self._open = bytearray()
        self._number = 0  # number of the open block, valid once it has a key
        self._since_us = 0  # log time of the open block's first key
        self._last_us = 0  # log time of its newest key

    @property
    def open_block_key_count(self) -> int:
        return len(self._open) // RECORD_BYTES

    @property
    def key_count(self) -> int:
        return self.closed_key_count + self.open_block_key_count

    def append_key(
        self, key_digest: bytes, request_digest: bytes, position: int, log_time_us: int
    ) -> None:
        """Store the digests of a new idempotency key and its request, for the newest message."""
        open_block = self._open
        if not open_block:
            self._since_us = log_time_us
            self._number = self._index.register_key_block(open_block)
        self._last_us = log_time_us
        self._index.add_key(
            key_digest[:KEY_ID_BYTES], self._number, len(open_block) // RECORD_BYTES
        )
        open_block += key_digest
        open_block += request_digest
        open_block += position.to_bytes(8, "big")

    def close_newest_key_block(self) -> None:
        self._append_closed_key_block(self._number, self._last_us, bytes(self._open))
        self._open = bytearray()
        self._since_us = self._last_us = 0

    def _append_closed_key_block(
        self, block_number: int, newest_key_us: int, key_records: bytes
    ) -> None:
        block = self._build_closed_key_block(block_number, newest_key_us, key_records)
        self.closed_blocks.append(block)
        self.closed_key_count += block.key_count

    def _build_closed_key_block(
        self, block_number: int, newest_key_us: int, key_records: bytes
    ) -> IdempotencyKeyBlock:
        self._index.blocks[block_number] = key_records
        sha256 = hashlib.sha256(key_records).digest()
        return IdempotencyKeyBlock(block_number, newest_key_us, key_records, sha256)

    def drop_oldest_key_block(self) -> IdempotencyKeyBlock:
        oldest = self.closed_blocks.popleft()
        self.closed_key_count -= oldest.key_count
        self._index.remove_key_block(oldest.number)
        return oldest

    def delete_idempotency_key_of(self, position: int) -> None:
        """Make the idempotency key of the message at `position` reusable, if it is stored here.

        A placeholder replaces the key and expires with its block, so counts and order do not
        change.
        """
        if (slot := _find_key_record_by_position(self._open, position)) is not None:
            self._replace_key_with_placeholder(self._open, self._number, slot, position)
            return
        number = self._count_closed_blocks_before(position)
        if number == len(self.closed_blocks):
            return
        block = self.closed_blocks[number]
        if (slot := _find_key_record_by_position(block.section, position)) is not None:
            records = bytearray(block.section)
            self._replace_key_with_placeholder(records, block.number, slot, position)
            self.closed_blocks[number] = self._build_closed_key_block(
                block.number, block.last_us, bytes(records)
            )

    def record_of(self, position: int) -> bytes | None:
        """Return the record of the key of the message at `position`, if it is stored here."""
        number = self._count_closed_blocks_before(position)
        is_closed = number < len(self.closed_blocks)
        records = self.closed_blocks[number].section if is_closed else self._open
        if (slot := _find_key_record_by_position(records, position)) is None:
            return None
        return bytes(records[slot * RECORD_BYTES : (slot + 1) * RECORD_BYTES])

    def _count_closed_blocks_before(self, position: int) -> int:
        return bisect_left(
            self.closed_blocks,
            position,
            key=lambda each: message_position_of_key_record(each.section[-RECORD_BYTES:]),
        )

    def _replace_key_with_placeholder(
        self, key_records: bytearray, block_number: int, slot: int, position: int
    ) -> None:
        key_id = slice(slot * RECORD_BYTES, slot * RECORD_BYTES + KEY_ID_BYTES)
        self._index.remove_key(bytes(key_records[key_id]), block_number, slot)
        key_records[key_id] = placeholder = position.to_bytes(
            KEY_ID_BYTES, "big"
        )  # unique, never a digest
        self._index.add_key(placeholder, block_number, slot)

    def open_block_close_time_us(self, max_age_us: int) -> int:
        """Return when the newest block of idempotency keys is `max_age_us` old and must close."""
        return self._since_us + max_age_us if self._open else INTEGER_MAX

    def oldest_keys_expiry_time_us(self, retention_us: int) -> int:
        return self.closed_blocks[0].last_us + retention_us if self.closed_blocks else INTEGER_MAX

    def last_position_with_expired_key(self, cutoff_us: int) -> int:
        """Return the newest message whose idempotency key has expired by `cutoff_us`, or 0.

        Keys expire in blocks, once none in the block was stored after `cutoff_us`.
        """
        through = 0
        for block in self.closed_blocks:
            if block.last_us > cutoff_us:
                return through
            through = message_position_of_key_record(block.section[-RECORD_BYTES:])
        if self._open and self._last_us <= cutoff_us:
            through = message_position_of_key_record(self._open[-RECORD_BYTES:])
        return through

    def packed_key_records(self) -> Iterator[bytes | bytearray]:
        """Yield the records of all idempotency keys here, oldest first, a block at a time."""
        yield from (block.section for block in self.closed_blocks)
        yield self._open

    def snapshot_state(self) -> SnapshotFields:
        """Return the idempotency keys for a snapshot header.

        The newest keys are included. Each older block is represented by its last key's time and a
        hash.
        """
        return [
            [[block.last_us, block.sha256] for block in self.closed_blocks],
            [self._since_us, self._last_us, bytes(self._open)],
        ]

    def restore(
        self, closed_block_times_and_hashes: Sequence[tuple[int, bytes]],
        open_block: OpenKeyBlockSnapshot, closed_block_records: Iterator[bytes],
        seen_key_ids: set[bytes],
    ) -> tuple[int, int]:  # fmt: skip
        """Load the idempotency keys from a snapshot, and add their ids to `seen_key_ids`.

        Returns the message position and the log time of the newest key. Takes one item of
        `closed_block_records` per closed block.
        """
        before, before_us = 0, 0
        for last_us, _ in closed_block_times_and_hashes:
            section = next(closed_block_records)
            require_consistent_snapshot(
                section != b"", before_us <= last_us, part="idempotency key segments"
            )
            before, before_us = _validate_key_block(section, before, seen_key_ids), last_us
            self._append_closed_key_block(
                self._index.register_and_index_key_block(section), last_us, section
            )
        before = _validate_key_block(open_block.records, before, seen_key_ids)
        times_us = open_block.since_us, open_block.last_us
        require_consistent_snapshot(
            before_us <= times_us[0] <= times_us[1] if open_block.records else not any(times_us),
            part="open idempotency key segment",
        )
        if open_block.records:
            self._open = bytearray(open_block.records)
            self._number = self._index.register_and_index_key_block(self._open)
        self._since_us, self._last_us = times_us
        return before, max(before_us, open_block.last_us)


def message_position_of_key_record(record: bytes | bytearray) -> int:
    """Return the position of the first message stored under the record's key."""
    return int.from_bytes(record[DIGESTS_BYTES:], "big")


def _find_key_record_by_position(records: bytes | bytearray, position: int) -> int | None:
    def position_at(slot: int) -> int:
        start = slot * RECORD_BYTES
        return message_position_of_key_record(records[start : start + RECORD_BYTES])

    count = len(records) // RECORD_BYTES
    slot = bisect_left(range(count), position, key=position_at)
    return slot if slot < count and position_at(slot) == position else None


def _validate_key_block(records: bytes, previous_position: int, seen_keys: set[bytes]) -> int:
    """Check a snapshot's idempotency key records, and add their keys to `seen_keys`.

    Returns the last record's message position, or `previous_position` if there are no records.
    Raises MalformedError if a key is repeated or the positions do not ascend.
    """
    count, rest = divmod(len(records), RECORD_BYTES)
    require_consistent_snapshot(rest == 0, count <= BLOCK_KEYS_MAX, part="idempotency key segment")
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
