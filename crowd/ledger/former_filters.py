"""The filters of the routes that a consumer still receives, although its definition lacks them.

    1. `partner` receives /orders, and only the public messages of /leads.
    2. An edit takes /leads from it, and removes the filter.
    3. It keeps /leads until every member has the edit (`crowd.ledger.promises`).

Invariant: from log format 6 on, such a route's *former filter* still applies, so step 3 sends no private
lead. That is the filter of the last definition with the route, or a wider one on which all members with
the route agree. A member whose table promises more responds 503 (`crowd.node.foreign_selections`).
A table without ``routes`` counts as having those of its file, and a command's as having all. If it
excludes more, it also counts for the routes that no member promises, which can so have several filters.
"""

from __future__ import annotations

from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Final

from crowd.ledger.filter_history import NO_FILTER, FilterText
from crowd.ledger.snapshot_header import EARLIER_FILTERS_MAX, require_consistent_snapshot
from crowd.model.command import FORMER_FILTERS_SINCE

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from crowd.ledger.snapshot_header import SnapshotFields
    from crowd.model.message import RouteId

FORGOTTEN: Final = FilterText("null", "null")
"""Stands for the filters that exceeded the limit. It cannot be parsed, so messages become dead letters."""


class FormerFilters:
    """One consumer's filters, oldest first, with their route masks. A message must pass all of its route's."""

    def __init__(self) -> None:
        self._masks: dict[FilterText, int] = {}

    def __bool__(self) -> bool:
        return bool(self._masks)

    @property
    def routes(self) -> int:
        return _union(self._masks.values())

    def of_route(self, route: RouteId) -> list[FilterText]:
        return [text for text, mask in self._masks.items() if mask >> route & 1]

    def routes_within(self, wider: FilterText) -> int:
        """Return the routes with a former filter that passes only messages that `wider` passes."""
        return _union(mask for text, mask in self._masks.items() if wider.passes_all_of(text))

    def routes_excluding(self, other: FilterText) -> int:
        """Return the routes with a former filter that may exclude a message that `other` passes."""
        return _union(mask for text, mask in self._masks.items() if not text.passes_all_of(other))

    def assign(self, routes: int, text: FilterText, in_use: int) -> None:
        """Set the former filter of `routes`. Only the routes `in_use` have pending or new messages."""
        self._replace(self._masks, routes, text, in_use)

    def narrow(self, routes: int, text: FilterText, in_use: int) -> None:
        """Like `assign`, but the routes keep each filter that may exclude more than `text`."""
        wider = [each for each in self._masks if each.passes_all_of(text)]
        self._replace(wider, routes & ~self.routes_within(text), text, in_use)

    def _replace(
        self, old: Iterable[FilterText], routes: int, text: FilterText, in_use: int
    ) -> None:
        masks = self._masks | {each: self._masks[each] & ~routes for each in old}
        masks = {each: mask for each, mask in masks.items() if mask}
        if routes and text != NO_FILTER:
            masks[text] = masks.pop(text, 0) | routes
        if len(masks) > EARLIER_FILTERS_MAX:
            masks = {each: mask for each, mask in masks.items() if mask & (in_use | routes)}
        while len(masks) > EARLIER_FILTERS_MAX:
            oldest = next(each for each in masks if each != FORGOTTEN)
            masks[FORGOTTEN] = masks.get(FORGOTTEN, 0) | masks.pop(oldest)
        self._masks = masks

    def snapshot_state(self) -> SnapshotFields:
        return [[f"{mask:x}", *text] for text, mask in self._masks.items()]

    def restore(self, state: Sequence[tuple[str, str, str]], log_format: int) -> None:
        self._masks = {FilterText(*texts): int(mask, 16) for mask, *texts in state}
        require_consistent_snapshot(
            not state or log_format >= FORMER_FILTERS_SINCE,
            len(self._masks) == len(state),
            part="former filters",
        )


def _union(masks: Iterable[int]) -> int:
    return reduce(or_, masks, 0)
