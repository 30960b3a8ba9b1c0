"""Statistics of `crowd load`: counts, latencies and the longest gap between successes."""

from __future__ import annotations

from array import array
from collections import Counter
from typing import Any, Final

import msgspec

_BITS: Final = 11
"""The first 2**11 buckets are 1 µs wide. Each later doubling has 2**10 buckets of twice the
previous width.
"""

_HALF: Final = 1 << (_BITS - 1)
_LARGEST_US: Final = (1 << 34) - 1
"""Largest latency in the histogram, nearly five hours. Longer ones are clamped to this."""


def _bucket_index(latency_us: int) -> int:
    shift = latency_us.bit_length() - _BITS
    return latency_us if shift <= 0 else shift * _HALF + (latency_us >> shift)


def _bucket_midpoint_us(bucket: int) -> float:
    if bucket < 2 * _HALF:
        return float(bucket)
    shift = bucket // _HALF - 1
    low = (bucket - shift * _HALF) << shift
    return low + ((1 << shift) - 1) / 2


class Histogram:
    """Latency histogram with log-linear buckets, after HdrHistogram.

    Each bucket is at most 0.1% of its value wide. Memory use is a fixed 200 KB.
    """

    def __init__(self) -> None:
        self._counts = array("Q", bytes(8 * (_bucket_index(_LARGEST_US) + 1)))
        self.count = 0
        self.sum_us = 0
        self.max_us = 0

    def record(self, latency_us: int) -> None:
        """Record one latency. A negative one counts as 0."""
        latency_us = min(max(latency_us, 0), _LARGEST_US)
        self._counts[_bucket_index(latency_us)] += 1
        self.count += 1
        self.sum_us += latency_us
        self.max_us = max(self.max_us, latency_us)

    @property
    def mean_us(self) -> float:
        """The exact mean, or 0 if the histogram is empty."""
        return self.sum_us / self.count if self.count else 0.0

    def percentile_us(self, percent: float) -> float:
        """Return the latency at a percentile, where 0 < `percent` <= 100."""
        rank = max(1, -int(-self.count * percent // 100))  # rounded up
        seen = 0
        for bucket, count in enumerate(self._counts):
            seen += count
            if seen >= rank:
                return min(_bucket_midpoint_us(bucket), float(self.max_us))
        return 0.0


class RequestOutcome(msgspec.Struct, frozen=True, gc=False):
    """The result of one load-test request, which ended at monotonic time ``finished_s``.

    If there was no response, ``status`` is 0 and ``error`` gives the reason.
    """

    finished_s: float
    latency_s: float
    status: int
    message_id: str | None
    error: str | None

    @property
    def succeeded(self) -> bool:
        return 200 <= self.status < 300

    def to_log_line(self, unix_offset_s: float, url: str) -> bytes:
        """Format the request to `url` as JSON. `unix_offset_s` is Unix minus monotonic time."""
        content: dict[str, Any] = {
            "time": round(self.finished_s + unix_offset_s, 6),
            "id": self.message_id,
            "status": self.status,
            "latency": round(self.latency_s, 6),
            "url": url,
        }
        if self.error is not None:
            content["error"] = self.error
        return msgspec.json.encode(content)


class LoadReport(msgspec.Struct, frozen=True):
    """The results of a load test. Latencies are in milliseconds, and cover successes only.

    ``longest_pause_s`` is the longest interval without a success. ``errors`` counts requests
    without a response, by reason. ``unsent`` requests were due but found no free connection in
    time. ``connection_errors`` are those at the end of the run.
    """

    requests: int
    succeeded: int
    failed: int
    unsent: int
    connection_errors: tuple[str, ...] = msgspec.field(name="troubles")
    success_ratio: float
    seconds: float
    requests_per_s: float
    mean_ms: float
    p50_ms: float
    p95_ms: float
    p99_ms: float
    max_ms: float
    longest_pause_s: float
    statuses: dict[str, int]
    errors: dict[str, int]
    urls: dict[str, dict[str, int]]


class LoadStats:
    """Accumulates request outcomes, in total and per target."""

    def __init__(self, urls: list[str]) -> None:
        self._urls = urls
        self._succeeded = [0] * len(urls)
        self._failed = [0] * len(urls)
        self._statuses: Counter[int] = Counter()
        self._errors: Counter[str] = Counter()
        self._latencies = Histogram()
        self._longest_pause_s = 0.0
        self._end_s: float | None = None
        self.unsent = 0
        self.connection_errors: tuple[str, ...] = ()

    def record_start_time(self, now_s: float) -> None:
        self._begin_s = self._last_success_s = now_s

    def mark_end_of_sending(self, now_s: float) -> None:
        """Record when sending stopped. Later idle time is not a gap between successes."""
        self._end_s = now_s

    def record_outcome(self, url_index: int, outcome: RequestOutcome) -> None:
        self._statuses[outcome.status] += 1
        if outcome.succeeded:
            self._succeeded[url_index] += 1
            self._latencies.record(int(outcome.latency_s * 1e6))
            self._longest_pause_s = max(
                self._longest_pause_s, outcome.finished_s - self._last_success_s
            )
            self._last_success_s = outcome.finished_s
            return
        self._failed[url_index] += 1
        if outcome.error is not None:
            self._errors[outcome.error] += 1

    def build_report(self, now_s: float) -> LoadReport:
        """Return the results, excluding requests that are still in flight."""
        end_s = now_s if self._end_s is None else self._end_s
        succeeded, failed = sum(self._succeeded), sum(self._failed) + self.unsent
        # Responses that arrive after the end of sending are counted, so their time is too.
        seconds = max(end_s, self._last_success_s) - self._begin_s
        latencies = self._latencies

        def percentile_ms(percent: float) -> float:
            return round(latencies.percentile_us(percent) / 1e3, 3)

        return LoadReport(
            requests=succeeded + failed,
            succeeded=succeeded,
            failed=failed,
            unsent=self.unsent,
            connection_errors=self.connection_errors,
            success_ratio=succeeded / (succeeded + failed) if succeeded + failed else 0.0,
            seconds=round(seconds, 3),
            requests_per_s=round(succeeded / seconds, 1) if seconds > 0 else 0.0,
            mean_ms=round(latencies.mean_us / 1e3, 3),
            p50_ms=percentile_ms(50),
            p95_ms=percentile_ms(95),
            p99_ms=percentile_ms(99),
            max_ms=round(latencies.max_us / 1e3, 3),
            longest_pause_s=round(max(self._longest_pause_s, end_s - self._last_success_s), 3),
            statuses={str(status): count for status, count in sorted(self._statuses.items())},
            errors=dict(sorted(self._errors.items())),
            urls={
                url: {"succeeded": good, "failed": bad}
                for url, good, bad in zip(self._urls, self._succeeded, self._failed, strict=True)
            },
        )


def format_report(report: LoadReport) -> list[str]:
    lines = [
        f"requests   {report.requests:,} in {report.seconds} s, {report.requests_per_s:,} successful per second",
        f"success    {report.success_ratio:.4%} ({report.failed} failed)",
        f"latency    mean {report.mean_ms} ms, max {report.max_ms}",
        f"           p50 {report.p50_ms}, p95 {report.p95_ms}, p99 {report.p99_ms}",
        f"pause      {report.longest_pause_s} s (longest time without a successful response)",
    ]
    lines += [f"HTTP {status}: {count}" for status, count in report.statuses.items()
              if status != "0"]  # fmt: skip
    lines += [f"no response ({reason}): {count}" for reason, count in report.errors.items()]
    if report.unsent:
        reason = f" ({', '.join(report.connection_errors)})" if report.connection_errors else ""
        lines.append(f"not sent because no connection was available{reason}: {report.unsent}")
    for url, counts in report.urls.items():
        lines.append(f"{url}: {counts['succeeded']} succeeded, {counts['failed']} failed")
    return lines
