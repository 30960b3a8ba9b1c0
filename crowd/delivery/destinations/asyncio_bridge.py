"""An asyncio event loop driven by the Twisted reactor, for asyncio client libraries.

The loop runs one iteration whenever one of its sockets is ready or a timer is due. The clients thus
run in the reactor thread, and cost nothing when unused.

An iteration is `stop` followed by `run_forever`. As documented for `loop.stop`, this polls the
sockets once without blocking, runs the ready callbacks and returns.
"""

from __future__ import annotations

import asyncio
import math
import selectors
from functools import cache
from heapq import heappop, heappush
from itertools import count
from typing import TYPE_CHECKING, Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReadDescriptor
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from crowd.delivery.message_reader import LONG_WORK_S
from crowd.model.clock import cpu_clock_of

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine


@implementer(IReadDescriptor)
class ReactorDrivenLoop(asyncio.SelectorEventLoop):
    """An asyncio loop whose epoll descriptor is watched by a Twisted reactor."""

    _log = Logger()

    def __init__(self, reactor: Any) -> None:
        self.report_time: Callable[[float], None] = lambda _: None
        """Called with the CPU time of each iteration, in seconds."""
        self._reactor = reactor
        self._cpu_seconds = cpu_clock_of(reactor)
        self._call: Any = None  # the reactor's delayed call for the next iteration
        self._call_s = math.inf  # its due time, on this loop's clock
        self._is_iterating = False
        self._iteration_started_cpu_s = 0.0
        self._pause_ends_s = -math.inf
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._sequence = count()
        self._epoll = selectors.EpollSelector()
        super().__init__(self._epoll)
        reactor.addReader(self)

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Log through Twisted. asyncio would print the exception's text and callback's arguments."""
        error = context.get("exception") or RuntimeError(context["message"])
        failure = Failure(error)  # type: ignore[no-untyped-call]  # Twisted's
        self._log.failure("unhandled error in the asyncio loop", failure)

    # --- IReadDescriptor --------------------------------------------------------------------------

    def fileno(self) -> int:
        """Return the epoll descriptor, which is readable when any of its sockets is ready."""
        return self._epoll.fileno()

    def logPrefix(self) -> str:  # noqa: N802  Twisted's name
        return "asyncio"

    def doRead(self) -> None:  # noqa: N802  Twisted's name
        self._run_iteration()

    def connectionLost(self, reason: Any) -> None:  # noqa: N802  Twisted's name
        """Do nothing: this is only called when the reactor stops."""

    # --- Scheduling -------------------------------------------------------------------------------

    async def pause_after_long_work(self) -> None:
        """Wait for the reactor to serve its peers, if this loop has just held it for long.

        All consumers' tasks share the loop, so one iteration could otherwise run a long step of each.
        """
        while self._iteration_cpu_s() > LONG_WORK_S or self.time() < self._pause_ends_s:  # noqa: ASYNC110
            await asyncio.sleep(LONG_WORK_S)

    def _iteration_cpu_s(self) -> float:
        return self._cpu_seconds() - self._iteration_started_cpu_s

    def call_soon(  # type: ignore[override]  # typeshed's has variadic types
        self, callback: Callable[..., object], *args: Any, context: Any = None
    ) -> asyncio.Handle:
        """Schedule a callback, and have the reactor run this asyncio loop at once."""
        handle = super().call_soon(callback, *args, context=context)
        self._schedule_iteration(self.time())
        return handle

    def call_at(  # type: ignore[override]  # likewise
        self, when: float, callback: Callable[..., object], *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        """Schedule a callback, and have the reactor run this asyncio loop at `when`."""
        handle = super().call_at(when, callback, *args, context=context)
        heappush(self._timers, (when, next(self._sequence), handle))
        self._schedule_iteration(when)
        return handle

    def _schedule_iteration(self, when: float) -> None:
        """Have the reactor run this asyncio loop once at `when`, unless it will do so earlier."""
        if when >= self._call_s:
            return
        self._call_s = when
        if self._is_iterating:
            return  # `_run_iteration` schedules it when it finishes
        if self._call is not None:
            self._call.cancel()
        self._call = self._reactor.callLater(max(0.0, when - self.time()), self._on_timer)

    def _on_timer(self) -> None:
        self._call = None
        self._run_iteration()

    def _run_iteration(self) -> None:
        if self._call is not None:
            self._call.cancel()
            self._call = None
        self._is_iterating, self._call_s = True, math.inf
        self._iteration_started_cpu_s = self._cpu_seconds()
        try:
            self.stop()
            self.run_forever()
        finally:
            self._is_iterating = False
        cpu_s = self._iteration_cpu_s()
        self.report_time(cpu_s)
        now_s, timers = self.time(), self._timers
        if cpu_s > LONG_WORK_S:
            self._pause_ends_s = now_s + LONG_WORK_S
        while timers and (timers[0][2].cancelled() or timers[0][0] <= now_s):
            due_s, _, handle = heappop(timers)
            if not handle.cancelled():  # it may have become due during this iteration
                self._call_s = min(self._call_s, due_s)
        when = min(self._call_s, timers[0][0] if timers else math.inf)
        self._call_s = math.inf
        if when < math.inf:
            self._schedule_iteration(when)


@cache
def asyncio_loop_for(reactor: Any) -> ReactorDrivenLoop:
    """Return the reactor's asyncio loop, creating it on first use."""
    return ReactorDrivenLoop(reactor)


def run_as_deferred[T](loop: ReactorDrivenLoop, coroutine: Coroutine[Any, Any, T]) -> Deferred[T]:
    """Run a coroutine on `loop`. Cancelling the Deferred cancels the coroutine."""
    return Deferred.fromFuture(loop.create_task(coroutine))
