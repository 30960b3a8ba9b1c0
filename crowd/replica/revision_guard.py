"""What the leader logs for a member's file, where the rule of log format 5 falls short. No I/O.

That rule (`crowd.ledger.revisions`) cannot change, because every release must apply the log alike.
So the leader corrects four of its results, with entries that the format already has:

- **Half of a move.** The rule decides each table alone. If a file moves messages between two
  filters, and only the narrower one applies, neither consumer gets what other members accept.
  The leader logs such a file with `PARTIAL_SHAPE`. That begins a rollout, which keeps those messages
  as dead letters. The member then logs its file again, without any edit.
- **A repeated edit.** A command gives no version a number. After a rollback by a command, the edit
  therefore looks superseded forever. If a member goes from the definition in force to that edit, it
  has missed nothing, and the leader defines the consumer.
- **A table that returns** (log format 6). It is ignored while any member, even an absent one, has a later version.
  Once a majority has it in a new file, or reloads an earlier one in place of the one in force, the
  leader logs that file with the definition in force in its place, unless the table has an unsafe
  option, or a restart narrows its filter. The member's next attempt is then an ordinary rollback,
  which keeps the others' routes.
- **A rollback that nobody requested.** Undoing a lost member's filter restores a whole table, which
  may delete dead letters. The leader defines that table with the longer retention instead.

After a definition, the member's next attempt logs its file.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from crowd.ledger.conflicts import undelivered_paths
from crowd.ledger.filter_history import may_exclude_more
from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import unsafe_options, with_longer_retention
from crowd.model.command import (
    COMMAND_HISTORY_SINCE,
    NO_FILE_HASH,
    AddMember,
    ApplyConfig,
    RemoveConsumer,
    RemoveMember,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from crowd.ledger import Ledger
    from crowd.ledger.revisions import RevisionPlan
    from crowd.model.command import Command, ProposeRevision
    from crowd.model.definition import ConsumerDefinition

    Tables = tuple[ConsumerDefinition, ...]
    TablesByName = Mapping[str, ConsumerDefinition]

PARTIAL_SHAPE: Final = b"partial"
"""A ``message_shape`` that no file has."""

DecidesTables = ApplyConfig | RemoveConsumer | AddMember | RemoveMember


def command_for_revision(
    proposal: ProposeRevision,
    ledger: Ledger,
    unapplied: Iterable[Command],
    *,
    is_sender_behind: bool,
) -> ApplyConfig | None:
    """Return what to log for `proposal`, or None while `unapplied` entries may change its effect.

    `is_sender_behind` means that the member checked its file before it knew the last such entry, or
    the messages that the file would discard. It checks the file again once it does, and may propose it again.
    """
    if ledger.is_void_revision(proposal):
        return proposal
    pending = [each for each in unapplied if isinstance(each, DecidesTables)]
    in_force = {each.definition.name: each.definition for each in ledger.non_replay_consumers()}
    tables = {each.name: each for each in proposal.consumers}
    possible = [x for each in pending if isinstance(each, ApplyConfig) for x in each.consumers]
    if all(tables.get(each.name, each) == each for each in (*in_force.values(), *possible)):
        return proposal
    if pending or is_sender_behind:
        return None
    plan = ledger.plan_revision(proposal)
    if defined := _safe_rollbacks(plan, in_force) or _repeated_edits(proposal, plan, ledger):
        return ApplyConfig(proposal.node, NO_FILE_HASH, (), defined)
    if returning := _returning_tables(proposal, plan, ledger, in_force):
        consumers = tuple(in_force[x.name] if x in returning else x for x in proposal.consumers)
        return replace(proposal, consumers=consumers)
    has_gap = _is_half_of_a_move(proposal, plan.changes.consumers, in_force)
    return replace(proposal, message_shape=PARTIAL_SHAPE) if has_gap else proposal


def _is_half_of_a_move(proposal: ProposeRevision, applied: Tables, in_force: TablesByName) -> bool:
    stored = {each.path for each in proposal.routes}
    narrower = [each for each in applied if may_exclude_more(in_force.get(each.name, each), each)]
    paths = {path for each in narrower for path in each.subscribed_paths(stored)}
    unapplied = {*proposal.consumers} - {*applied}
    return any(undelivered_paths(each, in_force.get(each.name), paths) for each in unapplied)


def _repeated_edits(proposal: ProposeRevision, plan: RevisionPlan, ledger: Ledger) -> Tables:
    """Return the tables to define. One that drops more ends promises, so it waits for all members."""
    if not plan.ignored_edits:
        return ()
    revisions, edits = ledger.revisions, (*plan.ignored_edits, *plan.changes.consumers)
    others = ledger.members.keys() - {proposal.node}
    if all(x in revisions.files and not revisions.differing_tables(x, edits) for x in others):
        return edits
    if proposal.reloaded_after != revisions.last_number:
        return ()
    return tuple(x for x in plan.ignored_edits if not ledger.effects_of_command(x).drops_more)


def _returning_tables(
    proposal: ProposeRevision, plan: RevisionPlan, ledger: Ledger, in_force: TablesByName
) -> Tables:
    if ledger.format < COMMAND_HISTORY_SINCE:
        return ()  # a member of 0.5.0 would not log its file again, and serve unrecorded promises
    revisions = ledger.revisions
    previous, known = revisions.files.get(proposal.node), revisions.history.get(proposal.file_hash)
    if not (
        previous and previous.journal_id == proposal.journal_id and known and revisions.in_force
    ):
        return ()
    holders = 1 + sum(each.file_hash == known.file_hash for each in revisions.files.values())
    is_reload = proposal.reloaded_after == revisions.last_number
    is_rollback = is_reload and revisions.in_force.file_hash in {
        previous.file_hash,
        known.file_hash,
    }
    if not (known.number > revisions.in_force.number or is_rollback) or 2 * holders <= len(
        ledger.members
    ):
        return ()
    decided = {*dict(previous.tables), *plan.applied_labels, *plan.agreeing_labels}
    returning = (x for x in proposal.consumers if consumer_label(x.name) not in decided)
    return tuple(
        each
        for each in returning
        if (current := in_force.get(each.name))
        and not revisions.is_from_command(current)
        and not unsafe_options(current, each)
        and (is_rollback or not may_exclude_more(current, each))
    )


def _safe_rollbacks(plan: RevisionPlan, in_force: TablesByName) -> Tables:
    safe = tuple(with_longer_retention(x, in_force[x.name]) for x in plan.unrequested)
    return () if safe == tuple(plan.unrequested) else safe
