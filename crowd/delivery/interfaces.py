"""Interfaces that delivery needs from the Raft leader and from senders. Reactor thread only."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Protocol, runtime_checkable

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from twisted.internet.defer import Deferred

    from crowd.config.settings import ConsumerSettings
    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.http.client.request import DeliveryMetadata
    from crowd.model.command import Command, Index
    from crowd.model.errors import CorruptEntryError
    from crowd.model.instance_status import InstanceStatus
    from crowd.model.message import Message
    from crowd.replica.delivery_lease import DeliveryLease
    from crowd.replica.format_version import LogFormatNegotiator
    from crowd.replica.message_reader import LogMessageReader
    from crowd.storage.dead_letters.payloads import DeadLetterPayloadManager


class RaftLeaderOperations(Protocol):
    """Raft operations that delivery needs on the leader: proposals, log reads and the lease."""

    @property
    def formats(self) -> LogFormatNegotiator:
        """The versions of the Raft log format that the cluster's members support."""

    @property
    def lease(self) -> DeliveryLease:
        """The lease that must be valid at the start of every attempt."""

    @property
    def reader(self) -> LogMessageReader:
        """The reader of the messages in Raft log entries."""

    @property
    def letters(self) -> DeadLetterPayloadManager:
        """The stored messages of dead letters."""

    def current_log_timestamp_us(self) -> int:
        """Return the time of the clock that stamps Raft log entries, in microseconds since 1970."""

    def on_corrupt_entry(self, error: CorruptEntryError) -> None:
        """Request the repair of a corrupt entry, after which it can be read."""

    def last_proposed_log_index(self) -> Index:
        """Return the log index of the most recently proposed command."""

    def has_unapplied_replay(self) -> bool:
        """Return whether a dead letter that the ledger shows as idle may be about to be replayed."""

    def undecided_tables(self) -> Sequence[ConsumerSettings]:
        """Return the tables of this node's file that may be newer than the definitions in force."""

    def try_propose(self, command: Command) -> bool:
        """Append a command to the log; return False if this node is not the leader.

        The command is not durable on return. Either it is applied in proposal order, or this node
        loses leadership and the dispatcher is notified.
        """


class MessageSender(Protocol):
    """A client for one destination.

    Every expected failure is an `AttemptResult`. If a message cannot be encoded, an attempt raises
    MessageProcessingError or its Deferred fails with it. ``crowd.delivery.containment`` handles
    that and any other exception.
    """

    def attempt(self, message: Message, metadata: DeliveryMetadata) -> Deferred[AttemptResult]:
        """Try once to deliver a message. The Deferred fires in bounded time."""

    def attempt_batch(
        self, items: Sequence[tuple[Message, DeliveryMetadata]]
    ) -> Deferred[list[AttemptResult]]:
        """Make one attempt with a non-empty batch.

        The Deferred fires once, in bounded time, with one result per message in order. If one
        response applies to the whole batch, all results are the same object.
        """

    def close(self) -> None:
        """Let requests in flight finish. An attempt that needs a further request may fail."""

    def abort(self) -> None:
        """Abort the attempts in flight."""


class GroupSender(ABC):
    """A `MessageSender` for which attempts are cheaper if they start together.

    This is a base class because ``isinstance`` is too slow with a Protocol.
    """

    @abstractmethod
    def attempt_each(
        self, items: Sequence[tuple[Message, DeliveryMetadata]]
    ) -> list[Deferred[AttemptResult]]:
        """Make an `attempt` for each message, in order. An error fails only that attempt.

        The lease may expire meanwhile, so the sender must check it before each write.
        """


@runtime_checkable
class BalancingSender(Protocol):
    """A `MessageSender` that spreads attempts over the addresses of its destination."""

    def instance_statuses(self) -> list[InstanceStatus]: ...


@runtime_checkable
class ResendingSender(Protocol):
    """A `MessageSender` that may resend a repeatable request within one attempt."""

    def forbid_resends(self) -> None:
        """Treat the requests in flight as not repeatable."""


type SenderFactory = Callable[[ConsumerSettings], MessageSender]
"""Returns a consumer's sender, or raises ValueError if the consumer's address is invalid."""
