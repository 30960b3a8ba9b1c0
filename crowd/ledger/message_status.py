"""Delivery status of one message, per consumer and overall.

It is derived from the consumers' progress, the dead letters and the last replicated retry state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

import msgspec

if TYPE_CHECKING:
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import ConsumerId, Position

type State = Literal["accepted", "delivered", "retrying", "rejected", "dead", "filtered", "settled"]

WORST_FIRST: Final[tuple[State, ...]] = ("dead", "rejected", "retrying", "accepted", "settled")


class PerConsumerStatus(msgspec.Struct, frozen=True):
    """A message's status for one consumer. ``attempts`` counts the known failed attempts."""

    name: str
    state: State
    attempts: int = 0


class MessageStatus(msgspec.Struct, frozen=True):
    """A message's delivery status for each consumer, and the worst of them as ``state``.

    ``state`` is ``filtered`` only if every consumer's filter excluded the message. It is
    ``settled`` (not pending, outcome unknown) if the message has no consumer.
    """

    position: Position
    route: str
    state: State
    consumers: tuple[PerConsumerStatus, ...]


def message_status_of(ledger: LedgerQueries, position: Position) -> MessageStatus:
    """Return a message's status. Raises LookupError if it does not exist yet or was compacted.

    Takes a few microseconds per consumer, and per saved retry state of each consumer for which the
    message is pending.
    """
    route = ledger.route_path(ledger.locate_message(position).route)
    if route is None:  # the route was removed after all its messages were compacted
        raise LookupError(f"the route of the message at position {position} has been removed")
    consumers = tuple(
        consumer_status_of(ledger, consumer, position)
        for consumer in ledger.consumers
        if ledger.is_recipient_of(consumer, position)
    )
    found = {each.state for each in consumers}
    state: State = "filtered" if found == {"filtered"} else "delivered" if found else "settled"
    state = next((each for each in WORST_FIRST if each in found), state)
    return MessageStatus(position, route, state, consumers)


def consumer_status_of(
    ledger: LedgerQueries, consumer: ConsumerId, position: Position
) -> PerConsumerStatus:
    """Return the status for a current consumer, or for a removed one that has the dead letter."""
    name = (ledger.removed_consumers.get(consumer) or ledger.consumers[consumer].definition).name
    outcome = ledger.final_outcome(consumer, position)
    number = ledger.dead_letters.find_dead_letter_number(consumer, position)
    if number is not None and outcome != "delivered":
        return PerConsumerStatus(name, outcome or "retrying", ledger.dead_letters[number].attempts)
    if outcome is not None:
        return PerConsumerStatus(name, outcome)
    saved = ledger.saved_retry_states(consumer)
    for retry_state in () if saved is None else saved.retry_states:
        if retry_state.position == position and not retry_state.letter:
            return PerConsumerStatus(name, "retrying", retry_state.attempts)
    return PerConsumerStatus(name, "accepted")
