"""A worker's end of traffic reporting: sends its reports and access log lines to the main process."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.model.errors import MalformedFrameError
from crowd.model.struct import describe_decode_error
from crowd.model.traffic import TrafficReport
from crowd.workers.wire import AccessLogLines, ReportTraffic

if TYPE_CHECKING:
    from crowd.workers.ipc import WorkerIpcConnection

QUEUE_BYTES_MAX: Final = 8 << 20
"""Limit on what waits for a main process that is not reading. Beyond it, data is dropped."""


class TrafficForwarder:
    """A worker's `crowd.producers.traffic.recorder.TrafficSink`. Respects the link's backpressure."""

    def __init__(self, link: WorkerIpcConnection) -> None:
        self.dropped_lines = 0
        self._link = link
        self._queue: deque[ReportTraffic | AccessLogLines] = deque()
        self._queue_bytes = 0

    def add_report(self, report: TrafficReport) -> None:
        # Reports are small and matter more than lines, so they get twice the limit.
        self._send(ReportTraffic(msgspec.json.encode(report)), 2 * QUEUE_BYTES_MAX)

    def add_access_log_lines(self, lines: bytes) -> None:
        if not self._send(AccessLogLines(lines), QUEUE_BYTES_MAX):
            self.dropped_lines += lines.count(b"\n")

    def send_queued(self, *, is_final: bool = False) -> None:
        """Send frames while the link is writable, or all of them if the worker is about to exit."""
        while self._queue and (is_final or self._link.writable):
            frame = self._queue.popleft()
            self._queue_bytes -= len(frame.data)
            self._link.write([frame])

    def _send(self, frame: ReportTraffic | AccessLogLines, queue_bytes_max: int) -> bool:
        if self._queue_bytes + len(frame.data) > queue_bytes_max:
            return False
        self._queue.append(frame)
        self._queue_bytes += len(frame.data)
        self.send_queued()
        return True


def decode_traffic_report(frame: ReportTraffic) -> TrafficReport:
    """Decode a frame's report; raise MalformedFrameError if it is invalid."""
    try:
        return msgspec.json.decode(frame.data, type=TrafficReport)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise MalformedFrameError(
            f"invalid traffic report: {describe_decode_error(error)}"
        ) from error
