"""A proposed batch, and the distribution of its result to the waiting producers.

Each waiter waits for one message or one group: all messages of a single request, which are never
split across entries. A group needs only one Deferred, whatever its size.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from crowd.model.command import encode_command
from crowd.model.errors import KeyReusedError, OutcomeUnknownError, RefusedError
from crowd.model.idempotency import (
    MISMATCH,
    BulkRequestResult,
    DuplicateResult,
    drop_leading_key_records,
    unpack_duplicate_spans,
)
from crowd.model.message import Position

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.model.command import AcceptMessages
    from crowd.model.message import RouteId

AcceptResult = Position | DuplicateResult | BulkRequestResult
"""Result passed to a waiter: the message's position, the original's position for a duplicate, or
the result for a group.
"""


class ResultWaiter(Protocol):
    """Receiver, such as a Deferred, of the result of storing one request's messages.

    Exactly one of the two methods is called, once.
    """

    def callback(self, outcome: AcceptResult, /) -> object:
        """Receive the result for messages that are committed, now or by an earlier request (I1)."""

    def errback(self, error: RefusedError | OutcomeUnknownError | KeyReusedError, /) -> object:
        """Receive an error: the messages are definitely not stored, or the outcome is unknown."""


PendingWaiter = tuple[ResultWaiter, float, int]
"""A pending result: (waiter, deadline in seconds, group size or 0 for a single message)."""

Submission = tuple["RouteId", "bytes | Sequence[bytes]", bytes, ResultWaiter]
"""A submitted message or group: (route, stored message or messages, digests or key records,
waiter).
"""

QueuedMessage = tuple["RouteId", "bytes | Sequence[bytes]", ResultWaiter, float, bytes, int, int]
"""A queued message or group that is not yet in a proposal: (route, stored message or messages,
waiter, deadline in seconds, digests or key records, size in an entry, group size or 0).
"""

MESSAGE_OVERHEAD_BYTES: Final = 16
"""Maximum overhead of a message in an entry: its route id and two lengths."""


def max_encoded_size_of_messages(stored: Sequence[bytes], keys: bytes) -> int:
    """Return the maximum number of bytes that one request's messages occupy in a log entry."""
    return sum(map(len, stored)) + len(stored) * MESSAGE_OVERHEAD_BYTES + len(keys)


class Proposal:
    """A batch of messages proposed to Raft, and the producers waiting for it to commit.

    `waiters` are in message order. The first `notified` of them have a result.
    """

    __slots__ = ("command", "encoded", "notified", "sent_s", "waiters", "was_sent")

    def __init__(self, command: AcceptMessages, waiters: list[PendingWaiter]) -> None:
        self.command = command
        self.encoded = encode_command(command)
        self.waiters = waiters
        self.notified = 0
        self.was_sent = False
        self.sent_s = float("-inf")

    def drop_timed_out_messages(self) -> None:
        """Remove the messages that were already reported as not stored. Only valid if never sent."""
        assert not self.was_sent
        dropped = sum([count or 1 for _, _, count in self.waiters[: self.notified]])
        command = self.command
        self.command = msgspec.structs.replace(
            command,
            routes=command.routes[dropped:],
            messages=command.messages[dropped:],
            keys=drop_leading_key_records(command.keys, dropped),
        )
        self.encoded = encode_command(self.command)
        self.waiters = self.waiters[self.notified :]
        self.notified = 0

    def notify_committed(self, first: int, left_out: bytes) -> None:
        """Send the waiting producers their positions in a batch stored from position `first`.

        `left_out` lists the duplicates, which got no position, packed by `crowd.model.idempotency`.
        """
        if left_out:
            self._notify_waiters_of_new_and_duplicates(
                first, list(unpack_duplicate_spans(left_out))
            )
            return
        for number, (waiter, _, count) in enumerate(self.waiters):
            if number >= self.notified:
                waiter.callback(
                    BulkRequestResult(Position(first), count) if count else Position(first)
                )  # fmt: skip
            first += count or 1

    def _notify_waiters_of_new_and_duplicates(
        self, first: int, spans: Sequence[tuple[int, int, int]]
    ) -> None:
        offset = at = 0
        for number, (waiter, _, count) in enumerate(self.waiters):
            begin, end = at, offset + (count or 1)
            while at < len(spans) and spans[at][0] < end:
                at += 1
            own = spans[begin:at]
            outcome = _build_accept_result(first, offset, count, own)
            first += end - offset - sum([size for _, size, _ in own])
            offset = end
            if number < self.notified:
                continue
            _notify_waiter(waiter, outcome)


def notify_duplicate(waiter: ResultWaiter, count: int, left_out: bytes) -> None:
    """Notify the waiter of a request of `count` messages whose idempotency keys are all known.

    Nothing is stored. `left_out` covers every message, packed by `crowd.model.idempotency`.
    """
    spans = list(unpack_duplicate_spans(left_out))
    first = spans[0][2]  # arbitrary, because no message is stored
    _notify_waiter(waiter, _build_accept_result(first, 0, count, spans))


def _notify_waiter(waiter: ResultWaiter, outcome: AcceptResult | None) -> None:
    if outcome is None:
        waiter.errback(
            KeyReusedError("this idempotency key was already used for a different request")
        )
    else:
        waiter.callback(outcome)


def _build_accept_result(
    first: int, offset: int, count: int, own: Sequence[tuple[int, int, int]]
) -> AcceptResult | None:
    """Return the result for the request at `offset`, or None if its idempotency key was reused.

    `own` holds its spans of duplicate messages. Its stored messages start at position `first`.
    """
    if any(position == MISMATCH for _, _, position in own):
        return None
    if count:
        replayed = tuple((at - offset, size, position) for at, size, position in own)
        return BulkRequestResult(Position(first), count, replayed)
    return DuplicateResult(Position(own[0][2])) if own else Position(first)
