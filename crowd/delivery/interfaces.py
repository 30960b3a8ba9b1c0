"""Interfaces that delivery needs from the ledger, the engine and the senders.

All calls are made in the reactor thread.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, Protocol

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from twisted.internet.defer import Deferred

    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.http.client.request import DeliveryMetadata
    from crowd.model.command import Command, Index, StoreRetryStates
    from crowd.model.definition import ConsumerDefinition
    from crowd.model.errors import CorruptEntryError
    from crowd.model.message import (
        ConsumerId,
        Message,
        MessageIds,
        Position,
        RouteId,
        SkippedPositions,
    )


class MessageRunView(Protocol):
    """A sequence of consecutive messages within one Raft log entry."""

    @property
    def first(self) -> Position:
        """The first message's position."""

    @property
    def last(self) -> Position:
        """The last message's position."""

    @property
    def index(self) -> Index:
        """The Raft log index of the entry that holds these messages."""

    @property
    def offset(self) -> int:
        """The first message's zero-based offset in the entry."""

    @property
    def route(self) -> RouteId: ...


class ConsumerView(Protocol):
    @property
    def definition(self) -> ConsumerDefinition:
        """The delivery settings. Redefining the consumer replaces this object."""

    @property
    def replay_of(self) -> str | None:
        """If this is a temporary consumer that replays messages, the original consumer's name."""

    @property
    def paused(self) -> bool:
        """Whether an operator has paused the consumer."""

    @property
    def backlog(self) -> int:
        """Number of messages that still await delivery to this consumer."""

    @property
    def settled_range_count(self) -> int:
        """Number of gaps in the backlog: ranges of messages that were finished out of order."""

    @property
    def skipped_positions(self) -> SkippedPositions:
        """The messages that an operator skipped or erased, which need no more delivery attempts."""

    @property
    def change_count(self) -> int:
        """A counter that changes whenever an applied entry may affect the consumer."""


class DeadLetterView(Protocol):
    """A message kept outside the backlog: failed, parked for further retries, or being replayed."""

    @property
    def consumer(self) -> ConsumerId:
        """The consumer that the message was meant for. A replay may have another `target`."""

    @property
    def position(self) -> Position:
        """The log position of the message that became this dead letter."""

    @property
    def state(self) -> str:
        """``dead`` (not retried), ``parked`` (still retried) or ``replay`` (redelivery requested)."""

    @property
    def target(self) -> ConsumerId:
        """The consumer to deliver to, if it is parked or replaying."""


class DeadLettersView(Protocol):
    """Read-only view of the dead letters, keyed by number.

    Lists of numbers are ascending and start above `after`.
    """

    def __len__(self) -> int: ...

    def __getitem__(self, number: int, /) -> DeadLetterView: ...

    def get(self, number: int, /) -> DeadLetterView | None: ...

    def numbers_to_deliver(self, target: ConsumerId, after: int, limit: int) -> Sequence[int]:
        """Return the numbers of the parked and replaying dead letters to deliver to `target`."""

    def dead_letter_numbers_of(self, consumer: ConsumerId, after: int, limit: int) -> Sequence[int]:
        """Return the numbers of the dead letters that were meant for `consumer`, in any state."""

    def has_message(self, consumer: ConsumerId, position: Position) -> bool: ...

    def has_capacity(self, count: int, detail_bytes: int) -> bool:
        """Return whether `count` more dead letters with `detail_bytes` of error text fit."""

    def stored_bytes(self, consumer: ConsumerId) -> int: ...


