"""Packed encodings of idempotency keys and deduplication results.

A batch lists which of its messages have a key, and the ledger reports which messages it omitted
instead of assigning them a position. Both lists are packed bytes, so the common batch without keys
carries only an empty string. ``crowd.producers.idempotency`` extracts keys from requests, and
``crowd.ledger.idempotency`` stores them.

A key covers one message or one group: the contiguous messages of a single request. The receiving
node computes a 16-byte digest of the key and another of the request. The first 14 bytes of the key
digest identify the key; among 500,000 keys the probability of a collision is 10^-22. From log
format 2 on, the last two bytes identify the producer, so that one producer's keys cannot evict
another's. In format 1 they are two more bytes of the SHA-256.

From log format 5 on, a request digest may be *bound* to a user: the lowest bit of its eighth byte
is inverted, and eight bytes of a hash of the user's headers follow. Two bound digests match only if
they are equal. A bound digest also matches the unbound digest of its request, so a retry is still a
duplicate if only one attempt was bound, as happens during an upgrade.

An event id's request digest is zero, and matches any request. From log format 6 on, it may be bound to
its sender: five bytes of a hash of the credential, five of the content, and six zeros. If two events
with one key differ in both hashes, they may come from two senders that share a producer's name. The
second is then stored under its *credential key*: the key, with the credential's hash at the end of its id.
"""

from __future__ import annotations

from struct import Struct
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.model.message import Position

type IdempotencyKeyRecord = tuple[int, int, bytes, bytes]
"""An idempotency key in a batch: offset and count of its messages, key digest, request digest."""

type PackedIdempotencyKeys = bytes
"""The `IdempotencyKeyRecord` values of a batch, in order."""

type PackedDuplicateRanges = bytes
"""The `DuplicateMessageRange` values of a batch, ascending and disjoint, in 12 bytes each."""

type DuplicateMessageRange = tuple[int, int, int]
"""Consecutive duplicates: offset in the batch, count, and first original position or `MISMATCH`."""

DIGEST_BYTES: Final = 16

KEY_ID_BYTES: Final = 14
"""Length of the prefix of a key digest that identifies the key."""

PRODUCER_TAGS_SINCE: Final = 2
"""The first log format in which a key digest identifies its producer."""

USER_BINDING_SINCE: Final = 5
"""The first log format in which a request digest may be bound to a user."""

SENDER_BINDING_SINCE: Final = 6
"""The first log format in which an event's request digest may be bound to its sender."""

_REQUEST_ID_BYTES: Final = 8
_EVENT_HASH_BYTES: Final = 5
_EVENT_SUFFIX: Final = bytes(DIGEST_BYTES - 2 * _EVENT_HASH_BYTES)

DIGESTS_BYTES: Final = 2 * DIGEST_BYTES
"""Length of a key digest followed by a request digest."""

EVENT_REQUEST_DIGEST: Final = bytes(DIGEST_BYTES)
"""The unbound request digest of an event id, which matches whatever the request contains."""

NO_KEY: Final = b""
"""The digests of a message that has no key."""

KEYS_MAX: Final = 5_000_000
"""Highest configurable number of remembered keys, which takes 250 MB of memory on every node."""

MISMATCH: Final = 0
"""Position value meaning that the key was used for a different request. Positions start at 1."""

_KEY_RECORD: Final = Struct(">HH16s16s")
KEY_RECORD_BYTES: Final = _KEY_RECORD.size

_SPAN_PREFIX: Final = Struct(">HH")
_DUPLICATE_SPAN: Final = Struct(">HHQ")


class DuplicateOfStoredMessage(msgspec.Struct, frozen=True, gc=False):
    """Result for a duplicate that was not stored. ``position`` is that of the original message."""

    position: Position


class BulkRequestResult(msgspec.Struct, frozen=True, gc=False):
    """The positions assigned to the ``count`` messages of one bulk request.

    New messages are numbered consecutively from ``first``. ``replayed`` lists, in ascending order,
    those that were not stored because their idempotency key was known.
    """

    first: Position
    count: int
    replayed: tuple[DuplicateMessageRange, ...] = ()

    def position_of_each_message(self) -> list[int]:
        """Return each message's position; for a duplicate, that of the original."""
        first, found = int(self.first), list[int]()
        for offset, count, position in self.replayed:
            stored = offset - len(found)
            found.extend(range(first, first + stored))
            first += stored
            found.extend(range(position, position + count))
        found.extend(range(first, first + self.count - len(found)))
        return found


def bind_to_user(request_digest: bytes, user_hash: bytes) -> bytes:
    return (_invert_binding_bit(request_digest) + user_hash)[:DIGEST_BYTES]


def differ_only_in_binding(first: bytes | bytearray, second: bytes) -> bool:
    """Return whether two digests are of the same request, and exactly one is bound to a user."""
    return first.startswith(_invert_binding_bit(second))


def _invert_binding_bit(request_digest: bytes) -> bytes:
    return (int.from_bytes(request_digest[:_REQUEST_ID_BYTES]) ^ 1).to_bytes(_REQUEST_ID_BYTES)


