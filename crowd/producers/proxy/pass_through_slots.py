"""Concurrency limits for pass-through routes, shared by all routes of one process.

Ordinary requests and long-lived streams (WebSockets, event streams) have separate limits, so that
idle streams do not block logins. Stored routes count against neither.

Invariant: pass-through connections never use more than half of the process's file descriptors. Each
takes two, so each of the two limits is capped at an eighth of them.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Final, Protocol

from crowd.sockets import descriptors

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable

DESCRIPTORS_PER_SLOT: Final = 8


class ConnectionLimitKind(enum.StrEnum):
    """Which limit a connection counts against. The value is its key in ``[limits]``."""

    REQUEST = "pass_through"
    STREAM = "streams"


class InFlightPassThrough(Protocol):
    """A pass-through request in flight. `settings` are those of its route when it began."""

    settings: Hashable

    def close_gracefully(self) -> None:
        """Close in an orderly way if this is a long-lived stream."""


class PassThroughConnectionLimiter:
    """Concurrency limiter for pass-through routes; requests and streams have separate limits."""

    def __init__(
        self, requests_max: int, streams_max: int,
        descriptors_max: Callable[[], int] = descriptors.open_file_soft_limit,
    ) -> None:  # fmt: skip
        self._configured = {
            ConnectionLimitKind.REQUEST: requests_max,
            ConnectionLimitKind.STREAM: streams_max,
        }
        self._descriptors_max = descriptors_max  # a node raises it after this is built
        self._holders: dict[InFlightPassThrough, ConnectionLimitKind] = {}
        self._in_use = dict.fromkeys(ConnectionLimitKind, 0)
        self._current: frozenset[Hashable] | None = None

    def in_use(self, kind: ConnectionLimitKind) -> int:
        return self._in_use[kind]

    def limit(self, kind: ConnectionLimitKind) -> int:
        configured, descriptors_max = self._configured[kind], self._descriptors_max()
        if descriptors_max < 0:  # unlimited
            return configured
        return min(configured, descriptors_max // DESCRIPTORS_PER_SLOT)

    def describe_limit(self, kind: ConnectionLimitKind) -> str:
        """Return which limit was reached, and the setting that raises it."""
        limit = self.limit(kind)
        setting = f"limits.{kind.value}" if limit == self._configured[kind] else "ulimit -n"
        return f"The limit of {limit:,} connections per process is reached; raise {setting}"

    def acquire(self, holder: InFlightPassThrough, kind: ConnectionLimitKind) -> bool:
        """Count `holder` against the `kind` limit instead of any other; False if it is reached."""
        held = self._holders.get(holder)
        if held is not kind and self._in_use[kind] >= self.limit(kind):
            return False
        if held is not None:
            self._in_use[held] -= 1
        self._holders[holder] = kind
        self._in_use[kind] += 1
        return True

    def release(self, holder: InFlightPassThrough) -> None:
        held = self._holders.pop(holder, None)
        if held is not None:
            self._in_use[held] -= 1

    def is_route_obsolete(self, settings: Hashable) -> bool:
        """Return whether a reload has replaced these route settings, or the process is stopping."""
        return self._current is not None and settings not in self._current

    def close_streams_of_obsolete_routes(self, current: Iterable[Hashable]) -> None:
        """Close the long-lived streams of all routes whose settings are not among `current`."""
        self._current = frozenset(current)
        for holder in list(self._holders):
            if self.is_route_obsolete(holder.settings):
                holder.close_gracefully()
