"""The number of a consumer's burst slots (``crowd.delivery.scheduling.burst``) on this node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.config.settings import ConsumerSettings

type BurstLimit = Callable[[ConsumerSettings], int]
"""Returns a consumer's number of burst slots, which may be 0."""

DESCRIPTORS_PER_SLOT: Final = 16
"""Keeps a burst from taking the file descriptors that its clients and the log need."""


def burst_limit(settings: ConsumerSettings, descriptors_max: int) -> int:
    """Return a consumer's number of burst slots. `descriptors_max` is negative if unlimited."""
    limit = settings.burst_concurrency if settings.gets_unmodified_request else 0
    return limit if descriptors_max < 0 else min(limit, descriptors_max // DESCRIPTORS_PER_SLOT)
