"""Adaptive concurrency limit for one consumer.

Uses additive increase and multiplicative decrease (V. Jacobson, "Congestion Avoidance and Control",
SIGCOMM 1988). The limit grows by one after a window of successes that reached it with few failures.
It halves when the consumer signals overload, and drops by a fifth when latency is far above its
minimum. After an outage, slow start doubles it from 1.

Failures alone are a weak signal, because a consumer's failure rate may not depend on load.
Netflix's concurrency-limits and Envoy's adaptive concurrency therefore use latency and explicit
rejections. Here a high overload rate starts an *experiment* at half the limit. If the rate does not
clearly fall, the limit is restored and the rate becomes a decaying *baseline*, which must be
exceeded to start another experiment.

Invariant: 1 <= limit <= the configured concurrency.
"""

from __future__ import annotations

from typing import Final, NamedTuple

WINDOW_MIN: Final = 8
"""Minimum successes per window: the mean latency of fewer is too noisy."""

SLOW_FACTOR: Final = 3.0
"""A window is slow above this multiple of the lowest mean latency, plus `SLACK_S`."""

SLACK_S: Final = 0.05
"""Latency noise to tolerate, such as a busy reactor or one lost packet."""

MIN_LATENCY_SMOOTHING: Final = 1 / 4
"""Smoothing factor by which the minimum latency rises towards a slower mean. It applies only at a
limit of 1, where our own queueing cannot be the cause.
"""

SAMPLES_MIN: Final = 50
"""Minimum sample for an overload rate, the same as the breaker's. A true rate of 0.3 then measures
below 0.15 or above 0.5 less than 1% of the time.
"""

OVERLOAD_MARGIN: Final = 0.2
"""Excess over the baseline overload rate that starts an experiment."""

BASELINE_MAX: Final = 0.5
"""Maximum baseline, so an overload rate above 0.7 keeps starting experiments."""

BASELINE_DECAY: Final = 0.98
"""Baseline decay per sample. An experiment's result may be noise or go stale, so it is repeated:
after about 50 samples for a baseline of 0.3, and about 25 for 0.5.
"""


class _ConcurrencyHalvingExperiment(NamedTuple):
    """The concurrency limit and the rate of overload errors before an experimental halving."""

    limit: int
    overload_rate: float

    def did_overload_rate_drop(self, overload_rate: float) -> bool:
        """Return whether `overload_rate`, measured at half the limit, is clearly lower.

        With a fixed capacity, a rate x falls to max(0, 2x - 1); with random failures it stays x.
        The threshold is halfway between the two.
        """
        before = self.overload_rate
        return overload_rate < before - min(before, 1 - before) / 2


