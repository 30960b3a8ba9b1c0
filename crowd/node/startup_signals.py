"""Protects a starting node from the signals that only a running one handles."""

from __future__ import annotations

import signal
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def signals_ignored(*numbers: signal.Signals) -> Iterator[None]:
    """Ignore those that would kill the process, and then restore their default action.

    ``twistd --logfile`` rotates its log on SIGUSR1 only if it finds that action.
    """
    with ExitStack() as stack:
        for number in numbers:
            if signal.getsignal(number) is signal.SIG_DFL:
                with suppress(ValueError):  # not the main thread
                    signal.signal(number, signal.SIG_IGN)
                    stack.callback(signal.signal, number, signal.SIG_DFL)
        yield
