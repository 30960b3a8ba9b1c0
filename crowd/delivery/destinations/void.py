"""Sender for the ``void:`` destination, which discards messages."""

from __future__ import annotations

from typing import TYPE_CHECKING

from twisted.internet.defer import succeed

from crowd.delivery.scheduling.outcome import DISCARDED

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from crowd.delivery.formats.batch import BatchItems
    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.http.client.request import DeliveryMetadata
    from crowd.model.message import Message


class DiscardingSender:
    """Sender that reports every message as delivered without sending it."""

    def attempt(self, message: Message, metadata: DeliveryMetadata) -> Deferred[AttemptResult]:
        del message, metadata
        return succeed(DISCARDED)

    def attempt_batch(self, items: BatchItems) -> Deferred[list[AttemptResult]]:
        return succeed([DISCARDED] * len(items))

    def close(self) -> None:
        """Do nothing, since no attempt is ever in flight."""

    def abort(self) -> None:
        """Do nothing, since no attempt is ever in flight."""
