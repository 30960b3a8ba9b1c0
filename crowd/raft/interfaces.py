"""Interfaces that the consensus code depends on: the log, the peer transport and the engine.

The docstrings are the contract. All methods are called on the reactor thread.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.model.errors import CorruptEntryError
    from crowd.peers.wire import PeerMessage
    from crowd.raft.membership import Membership

REGULAR: Final = b"\x00"
"""First byte of an entry that holds a command. Other entry types are internal to Raft."""

HEARTBEAT_S: Final = 0.1

LogEntry = tuple[bytes, int, int]
"""An entry of the Raft log: (command, index, term)."""


class Role(enum.Enum):
    FOLLOWER = 0
    CANDIDATE = 1
    LEADER = 2


class Log(Protocol):
    """Interface to the persistent Raft log, as used by the consensus code. Indices are absolute."""

    first_index: int
    last_index: int
    last_term: int
    durable_index: int
    vote_pending: bool

    def entry(self, index: int) -> LogEntry:
        """Return the entry at `index`. Raises CorruptEntryError if it is corrupt."""

    def entries(self, from_index: int, bytes_max: int) -> Sequence[LogEntry]:
        """Return consecutive entries: the first, plus at most `bytes_max` bytes of further ones."""

    def term_at(self, index: int) -> int:
        """Return the term of the entry at `index`, which must be in the log."""

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry. It is not yet durable when this returns."""

    def clear(self) -> None:
        """Empty the log. The next entry added becomes its first, in one atomic, durable step."""

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Truncate the log from `entryFrom`, which is an offset from the first entry."""

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Start writing the term and vote. `vote_pending` is true until they are durable."""

    def getCurrentTerm(self) -> int: ...

    def getVotedForNodeId(self) -> str | None: ...

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Record the commit index. It is persisted with the next write."""

    def getRaftCommitIndex(self) -> int:
        """Return the stored commit index, never above the last durable entry."""


class Outbox(Protocol):
    """Interface through which Raft sends messages to peers. Delivery is never synchronous."""

    def send(self, peer: str, message: PeerMessage) -> bool:
        """Queue a message. Return False if the peer is disconnected or its buffer is full."""

    def has_send_capacity(self, peer: str) -> bool:
        """Return whether the peer's send buffer has room for entries (backpressure)."""


class StateMachine(Protocol):
    def apply_entry(self, index: int, term: int, entry: bytes) -> None:
        """Apply a committed log entry to the replicated state. Any exception stops the node."""

    def can_apply_entries(self) -> bool:
        """Return False to pause applying log entries while their disk writes are backlogged."""


class RaftNodeCallbacks(Protocol):
    """Interface through which Raft queries its node's state and reports events to it."""

    @property
    def membership(self) -> Membership: ...

    @property
    def state_machine(self) -> StateMachine: ...

    def can_append_as_follower(self) -> bool:
        """Return whether to accept the leader's entries: False while too many await the disk."""

    def has_all_dead_letter_payloads(self) -> bool:
        """Return whether this node stores the payload of every dead letter that it knows of."""

    def can_campaign(self) -> bool:
        """Return whether this node may start an election: not while its log is corrupt."""

    def needs_commit_index_now(self, peer: str, peer_commit_index: int) -> bool:
        """Return whether `peer` must be sent a newer commit index at once, as its clients wait.

        If not, the commit index goes out with the next entries or heartbeat.
        """

    def snapshot_index(self) -> int:
        """Return the index of the snapshot for lagging followers, or 0 if there is none.

        Entries up to it are never replicated, even if the log still has them: they may be blanked.
        """

    def on_follower_needs_snapshot(self, peer: str) -> None:
        """Report that a follower needs entries that have been compacted. Called repeatedly."""

    def on_follower_lost_entries(self, peer: str, last_index: int, acknowledged_index: int) -> None:
        """Report that a follower's log ends at `last_index`, before what it had acknowledged."""

    def on_corrupt_entry(self, error: CorruptEntryError) -> None:
        """Start the repair of an entry that failed its checksum."""

    def on_role_changed(self) -> None:
        """Report a change of term, role or leader."""
