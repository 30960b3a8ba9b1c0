"""A proposed batch, and the distribution of its result to the waiting producers.

Each waiter waits for one request. The messages of a bulk request are never split across entries,
and need only one Deferred.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from crowd.model.command import encode_command
from crowd.model.errors import KeyReusedError, OutcomeUnknownError, RefusedError
from crowd.model.idempotency import (
    DIGESTS_BYTES,
    MISMATCH,
    BulkRequestResult,
    DuplicateOfStoredMessage,
    drop_keys_of_first_messages,
    pack_idempotency_key,
    unpack_duplicate_message_ranges,
)
from crowd.model.message import BulkMessages, Position, stored_size_bytes

if TYPE_CHECKING:
    from crowd.model.command import AcceptMessages
    from crowd.model.message import RouteId

AcceptResult = Position | DuplicateOfStoredMessage | BulkRequestResult
"""Result passed to a waiter: the message's position, the original's position for a duplicate, or
the result for a bulk request.
"""


class AcceptResultReceiver(Protocol):
    """Receiver, such as a Deferred, of the result of storing one request's messages.

    Exactly one of the two methods is called, once.
    """

    def callback(self, outcome: AcceptResult, /) -> object:
        """Receive the positions of a request's messages, once they are durable on a quorum.

        A retry with a known idempotency key gets the positions of the original messages.
        """

    def errback(self, error: RefusedError | OutcomeUnknownError | KeyReusedError, /) -> object:
        """Receive an error: the messages are definitely not stored, or the outcome is unknown."""


DuplicateMessageRange = tuple[int, int, int]
"""Consecutive duplicates in a batch: (offset in the batch, count, first original's position)."""

ProducerRequest = tuple["RouteId", "bytes | Sequence[bytes]", bytes, AcceptResultReceiver]
"""A request to store: (route, encoded message or messages, digests or key records, waiter)."""


class PendingRequest(msgspec.Struct):
    """A producer's request in the proposer's queue or in a proposal.

    For a single message, `bulk_count` is 0 and `keys` holds its digests. For a bulk request, `keys`
    holds packed records. `size_bytes` is the request's size in an entry.
    """

    route: RouteId
    stored: bytes | Sequence[bytes]
    waiter: AcceptResultReceiver
    received_s: float
    deadline_s: float
    keys: bytes
    size_bytes: int
    bulk_count: int

    @property
    def key_records(self) -> bytes:
        """The request's keys as packed records, with offsets relative to the request."""
        return (
            pack_idempotency_key(0, self.keys) if self.keys and not self.bulk_count else self.keys
        )

    @key_records.setter
    def key_records(self, records: bytes) -> None:
        self.keys = records if self.bulk_count else records[-DIGESTS_BYTES:]


RESEND_DETAIL: Final = (
    "an earlier copy of this event reached no consumer, and this node did not know that yet; "
    "send the request again"
)

AbandonedOriginalCheck = Callable[["RouteId", Sequence[DuplicateMessageRange]], bool]
"""Returns whether a request's duplicates include one whose original will never be delivered."""

MissedRejectionCheck = Callable[["RouteId", float, Position], bool]
"""Returns whether a duplicate, given its route and time of arrival, could get 200 although the API
rejects its original.
"""

_UNDECIDED_DETAIL: Final = (
    "the API may still reject the first request with this key, which was accepted under another "
    "configuration; retry"
)

_UNRECEIVED_DETAIL: Final = (
    "the route lost its last consumer while the message was being stored; send the request again"
)

MESSAGE_OVERHEAD_BYTES: Final = 16
"""Maximum overhead of a message in an entry: its route id and two lengths."""

BATCH_BYTES_MAX: Final = (1 << 20) - (1 << 14)
"""Keeps an entry below 1 MiB, unless a single request is larger."""


def max_encoded_size_of_messages(messages: Sequence[bytes], idempotency_keys: bytes) -> int:
    """Return the maximum number of bytes that one request's messages occupy in a log entry.

    `BulkMessages` count as more than a full batch, because they cannot share their entry.
    """
    overhead_bytes = len(messages) * MESSAGE_OVERHEAD_BYTES + len(idempotency_keys)
    size_bytes = stored_size_bytes(messages) + overhead_bytes
    return max(size_bytes, BATCH_BYTES_MAX + 1) if type(messages) is BulkMessages else size_bytes


@dataclass(slots=True)
class ProposedMessageBatch:
    """A batch of messages proposed to Raft, and the producers waiting for it to commit.

    `requests` are in message order. The first `notified` of them have a result.
    """

    command: AcceptMessages
    encoded: bytes
    requests: list[PendingRequest]
    notified: int = 0
    was_sent: bool = False
    sent_s: float = float("-inf")

    def drop_timed_out_messages(self) -> None:
        """Remove the messages that timed out, and were reported as not stored.

        The batch must never have been sent to a leader, which could still commit the sent copy.
        """
        assert not self.was_sent
        dropped = sum([each.bulk_count or 1 for each in self.requests[: self.notified]])
        command = self.command
        self.command = msgspec.structs.replace(
            command,
            routes=command.routes[dropped:],
            messages=command.messages[dropped:],
            keys=drop_keys_of_first_messages(command.keys, dropped),
        )
        self.encoded = encode_command(self.command)
        self.requests = self.requests[self.notified :]
        self.notified = 0

    def notify_committed(
        self,
        first_position: int,
        duplicate_spans: bytes,
        has_abandoned_original: AbandonedOriginalCheck,
        may_miss_rejection: MissedRejectionCheck,
        unreceived: Collection[RouteId],
    ) -> None:
        """Send the waiting producers the positions that their committed messages received.

        Duplicates received none. `crowd.model.idempotency` defines how their list is packed. Requests
        on the `unreceived` routes fail, because no consumer may get their messages.
        """
        if duplicate_spans or unreceived:
            duplicates = list(unpack_duplicate_message_ranges(duplicate_spans))
            self._check_and_notify_each(
                first_position, duplicates, has_abandoned_original, may_miss_rejection, unreceived
            )
            return
        for number, request in enumerate(self.requests):
            count = request.bulk_count
            if number >= self.notified:
                position = Position(first_position)
                request.waiter.callback(BulkRequestResult(position, count) if count else position)
            first_position += count or 1

    def _check_and_notify_each(
        self,
        first_position: int,
        duplicates: Sequence[DuplicateMessageRange],
        has_abandoned_original: AbandonedOriginalCheck,
        may_miss_rejection: MissedRejectionCheck,
        unreceived: Collection[RouteId],
    ) -> None:
        offset = at = 0
        for number, request in enumerate(self.requests):
            count = request.bulk_count
            begin, end = at, offset + (count or 1)
            while at < len(duplicates) and duplicates[at][0] < end:
                at += 1
            own = duplicates[begin:at]
            is_lost = bool(own) and has_abandoned_original(request.route, own)
            if is_lost and number >= self.notified:
                # Not a refusal, because a bulk request's other messages may be stored.
                request.waiter.errback(OutcomeUnknownError(RESEND_DETAIL))
            elif number >= self.notified and request.route in unreceived:
                request.waiter.errback(OutcomeUnknownError(_UNRECEIVED_DETAIL))
            elif number >= self.notified and any(
                position != MISMATCH
                and may_miss_rejection(request.route, request.received_s, Position(position))
                for _, _, position in (() if count else own)  # a bulk request never waits
            ):
                request.waiter.errback(OutcomeUnknownError(_UNDECIDED_DETAIL))
            elif number >= self.notified:
                send_accept_result(request.waiter, first_position, offset, count, own)
            first_position += end - offset - sum([size for _, size, _ in own])
            offset = end


def send_accept_result(
    waiter: AcceptResultReceiver,
    first_position: int,
    offset_in_batch: int,
    bulk_message_count: int,
    duplicates: Sequence[DuplicateMessageRange],
) -> None:
    """Send one request of a committed batch its positions, or an error for a reused key.

    Its new messages are numbered from `first_position`. `duplicates` are those that repeat a known
    idempotency key, by offset in the batch. `bulk_message_count` is 0 unless it is a bulk request.
    """
    if any(position == MISMATCH for _, _, position in duplicates):
        detail = (
            "this idempotency key was already used for a different request, or with another cookie, "
            "Host, token or custom header; this one was not stored. To retry that request, send it "
            "unchanged. For a new request, use a new random UUID as the key"
        )
        waiter.errback(KeyReusedError(detail))
    elif bulk_message_count:
        replayed = tuple(
            (at - offset_in_batch, size, position) for at, size, position in duplicates
        )
        waiter.callback(BulkRequestResult(Position(first_position), bulk_message_count, replayed))
    elif duplicates:
        waiter.callback(DuplicateOfStoredMessage(Position(duplicates[0][2])))
    else:
        waiter.callback(Position(first_position))
