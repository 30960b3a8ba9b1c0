"""Backpressure based on free disk space, backlog limits and unwritten entries.

Determines when producers are rejected and with which Retry-After, and when proposals and entries
must wait, so that memory and disk use stay bounded (invariant I7). Reactor thread only.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from operator import sub
from typing import TYPE_CHECKING, Final

from crowd.ledger.backlog import BacklogSize, cluster_backlog, cluster_backlog_upper_bound
from crowd.model.errors import BacklogFullError
from crowd.replica.retry_after import BacklogDrainRate, estimate_retry_after_s

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.model.clock import Clock
    from crowd.model.errors import RefusedError
    from crowd.model.message import ConsumerId, RouteId
    from crowd.replica.dependencies import DiskSpace, EngineLimits
    from crowd.storage.journal import Journal

PENDING_BYTES_MAX: Final = 16 << 20
"""Limit on entries not yet written to disk. Above it, a leader accepts no proposals and a follower
no entries, so that a stalled or full disk cannot exhaust memory. The sender retries.
"""
LOW_DISK_FACTOR: Final = 2
"""The disk is nearly full below this multiple of the reserve. That lets the log grow by 64 MiB
between two compactions."""
FULL_STEP_DOWN_S: Final = 1.0
"""Time after which a leader with a full disk steps down, since other nodes may have space."""
DISK_RETRY_AFTER_S: Final = 30
"""Retry-After for a full disk. It is fixed because nobody can predict when space will be freed."""


class _RetryAfterEstimator:
    """Estimates the Retry-After for a full backlog from how fast its messages are delivered."""

    def __init__(self) -> None:
        self._bytes, self._messages = BacklogDrainRate(), BacklogDrainRate()

    def record_sample(self, now_s: float, drained: BacklogSize, *, is_empty: bool) -> None:
        self._bytes.record_sample(now_s, drained.size_bytes, is_empty=is_empty)
        self._messages.record_sample(now_s, drained.messages, is_empty=is_empty)

    def retry_after_s(self, backlog: BacklogSize, limit: BacklogSize) -> int:
        """Return the seconds until `backlog` is below `limit`, or 0 if it already is."""
        average_bytes = backlog.size_bytes // max(1, backlog.messages)
        in_bytes = self._bytes.with_size_and_limit(
            backlog.size_bytes, limit.size_bytes, average_bytes
        )
        in_messages = self._messages.with_size_and_limit(backlog.messages, limit.messages, 1)
        return estimate_retry_after_s((in_bytes, in_messages))


@dataclass(eq=False)
class Backpressure:
    """Admission control that rejects writes when the disk or a backlog is full, or writes lag."""

    _clock: Clock
    _journal: Journal
    _ledger: Ledger
    _limits: EngineLimits
    _space: Callable[[], DiskSpace]

    def __post_init__(self) -> None:
        self._full_since_s: float | None = None
        self._cluster = _RetryAfterEstimator()
        self._overlap = BacklogSize(0, 0)  # by how much the upper bound last exceeded the backlog
        self._consumers: dict[ConsumerId, _RetryAfterEstimator] = defaultdict(_RetryAfterEstimator)

    @property
    def is_disk_keeping_up(self) -> bool:
        """Whether the disk is keeping up well enough to accept entries from the leader."""
        return self._journal.unwritten_bytes < PENDING_BYTES_MAX

    @property
    def can_append_as_leader(self) -> bool:
        """Whether the disk is keeping up well enough for this leader to append new log entries."""
        return not self._journal.full and self.is_disk_keeping_up

    @property
    def must_step_down_for_full_disk(self) -> bool:
        """Whether writes have failed for lack of space for so long that a leader should resign."""
        since_s = self._full_since_s
        return since_s is not None and self._clock.seconds() - since_s >= FULL_STEP_DOWN_S

    def retry_write_if_disk_full(self) -> None:
        if not self._journal.full:
            self._full_since_s = None
            return
        self._journal.retry_after_disk_full()
        if self._full_since_s is None:
            self._full_since_s = self._clock.seconds()

    def sample_drain_rates(self) -> None:
        """Record how much of each backlog has been delivered, for estimating Retry-After."""
        now_s, ledger = self._clock.seconds(), self._ledger
        backlog = self._measure_backlog()
        accepted_bytes = ledger.total_settled_bytes + ledger.backlog_bytes
        drained = BacklogSize(
            *map(sub, (ledger.last_position, accepted_bytes), backlog, strict=False)
        )
        self._cluster.record_sample(now_s, drained, is_empty=not backlog.messages)
        for removed in self._consumers.keys() - ledger.consumers.keys():
            del self._consumers[removed]
        for each in ledger.consumers.values():
            drained = BacklogSize(each.settled_count, each.settled_bytes)
            self._consumers[each.id].record_sample(now_s, drained, is_empty=not each.backlog)

    def _measure_backlog(self) -> BacklogSize:
        backlog = cluster_backlog(self._ledger)
        upper_bound = cluster_backlog_upper_bound(self._ledger)
        self._overlap = BacklogSize(*map(sub, upper_bound, backlog, strict=False))
        return backlog

    @property
    def is_any_backlog_full(self) -> bool:
        """Whether any backlog may be at its limit. Cheap enough to check after every entry."""
        return self._is_estimated_cluster_backlog_full or any(
            consumer.is_backlog_full and consumer.settings.when_full == "refuse"
            for consumer in self._ledger.consumers.values()
        )

    @property
    def _is_estimated_cluster_backlog_full(self) -> bool:
        ledger = self._ledger
        in_log = BacklogSize(ledger.backlog_messages, ledger.backlog_bytes)
        if not self._is_at_backlog_limit(in_log):
            return False  # the usual case: even with delivered messages the log is below the limits
        estimate = BacklogSize(
            *map(sub, cluster_backlog_upper_bound(ledger), self._overlap, strict=False)
        )
        return self._is_at_backlog_limit(estimate)

    def _is_at_backlog_limit(self, backlog: BacklogSize) -> bool:
        limits = self._limits
        return (
            0 < limits.backlog_bytes <= backlog.size_bytes
            or 0 < limits.backlog_messages <= backlog.messages
        )

    @property
    def is_disk_full(self) -> bool:
        """Whether the disk is full or has less than the required minimum of free space."""
        return self._is_free_space_below(multiple_of_minimum=1)

    @property
    def is_disk_nearly_full(self) -> bool:
        """Whether free disk space is below twice the required minimum, or a write found none."""
        return self._is_free_space_below(multiple_of_minimum=LOW_DISK_FACTOR)

    def _is_free_space_below(self, *, multiple_of_minimum: int) -> bool:
        space = self._space()
        return (
            self._journal.full
            or space.free_bytes < multiple_of_minimum * self.reserved_disk_bytes(space)
        )

    @property
    def disk_space(self) -> DiskSpace:
        return self._space()

    def reserved_disk_bytes(self, space: DiskSpace) -> int:
        return self._limits.reserved_disk_bytes(space)

    def rejection_for_all_producers(self) -> BacklogFullError | None:
        """Return the error for all producers if the disk or the total backlog is full, else None."""
        if self.is_disk_full:
            detail = "free disk space is below the required minimum"
            return BacklogFullError(detail, retry_after_s=DISK_RETRY_AFTER_S)
        limit = BacklogSize(self._limits.backlog_messages, self._limits.backlog_bytes)
        after_s = self._cluster.retry_after_s(self._measure_backlog(), limit)
        if not after_s:
            return None
        return BacklogFullError("the backlog limit has been reached", retry_after_s=after_s)

    def rejections_by_route(self) -> dict[RouteId, RefusedError]:
        """Return the error for each route that feeds a consumer whose backlog is full.

        Consumers that skip new messages when full do not block a route.
        """
        ledger = self._ledger
        rejections: dict[RouteId, RefusedError] = {}
        for route, names in ledger.routes_with_full_backlog().items():
            full = [ledger.consumers[known] for known in map(ledger.consumer_id, names) if known]
            rejections[route] = BacklogFullError(
                f"the backlog of {', '.join(names)} is full",
                retry_after_s=max(map(self._consumer_retry_after_s, full)),
            )
        return rejections

    def _consumer_retry_after_s(self, consumer: Consumer) -> int:
        backlog = BacklogSize(consumer.backlog, consumer.backlog_bytes)
        limit = BacklogSize(
            consumer.settings.backlog_messages or 0, consumer.settings.backlog_bytes or 0
        )
        return self._consumers[consumer.id].retry_after_s(backlog, limit)