class ConcurrencyLimiter:
    """Adaptive limit on one consumer's attempts in flight; `limit` is its current value."""

    def __init__(self, limit_max: int, *, adaptive: bool) -> None:
        self.limit = self._limit_max = limit_max
        self._slow_start = False
        self._latency_min_s: float | None = None
        self._baseline = 0.0
        self._experiment: _ConcurrencyHalvingExperiment | None = None
        self._since_s = float("-inf")  # earlier attempts ran under another limit
        self.reconfigure(limit_max, adaptive=adaptive)
        self._begin_sampling_window()

    def reconfigure(self, limit_max: int, *, adaptive: bool) -> None:
        """Set the maximum concurrency. Overload lowers the actual limit only if `adaptive`."""
        assert limit_max >= 1
        is_below = (adaptive or self._slow_start) and self.limit < self._limit_max
        self.limit = min(self.limit, limit_max) if is_below else limit_max
        self._limit_max = limit_max
        self._adaptive = adaptive
        self._double_to = limit_max
        self._experiment = None
        self._samples = self._overloads = 0

    def enter_slow_start(self, now_s: float) -> None:
        """Restart at concurrency 1 and keep doubling; if adaptive, up to half the old limit."""
        previous = self.limit if self._experiment is None else self._experiment.limit
        self._double_to = max(1, previous // 2) if self._adaptive else self._limit_max
        self._set_limit(1, now_s)
        self._slow_start = True
        self._begin_sampling_window()

    def _set_limit(self, limit: int, now_s: float) -> None:
        """Set the limit and reset the statistics."""
        self.limit = max(1, min(limit, self._limit_max))
        self._experiment = None
        self._since_s = now_s
        self._samples = self._overloads = 0
        self._begin_sampling_window()

    # --- Successes: latency and increase ---

    def _begin_sampling_window(self) -> None:
        self._count = 0
        self._sum_s = 0.0
        self._failed = 0
        self._full = False
        self._window = self.limit if self._slow_start else max(WINDOW_MIN, self.limit)

    def record_success(self, now_s: float, started_s: float, others_in_flight: int) -> None:
        self._count += 1
        self._sum_s += now_s - started_s
        if others_in_flight + 1 >= self.limit:
            self._full = True
        if self._count >= self._window:
            self._end_sampling_window(now_s)
        self._sample_overload_rate(now_s, started_s, overloaded=False)

    def _end_sampling_window(self, now_s: float) -> None:
        mean_s = self._sum_s / self._count
        fastest_s = self._latency_min_s
        if fastest_s is None or mean_s < fastest_s:
            fastest_s = mean_s
        elif self.limit == 1:
            fastest_s += (mean_s - fastest_s) * MIN_LATENCY_SMOOTHING
        self._latency_min_s = fastest_s
        if self._adaptive and mean_s > SLOW_FACTOR * fastest_s + SLACK_S:
            self._slow_start = False
            self._set_limit(self.limit * 4 // 5, now_s)
        elif (
            self._full
            and self.limit < self._limit_max
            and self._experiment is None
            and not self._is_overload_rate_above_baseline
        ):
            self._raise_limit()
        self._begin_sampling_window()

    @property
    def _is_overload_rate_above_baseline(self) -> bool:
        return self._failed > (self._baseline + OVERLOAD_MARGIN) * (self._failed + self._count)

    def _raise_limit(self) -> None:
        if self._slow_start and self.limit < self._double_to:
            self.limit = min(self._limit_max, self._double_to, self.limit * 2)
        else:
            self._slow_start = False
            self.limit += 1
        if not self._adaptive and self.limit >= self._limit_max:
            self._slow_start = False

    # --- Overload: decrease ---

    def record_overload(self, now_s: float, started_s: float, *, throttled: bool) -> None:
        """Record an attempt that failed from overload.

        If it was explicitly `throttled`, halve the limit at once, unless the attempt started before
        the last decrease.
        """
        self._failed += 1
        if not throttled:
            self._sample_overload_rate(now_s, started_s, overloaded=True)
        elif self._adaptive and started_s >= self._since_s:
            self._slow_start = False
            self._set_limit(self.limit // 2, now_s)

    def _sample_overload_rate(self, now_s: float, started_s: float, *, overloaded: bool) -> None:
        if not self._adaptive or started_s < self._since_s:
            return
        self._samples += 1
        self._overloads += overloaded
        if self._samples >= max(SAMPLES_MIN, self.limit):
            overload_rate = self._overloads / self._samples
            self._samples = self._overloads = 0
            self._adjust_limit_for_overload(overload_rate, now_s)

    def _adjust_limit_for_overload(self, overload_rate: float, now_s: float) -> None:
        experiment = self._experiment
        if experiment is not None:
            if experiment.did_overload_rate_drop(overload_rate):
                self._slow_start = False
                self._experiment = None
            else:
                self._baseline = min(BASELINE_MAX, max(overload_rate, experiment.overload_rate))
                self._set_limit(experiment.limit, now_s)
        elif overload_rate > self._baseline + OVERLOAD_MARGIN and self.limit > 1:
            limit = self.limit
            self._set_limit(limit // 2, now_s)
            self._experiment = _ConcurrencyHalvingExperiment(limit, overload_rate)
        self._baseline *= BASELINE_DECAY
