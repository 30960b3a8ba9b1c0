"""In-memory time series of accepted and settled messages, for the dashboard's plots.

The counters are replicated, so any node can show the whole cluster's history since it started.

Sampling starts at one per second. Whenever `SAMPLES_MAX` is exceeded, every second sample is
dropped and the interval doubles. Once the interval is `INTERVAL_MAX_S`, the oldest sample is
dropped instead. A new node thus has data to show at once, and a long-running one shows the last six
hours.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from twisted.internet.task import LoopingCall

from crowd.node.pauses import PauseTracker
from crowd.node.redeliveries import RedeliveryTracker

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.ledger import Ledger
    from crowd.model.message import ConsumerId

SAMPLES_MAX: Final = 720
"""Maximum samples: over six hours at `INTERVAL_MAX_S`. They take 12 KB, plus 12 KB per consumer."""

INTERVAL_MAX_S: Final = 32

SPAN_MAX_S: Final = 86_400
"""The longest time range that can be requested. It covers every sample."""

POINTS_MAX: Final = 120
"""Maximum points per plot. More would not be visible at the dashboard's size."""

RATE_WINDOW_S: Final = 10.0
"""Window over which the current rates are computed."""


class _ConsumerMessageTotalsOverTime(NamedTuple):
    """One consumer's running totals of accepted and settled messages, at each sample time."""

    accepted: array[int]
    settled: array[int]


class MessageRates(NamedTuple):
    accepted_per_s: float
    rates_by_consumer: dict[ConsumerId, tuple[float, float]]
    """Messages accepted and messages settled, per second."""


@dataclass(eq=False)
class ThroughputHistory:
    """Time series of accepted and settled message counts, for the dashboard.

    Sampling starts once the node has caught up with the log, so that old messages do not count.
    Reactor thread only.
    """

    _clock: Any
    _wall_us: Callable[[], int]
    _ledger: Ledger
    _has_caught_up: Callable[[], bool] = lambda: True

    def __post_init__(self) -> None:
        self.pauses = PauseTracker()
        self.redeliveries = RedeliveryTracker()
        self._every_s = 1
        self._passed_s = 0
        self._at_us = array("q")
        self._accepted = array("q")
        self._consumers: dict[ConsumerId, _ConsumerMessageTotalsOverTime] = {}
        self._sample_loop = LoopingCall(self.sample_if_due)
        self._sample_loop.clock = self._clock

    def start(self) -> None:
        self._sample_loop.start(1.0)

    def stop(self) -> None:
        if self._sample_loop.running:
            self._sample_loop.stop()

    def sample_if_due(self) -> None:
        """Record the current message counts if a sample is due. Must be called once a second."""
        if self._at_us:  # a backlog also grows while the node catches up
            self.pauses.observe(self._ledger.consumers.values(), self._wall_us() / 1e6)
            self.redeliveries.observe(self._ledger, self._wall_us() / 1e6)
        self._passed_s += 1
        too_soon = self._passed_s < self._every_s if self._at_us else not self._has_caught_up()
        if too_soon:
            return
        self._passed_s = 0
        consumers = self._ledger.consumers
        for gone in self._consumers.keys() - consumers.keys():
            del self._consumers[gone]
        for consumer in consumers.values():
            if consumer.id not in self._consumers:
                self._consumers[consumer.id] = _ConsumerMessageTotalsOverTime(
                    array("q", [consumer.total_count]) * len(self._at_us),
                    array("q", [consumer.settled_count]) * len(self._at_us),
                )
            self._consumers[consumer.id].accepted.append(consumer.total_count)
            self._consumers[consumer.id].settled.append(consumer.settled_count)
        self._at_us.append(self._wall_us())
        self._accepted.append(self._ledger.last_position)
        if len(self._at_us) > SAMPLES_MAX:
            self._downsample()

    def _downsample(self) -> None:
        """Halve the resolution or, at the longest interval, drop the oldest sample."""
        gone = slice(0, 1) if self._every_s >= INTERVAL_MAX_S else slice(1, None, 2)
        if self._every_s < INTERVAL_MAX_S:
            self._every_s *= 2
        del self._at_us[gone], self._accepted[gone]
        for counts in self._consumers.values():
            del counts.accepted[gone], counts.settled[gone]

    def current_rates(self) -> MessageRates:
        """Return the message rates over the last `RATE_WINDOW_S`."""
        now_us, ledger = self._wall_us(), self._ledger
        sample = len(self._at_us) - 1
        while sample > 0 and now_us - self._at_us[sample] < RATE_WINDOW_S * 1e6:
            sample -= 1
        if sample < 0:
            return MessageRates(0.0, {})
        per = 1e6 / max(1_000_000, now_us - self._at_us[sample])
        found = {}
        for consumer in ledger.consumers.values():
            counts = self._consumers.get(consumer.id)
            if counts is not None:
                accepted = consumer.total_count - counts.accepted[sample]
                settled = consumer.settled_count - counts.settled[sample]
                found[consumer.id] = round(accepted * per, 1), round(settled * per, 1)
        return MessageRates(round((ledger.last_position - self._accepted[sample]) * per, 1), found)

    def time_series(self, span_s: int = SPAN_MAX_S) -> dict[str, Any]:
        """Return up to `POINTS_MAX` JSON-ready samples of the last `span_s`, ending with the latest.

        The client derives rates from the raw counts, which keeps this at about 1 ms with the
        maximum number of consumers.
        """
        first = bisect_left(self._at_us, self._at_us[-1] - span_s * 1_000_000) if self._at_us else 0
        count = len(self._at_us) - first
        step = -(-count // POINTS_MAX) or 1
        rows = slice(first + (count - 1) % step, None, step)
        names = {each.id: each.definition.name for each in self._ledger.consumers.values()}
        return {
            "at_us": self._at_us[rows].tolist(),
            "accepted": self._accepted[rows].tolist(),
            "consumers": {
                names[number]: {
                    "accepted": counts.accepted[rows].tolist(),
                    "settled": counts.settled[rows].tolist(),
                }
                for number, counts in self._consumers.items()
                if number in names
            },
        }
