"""Names the removed, recreated and rerouted consumers that may lack a message, for `crowd.admin.ops.why`. No I/O.

They have no state for it, so without a note the message would look delivered to everyone.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

from crowd.config.replays import NAME_INFIX
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Container, Iterator

    from crowd.ledger import Ledger
    from crowd.ledger.snapshot_header import RemovedConsumer
    from crowd.model.message import Position, RouteId

NOTES_MAX: Final = 20
"""A cluster can have thousands of removed consumers."""


def former_recipient_notes(
    ledger: Ledger, position: Position, route: RouteId | None, listed: Container[str]
) -> list[str]:
    """Omit the `listed` consumers, whose state is known. `route` is None if the message is compacted."""
    by_name = {} if route is None else dict(_find_notes(ledger, position, route, listed))
    notes = list(islice(by_name.values(), NOTES_MAX))
    if omitted := len(by_name) - len(notes):
        notes.append(f"{omitted:,} more removed consumers may lack it")
    rerouted = () if route is None else ledger.non_replay_consumers()
    if names := [x.settings.name for x in rerouted if x.was_subscribed_to(position) is None]:
        notes.append(
            f"the routes of {abbreviate_names(names)} have changed since it arrived, and this node no longer "
            "knows the earlier ones. Check at the destination whether the message is missing before you replay it"
        )
    return notes


def _find_notes(
    ledger: Ledger, position: Position, route: RouteId, listed: Container[str]
) -> Iterator[tuple[str, str]]:
    for removed in ledger.removed_consumers.values():
        name = removed.name
        if name in listed or NAME_INFIX in name:
            continue
        is_dropped = ledger.dropped.has(removed.id, position)
        handed_to = ledger.handovers.recipients_of(position, removed.id) if is_dropped else set()
        if current := handed_to & ledger.consumers.keys():
            recipients = sorted(ledger.consumers[each].settings.name for each in current)
            delivery = f"Its dead letter was delivered to {abbreviate_names(recipients)}"
            yield name, f"the removed consumer {name} lacks it. {delivery}"
            continue
        if is_dropped:
            cause = f"the removed consumer {name} may lack it, because its backlog or dead letter was dropped"
        elif _is_in_gap(ledger, removed, position, route):
            cause = f"{name} was removed before it arrived, and added again later, so only a replay delivers it"
        else:
            continue
        recipient = "CONSUMER" if ledger.consumer_id(name) is None else name
        replay = f"crowd replay {recipient} --since {ledger.ids.id_for_position(position)}"
        yield (
            name,
            f"{cause}. `{replay}` sends it and all later messages, if they are still in the log",
        )


def _is_in_gap(
    ledger: Ledger, removed: RemovedConsumer, position: Position, route: RouteId
) -> bool:
    """Return whether the message follows the removal, and precedes the current consumer of that name."""
    if (current := ledger.consumer_id(removed.name)) is None:
        return False
    consumer = ledger.consumers[current]
    first = ledger.position_index.first_position_at_or_after(removed.index, 0)
    is_subscribed = consumer.route_mask >> route & 1
    return bool(is_subscribed) and first <= position <= consumer.from_position
