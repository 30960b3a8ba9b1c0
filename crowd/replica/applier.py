"""Applying of committed entries to the ledger, and their side effects on this node."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING

from crowd.ledger.members import MembershipChange
from crowd.model.command import (
    AcceptMessages,
    AllowCompaction,
    ApplyConfig,
    BootstrapCluster,
    BootstrapFromExistingLog,
    IdempotentOperatorCommand,
    Index,
    RecordConsumerRejections,
    RelocateMessages,
    RemoveConsumer,
    Term,
    UpgradeLogFormat,
    decode_logged_command,
    split_timestamp_and_command,
)
from crowd.model.errors import CorruptDataError, MalformedError, UnsupportedFormatError
from crowd.model.histogram import LatencyHistogram
from crowd.raft.interfaces import REGULAR
from crowd.replica.hooks import call_hooks
from crowd.replica.revision_guard import DecidesTables

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.model.command import Command
    from crowd.replica.components import RaftEngineInterface
    from crowd.replica.duplicate_bodies import DuplicateBodyComparer
    from crowd.replica.housekeeper import Housekeeper
    from crowd.replica.message_reader import LogMessageReader
    from crowd.replica.peer_dispatcher import PeerDispatcher


@dataclass(eq=False)
class EntryApplier:
    """Raft's state machine: applies committed entries, and updates this node's storage to match."""

    _replica: RaftEngineInterface
    _reader: LogMessageReader
    _housekeeper: Housekeeper
    _peers: PeerDispatcher
    _duplicates: DuplicateBodyComparer

    def __post_init__(self) -> None:
        self.unapplied_batches: set[tuple[int, int]] = set()
        """(session, number) of each message batch that this leader appended and has not applied."""
        self.unapplied_commands: deque[tuple[bytes, Command, float]] = deque()
        """(encoding, command, time appended) of all such entries, which need no decoding."""
        self.commit_latency = LatencyHistogram()
        """Time from appending to applying, for the entries that this node appended as leader."""
        self.last_definition_index = 0
        """The last applied entry that may have changed the effect of a member's file."""
        self.define_hooks: list[Callable[[ApplyConfig], None]] = []
        """Called with each `ApplyConfig`, from a file or an operator, right after it is applied."""
        self.remove_hooks: list[Callable[[RemoveConsumer], None]] = []
        """Likewise, called with each `RemoveConsumer`."""

    def forget_unapplied_proposals(self) -> None:
        """Forget this node's appended entries: after a change of leader they may never commit."""
        self.unapplied_batches.clear()
        self.unapplied_commands.clear()
        self._reader.cached_batch = 0, ()

    def can_apply_entries(self) -> bool:
        return not self._replica.letters.is_write_buffer_full

    def apply_entry(self, index: int, term: int, entry: bytes) -> None:
        """Apply a committed entry to the replicated state machine.

        Any failure is fatal and names the index, because skipping an entry would make this node
        diverge from the others (pysyncobj defect D13).
        """
        replica, ledger = self._replica, self._replica.ledger
        if entry[:1] != REGULAR:
            ledger.apply_noop(Index(index), Term(term))
            replica.compaction.on_entry_applied(len(entry))
            return
        try:
            log_time_us, body = split_timestamp_and_command(entry, len(REGULAR))
            command = self._decode_command(body)
            before_bootstrap = ledger.tag is None
            duplicates_before = ledger.idempotency.counters.replays
            if type(command) is RecordConsumerRejections:
                replica.rejections.before_apply(command, index, term)
            ledger.apply(Index(index), Term(term), log_time_us, command)
        except UnsupportedFormatError as error:
            detail = f"entry {index} requires a newer version of crowd: {error}"
            raise UnsupportedFormatError(detail) from error
        except MalformedError as error:
            raise CorruptDataError(str(error), place=f"entry {index}") from error
        replica.log_clock.advance_to(log_time_us, replica.clock.seconds())
        replica.compaction.on_entry_applied(len(entry))
        added, removed = ledger.dead_letters.pop_added_and_removed_payloads()
        if added or removed:
            replica.letters.apply_changes(index, added, removed)
        if erasures := ledger.erasures.pop_erasure_tasks():
            replica.eraser.enqueue(erasures)
        if isinstance(command, AcceptMessages):
            self.unapplied_batches.discard((command.session, command.number))
            if replica.is_leading:
                self._reader.cached_batch = index, command.stored_messages
            if ledger.idempotency.counters.replays != duplicates_before:
                call_hooks([self._duplicates.compare_duplicates], command)
        else:
            self._on_non_message_command_applied(command, before_bootstrap=before_bootstrap)

    def _decode_command(self, body: bytes) -> Command:
        if self.unapplied_commands and self.unapplied_commands[0][0] == body:
            _, command, appended_s = self.unapplied_commands.popleft()
            self.commit_latency.observe(self._replica.clock.seconds() - appended_s)
            return command
        return decode_logged_command(body)

    def _on_non_message_command_applied(self, command: Command, *, before_bootstrap: bool) -> None:
        """React to an applied command that stores no messages, such as a membership change.

        `before_bootstrap` means that the cluster was not yet bootstrapped before this command.
        """
        reconfiguration = self._replica.reconfiguration
        unwrapped = command.command if isinstance(command, IdempotentOperatorCommand) else command
        if isinstance(unwrapped, DecidesTables):
            self.last_definition_index = self._replica.ledger.applied_index
        if isinstance(unwrapped, ApplyConfig):
            call_hooks(self.define_hooks, unwrapped)
        elif isinstance(unwrapped, RemoveConsumer):
            call_hooks(self.remove_hooks, unwrapped)
        elif isinstance(command, BootstrapFromExistingLog):
            reconfiguration.update_raft_config_from_ledger()
            self._peers.reconnect_all()  # nodes of the old cluster are rejected when they reconnect
        elif isinstance(command, MembershipChange):
            # Stop retrying now, or a retry could undo a later request that reverses this one.
            self._housekeeper.forget_applied()
            reconfiguration.update_raft_config_from_ledger()
        elif isinstance(command, BootstrapCluster) and before_bootstrap:
            reconfiguration.update_raft_config_from_ledger()
            self._housekeeper.is_due = True
            self._replica.proposer.on_leader_changed()  # proposals made before bootstrap are void
        elif isinstance(command, AllowCompaction | RelocateMessages | UpgradeLogFormat):
            self._housekeeper.is_due = True
