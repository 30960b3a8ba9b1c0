"""Remembers the consumers that a command defined and the tables that it replaced, from log format 6 on.

Without this, a command looks like a member's edit once that member has copied it. If the member is then
lost, an outdated table undoes the command: by an unrelated edit (`crowd.node.undone_commands`), or to
undo a lost filter (`crowd.node.lost_edits`).

A backup or survivor may lack the rollback of a command. So after a restore or recovery, a consumer whose
table a command overrode is *unconfirmed*: its definition stays, but each file's promises hold (`crowd.node.lasting_conflicts`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from crowd.ledger.snapshot_header import RevisionsSnapshot, SnapshotFields


class CommandHistory:
    def __init__(self) -> None:
        self.defined: set[str] = set()
        """The consumers whose definition in force is from a command."""
        self.replaced: set[bytes] = set()
        """The digests of the members' tables that a command replaced, and that have not been in force since."""
        self.unconfirmed: set[str] = set()
        """The labels of the overridden tables whose consumer has not been defined or removed since a restore."""

    def on_command(self, name: str, digest: bytes, members_tables: Iterable[bytes]) -> None:
        self.defined.add(name)
        self.replaced.update(members_tables)
        self.replaced.discard(digest)

    def on_file_applied(self, name: str, digest: bytes) -> None:
        self.defined.discard(name)
        self.replaced.discard(digest)

    def keep_only(self, consumers: Iterable[str], files: Collection[Mapping[str, bytes]]) -> None:
        """Forget the tables that no member has. After a restore, no file is known yet."""
        self.defined.intersection_update(consumers)
        if self.replaced and files:
            self.replaced &= {digest for each in files for digest in each.values()}
        if self.unconfirmed and files:
            self.unconfirmed &= {label for each in files for label in each}

    def snapshot_state(self) -> SnapshotFields:
        state: SnapshotFields = [
            sorted(self.defined),
            sorted(self.replaced),
            sorted(self.unconfirmed),
        ]
        return state if any(state) else []

    def restore(self, snapshot: RevisionsSnapshot) -> None:
        self.defined, self.replaced = set(snapshot.commanded), set(snapshot.replaced_tables)
        self.unconfirmed = set(snapshot.unconfirmed_labels)
