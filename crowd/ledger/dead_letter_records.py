"""Storage of dead-letter metadata in pre-encoded snapshot sections.

Records are packed into blocks, so snapshots and digests never re-encode unchanged records. The
blocks are the leaves of a one-level B-tree (Bayer and McCreight, 1972).

Invariant: records ascend by number. Each block has 1 to `BLOCK_RECORDS_MAX` records, and adjacent
blocks have more than `MERGED_MAX` together. So there are few blocks, and their layout depends only
on the sequence of additions and removals.
"""

from __future__ import annotations

import hashlib
from array import array
from bisect import bisect_left, bisect_right
from itertools import accumulate, groupby, pairwise
from operator import sub
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
from msgspec import Meta

from crowd.ledger.snapshot_header import decode_snapshot_fields, require_consistent_snapshot
from crowd.model.codec import cbor_array_header, pack, unpack
from crowd.model.command import (
    DETAIL_LENGTH_MAX,
    UNCONFIRMED_REASON,
    DeadLetterReason,
    ValidConsumerId,
    ValidPosition,
)
from crowd.model.redirect_location import LABELED_STATUSES
from crowd.model.struct import Amount, Bytes32, CborStruct, Counted

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

type DeadLetterNumber = int
"""A dead letter's number. Numbers ascend and are never reused."""

BLOCK_RECORDS_MAX: Final = 64
"""Maximum records per block: about 15 KB, rebuilt in microseconds when a record is removed."""

MERGED_MAX: Final = BLOCK_RECORDS_MAX // 2

RECORDS_MAX: Final = 200_000
"""Maximum dead letters in a cluster: about 100 MB of memory, at under 500 bytes each including the
indexes (measured by tests/unit/ledger/test_dead_letters.py).
"""

RECORDS_BYTES_MAX: Final = 96 << 20
"""Maximum total size of the records, since each may have up to 4 KiB of error text."""

_FIXED_BYTES: Final = 136
"""Maximum record size without error text: eight 9-byte integers, hash, reason, CBOR overhead."""


class DeadLetterRecord(CborStruct, frozen=True):
    """A dead letter's immutable metadata, without the message bytes.

    ``size`` and ``sha256`` describe those bytes. Times are log times, in microseconds since 1970.
    """

    number: Counted
    consumer: ValidConsumerId
    position: ValidPosition
    reason: DeadLetterReason
    status: Annotated[int, Meta(ge=0, le=999)]
    detail: Annotated[str, Meta(max_length=DETAIL_LENGTH_MAX)]
    attempts: Amount
    first_us: Amount
    last_us: Amount
    created_us: Amount
    size: Counted
    sha256: Bytes32

    @property
    def record_bytes(self) -> int:
        """An upper bound on what this record uses of `RECORDS_BYTES_MAX`."""
        return _FIXED_BYTES + len(self.detail.encode())

    @property
    def is_unconfirmed(self) -> bool:
        """Whether it is the copy of a message whose delivery crowd inferred from a redirect."""
        return self.reason == UNCONFIRMED_REASON and self.status in LABELED_STATUSES


class _EncodedDeadLetterRecords:
    """A block of consecutive dead letters' metadata, encoded as the CBOR array ``section``.

    ``ends`` holds the offset of the first record, then the end offset of each.
    """

    __slots__ = ("ends", "numbers", "section", "sha256")

    def __init__(
        self, numbers: Iterable[int], record_sizes: Iterable[int], encoded_records: bytes
    ) -> None:
        self.numbers = array("Q", numbers)
        header = cbor_array_header(len(self.numbers))
        self.ends = array("I", accumulate(record_sizes, initial=len(header)))
        self.section = header + encoded_records
        self.sha256 = hashlib.sha256(self.section).digest()

    @property
    def encoded_records(self) -> bytes:
        return self.section[self.ends[0] :]

    def record_sizes(self) -> list[int]:
        return list(map(sub, self.ends[1:], self.ends, strict=False))

    def without_records(self, record_indexes: Sequence[int]) -> _EncodedDeadLetterRecords:
        """Return a copy without the records at `record_indexes`, which must be ascending."""
        edges = (-1, *record_indexes, len(self.numbers))
        kept = [self.section[self.ends[a + 1] : self.ends[b]] for a, b in pairwise(edges)]
        numbers, sizes = self.numbers[:], self.record_sizes()
        for slot in reversed(record_indexes):
            del numbers[slot], sizes[slot]
        return _EncodedDeadLetterRecords(numbers, sizes, b"".join(kept))

    def merged_with(self, other: _EncodedDeadLetterRecords) -> _EncodedDeadLetterRecords:
        sizes = [*self.record_sizes(), *other.record_sizes()]
        return _EncodedDeadLetterRecords(
            self.numbers + other.numbers, sizes, self.encoded_records + other.encoded_records
        )


def _build_record_block(records: Sequence[DeadLetterRecord]) -> _EncodedDeadLetterRecords:
    packed = [pack(msgspec.structs.astuple(record)) for record in records]
    numbers = (record.number for record in records)
    return _EncodedDeadLetterRecords(numbers, map(len, packed), b"".join(packed))


