"""Numbered configuration revisions, and the rule by which a member's file changes the cluster.

Every member logs its complete file with `ProposeRevision`. A file that the cluster has not seen gets
the next number. A *version* is one content of a table, and has the number of the revision that last
put it in force. Only tables that differ from the member's previous file are *edits*:

    edit to                      by a reload   by a restart
    a new version                applies       applies unless the member had missed an edit
    an earlier version           applies       applies once a majority has it, or no member a later one
    a later, superseded version  ignored       ignored

Invariant: an outdated file never replaces a definition. For example:

    1. Members a, b and c have revision 1. While c is down, a and b load 2 and then 3.
    2. c starts with revision 2. That is later than its previous file, but superseded: no change.
    3. a restarts with revision 2, which is earlier than its 3. Now a majority has it, so this is a
       rollback, and the file comes into force as revision 4.

A reload that another revision overtook, as in a partition, counts as a restart.
Even by a reload, a member that missed an edit needs a majority for a new version with another URL or
a narrower filter, which may be left from its outdated table. For other options, and for an earlier
version, the member proposes its reload as a restart instead (`crowd.ledger.table_changes`).
A table that returns to a file, as after a truncation, is ignored if a member has a later version.
From log format 6 on, a consumer's removal counts as such a version: restarts with the earlier table, and
any edit on a member that missed its deletion, recreate the consumer only as a majority.
A member on a new disk has no previous file, so it only adds what the cluster never had. The exception
is a narrower filter that only its lost disk had. If it returns with the table that all others still
serve, that is a rollback: no file is left that could undo the edit. The same holds for any member's
file once the members that had the filter are removed. From log format 6 on, it does not hold for a
table that a command has replaced.
A member's first revision counts as having missed every table that another revision has applied.
The leader corrects some results (`crowd.replica.revision_guard`).
See docs/internals/decisions/0023-configuration-revisions.md.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from crowd.config.codec import decode_consumer
from crowd.ledger.command_history import CommandHistory
from crowd.ledger.filter_history import (
    lifts_condition,
    may_exclude_more,
    may_rely_on_requirements,
)
from crowd.ledger.filter_rollouts import FilterRollouts, StoredRoutes, may_depend_on_new_file
from crowd.ledger.snapshot_header import (
    REVISIONS_MAX,
    TABLE_VERSIONS_MAX,
    MemberFile,
    Revision,
    SnapshotFields,
    require_consistent_snapshot,
)
from crowd.model.codec import pack
from crowd.model.command import (
    COMMAND_HISTORY_SINCE,
    VARIABLES_MAX,
    ApplyConfig,
    ProposeDetailedRevision,
)
from crowd.model.definition import definition_as_cbor_values

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Iterable, Mapping, Sequence

    from crowd.ledger.snapshot_header import RevisionsSnapshot
    from crowd.model.command import ProposeRevision
    from crowd.model.definition import ConsumerDefinition, IdempotencyKeyLimits, RouteDefinition

LIMITS_LABEL: Final = "limits"


def consumer_label(name: str) -> str:
    return f"consumer {name}"


def route_label(path: str) -> str:
    return f"route {path}"


def _may_divert_messages(current: ConsumerDefinition, table: ConsumerDefinition) -> bool:
    """Decide the part of `table_changes.may_lose_messages` that log format 5 enforces."""
    is_moved = decode_consumer(current).urls != decode_consumer(table).urls
    return is_moved or may_exclude_more(current, table)


class DefinitionsInForce(NamedTuple):
    routes: Mapping[str, RouteDefinition]
    consumers: Iterable[ConsumerDefinition]
    removed_names: Iterable[str]
    limits: IdempotencyKeyLimits
    served_by_others: Container[bytes] = ()
    """Digests of the tables that all other members serve, or else the only one, and that no command overrode."""
    files_before_revisions: Collection[bytes] = ()
    """Hashes of the files that members have logged only in an older format."""
    orders_removals: bool = False
    """Whether a consumer's removal counts as a later version of its table."""


