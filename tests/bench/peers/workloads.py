"""One round of each workload: its timing, its CPU time, and the verification of its counts.

A round either returns `Figures` for all of its work, or raises `BenchmarkError`. Each function takes
a system, and a `load` callable that sends `count` requests to it and returns their latencies.

A system has `processes`, `port(follower=)` and `leader_pid()`. One that stores has `backlog()`,
summed over its consumers. One that delivers has `api`, `consumers`, `pause()` and `resume()`.
"""

from __future__ import annotations

import os
import statistics
import time
from typing import NamedTuple

from tests.bench.peers.processes import (
    BenchmarkError,
    descendants_cpu_s,
    machine_busy_s,
    main_thread_cpu_s,
)

POLL_S = 0.01
"""Resolution of the end of delivery. Polls go to the API, so they cost the system nothing."""
STALL_S = 20.0


class Figures(NamedTuple):
    """The result of a round. CPU times are per unit of `rate`."""

    rate: float
    main_thread_us: float
    """The leader's main thread."""
    children_us: float
    """The leader's worker processes."""
    total_us: float
    """All processes of the system, on all nodes."""
    harness_us: float
    """The load generator and the API."""
    others_percent: float
    """Share of the machine that anything else used, including the idle candidates."""
    p50_ms: float | None = None
    p99_ms: float | None = None
    accepting: Figures | None = None
    """The phase in which the messages were accepted, if delivery continued after it."""


class Meter:
    """Measures elapsed time and CPU time from its creation."""

    def __init__(self, system):
        self._system, self._pid = system, system.leader_pid()
        self._start = self._read()

    def _read(self):
        api = self._system.api
        return (
            time.monotonic(),
            main_thread_cpu_s(self._pid),
            descendants_cpu_s(self._pid),
            self._system.processes.cpu_s(),
            time.process_time() + (api.processes.cpu_s() if api else 0),
            machine_busy_s(),
        )

    def figures(self, count, latencies_s=None):
        spent_s = [now - start for now, start in zip(self._read(), self._start, strict=True)]
        elapsed_s, *cpu_times_s, busy_s = spent_s
        total_s, harness_s = cpu_times_s[-2:]
        others = max(0.0, busy_s - total_s - harness_s) / elapsed_s / os.cpu_count()
        figures = Figures(count / elapsed_s, *(s / count * 1e6 for s in cpu_times_s), others * 100)
        if latencies_s is None:
            return figures
        percentiles_s = statistics.quantiles(latencies_s, n=100)
        return figures._replace(p50_ms=percentiles_s[49] * 1e3, p99_ms=percentiles_s[98] * 1e3)


def accept(system, load, count):
    """Store messages without delivering them."""
    system.pause()
    expected = system.backlog() + count * system.consumers
    meter = Meter(system)
    figures = meter.figures(count, load())
    _verify_backlog(system, expected)
    return figures


def deliver(system, load, count):
    """Accept and deliver messages. The rate is messages per second until the last delivery."""
    _verify_backlog(system, 0)
    expected = system.api.received() + count * system.consumers
    meter = Meter(system)
    latencies_s = load()
    accepting = meter.figures(count)
    _wait_for_api(system, expected)
    figures = meter.figures(count, latencies_s)
    _verify_backlog(system, 0)
    _verify_api(system, expected)
    return figures._replace(accepting=accepting)


def drain(system, load, count):
    """Accept messages while paused, and resume. The rate is deliveries per second from then on."""
    system.resume()  # an earlier round may have failed while paused
    _verify_backlog(system, 0)
    expected = system.api.received() + count * system.consumers
    accepting = accept(system, load, count)
    meter = Meter(system)
    system.resume()
    _wait_for_api(system, expected)
    figures = meter.figures(count * system.consumers)
    _verify_backlog(system, 0)
    _verify_api(system, expected)
    return figures._replace(accepting=accepting)


def proxy(system, load, count):
    """Send requests whose responses come from the API."""
    expected = system.api.received() + count
    meter = Meter(system)
    figures = meter.figures(count, load())
    _verify_api(system, expected)
    return figures


def _wait_for_api(system, expected):
    last, progress_s = None, time.monotonic()
    while (received := system.api.received()) < expected:
        if received != last:
            last, progress_s = received, time.monotonic()
        elif time.monotonic() - progress_s > STALL_S:
            system.processes.check_running()
            raise BenchmarkError(f"delivery stalled with {expected - received} requests missing")
        time.sleep(POLL_S)


def _verify_backlog(system, expected):
    what = f"a backlog of {expected}"
    system.processes.wait_for(what, lambda: system.backlog() == expected, STALL_S)


def _verify_api(system, expected):
    # After a duplicate, the API's count would have ended the timing too early.
    if surplus := system.api.received() - expected:
        raise BenchmarkError(f"the API's count of requests is off by {surplus:+d}")
