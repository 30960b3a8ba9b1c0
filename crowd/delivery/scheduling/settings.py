"""Scheduler settings, parsed from a consumer's definition."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from crowd.config import options
from crowd.delivery.scheduling.backoff import Backoff
from crowd.delivery.scheduling.order import OrderingKeyExtractor
from crowd.delivery.scheduling.outcome import OutcomesByStatus
from crowd.model.definition import BatchLimits
from crowd.model.definition import BreakerSettings as BreakerDefinition

if TYPE_CHECKING:
    from crowd.model.definition import ConsumerDefinition


class SchedulerSettings(msgspec.Struct, frozen=True):
    """One consumer's scheduling settings.

    `dead_letters_block` means that a dead letter blocks its ordering key.
    `batch` is None for one request per message. A totally ordered consumer gets batches of one:
    otherwise a message would be attempted before its predecessor is done.
    """

    backoff: Backoff
    concurrency: int
    adaptive: bool = False
    breaker: BreakerDefinition = BreakerDefinition()
    overrides: OutcomesByStatus = OutcomesByStatus()
    order: OrderingKeyExtractor = OrderingKeyExtractor()
    dead_letters_block: bool = False
    batch: BatchLimits | None = None
    idempotent: bool = True
    counts_every_response: bool = False
    """Whether the attempt limit is `retry.max_attempts`."""
    counts_every_failure: bool = False
    """Whether the breaker counts repeated failures of one message even at its default threshold."""

    @classmethod
    def from_definition(cls, definition: ConsumerDefinition) -> SchedulerSettings:
        """Return a definition's settings; raise ValueError if its order is invalid."""
        order, batch = OrderingKeyExtractor.from_definition(definition), definition.batch
        if batch is not None and order.by == "all":
            batch = replace(batch, count=1)
        return cls(
            Backoff.from_definition(definition.retry),
            definition.concurrency,
            definition.adaptive,
            definition.breaker,
            OutcomesByStatus.from_definition(definition),
            order,
            definition.on_dead == "hold",
            batch,
            options.IDEMPOTENT.value_or_default(definition),
            options.MAX_ATTEMPTS.value_or_default(definition) is not None,
            options.CONSECUTIVE_FAILURES.value_or_default(definition) is not None,
        )
