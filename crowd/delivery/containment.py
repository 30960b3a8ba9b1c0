"""Containment of unexpected exceptions in delivery: a failure stays as small as its cause.

There are three boundaries, from the inside out:

1. *Message.* Decoding, ordering keys, filters, conversion and encoding are pure functions of one
   message, so a retry would raise again. The message becomes a dead letter. A batch is bisected
   until the message is alone.
2. *Sender.* The scheduler's state is intact, so the attempt merely fails, with an unknown outcome.
   The circuit breaker opens at once.
3. *Pipeline.* After any other exception the consumer's state in memory may be inconsistent. Its
   pipeline is discarded without proposing anything, and rebuilt from the ledger after a delay. To
   that consumer, this looks like a crash of the leader, so no message is lost (invariant I4).

Only a `FatalError`, which means that the log or the ledger is broken, passes all three.
"""

from __future__ import annotations

import math
from traceback import walk_tb
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.logger import Logger
from twisted.python.failure import Failure

from crowd.delivery.health import REPORT_BUG
from crowd.delivery.restricted_letters import UndeliverableError
from crowd.delivery.scheduling.outcome import AttemptFailure
from crowd.http.client.failure import FailureKind
from crowd.model.backoff import exponential_delay_s
from crowd.model.disclosure import own_text
from crowd.model.errors import FatalError, MalformedMessageError, MessageProcessingError

if TYPE_CHECKING:
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger.consumers import Consumer

RESTART_FIRST_S: Final = 2.0
"""Delay before the first restart of a pipeline. It exceeds `backlog_loader.TAKEOVER_DELAY_S`, so the
aborted requests cannot overtake new ones.
"""

RESTART_MAX_S: Final = 60.0
"""Maximum delay before a restart. Each one may repeat deliveries, and logs a stack trace."""

PROBATION_S: Final = 10.0
"""How long a restarted pipeline must run before its alert ends, so that a crash loop is one alert."""

ATTEMPT_TIMEOUTS_MAX: Final = 12
ATTEMPT_GRACE_S: Final = 300.0
"""An attempt is lost after this many times its consumer's `timeout`, plus the grace period. The
longest legitimate attempt is a batch for SQS, which may take 11 requests in a row.
"""


class LostAttemptError(Exception):
    """A sender never reported a result, as after an exception in one of its timers or threads."""


class AttemptErrorTranslator:
    """Converts the exceptions of one consumer's attempts to failures, and logs each bug once."""

    _log = Logger()

    def __init__(self, consumer_name: str) -> None:
        self._name = consumer_name
        self._logged: set[object] = set()  # limited by the number of lines that can raise

    def to_failure(self, error: BaseException) -> AttemptFailure:
        """Return the result of an attempt that raised `error`. A FatalError is raised again."""
        if isinstance(error, FatalError):
            raise error
        if isinstance(error, MessageProcessingError) and type(error.cause) is MalformedMessageError:
            error = error.cause  # an encoder refused the message, which is no bug
        if isinstance(error, MessageProcessingError):
            self._log_once("a message becomes a dead letter", error.cause)
        if isinstance(error, MalformedMessageError | UndeliverableError):
            return AttemptFailure(FailureKind.UNDELIVERABLE, str(error))
        self._log_once("an attempt failed", error)
        return AttemptFailure(
            FailureKind.INTERNAL, own_text(f"{type(error).__name__} in crowd's sender")
        )

    def failure_to_result(self, failure: Failure) -> AttemptFailure:
        """Apply `to_failure`, as an errback."""
        assert failure.value is not None
        return self.to_failure(failure.value)

    def _log_once(self, consequence: str, error: BaseException) -> None:
        """Log a traceback for the first error from each line. A million messages may hit one bug."""
        lines = [(frame.f_code, number) for frame, number in walk_tb(error.__traceback__)]
        origin = (type(error), *lines[-1:])
        if origin not in self._logged:
            self._logged.add(origin)
            self._log.failure(
                "consumer {consumer}: {consequence} because of an internal error",
                Failure(error),  # type: ignore[no-untyped-call]  # Twisted's
                consumer=self._name, consequence=consequence,
            )  # fmt: skip


class PipelineFailure(msgspec.Struct, frozen=True):
    """Consecutive failures of one consumer's pipeline, from `since_s` to `last_s`.

    `settings` and `was_paused` are the consumer's state at the last one. Unless
    `restarts_automatically`, an operator must change either of them.
    """

    error_type: str
    count: int
    since_s: float
    last_s: float
    restarts_automatically: bool
    settings: ConsumerSettings
    was_paused: bool

    @classmethod
    def after(
        cls, earlier: PipelineFailure | None, error: BaseException, consumer: Consumer,
        now_s: float, *, has_sent: bool,
    ) -> PipelineFailure:  # fmt: skip
        """Return the record for a new failure. `has_sent`: the pipeline had started an attempt."""
        count, since_s = (1, now_s) if earlier is None else (earlier.count + 1, earlier.since_s)
        # The results of its last attempts are lost, so a crash loop would repeat them without end.
        is_safe = not has_sent or consumer.settings.idempotent
        return cls(
            type(error).__name__, count, since_s, now_s, is_safe, consumer.settings,
            consumer.paused,
        )  # fmt: skip

    def restart_s(self, consumer: Consumer) -> float:
        """Return when to restart the pipeline, given the consumer's state now; may be infinite."""
        if consumer.settings != self.settings or consumer.paused != self.was_paused:
            return self.last_s + RESTART_FIRST_S
        if not self.restarts_automatically:
            return math.inf
        return self.last_s + exponential_delay_s(self.count, RESTART_FIRST_S, RESTART_MAX_S)

    @property
    def reason(self) -> str:
        return f"{FailureKind.INTERNAL}: {self.error_type} in crowd's delivery pipeline"

    @property
    def advice(self) -> str:
        name = self.settings.name
        if self.restarts_automatically:
            return f"{REPORT_BUG}. Delivery to {name} restarts automatically"
        return (
            f"{REPORT_BUG}. To restart delivery, pause and resume {name}. It is not idempotent, and "
            "may then receive its latest messages again"
        )

    def describe(self, now_s: float) -> str:
        return (
            f"circuit breaker open for {now_s - self.since_s:,.0f} s ({self.reason}). {self.advice}"
        )
