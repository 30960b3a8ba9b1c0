"""Periodic work of a cluster member: disk checks, compaction, replay expiry and retries."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from crowd.model.command import encode_command
from crowd.model.errors import DrainingError, MalformedError, NoQuorumError
from crowd.replica.replay_expiry import ReplayExpiry

if TYPE_CHECKING:
    import random
    from collections.abc import Callable

    from crowd.ledger import Ledger
    from crowd.model.command import BootstrapCluster, Command
    from crowd.replica.components import RaftEngineInterface
    from crowd.replica.peer_dispatcher import PeerDispatcher
    from crowd.replica.relocation import Relocator
    from crowd.replica.snapshot_installer import SnapshotInstaller
    from crowd.replica.state_hash import MissingHashDetector

STALLED_CHECKS_MAX: Final = 2
"""Consecutive checks without disk progress before a leader steps down: one second in total."""
_BOOTSTRAP: Final = "bootstrap"

_log = Logger()


class SlowDiskDetector:
    """Detector of a leader whose disk is stalled while a quorum of followers has more of the log.

    If all disks are slow, no other node would do better as leader.
    """

    def __init__(self) -> None:
        self._durable_index = 0
        self._stalled_checks = 0

    def should_step_down(self, leader_durable_index: int, quorum_durable_index: int) -> bool:
        """Record a periodic check, and return whether the leader's disk has stalled for too long."""
        is_stalled = self._durable_index == leader_durable_index < quorum_durable_index
        self._durable_index = leader_durable_index
        self._stalled_checks = self._stalled_checks + 1 if is_stalled else 0
        return self._stalled_checks >= STALLED_CHECKS_MAX


