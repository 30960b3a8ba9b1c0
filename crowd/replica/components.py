"""Protocol through which the modules of this package use the Raft engine without importing it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.ledger import Ledger
    from crowd.model.clock import Clock
    from crowd.model.command import Command, Index
    from crowd.raft.consensus import RaftConsensus
    from crowd.raft.membership import Membership
    from crowd.replica.backpressure import Backpressure
    from crowd.replica.dependencies import EngineLimits, NodeIdentity
    from crowd.replica.format_version import LogFormatNegotiator
    from crowd.replica.log_clock import EntryTimestampClock
    from crowd.replica.proposer import Proposer
    from crowd.replica.recent_rejections import RecentRejections
    from crowd.replica.reconfiguration import MembershipManager
    from crowd.replica.scheduler import TickScheduler
    from crowd.storage.checkpoints import CheckpointStore
    from crowd.storage.compaction import LogCompactor
    from crowd.storage.dead_letters import DeadLetterPayloadManager, DeadLetterStore
    from crowd.storage.erasure import LogEraser
    from crowd.storage.journal import Journal
    from crowd.storage.repair.peer_repair import CorruptEntryFetcher
    from crowd.storage.repair.scrubbing import ScrubScheduler
    from crowd.storage.snapshots import SnapshotTransferManager


class RaftEngineInterface(Protocol):
    """One cluster member's Raft instance, storage and state machine, and its ways to propose.

    `crowd.replica.engine.RaftEngine` implements it.
    """

    clock: Clock
    wall_us: Callable[[], int]
    member: NodeIdentity
    limits: EngineLimits
    scheduler: TickScheduler
    ledger: Ledger
    formats: LogFormatNegotiator
    log_clock: EntryTimestampClock
    proposer: Proposer
    rejections: RecentRejections
    is_leading: bool
    is_transferring: bool

    # These exist only once the data directory is open.
    journal: Journal
    store: CheckpointStore
    letter_store: DeadLetterStore
    letters: DeadLetterPayloadManager
    membership: Membership
    reconfiguration: MembershipManager
    compaction: LogCompactor
    repairs: CorruptEntryFetcher
    eraser: LogEraser
    scrubber: ScrubScheduler
    snapshots: SnapshotTransferManager
    backpressure: Backpressure
    raft: RaftConsensus

    def try_propose(self, command: Command) -> bool:
        """Start replicating a command, which may not commit. Return False unless this is the leader."""

    def last_proposed_log_index(self) -> Index: ...

    def current_log_timestamp_us(self) -> int: ...

    def try_append_or_forward(
        self, command: Command, encoded_command: bytes, *, is_checked: bool = False
    ) -> bool: ...

    def append_forwarded_command(
        self,
        peer: str,
        command: Command,
        encoded_command: bytes,
        sender_index: int,
        *,
        is_checked: bool = False,
    ) -> None: ...