class RevisionPlan(NamedTuple):
    """The effect of one `ProposeRevision`. Computing it changes nothing."""

    changes: ApplyConfig
    """The definitions to merge. It names every route of the file."""
    digests: Mapping[str, bytes]
    applied_labels: Sequence[str]
    """The consumers and limits that the file puts in force."""
    agreeing_labels: Sequence[str]
    """Those that already are in force."""
    comes_into_force: bool
    outgoing: Sequence[ConsumerDefinition]
    """The replaced definitions whose filters still apply during the rollout."""
    outdated: Sequence[ConsumerDefinition]
    """The definitions that a minority's edit of an outdated table replaces."""
    ignored_edits: Sequence[ConsumerDefinition]
    """The tables that do not apply, although the member's previous one is in force."""
    unrequested: Sequence[ConsumerDefinition]
    """The tables that apply without an edit, to undo a lost member's filter."""


class RevisionTable:
    """The cluster's recent revisions, and the file that each member last loaded."""

    def __init__(self, rollouts: FilterRollouts) -> None:
        self.rollouts, self.commands = rollouts, CommandHistory()
        self.history: dict[bytes, Revision] = {}
        """Revisions by file hash, oldest first. A rollback gives a file a new number."""
        self.in_force: Revision | None = None
        """The last revision whose edits were all applied."""
        self.files: dict[str, MemberFile] = {}
        self._digests: dict[str, dict[str, bytes]] = {}  # the tables of `files`, for lookups
        self.applied_labels: set[str] = set()
        """The tables of the members' files that a revision has put in force."""
        self._versions: dict[bytes, int] = {}  # by table digest, oldest first

    @property
    def last_number(self) -> int:
        return next(reversed(self.history.values())).number if self.history else 0

    @property
    def has_only_restored_tables(self) -> bool:
        """Whether no member's table has come into force since a restore or recovery.

        Those forget all members, and so all labels. In any other cluster, the first file applies its tables.
        """
        return not self.applied_labels

    def of_member(self, node: str) -> Revision | None:
        file = self.files.get(node)
        return None if file is None else self.history[file.file_hash]

    def baseline_number(self, node: str, journal_id: bytes) -> int:
        """Return the number of the file that a member last logged, or 0 unless it did from this disk."""
        file = self.files.get(node)
        return self.history[file.file_hash].number if file and file.journal_id == journal_id else 0

    def digests_of(self, node: str) -> Mapping[str, bytes]:
        """Return the digests of a member's tables by label, in the file's order; none without a file."""
        return self._digests.get(node, {})

    def differing_tables(self, node: str, consumers: Iterable[ConsumerDefinition]) -> list[str]:
        """Return the names of the `consumers` for which a member's file has another table."""
        digests = self._digests[node]
        return [
            each.name
            for each in consumers
            if digests.get(consumer_label(each.name)) not in {None, digest_consumer(each)}
        ]

    def labels_changed_since_logged(
        self, node: str, consumers: Iterable[ConsumerDefinition]
    ) -> set[str]:
        """Return the labels of the `consumers` that a member's file lacks, or has with another table."""
        tables = {consumer_label(each.name): digest_consumer(each) for each in consumers}
        return {label for label, _ in tables.items() - self.digests_of(node).items()}

    def plan(
        self, proposal: ProposeRevision, definitions: DefinitionsInForce, member_count: int
    ) -> RevisionPlan:
        """Decide which tables of a member's file apply."""
        digests = _digest_tables(proposal)
        edits = _Edits(self, proposal, digests, member_count)
        in_force: dict[str, Any] = {consumer_label(x.name): x for x in definitions.consumers}
        if definitions.routes:  # otherwise the cluster is new, and has only the default limits
            in_force[LIMITS_LABEL] = definitions.limits
        known = in_force.keys() | set(map(consumer_label, definitions.removed_names))
        tables = _replicated_tables(proposal)
        agreeing = [label for label, table in tables.items() if in_force.get(label) == table]
        differing = [label for label, table in tables.items() if in_force.get(label) != table]
        replacing = [x for x in differing if x != LIMITS_LABEL and x in in_force]
        abandoned = {
            label
            for label in replacing
            if digests[label] in definitions.served_by_others
            and (edits.is_first_or_unchanged(label) or edits.previously_had(in_force[label]))
            and may_exclude_more(tables[label], in_force[label])
        }
        proposed = [
            x for x in differing if edits.has(x) or x in abandoned or not edits.has_baseline
        ]
        withheld = {
            label
            for label in replacing
            if edits.is_minority_edit_of_outdated_table(label)
            and not self.version_number(digests[label])
            and _may_divert_messages(in_force[label], tables[label])
        }
        if not edits.has_baseline:
            # A reload before a disk's first revision may precede the command that replaced its table.
            withheld |= {x for x in replacing if digests[x] in self.commands.replaced}
        if definitions.orders_removals:
            removed = (x for x in differing if x not in in_force)
            withheld |= set(filter(edits.may_undo_removal_alone, removed))
        applied = [
            label
            for label in proposed
            if label not in known
            or label in abandoned
            or (label not in withheld and edits.has(label) and edits.may_apply_table(label))
        ]
        is_current = bool(applied) or edits.may_apply_file()
        comes_into_force = self.in_force is None or (applied == proposed and is_current)
        routes = tuple(
            each
            if each.path not in definitions.routes
            or (comes_into_force and edits.has(route_label(each.path)))
            else definitions.routes[each.path]
            for each in proposal.routes
        )
        consumers = tuple(tables[label] for label in applied if label != LIMITS_LABEL)
        keys = proposal.keys if LIMITS_LABEL in applied else None
        changes = ApplyConfig(proposal.node, proposal.file_hash, routes, consumers, keys)
        own = StoredRoutes.of(digests, proposal.message_shape)
        changed = any(
            x != proposal.file_hash for x in definitions.files_before_revisions
        ) or not self._covers_members(own)
        outgoing = [
            in_force[label]
            for label in replacing
            if label in applied
            and may_depend_on_new_file(in_force[label], tables[label], have_routes_changed=changed)
        ]
        outdated = [
            in_force[label]
            for label in replacing
            if label in applied and edits.is_minority_edit_of_outdated_table(label)
        ]
        ignored = [
            tables[x]
            for x in replacing
            if x not in applied and edits.has_baseline and edits.previously_had(in_force[x])
        ]
        unrequested = [tables[x] for x in applied if x in abandoned and not edits.has(x)]
        return RevisionPlan(
            changes, digests, applied, agreeing, comes_into_force, outgoing, outdated, ignored,
            unrequested,
        )  # fmt: skip

    def with_outgoing_exclusions(
        self,
        plan: RevisionPlan,
        message_shape: bytes,
        in_force: Iterable[ConsumerDefinition],
        with_other_requirements: set[str],
    ) -> RevisionPlan:
        """Also begin a rollout for an exclusion that may go with its producer or route (format 6).

        The other members then respond 503, but that does not stop their batches in flight.
        A filter may also rely on its routes' requirements, which `message_shape` omits.
        """
        own, tables = StoredRoutes.of(plan.digests, message_shape), plan.changes.consumers
        new = {each.name: each for each in tables}
        replaced = (x for x in in_force if new.get(x.name, x) != x and x not in plan.outgoing)
        edited = [each for each in replaced if may_rely_on_requirements(each, new[each.name])]
        alters = bool(edited) and any(own.alters(_stored_routes(x)) for x in self.files.values())
        outgoing = (
            each
            for each in edited
            if each.subscribed_among(with_other_requirements)
            or (alters and lifts_condition(each, new[each.name]))
        )
        return plan._replace(outgoing=[*plan.outgoing, *outgoing])

    def covers(self, node: str, other: str) -> bool:
        """Return whether `node` would store each message of the member `other` in the same way."""
        return _stored_routes(self.files[node]).covers(_stored_routes(self.files[other]))

    def _covers_members(self, routes: StoredRoutes) -> bool:
        return all(routes.covers(_stored_routes(each)) for each in self.files.values())

    def record_source(
        self, table: ConsumerDefinition, log_format: int, *, is_command: bool
    ) -> None:
        """Note whether a command or a file defines a consumer. A replay has no table."""
        if log_format < COMMAND_HISTORY_SINCE or decode_consumer(table).replay.of:
            return
        label, digest = consumer_label(table.name), digest_consumer(table)
        if is_command:
            tables = (each[label] for each in self._digests.values() if label in each)
            self.commands.on_command(table.name, digest, tables)
        else:
            self.commands.on_file_applied(table.name, digest)

    def forget_obsolete_commands(self, consumers: Iterable[str]) -> None:
        self.commands.keep_only(consumers, self._digests.values())

    def is_replaced_by_command(self, table: ConsumerDefinition) -> bool:
        return digest_consumer(table) in self.commands.replaced

    def record_command(self, old: ConsumerDefinition | None, new: ConsumerDefinition) -> None:
        """Update the rollouts for a command that defines a consumer."""
        self.rollouts.on_command(new.name)
        if old is not None and (behind := self.members_awaited_after_command(old, new)):
            self.rollouts.begin(old, behind)

    def members_awaited_after_command(
        self, old: ConsumerDefinition, new: ConsumerDefinition
    ) -> list[str]:
        """Return the members of the rollout that a command begins, if it begins one."""
        holders = self.files_with(new)
        behind = [node for node in self.files if self.differing_tables(node, [new])]
        changed = not all(self._covers_members(_stored_routes(each)) for each in holders)
        begins = holders and may_depend_on_new_file(old, new, have_routes_changed=changed)
        return behind if begins else []

    def files_with(self, consumer: ConsumerDefinition) -> list[MemberFile]:
        label, digest = consumer_label(consumer.name), digest_consumer(consumer)
        return [x for node, x in self.files.items() if self._digests[node].get(label) == digest]

    def routes_digests(self) -> dict[str, str]:
        return {node: _stored_routes(self.files[node]).digest for node in sorted(self.files)}

    def record(self, proposal: ProposeRevision, plan: RevisionPlan, log_time_us: int) -> None:
        """Record a member's file, once the definitions of its `plan` are merged."""
        revision = self.history.get(proposal.file_hash)
        changes_cluster = plan.comes_into_force or plan.applied_labels
        if revision is None or (changes_cluster and revision.number < self.last_number):
            revision = Revision(
                self.last_number + 1, proposal.file_hash, proposal.node, log_time_us,
                proposal.variables, proposal.has_routes,
            )  # fmt: skip
            self.history.pop(revision.file_hash, None)
            self.history[revision.file_hash] = revision
        if plan.comes_into_force:
            self.in_force = revision
        for label in plan.agreeing_labels:
            # An operator's command may have put this version in force, unlike a later one.
            if plan.digests[label] not in self._versions or plan.comes_into_force:
                self._number_version(plan.digests[label], revision.number)
        for label in plan.applied_labels:
            self._number_version(plan.digests[label], revision.number)
        self.files[proposal.node] = MemberFile(
            proposal.file_hash, proposal.journal_id, proposal.variables, proposal.has_routes,
            tuple(plan.digests.items()), proposal.message_shape,
        )  # fmt: skip
        self._digests[proposal.node] = dict(plan.digests)
        if isinstance(proposal, ProposeDetailedRevision):
            self._update_variables(revision)
        self.applied_labels.update(plan.applied_labels)
        self._forget_unused_labels()
        self._forget_oldest()

    def _update_variables(self, revision: Revision) -> None:
        """Follow an edit between a value and its variable, which makes no revision (log format 6).

        A restore deletes the members' files, and then only the revision in force has their variables.
        """
        files = (x for x in self.files.values() if x.file_hash == revision.file_hash)
        names = sorted({name for each in files for name in each.variables})
        updated = msgspec.structs.replace(revision, variables=tuple(names[:VARIABLES_MAX]))
        self.history[revision.file_hash] = updated
        if self.in_force == revision:
            self.in_force = updated

    @property
    def set_variables(self) -> set[str]:
        """The environment variables that have a value on a member or, after a restore, had one."""
        files = self.files.values() or ([self.in_force] if self.in_force else [])
        return {name for each in files for name in each.variables}

    def record_rollouts(self, plan: RevisionPlan, nodes: Collection[str], log_time_us: int) -> None:
        """Update the rollouts after `record`. `nodes` have logged a file, in any format."""
        for replaced in plan.outgoing:
            self.rollouts.begin(replaced, nodes)
        in_force = {x: plan.digests[x] for x in (*plan.applied_labels, *plan.agreeing_labels)}

        def has_no_other_table(node: str, consumer: str) -> bool:
            label, file = consumer_label(consumer), self._digests.get(node)
            return file is not None and file.get(label) in {None, in_force.get(label)}

        self.rollouts.advance(has_no_other_table, log_time_us)

    def forget_member(self, node: str) -> None:
        self.files.pop(node, None)
        self._digests.pop(node, None)
        self.rollouts.advance(lambda member, _: member == node)
        self._forget_unused_labels()

    def _forget_unused_labels(self) -> None:
        self.applied_labels &= {label for each in self.files.values() for label, _ in each.tables}

    def version_number(self, digest: bytes | None) -> int:
        """Return the last revision in which a table had this digest and was in force, or 0."""
        return self._versions.get(digest or b"", 0)

    def is_from_command(self, in_force: ConsumerDefinition) -> bool:
        """Before log format 6, that shows only if it has no number, or a lower one than a member's table."""
        if in_force.name in self.commands.defined:
            return True
        label = consumer_label(in_force.name)
        numbers = [self.version_number(x.get(label)) for x in self._digests.values()]
        return self.version_number(digest_consumer(in_force)) < max([1, *numbers])

    def was_in_force(self, table: ConsumerDefinition) -> bool:
        return self.was_digest_in_force(digest_consumer(table))

    def names_that_had(self, table: ConsumerDefinition, names: Iterable[str]) -> set[str]:
        """Return those of `names` under which `table` was in force."""
        # The name is the first field. Encoding the others once makes a loop over pairs affordable.
        head, _, rest = pack(definition_as_cbor_values(table)).partition(pack(table.name))
        return {x for x in names if _digest_bytes(head + pack(x) + rest) in self._versions}

    def was_digest_in_force(self, table_digest: bytes) -> bool:
        return table_digest in self._versions

    def _number_version(self, digest: bytes, number: int) -> None:
        self._versions.pop(digest, None)
        self._versions[digest] = number

    def _forget_oldest(self) -> None:
        while len(self._versions) > TABLE_VERSIONS_MAX:
            del self._versions[next(iter(self._versions))]
        if len(self.history) > REVISIONS_MAX:
            in_use = {each.file_hash for each in self.files.values()}
            del self.history[next(each for each in self.history if each not in in_use)]

    def snapshot_state(self) -> SnapshotFields:
        state = [
            list(self.history.values()),
            self.in_force,
            sorted(self.files.items()),
            list(self._versions.items()),
            sorted(self.applied_labels),
        ]
        return list(msgspec.to_builtins(state, builtin_types=(bytes,)))

    def restore(self, snapshot: RevisionsSnapshot, member_names: set[str]) -> None:
        self.history = {each.file_hash: each for each in snapshot.history}
        self.in_force, self.files = snapshot.in_force, dict(snapshot.files)
        self._digests = {node: dict(each.tables) for node, each in snapshot.files}
        self._versions = dict(snapshot.versions)
        self.applied_labels = set(snapshot.applied_labels)
        self.rollouts.restore(snapshot)
        self.commands.restore(snapshot)
        numbers = [each.number for each in snapshot.history]
        require_consistent_snapshot(
            numbers == sorted(set(numbers)),
            (self.in_force is None) == (not numbers),
            self.files.keys() <= member_names,
            all(member_names >= set(x.members) for _, each in snapshot.rollouts for x in each),
            all(each.file_hash in self.history for each in self.files.values()),
            all(number <= self.last_number for number in self._versions.values()),
            part="configuration revisions",
        )


