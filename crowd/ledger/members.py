"""Replicated cluster membership: voters, learners and their addresses.

Members change one at a time (Raft dissertation, section 4.1). ``crowd.raft`` proposes the changes
and decides when they take effect in elections.

Invariant: a change is applied only if it names the index of the previous change. Of two concurrent
proposals only one succeeds, so the membership is never more than one change away from what the
proposer saw.

Invariant: after bootstrap there is at least one voter, and at most `MEMBERS_MAX` members.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from crowd.ledger.snapshot_header import SnapshotFields, require_consistent_snapshot
from crowd.model.command import (
    MEMBERS_MAX,
    AddMember,
    DemoteVoter,
    Index,
    PromoteLearner,
    RemoveMember,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from crowd.ledger.snapshot_header import MembershipSnapshot
    from crowd.model.command import Member


MembershipChange = AddMember | PromoteLearner | DemoteVoter | RemoveMember

MEMBERSHIP_BYTES_MAX: Final = 6 << 10
"""Maximum size of the membership, which the journal stores in its metadata file with the vote."""

MEMBER_BYTES: Final = 40
"""Bytes per member besides name and address: journal id, index and CBOR overhead."""


def membership_size_bytes(addresses: Mapping[str, str]) -> int:
    """Estimate the stored size of a membership, given as addresses by member name."""
    texts = (len(text.encode()) for pair in addresses.items() for text in pair)
    return sum(texts) + MEMBER_BYTES * len(addresses)


class MemberState(msgspec.Struct, frozen=True, gc=False):
    """A cluster member's address and voting status.

    ``journal_id`` is 16 bytes for a voter and empty for a learner. ``since`` is the index of the
    entry that added it. Newer members dial older ones, because only the newer member is certain to
    know the other's address.
    """

    address: str
    journal_id: bytes
    since: Index

    @property
    def is_voter(self) -> bool:
        return bool(self.journal_id)


class MemberTable:
    """The replicated cluster membership: voters and learners by name.

    ``index`` is the log index of the last change, initially the bootstrap entry.
    """

    def __init__(self) -> None:
        self.states: dict[str, MemberState] = {}
        self.index = Index(0)

    def bootstrap(
        self,
        voters: Iterable[Member],
        log_index: Index,
        learner_names_and_addresses: Iterable[tuple[str, str]] = (),
    ) -> None:
        """Set a new cluster's members, as defined by the entry at `log_index`."""
        self.states = {
            member.name: MemberState(member.address, member.journal_id, log_index)
            for member in voters
        }
        for name, address in learner_names_and_addresses:
            self.states.setdefault(name, MemberState(address, b"", log_index))
        self.index = log_index

    def try_apply_change(self, command: MembershipChange, index: Index) -> bool:
        """Apply the membership change at `index` and return whether it had an effect."""
        if command.after != self.index:
            return False
        known = self.states.get(command.name)
        if isinstance(command, RemoveMember):
            if known is None or self._is_last_voter(command.name):
                return False
            del self.states[command.name]
        else:
            changed = self._member_after_change(command, index)
            if changed is None or changed == known:
                return False
            self.states[command.name] = changed
        self.index = index
        return True

    def _member_after_change(
        self, command: AddMember | PromoteLearner | DemoteVoter, index: Index
    ) -> MemberState | None:
        """Return a member's new state, or None if `command` is not allowed."""
        current = self.states.get(command.name)
        if isinstance(command, AddMember):
            if not self._fits_size_limits(command):
                return None
            return replace(current or MemberState("", b"", index), address=command.address)
        if current is None:
            return None
        if isinstance(command, PromoteLearner):
            # Replacing a voter's journal would be two changes in one.
            return None if current.is_voter else replace(current, journal_id=command.journal_id)
        return None if self._is_last_voter(command.name) else replace(current, journal_id=b"")

    def _fits_size_limits(self, command: AddMember) -> bool:
        addresses = {name: state.address for name, state in self.states.items()}
        addresses[command.name] = command.address
        return (
            len(addresses) <= MEMBERS_MAX
            and membership_size_bytes(addresses) <= MEMBERSHIP_BYTES_MAX
        )

    def _is_last_voter(self, name: str) -> bool:
        return [n for n, state in self.states.items() if state.is_voter] == [name]

    def snapshot_state(self) -> SnapshotFields:
        members = sorted(self.states.items())
        return [
            self.index,
            [[name, one.address, one.journal_id, one.since] for name, one in members],
        ]

    def restore(self, snapshot: MembershipSnapshot, *, is_bootstrapped: bool) -> None:
        self.index = snapshot.index
        self.states = {
            m.name: MemberState(m.address, m.journal_id, m.since) for m in snapshot.members
        }
        voters = [state for state in self.states.values() if state.is_voter]
        require_consistent_snapshot(
            all(len(voter.journal_id) == 16 for voter in voters),
            all(0 < member.since <= snapshot.index for member in self.states.values()),
            bool(voters) == bool(self.states) == (snapshot.index > 0) == is_bootstrapped,
            part="members",
        )
