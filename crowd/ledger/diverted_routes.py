"""The routes that a consumer loses in the same change that gives it another destination or other fields.

    1. An edit moves `crm` from a vendor to an internal service, and gives it /staff.
    2. A rollback restores the vendor's URL. /staff has a backlog, and other members still promise it.

Invariant: from log format 6 on, a message of such a *diverted* route becomes a dead letter instead of
being sent (`crowd.delivery.filter_scanner`), and a member that promises the route responds 503
(`crowd.node.foreign_selections`). That ends when a definition has the route again.
Except in a rollback, a node avoids both by refusing the file (`crowd.node.exposed_routes`).
A route is also diverted if an outdated file brings it back after the destination changed, or if
an earlier edit took it, and the destination changes while there are dead letters for the consumer.

These rules are part of the log format.
"""

from __future__ import annotations

from functools import reduce
from operator import and_, or_
from typing import TYPE_CHECKING, Final, Protocol

from crowd.config.codec import decode_consumer, stored_json
from crowd.ledger.consumers import DestinationChange
from crowd.model.command import DIVERTED_ROUTES_SINCE, NO_FILE_HASH

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.ledger.consumers import Consumer
    from crowd.ledger.dead_letters import DeadLetterTable
    from crowd.ledger.promises import PromiseTable
    from crowd.model.command import ApplyConfig, Index
    from crowd.model.definition import ConsumerDefinition, RouteDefinition
    from crowd.model.message import Position

_LIMITING_OPTIONS: Final = ("transform", "forward_headers")
_HANDLING_FIELDS: Final = ("routes", "order", "forward_headers", "on_status", "on_redirect")


class _Routes(Protocol):
    promises: PromiseTable

    def route_bitmask_for_paths(self, paths: Sequence[str], /) -> int:
        """Return the mask of those routes; of all routes if `paths` is empty."""


class _Log(_Routes, Protocol):
    format: int
    applied_index: Index
    dead_letters: DeadLetterTable

    @property
    def last_position(self) -> Position: ...

    def has_dead_letters_for(self, consumer: Consumer, /) -> bool: ...


def adds_destination(current: ConsumerDefinition, table: ConsumerDefinition) -> bool:
    """Return whether messages may reach someone else. A header or login can select a tenant."""
    old, new = decode_consumer(current), decode_consumer(table)
    (old_urls, old_names), (urls, names) = old.delivery_target, new.delivery_target
    is_same_tenant = new.headers == old.headers and new.auth == old.auth
    return not (urls <= old_urls and names == old_names and is_same_tenant)


def diverts(old: ConsumerDefinition, new: ConsumerDefinition, *, is_file: bool) -> bool:
    """Return whether the routes that a change takes are diverted. A command confirms other fields."""
    is_limited = any(stored_json(old, x) != stored_json(new, x) for x in _LIMITING_OPTIONS)
    return adds_destination(old, new) or (is_file and (is_limited or may_reveal_more(old, new)))


def routes_diverted_by(
    state: _Routes, consumer: Consumer, new: ConsumerDefinition, log_format: int,
    node: str | None = None, routes: Sequence[RouteDefinition] = (),
) -> int:  # fmt: skip
    if not diverts(consumer.definition, new, is_file=node is not None):
        return 0
    return routes_taken_by(state, consumer, new, log_format, node, routes)


def routes_taken_by(
    state: _Routes, consumer: Consumer, new: ConsumerDefinition, log_format: int,
    node: str | None = None, routes: Sequence[RouteDefinition] = (),
) -> int:  # fmt: skip
    """Return the mask for a table in the file of `node`, which has `routes`; or else for a command.

    A route that goes while the consumer gains another may be renamed, and so follows the consumer.
    """
    old, files = consumer.definition, state.promises.files
    if log_format < DIVERTED_ROUTES_SINCE:
        return 0
    before, after = (state.route_bitmask_for_paths(each.routes) for each in (old, new))
    taken = before & ~after if {*new.routes} < {*old.routes} else 0
    if node is None:
        # A command also confirms the destination for the routes that an earlier edit took.
        stored_by_all = reduce(and_, (each.stored for each in files.values())) if files else 0
        taken |= stored_by_all & before & ~after
    else:
        paths = [each.path for each in routes]
        stored = state.route_bitmask_for_paths(paths) if paths else 0
        previous = files[node].stored if node in files else 0
        taken |= stored & ~after
        if all(previous & state.route_bitmask_for_paths([x]) for x in new.subscribed_paths(paths)):
            taken |= previous & ~stored
    return taken & consumer.route_mask_with_backlog


