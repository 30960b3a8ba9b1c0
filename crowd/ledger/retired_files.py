"""The files that members have stopped serving, and where their messages end (log format 6).

A backlog outlasts the file that admitted it, so `crowd.node.restricting_edits` also compares with these.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.ledger.snapshot_header import REVISIONS_MAX

if TYPE_CHECKING:
    from crowd.ledger.snapshot_header import RevisionsSnapshot, SnapshotFields

UNKNOWN_HASH: Final = bytes(32)
"""Stands for the oldest files, which are merged beyond the limit, and for those before a restore."""


class RetiredFile(NamedTuple):
    end: int = 0
    """The last position that it may have admitted on a member which no longer has it."""
    changed_routes: int = 0
    """The mask of the routes for which a file that replaced it has other checks."""
    replaced_at: int = 0
    """The log index at which a member first replaced it."""


class RetiredFiles:
    def __init__(self) -> None:
        self.by_hash: dict[bytes, RetiredFile] = {}
        """Least recently changed first."""

    def record(self, file_hash: bytes, file: RetiredFile) -> None:
        self._merge(file_hash, file)
        while len(self.by_hash) > REVISIONS_MAX:
            oldest = next(each for each in self.by_hash if each != UNKNOWN_HASH)
            self._merge(UNKNOWN_HASH, self.by_hash.pop(oldest))

    def _merge(self, file_hash: bytes, new: RetiredFile) -> None:
        old = self.by_hash.pop(file_hash, RetiredFile())
        self.by_hash[file_hash] = RetiredFile(
            max(old.end, new.end),
            old.changed_routes | new.changed_routes,
            old.replaced_at or new.replaced_at,
        )

    def snapshot_state(self) -> SnapshotFields:
        return [
            [each, end, f"{mask:x}", index] for each, (end, mask, index) in self.by_hash.items()
        ]

    def restore(self, snapshot: RevisionsSnapshot) -> None:
        self.by_hash = {
            x: RetiredFile(end, int(mask, 16), index) for x, end, mask, index in snapshot.retired
        }
