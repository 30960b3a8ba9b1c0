"""What an operator's definition of a consumer would change for new messages. Changes nothing."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from crowd.ledger.filter_history import may_exclude_more

if TYPE_CHECKING:
    from crowd.ledger.definitions import RoutesAndConsumers
    from crowd.model.definition import ConsumerDefinition


class CommandEffects(msgspec.Struct, frozen=True):
    """The response of ``/api/check/consumer``.

    - ``new_routes``, ``lost_routes``: the routes that the consumer would begin and stop to receive.
    - ``narrows_filter``: it may drop a message that it would now receive or keep as a dead letter.
    - ``routes_digests``: by member with a revision, the `StoredRoutes.digest` of its file.
    """

    new_routes: tuple[str, ...] = ()
    lost_routes: tuple[str, ...] = ()
    narrows_filter: bool = False
    routes_digests: dict[str, str] = {}


def effects_of_command(state: RoutesAndConsumers, new: ConsumerDefinition) -> CommandEffects:
    def paths(mask: int) -> tuple[str, ...]:
        return tuple(path for path, route in state.routes.items() if mask >> route.id & 1)

    revisions, defined = state.revisions, state.route_bitmask_for_paths(new.routes)
    digests = revisions.routes_digests()
    if new.name not in state.consumer_ids:
        return CommandEffects(paths(defined), routes_digests=digests)
    consumer = state.consumers[state.consumer_ids[new.name]]
    old, current = consumer.definition, consumer.route_mask
    before = state.route_bitmask_for_paths(old.routes)
    lost = current & state.promises.ended_by_command(before, current, defined)
    narrows = revisions.rollouts.is_open(new.name) or (
        may_exclude_more(old, new) and not revisions.members_awaited_after_command(old, new)
    )
    return CommandEffects(paths(defined & ~current), paths(lost), narrows, digests)