class DeadLetterRecords:
    """The metadata of all dead letters by number, within `count_max` and `bytes_max`."""

    def __init__(self, *, count_max: int = RECORDS_MAX, bytes_max: int = RECORDS_BYTES_MAX) -> None:
        self._count_max = count_max
        self._bytes_max = bytes_max
        self.count = 0
        self._bytes = 0
        self._blocks: list[_EncodedDeadLetterRecords] = []
        self._digest: bytes | None = None

    def has_capacity(self, count: int, error_text_bytes: int) -> bool:
        more = count * _FIXED_BYTES + error_text_bytes
        return self.count + count <= self._count_max and self._bytes + more <= self._bytes_max

    def add(self, records: Sequence[DeadLetterRecord]) -> None:
        """Append records, whose numbers must ascend and exceed all earlier ones."""
        blocks, start = self._blocks, 0
        while start < len(records):
            free = BLOCK_RECORDS_MAX - len(blocks[-1].numbers) if blocks else 0
            more = _build_record_block(records[start : start + (free or BLOCK_RECORDS_MAX)])
            if free:
                blocks[-1] = blocks[-1].merged_with(more)
            else:
                blocks.append(more)
            start += free or BLOCK_RECORDS_MAX
            self._bytes += len(more.encoded_records)
        self.count += len(records)
        self._digest = None

    def remove(self, numbers: Sequence[DeadLetterNumber]) -> None:
        """Delete the metadata of these dead letters, which must exist and be in ascending order.

        Takes about 10 µs per block of records that changes.
        """
        groups = [
            (block_index, list(group))
            for block_index, group in groupby(numbers, self._block_index_of)
        ]
        for block_index, group in reversed(groups):
            block = self._blocks[block_index]
            left = block.without_records([bisect_left(block.numbers, number) for number in group])
            self._bytes -= len(block.encoded_records) - len(left.encoded_records)
            self._blocks[block_index : block_index + 1] = [left] if left.numbers else []
            self._merge_small_blocks_around(block_index)
        self.count -= len(numbers)
        self._digest = None

    def _merge_small_blocks_around(self, block_index: int) -> None:
        blocks = self._blocks
        for low in (block_index, block_index - 1):
            while 0 <= low < len(blocks) - 1:
                one, other = blocks[low], blocks[low + 1]
                if len(one.numbers) + len(other.numbers) > MERGED_MAX:
                    break
                blocks[low : low + 2] = [one.merged_with(other)]

    def _block_index_of(self, number: DeadLetterNumber) -> int:
        return max(0, bisect_right(self._blocks, number, key=lambda block: block.numbers[0]) - 1)

    def __contains__(self, number: DeadLetterNumber) -> bool:
        return self.numbers_after(number - 1, 1) == [number]

    def get(self, number: DeadLetterNumber) -> DeadLetterRecord | None:
        """Return a dead letter's metadata, or None if it does not exist. Takes microseconds."""
        if not self._blocks:
            return None
        block = self._blocks[self._block_index_of(number)]
        slot = bisect_left(block.numbers, number)
        if slot == len(block.numbers) or block.numbers[slot] != number:
            return None
        return DeadLetterRecord(*unpack(block.section[block.ends[slot] : block.ends[slot + 1]]))

    def numbers_after(self, number: DeadLetterNumber, limit: int) -> list[DeadLetterNumber]:
        """Return up to `limit` ascending dead-letter numbers above `number`, in linear time."""
        found: list[int] = []
        block_index = self._block_index_of(number)
        while block_index < len(self._blocks) and len(found) < limit:
            numbers = self._blocks[block_index].numbers
            slot = bisect_right(numbers, number)
            found.extend(numbers[slot : slot + limit - len(found)])
            block_index += 1
        return found

    def numbers(self) -> Iterator[DeadLetterNumber]:
        """Yield all dead-letter numbers, ascending. Do not change the records while iterating."""
        for block in self._blocks:
            yield from block.numbers

    def snapshot_sections(self) -> list[bytes]:
        return [block.section for block in self._blocks]

    def digest(self) -> bytes:
        """Return a SHA-256 that covers all dead-letter records: a hash of their blocks' hashes."""
        if self._digest is None:
            self._digest = hashlib.sha256(b"".join(block.sha256 for block in self._blocks)).digest()
        return self._digest

    def restore(self, sections: Sequence[bytes]) -> Iterator[DeadLetterRecord]:
        """Load dead-letter records from a snapshot, yielding each for validation (10 µs each)."""
        before = 0
        for section in sections:
            records = decode_snapshot_fields(
                unpack(section), tuple[DeadLetterRecord, ...], "dead letters"
            )
            require_consistent_snapshot(
                0 < len(records) <= BLOCK_RECORDS_MAX, part="dead-letter section"
            )
            for record in records:
                require_consistent_snapshot(before < record.number, part="dead-letter numbers")
                before = record.number
            block = _build_record_block(records)
            previous = len(self._blocks[-1].numbers) if self._blocks else BLOCK_RECORDS_MAX
            require_consistent_snapshot(block.section == section, part="dead-letter encoding")
            require_consistent_snapshot(
                previous + len(records) > MERGED_MAX, part="dead-letter sections"
            )
            self._blocks.append(block)
            self._bytes += len(block.encoded_records)
            self.count += len(records)
            yield from records
        require_consistent_snapshot(
            self.count <= self._count_max, self._bytes <= self._bytes_max, part="dead-letter totals"
        )