def bind_to_sender(credential_hash: bytes, content_hash: bytes) -> bytes:
    return credential_hash[:_EVENT_HASH_BYTES] + content_hash[:_EVENT_HASH_BYTES] + _EVENT_SUFFIX


def is_event_id(digests: bytes | bytearray) -> bool:
    """Return whether `digests` end in the request digest of an event id."""
    return digests.endswith(_EVENT_SUFFIX)


def credential_key(key: bytes, request: bytes) -> bytes:
    """Return an event's credential key; `key` itself if the request is not bound to a sender."""
    if not is_event_id(request) or request == EVENT_REQUEST_DIGEST:
        return key
    return (
        key[: KEY_ID_BYTES - _EVENT_HASH_BYTES] + request[:_EVENT_HASH_BYTES] + key[KEY_ID_BYTES:]
    )


def may_be_another_event(stored: bytes | bytearray, request: bytes) -> bool:
    """Return whether a stored request digest differs from a bound one in credential and content."""
    return stored != EVENT_REQUEST_DIGEST and not (
        stored.startswith(request[:_EVENT_HASH_BYTES])
        or stored.endswith(request[_EVENT_HASH_BYTES:])
    )


def possible_key_ids(packed: PackedIdempotencyKeys) -> Iterator[bytes]:
    """Yield every id under which the ledger may store one of these keys."""
    for _, _, key, request in _KEY_RECORD.iter_unpack(packed):
        yield key[:KEY_ID_BYTES]
        if (own := credential_key(key, request)) != key:
            yield own[:KEY_ID_BYTES]


def pack_idempotency_key(
    batch_offset: int, key_and_request_digests: bytes, message_count: int = 1
) -> PackedIdempotencyKeys:
    """Encode the idempotency key that covers `message_count` consecutive messages of a batch."""
    return _SPAN_PREFIX.pack(batch_offset, message_count) + key_and_request_digests


def unpack_idempotency_keys(packed: PackedIdempotencyKeys) -> Iterator[IdempotencyKeyRecord]:
    return _KEY_RECORD.iter_unpack(packed)


def are_valid_idempotency_keys(packed: PackedIdempotencyKeys, batch_size: int) -> bool:
    """Return whether a batch's idempotency keys name its messages in order, each at most once."""
    if len(packed) % KEY_RECORD_BYTES:
        return False
    spans = [(offset, count) for offset, count, _, _ in _KEY_RECORD.iter_unpack(packed)]
    return _are_ranges_ascending_in_batch(spans, batch_size)


def _are_ranges_ascending_in_batch(
    offsets_and_counts: list[tuple[int, int]], batch_size: int
) -> bool:
    """Return whether ranges of messages are non-empty, ascending, disjoint and in the batch."""
    end = 0
    for offset, count in offsets_and_counts:
        if offset < end or not count:
            return False
        end = offset + count
    return end <= batch_size


def shift_keys_within_batch(
    packed: PackedIdempotencyKeys, message_count: int
) -> PackedIdempotencyKeys:
    if not message_count or not packed:
        return packed
    return b"".join(
        [
            pack_idempotency_key(offset + message_count, key + request, count)
            for offset, count, key, request in _KEY_RECORD.iter_unpack(packed)
        ]
    )


def drop_keys_of_first_messages(packed: PackedIdempotencyKeys, count: int) -> PackedIdempotencyKeys:
    """Return the idempotency keys of a batch after removing its first `count` messages.

    Only complete requests may be removed, so no key covers messages on both sides of the cut.
    """
    return b"".join(
        pack_idempotency_key(offset - count, key + request, size)
        for offset, size, key, request in _KEY_RECORD.iter_unpack(packed)
        if offset >= count
    )


def pack_duplicate_message_ranges(ranges: list[DuplicateMessageRange]) -> PackedDuplicateRanges:
    return b"".join([_DUPLICATE_SPAN.pack(*span) for span in ranges])


def unpack_duplicate_message_ranges(
    packed: PackedDuplicateRanges,
) -> Iterator[DuplicateMessageRange]:
    return _DUPLICATE_SPAN.iter_unpack(packed)


def batch_offsets_of_duplicates(packed: PackedDuplicateRanges) -> list[int]:
    return [
        each
        for offset, count, _ in _DUPLICATE_SPAN.iter_unpack(packed)
        for each in range(offset, offset + count)
    ]


def are_valid_duplicate_ranges(
    packed: PackedDuplicateRanges, batch_size: int, last_position: int
) -> bool:
    """Validate the encoded list of the messages that a batch omitted as duplicates.

    Each must be one of its `batch_size` messages, with an original at or before `last_position`.
    """
    if not packed or len(packed) % _DUPLICATE_SPAN.size:
        return False
    spans = list(_DUPLICATE_SPAN.iter_unpack(packed))
    return _are_ranges_ascending_in_batch(
        [(offset, count) for offset, count, _ in spans], batch_size
    ) and all(
        position + count - 1 <= last_position
        for _, count, position in spans
        if position != MISMATCH
    )
