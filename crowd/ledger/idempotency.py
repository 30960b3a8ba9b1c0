"""Replicated idempotency key table, with expiry and fair eviction.

Maps each key to the digest of its request and the position of its first message. The receiving node
computes the digests (``crowd.producers.idempotency``). Keys are stored by
``crowd.ledger.idempotency_partition`` and looked up through ``crowd.ledger.idempotency_index``.

A key is kept for at least the window, in log time, and up to 1/16 longer because blocks expire as
a whole. At the key limit, blocks are evicted early and the evictions are counted. Blocks are
dropped while `AcceptMessages` entries are applied.

From log format 2 on, a key identifies its producer. A producer with more than 1/32 of the limit
gets its own partition, and the others share one. Eviction takes the oldest keys of the largest
single-producer partition, so a busy producer cannot evict a quiet producer's keys. Keys from format
1 count as one producer's. For example:

    The limit is 32,000 keys. A has 5 and B has 1,000. B sends 40,000 more.
    1. These go to B's own partition, whose oldest block is evicted whenever the limit is hit.
    2. A's 5 keys and B's first 1,000 are kept for the whole window.

Invariant: each key has exactly one record.

Invariant: expiry and eviction depend only on the applied entries, which include the limits.
"""

from __future__ import annotations

from collections import Counter
from itertools import chain
from struct import Struct
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.ledger.idempotency_index import RECORD_BYTES, IdempotencyKeyIndex
from crowd.ledger.idempotency_partition import (
    BLOCK_KEYS_MAX,
    IdempotencyKeyPartition,
    message_position_of_key_record,
)
from crowd.ledger.snapshot_header import (
    KEY_BLOCKS_MAX,
    KEY_PARTITIONS_MAX,
    IdempotencyCounters,
    SnapshotFields,
    require_consistent_snapshot,
)
from crowd.model.definition import IdempotencyKeyLimits
from crowd.model.idempotency import (
    DIGEST_BYTES,
    DIGESTS_BYTES,
    KEY_ID_BYTES,
    KEY_RECORD_BYTES,
    MISMATCH,
    PRODUCER_TAGS_SINCE,
    SENDER_BINDING_SINCE,
    USER_BINDING_SINCE,
    PackedDuplicateRanges,
    PackedIdempotencyKeys,
    credential_key,
    differ_only_in_binding,
    is_event_id,
    may_be_another_event,
    pack_duplicate_message_ranges,
    unpack_idempotency_keys,
)
from crowd.model.struct import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.ledger.snapshot_header import SnapshotHeader

BLOCKS_PER_WINDOW: Final = 16
"""A block spans at most 1/16 of the window and, in format 1, 1/16 of the key limit."""

OWN_PARTITION_DIVISOR: Final = 32
"""A producer with over 1/32 of the key limit gets its own partition. A block holds the same
fraction, so a sole producer keeps at least 7/8 of the limit, as it would without partitions.
"""

DROP_BUDGET_KEYS: Final = BLOCK_KEYS_MAX
"""Budget of keys to drop per entry, on top of the number it adds: a few milliseconds of work. After
an idle period or a lowered limit, the excess stays valid until later entries drop it.
"""

LEGACY_PARTITION: Final = b""
"""Partition of the format 1 keys, which do not identify a producer. It always exists."""

SHARED_PARTITION: Final = b"*"
"""Partition shared by producers with few keys. The others are named by a two-byte producer tag."""

_PRODUCER_TAGS: Final = Struct(
    f"{KEY_ID_BYTES}x{DIGEST_BYTES - KEY_ID_BYTES}s{RECORD_BYTES - DIGEST_BYTES}x"
)


