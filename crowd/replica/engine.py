"""The engine: one cluster member, which connects Raft, storage, the peer transport and the ledger.

It starts and stops these components, ticks Raft, and validates and timestamps what enters the log.
The other modules of this package do the rest. All of them run on the reactor thread.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger

from crowd.ledger import Ledger
from crowd.ledger.members import MembershipChange
from crowd.model.command import (
    AcceptMessages,
    DemoteVoter,
    IdempotentOperatorCommand,
    Index,
    ProposeRevision,
    RecordConsumerRejections,
    RemoveMember,
    ReplayDeadLetters,
    Term,
    encode_command,
    encode_entry_timestamp,
    require_decodable,
)
from crowd.model.copy_marks import may_hold_copy
from crowd.model.disclosure import describe_exception
from crowd.model.errors import FatalError
from crowd.peers.wire import KEYED_PROPOSALS_SINCE, ForwardedKeyedProposal, ForwardedProposal
from crowd.raft.consensus import RaftConsensus
from crowd.raft.membership import Membership, MembershipState
from crowd.replica.applier import EntryApplier
from crowd.replica.backpressure import Backpressure
from crowd.replica.delivery_lease import DeliveryLease
from crowd.replica.duplicate_bodies import DuplicateBodyComparer
from crowd.replica.format_version import LogFormatNegotiator
from crowd.replica.hooks import call_hooks
from crowd.replica.housekeeper import Housekeeper
from crowd.replica.late_copies import has_late_copy
from crowd.replica.log_clock import EntryTimestampClock
from crowd.replica.message_reader import LogMessageReader
from crowd.replica.peer_dispatcher import PeerDispatcher
from crowd.replica.proposer import Proposer
from crowd.replica.recent_rejections import RecentRejections
from crowd.replica.reconfiguration import MembershipManager
from crowd.replica.relocation import Relocator
from crowd.replica.revision_guard import DecidesTables, command_for_revision
from crowd.replica.scheduler import TICK_S, TickScheduler
from crowd.replica.snapshot_installer import SnapshotInstaller
from crowd.replica.state_hash import MissingHashDetector
from crowd.storage.compaction import LogCompactor
from crowd.storage.dead_letters import DeadLetterPayloadManager
from crowd.storage.erasure import LogEraser, blanks_live_dead_letter
from crowd.storage.repair.peer_repair import CorruptEntryFetcher
from crowd.storage.repair.scrubbing import ScrubScheduler
from crowd.storage.snapshots import SnapshotTransferManager

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Iterator, Sequence

    from twisted.python.failure import Failure

    from crowd.config.settings import ConsumerSettings
    from crowd.model.clock import Clock
    from crowd.model.command import Command
    from crowd.model.errors import CorruptEntryError
    from crowd.replica.dependencies import EngineDependencies, EngineLimits, NodeIdentity
    from crowd.storage.data_directory import NodeStorage

PRODUCER_GRACE_S: Final = 0.02
"""Producers under load post again within this time of being acknowledged."""
CLOCK_AHEAD_WARN_S: Final = 60.0
"""Forward jumps in log time of at least this size are logged."""
TRANSFER_TIMEOUT_S: Final = 2.0
"""Maximum time that a stopping leader waits for a follower to take over."""


class RaftEngine(Service):
    """One cluster member as a Twisted service: Raft, its storage and the replicated state machine.

    `clock` is monotonic. `wall_us` returns the wall-clock time in microseconds since 1970. No file
    is opened and no thread is started until `startService`.
    """

    _log = Logger()
    name = "engine"

    def __init__(
        self,
        clock: Clock,
        wall_us: Callable[[], int],
        rng: random.Random,
        member: NodeIdentity,
        dependencies: EngineDependencies,
        limits: EngineLimits,
    ) -> None:
        self.clock = clock
        self.wall_us = wall_us
        self.member = member
        self.limits = limits
        self._dependencies = dependencies
        self._synced_term: int | None = None  # last term in which this node synchronized log time
        self._notified_index = self._notified_term = 0
        self._membership_state = MembershipState.UNINITIALIZED
        self._last_forwarded: dict[str, int] = {}  # index of each peer's last forwarded proposal
        self._producer_seen_s = self._leader_seen_s = float("-inf")
        self.is_leading = False
        """Whether this node is leader, has applied all entries of earlier terms, and is not
        transferring leadership."""
        self.is_transferring = False
        self.applied_hooks: list[Callable[[], None]] = []
        """Called after entries are applied; calls are coalesced."""
        self.leading_hooks: list[Callable[[bool], None]] = []
        """Called with the new value of `is_leading`."""
        self.letter_hooks: list[Callable[[], None]] = []
        """Called when a requested dead letter payload may have become available."""
        self.leaving_hooks: list[Callable[[], None]] = []
        """Called before a leadership transfer, as the last chance to propose."""
        self.leader_hooks: list[Callable[[], None]] = []
        """Called when the term, role or leader changes. They run in the middle of a tick, so they
        should only schedule work."""
        self.discards_messages: Callable[[ProposeRevision], bool] = lambda _: False
        """Whether a member's file would now discard a backlog or dead letters."""
        self.ledger = Ledger()
        self.log_clock = EntryTimestampClock()
        self.formats = LogFormatNegotiator(member.node, self.ledger)
        self.rejections = RecentRejections(self.ledger, clock)
        self.lease = DeliveryLease(self)
        self.reader = LogMessageReader(self)
        self.installer = SnapshotInstaller(self)
        self.peers = PeerDispatcher(self, self.installer)
        self.housekeeper = Housekeeper(
            self, self.peers, self.installer, Relocator(self, self.reader),
            MissingHashDetector(self, self._start_leadership_transfer), rng,
        )  # fmt: skip
        self.duplicates = DuplicateBodyComparer(self, self.reader)
        self.applier = EntryApplier(
            self, self.reader, self.housekeeper, self.peers, self.duplicates
        )
        self.scheduler = TickScheduler(
            clock, self._tick, self.housekeeper.poll, dependencies.on_fatal
        )
        self.proposer = Proposer(
            member.node,
            self.scheduler,
            self.try_append_or_forward,
            lambda: rng.randbytes(16),
            self.rejections,
            acknowledge_within_s=limits.acknowledge_within_s,
        )

    # --- Lifecycle ---

    def startService(self) -> None:  # noqa: N802  Twisted's name
        """Open the data directory, recover its state and join the cluster.

        Raises FatalError if the journal is corrupt, belongs to another node, or is in use.
        """
        super().startService()  # type: ignore[no-untyped-call]  # Twisted's
        storage = self._dependencies.open_storage()
        self._create_parts_that_need_storage(storage)
        self._start_raft(storage)
        peers = self.peers
        if self._dependencies.make_transport is not None:
            peers.network = self._dependencies.make_transport(peers, peers.build_hello)
            peers.update_peer_addresses()
            peers.network.startService()
        self.proposer.open_session(self.ledger)
        self.housekeeper.update_backpressure()  # before the first message, which may precede a poll
        self.scheduler.start()
        if self.membership.awaits_existing_cluster:
            self._log.warn("membership state is {words}", words=self.membership.description)
        peers.try_bootstrap()
        self.scheduler.schedule_tick()

    def _create_parts_that_need_storage(self, storage: NodeStorage) -> None:
        clock, ledger, limits, peers = self.clock, self.ledger, self.limits, self.peers
        member, call_or_stop_node = self.member, self.scheduler.call_or_stop_node
        journal, store = self.journal, self.store = storage.journal, storage.checkpoints
        journal.on_durable = partial(call_or_stop_node, self._on_journal_durable)
        journal.on_fatal = store.on_fatal = storage.dead_letters.on_fatal = (
            self.scheduler.on_fatal_error
        )
        self.membership = Membership(
            member.cluster,
            member.node,
            journal.journal_id,
            member.peers,
            journal.encoded_raft_config,
            may_bootstrap=member.may_bootstrap,
        )
        self.reconfiguration = MembershipManager(
            self.membership, journal, ledger, self._on_raft_config_durable, self.housekeeper.propose_until
        )  # fmt: skip
        self.compaction = LogCompactor(
            ledger, journal, store,
            interval=limits.checkpoints, retention_us=limits.retention_us,
            retention_bytes=limits.retention_bytes,
            are_side_effects_durable=lambda index: storage.dead_letters.is_durable_through(index) and self.eraser.are_erasures_done_up_to_index(index),
            is_awaiting_erasure=lambda index: self.eraser.has_messages_to_erase_in(index),  # noqa: PLW0108  it is created below
        )  # fmt: skip
        self.letter_store = storage.dead_letters
        self.letters = DeadLetterPayloadManager(
            clock, storage.dead_letters, ledger, peers.send, peers.connected_peers,
            partial(call_or_stop_node, self._on_dead_letter_io_done),
        )  # fmt: skip
        self.repairs = CorruptEntryFetcher(
            clock, journal, peers.send, peers.connected_peers,
            self._on_entry_repaired, self._on_all_corrupt_entries_repaired,
            partial(blanks_live_dead_letter, ledger),
        )  # fmt: skip
        self.eraser: LogEraser = LogEraser(
            self.scheduler,
            journal,
            ledger,
            self.on_corrupt_entry,
            store.finalize_checkpoint_if_log_synced,
        )
        self.snapshots = SnapshotTransferManager(
            clock, store, peers.send, peers.has_send_capacity,
            partial(call_or_stop_node, self.installer.install),
            chunk_bytes=limits.chunk_bytes,
        )  # fmt: skip
        self.backpressure = Backpressure(clock, journal, ledger, limits, self._dependencies.space)
        self.scrubber = ScrubScheduler(
            journal, store, self.on_corrupt_entry, checkpoints_every=limits.checkpoints_every
        )

    def _start_raft(self, storage: NodeStorage) -> None:
        """Restore the ledger from storage and create the Raft state machine."""
        if storage.restored is None:
            self.ledger.apply_noop(Index(1), Term(0))  # every log starts with a no-op
            self.letters.start_payload_consistency_check()
            applied_index = 1
        else:
            checkpoint, contents = storage.restored
            self.installer.restore_checkpoint(checkpoint, contents)
            applied_index = checkpoint.index
            if not checkpoint.installed:
                self.installer.in_progress = checkpoint
        self.raft = RaftConsensus(
            self.member.node,
            self.journal,
            self.peers,
            self,
            applied_index=applied_index,
            window=self.limits.window,
        )
        self.reconfiguration.update_raft_config_from_ledger()

    def stopService(self) -> Deferred[None]:  # noqa: N802  Twisted's name
        super().stopService()  # type: ignore[no-untyped-call]  # Twisted's
        return Deferred.fromCoroutine(self.stop())

    async def stop(self) -> None:
        """Finish the proposals in flight, transfer leadership if possible, and shut down."""
        if not self.scheduler.is_stopped:
            if not (drained := self.proposer.drain()).called:
                await drained
                # That fires inside a tick, which must end before its files are closed.
                await deferLater(cast("Any", self.clock), 0)
            await self._transfer_leadership()
            await self._wait_until_proposals_applied()
        self.scheduler.stop()
        self.proposer.stop()
        if self.peers.network is not None:
            await self.peers.network.stopService()
        if hasattr(self, "journal"):
            self.eraser.close()
            self.letter_store.close()
            self.store.close()
            self.journal.close()

    async def _transfer_leadership(self) -> bool:
        """Stop proposing and ask an up-to-date follower to lead. Return whether one was asked."""
        if self.raft.is_leader:
            call_hooks(self.leaving_hooks)
        self.is_transferring = True
        deadline_s = self.clock.seconds() + TRANSFER_TIMEOUT_S
        requested = False
        while self.clock.seconds() < deadline_s:
            can_transfer = self.membership.followers and self.raft.is_leader
            # The successor may need this node's vote, which must be durable before it is sent.
            is_electing = requested and self.raft.leader is None
            if not (can_transfer or is_electing):
                break
            if self._are_all_proposals_applied and not requested:
                target = self.raft.transfer_leadership()
                requested = target is not None
                if requested:
                    self._log.info("transferring leadership to {peer}", peer=target)
            await deferLater(cast("Any", self.clock), TICK_S)
        return requested

    async def _wait_until_proposals_applied(self) -> None:
        """Before shutdown, wait briefly until everything that this leader proposed is applied.

        Otherwise a single node would forget its last deliveries, and repeat them after a restart.
        """
        until_s = self.clock.seconds() + TRANSFER_TIMEOUT_S
        while (
            self.raft.is_leader
            and not self._are_all_proposals_applied
            and self.clock.seconds() < until_s
        ):
            await deferLater(cast("Any", self.clock), TICK_S)

    @property
    def _are_all_proposals_applied(self) -> bool:
        """Whether every proposal is appended and applied, so that a successor would miss none."""
        raft = self.raft
        return not raft.buffered_proposal_count and raft.applied_index == self.journal.last_index

    def _start_leadership_transfer(self) -> None:
        def on_finished(requested: bool) -> None:  # noqa: FBT001  a Deferred's result
            if requested and self.raft.is_leader:
                # The target may still win and deliver immediately, so this node must stop.
                self.raft.step_down()
            self.is_transferring = False

        def on_failure(failure: Failure) -> None:
            detail = (
                f"unexpected error in the Raft engine: {describe_exception(failure.value).public}"
            )
            self.scheduler.on_fatal_error(FatalError(detail))

        if not self.is_transferring:
            transfer = Deferred.fromCoroutine(self._transfer_leadership())
            transfer.addCallback(on_finished).addErrback(on_failure)

    # --- Ticks and storage events ---

    def _tick(self) -> None:
        has_more_to_apply = self.raft.tick()
        self.journal.flush()  # after sending, so that all disks write in parallel
        if has_more_to_apply:
            self.scheduler.schedule_tick()
        self._run_hooks_after_tick()

    def _run_hooks_after_tick(self) -> None:
        """React to a change of leadership and to newly applied entries, and run due maintenance."""
        if self.raft.leader is not None:
            self._leader_seen_s = self.clock.seconds()
        is_leading = self.raft.is_caught_up_leader and not self.is_transferring
        if is_leading != self.is_leading:
            self.is_leading = is_leading
            call_hooks(self.leading_hooks, is_leading)
        if self.housekeeper.is_due:
            self.housekeeper.is_due = False
            self.housekeeper.run_all_tasks()
        if self.raft.is_leader:  # even its first commit may need a follower that needs a snapshot
            self.snapshots.resend_chunks_and_expire_transfers(self.raft.match_index)
        if self.raft.applied_index != self._notified_index:
            self._notified_index = self.raft.applied_index
            if self.backpressure.is_any_backlog_full and not self.proposer.retry_after_s:
                self.housekeeper.update_backpressure()  # without waiting for the next poll
            self.proposer.on_entries_applied()
            if self.ledger.applied_term != self._notified_term:
                self._notified_term = self.ledger.applied_term
                self.proposer.on_leader_caught_up()
            call_hooks(self.applied_hooks)
            if self.installer.in_progress is None:
                self.compaction.checkpoint_if_due()

    def _on_journal_durable(self) -> None:
        self.installer.finish_install_if_log_durable()
        self.store.finalize_checkpoint_if_log_synced()
        if self.raft.on_log_durable():
            self.scheduler.schedule_tick()

    def _on_dead_letter_io_done(self) -> None:
        self.store.finalize_checkpoint_if_log_synced()
        call_hooks(self.letter_hooks)
        self.scheduler.schedule_tick()  # applying may have been paused

    def _on_entry_repaired(self, index: int) -> None:
        """Repeat erasures on a repaired entry, since the peer's copy may still hold erased content."""
        if index <= self.ledger.applied_index:
            self.ledger.erasures.redo_erasures_in_log_through(Index(index))
            self.eraser.enqueue(self.ledger.erasures.pop_erasure_tasks())

    def _on_all_corrupt_entries_repaired(self) -> None:
        self.raft.on_log_repaired()
        self.scheduler.schedule_tick()

    def _on_raft_config_durable(self) -> None:
        """Switch to the Raft configuration that has just become durable."""
        if self.scheduler.is_stopped:
            return
        if self.membership.state is not self._membership_state:
            self._membership_state = self.membership.state
            self._log.info("membership state changed to {words}", words=self.membership.description)
        self.lease.invalidate()
        self.raft.on_config_changed()
        self.peers.update_peer_addresses()
        self.housekeeper.update_backpressure()
        self.scheduler.schedule_tick()

    # --- Proposals ---

    def try_append_or_forward(
        self, command: Command, encoded_command: bytes, *, is_checked: bool = False
    ) -> bool:
        """Append a command if this node is leader, or forward it to the leader.

        Returns True if it was appended or sent, which does not guarantee that it will commit.
        Raises MalformedError if the command is invalid, as `try_propose` does.
        `is_checked` means that the caller has compared it with the consumers in its ledger. The leader
        then drops it if they may have changed since, and the caller checks it again.
        """
        if self.scheduler.is_stopped or self.is_transferring:
            return False
        require_decodable(command, encoded_command)
        if self.raft.is_leader:
            if not self.backpressure.can_append_as_leader:
                return False
            is_overtaken = is_checked and self._may_change_consumers()
            if is_overtaken or self._is_outdated(
                command, encoded_command, self.ledger.applied_index
            ):
                return False
            self._append_command(command, encoded_command)
            return True
        leader, network = self.raft.leader, self.peers.network
        if leader is None or network is None:
            return False
        proposal = ForwardedProposal(encoded_command)
        has_keys = isinstance(command, AcceptMessages) and command.keys
        needs_index = has_keys or is_checked or isinstance(command, ProposeRevision)
        if needs_index and self.formats.peer_supports_format(leader, KEYED_PROPOSALS_SINCE):
            proposal = ForwardedKeyedProposal(encoded_command, self.ledger.applied_index)
        return network.send(leader, proposal)

    def append_forwarded_command(
        self,
        peer: str,
        command: Command,
        encoded_command: bytes,
        sender_index: int,
        *,
        is_checked: bool = False,
    ) -> None:
        """Append a validated command that a follower forwarded. Leader only.

        `sender_index` is the last log entry that the follower knew when it sent the command.
        """
        if not self._is_outdated(command, encoded_command, sender_index):
            changed_index = max(self.applier.last_definition_index, self.installer.restored_index)
            is_behind = sender_index < changed_index or (
                isinstance(command, ProposeRevision) and self.discards_messages(command)
            )
            if not (is_checked and (is_behind or self._may_change_consumers())):
                self._append_command(command, encoded_command, is_sender_behind=is_behind)
        # Also if it was dropped: the follower resends it once it has applied the log up to here.
        self._last_forwarded[peer] = self.journal.last_index + self.raft.buffered_proposal_count

    def _may_change_consumers(self) -> bool:
        """Return whether an entry that this leader has not applied may do that."""
        is_known = any(isinstance(each, DecidesTables) for each in self._unapplied_commands())
        return is_known or not self.raft.is_caught_up_leader

    def _is_outdated(self, command: Command, encoded_command: bytes, sender_index: int) -> bool:
        """Return whether a batch may have a chain's outdated copy, or a key whose rejection its sender missed."""
        if not isinstance(command, AcceptMessages):
            return False
        if may_hold_copy(encoded_command):
            node = self.ledger.sessions.node_name(command.session) or ""
            is_late = has_late_copy(self.ledger, node, command.stored_messages)
            if is_late or self._may_change_consumers():
                return True
        if not command.keys:
            return False
        if not self.raft.is_caught_up_leader:
            return True  # an unapplied entry of an earlier term may be such a rejection
        return not self.rejections.may_append(command.keys, sender_index)

    def try_propose(self, command: Command) -> bool:
        """Start replicating a command, which may not commit. Return False unless this is the leader.

        Raises MalformedError if the command is invalid. That is a bug on this node, and the entry
        would stop every node that applies it (pysyncobj defect D13).
        """
        if self.scheduler.is_stopped or self.is_transferring or not self.raft.is_leader:
            return False
        encoded_command = encode_command(command)
        require_decodable(command, encoded_command)
        # The caller may contain exceptions, but one from here on concerns the log.
        self.scheduler.call_or_stop_node(self._append_command, command, encoded_command)
        return True

    def last_proposed_log_index(self) -> Index:
        """Return the log index that the most recently proposed command has or will have."""
        return Index(self.journal.last_index + self.raft.buffered_proposal_count)

    def has_unapplied_replay(self) -> bool:
        """Return whether this leader has appended a replay of dead letters that is not applied."""
        return any(isinstance(each, ReplayDeadLetters) for each in self._unapplied_commands())

    def undecided_tables(self) -> Sequence[ConsumerSettings]:
        gate = self.proposer.route_gate
        return () if gate is None else gate.undecided_tables()

    def _unapplied_commands(self) -> Iterator[Command]:
        for _, each, _ in self.applier.unapplied_commands:
            yield each.command if isinstance(each, IdempotentOperatorCommand) else each

    def _append_command(
        self, command: Command, encoded_command: bytes, *, is_sender_behind: bool = False
    ) -> None:
        """Timestamp a command and pass it to Raft, unless it must be dropped. Leader only.

        A resent batch that is already appended is dropped. So is a command that the membership,
        the log format or an unapplied edit does not allow yet; its proposer will retry.
        """
        if isinstance(command, AcceptMessages):
            if self.housekeeper.split_refusal is not None:
                return  # forwarded by an older member, or proposed before the split was detected
            proposal = (command.session, command.number)
            if proposal in self.applier.unapplied_batches:
                return
            self.applier.unapplied_batches.add(proposal)
        elif isinstance(command, MembershipChange) and not self._can_change_membership(command):
            return  # one change at a time
        elif not self.formats.can_append(command):
            return
        elif isinstance(command, ProposeRevision):
            if not self.raft.is_caught_up_leader:
                return  # it does not know the unapplied entries of earlier terms
            guarded = command_for_revision(
                command, self.ledger, self._unapplied_commands(), is_sender_behind=is_sender_behind
            )
            if guarded is None:
                return
            command, encoded_command = guarded, encode_command(guarded)
        if self._synced_term != self.raft.term:
            self._synced_term = self.raft.term
            self._sync_log_clock()
        now_s = self.clock.seconds()
        log_time_us = self.log_clock.next_timestamp_us(self.wall_us(), now_s)
        self.raft.propose(encode_entry_timestamp(log_time_us), encoded_command)
        self.applier.unapplied_commands.append((encoded_command, command, now_s))
        if type(command) is RecordConsumerRejections:
            self.rejections.on_proposed(command, self.last_proposed_log_index(), self.raft.term)
        self.scheduler.schedule_tick()

    def _sync_log_clock(self) -> None:
        """Advance the clock that timestamps entries to the time that a majority's clocks show."""
        voters = max(1, len(self.membership.config.voters))
        jump_us = self.log_clock.jump_to_quorum_wall_clock(
            self.wall_us(), self.clock.seconds(), voters
        )
        ahead_s = jump_us / 1e6
        if ahead_s < 0:
            self._log.warn(
                "ignoring a clock jump of {ahead_s:,.0f} s since the last log entry: a jump of more than "
                "a week must be confirmed by a quorum of at least two clocks; check the system clocks",
                ahead_s=-ahead_s,
            )
        elif ahead_s >= CLOCK_AHEAD_WARN_S:
            self._log.info(
                "{ahead_s:,.0f} s have passed since the last log entry; data with a shorter "
                "retention period has expired",
                ahead_s=ahead_s,
            )

    def _can_change_membership(self, command: MembershipChange) -> bool:
        """Return whether the leader may append a membership change now.

        Only one may be uncommitted (pysyncobj defect D14). If the change would remove or demote
        this node, start a leadership transfer instead.
        """
        if isinstance(command, RemoveMember | DemoteVoter) and command.name == self.member.node:
            self._start_leadership_transfer()
            return False
        return command.after == self.membership.config.index and self.raft.is_config_committed

    # --- RaftNodeCallbacks ---

    @property
    def state_machine(self) -> EntryApplier:
        return self.applier

    def can_append_as_follower(self) -> bool:
        return self.backpressure.is_disk_keeping_up and not self.membership.is_switching

    def has_all_dead_letter_payloads(self) -> bool:
        return self.letters.has_all_payloads and not self.ledger.dead_letters.lost_payload_count

    def can_campaign(self) -> bool:
        """Return whether this node may start an election: its log is intact and its disk writable.

        A leader that cannot write dead letters would stop applying entries. Lacking some dead
        letters is no obstacle, because it can fetch them from peers. A node that is transferring
        leadership would reject all proposals.
        """
        if self.is_transferring:
            return False
        is_disk_healthy = not (
            self.journal.full
            or self.journal.disk.is_stalled
            or self.letters.is_log_apply_blocked_by_disk
        )
        return is_disk_healthy and not self.repairs.corrupt_entry_count

    def needs_commit_index_now(self, peer: str, peer_commit_index: int) -> bool:
        """Return whether `peer` must learn at once that entries after `peer_commit_index` committed.

        It must if it forwarded one of them, because its clients are waiting. It also must if one is
        a membership change: if this leader failed before the next heartbeat, the others would still
        use the old configuration, which may have no quorum.
        """
        forwarded_index = self._last_forwarded.get(peer, 0)
        return max(forwarded_index, self.ledger.last_membership_change_index) > peer_commit_index

    def snapshot_index(self) -> int:
        base = self.store.base
        return 0 if base is None else base.index

    def on_follower_needs_snapshot(self, peer: str) -> None:
        """Send a lagging follower a snapshot; without one to send, hand leadership to a peer."""
        self.snapshots.start_sending(peer, self.raft.term, self._start_leadership_transfer)

    def on_follower_lost_entries(self, peer: str, last_index: int, acknowledged_index: int) -> None:
        if self.membership.is_voter(peer):
            self._log.error(
                "{name} has lost acknowledged entries: its log ends at {last_index}, but it had "
                "acknowledged {had_index}. Its data directory is an older copy, or its disk lost "
                "synced data; resending the entries",
                name=peer, last_index=last_index, had_index=acknowledged_index,
            )  # fmt: skip

    def on_corrupt_entry(self, error: CorruptEntryError) -> None:
        self.repairs.on_corrupt_entry(error)

    def on_role_changed(self) -> None:
        """Reset per-term state after a change of term, role or leader; proposals may have been lost."""
        self.lease.invalidate()
        self.applier.forget_unapplied_proposals()
        self.rejections.on_role_changed()
        self._last_forwarded.clear()
        self.housekeeper.relocator.forget_in_flight()
        self.snapshots.cancel_all()
        call_hooks(self.leader_hooks)
        self._log.info(
            "{role} in term {term}, " + ("leader {leader}" if self.raft.leader else "no leader"),
            role=self.raft.role.name.lower(),
            term=self.raft.term,
            leader=self.raft.leader,
        )
        if self.raft.leader is not None:
            self.housekeeper.is_due = True
            self.proposer.on_leader_changed()

    # --- Status ---

    def current_log_timestamp_us(self) -> int:
        """Return the timestamp that an entry would get now, in microseconds since 1970."""
        return self.log_clock.peek_next_timestamp_us(self.wall_us(), self.clock.seconds())

    @property
    def are_producers_awaiting_commit(self) -> bool:
        """Whether producers on any node are waiting for a commit, or were very recently."""
        now_s, committed = self.clock.seconds(), self.raft.commit_index
        if self.proposer.has_waiting_producers or any(
            self.needs_commit_index_now(peer, committed) for peer in self._last_forwarded
        ):
            self._producer_seen_s = now_s
        return now_s - self._producer_seen_s < PRODUCER_GRACE_S

    @property
    def seconds_without_leader(self) -> float:
        return self.clock.seconds() - self._leader_seen_s

    @property
    def role(self) -> str:
        """A voter's Raft role in lowercase, otherwise its membership state, such as ``learner``."""
        state = self.membership.state
        return self.raft.role.name.lower() if state is MembershipState.VOTER else state.value
