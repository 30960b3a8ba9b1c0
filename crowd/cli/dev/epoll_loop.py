"""Minimal single-threaded epoll loop for `crowd load` and `crowd sink`.

These tools share a machine with the nodes that they measure, so they must use little CPU. Here,
reading a response and sending the next request take two system calls in one iteration. With
Twisted's reactor, the write would need a second iteration and two changes to the epoll set. Nodes
never use this module.
"""

from __future__ import annotations

import heapq
import select
import signal
import time
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

READ: Final = select.EPOLLIN
WRITE: Final = select.EPOLLOUT

_WAIT_MAX_S: Final = 0.1
"""Maximum delay before a signal is noticed. Ten idle iterations a second cost nothing."""

_COARSE_S: Final = 0.02
"""Timers nearer than this use select, which has microsecond resolution. epoll rounds to
milliseconds, and the lateness would be measured as the node's latency.
"""


class EpollLoop:
    """Event loop with socket callbacks (`watch`) and timers (`call_at`)."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._callbacks: dict[int, Callable[[int], None]] = {}
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0
        self._running = True

    now_s = staticmethod(time.monotonic)
    """The monotonic clock that `call_at` uses, in seconds."""

    def watch(self, fd: int, events: int, callback: Callable[[int], None]) -> None:
        """Call `callback` with the epoll event mask whenever one of `events` occurs on `fd`."""
        if fd in self._callbacks:
            self._epoll.modify(fd, events)
        else:
            self._epoll.register(fd, events)
        self._callbacks[fd] = callback

    def unwatch(self, fd: int) -> None:
        """Stop watching a socket, if it is watched. Call this before closing it."""
        if self._callbacks.pop(fd, None) is not None:
            self._epoll.unregister(fd)

    def call_at(self, at_s: float, call: Callable[[], None]) -> None:
        self._count += 1  # breaks ties in call order; functions are not comparable
        heapq.heappush(self._timers, (at_s, self._count, call))

    def stop(self) -> None:
        """Make `run` return after the current iteration."""
        self._running = False

    def stop_on_signals(self) -> None:
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: self.stop())

    def run(self) -> None:
        self._running = True
        callbacks, timers, poll = self._callbacks, self._timers, self._epoll.poll
        while self._running:
            wait_s = min(timers[0][0] - time.monotonic(), _WAIT_MAX_S) if timers else _WAIT_MAX_S
            if 0 < wait_s < _COARSE_S:
                select.select((self._epoll,), (), (), wait_s)
                wait_s = 0
            for fd, events in poll(max(wait_s, 0)):
                call = callbacks.get(fd)
                if call is not None:  # None if closed earlier in this iteration
                    call(events)
            if timers:
                now_s = time.monotonic()
                while timers and timers[0][0] <= now_s:
                    heapq.heappop(timers)[2]()

    def close(self) -> None:
        self._epoll.close()
