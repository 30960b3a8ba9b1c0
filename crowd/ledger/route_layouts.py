"""The layouts with which members store, or have stored, the messages of each route (log format 6).

A *layout* is a route's settings that change what a filter finds: ``bulk``, the claims in headers, the
credentials that it removes, and whether it names a producer. A message may have any layout that was
still in use, or was used later: a member can store messages before its file is logged.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import astuple, replace

from crowd.ledger.filter_rollouts import CLOCK_SKEW_US
from crowd.ledger.snapshot_header import FORMER_LAYOUTS_MAX, LayoutUse

if TYPE_CHECKING:
    from collections.abc import Container, Iterable

    from crowd.ledger.snapshot_header import RevisionsSnapshot, SnapshotFields
    from crowd.model.command import ProposeDetailedRevision


def differing_values(uses: Iterable[LayoutUse]) -> set[bytes]:
    """Return the values whose setting is not the same in all of `uses`."""
    first, *others = {each.layout for each in uses} or [()]
    return {value for each in others for value, _ in {*first} ^ {*each}}


class RouteLayouts:
    def __init__(self) -> None:
        self.uses: tuple[LayoutUse, ...] = ()
        """Replaced by every change, so that readers can cache what they derive from it."""
        self.forgotten_through = 0
        """The last position that may have a layout which exceeded the limit."""

    def record_file(
        self,
        file: ProposeDetailedRevision,
        members: Container[str],
        index: int,
        now: tuple[int, int],
    ) -> None:
        """`now` is the last position and the log time. This also forgets the members that were removed."""
        layouts, end = dict(file.layouts), (now[0], now[1] + CLOCK_SKEW_US)
        own = {(each.path, layouts.get(each.path, ())) for each in file.routes}
        uses = {x: LayoutUse(*x, index) for x in own} | {(x.path, x.layout): x for x in self.uses}
        for key, use in uses.items():
            nodes = {x for x in use.members if x in members and x != file.node}
            nodes |= {file.node} if key in own else set()
            if nodes != {*use.members}:
                since = use.since if use.members else index
                uses[key] = replace(use, since=since, members=tuple(sorted(nodes)), end=end)
        former = sorted((use.end, key) for key, use in uses.items() if not use.members)
        for (position, _), key in former[:-FORMER_LAYOUTS_MAX]:
            self.forgotten_through = max(self.forgotten_through, position)
            del uses[key]
        self.uses = tuple(uses[each] for each in sorted(uses))

    def snapshot_state(self) -> SnapshotFields:
        return [[astuple(each) for each in self.uses], self.forgotten_through]

    def restore(self, snapshot: RevisionsSnapshot) -> None:
        self.uses, self.forgotten_through = snapshot.layouts, snapshot.layouts_forgotten_through
