"""Raft consensus: a hardened subclass of pysyncobj. The only module that imports it.

pysyncobj 0.3.17 provides the Raft state machine (Ongaro and Ousterhout, "In Search of an
Understandable Consensus Algorithm", figure 2). Its elections, commit rule and state transitions are
used unchanged. Anything that would break crowd's durability guarantee is overridden, and each
override cites the defect it fixes (``D1`` … ``L13`` in ``docs/internals/engine-defects.md``).

Ordering guarantees:

- Entries are sent to followers in parallel with the leader's own write.
- An entry commits only when it is durable on a majority that includes the leader (invariant I1).
- Votes, vote requests and acknowledgements are sent only after the term and vote are durable.
- Nothing relies on pysyncobj's callbacks, and nothing is ever unpickled (invariant I6).

Reactor thread only.
"""

from __future__ import annotations

import zlib
from collections import deque
from functools import cache
from typing import TYPE_CHECKING, Any, Final, Literal

import pysyncobj.syncobj
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.version import VERSION

from crowd.model.errors import CorruptEntryError, FatalError, PeerRejectedError
from crowd.peers.wire import (
    AppendEntries,
    AppendResponse,
    PreVote,
    PreVoteResponse,
    RequestVote,
    TimeoutNow,
    VoteGranted,
)
from crowd.raft.follower import append_entries, find_conflict_index, validate_message_terms
from crowd.raft.interfaces import HEARTBEAT_S, REGULAR, Role
from crowd.raft.read_index import READ_INDEX_PROBE, OutstandingPreVotes, ReadIndexRound
from crowd.raft.replication import BATCH_BYTES_MAX, DEFAULT_WINDOW, FlowControlWindow, Replication

if TYPE_CHECKING:
    import random
    from collections.abc import Callable

    from crowd.peers.wire import PeerMessage
    from crowd.raft.interfaces import Log, LogEntry, Outbox, RaftNodeCallbacks
    from crowd.raft.membership import Membership
    from crowd.raft.replication import FollowerProgress

    TermMessage = AppendResponse | RequestVote | VoteGranted | TimeoutNow
    """A message that may be sent only once the sender's term and vote are durable."""

SUPPORTED_VERSION: Final = "0.3.17"
"""The only accepted pysyncobj version, because the overrides depend on its private code."""

ELECTION_MIN_S: Final = 0.6
"""Minimum election timeout: six heartbeats, so one or two late ones trigger no election."""
ELECTION_MAX_S: Final = 1.2
LEADER_LOST_MIN_S: Final = 0.05
LEADER_LOST_MAX_S: Final = 0.25
"""Election timeout after the connection to the leader breaks. Pre-vote protects a live leader."""
PRE_VOTE_ROUND_S: Final = 0.15
"""Time to wait for pre-vote responses before starting another round."""
LEADER_FALLBACK_S: Final = 1.5
"""A leader steps down after this long without a quorum (pysyncobj defect L5). Votes that
arrive this late are ignored.
"""
BATCH_DELAY_S: Final = 0.005
"""Maximum time a proposal is buffered behind uncommitted entries, in case a disk or the network is
slow. It is appended on the next tick, which is at most 20 ms later.
"""
BATCH_FLUSH_BYTES: Final = 1 << 13
"""Buffered proposals of this size are appended immediately: they justify their own message and
write.
"""
DEFERRED_MAX: Final = 256
"""Maximum messages held until the term and vote are durable. Normally there are a few, but ten per
second accumulate while the disk hangs. The oldest are dropped, since the peer will have retried
them.
"""
APPLY_BUDGET_S: Final = 0.005
"""Maximum time for which applying entries blocks the reactor."""

MustScheduleTick = bool
"""Whether the caller must schedule `RaftConsensus.tick`, because Raft has work to do."""

_LEADER: Final = Role.LEADER.value


class _TransportAdapter:
    """Stub transport that converts pysyncobj's RequestVote and TimeoutNow to peer messages.

    Utility callbacks are discarded, so nobody can control Raft remotely (pysyncobj defect D16).
    """

    ready = True

    def __init__(self, send: Callable[[str, TermMessage], None], members: Membership) -> None:
        self._send = send
        self._members = members

    def send(self, node: Any, message: dict[str, Any]) -> None:
        """Send pysyncobj's RequestVote or TimeoutNow to a peer; drop its other messages."""
        if message["type"] == "request_vote":
            request = RequestVote(
                term=message["term"],
                last_index=message["last_log_index"],
                last_term=message["last_log_term"],
                config_index=self._members.config.index,
            )
            self._send(node.id, request)
        elif message["type"] == "timeout_now":
            self._send(node.id, TimeoutNow(term=message["term"]))

    def __getattr__(self, name: str) -> Callable[..., None]:
        if name.startswith("setOn") or name in {"addNode", "dropNode", "destroy"}:
            return lambda *_: None
        raise AttributeError(name)


