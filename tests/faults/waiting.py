"""Polling with a deadline, for tests of real processes."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


POLL_INTERVAL_S = 0.02


class FaultError(Exception):
    """The cluster did not behave as expected. The message is shown in the results."""


def eventually[T](
    what: str, condition: Callable[[], T], within_s: float, *, every_s: float = POLL_INTERVAL_S
) -> T:
    """Return the condition's first true value; raise FaultError after `within_s`."""
    deadline_s = time.monotonic() + within_s
    while True:
        result = condition()
        if result:
            return result
        if time.monotonic() > deadline_s:
            raise FaultError(f"not within {within_s:g} s: {what}")
        time.sleep(every_s)
