"""Distinguishes a backlog from the messages that any busy consumer has in flight. No I/O."""

from __future__ import annotations

from collections import deque
from typing import Final

RECENT_S: Final = 1.0
_SAMPLE_EVERY_S: Final = 0.05


class RecentPositions:
    """When this process applied the newest messages. The ledger's time index has one sample a minute."""

    def __init__(self) -> None:
        self._samples = deque[tuple[float, int]](maxlen=round(RECENT_S / _SAMPLE_EVERY_S) + 1)
        """Each time, with the last position before the messages that were applied from then on."""
        self._last: int | None = None

    def on_applied(self, now_s: float, last_position: int) -> None:
        """Call this only once the ledger has caught up. The messages up to the first call count as old."""
        is_due = not self._samples or now_s - self._samples[-1][0] >= _SAMPLE_EVERY_S
        if is_due and self._last is not None and last_position > self._last:
            self._samples.append((now_s, self._last))
        self._last = last_position

    def last_old_position(self, now_s: float, last_position: int) -> int:
        return next((x for at_s, x in self._samples if now_s - at_s < RECENT_S), last_position)
