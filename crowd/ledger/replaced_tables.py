"""Remembers the members' tables that a command replaced, from log format 6 on.

`crowd.ledger.conflicts` forgets a command at the next edit of the filter. If that edit is then lost with
its member, such a table must still not come back by itself (`crowd.node.lost_edits`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.ledger.revisions import consumer_label, digest_consumer
from crowd.model.command import REPLACED_TABLES_SINCE

if TYPE_CHECKING:
    from crowd.ledger.revisions import RevisionTable
    from crowd.ledger.snapshot_header import RevisionsSnapshot, SnapshotFields
    from crowd.model.definition import ConsumerDefinition


class ReplacedTables:
    def __init__(self, revisions: RevisionTable) -> None:
        self._revisions = revisions
        self._digests: set[bytes] = set()

    def has(self, table: ConsumerDefinition) -> bool:
        """Return whether a command replaced this table, and it has not been in force since."""
        return digest_consumer(table) in self._digests

    def on_defined(self, table: ConsumerDefinition, log_format: int, *, is_command: bool) -> None:
        if is_command and log_format >= REPLACED_TABLES_SINCE:
            label, files = (
                consumer_label(table.name),
                map(self._revisions.digests_of, self._revisions.files),
            )
            self._digests.update(each[label] for each in files if label in each)
        if self._digests:
            self._digests.discard(digest_consumer(table))

    def forget_unused(self) -> None:
        """Keep a table only while a member has it. After a restore, none is known yet."""
        if self._digests and (files := self._revisions.files):
            self._digests &= {digest for each in files.values() for _, digest in each.tables}

    def snapshot_state(self) -> SnapshotFields:
        return [sorted(self._digests)] if self._digests else []

    def restore(self, snapshot: RevisionsSnapshot) -> None:
        self._digests = set(snapshot.replaced_tables)