class LedgerView(Protocol):
    ids: MessageIds
    applied_index: Index
    released_index: Index
    format: int

    @property
    def last_position(self) -> Position:
        """The position (sequence number) of the most recently accepted message."""

    @property
    def consumers(self) -> Mapping[ConsumerId, ConsumerView]:
        """Every consumer that was ever defined."""

    @property
    def routes(self) -> Collection[str]:
        """The path patterns of all routes."""

    def route_path(self, number: RouteId) -> str | None: ...

    def pending_positions(
        self, consumer: ConsumerId, after: Position, limit: int
    ) -> list[Position]:
        """Return the next `limit` unsettled positions above `after`, ascending.

        The result may be shorter, but is empty only if there are none.
        """

    def is_settled(self, consumer: ConsumerId, position: Position) -> bool:
        """Return whether a message needs no further delivery attempt for this consumer."""

    def is_rejected(self, position: Position) -> bool:
        """Return whether the API rejected a write while its client was waiting."""

    def final_outcome(
        self, consumer: ConsumerId, position: Position
    ) -> Literal["delivered", "rejected", "dead", "filtered", "settled"] | None:
        """Return a message's recorded final state for a consumer, or None if it is pending."""

    def select_settled_positions(
        self, consumer: ConsumerId, positions: Collection[Position]
    ) -> Sequence[Position]:
        """Return those of `positions` (at least one, all once pending) that need no more delivery."""

    def watermark(self, consumer: ConsumerId) -> Position:
        """Return the position up to and including which the consumer has no pending message."""

    def message_run_containing(self, position: Position) -> MessageRunView:
        """Return the Raft log entry and offset of the consecutive messages that include `position`."""

    @property
    def dead_letters(self) -> DeadLettersView:
        """All dead letters by number, including parked and replaying ones."""

    def expired_dead_letters(self, log_time_us: int, limit: int) -> Sequence[int]:
        """Return up to `limit` dead letters that have expired at `log_time_us`, ascending."""

    def saved_retry_states(self, consumer: ConsumerId) -> StoreRetryStates | None:
        """Return the consumer's most recently replicated retry state, if any."""


class MemberLogFormats(Protocol):
    def describe_upgrade_blockers(self, version: int) -> str:
        """Describe the members that prevent an upgrade to log format `version`; "" if none does."""


class LeaderLease(Protocol):
    def is_valid(self) -> bool:
        """Return whether the leader's lease still allows delivery. Called before every attempt."""


class LoggedMessages(Protocol):
    def read_messages(self, index: int) -> tuple[bytes, ...]:
        """Return an entry's messages, possibly from disk; raise CorruptEntryError if it is corrupt."""


class DeadLetterSource(Protocol):
    def get_or_load_payload(self, number: int) -> bytes | None:
        """Return a dead letter's stored message, or None if it is not available on this node yet."""


class Leadership(Protocol):
    """Raft operations that delivery needs on the leader: proposals, log reads and the lease."""

    @property
    def formats(self) -> MemberLogFormats:
        """The Raft log format versions that the cluster's members support."""

    @property
    def lease(self) -> LeaderLease: ...

    @property
    def reader(self) -> LoggedMessages: ...

    @property
    def letters(self) -> DeadLetterSource: ...

    def log_time_us(self) -> int:
        """Return the time of the clock that stamps Raft log entries, in microseconds since 1970."""

    def on_corrupt_entry(self, error: CorruptEntryError) -> None:
        """Request the repair of a corrupt entry, after which it can be read."""

    def proposed_index(self) -> Index:
        """Return the log index of the most recently proposed command."""

    def propose(self, command: Command) -> bool:
        """Append a command to the log; return False if this node is not the leader.

        The command is not durable on return. Either it is applied in proposal order, or this node
        loses leadership and the dispatcher is notified.
        """


class MessageSender(Protocol):
    def attempt(self, message: Message, metadata: DeliveryMetadata) -> Deferred[AttemptResult]:
        """Try once to deliver a message. The Deferred fires once, in bounded time, and never fails."""

    def attempt_batch(
        self, items: Sequence[tuple[Message, DeliveryMetadata]]
    ) -> Deferred[list[AttemptResult]]:
        """Make one attempt with a non-empty batch.

        The Deferred fires once, in bounded time, with one result per message in order, and never
        fails. If one response applies to the whole batch, all results are the same object.
        """

    def close(self) -> None:
        """Let attempts in flight finish, and start no more."""

    def abort(self) -> None:
        """Abort the attempts in flight."""


class SenderFactory(Protocol):
    def __call__(self, definition: ConsumerDefinition) -> MessageSender:
        """Return a sender; raise ValueError if the definition's address is invalid."""
