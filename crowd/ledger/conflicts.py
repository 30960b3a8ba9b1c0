"""Conflicts between a member's file and the filters and removals that are in force.

A table that the ledger does not apply may be outdated. But it may also be newer than the cluster's
definition: on a new disk, after a restore, or at the start of a rollback. Its filter can therefore
neither be applied nor ignored. Invariant: a member accepts no message for a consumer while its
table is in *conflict*, which means that it promises messages that the cluster would drop.

Only loading a table starts a conflict. A later decision overrides the tables that members already
have, so neither a command nor a rollout causes 503s while the route has a consumer:

    1. Member a reloads a narrower filter. It applies to b and c too, which keep serving.
    2. c gets that file. Later, it starts on a new disk with the wider filter, and responds 503.
    3. The conflict ends when c loads the current file, or a command or an edit decides the filter.

If that decision still drops what c promises, c keeps refusing (`crowd.node.lasting_conflicts`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.codec import decode_consumer
from crowd.config.selector_uses import consumer_selectors
from crowd.ledger.filter_history import may_exclude_more
from crowd.ledger.revisions import consumer_label, digest_consumer

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping

    from crowd.ledger.revisions import RevisionTable
    from crowd.ledger.snapshot_header import MemberFile, RevisionsSnapshot, SnapshotFields
    from crowd.model.definition import ConsumerDefinition


def drops_promised_messages(table: ConsumerDefinition, in_force: ConsumerDefinition | None) -> bool:
    """Return whether a message that passes the filter of `table` may not reach its consumer."""
    return in_force is None or may_exclude_more(table, in_force)


def undelivered_paths(
    table: ConsumerDefinition, in_force: ConsumerDefinition | None, paths: set[str]
) -> set[str]:
    """Return those of `paths` on which `table` promises more than `in_force` delivers."""
    promised = table.subscribed_among(paths)
    if in_force is None or drops_promised_messages(table, in_force):
        return promised
    return promised - in_force.subscribed_among(paths)


class ConflictTable:
    def __init__(self, revisions: RevisionTable) -> None:
        self._revisions = revisions
        self._consumers_by_node: dict[str, set[str]] = {}
        self._overridden: set[bytes] = set()
        """Digests of the tables that a command overrode. That also holds for a member that joins
        with such a table, and after a restore."""

    def has(self, node: str, consumer: str) -> bool:
        return consumer in self._consumers_by_node.get(node, ())

    def is_overridden(self, table: ConsumerDefinition) -> bool:
        """Return whether a command overrode this table, so that its filter promises nothing."""
        return self.is_digest_overridden(digest_consumer(table))

    def is_unconfirmed(self, consumer: str) -> bool:
        """Return whether a command from before a restore or recovery overrode a consumer's table, and nothing has defined it since."""
        return consumer_label(consumer) in self._revisions.commands.unconfirmed

    def overridden_labels(self) -> set[str]:
        """Return the labels that a restore or recovery would leave unconfirmed."""
        files = self._revisions.files.values()
        labels = {x for each in files for x, digest in each.tables if digest in self._overridden}
        return labels | self._revisions.commands.unconfirmed

    def on_restored(self, members: Iterable[str], consumers: Iterable[str]) -> None:
        """Mark the overridden consumers as unconfirmed. Call it before the old members are forgotten.

        `members` have logged a file. If that was below format 5, any of `consumers` may be overridden.
        """
        labels = self.overridden_labels()
        if not self._revisions.files.keys() >= {*members}:
            labels.update(map(consumer_label, consumers))
        self._revisions.commands.unconfirmed = labels

    def on_decided(self, consumer: str) -> None:
        """Confirm a consumer that a command or file defines, or a command removes."""
        self._revisions.commands.unconfirmed.discard(consumer_label(consumer))

    def is_digest_overridden(self, table_digest: bytes) -> bool:
        return table_digest in self._overridden

    def has_foreign_filter(
        self, node: str, current: ConsumerDefinition, message_shape: bytes
    ) -> bool:
        """Return whether a filter that replaced the member's may not suit messages of that shape.

        This changes no state, and is not part of the log format.
        """
        revisions = self._revisions
        if node not in revisions.files or not revisions.differing_tables(node, [current]):
            return False
        if revisions.digests_of(node)[consumer_label(current.name)] in self._overridden:
            return False
        selectors = [
            each
            for key, each in consumer_selectors(decode_consumer(current))
            if key in {"filter", "exclude"}
        ]
        if selectors and (files := revisions.files_with(current)):
            return all(each.message_shape != message_shape for each in files)
        return any(each.reads_sender for each in selectors)

    def tables_served_by_all(self, nodes: Iterable[str]) -> set[bytes]:
        """Return the digests that all `nodes` have, without a conflict or an overriding command."""
        served = []
        for node in nodes:
            if (file := self._revisions.files.get(node)) is None:
                return set()
            refused = set(map(consumer_label, self._consumers_by_node.get(node, ())))
            served.append({digest for label, digest in file.tables if label not in refused})
        return set.intersection(*served) - self._overridden if served else set()

    def on_file_loaded(
        self,
        node: str,
        tables: Iterable[ConsumerDefinition],
        previous: MemberFile | None,
        in_force: Mapping[str, ConsumerDefinition],
        served_before_revisions: Container[str] | None,
    ) -> None:
        """Find the conflicts of a file that the revision table has just recorded.

        For a member whose previous file is from an older format, only the labels in
        `served_before_revisions` are overridden. That format does not record whether a command or
        this member's own edit overrode the other members' tables.
        """
        files = self._revisions.files
        digests, loaded = dict(files[node].tables), dict(previous.tables if previous else ())
        conflicts = set()
        for table in tables:
            label = consumer_label(table.name)
            if served_before_revisions is not None:
                is_overridden = label in served_before_revisions
            elif loaded.get(label) == digests[label]:
                is_overridden = not self.has(node, table.name)  # loading it again decides nothing
            else:
                is_overridden = digests[label] in self._overridden
            if not is_overridden and drops_promised_messages(table, in_force.get(table.name)):
                conflicts.add(table.name)
        self._consumers_by_node[node] = conflicts

    def forget_uncontradicted_commands(self) -> None:
        """Keep an override only while a member has the table. After a restore, none is known yet."""
        if files := self._revisions.files:
            self._overridden &= {digest for each in files.values() for _, digest in each.tables}

    def on_command(self, consumer: str, nodes: Iterable[str] | None = None) -> None:
        """Let a command that names `consumer` override its table on `nodes`; by default, on all."""
        for node in self._revisions.files if nodes is None else nodes:
            self._overridden |= self._end_conflict(node, consumer)

    def on_filter_edited(self, consumer: str) -> None:
        """Let a file's new filter override the other members' tables, and earlier commands."""
        for node in self._revisions.files:
            self._overridden -= self._end_conflict(node, consumer)

    def _end_conflict(self, node: str, consumer: str) -> set[bytes]:
        """Return the digest of the member's table, if it has one."""
        self._consumers_by_node.get(node, set()).discard(consumer)
        digest = self._revisions.digests_of(node).get(consumer_label(consumer))
        return set() if digest is None else {digest}

    def forget_member(self, node: str) -> None:
        self._consumers_by_node.pop(node, None)

    def snapshot_state(self) -> SnapshotFields:
        conflicts = [[node, sorted(x)] for node, x in sorted(self._consumers_by_node.items()) if x]
        return [conflicts, sorted(self._overridden)]

    def restore(self, snapshot: RevisionsSnapshot) -> None:
        self._consumers_by_node = {node: set(names) for node, names in snapshot.conflicts}
        self._overridden = set(snapshot.overridden)
