"""Storage of dead-letter metadata in pre-encoded snapshot sections.

Records are packed into leaves of up to `LEAF_MAX`, so snapshots and digests never re-encode
unchanged records. The leaves form a one-level B-tree (Bayer and McCreight, 1972).

Invariant: records ascend by number. Each leaf has 1 to `LEAF_MAX` records, and adjacent leaves have
more than `MERGED_MAX` together. So there are few leaves, and their layout depends only on the
sequence of additions and removals.
"""

from __future__ import annotations

import hashlib
from array import array
from bisect import bisect_left, bisect_right
from itertools import accumulate, groupby, pairwise
from operator import sub
from typing import TYPE_CHECKING, Annotated, Final, Literal

import msgspec
from msgspec import Meta

from crowd.ledger.snapshot_header import require_consistent_snapshot
from crowd.model.codec import pack, unpack
from crowd.model.command import DETAIL_LENGTH_MAX
from crowd.model.errors import MalformedError
from crowd.model.message import ConsumerId, Position
from crowd.model.struct import INTEGER_MAX, Amount, Bytes32, CborStruct, Counted

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

LEAF_MAX: Final = 64
"""Maximum records per leaf: about 15 KB, rebuilt in microseconds when a record is removed."""

MERGED_MAX: Final = LEAF_MAX // 2

RECORDS_MAX: Final = 200_000
"""Maximum dead letters in a cluster: about 100 MB of memory, at under 500 bytes each including the
indexes (measured by tests/unit/ledger/test_dead_letters.py).
"""

RECORDS_BYTES_MAX: Final = 96 << 20
"""Maximum total size of the records, since each may have up to 4 KiB of error text."""

_FIXED_BYTES: Final = 136
"""Maximum record size without error text: eight 9-byte integers, hash, reason, CBOR overhead."""

_ConsumerId = Annotated[ConsumerId, Meta(ge=1, le=INTEGER_MAX)]
_Position = Annotated[Position, Meta(ge=1, le=INTEGER_MAX)]


class DeadLetterRecord(CborStruct, frozen=True):
    """A dead letter's immutable metadata, without the message bytes.

    ``size`` and ``sha256`` describe those bytes. Times are log times, in microseconds since 1970.
    """

    number: Counted
    consumer: _ConsumerId
    position: _Position
    reason: Literal["answer", "attempts", "age", "undeliverable", "operator", "window"]
    status: Annotated[int, Meta(ge=0, le=999)]
    detail: Annotated[str, Meta(max_length=DETAIL_LENGTH_MAX)]
    attempts: Amount
    first_us: Amount
    last_us: Amount
    created_us: Amount
    size: Counted
    sha256: Bytes32


class _RecordBlock:
    """A block of dead-letter records: ``section`` is their CBOR array, ``ends`` their end offsets."""

    __slots__ = ("ends", "numbers", "section", "sha256")

    def __init__(self, numbers: Iterable[int], sizes: Iterable[int], body: bytes) -> None:
        """`sizes` are the records' encoded sizes, and `body` their concatenated encodings."""
        self.numbers = array("Q", numbers)
        count = len(self.numbers)
        header = bytes((0x80 | count,)) if count < 24 else bytes((0x98, count))  # RFC 8949, 3.1
        self.ends = array("I", accumulate(sizes, initial=len(header)))
        self.section = header + body
        self.sha256 = hashlib.sha256(self.section).digest()

    @property
    def encoded_records(self) -> bytes:
        return self.section[self.ends[0] :]

    def record_sizes(self) -> list[int]:
        return list(map(sub, self.ends[1:], self.ends))

    def without_records(self, slots: Sequence[int]) -> _RecordBlock:
        """Return a copy without the records at `slots`, which must be ascending."""
        edges = (-1, *slots, len(self.numbers))
        kept = [self.section[self.ends[a + 1] : self.ends[b]] for a, b in pairwise(edges)]
        numbers, sizes = self.numbers[:], self.record_sizes()
        for slot in reversed(slots):
            del numbers[slot], sizes[slot]
        return _RecordBlock(numbers, sizes, b"".join(kept))

    def merged_with(self, other: _RecordBlock) -> _RecordBlock:
        sizes = [*self.record_sizes(), *other.record_sizes()]
        return _RecordBlock(
            self.numbers + other.numbers, sizes, self.encoded_records + other.encoded_records
        )


def _build_record_block(records: Sequence[DeadLetterRecord]) -> _RecordBlock:
    packed = [pack(msgspec.structs.astuple(record)) for record in records]
    numbers = (record.number for record in records)
    return _RecordBlock(numbers, map(len, packed), b"".join(packed))


