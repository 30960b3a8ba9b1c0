"""Reports two members that reach this node, but not each other.

Both are ready while a third one leads, so a rolling restart would continue, and lose the quorum.
"""

from __future__ import annotations

from itertools import combinations
from typing import TYPE_CHECKING, Final

from crowd.node.alerts import Alert

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Mapping

    from crowd.replica.engine import RaftEngine

RECONNECT_S: Final = 5.0
"""How long a connection may be missing after a start or a disconnection before it counts."""


def unreachable_members(engine: RaftEngine, started_s: float, now_s: float) -> tuple[str, ...]:
    return tuple(
        name
        for name in engine.membership.member_names
        if not engine.membership.is_connected(name)
        and now_s - engine.peers.disconnected_at_s.get(name, started_s) >= RECONNECT_S
    )


def separated_member_alerts(unreachable: Mapping[str, Container[str]]) -> Iterator[Alert]:
    """Compare the connected peers' `unreachable_members`. One report alone may be outdated."""
    for one, other in combinations(sorted(unreachable), 2):
        if one in unreachable[other] and other in unreachable[one]:
            yield Alert(
                "CrowdNodeDown",
                other,
                f"Nodes {one} and {other} cannot reach each other",
                "The cluster may lose its quorum if another node stops.",
                "Restart no other node yet. Check their peer addresses, certificates and firewalls, "
                "and their logs for connection errors",
            )
