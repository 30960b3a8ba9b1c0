"""Leader lease for delivery, which ensures that two leaders never deliver at once (invariant I4)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from crowd.replica.components import RaftEngineInterface

DELIVERY_LEASE_S: Final = 0.5
"""A delivery may start only if a quorum acknowledged a heartbeat that was sent this recently."""
NEW_LEADER_WAIT_S: Final = 0.55
"""Time a newly elected leader waits before delivering. Each of its voters last responded to the
previous leader before voting, so that leader's lease has expired by then, even if it is
partitioned. The excess over `DELIVERY_LEASE_S` allows for clock drift."""


class DeliveryLease:
    def __init__(self, replica: RaftEngineInterface) -> None:
        self._replica = replica
        self._expires_s = float("-inf")

    def is_valid(self) -> bool:
        """Return whether this node is the leader and may start a delivery now."""
        replica = self._replica
        now_s = replica.clock.seconds()
        if now_s >= self._expires_s:
            self._expires_s = replica.raft.last_quorum_contact_s() + DELIVERY_LEASE_S
        return (
            replica.is_leading
            and not replica.is_transferring  # the successor may win before the next tick
            and now_s - replica.raft.leader_since_s >= NEW_LEADER_WAIT_S
            and now_s < self._expires_s
        )

    def invalidate(self) -> None:
        """Force the leader's lease to be recomputed, because the term or the voters changed."""
        self._expires_s = float("-inf")
