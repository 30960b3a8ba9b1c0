"""Linearizable reads on any member: ReadIndex (Ongaro's dissertation, section 6.4).

A member asks its peers for their term and commit index. If a majority of the voters is in no later
term than the leader, no later leader had been elected when the round began. The leader's commit
index then covers every write acknowledged before the round, provided that it has committed an entry
of its own term.

The probe is a `PreVote` that cannot be granted. Every version responds to it with exactly these
values and changes no state. Responses carry no request id, so they are matched to requests by their
order on the connection.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from crowd.peers.wire import PreVote

if TYPE_CHECKING:
    from collections.abc import Set as AbstractSet

    from crowd.peers.wire import PreVoteResponse

READ_INDEX_PROBE: Final = PreVote(term=1, last_index=0, last_term=0, config_index=0)
"""Pre-vote sent only to learn a peer's term and commit index. Its empty log never wins a vote."""


class ReadIndexRound:
    """One round of leadership confirmation for a linearizable read (Raft's ReadIndex).

    It applies to the term, leader and voters at its start.
    """

    def __init__(self, term: int, leader: str | None, voters: AbstractSet[str]) -> None:
        self._term = term
        self._leader = leader
        self._voters = voters
        self._in_term: set[str] = set()
        self._leader_commit: int | None = None

    def record_response(
        self, member: str, probe_response: PreVoteResponse, *, is_voter: bool
    ) -> None:
        """Count a member's reported term and commit index towards confirming the leader."""
        if is_voter and probe_response.term <= self._term:
            self._in_term.add(member)
        if (
            member == self._leader
            and probe_response.term == probe_response.commit_term == self._term
        ):
            self._leader_commit = probe_response.commit_index

    @property
    def linearizable_read_index(self) -> int | None:
        """The commit index that a linearizable read must wait for; None until a quorum responds."""
        has_quorum = 2 * len(self._in_term & self._voters) > len(self._voters)
        return self._leader_commit if has_quorum else None


class OutstandingPreVotes:
    """The unanswered `PreVote` requests to each peer, in order.

    A `PreVote` is sent before an election, and also to confirm the leader for a linearizable read.
    The order shows which of these a response is for. The queues are bounded because an unresponsive
    connection is closed.
    """

    def __init__(self) -> None:
        self._by_peer: dict[str, deque[ReadIndexRound | None]] = {}

    def record_pre_vote_sent(self, peer: str, read_index_round: ReadIndexRound | None) -> None:
        """Record a `PreVote` sent to `peer`: for a linearizable read, or an election if None."""
        self._by_peer.setdefault(peer, deque()).append(read_index_round)

    def pop_read_index_round_if_any(self, peer: str) -> ReadIndexRound | None:
        """Dequeue `peer`'s oldest `PreVote`; return its read, or None if it was for an election."""
        pending = self._by_peer.get(peer)
        return pending.popleft() if pending else None

    def forget_peer(self, peer: str) -> None:
        self._by_peer.pop(peer, None)
