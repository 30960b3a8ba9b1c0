"""Acceptance of a provider's resend of an event whose first copy was abandoned.

A message is *abandoned* if no current consumer of its route has received it, none still holds it as
a pending message or dead letter, and it was not erased. Its event id must not suppress a resend.

The ledger keeps the id, because older members must compute the same state. Instead, the receiving
node proposes the resend under a *successor key*, a hash of the key and the abandoned position:

1. Event e is stored under key K at position 5, and the consumer's filter excludes it.
2. Nodes a and b each receive a resend, and both derive K' from K and 5.
3. The first proposal is stored at position 9. The second is an ordinary duplicate of 9.
4. If 9 is abandoned too, the next resend follows K to K', and derives K'' from K' and 9.

A node that lags proposes K, and gets a duplicate of 5. By then it has applied all earlier entries,
so `has_abandoned_original` detects the mistake, and the provider is asked to retry.

A replay of filtered messages skips position 5, because 9 has replaced it.

An ``Idempotency-Key`` is never freed in this way: its client expects the first request's result.
Successor keys are stored and compared across nodes and versions, so their input must never change.
"""

from __future__ import annotations

from hashlib import sha256
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from crowd.ledger.idempotency_partition import message_position_of_key_record
from crowd.ledger.missed_messages import LedgerView, MissedMessageTracker
from crowd.model.idempotency import (
    KEY_ID_BYTES,
    MISMATCH,
    is_event_id,
    pack_idempotency_key,
    unpack_idempotency_keys,
)
from crowd.model.message import Position

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from crowd.ledger.consumers import Consumer
    from crowd.ledger.dead_letters import DeadLetterTable
    from crowd.ledger.erasures import ErasureTracker
    from crowd.model.idempotency import DuplicateMessageRange, PackedIdempotencyKeys
    from crowd.model.message import RouteId

SUCCESSORS_MAX: Final = 64
"""Maximum keys followed per request, at a few microseconds each. An event that was abandoned this
often is stored without deduplication.
"""

CHECKED_MAX: Final = 10_000
"""Maximum messages of a new replay that are checked for resends: about 0.1 s while it is applied."""


class DeliveryHistory(LedgerView, Protocol):
    """The parts of the ledger that show what became of a message."""

    @property
    def missed(self) -> MissedMessageTracker: ...

    @property
    def dead_letters(self) -> DeadLetterTable: ...

    @property
    def erasures(self) -> ErasureTracker: ...

    def non_replay_consumers(self) -> Iterable[Consumer]: ...


class ResentMessages(NamedTuple):
    """Messages that a resend replaced, and the number for which that is unknown."""

    positions: list[int]
    unchecked: int


def replace_abandoned_keys(
    ledger: DeliveryHistory, route: RouteId, keys: PackedIdempotencyKeys
) -> PackedIdempotencyKeys:
    """Return a request's keys, with the successor in place of each id of an abandoned message."""
    return b"".join(
        pack_idempotency_key(offset, current + request, count)
        for offset, count, key, request in unpack_idempotency_keys(keys)
        if (current := current_key(ledger, route, key, request) if is_event_id(request) else key)
    )


def current_key(ledger: DeliveryHistory, route: RouteId, key: bytes, request: bytes) -> bytes:
    """Return the key digest under which to propose an event; empty to propose it without a key."""
    table = ledger.idempotency
    for _ in range(SUCCESSORS_MAX):
        # Never propose a credential key: whether it applies may change before the commit.
        stored_key, record = table.find_key(key, request, ledger.format)
        if record is None:
            return key
        position = message_position_of_key_record(record)
        # The end of a key identifies the producer.
        successor = _successor_id(stored_key, position) + key[KEY_ID_BYTES:]
        # A stored successor decides, even if this node does not remember why it was needed.
        if table.position_of(successor) is None and not is_abandoned(ledger, route, position):
            return key
        key = successor
    return b""


def _successor_id(key: bytes, position: int) -> bytes:
    return sha256(key[:KEY_ID_BYTES] + position.to_bytes(8, "big")).digest()[:KEY_ID_BYTES]


def position_of_resend(ledger: DeliveryHistory, position: int) -> int | None:
    """Return the position of the resend that replaced a message, while both keys are stored."""
    key = ledger.idempotency.key_id_of(position)
    return None if key is None else ledger.idempotency.position_of(_successor_id(key, position))


def find_resent(ledger: DeliveryHistory, replay: Consumer) -> ResentMessages:
    """Find the pending messages of `replay` that a resend replaced. Reads only replicated state."""
    ranges = replay.pending_ranges_within([(1, ledger.last_position)])
    pending = (each for first, last in ranges for each in range(first, last + 1))
    checked = islice(pending, CHECKED_MAX if ledger.idempotency.key_count else 0)
    with_id = list(filter(ledger.idempotency.has_event_id, checked))
    resent = [each for each in with_id if position_of_resend(ledger, each)]
    return ResentMessages(resent, replay.backlog - len(with_id))


def has_abandoned_original(
    ledger: DeliveryHistory, route: RouteId, duplicates: Sequence[DuplicateMessageRange]
) -> bool:
    """Return whether one of a request's events was omitted as the duplicate of an abandoned one.

    A key that was evicted since may have been an event id. Without it, a retry is stored anyway.
    """
    table = ledger.idempotency
    return any(
        is_abandoned(ledger, route, position)  # first, because it is cheap and seldom true
        and (table.has_event_id(position) or table.key_id_of(position) is None)
        for _, _, position in duplicates
        if position != MISMATCH
    )


def is_abandoned(ledger: DeliveryHistory, route: RouteId, position: int) -> bool:
    """Return whether the message at `position` is abandoned. It may have been compacted."""
    tracker, at = ledger.missed, Position(position)
    subscribers = [each for each in ledger.non_replay_consumers() if each.route_mask >> route & 1]
    return (
        bool(subscribers)  # otherwise nobody would receive the resend either
        and all(tracker.was_missed(each, route, position) for each in subscribers)
        and all(each.is_settled(at) for each in ledger.consumers.values())
        and not ledger.dead_letters.has_message_of_any_consumer(at)
        and not ledger.erasures.is_erased(at)
        and not tracker.is_final(position)
    )
