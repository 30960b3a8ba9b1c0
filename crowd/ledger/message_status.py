"""Delivery status of one message, per consumer and overall.

It is derived from the consumers' progress, the dead letters and the last replicated retry state.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from crowd.config.replays import NAME_INFIX

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from crowd.ledger.consumers import Consumer
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import ConsumerId, Position, RouteId

type State = Literal["accepted", "delivered", "retrying", "rejected", "dead", "filtered", "settled"]

WORST_FIRST: Final[tuple[State, ...]] = (
    "dead", "rejected", "retrying", "accepted", "settled", "delivered", "filtered",
)  # fmt: skip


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
    route_id = ledger.locate_message(position).route
    route = ledger.route_path(route_id)
    if route is None:  # the route was removed after all its messages were compacted
        raise LookupError(f"the route of the message at position {position} has been removed")
    statuses = {x: consumer_status_of(ledger, x, position) for x in recipients_of(ledger, position)}
    states = {x: each.state for x, each in statuses.items()}
    consumers = tuple(statuses[x] for x in _counted_states(ledger, position, route_id, states))
    return MessageStatus(
        position, route, overall_state(ledger, position, route_id, states), consumers
    )


def overall_state(
    ledger: LedgerQueries,
    position: Position,
    route: RouteId | None,
    states: Mapping[ConsumerId, State],
) -> State:
    """Return the worst of the recipients' `states`. `route` is None if the message is compacted."""
    if route is None:
        found = {*states.values()}
    else:
        found = {*_counted_states(ledger, position, route, states).values()}
        if _may_be_dropped_for_former_recipient(ledger, position, route):
            found.add("settled")
    return min(found, key=WORST_FIRST.index, default="settled")


def _counted_states(
    ledger: LedgerQueries, position: Position, route: RouteId, states: Mapping[ConsumerId, State]
) -> dict[ConsumerId, State]:
    """Omit a consumer whose outcome is uncertain only because it has lost the route."""
    rerouted = {each.id for each in _without_route(ledger, position, route)}
    return {x: state for x, state in states.items() if x not in rerouted or state != "settled"}


def _may_be_dropped_for_former_recipient(
    ledger: LedgerQueries, position: Position, route: RouteId
) -> bool:
    """Return whether a consumer that was removed, or has lost the route, may lack a message."""
    removed = ledger.dropped.consumers_with(position) - ledger.consumers.keys()
    for each in removed:
        tombstone = ledger.removed_consumers.get(each)
        is_replay = (
            tombstone and NAME_INFIX in tombstone.name
        )  # it only repeats, so its loss does not count
        if not (is_replay or _has_successor(ledger, each, position, route)):
            return True
    return any(
        each.may_be_recipient_of(position) and ledger.has_dropped_messages(each.id)
        for each in _without_route(ledger, position, route)
    )


def _has_successor(
    ledger: LedgerQueries, owner: ConsumerId, position: Position, route: RouteId
) -> bool:
    """Return whether a consumer of the route has received the dead letter of `owner`."""
    recipients = ledger.handovers.recipients_of(position, owner) & ledger.consumers.keys()
    return any(ledger.consumers[each].route_mask >> route & 1 for each in recipients)


def _without_route(ledger: LedgerQueries, position: Position, route: RouteId) -> list[Consumer]:
    """Return the consumers that lack the route, and whose routes at `position` are not replicated."""
    older = (x for x in ledger.consumers.values() if position <= x.route_history_start_position)
    return [each for each in older if not each.route_mask >> route & 1]


def recipients_of(ledger: LedgerQueries, position: Position) -> Iterator[ConsumerId]:
    """Yield the consumers for which `has_status` holds, the removed ones last."""
    has_letters = ledger.dead_letters.has_message_of_any_consumer(position)
    candidates = chain(ledger.consumers, ledger.removed_consumers if has_letters else ())
    return (each for each in candidates if has_status(ledger, each, position))


def has_status(ledger: LedgerQueries, consumer: ConsumerId, position: Position) -> bool:
    """Return whether a consumer is a recipient of a message, or has it as a dead letter.

    Only the latter is known for a removed consumer, and for a compacted message.
    """
    if ledger.dead_letters.find_dead_letter_number(consumer, position) is not None:
        return True
    is_stored = position >= ledger.position_index.first or position in ledger.relocations
    return is_stored and consumer in ledger.consumers and ledger.is_recipient_of(consumer, position)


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
