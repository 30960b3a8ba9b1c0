"""Timers of the engine, and fail-stop handling of errors in them (invariant I8).

A proposal, a peer's message or an fsync requests a tick, and requests are coalesced. A periodic
tick drives elections and heartbeats. Any exception stops the node, because its state may be
inconsistent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from crowd.model.disclosure import describe_exception
from crowd.model.errors import FatalError
from crowd.storage.journal.stall_detector import POLL_INTERVAL_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.model.clock import Clock, Timer

TICK_S: Final = 0.02
"""A fifth of the heartbeat interval, which limits heartbeat jitter."""


class TickScheduler:
    """Timer that runs Raft's ticks and periodic housekeeping until a stop or an error.

    It is also a `Clock` whose timers are fail-stop; otherwise their exceptions would go unnoticed.
    """

    _log = Logger()

    def __init__(
        self,
        clock: Clock,
        tick: Callable[[], None],
        housekeeping: Callable[[], None],
        on_fatal: Callable[[FatalError], None],
    ) -> None:
        self._clock = clock
        self._tick = tick
        self._on_fatal = on_fatal
        self._periodic: list[tuple[Any, float]] = [
            (LoopingCall(self.call_or_stop_node, tick), TICK_S),
            (LoopingCall(self.call_or_stop_node, housekeeping), POLL_INTERVAL_S),
        ]
        self._scheduled_tick: Timer | None = None
        self.seconds = clock.seconds
        self.is_stopped = False

    def start(self) -> None:
        for loop, interval_s in self._periodic:
            loop.clock = self._clock
            loop.start(interval_s, now=False)

    def stop(self) -> None:
        self.is_stopped = True
        for loop, _ in self._periodic:
            if loop.running:
                loop.stop()
        if self._scheduled_tick is not None and self._scheduled_tick.active():
            self._scheduled_tick.cancel()

    def schedule_tick(self) -> None:
        if self._scheduled_tick is None and not self.is_stopped:
            self._scheduled_tick = self._clock.callLater(0, self._run_scheduled_tick)

    def _run_scheduled_tick(self) -> None:
        self._scheduled_tick = None
        self.call_or_stop_node(self._tick)

    def callLater(self, delay: float, callable: Callable[..., Any], *args: Any) -> Timer:  # noqa: A002, N802
        return self._clock.callLater(delay, self.call_or_stop_node, callable, *args)

    def call_or_stop_node(self, call: Callable[..., object], *args: Any) -> None:
        """Run `call(*args)` unless the engine has stopped, and stop the node if it raises."""
        if self.is_stopped:
            return
        try:
            call(*args)
        except FatalError as error:
            self.on_fatal_error(error)
        except Exception as error:  # noqa: BLE001  every error is fatal
            self._log.failure("unexpected error in the Raft engine")
            cause = describe_exception(error).public
            self.on_fatal_error(FatalError(f"unexpected error in the Raft engine: {cause}"))

    def on_fatal_error(self, error: FatalError) -> None:
        """Log the error and shut the node down, so that no further message is acknowledged."""
        if self.is_stopped:
            return
        self.stop()
        self._log.critical("shutting down after a fatal error: {error}", error=str(error))
        self._on_fatal(error)