def _stored_routes(file: MemberFile) -> StoredRoutes:
    return StoredRoutes.of(dict(file.tables), file.message_shape)


class _Edits:
    """The differences between a member's file and its previous one, in the cluster's order."""

    def __init__(
        self,
        table: RevisionTable,
        proposal: ProposeRevision,
        digests: Mapping[str, bytes],
        member_count: int,
    ) -> None:
        self._table, self._proposal, self._digests = table, proposal, digests
        self._member_count = member_count
        self._others = [each for node, each in table.files.items() if node != proposal.node]
        self._other_digests = [dict(each.tables) for each in self._others]
        previous = table.files.get(proposal.node)
        self.has_baseline = previous is not None and previous.journal_id == proposal.journal_id
        self._previous = {} if previous is None else dict(previous.tables)
        self._labels = set(proposal.edited)
        if self.has_baseline:
            self._labels = {x for x, digest in digests.items() if self._previous.get(x) != digest}
        if not (self.has_baseline or self._labels):
            self._previous_number = 0  # nothing shows that the file is a rollback
        elif previous is None:
            self._previous_number = table.last_number + 1
        else:
            self._previous_number = self._file_number(previous.file_hash)

    def has(self, label: str) -> bool:
        return label in self._labels

    def is_first_or_unchanged(self, label: str) -> bool:
        """Return whether the member had no file before, or one with the same table."""
        is_first = self._proposal.node not in self._table.files
        return is_first or self._previous.get(label) == self._digests[label]

    def previously_had(self, table: ConsumerDefinition) -> bool:
        """Return whether the member's previous file had this table, even on another disk."""
        digest = digest_consumer(table)
        return self._previous.get(consumer_label(table.name)) == digest

    def is_minority_edit_of_outdated_table(self, label: str) -> bool:
        """Return whether a minority has the table, and another member replaced its predecessor."""
        number, digest = self._table.version_number, self._digests[label]
        others = [each.get(label) for each in self._other_digests]
        if not self.has_baseline:
            return False
        is_outdated = max(map(number, others), default=0) > number(self._previous.get(label))
        return is_outdated and 2 * (1 + others.count(digest)) <= self._member_count

    def may_undo_removal_alone(self, label: str) -> bool:
        """Return whether a minority has a removed consumer's table, which may be left from an outdated file."""
        digest, table = self._digests[label], self._table
        others = [each.get(label) for each in self._other_digests]
        is_restart = self._proposal.reloaded_after != table.last_number
        missed_deletion = label in self._previous and None in others
        is_doubtful = missed_deletion or (is_restart and table.was_digest_in_force(digest))
        return is_doubtful and 2 * (1 + others.count(digest)) <= self._member_count

    def may_apply_table(self, label: str) -> bool:
        number = self._table.version_number
        previous = self._previous.get(label)
        old = self._previous_number if previous is None else number(previous)
        if self._proposal.node not in self._table.files and label in self._table.applied_labels:
            old = 0  # the member was edited before it joined, and so perhaps before that revision
        others = [number(each.get(label)) for each in self._other_digests]
        new = number(self._digests[label])
        if self.has_baseline and previous is None and 0 < new < max(others, default=0):
            return False  # nothing shows that this member ever had the later version
        return self._may_apply(old, new, others)

    def may_apply_file(self) -> bool:
        new = self._file_number(self._proposal.file_hash)
        others = [self._file_number(each.file_hash) for each in self._others]
        in_force = self._table.in_force
        if self.has_baseline and new == self._previous_number:
            return False  # the same file again, whose edits may not have been applied
        is_newest = not new or in_force is None or new > in_force.number
        return is_newest or self._may_apply(self._previous_number, new, others)

    def _file_number(self, file_hash: bytes) -> int:
        revision = self._table.history.get(file_hash)
        return 0 if revision is None else revision.number

    def _may_apply(self, old: int, new: int, others: Sequence[int]) -> bool:
        """Decide an edit from version `old` to `new`, which is 0 if it was never in force."""
        if new and new >= old:
            return False  # the member is catching up, and the cluster has moved on
        if self._proposal.reloaded_after == self._table.last_number:
            return True
        latest = max(others, default=0)
        if not new:
            # The edit may predate the one that this member missed. If it does not, a member that
            # missed nothing will apply it.
            return latest <= old
        return latest <= new or 2 * (1 + others.count(new)) > self._member_count


def _replicated_tables(proposal: ProposeRevision) -> dict[str, Any]:
    tables: dict[str, ConsumerDefinition | IdempotencyKeyLimits]
    tables = {consumer_label(each.name): each for each in proposal.consumers}
    return tables if proposal.keys is None else {**tables, LIMITS_LABEL: proposal.keys}


def _digest_tables(proposal: ProposeRevision) -> dict[str, bytes]:
    """Digest each table's encoding in the log, which no later release changes."""
    values = {consumer_label(x.name): definition_as_cbor_values(x) for x in proposal.consumers}
    if proposal.keys is not None:
        values[LIMITS_LABEL] = msgspec.to_builtins(proposal.keys)
    return digest_routes(proposal.routes) | {x: _digest(value) for x, value in values.items()}


def digest_consumer(table: ConsumerDefinition) -> bytes:
    return _digest(definition_as_cbor_values(table))


def digest_routes(routes: Iterable[RouteDefinition]) -> dict[str, bytes]:
    return {route_label(each.path): _digest(definition_as_cbor_values(each)) for each in routes}


def _digest(value: object) -> bytes:
    return _digest_bytes(pack(value))


def _digest_bytes(encoded: bytes) -> bytes:
    return hashlib.sha256(encoded).digest()[:16]
