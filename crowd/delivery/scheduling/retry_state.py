"""Value types for the scheduler's per-message state. Times are on the scheduler's clock."""

from __future__ import annotations

import math
from typing import Final, Literal, TypeAlias

import msgspec
from msgspec.structs import replace

from crowd.model.message import Position

_LETTERS: Final = -(2**62)  # larger in magnitude than any dead letter number

FROM_EARLIER_LEADER: Final = -1
"""Sentinel for `RetryState.deliveries_at_failure` if that failure was under an earlier leader."""

DeadLetterReason: TypeAlias = Literal["answer", "attempts", "age", "undeliverable", "window"]


def dead_letter_position(number: int) -> Position:
    """Encode a dead letter's number as a negative position, so it is scheduled like a message."""
    return Position(_LETTERS + number)


def dead_letter_number(position: Position) -> int:
    """Invert `dead_letter_position`; return 0 for the position of an ordinary message."""
    return position - _LETTERS if position < 0 else 0


class ScheduledAttempt(msgspec.Struct, frozen=True, gc=False):
    """An attempt to start: the message's position and the attempt number, from 1."""

    position: Position
    number: int


class RetryState(msgspec.Struct, order=True, frozen=True, gc=False):
    """A message's attempts so far, and when the next is due. Instances sort by due time.

    - `attempts`: attempts made, of which `uncounted` do not count towards a limit.
    - `first_s`: the time of the first attempt.
    - `age_clock_start_s`: the reading of the `RetryAgeClock` at that time.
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
    age_clock_start_s: float
    batch_limit: int = 0
    own_failures: int = 0
    deliveries_at_failure: int = 0
    not_before_s: float = -math.inf


class InFlightAttempt(msgspec.Struct, frozen=True, gc=False):
    """A request in flight, with the retry states that its messages had before it.

    - `deliveries_at_start`: the consumer's total of deliveries when the request started.
    - `is_probe`: it tests an open circuit breaker.
    - `is_bypass`: it went ahead of an open breaker or a backlog, because its client is waiting.
    - `other_messages`: the rest of the batch.
    """

    retry: RetryState
    started_s: float
    deliveries_at_start: int
    is_probe: bool = False
    is_bypass: bool = False
    other_messages: tuple[RetryState, ...] = ()

    @property
    def all_messages(self) -> tuple[RetryState, ...]:
        return (self.retry, *self.other_messages)


class PendingDeadLetter(msgspec.Struct, frozen=True, gc=False):
    """A failed message that is about to be written to the Raft log as a dead letter.

    With the `reason` ``window``, it is only *parked*: copied out of the log to allow compaction,
    and still retried. Its last response is then unknown here. If the dead-letter queue is full, a
    message that is `safe_to_resend` is retried instead.
    """

    retry: RetryState
    reason: DeadLetterReason
    status: int
    error_text: str
    last_s: float
    safe_to_resend: bool = True

    @property
    def position(self) -> Position:
        return self.retry.position

    def to_retry_state(self, not_before_s: float) -> RetryState:
        """Return the state with which the message is retried if it cannot be dead-lettered."""
        due_s = max(not_before_s, self.retry.not_before_s)
        return replace(
            self.retry, due_s=due_s, batch_limit=0, own_failures=0, deliveries_at_failure=0
        )


class SavedSchedulerState(msgspec.Struct, frozen=True):
    """Scheduler state passed to the next leader. Times are on the local scheduler's clock."""

    age_clock_s: float
    retries: tuple[RetryState, ...]
    breaker_open: bool = False
