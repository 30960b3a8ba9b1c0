"""Retry backoff, and limits on a message's attempts and age.

Delays grow exponentially or follow a fixed schedule. A fraction of each delay (by default all of
it) is uniformly random, so that messages that failed together are not retried together (M. Brooker,
"Exponential Backoff and Jitter", AWS Architecture Blog, 2015).

A message ages only while the circuit breaker is closed; see `RetryDurationStopwatch`.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Literal

import msgspec

from crowd.config.settings import DEFAULT_MAX_DURATION_US
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.model.backoff import exponential_delay_s

if TYPE_CHECKING:
    from crowd.config.settings import RetrySettings
    from crowd.delivery.scheduling.outcome import AttemptResult

type RetryLimit = Literal["attempts", "age"]


class Backoff(msgspec.Struct, frozen=True, gc=False):
    """A retry policy: the delay before jitter grows from `first_s` by `factor` up to `max_s`.

    `first_s` is 0 or at least a microsecond, the unit of settings. `jitter` is the random
    fraction of a delay. `schedule_s`, if set, lists the delays instead. `attempts_max` is 0 for
    unlimited. `retry_after_max_s` caps Retry-After. `is_bounded` means that the operator configured
    an attempt or age limit.
    """

    first_s: float
    factor: float
    max_s: float
    jitter: float = 1.0
    schedule_s: tuple[float, ...] = ()
    attempts_max: int = 0
    max_age_s: float = math.inf
    retry_after_max_s: float = 3_600.0
    is_bounded: bool = False

    @classmethod
    def from_settings(cls, retry: RetrySettings) -> Backoff:
        schedule_s = tuple(wait_us / 1e6 for wait_us in retry.schedule_us)
        limits = [each for each in (retry.max_attempts, retry.attempts) if each is not None]
        if schedule_s:
            limits.append(len(schedule_s) + 1)  # n delays separate n + 1 attempts
        duration_us = retry.max_duration_us
        if duration_us is None:
            duration_us = DEFAULT_MAX_DURATION_US
        return cls(
            retry.initial_interval_us / 1e6,
            retry.multiplier,
            retry.max_interval_us / 1e6,
            retry.jitter,
            schedule_s,
            min(limits, default=0),
            duration_us / 1e6,
            retry.max_retry_after_us / 1e6,
            bool(limits) or retry.max_duration_us is not None,
        )

    @property
    def max_delay_s(self) -> float:
        """The longest delay between retries, but at least one second."""
        return max(1.0, self.schedule_s[-1] if self.schedule_s else self.max_s)

    def delay_before_jitter_s(self, failures: int) -> float:
        if self.schedule_s:
            return self.schedule_s[min(failures, len(self.schedule_s)) - 1]
        return exponential_delay_s(failures, self.first_s, self.max_s, self.factor)

    def jittered_delay_s(self, failures: int, random_fraction: float) -> float:
        """Return the retry delay after `failures` (>= 1); `random_fraction` is in [0, 1)."""
        return self.delay_before_jitter_s(failures) * (1.0 - self.jitter * (1.0 - random_fraction))

    def retry_after_s(self, result: AttemptResult) -> float | None:
        """Return a response's Retry-After delay, capped at `retry_after_max_s`, or None."""
        wait_s = result.retry_after_s if isinstance(result, ConsumerResponse) else None
        return None if wait_s is None else min(wait_s, self.retry_after_max_s)

    def reached_retry_limit(self, attempts: int, age_s: float) -> RetryLimit | None:
        """Return which retry limit a message has reached, if any."""
        if self.attempts_max and attempts >= self.attempts_max:
            return "attempts"
        return "age" if age_s >= self.max_age_s else None


class RetryDurationStopwatch:
    """Stopwatch that measures how long messages have been retried, for the `retry.max_duration` limit.

    It stops while the consumer is paused or suspended, or its circuit breaker is open.

    Invariant: it is monotonic and never runs faster than the time passed in.
    """

    def __init__(self, elapsed_s: float = 0.0) -> None:
        self._elapsed_s = elapsed_s
        self._runs_from_s = math.inf

    def elapsed_s(self, now_s: float) -> float:
        runs_from_s = self._runs_from_s
        return self._elapsed_s + (now_s - runs_from_s if now_s > runs_from_s else 0.0)

    def pause_until(self, resume_at_s: float, now_s: float) -> None:
        self._elapsed_s = self.elapsed_s(now_s)
        self._runs_from_s = max(resume_at_s, now_s)
