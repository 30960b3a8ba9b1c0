"""The leader's guard for a file of which the ledger would apply only some tables. No I/O.

The ledger decides each table alone, but one edit can move messages between two of them:

    1. Member c misses an edit of the consumer "eu".
    2. c starts with a file that moves a country from the filter of "world" to that of "eu".
    3. Only "world" applies, so neither consumer gets what a and b accept for that country.

Invariant: such a file begins a rollout, which keeps those messages as dead letters. Log format 5
begins one for a file that stores messages in another way than the members' files. So the leader
logs it with `PARTIAL_SHAPE`, and its member then logs it again, without any edit.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from crowd.ledger.conflicts import undelivered_paths
from crowd.ledger.filter_history import may_exclude_more
from crowd.model.command import ApplyConfig, RemoveConsumer
from crowd.replica.applier import MembershipChange

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.ledger import Ledger
    from crowd.model.command import Command, ProposeRevision

PARTIAL_SHAPE: Final = b"partial"
"""A ``message_shape`` that no file has."""

_DecidesTables = ApplyConfig | RemoveConsumer | MembershipChange


def revision_to_append(
    proposal: ProposeRevision, ledger: Ledger, unapplied: Iterable[Command] | None
) -> ProposeRevision | None:
    """Return what to log for `proposal`, or None while other entries may change its effect.

    `unapplied` are the commands that precede it in the log, or None if they are unknown.
    """
    if len(proposal.consumers) <= 1:
        return proposal
    if unapplied is None:
        return None
    pending = [each for each in unapplied if isinstance(each, _DecidesTables)]
    in_force = {each.definition.name: each.definition for each in ledger.non_replay_consumers()}
    possible = [x for each in pending if isinstance(each, ApplyConfig) for x in each.consumers]
    tables = {each.name: each for each in proposal.consumers}
    narrower = {
        each.name
        for each in (*in_force.values(), *possible)
        if may_exclude_more(each, tables.get(each.name, each))
    }
    if narrower and pending:
        return None
    applied = ledger.plan_revision(proposal).changes.consumers
    stored = {each.path for each in proposal.routes}
    narrowed = {path for each in applied if each.name in narrower for path in each.routes or stored}
    has_gap = any(
        undelivered_paths(table, in_force.get(table.name), narrowed)
        for table in proposal.consumers
        if table not in applied
    )
    return replace(proposal, message_shape=PARTIAL_SHAPE) if has_gap else proposal
