"""Detection of members whose replicated state has diverged, by means of their state hashes.

Every member hashes its ledger at the same log indexes (invariant I5), so different hashes prove
that two members differ. A member records no hash while its ledger includes blanked content
(`crowd.ledger.erasures`). Content is blanked only after its erasure is committed, so that state
ends before the member has caught up with the leader. If it does not, the content was lost.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from crowd.replica.components import RaftEngineInterface

TRANSFER_INTERVAL_S: Final = 60.0
"""Delay before repeating a failed leadership transfer, which stops writes for two seconds."""

REPORTS_BLANKS_SINCE: Final = 4
"""First format whose nodes report a blank dead letter as a missing payload."""

_log = Logger()


def find_diverged_members(hashes_by_member: Mapping[str, Mapping[int, str]]) -> dict[str, int]:
    """Return the members whose state hash differs from the others', each with the log index.

    Members are compared at the highest index at which two of them have a hash. The most common hash
    there counts as correct. If none is the most common, all of those members are returned. Members
    without a hash at that index are then compared at earlier indexes.
    """
    diverged: dict[str, int] = {}
    undecided = set(hashes_by_member)
    for index in sorted(set().union(*hashes_by_member.values()), reverse=True):
        hashes = {name: each[index] for name, each in hashes_by_member.items() if index in each}
        if len(hashes) < 2:
            continue
        counts = Counter(hashes.values())
        highest = max(counts.values())
        is_tie = sum(count == highest for count in counts.values()) > 1
        for name in sorted(undecided & hashes.keys()):
            if is_tie or counts[hashes[name]] < highest:
                diverged[name] = index
        undecided -= hashes.keys()
    return diverged


@dataclass(eq=False)
class MissingHashDetector:
    """Detector of this node's state hash staying missing although the node has caught up.

    A leader that lacks the content of dead letters calls `_transfer_leadership` if a follower has
    it, since the leader could neither deliver them nor pass them on to a new member.
    """

    _replica: RaftEngineInterface
    _transfer_leadership: Callable[[], None]

    def __post_init__(self) -> None:
        self.is_missing = False
        self._transferred_s = float("-inf")

    def poll(self) -> None:
        ledger = self._replica.ledger
        if ledger.can_compare_state_digest:
            self.is_missing = False
        elif not self.is_missing and self._has_caught_up:
            self.is_missing = True
            _log.error(
                "this node has no state hash: it applied blanked log entries that no erasure "
                "explains (blank dead letters: {count:,}); run `crowd status` for the remedy",
                count=ledger.dead_letters.blank_count,
            )
        self._transfer_leadership_if_due()

    def _transfer_leadership_if_due(self) -> None:
        if self._replica.raft.leader not in {None, self._replica.member.node}:
            self._transferred_s = float("-inf")  # the last attempt did not fail
        now_s = self._replica.clock.seconds()
        if now_s - self._transferred_s >= TRANSFER_INTERVAL_S and self._should_transfer_leadership:
            self._transferred_s = now_s
            _log.warn("giving up leadership: a follower has dead letters that are blank here")
            self._transfer_leadership()

    @property
    def _has_caught_up(self) -> bool:
        """Whether this node has applied all that the current leader is known to have committed."""
        raft = self._replica.raft
        return (
            raft.leader is not None
            # Until an entry of its own term commits, a leader's commit index may be too low.
            and self._replica.ledger.applied_term == raft.term
            and raft.applied_index >= max(raft.commit_index, raft.known_commit)
        )

    @property
    def _should_transfer_leadership(self) -> bool:
        replica, raft = self._replica, self._replica.raft
        if not (replica.is_leading and replica.ledger.dead_letters.lost_payload_count):
            return False
        candidates = [
            peer
            for peer in replica.membership.followers
            if replica.membership.is_voter(peer)
            and replica.membership.is_connected(peer)
            and raft.has_replicated_through(peer, raft.commit_index)
        ]
        # An older node reports all payloads even if they are blank, and would replay the blanks.
        return bool(candidates) and all(
            replica.formats.peer_supports_format(peer, REPORTS_BLANKS_SINCE) for peer in candidates
        )
