"""States of a wait: its phase on the client's node, and its mode and verdict on the leader. Pure."""

from __future__ import annotations

from enum import Enum, auto

from crowd.delivery.scheduling.outcome import ClientErrorAction


class Phase(Enum):
    """How far a node's subscription to a message's result has got. A result ends it in any phase.

    | phase                  | on a leader change     | when a wait expires    |
    |------------------------|------------------------|------------------------|
    | SUBSCRIBED             | RESUBSCRIBED           | RELEASING              |
    | RESUBSCRIBED           | RESUBSCRIBED           | RELEASING_RESUBSCRIBED |
    | RELEASING              | RELEASING_RESUBSCRIBED | RELEASING              |
    | RELEASING_RESUBSCRIBED | RELEASING_RESUBSCRIBED | RELEASING_RESUBSCRIBED |

    A wait for a write that cannot be rejected needs no release, and simply ends when it expires.
    """

    SUBSCRIBED = auto()
    RESUBSCRIBED = auto()
    """The leader has changed, so the API's response may have been lost with the previous one."""
    RELEASING = auto()
    """The node has asked the leader to confirm that it will not drop the write."""
    RELEASING_RESUBSCRIBED = auto()

    @property
    def is_releasing(self) -> bool:
        return self in {Phase.RELEASING, Phase.RELEASING_RESUBSCRIBED}

    @property
    def has_leader_changed(self) -> bool:
        return self in {Phase.RESUBSCRIBED, Phase.RELEASING_RESUBSCRIBED}

    def after_leader_change(self) -> Phase:
        return Phase.RELEASING_RESUBSCRIBED if self.is_releasing else Phase.RESUBSCRIBED

    def after_expiry(self) -> Phase:
        return Phase.RELEASING_RESUBSCRIBED if self.has_leader_changed else Phase.RELEASING


class WaitMode(Enum):
    """What the leader knows about a message's client when an attempt starts."""

    UNMARKED = auto()
    """The request did not ask to wait for this consumer. A duplicate of it still may."""
    PREFER = auto()
    """It had ``Prefer: wait`` or was conditional, and its client is presumed to be waiting."""
    PREFER_LATE = auto()
    """The same, but the wait ended before this first attempt. Its response is kept for a duplicate."""
    PREFER_ENDED = auto()
    """Like `PREFER`, but this is a retry and the message has no waiter."""
    UPSTREAM = auto()
    """Its route has ``response_from = "upstream"``."""


class Verdict(Enum):
    """What an attempt's result means for the message's client, the scheduler and the log.

    `action` applies if the result is a client error. `logs_rejection` applies if the attempt
    settles the message: `RecordConsumerRejections` then frees the write's idempotency key.
    """

    NO_CLIENT = (1, ClientErrorAction.RETRY, False)
    """Nobody waits."""
    UNCLAIMED_REJECTION = (2, ClientErrorAction.RETRY, True)
    """A rejection that nobody waits for, of a message so recent that its client may yet register."""
    CANNOT_RELAY = (3, ClientErrorAction.RETRY, False)
    """A client of an upstream route may wait, but there is no response or no time to relay it."""
    REPORT = (4, ClientErrorAction.DEAD_LETTER, False)
    """The client learns the result and may act on it, so a client error is not retried. The write
    keeps its key, and a guessed delivery gets its unconfirmed copy.
    """
    KEEP_REJECTED = (5, ClientErrorAction.DEAD_LETTER, True)
    """A rejection whose client has left, or whose write may have got a 200 or reached others."""
    RELAY = (6, ClientErrorAction.SETTLE, False)
    """The client of an upstream route gets a response that is not a rejection."""
    DROP_REJECTED = (7, ClientErrorAction.SETTLE, True)
    """The client of an upstream route gets a rejection, and the write has no effect anywhere."""

    def __init__(self, _: int, action: ClientErrorAction, logs_rejection: bool) -> None:  # noqa: FBT001  Enum passes positional arguments
        self.action = action
        self.logs_rejection = logs_rejection
