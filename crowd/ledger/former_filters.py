"""The filters of the routes that one consumer still receives, although its definition lacks them.

    1. `partner` receives /orders, and only the public messages of /leads.
    2. An edit takes /leads from it, and removes the filter.
    3. It keeps /leads until every member has the edit (`crowd.ledger.promises`).

Invariant: such a route's *former filter* still applies, so step 3 sends no private lead. That is the
filter of the last definition with the route, or of a table on which all members with the route agree.

Changes are part of the replicated state from log format 6 on. Earlier ones are remembered only
until the ledger is restored from a checkpoint, and never affect the replicated state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.ledger.filter_history import NO_FILTER, FilterText
from crowd.ledger.snapshot_header import EARLIER_FILTERS_MAX, require_consistent_snapshot
from crowd.model.command import FORMER_FILTERS_SINCE

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.ledger.snapshot_header import SnapshotFields
    from crowd.model.message import RouteId

    _RouteMasks = dict[FilterText, int]
    """Disjoint masks, oldest first. A negative one includes all future routes."""

FORGOTTEN: Final = FilterText("?", "?")
"""Stands for the filters that exceeded the limit. Nothing is known to pass it."""


class FormerFilters:
    def __init__(self) -> None:
        self._known: _RouteMasks = {}
        self._replicated: _RouteMasks = {}

    def __bool__(self) -> bool:
        return bool(self._known)

    def of_route(self, route: RouteId) -> FilterText:
        return next((text for text, mask in self._known.items() if mask >> route & 1), NO_FILTER)

    def assign(self, routes: int, text: FilterText, in_use: int, log_format: int) -> None:
        """Set the former filter of `routes`. Only the routes `in_use` have pending or new messages."""
        self._known = _assigned(self._known, routes, text, in_use)
        if log_format >= FORMER_FILTERS_SINCE:
            self._replicated = _assigned(self._replicated, routes, text, in_use)

    def snapshot_state(self) -> SnapshotFields:
        return [[f"{mask:x}", *text] for text, mask in self._replicated.items()]

    def restore(self, state: Sequence[tuple[str, str, str]], log_format: int) -> None:
        self._known = self._replicated = {FilterText(*x): int(mask, 16) for mask, *x in state}
        require_consistent_snapshot(
            not state or log_format >= FORMER_FILTERS_SINCE,
            len(self._known) == len(state),
            part="former filters",
        )


def _assigned(old: _RouteMasks, routes: int, text: FilterText, in_use: int) -> _RouteMasks:
    new = {each: mask & ~routes for each, mask in old.items() if mask & ~routes}
    if routes and text != NO_FILTER:
        new[text] = new.pop(text, 0) | routes
    if len(new) > EARLIER_FILTERS_MAX:
        new = {each: mask for each, mask in new.items() if mask & (in_use | routes)}
    while len(new) > EARLIER_FILTERS_MAX:
        oldest = next(each for each in new if each != FORGOTTEN)
        new[FORGOTTEN] = new.get(FORGOTTEN, 0) | new.pop(oldest)
    return new
