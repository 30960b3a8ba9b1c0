"""Reporting of the node's readiness to the log and to systemd.

The checks are those of the admin port's ``/readyz``. A typical sequence:

1. The ports open. systemd is notified that the node is up, even if it is still waiting for peers.
2. The node becomes ready for the first time and logs its addresses.
3. Each configuration warning, such as a route without a consumer, is logged once.
4. The node logs when it starts and stops rejecting messages (full disk, no quorum).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from crowd.ledger.route_warnings import ConfigWarning
    from crowd.model.clock import Clock, Timer
    from crowd.node.systemd import SystemdNotifier

STARTUP_POLL_S: Final = 0.25
"""Polling interval until the node is ready for the first time."""

ReadinessCheckResult = tuple[str, bool, str]
"""Result of one readiness check: its name, whether it passed, and a description."""


def summarize_readiness(checks: Iterable[ReadinessCheckResult]) -> str:
    """Summarize ``/readyz`` in one line: the failed checks, or else any warnings."""
    checks = list(checks)
    if failed := [f"{part}: {detail}" for part, is_ok, detail in checks if not is_ok]:
        return f"not ready: {'; '.join(failed)}"
    warnings = [detail for _, _, detail in checks if detail.startswith("WARNING")]
    return "; ".join(["ready", *warnings])


@dataclass(eq=False)
class ReadinessReporter:
    """Reporter of the node's readiness to the log and systemd, which also pings the watchdog.

    It runs in the reactor, so a hang stops the pings.
    """

    _log = Logger()

    _clock: Clock
    _systemd: SystemdNotifier
    _readiness: Callable[[], Iterable[ReadinessCheckResult]]
    _config_warnings: Callable[[], Iterable[ConfigWarning]]
    _on_first_ready: Callable[[], None]

    def __post_init__(self) -> None:
        self._ready_logged = False
        self._warned: set[str] = set()
        self._status = ""
        self._failing: set[str] = set()
        self._next: Timer | None = None

    def start(self) -> None:
        self._poll()

    def on_ports_open(self, deferred_result: object) -> object:
        """Notify systemd that the ports are open. As a Deferred callback, return its argument."""
        self._systemd.notify(READY="1")
        return deferred_result

    def stop(self) -> None:
        """Stop polling and notify systemd of the shutdown."""
        if self._next is not None:
            self._next.cancel()
            self._next = None
        self._systemd.notify(STOPPING="1", STATUS="shutting down: finishing in-flight requests")

    def _poll(self) -> None:
        every_s = self._systemd.watchdog_every_s
        self._next = self._clock.callLater(
            every_s if self._ready_logged else min(STARTUP_POLL_S, every_s), self._poll
        )
        # Ping before anything that can fail: the watchdog should only detect a hung reactor.
        self._systemd.notify(WATCHDOG="1")
        checks = list(self._readiness())
        status = summarize_readiness(checks)
        if status != self._status:
            self._status = status
            self._systemd.notify(STATUS=status)
        if not self._ready_logged and not status.startswith("not ready"):
            self._ready_logged = True
            self._on_first_ready()
        if self._ready_logged:
            self._log_availability_changes(checks)
            warnings = {each.one_line_text for each in self._config_warnings()}
            for warning in sorted(warnings - self._warned):
                self._log.warn("{warning}", warning=warning)
            self._warned = warnings

    def _log_availability_changes(self, checks: Iterable[ReadinessCheckResult]) -> None:
        """Log when the node starts or stops rejecting messages, or different readiness checks fail."""
        reasons = {
            part: detail
            for part, is_ok, detail in checks
            if not is_ok or (part == "accepting" and detail != "yes")
        }
        if reasons.keys() == self._failing:
            return
        self._failing = set(reasons)
        if reasons:
            why = "; ".join(f"{part}: {detail}" for part, detail in reasons.items())
            self._log.warn("rejecting messages: {why}", why=why)
        else:
            self._log.info("accepting messages again")