class _DeterministicallyHashedNode(Node):  # type: ignore[misc]  # pysyncobj has no types
    """A pysyncobj node whose hash is the same in every process.

    pysyncobj iterates over sets of nodes, and their order must be deterministic for simulations to
    be reproducible. It reads ids and hashes constantly, so both are precomputed, and
    `_node_by_name` returns one shared instance per name.
    """

    id = ""

    def __init__(self, name: str) -> None:
        object.__setattr__(self, "id", name)  # Node forbids assigning it
        self._hash = zlib.crc32(name.encode())

    def __hash__(self) -> int:
        return self._hash


_node_by_name: Final = cache(_DeterministicallyHashedNode)


class _NoOpSocketPoller:
    """Stub poller: the reactor does all polling, and pysyncobj has no file descriptors."""

    def poll(self, timeout: float) -> None: ...


def install_clock_and_rng(clock: Callable[[], float], rng: random.Random) -> None:
    """Inject a monotonic clock (in seconds) and a random source into pysyncobj, process-wide.

    Raises FatalError if an unsupported version of pysyncobj is installed.
    """
    if VERSION != SUPPORTED_VERSION:
        raise FatalError(
            f"unsupported pysyncobj version {VERSION}; install version {SUPPORTED_VERSION}"
        )
    pysyncobj.syncobj.monotonicTime = clock
    pysyncobj.syncobj.random = rng


