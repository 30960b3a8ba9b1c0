"""The members that have stopped serving their logged file, but withhold their new one (log format 6).

Without this, members that all restart with one edit would wait for each other forever
(`crowd.node.restricting_edits`). An announcement ends with its session, and so at a restart or reload.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from crowd.ledger.sessions import ProposalSessionTable
    from crowd.ledger.snapshot_header import RevisionsSnapshot, SnapshotFields
    from crowd.model.command import AnnounceWithheldFile


class WithheldFiles:
    def __init__(self) -> None:
        self.by_member: dict[str, tuple[bytes, int]] = {}
        """The file's hash, and the last position that an earlier file of that member may have admitted."""

    def record(
        self, command: AnnounceWithheldFile, sessions: ProposalSessionTable, position: int
    ) -> None:
        node = sessions.node_name(command.session)
        if node is not None and sessions.is_session_open(command.session):
            self.by_member.setdefault(node, (command.file_hash, position))

    def forget(self, node: str) -> None:
        self.by_member.pop(node, None)

    def members_with(self, file_hash: bytes) -> dict[str, int]:
        return {node: end for node, (each, end) in self.by_member.items() if each == file_hash}

    def snapshot_state(self) -> SnapshotFields:
        return [[node, *each] for node, each in sorted(self.by_member.items())]

    def restore(self, snapshot: RevisionsSnapshot) -> None:
        self.by_member = {node: (each, end) for node, each, end in snapshot.withheld}
