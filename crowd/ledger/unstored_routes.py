"""The members' routes with ``store = false`` (log format 6). They have no id and no messages.

Such a route still takes requests from a less specific one, as when an operator stops storing logins
(`crowd.delivery.old_messages`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Container

    from crowd.ledger.snapshot_header import RevisionsSnapshot, SnapshotFields
    from crowd.model.command import PathAndMethods


class UnstoredRoutes:
    def __init__(self) -> None:
        self._by_member: dict[str, dict[PathAndMethods, int]] = {}
        """Each route with the log index at which a member first had it."""

    def record_file(
        self, node: str, routes: tuple[PathAndMethods, ...], index: int, members: Container[str]
    ) -> None:
        """Only this forgets removed members, so that the first file after a restore keeps the indexes."""
        known = {x: since for each in self._by_member.values() for x, since in each.items()}
        self._by_member[node] = {each: known.get(each, index) for each in routes}
        self._by_member = {x: each for x, each in self._by_member.items() if each and x in members}

    def of_member(self, node: str) -> list[PathAndMethods]:
        return list(self._by_member.get(node, ()))

    def added_through(self, index: int) -> list[PathAndMethods]:
        found = (x for each in self._by_member.values() for x in each.items())
        return sorted({route for route, since in found if since <= index})

    def snapshot_state(self) -> SnapshotFields:
        return [[node, sorted(each.items())] for node, each in sorted(self._by_member.items())]

    def restore(self, snapshot: RevisionsSnapshot) -> None:
        self._by_member = {node: dict(each) for node, each in snapshot.unstored}
