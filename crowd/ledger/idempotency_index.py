"""Compact hash index over the segments of idempotency keys.

Finds one of half a million keys in microseconds. It is not replicated: each process rebuilds it.

Each bucket is a byte string with eight bytes per key: a fingerprint, the segment number and the
slot in the segment. Bucket and fingerprint come from Python's `hash` (SipHash with a per-process
seed), so a client cannot choose colliding keys. Buckets are in insertion order, so the keys that
expire first are found at the front.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import chain
from struct import Struct
from typing import TYPE_CHECKING, Final, TypeAlias

from crowd.model.idempotency import DIGEST_BYTES, KEY_ID_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterator

KeyBlockNumber: TypeAlias = int
"""This process's id for a block of key records."""

RECORD_BYTES: Final = 2 * DIGEST_BYTES + 8
"""Size of a key record: the key's digest, the request's digest and a position."""

BUCKETS: Final = 4_096
"""Number of buckets. With half a million keys, a bucket is 122 keys or 1 KB to scan."""

_BUCKET_BITS: Final = 12
_FINGERPRINT_MASK: Final = 0xFFFF_FFFF
_ENTRY: Final = Struct("<IHH")  # fingerprint, segment number, slot
_FINGERPRINT: Final = Struct("<I")
_KEY_IDS: Final = Struct(f"{KEY_ID_BYTES}s{RECORD_BYTES - KEY_ID_BYTES}x")

SEGMENT_NUMBERS: Final = 1 << 16
"""Modulus of segment numbers, far above the number of segments that can exist at once."""


class IdempotencyKeyIndex:
    """Hash index from an idempotency key's id (a prefix of its digest) to its stored record."""

    def __init__(self) -> None:
        self.segments: dict[int, bytes | bytearray] = {}
        self._buckets = defaultdict[int, bytearray](bytearray)
        self._next = 0

    def register_key_block(self, records: bytes | bytearray) -> KeyBlockNumber:
        """Register a block of key records without indexing its keys, and return its number."""
        while self._next in self.segments:
            self._next = (self._next + 1) % SEGMENT_NUMBERS
        self.segments[self._next] = records
        return self._next

    def add_key(self, key_id: bytes, segment_number: KeyBlockNumber, record_index: int) -> None:
        hashed = hash(key_id)
        bucket = self._buckets[hashed % BUCKETS]
        bucket += _ENTRY.pack(
            hashed >> _BUCKET_BITS & _FINGERPRINT_MASK, segment_number, record_index
        )

    def register_and_index_key_block(self, records: bytes | bytearray) -> KeyBlockNumber:
        """Register a block of key records, index them (about 1 µs each) and return its number."""
        segment = self.register_key_block(records)
        buckets, entry = self._buckets, _ENTRY.pack
        for slot, hashed in enumerate(map(hash, key_ids_in_records(records))):
            bucket = buckets[hashed % BUCKETS]
            bucket += entry(hashed >> _BUCKET_BITS & _FINGERPRINT_MASK, segment, slot)
        return segment

    def find_record(self, key_id: bytes) -> bytes | bytearray | None:
        hashed = hash(key_id)
        bucket = self._buckets[hashed % BUCKETS]
        fingerprint = _FINGERPRINT.pack(hashed >> _BUCKET_BITS & _FINGERPRINT_MASK)
        at = bucket.find(fingerprint)
        while at >= 0:
            if at % _ENTRY.size == 0:
                _, segment, slot = _ENTRY.unpack_from(bucket, at)
                records, start = self.segments[segment], slot * RECORD_BYTES
                if records[start : start + KEY_ID_BYTES] == key_id:
                    return records[start : start + RECORD_BYTES]
            at = bucket.find(fingerprint, at + 1)
        return None

    def remove_key_block(self, segment_number: KeyBlockNumber) -> None:
        """Remove a block of idempotency keys from the index. Takes about 1 µs per key."""
        for slot, key_id in enumerate(key_ids_in_records(self.segments.pop(segment_number))):
            self.remove_key(key_id, segment_number, slot)

    def remove_key(self, key_id: bytes, segment_number: KeyBlockNumber, record_index: int) -> None:
        hashed = hash(key_id)
        bucket = self._buckets[hashed % BUCKETS]
        entry = _ENTRY.pack(
            hashed >> _BUCKET_BITS & _FINGERPRINT_MASK, segment_number, record_index
        )
        at = bucket.index(entry)
        while at % _ENTRY.size:
            at = bucket.index(entry, at + 1)
        del bucket[at : at + _ENTRY.size]


def key_ids_in_records(records: bytes | bytearray) -> Iterator[bytes]:
    return chain.from_iterable(_KEY_IDS.iter_unpack(records))