class IdempotencyTable:
    """Replicated record of recent idempotency keys, by which retried requests are deduplicated.

    Only the ledger may modify it.
    """

    def __init__(self) -> None:
        self.limits = IdempotencyKeyLimits()
        self.counters = IdempotencyCounters(0, 0, 0, 0)
        self.due_us = INTEGER_MAX
        """Log time at which `expire_keys` next has work to do."""
        self._is_partitioned = False
        self._block_keys_max = self._keys_per_block()
        self._index = IdempotencyKeyIndex()
        self._partitions = {LEGACY_PARTITION: IdempotencyKeyPartition(self._index)}
        self._shared_counts = Counter[bytes]()  # keys in the shared partition, per producer
        self._closed_keys = self._open_keys = self._blocks = 0  # over all partitions
        self._drop_budget = 0  # remaining drop budget of the current entry

    @property
    def key_count(self) -> int:
        return self._closed_keys + self._open_keys

    # --- Changes ----------------------------------------------------------------------------------

    def set_limits(self, limits: IdempotencyKeyLimits, log_time_us: int) -> None:
        """Set the retention time and maximum number of keys. Excess keys are dropped gradually."""
        self.limits = limits
        self._block_keys_max = self._keys_per_block()
        self._drop_budget = DROP_BUDGET_KEYS
        for partition in list(self._partitions.values()):
            if partition.open_block_key_count >= self._block_keys_max:
                self._close_newest_key_block(partition)
                self._expire_and_evict_keys(log_time_us)
        self._schedule_next_key_expiry()

    def enable_fair_eviction_by_producer(self, log_time_us: int) -> None:
        if not self._is_partitioned:
            self._is_partitioned = True
            self.set_limits(self.limits, log_time_us)

    def expire_keys(self, log_time_us: int) -> None:
        """Delete a limited number of the idempotency keys whose retention time has passed.

        Also closes the blocks of keys that have been open too long. Call this before accepting a
        batch, once `log_time_us` has reached `due_us`.
        """
        self._drop_budget = DROP_BUDGET_KEYS
        for partition in self._partitions.values():
            if partition.open_block_close_time_us(self._block_duration_us) <= log_time_us:
                self._close_newest_key_block(partition)
        self._expire_and_evict_keys(log_time_us)
        self._schedule_next_key_expiry()

    def deduplicate_batch(
        self,
        idempotency_keys: PackedIdempotencyKeys,
        first_position: int,
        log_time_us: int,
        log_format: int = 1,
    ) -> PackedDuplicateRanges:
        """Store a batch's new idempotency keys, and return which of its messages are duplicates.

        The others get consecutive positions from `first_position`. A key that covers several
        messages records only the first position: the others follow it, and a request with different
        messages has a different digest. Takes a few microseconds per key.
        """
        if not self.limits.count_max:
            return b""
        self._drop_budget = DROP_BUDGET_KEYS + len(idempotency_keys) // KEY_RECORD_BYTES
        duplicates: list[tuple[int, int, int]] = []
        omitted = mismatches = 0
        for offset, count, proposed, request in unpack_idempotency_keys(idempotency_keys):
            key, record = self.find_key(proposed, request, log_format)
            if record is None:
                self._insert_key(key, request, first_position + offset - omitted, log_time_us)
                continue
            omitted += count
            position = _original_position_if_same_request(record, request, log_format)
            duplicates.append((offset, count, position))
            if position == MISMATCH:
                mismatches += count
        self._schedule_next_key_expiry()
        if not duplicates:
            return b""
        self.counters = msgspec.structs.replace(
            self.counters,
            replays=self.counters.replays + omitted - mismatches,
            mismatches=self.counters.mismatches + mismatches,
        )
        return pack_duplicate_message_ranges(duplicates)

    def find_key(
        self, key: bytes, request: bytes, log_format: int
    ) -> tuple[bytes, bytes | bytearray | None]:
        """Return the key digest that applies to a request, and its record if it is stored."""
        record = self._index.find_record(key[:KEY_ID_BYTES])
        if log_format < SENDER_BINDING_SINCE or (own := credential_key(key, request)) == key:
            return key, record
        own_record = self._index.find_record(own[:KEY_ID_BYTES])  # it may outlast `record`
        is_taken = record and may_be_another_event(record[DIGEST_BYTES:DIGESTS_BYTES], request)
        return (own, own_record) if own_record or is_taken else (key, record)

    def delete_idempotency_key_of(self, position: int) -> None:
        """Make the key of the message at `position` usable again, if it has one."""
        for partition in self._partitions.values():
            partition.delete_idempotency_key_of(position)

    def key_id_of(self, position: int) -> bytes | None:
        """Return the id of the key of the message at `position`; None if it has none any more."""
        return self._record_of(position)[:KEY_ID_BYTES] or None

    def has_event_id(self, position: int) -> bool:
        """Return whether the message at `position` has a key that is an event id."""
        return is_event_id(self._record_of(position)[:DIGESTS_BYTES])

    def position_of(self, key_digest: bytes) -> int | None:
        """Return the position of the message that is stored under a key, if there is one."""
        record = self._index.find_record(key_digest[:KEY_ID_BYTES])
        return None if record is None else message_position_of_key_record(record)

    def _record_of(self, position: int) -> bytes:
        found = (partition.record_of(position) for partition in self._partitions.values())
        return next(filter(None, found), b"")

    def find_duplicates(
        self, idempotency_keys: PackedIdempotencyKeys, log_time_us: int, log_format: int = 1
    ) -> PackedDuplicateRanges:
        """Return the stored messages that have these idempotency keys; empty if any key is new.

        Changes nothing. A key that has expired by `log_time_us` counts as absent, even though it
        stays stored until the next batch.
        """
        since_us = log_time_us - self.limits.window_us
        expired_through = max(
            partition.last_position_with_expired_key(since_us)
            for partition in self._partitions.values()
        )
        spans: list[tuple[int, int, int]] = []
        for offset, count, key, request in unpack_idempotency_keys(idempotency_keys):
            record = self.find_key(key, request, log_format)[1] if self.limits.count_max else None
            if record is None or message_position_of_key_record(record) <= expired_through:
                return b""
            spans.append(
                (offset, count, _original_position_if_same_request(record, request, log_format))
            )
        return pack_duplicate_message_ranges(spans)

    def _insert_key(
        self, key_digest: bytes, request_digest: bytes, position: int, log_time_us: int
    ) -> None:
        partition = self._partition_for_producer(key_digest[KEY_ID_BYTES:])
        partition.append_key(key_digest, request_digest, position, log_time_us)
        self._open_keys += 1
        if partition.open_block_key_count >= self._block_keys_max:
            self._close_newest_key_block(partition)
            self._expire_and_evict_keys(log_time_us)
        elif self._open_keys > self._block_keys_max and self._must_evict_keys():
            self._expire_and_evict_keys(log_time_us)

    def _partition_for_producer(self, producer: bytes) -> IdempotencyKeyPartition:
        if not self._is_partitioned:
            return self._partitions[LEGACY_PARTITION]
        own = self._partitions.get(producer)
        if own is not None:
            return own
        if (
            self._shared_counts[producer] < self._keys_needed_for_own_partition
            or len(self._partitions) >= KEY_PARTITIONS_MAX
        ):
            self._shared_counts[producer] += 1
            producer = SHARED_PARTITION
        partition = self._partitions.get(producer)
        if partition is None:
            partition = self._partitions[producer] = IdempotencyKeyPartition(self._index)
        return partition

    def _close_newest_key_block(self, partition: IdempotencyKeyPartition) -> None:
        self._open_keys -= partition.open_block_key_count
        self._closed_keys += partition.open_block_key_count
        self._blocks += 1
        partition.close_newest_key_block()

    def _expire_and_evict_keys(self, log_time_us: int) -> None:
        """Drop expired keys, then the oldest while there are too many; limited per log entry."""
        while self._drop_budget > 0:
            producer = self._producer_with_expired_keys(log_time_us)
            is_eviction = producer is None
            if producer is None:
                if not self.key_count or not self._must_evict_keys():
                    break
                producer = self._producer_tag_to_evict_from()
            count = self._drop_oldest_keys_and_count(producer)
            self._drop_budget -= count
            if is_eviction:
                evicted = self.counters.evicted + count
                self.counters = msgspec.structs.replace(
                    self.counters, evicted=evicted, evicted_us=log_time_us
                )

    def _producer_with_expired_keys(self, log_time_us: int) -> bytes | None:
        window_us = self.limits.window_us
        for producer, partition in self._partitions.items():
            if partition.oldest_keys_expiry_time_us(window_us) <= log_time_us:
                return producer
        return None

    def _producer_tag_to_evict_from(self) -> bytes:
        """Return the producer with the most keys, or `SHARED_PARTITION` if all have few."""
        partitions = self._partitions
        producer = max(
            (one for one in partitions if one != SHARED_PARTITION),
            key=lambda one: partitions[one].key_count,
        )
        shared, count = partitions.get(SHARED_PARTITION), partitions[producer].key_count
        is_large = count > self._keys_needed_for_own_partition
        if shared is None or is_large or count >= shared.key_count:
            return producer
        return SHARED_PARTITION

    def _drop_oldest_keys_and_count(self, producer_tag: bytes) -> int:
        """Delete a producer's oldest block of keys, full or not; return how many keys it held."""
        partition = self._partitions[producer_tag]
        if not partition.closed_blocks:
            self._close_newest_key_block(partition)
        oldest = partition.drop_oldest_key_block()
        self._closed_keys -= oldest.key_count
        self._blocks -= 1
        if producer_tag == SHARED_PARTITION:
            for one, count in Counter(_producer_of_each_key(oldest.section)).items():
                self._shared_counts[one] -= count
                if not self._shared_counts[one]:
                    del self._shared_counts[one]
        if not partition.key_count and producer_tag != LEGACY_PARTITION:
            del self._partitions[producer_tag]
        return oldest.key_count

    def _must_evict_keys(self) -> bool:
        """Return whether the table is too full to take another whole block of keys."""
        over = (
            self._closed_keys + max(self._block_keys_max, self._open_keys) > self.limits.count_max
        )
        return over or self._blocks >= KEY_BLOCKS_MAX

    def _keys_per_block(self) -> int:
        parts = OWN_PARTITION_DIVISOR if self._is_partitioned else BLOCKS_PER_WINDOW
        return max(1, min(BLOCK_KEYS_MAX, self.limits.count_max // parts))

    @property
    def _keys_needed_for_own_partition(self) -> int:
        return max(1, self.limits.count_max // OWN_PARTITION_DIVISOR)

    @property
    def _block_duration_us(self) -> int:
        return max(1, self.limits.window_us // BLOCKS_PER_WINDOW)

    def _schedule_next_key_expiry(self) -> None:
        """Set `due_us` to the next time to call `expire_keys`; 0 if the table is overfull."""
        max_age_us, retention_us = self._block_duration_us, self.limits.window_us
        self.due_us = min(
            min(
                partition.open_block_close_time_us(max_age_us),
                partition.oldest_keys_expiry_time_us(retention_us),
            )
            for partition in self._partitions.values()
        )
        if self.key_count and self._must_evict_keys():
            self.due_us = 0

    # --- Snapshots --------------------------------------------------------------------------------

    def snapshot_sections(self) -> Iterator[bytes]:
        """Yield each full block of idempotency keys as bytes, to follow a snapshot's header."""
        return (
            block.section
            for partition in self._partitions.values()
            for block in partition.closed_blocks
        )

    def snapshot_state(self) -> SnapshotFields:
        """Return the key table for a snapshot's header, with a hash for each full block of keys."""
        (_, legacy), *others = self._partitions.items()
        named = [[producer, *partition.snapshot_state()] for producer, partition in others]
        return [
            msgspec.structs.astuple(self.limits),
            msgspec.structs.astuple(self.counters),
            *legacy.snapshot_state(),
            *([named] if named else []),
        ]

    def restore(self, header: SnapshotHeader, sections: Sequence[bytes]) -> None:
        """Load the keys from a snapshot, at about 2 µs each. The caller verifies their hashes."""
        snapshot, known, remaining = header.keys, set[bytes](), iter(sections)
        self.limits, self._is_partitioned = snapshot.limits, header.format >= PRODUCER_TAGS_SINCE
        self._block_keys_max = self._keys_per_block()
        self.counters = snapshot.counters
        require_consistent_snapshot(
            self.counters.evicted_us <= header.applied.log_time_us,
            self._is_partitioned or not snapshot.partitions,
            part="idempotency keys",
        )
        for producer, blocks, opened in (
            (LEGACY_PARTITION, snapshot.blocks, snapshot.open),
            *snapshot.partitions,
        ):
            partition = self._partitions[producer] = IdempotencyKeyPartition(self._index)
            last, last_us = partition.restore(blocks, opened, remaining, known)
            require_consistent_snapshot(
                partition.key_count > 0 or producer == LEGACY_PARTITION,
                partition.open_block_key_count < self._block_keys_max,
                last <= header.accepted.last_position,
                last_us <= header.applied.log_time_us,
                part="idempotency keys",
            )
            self._closed_keys += partition.closed_key_count
            self._open_keys += partition.open_block_key_count
            self._blocks += len(partition.closed_blocks)
        if SHARED_PARTITION in self._partitions:
            for records in self._partitions[SHARED_PARTITION].packed_key_records():
                self._shared_counts.update(_producer_of_each_key(records))
        self._schedule_next_key_expiry()


def _producer_of_each_key(records: bytes | bytearray) -> Iterator[bytes]:
    return chain.from_iterable(_PRODUCER_TAGS.iter_unpack(records))


def _original_position_if_same_request(
    key_record: bytes | bytearray, request_digest: bytes, log_format: int
) -> int:
    """Return the position in a key's record, or `MISMATCH` if it is for a different request."""
    if key_record[DIGEST_BYTES:DIGESTS_BYTES] == request_digest:
        return message_position_of_key_record(key_record)
    stored = key_record[DIGEST_BYTES:DIGESTS_BYTES]
    if log_format >= USER_BINDING_SINCE and differ_only_in_binding(stored, request_digest):
        return message_position_of_key_record(key_record)
    if log_format >= SENDER_BINDING_SINCE and is_event_id(stored) and is_event_id(request_digest):
        return message_position_of_key_record(key_record)
    return MISMATCH
