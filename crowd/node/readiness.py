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

from crowd.model.errors import UpgradeRequiredError
from crowd.model.warning import ReadinessCheck, WarningKind

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from crowd.model.clock import Clock, Timer
    from crowd.model.errors import ConfigurationError
    from crowd.model.warning import ConfigWarning
    from crowd.node.systemd import SystemdNotifier

STARTUP_POLL_S: Final = 0.25
"""Polling interval until the node is ready for the first time."""

_RELOAD_FAILURES: Final = {
    WarningKind.CREDENTIAL_KEPT: (
        "a token, certificate or secret could not be reloaded, so the previous one stays in use, "
        "and the node may fail to restart: the node's log names it"
    ),
    WarningKind.RELOAD_FAILED: (
        "the configuration file is invalid or was refused, so the node keeps its previous configuration "
        "and may fail to restart: the node's log has the reason"
    ),
    WarningKind.RELOAD_NEEDS_UPGRADE: (
        "the configuration file is valid, but at the last reload a member was unreachable or too old to "
        "support it, so the node keeps its previous configuration"
    ),
}


def check_configuration(
    file_warnings: Sequence[str],
    reload_failure: type[ConfigurationError] | None,
    drift: str,
    *,
    keeps_credential: bool = False,
) -> ReadinessCheck:
    """Return the check of the node's file. A failed reload outranks a pending restart.

    `file_warnings` describe what a restart would change, and `drift` how the other nodes differ.
    """
    warnings = list(file_warnings)
    kind = WarningKind.RESTART_NEEDED if warnings else None
    if keeps_credential:
        kind = WarningKind.CREDENTIAL_KEPT
        warnings.append(_RELOAD_FAILURES[kind])
    if reload_failure is not None:
        needs_upgrade = issubclass(reload_failure, UpgradeRequiredError)
        kind = WarningKind.RELOAD_NEEDS_UPGRADE if needs_upgrade else WarningKind.RELOAD_FAILED
        warnings.append(_RELOAD_FAILURES[kind])
    # `ReadinessCheck.text` adds the first prefix.
    detail = f"{'; WARNING: '.join(warnings)}; {drift}" if warnings else drift
    return ReadinessCheck("configuration", True, detail, kind)


def summarize_readiness(checks: Sequence[ReadinessCheck]) -> str:
    """Summarize ``/readyz`` in one line: the failed checks, or else any warnings."""
    if failed := [f"{each.name}: {each.text}" for each in checks if not each.is_ok]:
        return f"not ready: {'; '.join(failed)}"
    warnings = [
        f"{each.name}: {each.text}"
        if each.warning is WarningKind.CERTIFICATE_EXPIRED
        else each.text
        for each in checks
        if each.warning not in {None, WarningKind.REJECTING_MESSAGES}
    ]
    return "; ".join(["ready", *warnings])


@dataclass(eq=False)
class ReadinessReporter:
    """Reporter of the node's readiness to the log and systemd, which also pings the watchdog.

    It runs in the reactor, so a hang stops the pings.
    """

    _log = Logger()

    _clock: Clock
    _systemd: SystemdNotifier
    _readiness: Callable[[], Iterable[ReadinessCheck]]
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
        if not self._ready_logged and all(each.is_ok for each in checks):
            self._ready_logged = True
            self._on_first_ready()
        if self._ready_logged:
            self._log_availability_changes(checks)
            warnings = {each.one_line_text for each in self._config_warnings()}
            for warning in sorted(warnings - self._warned):
                self._log.warn("{warning}", warning=warning)
            self._warned = warnings

    def _log_availability_changes(self, checks: Iterable[ReadinessCheck]) -> None:
        """Log when the node starts or stops rejecting messages, or different readiness checks fail."""
        reasons = {
            each.name: each.text
            for each in checks
            if not each.is_ok or each.warning is WarningKind.REJECTING_MESSAGES
        }
        if reasons.keys() == self._failing:
            return
        self._failing = set(reasons)
        if reasons:
            why = "; ".join(f"{part}: {detail}" for part, detail in reasons.items())
            self._log.warn("rejecting messages: {why}", why=why)
        else:
            self._log.info("accepting messages again")
