"""Conflicts between the filters of a restored or recovered cluster and its members' files.

A file may be newer than the backup, and then promises messages that the backup's filter drops. It
may also be older, so its filter cannot simply be applied. Invariant: while such a conflict lasts,
the member accepts no messages for that consumer. It ends when a command or an edit defines the
consumer, or the file agrees with the backup.

A table that a member already had at the time of the backup is no conflict: it was overridden.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.ledger.filter_history import may_exclude_more
from crowd.ledger.revisions import consumer_label

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.ledger.snapshot_header import MemberFile, RevisionsSnapshot, SnapshotFields
    from crowd.model.definition import ConsumerDefinition


class RestoredFilters:
    """Tracks the consumers that nothing has defined since the restore, by name."""

    def __init__(self) -> None:
        self._digests_at_backup: dict[str, set[bytes]] = {}
        self._conflicting_nodes: dict[str, set[str]] = {}

    def on_cluster_restored(self, consumers: Iterable[str], files: Iterable[MemberFile]) -> None:
        tables = [dict(each.tables) for each in files]
        for name in consumers:
            label = consumer_label(name)
            # A second restore must not resolve the conflicts of the first.
            self._digests_at_backup.setdefault(name, {x[label] for x in tables if label in x})
            self._conflicting_nodes[name] = set()

    def record_table(
        self, node: str, table: ConsumerDefinition, digest: bytes, in_force: ConsumerDefinition
    ) -> None:
        known = self._digests_at_backup.get(table.name)
        if known is not None and digest not in known and may_exclude_more(table, in_force):
            self._conflicting_nodes[table.name].add(node)

    def has_conflict(self, node: str, consumer: str) -> bool:
        return node in self._conflicting_nodes.get(consumer, ())

    def forget_file(self, node: str) -> None:
        for nodes in self._conflicting_nodes.values():
            nodes.discard(node)

    def forget_consumer(self, name: str) -> None:
        self._digests_at_backup.pop(name, None)
        self._conflicting_nodes.pop(name, None)

    def snapshot_state(self) -> SnapshotFields:
        return [
            [name, sorted(digests), sorted(self._conflicting_nodes[name])]
            for name, digests in sorted(self._digests_at_backup.items())
        ]

    def restore(self, snapshot: RevisionsSnapshot) -> None:
        for name, digests, nodes in snapshot.restored_filters:
            self._digests_at_backup[name] = set(digests)
            self._conflicting_nodes[name] = set(nodes)
