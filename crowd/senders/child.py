"""The inside of a sender process: runs the node's attempts on one `HTTPSender` per definition.

Invariant (I4): no request is written after the end of the latest lease. That is a time on the clock
that both processes share, so it also holds if this process was suspended or the node has died.
"""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import fail
from twisted.python.failure import Failure

from crowd.delivery.containment import AttemptErrorTranslator
from crowd.http.client.request import DeliveryMetadata
from crowd.senders import wire

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.delivery.http_sender import HTTPSender
    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.model.clock import Clock
    from crowd.model.definition import ConsumerDefinition

HEARTBEAT_S: Final = 1.0


class _Sender:
    def __init__(self, definition: ConsumerDefinition) -> None:
        self.definition = definition
        self.errors = AttemptErrorTranslator(definition.name)
        self.http: HTTPSender | None = None  # created by an attempt, which then gets any error
        self.in_flight = 0
        self.is_closed = False


class SenderService:
    """Serves the node on `link`, and calls `on_lost` when the node has closed it."""

    def __init__(
        self, clock: Clock,
        create_sender: Callable[[ConsumerDefinition, Callable[[], bool]], HTTPSender],
        on_lost: Callable[[], None],
    ) -> None:  # fmt: skip
        self.link = wire.Link(clock, wire.ToChild, self._on_values, on_lost)
        self._clock, self._create_sender = clock, create_sender
        self._senders: dict[int, _Sender] = {}
        self._lease_expires_s = -math.inf

    def send_heartbeats(self) -> None:
        self._clock.callLater(HEARTBEAT_S, self.send_heartbeats)
        statuses = {}
        for key, sender in list(self._senders.items()):
            if sender.is_closed and not sender.in_flight:
                del self._senders[key]
            elif sender.http is not None:
                statuses[key] = sender.http.instance_statuses()
        self.link.send(wire.Heartbeat(statuses))

    def _holds_lease(self) -> bool:
        return self._clock.seconds() < self._lease_expires_s

    def _on_values(self, values: list[wire.ToChild]) -> None:
        for value in values:
            if isinstance(value, wire.Attempt):
                self._start_attempt(value)
            elif isinstance(value, wire.Lease):
                self._lease_expires_s = value.expires_s
            elif isinstance(value, wire.Open):
                self._senders[value.sender] = _Sender(value.definition)
            elif sender := self._senders.get(value.sender):
                sender.is_closed = True
                if sender.http is not None:
                    (sender.http.abort if value.abort else sender.http.close)()

    def _start_attempt(self, attempt: wire.Attempt) -> None:
        sender, items = self._senders[attempt.sender], []
        for message, id_, position, count, replay, awaited, repeatable, is_burst in attempt.items:
            on_slow = partial(self.link.send, wire.SlowBody(attempt.number)) if awaited else None
            metadata = DeliveryMetadata(
                id_, position, count, replay, awaited, repeatable, on_slow, is_burst
            )
            items.append((message, metadata))
        sender.in_flight += 1
        deferred: Any
        try:
            if sender.http is None:
                sender.http = self._create_sender(sender.definition, self._holds_lease)
            http = sender.http
            deferred = http.attempt_batch(items) if attempt.is_batch else http.attempt(*items[0])
        except Exception:  # noqa: BLE001  handled like a failed Deferred
            deferred = fail()
        deferred.addBoth(self._report, attempt.number, sender)

    def _report(
        self, result: AttemptResult | list[AttemptResult] | Failure, number: int, sender: _Sender
    ) -> None:
        sender.in_flight -= 1
        if isinstance(result, Failure):
            result = [sender.errors.failure_to_result(result)]
        elif not isinstance(result, list):
            result = [result]
        elif all(each is result[0] for each in result):
            result = result[:1]
        self.link.send(wire.Result(number, [wire.result_to_wire(each) for each in result]))