class RaftConsensus(SyncObj):  # type: ignore[misc]  # pysyncobj has no types
    """One member's Raft consensus: a pysyncobj subclass that fixes its durability defects.

    The caller drives it with :meth:`tick` and passes it peers' messages with
    :meth:`receive_message`. `applied_index` is the index of the checkpoint that the ledger was
    restored from, or 1. `batch_delay_s` limits how long a proposal is buffered behind uncommitted
    entries.
    """

    # pysyncobj's own state.
    _SyncObj__raftState: int
    _SyncObj__raftCurrentTerm: int
    _SyncObj__raftCommitIndex: int
    _SyncObj__raftLastApplied: int

    def __init__(
        self,
        name: str,
        log: Log,
        outbox: Outbox,
        host: RaftNodeCallbacks,
        *,
        applied_index: int = 1,
        window: FlowControlWindow = DEFAULT_WINDOW,
        batch_delay_s: float = BATCH_DELAY_S,
    ) -> None:
        self._log = log
        self._outbox = outbox
        self._host = host
        self._members, self._applier = host.membership, host.state_machine
        self._replication = Replication(log, outbox, host, self._now, window)
        self._deferred: deque[tuple[str, TermMessage]] = deque(maxlen=DEFERRED_MAX)
        self._votes: set[str] = set()
        self._campaigned_s = 0.0
        self._pre_votes: set[str] = set()
        self._outstanding_pre_votes = OutstandingPreVotes()
        self._pre_vote_term = 0
        self._pre_vote_until_s = 0.0
        self._leader_contact_s = 0.0
        self._peer_transferred_at_s: dict[str, float] = {}
        self._transfer_term = 0
        self.leader_since_s = float("-inf")
        """Time at which this member won its election, on the installed clock. Minus infinity if the
        previous leader transferred leadership to it, or if it is the only voter.
        """
        self.known_commit = 0
        """The highest commit index reported by any peer. It may be beyond the end of this log."""
        self._matched = 0
        self._acked = 0
        self._is_blocked_by_corruption = False
        self._batch: list[bytes] = []
        self._batch_bytes = 0
        self._batch_started_s = 0.0
        self._batch_delay_s = batch_delay_s
        self._reported_role: tuple[Any, ...] = ()
        conf = SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=True,
            appendEntriesPeriod=HEARTBEAT_S,
            appendEntriesBatchSizeBytes=BATCH_BYTES_MAX,
            raftMinTimeout=ELECTION_MIN_S,
            raftMaxTimeout=ELECTION_MAX_S,
            leaderFallbackTimeout=LEADER_FALLBACK_S,
            commandsWaitLeader=False,  # L6: do not queue commands while there is no leader
            logCompactionMinEntries=10**9,  # L13: crowd does its own compaction
            logCompactionMinTime=10**9,
            useFork=False,
        )
        super().__init__(
            _node_by_name(name),
            [],
            conf=conf,
            transport=_TransportAdapter(self._send_once_hard_state_is_durable, self._members),
        )
        self._poller = _NoOpSocketPoller()
        self._SyncObj__raftLeader: Any = None
        # The journal stores the term, vote, commit index and entries together (D6-D9).
        self._SyncObj__raftLog = log
        self._SyncObj__raftCurrentTerm = max(log.getCurrentTerm(), log.last_term)
        self._SyncObj__votedForNodeId = log.getVotedForNodeId()
        self._SyncObj__raftCommitIndex = max(applied_index, log.getRaftCommitIndex())
        self._SyncObj__raftLastApplied = applied_index
        # The active configuration's entry is committed. A node that rejects candidates with an
        # older configuration must be able to report that commit, or no leader could be elected.
        self._advance_commit_index_if_in_log(self._members.config.index, self._members.config.term)
        self._apply_raft_config()
        if self._is_sole_voter:
            self._SyncObj__raftElectionDeadline = 0.0  # the only voter campaigns immediately

    # --- State ---

    @property
    def term(self) -> int:
        return self._SyncObj__raftCurrentTerm

    @property
    def role(self) -> Role:
        return Role(self._SyncObj__raftState)

    @property
    def is_leader(self) -> bool:
        """Whether this member considers itself leader. It may be stale: see `last_quorum_contact_s`."""
        return self._SyncObj__raftState == _LEADER

    @property
    def is_caught_up_leader(self) -> bool:
        """Whether this member is leader and has applied all entries of earlier terms."""
        return self.is_leader and self.applied_index >= self._SyncObj__noopIDx

    @property
    def leader(self) -> str | None:
        node = self._SyncObj__raftLeader
        return None if node is None else str(node.id)

    @property
    def commit_index(self) -> int:
        """The highest index known to be durable on a majority."""
        return self._SyncObj__raftCommitIndex

    @property
    def applied_index(self) -> int:
        return self._SyncObj__raftLastApplied

    @property
    def buffered_proposal_count(self) -> int:
        return len(self._batch)

    def match_index(self, peer: str) -> int:
        """Return the highest index known to be durable on a follower, or 0 if not leader."""
        progress = self._replication.followers.get(peer)
        return progress.acked if progress is not None and self.is_leader else 0

    def has_replicated_through(self, peer: str, index: int) -> bool:
        """Return whether follower `peer` stores all entries up to `index` and their dead letters.

        Leader only. The follower reports whether it has every dead-letter payload. That stays true
        while it receives entries, which contain the payloads. A snapshot does not, so the follower
        then reports again, and its responses arrive in order.
        """
        progress = self._replication.followers.get(peer)
        return (
            self.match_index(peer) >= index and progress is not None and progress.has_all_payloads
        )

    def is_replicated_on_quorum(self, index: int) -> bool:
        """Return whether a majority stores all entries and dead letters up to `index`."""
        count = sum(self.has_replicated_through(peer, index) for peer in self._voting_followers())
        is_local = (
            self._is_voter()
            and self._host.has_all_dead_letter_payloads()
            and self._log.durable_index >= index
        )
        return self._is_sole_voter or self._is_majority(count + is_local)

    @property
    def follower_quorum_match_index(self) -> int:
        """The highest index durable on a majority that excludes this leader, or 0 if there is none."""
        needed = len(self._members.voters) // 2 + 1
        acked = sorted(map(self.match_index, self._voting_followers()), reverse=True)
        return acked[needed - 1] if len(acked) >= needed else 0

    @property
    def is_config_committed(self) -> bool:
        """Whether the last membership change is durable on a majority. Leader only.

        The next change may be proposed only then: a candidate that still uses the previous
        configuration is then rejected by a member of every majority (pysyncobj defect D14).
        """
        own_config = self._members.config.index
        followers = self._voting_followers().values()
        known = 1 + sum(progress.config_index >= own_config for progress in followers)
        return self.is_caught_up_leader and self._is_majority(known)

    def last_quorum_contact_s(self) -> float:
        """Return when a majority, including this node, last confirmed it as leader, in seconds.

        This is when the acknowledged heartbeats were *sent*, on the installed clock, so it stays
        valid if the process is suspended and resumed. Returns minus infinity if this node is not
        the leader.
        """
        return self._last_quorum_activity_s({})

    def _last_quorum_activity_s(self, last_transfer_s_by_peer: dict[str, float]) -> float:
        """Return when a quorum last acknowledged a heartbeat or transferred data, in seconds."""
        if not self.is_leader:
            return float("-inf")
        needed = len(self._members.voters) // 2
        if not needed:
            return self._now()
        contact_s = [
            max(
                progress.sent_us / 1e6 or float("-inf"),
                last_transfer_s_by_peer.get(peer, float("-inf")),
            )
            for peer, progress in self._voting_followers().items()
        ]
        return sorted(contact_s)[-needed] if len(contact_s) >= needed else float("-inf")

    # --- Inputs from the engine ---

    def tick(self) -> MustScheduleTick:
        """Run one Raft step: campaign if due, commit, apply for a limited time, and replicate.

        Returns True if committed entries remain to be applied, so the caller should tick again
        soon. Exceptions propagate, and the caller must stop the node.
        """
        if self._is_sole_voter and self._has_unsynced_writes():
            return False  # a sole voter commits on the tick, so wait until its writes are durable
        self.doTick(0)
        self._replicate_to_followers()
        self._report_role_if_changed()
        return (
            self.commit_index > self.applied_index
            and not self._is_blocked_by_corruption
            and self._applier.can_apply_entries()
        )

    def propose(self, *parts: bytes) -> None:
        """Buffer a validated command, the concatenation of `parts`, for appending on a later tick.

        Leader only. The caller must schedule a tick.
        """
        if not self._batch:
            self._batch_started_s, self._batch_bytes = self._now(), 0
        entry = b"".join((REGULAR, *parts))
        self._batch.append(entry)
        self._batch_bytes += len(entry)

    def on_log_durable(self) -> MustScheduleTick:
        """Resume work that waited for a log or vote fsync. Return whether to call `tick`."""
        if not self._log.vote_pending:
            deferred = list(self._deferred)
            self._deferred.clear()
            for peer, message in deferred:
                if message.term == self.term:
                    self._outbox.send(peer, message)
            if self._has_won_election():
                self._SyncObj__onBecomeLeader()
        if not self.is_leader:
            self._acknowledge_durable_entries()
            return self._is_sole_voter
        self._update_match_indexes()
        return self._is_sole_voter or self._can_advance_commit()

    def on_peer_connected(self, peer: str) -> None:
        """Record a new connection to a peer. Messages sent on the previous one may have been lost."""
        self._outstanding_pre_votes.forget_peer(peer)
        self._SyncObj__connectedNodes.add(_node_by_name(peer))
        self._replication.on_peer_connected(peer)
        if self.is_leader:
            self._update_match_indexes()

    def on_peer_disconnected(self, peer: str, *, is_expected: bool = False) -> None:
        """Record a disconnect. A follower that lost its leader starts a pre-vote soon.

        If the disconnect `is_expected`, the leader has the ordinary election timeout to reconnect.
        """
        self._outstanding_pre_votes.forget_peer(peer)
        self._SyncObj__connectedNodes.discard(_node_by_name(peer))
        self._replication.on_peer_disconnected(peer)
        self._deferred = deque((each for each in self._deferred if each[0] != peer), DEFERRED_MAX)
        if self.leader == peer:
            self._SyncObj__raftLeader = None
            self._leader_contact_s = float("-inf")
            if not is_expected:
                wait_s = self._rng.uniform(LEADER_LOST_MIN_S, LEADER_LOST_MAX_S)
                self._SyncObj__raftElectionDeadline = self._now() + wait_s
            self._report_role_if_changed()

    def on_config_changed(self) -> None:
        """Switch to the cluster membership (Raft configuration) that has just become durable.

        Votes are valid only in the configuration in which they were requested (defect D14). For
        example, two of four votes are not a majority, but would become one if a member were
        removed, even if it was one of the two. So a candidate reverts to follower, ignores the
        votes in flight, and campaigns again immediately.
        """
        self._apply_raft_config()
        if not self._is_voter():
            self.step_down()  # this node was demoted or removed
        self._pre_votes.clear()
        self._pre_vote_until_s = 0.0
        campaigned = self.role is Role.CANDIDATE
        if campaigned:
            self._SyncObj__setState(Role.FOLLOWER.value)
        if campaigned or (self._is_sole_voter and not self.is_leader):
            self._SyncObj__raftElectionDeadline = 0.0

    def install_snapshot(self, last_included_entry: LogEntry) -> None:
        """Restart the Raft log at the last entry of a snapshot that is durable and restored.

        If the log contains that entry, the entries after it are kept, because they may have been
        acknowledged. Otherwise the log is replaced by that entry alone: no later leader had its old
        contents (pysyncobj defects D5, D10).
        """
        _, index, term = last_included_entry
        assert index > self.applied_index
        if not self._log_contains(index, term):
            self._log.clear()
            self._log.add(*last_included_entry)
        self._matched = max(self._matched, index)
        self._SyncObj__raftLastApplied = index
        self._advance_commit_index(index)
        self._acknowledge_durable_entries()

    def step_down(self) -> None:
        """Give up leadership, unless this is the only voter."""
        if self.is_leader and not self._is_sole_voter:
            self._reset_election_timer()
            self._SyncObj__setState(Role.FOLLOWER.value)  # keep the term and its own vote
            self._SyncObj__raftLeader = None
            self._matched = self._acked = 0
            self._report_role_if_changed()

    def on_log_repaired(self) -> None:
        """Resume applying committed entries after a corrupt log entry was repaired."""
        self._is_blocked_by_corruption = False

    def transfer_leadership(self) -> str | None:
        """Ask an up-to-date voter to take over. Return its name, or None if there is none.

        Call it only while nothing is being proposed, because the target needs the complete log.
        Voters that have all dead-letter payloads are preferred.
        """
        if not self.is_leader:
            return None
        voters = self._voting_followers().items()
        for peer, progress in sorted(voters, key=lambda voter: not voter[1].has_all_payloads):
            if peer in self._replication.connected and progress.acked == self._log.last_index:
                self._outbox.send(peer, TimeoutNow(term=self.term))
                return peer
        return None

    def start_read_index(self) -> ReadIndexRound:
        """Start a ReadIndex round for a linearizable read; see ``crowd.raft.read_index``."""
        own, voters = self.selfNode.id, self._members.voters
        round_ = ReadIndexRound(self.term, self.leader, voters)
        response = self._build_pre_vote_response(self.term, granted=False)
        round_.record_response(own, response, is_voter=self._is_voter())
        for peer in sorted(voters - {own}):
            if self._outbox.send(peer, READ_INDEX_PROBE):
                self._outstanding_pre_votes.record_pre_vote_sent(peer, round_)
        return round_

    # --- Messages from peers ---

    def receive_message(self, peer: str, message: PeerMessage) -> MustScheduleTick:
        """Process a peer's Raft message, and return whether the caller must schedule `tick`.

        Raises PeerRejectedError, changing nothing, if the message violates the protocol. Raises
        FatalError if the peer's log contradicts this one.
        """
        validate_message_terms(message, self.term)
        needs_tick = True
        match message:
            case AppendEntries():
                self._on_append_entries(peer, message)
                needs_tick = self.commit_index > self.applied_index
            case AppendResponse():
                self._on_append_response(peer, message)
                needs_tick = self._can_advance_commit() or (
                    self.is_leader and self._replication.follower_needs_entries_or_probe(peer)
                )
            case RequestVote():
                self._on_request_vote(peer, message)
            case VoteGranted():
                self._on_vote_granted(peer, message)
            case PreVote():
                self._on_pre_vote(peer, message)
            case PreVoteResponse():
                self._on_pre_vote_response(peer, message)
            case TimeoutNow():
                if message.term == self.term and self.leader == peer:
                    self._SyncObj__raftElectionDeadline = 0.0
                    self._SyncObj__transferInProgress = True
                    self._transfer_term = self.term + 1
        self._report_role_if_changed()
        return needs_tick

    def record_peer_activity(self, peer: str) -> None:
        """Treat a partly transferred large message as proof that `peer` is alive.

        Followers do not time out on the delayed heartbeats, and the leader does not step down over
        the delayed responses. It does not extend the leader lease, which lets only one node deliver
        messages and needs real responses from a majority (invariant I4).
        """
        now_s = self._now()
        if self.is_leader:
            self._peer_transferred_at_s[peer] = now_s
            if self._members.is_voter(peer):
                self._SyncObj__lastResponseTime[_node_by_name(peer)] = now_s
        elif self.leader == peer:
            if now_s - self._leader_contact_s >= HEARTBEAT_S:
                self._send_append_response(
                    peer, success=True, next_index=self._acked + 1, sent_us=0
                )
                self._leader_contact_s = now_s
            if not self._SyncObj__transferInProgress:
                self._reset_election_timer()

    def _on_append_entries(self, peer: str, message: AppendEntries) -> None:
        if message.term < self.term:
            # L5: respond, so that a stale leader learns of the newer term.
            self._send_append_response(
                peer, success=False, next_index=self._log.last_index + 1, sent_us=0
            )
            return
        if message.term > self.term:
            self._SyncObj__transferInProgress = False
            self._become_follower(message.term)
        elif self.leader not in {None, peer}:
            raise PeerRejectedError(
                f"the peer claims to be leader of term {message.term}, but that term's leader is {self.leader}"
            )
        elif self.role is Role.CANDIDATE:
            self._SyncObj__setState(Role.FOLLOWER.value)
        self._leader_contact_s = self._now()
        self.known_commit = max(self.known_commit, message.commit_index)
        if not self._SyncObj__transferInProgress:
            self._reset_election_timer()
        if self.leader != peer:
            self._SyncObj__raftLeader = _node_by_name(peer)
            self._matched = self._acked = 0
        conflict_index = find_conflict_index(
            self._log, self.commit_index, message.prev_index, message.prev_term
        )
        can_append = self._host.can_append_as_follower()
        if conflict_index and (can_append or message.prev_index <= self._log.last_index):
            self._send_append_response(
                peer, success=False, next_index=conflict_index, sent_us=message.sent_us
            )
            return
        if conflict_index:
            # A rejection would make the leader resend entries that do not fit.
            self._acknowledge_durable_entries(message.sent_us)
            return
        entries = message.entries if can_append else ()
        append_entries(self._log, self.commit_index, entries)
        matched = message.prev_index + len(entries)
        self._matched = max(self._matched, matched)
        # D2: commit only the entries that this message proved to match.
        self._advance_commit_index(min(message.commit_index, matched))
        self._SyncObj__leaderCommitIndex = message.commit_index
        self._acknowledge_durable_entries(message.sent_us)

    def _on_append_response(self, peer: str, message: AppendResponse) -> None:
        if message.term > self.term:
            self._become_follower(message.term)
            return
        # D3: an acknowledgement is valid only in its own term.
        if message.term < self.term or not self.is_leader:
            return
        matches = self._replication.on_append_response(peer, message)
        if self._members.is_voter(peer):
            self._SyncObj__lastResponseTime[_node_by_name(peer)] = self._now()
        if matches:
            self._update_match_index(peer)

    def _on_request_vote(self, peer: str, message: RequestVote) -> None:
        if not self._members.is_voter(peer) and message.config_index <= self._members.config.index:
            return  # Ignore a non-voter, including its term, unless its configuration is newer.
        if message.term > self.term:
            self._become_follower(message.term)
        if message.term < self.term or not self._may_vote_for(peer, message):
            return
        if self._SyncObj__votedForNodeId not in {None, peer} or self.role is not Role.FOLLOWER:
            return
        self._SyncObj__setCurrentTerm(message.term, peer)
        self._reset_election_timer()
        self._send_once_hard_state_is_durable(peer, VoteGranted(term=message.term))

    def _on_vote_granted(self, peer: str, message: VoteGranted) -> None:
        if message.term > self.term:
            self._become_follower(message.term)
        if message.term != self.term or self.role is not Role.CANDIDATE:
            return
        if self._now() - self._campaigned_s > LEADER_FALLBACK_S:
            # Too late: the wall-clock reading sent with the vote is stale and would skew log time.
            return
        if self._members.is_voter(peer):
            self._votes.add(peer)  # D15: count distinct voters, not messages
            self._SyncObj__votesCount = 1 + len(self._votes)
            if self._has_won_election():
                self._SyncObj__onBecomeLeader()

    def _on_pre_vote(self, peer: str, message: PreVote) -> None:
        """Respond to a pre-vote without changing the term or vote (Ongaro's thesis, 9.6)."""
        is_live_leader = (
            self.is_leader
            and self._now() - self._last_quorum_activity_s(self._peer_transferred_at_s)
            < ELECTION_MIN_S
        )
        has_live_leader = (
            self.leader is not None and self._now() - self._leader_contact_s < ELECTION_MIN_S
        )
        granted = (
            not is_live_leader
            and not (has_live_leader and self.leader != peer)
            and message.term > self.term
            and self._may_vote_for(peer, message)
        )
        if granted and (self._pre_vote_term == 0 or peer < self.selfNode.id):
            # Simultaneous candidates would split the vote, so yield to the one that asked first or
            # whose name sorts first.
            self._pre_vote_term = 0
            wait_s = LEADER_LOST_MAX_S * (1 + self._rng.random())
            deadline_s = max(self._SyncObj__raftElectionDeadline, self._now() + wait_s)
            self._SyncObj__raftElectionDeadline = deadline_s
        term = message.term if granted else self.term
        self._outbox.send(peer, self._build_pre_vote_response(term, granted=granted))

    def _build_pre_vote_response(self, term: int, *, granted: bool) -> PreVoteResponse:
        commit_index = self.commit_index
        return PreVoteResponse(term, granted, commit_index, self._log.term_at(commit_index))

    def _on_pre_vote_response(self, peer: str, message: PreVoteResponse) -> None:
        if (round_ := self._outstanding_pre_votes.pop_read_index_round_if_any(peer)) is not None:
            round_.record_response(peer, message, is_voter=self._members.is_voter(peer))
            return
        self.known_commit = max(self.known_commit, message.commit_index)
        self._advance_commit_index_if_in_log(message.commit_index, message.commit_term)
        if message.granted and message.term == self._pre_vote_term == self.term + 1:
            if self._members.is_voter(peer):
                self._pre_votes.add(peer)
        elif not message.granted and message.term > self.term:
            self._become_follower(message.term)

    # --- Raft rules ---

    def _now(self) -> float:
        return float(pysyncobj.syncobj.monotonicTime())

    @property
    def _rng(self) -> Any:
        return pysyncobj.syncobj.random

    def _is_voter(self) -> bool:
        return self._members.is_voter(self.selfNode.id)

    @property
    def _is_sole_voter(self) -> bool:
        return not self._SyncObj__otherNodes

    def _is_majority(self, count: int) -> bool:
        return count > len(self._members.voters) // 2

    def _voting_followers(self) -> dict[str, FollowerProgress]:
        followers = self._replication.followers.items()
        return {peer: progress for peer, progress in followers if self._members.is_voter(peer)}

    def _apply_raft_config(self) -> None:
        """Give pysyncobj the voters of the durable configuration, and replicate to all members."""
        others = sorted(self._members.voters - {self.selfNode.id})
        self._SyncObj__otherNodes = {_node_by_name(peer) for peer in others}
        if self.is_leader:
            self._replication.set_followers(self._members.followers)
            # Response times and match indices from the old configuration may refer to other members
            # or other journals.
            self._SyncObj__lastResponseTime = dict.fromkeys(self._SyncObj__otherNodes, self._now())
            self._SyncObj__raftMatchIndex.clear()
            self._update_match_indexes()

    def _advance_commit_index_if_in_log(self, index: int, term: int) -> None:
        """Advance the commit index to an entry known to be committed, if this log contains it.

        This is safe by the Log Matching property: equal entries have equal prefixes.
        """
        if self._log_contains(index, term):
            self._advance_commit_index(index)

    def _log_contains(self, index: int, term: int) -> bool:
        log = self._log
        return log.first_index <= index <= log.last_index and log.term_at(index) == term

    def _advance_commit_index(self, index: int) -> None:
        if index > self.commit_index:
            self._SyncObj__raftCommitIndex = index
            self._log.setRaftCommitIndex(index)

    def _has_unsynced_writes(self) -> bool:
        return self._log.vote_pending or self._log.durable_index < self._log.last_index

    def _reset_election_timer(self) -> None:
        self._SyncObj__raftElectionDeadline = self._now() + self._SyncObj__generateRaftTimeout()

    def _may_vote_for(self, peer: str, message: RequestVote | PreVote) -> bool:
        """Return whether the candidate's log and configuration are at least as new as this node's.

        Its log must also include every entry known to be committed. Otherwise it could win with the
        vote of a member that lost data, for example by starting from an older copy (defect D17).

        If the configurations are the same, both nodes must be voters. If the candidate's is newer,
        that is not checked here, because the candidate counts only the voters of its own
        configuration (defect D14).
        """
        if message.last_index < self.known_commit:
            return False
        own_config = self._members.config.index
        entitled = self._is_voter() and self._members.is_voter(peer)
        candidate_log = (message.last_term, message.last_index)
        is_eligible = (
            entitled if message.config_index == own_config else message.config_index > own_config
        )
        return is_eligible and candidate_log >= (self._log.last_term, self._log.last_index)

    def _become_follower(self, term: int) -> None:
        """Enter a newer term as a follower with no known leader."""
        if self.is_leader:
            self._reset_election_timer()  # a leader's election deadline expired long ago
        self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(Role.FOLLOWER.value)
        self._SyncObj__raftLeader = None
        self._matched = self._acked = 0

    def _has_won_election(self) -> bool:
        return (
            self.role is Role.CANDIDATE
            and not self._log.vote_pending
            and self._is_majority(1 + len(self._votes))
        )

    def _update_match_indexes(self) -> None:
        for node in self._SyncObj__otherNodes:
            self._update_match_index(node.id)

    def _update_match_index(self, peer: str) -> None:
        """Set pysyncobj's match index for `peer` to the last entry durable both there and here.

        An entry thus commits only once this leader has synced it, too (invariant I1).
        """
        progress = self._replication.followers.get(peer)
        acked = progress.acked if progress is not None and self._members.is_voter(peer) else 0
        durable = min(acked, self._log.durable_index)
        self._SyncObj__raftMatchIndex[_node_by_name(peer)] = durable

    def _can_advance_commit(self) -> bool:
        matched = self._SyncObj__raftMatchIndex.values()
        return self.is_leader and max(matched, default=0) > self.commit_index

    def _send_once_hard_state_is_durable(self, peer: str, message: TermMessage) -> None:
        """Send a message as soon as this node's term and vote are durable.

        Otherwise a crash could make the node forget what it promised (pysyncobj defects D7,
        D8).
        """
        if self._log.vote_pending:
            self._deferred.append((peer, message))
        else:
            self._outbox.send(peer, message)

    def _send_append_response(
        self, peer: str, *, success: bool, next_index: int, sent_us: int
    ) -> None:
        response = AppendResponse(
            term=self.term,
            next_index=next_index,
            success=success,
            reset=not success,
            sent_us=sent_us,
            config_index=self._members.config.index,
            has_all_payloads=self._host.has_all_dead_letter_payloads(),
        )
        self._send_once_hard_state_is_durable(peer, response)

    def _acknowledge_durable_entries(self, heartbeat_sent_us: int = 0) -> None:
        """Tell the leader how much of its log is durable here, on a heartbeat or on progress.

        `heartbeat_sent_us` is the send time of the heartbeat being answered, or 0 if there is none.
        """
        leader = self.leader
        if leader is None or leader == self.selfNode.id or self.is_leader:
            return
        acked = min(self._matched, self._log.durable_index)
        if heartbeat_sent_us or acked > self._acked:
            self._acked = acked
            self._send_append_response(
                leader, success=True, next_index=acked + 1, sent_us=heartbeat_sent_us
            )

    def _report_role_if_changed(self) -> None:
        role = (self.term, self._SyncObj__raftState, self._SyncObj__raftLeader)
        if role != self._reported_role:
            self._reported_role = role
            self._host.on_role_changed()

    def _replicate_to_followers(self) -> None:
        if self.is_leader:
            self._replication.commit_index = self.commit_index
            self._replication.send_new_entries()

    # --- Overrides of pysyncobj's private methods ---

    def _SyncObj__sendAppendEntries(self) -> None:
        """Send heartbeats to all followers, with flow control.

        pysyncobj's version has no size limits and can loop busily (defects L3, L4, L10).
        """
        self._SyncObj__newAppendEntriesTime = self._now() + HEARTBEAT_S
        self._replication.commit_index = self.commit_index
        self._replication.send_heartbeats()

    def _SyncObj__getCurrentLogIndex(self) -> int:
        return self._log.last_index

    def _SyncObj__getCurrentLogTerm(self) -> int:
        return self._log.last_term

    def _SyncObj__getEntries(
        self, fromIDx: int, count: int | None = None, maxSizeBytes: int | None = None
    ) -> list[LogEntry]:
        """Return a list of the one entry at `fromIDx`, without reading its command from disk.

        pysyncobj needs only the entry's term, for its commit rule (defect L10).
        """
        assert count == 1
        return [(b"", fromIDx, self._log.term_at(fromIDx))]

    def _SyncObj__connectedToAnyone(self) -> bool:
        """Return whether to start an election. pysyncobj asks once the election timeout expires.

        Only a voter that has won a pre-vote may, so that an isolated or wiped node cannot disrupt
        the cluster (pysyncobj defects L5, D8).
        """
        is_behind = self._log.last_index < self.known_commit  # D17
        if is_behind or not self._is_voter() or not self._host.can_campaign():
            self._reset_election_timer()
            self._SyncObj__transferInProgress = False  # or it would later skip the pre-vote
            return False
        if self._is_sole_voter or self._SyncObj__transferInProgress:
            return self._reset_votes_and_allow_election()
        if self._pre_vote_term == self.term + 1 and self._is_majority(1 + len(self._pre_votes)):
            self._pre_vote_term = 0
            return self._reset_votes_and_allow_election()
        if self._now() >= self._pre_vote_until_s:
            self._pre_votes.clear()
            self._pre_vote_term = self.term + 1
            self._pre_vote_until_s = self._now() + PRE_VOTE_ROUND_S * (1 + self._rng.random())
            request = PreVote(
                term=self.term + 1,
                last_index=self._log.last_index,
                last_term=self._log.last_term,
                config_index=self._members.config.index,
            )
            for peer in sorted(node.id for node in self._SyncObj__otherNodes):
                if self._outbox.send(peer, request):
                    self._outstanding_pre_votes.record_pre_vote_sent(peer, None)
        return False

    def _reset_votes_and_allow_election(self) -> Literal[True]:
        """Reset the vote count and return True, which makes pysyncobj request votes."""
        self._votes.clear()
        self._campaigned_s = self._now()
        return True

    def _SyncObj__onBecomeLeader(self) -> None:
        """Become leader, but only once this member's own vote is durable.

        Otherwise it could vote again in the same term after a crash (pysyncobj defect D8).
        """
        if not self._has_won_election():
            return
        self._replication.start_term(self.term)
        self._peer_transferred_at_s.clear()
        has_no_rival = self._is_sole_voter or self.term == self._transfer_term
        self.leader_since_s = float("-inf") if has_no_rival else self._now()
        super()._SyncObj__onBecomeLeader()

    def _checkCommandsToApply(self) -> None:
        """Append the buffered proposals, or keep buffering while earlier entries are uncommitted.

        A message and a write cost each member about the same however many entries they carry. So
        proposals that arrive while entries are in flight are appended together once those commit.
        With nothing in flight they are appended immediately, and batches grow with commit latency.
        """
        buffered = self._batch
        if buffered and self.is_leader:
            is_in_flight = self._log.last_index > self.commit_index
            is_due = (
                self._batch_bytes >= BATCH_FLUSH_BYTES
                or self._now() - self._batch_started_s >= self._batch_delay_s
            )
            if is_in_flight and not is_due:
                return
            for entry in buffered:
                self._log.add(entry, self._log.last_index + 1, self.term)
        buffered.clear()  # a former leader drops them, and their proposers resend them

    def _SyncObj__applyLogEntries(self) -> bool:
        """Apply committed entries for up to `APPLY_BUDGET_S`, in order and once each.

        No entry is applied after one that failed (pysyncobj defect D13).
        """
        # Append first, so that new entries and the commit index go out in one message.
        self._checkCommandsToApply()
        self._replicate_to_followers()  # before applying: followers' producers wait for the commit index
        until_s = self._now() + APPLY_BUDGET_S
        while self.commit_index > self.applied_index and self._applier.can_apply_entries():
            index = self.applied_index + 1
            try:
                command, _, term = self._log.entry(index)
            except CorruptEntryError as error:
                self._is_blocked_by_corruption = True  # until the entry is repaired
                self._host.on_corrupt_entry(error)
                break
            self._applier.apply_entry(index, term, command)
            self._SyncObj__raftLastApplied = index
            if self._now() >= until_s:
                break
        return False

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:
        """Fail: pysyncobj's implementation would unpickle the command (invariant I6)."""
        raise FatalError("internal error: pysyncobj tried to apply an entry")

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:  # noqa: FBT001
        """Fail: pysyncobj's implementation would unpickle the snapshot (invariant I6; D4, D5)."""
        raise FatalError("internal error: pysyncobj tried to load a snapshot")

    def _SyncObj__onMessageReceived(self, node: Any, message: Any) -> None:
        """Raise FatalError, because pysyncobj's message handler must never run.

        It can lose committed entries (defects D1-D3, D12, L6), so `receive_message` replaces it.
        """
        raise FatalError("internal error: a Raft message reached pysyncobj's disabled handler")
