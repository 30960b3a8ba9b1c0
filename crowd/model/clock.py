"""Interface of a monotonic clock with timers.

Implemented by Twisted's reactor and, in tests, by ``twisted.internet.task.Clock``. The reactor uses
the wall clock by default, so ``crowd.service`` gives it the monotonic one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable


class Timer(Protocol):
    """Handle for cancelling a call that was scheduled with `Clock.callLater`."""

    def active(self) -> bool:
        """Return whether the call is still pending."""

    def cancel(self) -> None:
        """Cancel the call. Raises if it has already run."""


class Clock(Protocol):
    """A monotonic clock that schedules delayed calls: a typed subset of Twisted's IReactorTime."""

    def seconds(self) -> float:
        """Return monotonic time in seconds since an arbitrary origin."""

    def callLater(self, delay: float, callable: Callable[..., Any], *args: Any) -> Timer:  # noqa: A002, N802
        """Schedule a call in `delay` seconds and return its timer."""


def cpu_clock_of(clock: Clock) -> Callable[[], float]:
    """Return a function that reads the CPU time of the clock's thread, in seconds.

    That is the clock's ``cpu_seconds``, which ``crowd.service`` adds to the reactor. For a clock
    without it, all elapsed time counts as CPU time. A reading is a system call of about 0.5 µs.
    """
    return getattr(clock, "cpu_seconds", clock.seconds)
