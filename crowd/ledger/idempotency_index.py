"""Compact hash index over the blocks of idempotency keys.

Finds one of half a million keys in microseconds. It is not replicated: each process rebuilds it.

Each bucket is a byte string with eight bytes per key: a fingerprint, the block number and the
slot in the block. Bucket and fingerprint come from Python's `hash` (SipHash with a per-process
seed), so a client cannot choose colliding keys. Buckets are in insertion order, so the keys that
expire first are found at the front.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import chain
from struct import Struct
from typing import TYPE_CHECKING, Final

from crowd.model.idempotency import DIGEST_BYTES, KEY_ID_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterator

type KeyBlockNumber = int
"""This process's id for a block of key records."""

RECORD_BYTES: Final = 2 * DIGEST_BYTES + 8
"""Size of a key record: the key's digest, the request's digest and a position."""

BUCKETS: Final = 4_096
"""Number of buckets. With half a million keys, a bucket is 122 keys or 1 KB to scan."""

_BUCKET_BITS: Final = 12
_FINGERPRINT_MASK: Final = 0xFFFF_FFFF
_ENTRY: Final = Struct("<IHH")  # fingerprint, block number, slot
_FINGERPRINT: Final = Struct("<I")
_KEY_IDS: Final = Struct(f"{KEY_ID_BYTES}s{RECORD_BYTES - KEY_ID_BYTES}x")

BLOCK_NUMBERS: Final = 1 << 16
"""Modulus of block numbers, far above the number of blocks that can exist at once."""


class IdempotencyKeyIndex:
    """Hash index from an idempotency key's id (a prefix of its digest) to its stored record."""

    def __init__(self) -> None:
        self.blocks: dict[int, bytes | bytearray] = {}
        self._buckets = defaultdict[int, bytearray](bytearray)
        self._next = 0

    def register_key_block(self, records: bytes | bytearray) -> KeyBlockNumber:
        """Assign a number to a block of idempotency key records, without indexing its keys."""
        while self._next in self.blocks:
            self._next = (self._next + 1) % BLOCK_NUMBERS
        self.blocks[self._next] = records
        return self._next

    def add_key(
        self, key_digest_prefix: bytes, block_number: KeyBlockNumber, slot_in_block: int
    ) -> None:
        hashed = hash(key_digest_prefix)
        bucket = self._buckets[hashed % BUCKETS]
        bucket += _ENTRY.pack(
            hashed >> _BUCKET_BITS & _FINGERPRINT_MASK, block_number, slot_in_block
        )

    def register_and_index_key_block(self, records: bytes | bytearray) -> KeyBlockNumber:
        """Register a block of key records, index them (about 1 µs each) and return its number."""
        block = self.register_key_block(records)
        buckets, entry = self._buckets, _ENTRY.pack
        for slot, hashed in enumerate(map(hash, key_ids_in_records(records))):
            bucket = buckets[hashed % BUCKETS]
            bucket += entry(hashed >> _BUCKET_BITS & _FINGERPRINT_MASK, block, slot)
        return block

    def find_record(self, key_id: bytes) -> bytes | bytearray | None:
        hashed = hash(key_id)
        bucket = self._buckets[hashed % BUCKETS]
        fingerprint = _FINGERPRINT.pack(hashed >> _BUCKET_BITS & _FINGERPRINT_MASK)
        at = bucket.find(fingerprint)
        while at >= 0:
            if at % _ENTRY.size == 0:
                _, block, slot = _ENTRY.unpack_from(bucket, at)
                records, start = self.blocks[block], slot * RECORD_BYTES
                if records[start : start + KEY_ID_BYTES] == key_id:
                    return records[start : start + RECORD_BYTES]
            at = bucket.find(fingerprint, at + 1)
        return None

    def remove_key_block(self, block_number: KeyBlockNumber) -> None:
        """Remove a block of idempotency keys from the index. Takes about 1 µs per key."""
        for slot, key_id in enumerate(key_ids_in_records(self.blocks.pop(block_number))):
            self.remove_key(key_id, block_number, slot)

    def remove_key(
        self, key_digest_prefix: bytes, block_number: KeyBlockNumber, slot_in_block: int
    ) -> None:
        hashed = hash(key_digest_prefix)
        bucket = self._buckets[hashed % BUCKETS]
        entry = _ENTRY.pack(hashed >> _BUCKET_BITS & _FINGERPRINT_MASK, block_number, slot_in_block)
        at = bucket.index(entry)
        while at % _ENTRY.size:
            at = bucket.index(entry, at + 1)
        del bucket[at : at + _ENTRY.size]


def key_ids_in_records(records: bytes | bytearray) -> Iterator[bytes]:
    return chain.from_iterable(_KEY_IDS.iter_unpack(records))
