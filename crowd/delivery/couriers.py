"""Factory that selects a consumer's sender by URL scheme.

Client libraries are imported on demand, so a node that only delivers over HTTP loads none of them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from crowd.config.destinations import destination_of
from crowd.delivery.courier import make_sender

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.delivery.ports import Courier
    from crowd.model.definition import ConsumerDefinition


def create_sender(
    reactor: Any,
    definition: ConsumerDefinition,
    may_send: Callable[[], bool],
    spent: Callable[[float], None],
) -> Courier:
    """Return a sender for a consumer; raise ValueError if this node cannot create one.

    `may_send` is called before each write and returns whether this node is still the leader.
    `spent` receives the seconds of reactor time that the sender uses.
    """
    destination = destination_of(definition.url)
    if destination is None:
        return make_sender(reactor, definition, may_send, spent)
    if destination.lack:
        raise ValueError(destination.lack)
    scheme = definition.url.partition(":")[0]
    if scheme == "void":
        from crowd.delivery.queues.void import VoidCourier  # noqa: PLC0415

        return VoidCourier()
    if scheme.startswith("kafka"):
        from crowd.delivery.queues.kafka import KafkaCourier  # noqa: PLC0415

        return KafkaCourier(reactor, definition, may_send, spent)
    if scheme in {"amqp", "amqps"}:
        from crowd.delivery.queues.amqp import AMQPCourier  # noqa: PLC0415

        return AMQPCourier(reactor, definition, may_send, spent)
    if scheme == "sqs":
        from crowd.delivery.queues import sqs  # noqa: PLC0415

        return sqs.make_sender(reactor, definition, may_send, spent)
    if scheme == "postgresql":
        from crowd.delivery.queues.postgresql import PostgreSQLCourier  # noqa: PLC0415

        return PostgreSQLCourier(reactor, definition, may_send, spent)
    raise ValueError(f"found the url {definition.url}; this version of crowd has no courier for it")