class DeadLetterRecords:
    """The metadata of all dead letters by number, limited to `count_max` records and `bytes_max`."""

    def __init__(self, *, count_max: int = RECORDS_MAX, bytes_max: int = RECORDS_BYTES_MAX) -> None:
        self._count_max = count_max
        self._bytes_max = bytes_max
        self.count = 0
        self._bytes = 0
        self._leaves: list[_RecordBlock] = []
        self._digest: bytes | None = None

    def has_capacity(self, count: int, detail_bytes: int) -> bool:
        more = count * _FIXED_BYTES + detail_bytes
        return self.count + count <= self._count_max and self._bytes + more <= self._bytes_max

    def add(self, records: Sequence[DeadLetterRecord]) -> None:
        """Append records, whose numbers must ascend and exceed all earlier ones."""
        leaves, start = self._leaves, 0
        while start < len(records):
            free = LEAF_MAX - len(leaves[-1].numbers) if leaves else 0
            more = _build_record_block(records[start : start + (free or LEAF_MAX)])
            if free:
                leaves[-1] = leaves[-1].merged_with(more)
            else:
                leaves.append(more)
            start += free or LEAF_MAX
            self._bytes += len(more.encoded_records)
        self.count += len(records)
        self._digest = None

    def remove(self, numbers: Sequence[int]) -> None:
        """Remove records by number. The numbers must exist and be ascending.

        Takes about 10 µs per affected leaf.
        """
        groups = [
            (leaf_index, list(group))
            for leaf_index, group in groupby(numbers, self._block_index_for_dead_letter)
        ]
        for leaf_index, group in reversed(groups):
            leaf = self._leaves[leaf_index]
            left = leaf.without_records([bisect_left(leaf.numbers, number) for number in group])
            self._bytes -= len(leaf.encoded_records) - len(left.encoded_records)
            self._leaves[leaf_index : leaf_index + 1] = [left] if left.numbers else []
            self._merge_record_blocks(leaf_index)
        self.count -= len(numbers)
        self._digest = None

    def _merge_record_blocks(self, leaf_index: int) -> None:
        leaves = self._leaves
        for low in (leaf_index, leaf_index - 1):
            while 0 <= low < len(leaves) - 1:
                one, other = leaves[low], leaves[low + 1]
                if len(one.numbers) + len(other.numbers) > MERGED_MAX:
                    break
                leaves[low : low + 2] = [one.merged_with(other)]

    def _block_index_for_dead_letter(self, number: int) -> int:
        return max(0, bisect_right(self._leaves, number, key=lambda leaf: leaf.numbers[0]) - 1)

    def __contains__(self, number: int) -> bool:
        return self._locate_record(number) is not None

    def _locate_record(self, number: int) -> tuple[_RecordBlock, int] | None:
        if not self._leaves:
            return None
        leaf = self._leaves[self._block_index_for_dead_letter(number)]
        slot = bisect_left(leaf.numbers, number)
        return (leaf, slot) if slot < len(leaf.numbers) and leaf.numbers[slot] == number else None

    def get(self, number: int) -> DeadLetterRecord | None:
        """Return a dead letter's metadata, or None if it does not exist. Takes microseconds."""
        found = self._locate_record(number)
        if found is None:
            return None
        leaf, slot = found
        fields = unpack(leaf.section[leaf.ends[slot] : leaf.ends[slot + 1]])
        return DeadLetterRecord(*fields)

    def numbers_after(self, number: int, limit: int) -> list[int]:
        """Return up to `limit` ascending dead-letter numbers above `number`, in linear time."""
        found: list[int] = []
        leaf_index = self._block_index_for_dead_letter(number)
        while leaf_index < len(self._leaves) and len(found) < limit:
            numbers = self._leaves[leaf_index].numbers
            slot = bisect_right(numbers, number)
            found.extend(numbers[slot : slot + limit - len(found)])
            leaf_index += 1
        return found

    def numbers(self) -> Iterator[int]:
        """Yield all dead-letter numbers, ascending. Do not change the records while iterating."""
        for leaf in self._leaves:
            yield from leaf.numbers

    def snapshot_sections(self) -> list[bytes]:
        return [leaf.section for leaf in self._leaves]

    def digest(self) -> bytes:
        """Return a SHA-256 that covers all dead-letter records: the hash of their blocks' hashes."""
        if self._digest is None:
            self._digest = hashlib.sha256(b"".join(leaf.sha256 for leaf in self._leaves)).digest()
        return self._digest

    def restore(self, sections: Sequence[bytes]) -> Iterator[DeadLetterRecord]:
        """Load dead-letter records from snapshot `sections`, yielding each (about 10 µs apiece)."""
        before = 0
        for section in sections:
            try:
                records = msgspec.convert(unpack(section), tuple[DeadLetterRecord, ...])
            except msgspec.ValidationError as error:
                raise MalformedError(
                    f"invalid checkpoint: cannot decode dead letters: {error}"
                ) from error
            require_consistent_snapshot(0 < len(records) <= LEAF_MAX, what="dead-letter section")
            for record in records:
                require_consistent_snapshot(before < record.number, what="dead-letter numbers")
                before = record.number
            leaf = _build_record_block(records)
            previous = len(self._leaves[-1].numbers) if self._leaves else LEAF_MAX
            require_consistent_snapshot(leaf.section == section, what="dead-letter encoding")
            require_consistent_snapshot(
                previous + len(records) > MERGED_MAX, what="dead-letter sections"
            )
            self._leaves.append(leaf)
            self._bytes += len(leaf.encoded_records)
            self.count += len(records)
            yield from records
        require_consistent_snapshot(
            self.count <= self._count_max, self._bytes <= self._bytes_max, what="dead-letter totals"
        )
