"""Offline access to a stopped node's directory, used to start a new cluster from its log.

The node becomes the only voter, so its whole log is committed, including a tail that no quorum is
known to have stored. The old cluster may have replaced that tail and given the same ids to other
messages, so the messages in it get ids of the new cluster (`BootstrapFromUncommittedLog`).

Order of writes: the data, the entry that starts the new cluster, the entries that account for
unreadable data (``crowd.storage.repair.audit``), the node's Raft configuration.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self

import msgspec

from crowd.ledger import Ledger
from crowd.model.command import (
    BootstrapFromExistingLog,
    BootstrapFromUncommittedLog,
    Index,
    Member,
    Term,
    UpgradeLogFormat,
    decode_logged_command,
    encode_command,
    encode_entry_timestamp,
    split_timestamp_and_command,
)
from crowd.model.errors import CrowdError
from crowd.raft.interfaces import REGULAR
from crowd.raft.membership import (
    ConfiguredMember,
    RaftConfiguration,
    decode_raft_config,
    encode_raft_config,
)
from crowd.storage.data_directory import open_storage
from crowd.storage.dead_letters import DeadLetterStore, SqliteDeadLetterBackend
from crowd.storage.journal import DiskFileSystem

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from crowd.model.command import Command
    from crowd.storage.checkpoints import Checkpoint
    from crowd.storage.data_directory import NodeStorage
    from crowd.storage.journal.format import Entry

LogTimeUs = int

FORK_FORMAT: Final = 2
FORK_AT_FORMAT: Final = 3
"""The log formats that introduced `BootstrapFromExistingLog` and `BootstrapFromUncommittedLog`.
The lower one is used where it suffices, so that older nodes can still join.
"""
READ_BYTES: Final = 1 << 20
"""Bytes of the log read into memory at a time while it is applied."""


class StateAfterApplyingLog(msgspec.Struct, frozen=True):
    """The result of applying a stopped node's whole log.

    Entries up to ``commit_index`` are known to be committed, and ``last_committed_position`` is the
    last message in them. ``members`` are the newest that the node knows, with their addresses.
    Dead letters up to ``last_stored_letter`` precede the applied entries, so their payloads must be
    in the dead-letter store.
    """

    ledger: Ledger
    commit_index: int
    last_committed_position: int
    members: dict[str, str]
    is_voter: bool
    last_stored_letter: int

    @property
    def uncommitted_message_count(self) -> int:
        return self.ledger.last_position - self.last_committed_position


class SynchronousIoExecutor:
    """I/O executor without a thread: jobs run immediately, callbacks in `run_callbacks`."""

    def __init__(self) -> None:
        self._callbacks: deque[Callable[[], object]] = deque()

    def submit[T](
        self, job: Callable[[], T], on_result: Callable[[T | BaseException], None]
    ) -> None:
        result: Any
        try:
            result = job()
        except BaseException as error:  # noqa: BLE001  passed to `on_result`
            result = error
        self._callbacks.append(partial(on_result, result))

    def call_soon(self, call: Callable[[], object]) -> None:
        self._callbacks.append(call)

    def run_callbacks(self) -> None:
        while self._callbacks:
            self._callbacks.popleft()()

    def close(self) -> None:
        """Do nothing, since no job is ever in flight."""


class OfflineNode:
    """Context manager that opens and locks a stopped node's data directory.

    Entering creates the directory if necessary and raises the errors of `open_storage`. `storage`
    replaces the default on-disk storage.
    """

    def __init__(
        self, directory: str, *, cluster: str, node: str,
        storage: Callable[[SynchronousIoExecutor], NodeStorage] | None = None,
    ) -> None:  # fmt: skip
        self._directory, self._cluster, self._node = directory, cluster, node
        self._writer = SynchronousIoExecutor()
        self._open = storage or self._open_disk_storage

    def _open_disk_storage(self, writer: SynchronousIoExecutor) -> NodeStorage:
        return open_storage(
            self._directory, cluster=self._cluster, node=self._node, filesystem=DiskFileSystem(),
            writer=writer, background=writer,
            open_dead_letter_store=lambda: DeadLetterStore(SqliteDeadLetterBackend(self._directory), writer),
        )  # fmt: skip

    def __enter__(self) -> Self:
        self.journal, self._store, self._dead_letters, self._restored = self._open(self._writer)
        for part in (self.journal, self._store, self._dead_letters):
            part.on_fatal = self._raise_fatal_error
        self._writer.run_callbacks()
        return self

    def __exit__(self, *_: object) -> None:
        self._writer.run_callbacks()
        self._dead_letters.close()
        self._store.close()
        self.journal.close()

    def _raise_fatal_error(self, error: Exception) -> None:
        raise error

    def append_entries(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            self.journal.add(*entry)
        self._writer.run_callbacks()

    def store_dead_letters(self, letters: Iterable[tuple[int, bytes]]) -> None:
        """Store (dead-letter number, payload) pairs durably."""
        self._dead_letters.queue_payload_writes_and_deletes(list(letters), [])
        self._writer.run_callbacks()

    def read_dead_letter(self, number: int) -> bytes | None:
        """Return a stored dead letter's payload, or None if it is missing or corrupt."""
        hashes: list[tuple[int, bytes]] = []
        payloads: list[bytes | None] = [None]
        self._dead_letters.list_hashes(number - 1, 1, hashes.extend)
        self._writer.run_callbacks()
        if (sha256 := dict(hashes).get(number)) is not None:
            self._dead_letters.try_start_read(number, sha256, payloads.append)
            self._writer.run_callbacks()
        return payloads[-1]

    @property
    def base(self) -> Checkpoint | None:
        """The checkpoint from which other members copy this node's state, if any."""
        return self._store.received or self._store.base

    def mark_whole_log_committed(self) -> None:
        """Mark the whole log as committed, for a restored backup, which holds only such entries."""
        self.journal.setRaftCommitIndex(self.journal.last_index)

    def replay_log(self) -> StateAfterApplyingLog:
        """Rebuild the replicated state from checkpoint and log. Raises CrowdError if empty."""
        journal, ledger = self.journal, Ledger()
        if self._restored is None:
            ledger.apply_noop(Index(1), Term(0))
        else:
            ledger.restore(self._restored[1].sections)
        raft_config = RaftConfiguration(0, 0, ())
        if journal.encoded_raft_config:
            raft_config = decode_raft_config(self._cluster, journal.encoded_raft_config)
        is_voter = any(each.journal_id == journal.journal_id for each in raft_config.members)
        commit_index = max(journal.getRaftCommitIndex(), ledger.applied_index)
        if is_voter and len(raft_config.voters) == 1:
            commit_index = journal.last_index  # no other member could have replaced an entry
        last_committed_position, last_stored_letter = ledger.last_position, ledger.dead_letters.last
        while ledger.applied_index < journal.last_index:
            for command, index, term in journal.entries(ledger.applied_index + 1, READ_BYTES):
                if isinstance(apply_entry(ledger, command, index, term), BootstrapFromExistingLog):
                    commit_index = max(commit_index, index)  # its author was the only voter
                if index <= commit_index:
                    last_committed_position = ledger.last_position
        if ledger.tag is None:
            raise CrowdError(f"{self._directory}: the data directory contains no cluster data")
        members = {name: member.address for name, member in ledger.members.items()}
        if raft_config.index > ledger.last_membership_change_index:
            # This node is a learner that had not caught up.
            members = {each.name: each.address for each in raft_config.members}
        return StateAfterApplyingLog(
            ledger, commit_index, last_committed_position, members, is_voter, last_stored_letter
        )

    def force_new_cluster(
        self,
        state: StateAfterApplyingLog,
        member_addresses: Mapping[str, str],
        new_message_id_prefix: str,
        now_us: int,
        first_commands: Iterable[Command] = (),
        log_format_min: int = 1,
    ) -> None:
        """Start a new cluster with this node as its only voter, and the other members as learners.

        `new_message_id_prefix` distinguishes its message ids from those of the old cluster.
        `first_commands` are appended to its log.
        """
        journal = self.journal
        term = max(journal.getCurrentTerm(), journal.last_term) + 1
        founder = Member(self._node, member_addresses[self._node], journal.journal_id)
        learners = tuple(sorted(pair for pair in member_addresses.items() if pair[0] != self._node))
        new_cluster = self._cluster, new_message_id_prefix, founder, learners
        log_format, fork = FORK_FORMAT, BootstrapFromExistingLog(*new_cluster)
        if state.uncommitted_message_count:
            log_format, fork = (
                FORK_AT_FORMAT,
                BootstrapFromUncommittedLog(*new_cluster, state.last_committed_position),
            )
        prefix = REGULAR + encode_entry_timestamp(max(state.ledger.log_time_us, now_us))
        index = journal.last_index + 2
        raised = prefix + encode_command(UpgradeLogFormat(max(log_format, log_format_min)))
        self.append_entries(
            [(raised, index - 1, term), (prefix + encode_command(fork), index, term)]
        )
        for command in first_commands:
            self.append_entries([(prefix + encode_command(command), journal.last_index + 1, term)])
        journal.setRaftCommitIndex(journal.last_index)
        journal.setCurrentTerm(term, None)
        configured = [ConfiguredMember(self._node, founder.address, journal.journal_id, index)]
        configured += [ConfiguredMember(name, address, b"", index) for name, address in learners]
        raft_config = RaftConfiguration(
            index, term, tuple(sorted(configured, key=lambda each: each.name))
        )
        journal.save_raft_config(encode_raft_config(self._cluster, raft_config), lambda: None)
        self._writer.run_callbacks()


def decode_log_entry(entry: bytes) -> tuple[LogTimeUs, Command | None]:
    """Return an entry's log time and command. The command is None for a no-op."""
    if entry[:1] != REGULAR:
        return 0, None
    log_time_us, body = split_timestamp_and_command(entry, len(REGULAR))
    return log_time_us, decode_logged_command(body)


def apply_entry(ledger: Ledger, entry: bytes, index: int, term: int) -> Command | None:
    """Apply a log entry to `ledger` in memory only; return its command, or None for a no-op."""
    log_time_us, command = decode_log_entry(entry)
    if command is None:
        ledger.apply_noop(Index(index), Term(term))
        return None
    ledger.apply(Index(index), Term(term), log_time_us, command)
    ledger.dead_letters.pop_added_and_removed_payloads()  # the node carries these out when it starts
    ledger.erasures.pop_erasure_tasks()
    return command
