"""Rate limit for a recurring log line, so that neither a client nor an outage floods the log."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Hashable


KEYS_MAX: Final = 1_024
"""More distinct lines than anybody reads in one interval. A forgotten key costs one early line."""


class KeyedLogThrottle[Key: "Hashable"]:
    """Allows the first line for each key, and then one per `interval_s`. Times are monotonic."""

    def __init__(self, interval_s: float, keys_max: int = KEYS_MAX) -> None:
        self._interval_s = interval_s
        self._keys_max = keys_max
        self._next_s: dict[Key, float] = {}  # least recently allowed first

    @property
    def keys(self) -> list[Key]:
        return list(self._next_s)

    def allow(self, key: Key, now_s: float) -> bool:
        """Return whether to log now. If so, the key's next interval starts."""
        if now_s < self._next_s.get(key, -math.inf):
            return False
        self.reset(key)
        self._next_s[key] = now_s + self._interval_s
        if len(self._next_s) > self._keys_max:
            self.reset(next(iter(self._next_s)))
        return True

    def reset(self, key: Key) -> None:
        """Allow the key's next line at once."""
        self._next_s.pop(key, None)


class LogThrottle:
    """The throttle of a single line."""

    def __init__(self, interval_s: float) -> None:
        self._keyed = KeyedLogThrottle[None](interval_s)

    def allow(self, now_s: float) -> bool:
        return self._keyed.allow(None, now_s)

    def reset(self) -> None:
        self._keyed.reset(None)
