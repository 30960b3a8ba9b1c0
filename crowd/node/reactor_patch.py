"""Patches of Twisted's reactor: a cheaper event dispatch, and a stop that may be repeated.

Twisted wraps each reader and writer call in a context that labels log lines. crowd's log lines name
their own source, and the context's two frames and dictionary cost 5% of a request's CPU time
(decision 20).

That patch uses private attributes of the epoll reactor. Any other, or one without them, is left unchanged.
"""

from __future__ import annotations

from typing import Any, Final

from twisted.internet.error import ReactorNotRunning
from twisted.logger import Logger

_REQUIRED_ATTRIBUTES: Final = ("_poller", "_selectables", "_doReadOrWrite")
_log = Logger()

SWITCH_INTERVAL_S: Final = 0.0005
"""Maximum time for which one thread keeps the GIL from another. The journal's writer and the
reactor must stay responsive while a reload builds routes, and Python's default of 5 ms is longer
than an acknowledgement should take.
"""


def try_optimize_epoll_dispatch(reactor: Any) -> bool:
    """Patch `reactor` to dispatch without the logging context; return whether it was patched."""
    try:
        from twisted.internet import epollreactor  # noqa: PLC0415  Linux only
    except ImportError:
        return False
    known: Any = epollreactor.EPollReactor
    has_attributes = all(hasattr(reactor, name) for name in _REQUIRED_ATTRIBUTES)
    if type(reactor) is not known or not has_attributes:
        return False
    poll, selectables, dispatch = reactor._poller.poll, reactor._selectables, reactor._doReadOrWrite  # noqa: SLF001

    def iteration(timeout: float | None) -> None:
        for descriptor, event in poll(-1 if timeout is None else timeout, len(selectables)):
            selectable = selectables.get(descriptor)
            if selectable is None:
                continue  # an earlier handler in this iteration removed it
            try:
                dispatch(selectable, descriptor, event)
            except Exception:  # noqa: BLE001  as in Twisted: log, and run the other handlers
                _log.failure("unhandled error in an I/O event handler")

    reactor.doIteration = iteration
    return True


def allow_repeated_stop(reactor: Any) -> None:
    """Keep a second SIGINT or SIGTERM from logging a traceback during the shutdown."""
    stop = reactor.stop

    def stop_unless_stopping() -> None:
        try:
            stop()
        except ReactorNotRunning:
            _log.info("already shutting down; waiting for the requests in flight")

    reactor.stop = stop_unless_stopping
