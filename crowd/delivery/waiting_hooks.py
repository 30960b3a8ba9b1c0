"""Interfaces through which delivery serves waiting clients. ``crowd.waiting`` implements them.

A pipeline calls its `PipelineWaits` at three stages: when it polls the ledger, before it sends a
message, and when it has a result. Reactor thread only.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from twisted.internet.defer import Deferred

    from crowd.config.settings import ConsumerSettings
    from crowd.delivery.message_reader import MessageReader
    from crowd.delivery.progress_reporter import ProgressReporter
    from crowd.delivery.scheduling.outcome import AttemptResult, ClientErrorAction, Outcome
    from crowd.delivery.scheduling.retry_state import MessageToDeadLetter, ScheduledAttempt
    from crowd.delivery.scheduling.scheduler import DeliveryScheduler
    from crowd.http.client.request import DeliveryMetadata
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.clock import Clock
    from crowd.model.message import ConsumerId, Message, Position

BODY_BYTES_MAX: Final = 16 << 20
"""Largest response body that is kept for a client. It is buffered until the outcome is logged."""

TOO_LARGE: Final = f"the API's response is over {BODY_BYTES_MAX >> 20} MiB"
INCOMPLETE: Final = "the API's response is a stream or is incomplete"

type CompleteAttempt = Callable[[ClientErrorAction], tuple[Outcome, bool]]
"""Passes a result to the scheduler. Returns its outcome, and whether it made a dead letter."""


class PipelineWaits(Protocol):
    """The clients that wait for one consumer, as its pipeline sees them."""

    # --- When polling ---

    def on_poll(self, now_s: float) -> None:
        """Respond to the clients whose results are now committed, or would come too late."""

    def count_loadable(self, pending: Sequence[Position], now_s: float) -> int:
        """Return how many messages at the start of `pending` may be delivered to this consumer.

        The next one is a write that another consumer may still reject. An empty `pending` reports
        that the backlog is loaded.
        """

    def on_filtered(self, position: Position, message: Message, now_s: float) -> bool:
        """Record that the filter excludes a message; return whether a client awaits the commit."""

    def next_poll_s(self) -> float | None:
        """Return when `on_poll` is next due, or None if only an event requires it."""

    def should_ack_early(self, position: Position) -> bool:
        """Return whether a new waiter should get crowd's own 200 now, as delivery is delayed."""

    # --- Before sending ---

    def before_send(
        self, attempt: ScheduledAttempt, message: Message, metadata: DeliveryMetadata
    ) -> DeliveryMetadata:
        """Record an attempt; return its metadata, with `awaited` set if a client may wait."""

    def before_send_batch(self, items: Sequence[tuple[Message, DeliveryMetadata]]) -> None: ...

    # --- After a result ---

    def hold_result(
        self, position: Position, result: AttemptResult
    ) -> Deferred[AttemptResult] | None:
        """Delay an awaited attempt's result until it is known whether the client is still there.

        Returns None if the result needs no delay, or else a Deferred that fires with it.
        """

    def on_result(
        self, position: Position, result: AttemptResult, now_s: float, complete: CompleteAttempt
    ) -> Outcome:
        """Decide what a result means, call `complete` once, and notify the message's clients."""

    def on_batch_results(
        self, positions: Sequence[Position], results: Sequence[AttemptResult],
        outcomes: Sequence[Outcome], dead: Sequence[MessageToDeadLetter], now_s: float,
    ) -> None:  # fmt: skip
        """Notify the clients of a completed batch. `dead` has the dead letters that it made."""


class PipelineParts(NamedTuple):
    """The parts of a pipeline that its `PipelineWaits` uses."""

    consumer: ConsumerId
    clock: Clock
    ledger: LedgerQueries
    scheduler: DeliveryScheduler
    reader: MessageReader
    reporter: ProgressReporter
    settings: Callable[[], ConsumerSettings]
    """Returns the consumer's current definition."""
    request_poll: Callable[[], None]
    may_have_reached_others: Callable[[ConsumerId, Position], bool]
    """Whether a message may have been sent, or is queued, to a consumer other than this one."""
    predecessor: PipelineWaits | None = None
    """That of the superseded pipeline which this one replaces."""


class Waiters(Protocol):
    """The leader's waiters for all consumers, as the dispatcher sees them."""

    waiter_count: int
    should_ack_early: Callable[[ConsumerId, Position], bool]
    """Set by the dispatcher, which passes the call to the consumer's `PipelineWaits`."""

    @property
    def has_response_awaiting_commit(self) -> bool:
        """Whether a response is withheld from a client until its outcome is committed."""

    def notify_waiters_of_committed(
        self, consumer: ConsumerId, ledger: LedgerQueries, now_s: float
    ) -> None:
        """Notify the waiters of settled messages, for a consumer that has no pipeline."""

    def remove_consumer(self, consumer: ConsumerId) -> None:
        """End the waits for a consumer that no longer exists."""

    def leave_waiters_to_next_leader(self) -> None:
        """Drop all waiters without a result, because this leader is about to hand over."""

    def clear(self) -> None:
        """End all waits, because this node no longer delivers."""


class WaitingHooks(NamedTuple):
    waiters: Waiters
    for_pipeline: Callable[[PipelineParts], PipelineWaits]
