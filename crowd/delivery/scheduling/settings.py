"""Scheduler settings, derived from a consumer's settings."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from crowd.config.settings import BatchSettings, CircuitBreakerSettings, StatusRules
from crowd.delivery.scheduling.backoff import Backoff
from crowd.delivery.scheduling.order import OrderingKeyExtractor

if TYPE_CHECKING:
    from crowd.config.settings import ConsumerSettings


class SchedulerSettings(msgspec.Struct, frozen=True):
    """One consumer's scheduling settings.

    `dead_letters_block` means that a dead letter blocks its ordering key.
    `batch` is None for one request per message. A totally ordered consumer gets batches of one:
    otherwise a message would be attempted before its predecessor is done.
    """

    backoff: Backoff
    concurrency: int
    adaptive: bool = False
    breaker: CircuitBreakerSettings = CircuitBreakerSettings()
    overrides: StatusRules = StatusRules()
    order: OrderingKeyExtractor = OrderingKeyExtractor()
    dead_letters_block: bool = False
    batch: BatchSettings | None = None
    idempotent: bool = True
    burst_concurrency: int = 0
    counts_every_response: bool = False
    """Whether the attempt limit is `retry.max_attempts`."""

    @classmethod
    def from_settings(cls, settings: ConsumerSettings) -> SchedulerSettings:
        """Return a consumer's scheduling settings; raise ValueError if its order is invalid."""
        order, batch = OrderingKeyExtractor.from_settings(settings), settings.batch
        if batch is not None and order.by == "all":
            batch = replace(batch, count=1)
        return cls(
            Backoff.from_settings(settings.retry),
            settings.concurrency,
            settings.adaptive,
            settings.breaker,
            settings.on_status,
            order,
            settings.dead_letters_block,
            batch,
            settings.idempotent,
            settings.burst_concurrency,
            settings.retry.max_attempts is not None,
        )
