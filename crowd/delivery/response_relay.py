"""Retention of an HTTP consumer's response for a waiting client, and the rules for withholding it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from crowd.delivery.waiting_hooks import BODY_BYTES_MAX, INCOMPLETE, TOO_LARGE
from crowd.http.client.buffered_exchange import BufferedExchange, LargeResponseSemaphore

if TYPE_CHECKING:
    from crowd.delivery.formats.encoder import EncodedRequest
    from crowd.delivery.scheduling.outcome import ConsumerResponse
    from crowd.http.client.request import DeliveryMetadata


class ResponseRelay:
    def __init__(self) -> None:
        self._slots = LargeResponseSemaphore()

    def create_exchange(
        self, request: EncodedRequest, metadata: DeliveryMetadata
    ) -> BufferedExchange:
        """Return an exchange that keeps the complete response."""
        exchange = BufferedExchange(request.head, request.body, BODY_BYTES_MAX, awaited=True)
        exchange.slots, exchange.on_slow_body = self._slots, metadata.on_slow_body
        return exchange

    def attach_response(
        self, result: ConsumerResponse, response: Any, size_bytes: int
    ) -> ConsumerResponse:
        """Add the redacted `response` to `result`. `size_bytes` is its body's size as received.

        A 401 is withheld if crowd sent its own credentials, because it concerns only crowd.
        """
        if result.rejects_own_credentials:
            return result
        if response.is_complete:
            return replace(result, headers_and_body=(tuple(response.raw_headers), response.body))
        reason = TOO_LARGE if size_bytes >= BODY_BYTES_MAX else INCOMPLETE
        return replace(result, unavailable_reason=reason)
