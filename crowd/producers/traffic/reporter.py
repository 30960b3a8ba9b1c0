"""Connects one process's HTTP server to its response counter, access logger and traffic sink."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace
from twisted.internet.task import LoopingCall

from crowd.http.server.trusted_proxies import TrustedProxies
from crowd.producers.traffic.access_log import AccessLogger
from crowd.producers.traffic.recorder import ResponseCounter

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.config.configuration import Configuration
    from crowd.config.node_tables import NodeSettings
    from crowd.http.server.listener import HTTPChannelFactory
    from crowd.http.server.request import ResponseRecorder
    from crowd.model.traffic import BulkSelection
    from crowd.producers.router import KleinRouter
    from crowd.producers.traffic.recorder import TrafficSink

REPORT_INTERVAL_S: Final = 1.0


class TrafficReporter:
    """Records the responses of an HTTP server, and reports them to `sink` every second.

    The admission checks add to `bulk_selections`, and each report empties it.
    """

    def __init__(
        self, clock: Any, wall_s: Callable[[], float], node: NodeSettings, sink: TrafficSink,
        bulk_selections: set[BulkSelection] | None = None,
    ) -> None:  # fmt: skip
        self._bulk_selections = set() if bulk_selections is None else bulk_selections
        networks = node.trusted_proxies
        proxies = TrustedProxies(networks, node.proxy_field) if networks else None
        self._sink = sink
        self._counter = ResponseCounter(lambda: int(wall_s() * 1e6), proxies)
        self._logger: AccessLogger | None = None
        if node.access_log is not None:
            self._logger = AccessLogger(
                clock,
                wall_s,
                self._counter,
                proxies,
                node.access_log_format,
                sink.add_access_log_lines,
            )
        self._timer = LoopingCall(self.report)
        self._timer.clock = clock

    def attach(
        self, server: HTTPChannelFactory, router: KleinRouter, configuration: Configuration
    ) -> None:
        """Record the responses of `server`. Call it again whenever the server gets a new router."""
        self._counter.configure(configuration)
        self._counter.find_endpoint = router.find_endpoint
        recorder: ResponseRecorder = self._counter
        if self._logger is not None:
            server.handle = self._logger.timed(router.handle)
            recorder = self._logger
        server.recorder = recorder

    def start(self) -> None:
        self._timer.start(REPORT_INTERVAL_S, now=False)

    def stop(self) -> None:
        """Stop the timer, and pass on everything that was recorded."""
        if self._timer.running:
            self._timer.stop()
        self.report()
        if self._logger is not None:
            self._logger.flush()

    def report(self) -> None:
        report = self._counter.take_report()
        if report.counts or self._bulk_selections:
            selections = tuple(self._bulk_selections)
            self._bulk_selections.clear()
            self._sink.add_report(replace(report, bulk_selections=selections))
