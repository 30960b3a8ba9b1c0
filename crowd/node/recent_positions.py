"""Distinguishes a backlog from the messages that any busy consumer has in flight. No I/O.

A message is recent only by both clocks: a lagging node applies old messages now, and log time stands still
in an idle cluster. The ledger's time index is too coarse, with one sample a minute.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

RECENT_S: Final = 1.0
_SAMPLE_EVERY_S: Final = 0.05


class LogProgress(NamedTuple):
    """What this process had applied at one time."""

    at_s: float
    log_time_us: int
    last_position: int

    def is_recent_at(self, now: LogProgress) -> bool:
        age_s = max(now.at_s - self.at_s, (now.log_time_us - self.log_time_us) / 1_000_000)
        return age_s < RECENT_S


class RecentPositions:
    def __init__(self) -> None:
        self._samples = deque[LogProgress](maxlen=round(RECENT_S / _SAMPLE_EVERY_S) + 1)
        """Each time, with the state of the ledger before the messages that were applied from then on."""
        self._last: LogProgress | None = None

    def on_applied(self, now: LogProgress) -> None:
        """Call this only once the ledger has caught up. The messages up to the first call count as old."""
        is_due = not self._samples or now.at_s - self._samples[-1].at_s >= _SAMPLE_EVERY_S
        if is_due and self._last is not None and now.last_position > self._last.last_position:
            self._samples.append(self._last._replace(at_s=now.at_s))
        self._last = now

    def last_old_position(self, now: LogProgress) -> int:
        return next((each for each in self._samples if each.is_recent_at(now)), now).last_position
