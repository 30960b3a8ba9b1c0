"""Value types for the scheduler's per-message state. Times are on the scheduler's clock."""

from __future__ import annotations

import math
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from crowd.model.message import Position

_LETTERS: Final = -(2**62)  # larger in magnitude than any dead letter number

FROM_EARLIER_LEADER: Final = -1
"""Value of `PendingMessage.deliveries_at_failure` for a failure under an earlier leader."""

type DeadLetterReason = Literal["answer", "attempts", "age", "undeliverable", "operator", "window"]


def dead_letter_pseudo_position(number: int) -> Position:
    """Encode a dead letter's number as a negative position, so it is scheduled like a message."""
    return Position(_LETTERS + number)


def is_pseudo_position(position: Position) -> bool:
    """Return whether a position stands for a dead letter that is being redelivered.

    Code that runs for every message writes ``position < 0`` instead, which saves a call.
    """
    return position < 0


def dead_letter_number(pseudo_position: Position) -> int:
    """Return the dead letter's number that a negative position encodes; 0 for a positive one."""
    return pseudo_position - _LETTERS if pseudo_position < 0 else 0


class ScheduledAttempt(msgspec.Struct, frozen=True, gc=False):
    """An attempt to start: the message's position and the attempt number, from 1."""

    position: Position
    number: int


class PendingMessage(msgspec.Struct, order=True, frozen=True, gc=False):
    """A message's attempts so far, and when the next is due. Instances sort by due time.

    - `attempts`: attempts made, of which `uncounted` do not count towards a limit.
    - `first_s`: the time of the first attempt.
    - `stopwatch_start_s`: the reading of the `RetryDurationStopwatch` at that time.
    - `batch_limit`: maximum size of the message's next batch; 0 for no limit.
    - `own_failures`: failures while other messages were delivered, as seen by this leader.
    - `deliveries_at_failure`: the consumer's total of deliveries when it last failed this message.
    - `not_before_s`: hard lower limit on the next attempt, from Retry-After or a missing resource.
    """

    due_s: float
    position: Position
    attempts: int
    uncounted: int
    first_s: float
    stopwatch_start_s: float
    batch_limit: int = 0
    own_failures: int = 0
    deliveries_at_failure: int = 0
    not_before_s: float = -math.inf


class InFlightAttempt(msgspec.Struct, frozen=True, gc=False):
    """A delivery request in flight, with its messages' retry states from before it started.

    - `deliveries_at_start`: how many messages the consumer had accepted by then. If more are
      accepted while this one fails, the message is probably at fault.
    - `is_probe`: it tests an open circuit breaker.
    - `bypasses_breaker`: it skipped an open breaker or the backlog, because its client is waiting.
    - `other_messages`: the rest of the batch.
    """

    message: PendingMessage
    started_s: float
    deliveries_at_start: int
    is_probe: bool = False
    bypasses_breaker: bool = False
    other_messages: tuple[PendingMessage, ...] = ()

    @property
    def all_messages(self) -> tuple[PendingMessage, ...]:
        return (self.message, *self.other_messages)


class MessageToDeadLetter(msgspec.Struct, frozen=True, gc=False):
    """A failed message that is about to be written to the Raft log as a dead letter.

    The `reason` ``window`` means that retries continue: the message is only copied so that the log
    can be compacted, and its last response is unknown here. If the dead-letter queue is full, a
    message that is `safe_to_resend` is retried instead. `UNCONFIRMED_REASON` marks the copy of a
    message that counts as delivered.
    """

    message: PendingMessage
    reason: DeadLetterReason
    status: int
    error_text: str
    last_s: float
    safe_to_resend: bool = True

    @property
    def position(self) -> Position:
        return self.message.position

    def to_pending_message(self, not_before_s: float) -> PendingMessage:
        """Return the state with which the message is retried if it cannot be dead-lettered."""
        due_s = max(not_before_s, self.message.not_before_s)
        return replace(
            self.message, due_s=due_s, batch_limit=0, own_failures=0, deliveries_at_failure=0
        )


class SavedSchedulerState(msgspec.Struct, frozen=True):
    """Retry and circuit breaker state for the next leader. Times are on the local clock."""

    stopwatch_s: float
    retries: tuple[PendingMessage, ...]
    breaker_open: bool = False