def restrict_dead_letters(state: _Log, consumer: Consumer, old: ConsumerDefinition) -> None:
    """Keep the dead letters of its taken routes from following a consumer or replay that was `old`."""
    taken_routes = consumer.taken_routes
    if (taken_routes or consumer.diverted_routes) and may_reveal_more(old, consumer.definition):
        if state.has_dead_letters_for(consumer):
            # While a route has a backlog, only a command that confirms the change can make it.
            routes = (1 << x for x in range(taken_routes.bit_length()) if taken_routes >> x & 1)
            drained = sum(each for each in routes if not consumer.end_of_backlog_on(each))
            is_listed = consumer.definition.routes and not consumer.replay_of
            consumer.diverted_routes |= drained & ~(consumer.route_mask if is_listed else 0)
        consumer.diverted_after_letter = _last_void_letter(state.dead_letters)
    if not consumer.diverted_routes:
        consumer.diverted_after_letter = 0


def record_destination(
    state: _Log, consumer: Consumer, old: ConsumerDefinition | None, source: ApplyConfig
) -> None:
    """Record the routes for which a new destination is chosen. A command counts as seeing every member's.

    Earlier messages may be stored on a less specific route (`crowd.delivery.old_messages`).
    This also updates ``redefined_at``, for `crowd.node.partial_rollbacks`.
    """
    if state.format < DIVERTED_ROUTES_SINCE:
        return
    new = consumer.definition
    if old is not None and _may_rely_on_checks(old, new):
        consumer.redefined_at = state.applied_index
    moves, previous = old is None or may_reveal_more(old, new), consumer.destination
    if moves or (old and _gains_wide_route(old, new)):
        consumer.redefined_at = state.applied_index
        is_command, files = source.file_hash == NO_FILE_HASH, state.promises.files
        seen = (file.stored for node, file in files.items() if is_command or node == source.node)
        consumer.destination = DestinationChange(
            state.last_position,
            _last_void_letter(state.dead_letters),
            state.applied_index,
            state.last_position if moves else previous.moved_position,
            state.applied_index if moves else previous.moved_index,
            reduce(or_, seen, 0),
        )


def _last_void_letter(letters: DeadLetterTable) -> int:
    """Return the highest dead letter that may be queued for the old destination, or 0."""
    return letters.last if letters.has_queued_replay else 0


def _may_rely_on_checks(old: ConsumerDefinition, new: ConsumerDefinition) -> bool:
    """Return whether a change selects, orders, alters or discards messages differently."""
    if old == new:
        return False
    before, after = decode_consumer(old), decode_consumer(new)
    return (
        after.when_full == "skip"
        or after.dead_letter.max_age_us < before.dead_letter.max_age_us
        or bool(after.batch) != bool(before.batch)
        or any(getattr(before, each) != getattr(after, each) for each in _HANDLING_FIELDS)
        or any(
            stored_json(old, x) != stored_json(new, x) for x in ("filter", "exclude", "transform")
        )
    )


def _gains_wide_route(old: ConsumerDefinition, new: ConsumerDefinition) -> bool:
    gained = {*new.routes} - {*old.routes}
    return bool(old.routes) and (not new.routes or any("<" in each for each in gained))


def may_reveal_more(old: ConsumerDefinition, new: ConsumerDefinition) -> bool:
    if old == new:
        return False
    limits = (key for key in _LIMITING_OPTIONS if stored_json(old, key))
    return (
        adds_destination(old, new)
        or any(stored_json(old, key) != stored_json(new, key) for key in limits)
        or bool(decode_consumer(old).batch and not decode_consumer(new).batch)
    )
