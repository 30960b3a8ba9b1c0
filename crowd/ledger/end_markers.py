"""The members whose file ends with ``# end`` (log format 6).

A node requires that line once it has seen it (`crowd.node.truncated_files`). This outlasts its disk.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.ledger.sessions import ProposalSessionTable
    from crowd.ledger.snapshot_header import RevisionsSnapshot, SnapshotFields
    from crowd.model.command import RecordEndMarker


class EndMarkers:
    def __init__(self) -> None:
        self.members: set[str] = set()

    def record(
        self, command: RecordEndMarker, sessions: ProposalSessionTable, members: Iterable[str]
    ) -> None:
        """Only this forgets the members from before a restore, so that the first file needs the line too."""
        node = sessions.node_name(command.session)
        if node is None or not sessions.is_session_open(command.session):
            return
        self.members.intersection_update(members)
        if command.is_present:
            self.members.add(node)
        else:
            self.members.discard(node)

    def snapshot_state(self) -> SnapshotFields:
        return [sorted(self.members)]

    def restore(self, snapshot: RevisionsSnapshot) -> None:
        self.members = {*snapshot.end_markers}
