"""Operator actions on the cluster: validate and propose membership and format changes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from crowd.admin.ops.proposals import require_cluster_bootstrapped
from crowd.ledger import MEMBERSHIP_BYTES_MAX, membership_size_bytes
from crowd.model.command import MEMBERS_MAX, UpgradeLogFormat
from crowd.model.errors import ChangeRefusedError, UnknownMemberError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from crowd.ledger import Ledger
    from crowd.ledger.members import MemberState
    from crowd.replica.engine import RaftEngine


@dataclass(frozen=True)
class MemberAdmin:
    """Proposes membership changes and log format upgrades. Reactor thread only.

    Methods return as soon as the change is proposed; the node's status shows whether it took
    effect. A change is rejected here if it could never take effect, or would leave no quorum of
    voters reachable. The ledger validates it again when it applies the entry.
    """

    engine: RaftEngine

    def add_member(self, name: str, address: str) -> None:
        """Propose adding a member or changing its address. Raises ChangeRefusedError."""
        members = self._get_members_or_raise()
        if name not in members and len(members) >= MEMBERS_MAX:
            raise ChangeRefusedError(
                f"the cluster already has {len(members)} members, which is the maximum; remove one first"
            )
        for other, member in members.items():
            if other != name and member.address == address:
                raise ChangeRefusedError(f"the address {address} is already used by member {other}")
        addresses = {other: member.address for other, member in members.items()} | {name: address}
        size_bytes = membership_size_bytes(addresses)
        if size_bytes > MEMBERSHIP_BYTES_MAX:
            raise ChangeRefusedError(
                f"the members' names and addresses would total {size_bytes:,} bytes, but the "
                f"limit is {MEMBERSHIP_BYTES_MAX:,}; use shorter ones"
            )
        self.engine.reconfiguration.add_member(name, address)

    def remove_member(self, name: str) -> None:
        """Propose removing a member. Raises UnknownMemberError or ChangeRefusedError."""
        members = self._get_members_or_raise()
        if name not in members:
            names = ", ".join(sorted(members))
            raise UnknownMemberError(f"member {name} does not exist; current members: {names}")
        left = {other for other, member in members.items() if member.is_voter} - {name}
        if not left:
            raise ChangeRefusedError(f"cannot remove {name}: it is the last voting member")
        reachable = {other for other in left if self.engine.membership.is_voter(other)}
        if members[name].is_voter and len(reachable) <= len(left) // 2:
            raise ChangeRefusedError(
                f"removing {name} would lose the quorum: only {len(reachable)} of the {len(left)} "
                "remaining voters would be reachable; start or remove the unreachable voters first"
            )
        self.engine.reconfiguration.remove_member(name)

    def upgrade_log_format(self) -> int:
        """Propose the newest log format that this node supports; return its version.

        Raises ChangeRefusedError if a member does not support it. The proposal is abandoned if such
        a member appears later.
        """
        engine, formats = self.engine, self.engine.formats
        require_cluster_bootstrapped(engine.ledger)
        command = UpgradeLogFormat(formats.newest)
        if reason := formats.rejection_reason(command):
            raise ChangeRefusedError(reason)

        def is_finished(ledger: Ledger) -> bool:
            return ledger.format >= command.version or bool(
                formats.describe_upgrade_blockers(command.version)
            )

        engine.housekeeper.propose_until("format", is_finished, lambda: command)
        return command.version

    def _get_members_or_raise(self) -> Mapping[str, MemberState]:
        if not self.engine.member.peers:
            raise ChangeRefusedError(
                "this is a single-node cluster; changing members requires a [cluster] section in the configuration file"
            )
        require_cluster_bootstrapped(self.engine.ledger)
        return self.engine.ledger.members