@dataclass(eq=False)
class Housekeeper:
    """Runs the background tasks of a cluster member, twice a second and on demand."""

    _replica: RaftEngineInterface
    _peers: PeerDispatcher
    _installer: SnapshotInstaller
    relocator: Relocator
    missing_hash: MissingHashDetector
    _rng: random.Random

    def __post_init__(self) -> None:
        self._slow_disk = SlowDiskDetector()
        self._replay_expiry = ReplayExpiry()
        self._retried: dict[str, tuple[Callable[[Ledger], bool], Callable[[], Command]]] = {}
        self._appended: dict[str, tuple[int, int]] = {}  # term and index of unapplied proposals
        self._checked: set[str] = set()
        self._last_invalid_reason = ""
        self.split_refusal: NoQuorumError | None = None
        """Why no message may enter the log at present; see `crowd.replica.split_guard`."""
        self.is_due = False
        """Set to have housekeeping run at the end of the next tick, ahead of its schedule."""

    def propose_until(
        self,
        replacement_key: str,
        is_applied: Callable[[Ledger], bool],
        build_command: Callable[[], Command],
        *,
        is_checked: bool = False,
    ) -> None:
        """Keep proposing `build_command()` until `is_applied(ledger)`.

        A later request with the same `replacement_key` replaces this one. With `is_checked`, the command
        applies only to the consumers that `is_applied` last saw.
        """
        (self._checked.add if is_checked else self._checked.discard)(replacement_key)
        if replacement_key not in self._retried:
            self.is_due = True
        self._retried[replacement_key] = (is_applied, build_command)

    def is_proposing(self, replacement_key: str) -> bool:
        return replacement_key in self._retried

    def is_only_unapplied_change(self, replacement_key: str) -> bool:
        """Return whether this request, if proposed now, applies to exactly the current ledger."""
        replica = self._replica
        return (
            replica.is_leading
            and replica.last_proposed_log_index() == replica.ledger.applied_index
            and self._retried.keys() == {replacement_key}
        )

    def forget_applied(self) -> None:
        for name, (is_done, _) in list(self._retried.items()):
            if is_done(self._replica.ledger):
                del self._retried[name]
                self._checked.discard(name)

    def poll(self) -> None:
        """Check for stalled disks, then run all tasks. Call exactly once per `POLL_INTERVAL_S`."""
        replica = self._replica
        for storage in (replica.journal, replica.store.disk, replica.letter_store.disk):
            storage.check_disk_health()
        quorum_index = replica.raft.follower_quorum_match_index
        if self._slow_disk.should_step_down(replica.journal.durable_index, quorum_index):
            _log.warn("stepping down as leader: the local disk is stalled and delays commits")
            replica.raft.step_down()
        self.missing_hash.poll()
        self.run_all_tasks()

    def run_all_tasks(self) -> None:
        """Update backpressure, fetch corrupt entries from peers, compact, and retry proposals."""
        replica = self._replica
        raft, compaction = replica.raft, replica.compaction
        replica.letters.run_periodic_tasks()
        replica.backpressure.sample_drain_rates()
        replica.backpressure.retry_write_if_disk_full()
        if (
            replica.backpressure.must_step_down_for_full_disk
            or replica.letters.is_log_apply_blocked_by_disk
        ):
            raft.step_down()  # this node cannot commit, and others may have disk space
        self.update_backpressure()
        # After a restart the log may already be durable, and no further durability report may
        # come: the next entries may be behind another snapshot, which waits for this one.
        self._installer.finish_install_if_log_durable()
        # A log with learners has been bootstrapped, even if this leader has yet to apply that entry.
        config = replica.membership.config
        may_be_new = replica.ledger.tag is None and config.voters == config.names
        if may_be_new and raft.is_leader and _BOOTSTRAP not in self._retried:
            self.propose_until(
                _BOOTSTRAP, lambda ledger: ledger.tag is not None, self._build_bootstrap_command
            )
        if replica.is_leading:
            self._propose_promotion_and_compaction()
        if not replica.journal.disk.is_stalled:  # otherwise fetched entries would pile up in memory
            replica.repairs.send_due_requests()
        if replica.repairs.highest_corrupt_index > raft.commit_index:
            raft.step_down()  # the corrupt entry may exist nowhere else; let an election decide
        is_full = replica.backpressure.is_disk_full
        can_relocate = is_full and self.relocator.can_free_disk(replica.ledger.last_position)
        compaction.force_if_disk_low(
            replica.clock.seconds(),
            is_disk_low=is_full,
            can_relocate=can_relocate,
        )
        if self._installer.in_progress is None:
            compaction.compact_log()
            compaction.checkpoint_if_due()
            replica.scrubber.scrub_next_chunk(
                verify_checkpoint_not_log=replica.snapshots.follower_reported_corrupt_snapshot
            )
        self._retry_proposals()

    def update_backpressure(self) -> None:
        """Make the proposer reject messages during a split, or if the disk or a backlog is full."""
        proposer, backpressure = self._replica.proposer, self._replica.backpressure
        self.split_refusal = self._peers.split_refusal()
        if not isinstance(proposer.refusal, DrainingError):
            proposer.refusal = self.split_refusal or backpressure.rejection_for_all_producers()
        proposer.refusals = backpressure.rejections_by_route()

    def _build_bootstrap_command(self) -> BootstrapCluster:
        cluster, tag = self._replica.member.cluster, self._rng.randbytes(4).hex()
        log_format = self._replica.formats.bootstrap_format()
        return self._replica.reconfiguration.build_bootstrap_command(cluster, tag, log_format)

    def _propose_promotion_and_compaction(self) -> None:
        """Propose the leader's due commands.

        They promote or demote a member, allow log compaction, remove a finished replay, or relocate
        old pending messages.
        """
        replica = self._replica
        raft, compaction = replica.raft, replica.compaction
        change = replica.membership.next_promotion_or_demotion(
            lambda name: raft.has_replicated_through(name, raft.commit_index)
        )
        permit = compaction.next_command() or compaction.noop_if_due()
        if permit is not None and not raft.is_replicated_on_quorum(permit.index):
            # A quorum must first store those entries, including their dead letter payloads.
            permit = None
        removals = self._replay_expiry.due_removals(
            replica.ledger,
            replica.current_log_timestamp_us(),
            is_disk_nearly_full=replica.backpressure.is_disk_nearly_full,
        )
        for command in (change, permit, *removals):
            if command is not None:
                replica.try_propose(command)
        if replica.backpressure.can_append_as_leader:
            relocation = self.relocator.next_command(compaction.blocked_checkpoint())
            if relocation is not None:
                replica.try_propose(relocation)

    def _retry_proposals(self) -> None:
        replica = self._replica
        self.forget_applied()
        # A leader's own entries are not lost, so a retry would only duplicate them.
        applied = replica.raft.term, replica.ledger.applied_index
        self._appended = {name: at for name, at in self._appended.items() if at > applied}
        commands = {}
        for name, (_, make) in list(self._retried.items()):
            if name == _BOOTSTRAP:
                replica.try_propose(make())  # leader only: a deposed leader must not forward it
            elif replica.ledger.tag is not None and name not in self._appended:
                commands[name] = make()
        for command in replica.formats.filter_by_supported_log_format(commands.values()):
            is_checked = any(commands.get(name) is command for name in self._checked)
            try:
                replica.try_append_or_forward(
                    command, encode_command(command), is_checked=is_checked
                )
            except MalformedError as error:
                self._log_invalid_command(command, error)
                continue
            if replica.is_leading:
                last = replica.raft.term, replica.last_proposed_log_index()
                self._appended |= {name: last for name, each in commands.items() if each is command}

    def _log_invalid_command(self, command: Command, error: MalformedError) -> None:
        if str(error) != self._last_invalid_reason:  # it is retried at every poll
            self._last_invalid_reason = str(error)
            _log.error(
                "cannot propose {command}, because no node could read it from the log: {error}. "
                "Correct that setting; the cluster keeps its current state",
                command=type(command).__name__, error=error,
            )  # fmt: skip
