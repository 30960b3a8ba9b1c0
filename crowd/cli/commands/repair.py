"""`crowd repair`: check a stopped node's data, and quarantine or salvage it if it is corrupt.

The check reads everything that start-up reads. If there are other voters, the data is moved to a
quarantine folder. The node then starts empty, as a learner with a new journal id, and receives the
committed entries from its peers. The old journal's votes and acknowledgements no longer count
(docs/internals/decisions/0009-changing-members.md).

Nothing is deleted. The metadata file ``memory`` is moved first: without it, start-up rejects the
rest of the log, so an interrupted repair is detected and the next one completes it.

A single-node cluster has no other copy. It keeps its data and drops only the corrupt parts, once
the operator accepts the loss, which ``crowd.storage.repair.salvage_plan`` computes.
"""

from __future__ import annotations

import re
import sys
import time
from contextlib import closing
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

import msgspec

from crowd.admin.token import FILE_NAME as TOKEN
from crowd.cli.offline import NODE_FILE, chown_files_if_root, selection_from_options
from crowd.cli.output import print_json, text_printer
from crowd.cli.terminal import (
    ExitStatus,
    ProgressLine,
    print_error,
    prompt_confirmation,
    require_confirmation,
)
from crowd.config.loader import load_file
from crowd.model.errors import (
    CorruptDataError,
    CrowdError,
    DataDirectoryError,
    MalformedError,
    UsageError,
)
from crowd.model.units import format_count
from crowd.raft.membership import decode_raft_config
from crowd.storage.checkpoints.files import FILE_NAME_PATTERN, RECEIVED_SUFFIX
from crowd.storage.checkpoints.format import Checkpoint, CheckpointVerifier
from crowd.storage.copied_directory import require_newest_copy
from crowd.storage.dead_letters.sqlite import find_corruption
from crowd.storage.journal import DiskFileSystem
from crowd.storage.journal.metadata_file import FILE_NAME as METADATA_FILE
from crowd.storage.journal.metadata_file import JournalMetadata, read_metadata
from crowd.storage.journal.opening import LOCK_NAME
from crowd.storage.journal.recovery import RecoveredJournal, recover
from crowd.storage.journal.rewrite import finish_interrupted_erasure
from crowd.storage.journal.sectors import BadSectorTolerantFileSystem
from crowd.storage.repair.salvage_plan import CorruptLogSalvager, DataLossReport, IntactCheckpoint

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Iterable, Iterator

    from crowd.cli.arguments import CommandParser
    from crowd.config.shared_file import NodeSelection

_NodeNameAndVoters = tuple[str, frozenset[str]]

QUARANTINE_FOLDER: Final = re.compile(r"damaged-\d{8}T\d{6}Z")

CHUNK_BYTES: Final = 1 << 20

PROGRESS_BYTES: Final = 16 * CHUNK_BYTES
"""Bytes of a large file read between progress reports."""

_MISSING_MESSAGES: Final = (
    "If the node reports that its log lacks messages, run `crowd recover --show FILE`"
)

_KEPT: Final = frozenset({TOKEN, LOCK_NAME, "lost+found"})
"""Files that are not quarantined. ``lost+found`` exists if the directory is a mount point."""


class NodeDirectory(msgspec.Struct, frozen=True):
    """The location of a node's data directory, with the node's name and its cluster's voters.

    ``voters`` come from its configuration file, or are None.
    """

    directory: str
    voters: frozenset[str] | None = None
    node: str = ""


class CorruptionReport(msgspec.Struct):
    """Corruption found in a data directory. Only ``fatal`` problems prevent startup.

    ``quarantine`` is the folder that the data was moved to, if any. ``lost`` is the data that a
    single-node cluster cannot recover.
    """

    fatal: list[str] = msgspec.field(name="refused")
    repairable: list[str] = msgspec.field(name="mendable")
    quarantine: str | None = msgspec.field(default=None, name="set_aside")
    lost: DataLossReport | None = None


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Repair a stopped node whose data is corrupt. The data is quarantined, and the node copies it again from its "
        "peers. A single-node cluster keeps its data and drops only the corrupt messages, after confirmation.",
        "crowd repair --config /etc/crowd/node.toml",
    )
    node = command.add_mutually_exclusive_group(required=True)
    node.add_argument("directory", metavar="DIR", nargs="?", help="the node's data directory")
    node.add_argument("--config", metavar="FILE", help="the node's configuration file")
    command.add_node_options()
    command.add_yes_option()
    add = command.add_argument
    add(
        "--force",
        action="store_true",
        help="quarantine the data even if it is intact enough for the node to start",
    )
    add(
        "--lose",
        metavar="N",
        type=int,
        help="on a single-node cluster, accept the loss of exactly N messages and unreadable log entries without a prompt",
    )
    command.add_json_option("a JSON object; all other output goes to standard error")
    command.set_defaults(run=run_repair)


def run_repair(options: argparse.Namespace) -> ExitStatus:
    target = NodeDirectory(options.directory)
    if options.config is not None:
        target = load_node_directory(options.config, selection_from_options(options))
        text_printer(options)(f"Data directory: {target.directory}")
    elif options.data_dir is not None:
        raise UsageError("--data-dir requires --config; specify the directory only once")
    with ProgressLine() as progress, DataDirectoryRepairer(target, progress.update) as repair:
        try:
            return _quarantine_or_drop_corrupt_data(options, repair, progress)
        finally:
            if options.json:
                print_json(repair.corruption)


def _quarantine_or_drop_corrupt_data(
    options: argparse.Namespace, repair: DataDirectoryRepairer, progress: ProgressLine
) -> ExitStatus:
    """Scan the data, and repair it if the operator confirms; return the exit status."""

    def report(lines: Iterable[str]) -> None:
        for line in lines:
            progress.clear()
            text_printer(options)(line)

    report(repair.scan_for_corruption())
    if not repair.is_single_node_cluster:
        repair.check_can_quarantine(force=options.force)
        report(repair.format_restart_empty_warning())
        if not options.yes:
            require_confirmation("Quarantine the data? Type yes: ")
        report(repair.quarantine_data())
        return 0
    losses = repair.compute_data_lost_by_repair()
    progress.clear()
    report(_format_data_losses(losses))
    lost = len(losses.undelivered_messages) + losses.unknown_entries
    if not _confirm_data_loss(options, repair.node_name, lost):
        print_error("nothing was changed")
        return 1
    report(repair.drop_corrupt_data())
    return 0


def _confirm_data_loss(options: argparse.Namespace, node: str, lost: int) -> bool:
    if options.lose is not None:
        if options.lose != lost:
            print_error(
                f"--lose: found {options.lose}; expected {lost}, the number of messages and entries that would be lost"
            )
        return bool(options.lose == lost)
    if options.yes or not sys.stdin.isatty():
        print_error(
            f"node {node} is the only voter, so no other copy of its messages exists; pass --lose {lost} to accept the loss"
        )
        return False
    return prompt_confirmation("Accept this data loss? Type yes: ")


def _format_data_losses(losses: DataLossReport) -> Iterator[str]:
    """Yield lines that describe the losses, grouping adjacent messages."""
    for waits_for, group in groupby(losses.messages, lambda message: message.pending_for):
        messages = list(group)
        ids = messages[0].id if len(messages) == 1 else f"{messages[0].id} to {messages[-1].id}"
        label = (
            f"lost before delivery to {', '.join(waits_for)}"
            if waits_for
            else "corrupt, but not pending for any consumer"
        )
        yield f"{label}: {format_count(len(messages), 'message')}, {ids}"
    if losses.other_entries:
        yield (
            f"lost: {losses.other_entries} other log entries. They recorded either deliveries, which will be repeated, or operator "
            "actions: check `crowd consumer list` and `crowd dlq list`"
        )
    if losses.unknown_entries:
        yield (
            f"lost: {losses.unknown_entries} or more log entries after message {losses.unknown_after_id}, with an unknown number of messages. "
            f"{losses.redelivered} later messages get new IDs and will be redelivered. "
            "If a consumer detects duplicates by storing the highest Crowd-Position it has seen, reset the stored position first"
        )


def load_node_directory(config: str, selection: NodeSelection) -> NodeDirectory:
    """Return the data directory and voters of a configuration file. Raises ConfigurationError."""
    configuration = load_file(config, selection)
    cluster, node = configuration.cluster, configuration.node
    voters = frozenset(cluster.peers) if cluster is not None else frozenset({node.name})
    return NodeDirectory(node.directory, voters, node.name)


class DataDirectoryRepairer:
    """Context manager that locks a stopped node's data directory to scan and repair it.

    `progress` is called while the data is read, which can take minutes. Entering the context
    raises DataDirectoryError if the directory has no node data, or is in use.
    """

    def __init__(self, target: NodeDirectory, progress: Callable[[str], None]) -> None:
        self._target = target
        self._progress = progress
        self._directory = target.directory
        self._filesystem = BadSectorTolerantFileSystem(DiskFileSystem())
        self.corruption = CorruptionReport([], [])
        self._metadata: JournalMetadata | None = None
        self._checkpoints: dict[int, IntactCheckpoint] = {}  # single-node clusters only
        self._is_log_corrupt = False
        self._salvage: CorruptLogSalvager | None = None

    def __enter__(self) -> Self:
        if not any(map(NODE_FILE.fullmatch, self._list_files())):
            raise DataDirectoryError(
                f"{self._directory}: found no journal; expected a node's data directory"
            )
        self._lock = self._filesystem.lock(f"{self._directory}/{LOCK_NAME}")
        return self

    def __exit__(self, *_: object) -> None:
        self._lock.close()

    def scan_for_corruption(self) -> Iterator[str]:
        """Check all data, and yield a line for each corruption found. Blocks."""
        # Finish an interrupted overwrite, as at start-up; it is not corruption.
        finish_interrupted_erasure(self._filesystem, self._directory)
        try:
            self._metadata = self._read_metadata(self._directory)
        except CorruptDataError as error:
            self.corruption.fatal.append(str(error))
        else:
            self._verify_log_and_checkpoints(self._metadata)
        self._progress("reading dead letters")
        self.corruption.repairable.extend(find_corruption(self._directory))
        for problem in self.corruption.fatal:
            yield f"corrupt, prevents startup: {problem}"
        others = (
            "no other copy exists"
            if self.is_single_node_cluster
            else "the node repairs this damage from its peers once it is running"
        )
        for problem in self.corruption.repairable:
            yield f"corrupt, {others}: {problem}"
        if not self.corruption.fatal and not self.corruption.repairable:
            yield "no corruption found"

    def check_can_quarantine(self, *, force: bool) -> None:
        """Raise CrowdError for the only voter's data, or for usable data without `force`."""
        node, voters = self._read_node_name_and_voters()
        if not voters - {node}:
            raise CrowdError(
                f"{self._directory}: node {node or 'single'} is the only voter, so no other copy of "
                "its messages exists; refusing to quarantine its data, even with --force. Move the data "
                "directory elsewhere, then run `crowd restore` or start with an empty directory. "
                + _MISSING_MESSAGES
            )
        if not self.corruption.fatal and not force:
            require_newest_copy(str(self._directory))
            raise CrowdError(
                f"{self._directory}: the node can start with this data; pass --force to quarantine it anyway"
            )

    # --- Single-node clusters -----------------------------------------------------------------

    @property
    def is_single_node_cluster(self) -> bool:
        """Whether the directory's metadata shows that this node is the only member."""
        metadata = self._metadata
        if metadata is None:
            return False
        try:
            members = decode_raft_config(metadata.cluster, metadata.encoded_raft_config).names
        except MalformedError:
            return False
        return members == {metadata.node}

    @property
    def node_name(self) -> str:
        """The node's name, or an empty string if the metadata is unreadable."""
        return "" if self._metadata is None else self._metadata.node

    def compute_data_lost_by_repair(self) -> DataLossReport:
        """Return the data that salvaging a single-node cluster would lose. Call after the scan.

        Raises CrowdError if the log is intact, or cannot be salvaged.
        """
        assert self._metadata is not None
        if not self._is_log_corrupt:
            raise CrowdError(
                f"{self._directory}: the log is intact, so there is nothing to repair. {_MISSING_MESSAGES}"
            )
        checkpoints = [self._checkpoints[index] for index in sorted(self._checkpoints)]
        self._salvage = CorruptLogSalvager(
            self._filesystem, self._directory, self._metadata, checkpoints, self._progress
        )
        self.corruption.lost = self._salvage.assess_losses()
        return self.corruption.lost

    def drop_corrupt_data(self) -> Iterator[str]:
        """Delete the corrupt data of a single-node cluster; yield the result and the next step.

        Call after `compute_data_lost_by_repair`, which reports what is lost.
        """
        assert self._salvage is not None
        path = self._create_quarantine_folder()

        def keep(name: str, data: bytes) -> None:
            if not data:
                return  # the file was missing
            with closing(self._filesystem.open(f"{path}/{name}", create=True)) as file:
                file.write(data.rstrip(b"\0"), 0)
                file.sync()
            self._sync_directories(path)

        self._salvage.rewrite_without_lost_entries(keep)
        chown_files_if_root(Path(self._directory), Path(self._directory), Path(path))
        self.corruption.quarantine = path
        yield f"Start the node: all other data is intact. Copies of the corrupt files are in {path}."

    def format_restart_empty_warning(self) -> Iterator[str]:
        """Yield the warning to show before quarantining. Call after `check_can_quarantine`."""
        node, voters = self._read_node_name_and_voters()
        others = sorted(voters - {node})
        tolerated = (len(voters) - 1) // 2
        yield f"The other voters are {', '.join(others)}. The node will start empty, as a learner,"
        yield "and copy all committed data from them."
        if node in voters:
            yield f"Until the node is a voter again, it counts as unavailable. Of {len(voters)} voters, at most"
            yield f"{tolerated} may be unavailable at once. Never quarantine more nodes than that. Repair"
            yield "one node at a time, while the others are running and up to date."

    def quarantine_data(self) -> Iterator[str]:
        """Durably move all files but the token and lock to quarantine; yield advice to print."""
        names = [
            n for n in self._list_files() if n not in _KEPT and not QUARANTINE_FOLDER.fullmatch(n)
        ]
        # False sorts first, so `metadata` is moved first.
        names.sort(key=lambda name: (name != METADATA_FILE, name))
        path = self._create_quarantine_folder()
        for name in names:
            self._filesystem.rename(f"{self._directory}/{name}", f"{path}/{name}")
            if name == METADATA_FILE:
                # This move must be durable before anything else moves; see the module docstring.
                self._sync_directories(path)
        self._sync_directories(path)
        self.corruption.quarantine = path
        yield f"quarantined {len(names)} files in {path}"
        yield "Start the node: it joins as a learner, catches up, and then becomes a voter."
        yield "That folder may contain data that only this node had; delete it when you no longer need it."

    # --- Helpers ------------------------------------------------------------------------------

    def _list_files(self) -> list[str]:
        try:
            return self._filesystem.list_directory(self._directory)
        except OSError as error:
            raise DataDirectoryError(
                f"{self._directory}: found {error.strerror}; expected a node's data directory"
            ) from error

    def _create_quarantine_folder(self) -> str:
        path = f"{self._directory}/{time.strftime('damaged-%Y%m%dT%H%M%SZ', time.gmtime())}"
        if Path(path).exists():
            raise DataDirectoryError(
                f"{path}: the quarantine folder already exists; retry in a second"
            )
        self._filesystem.make_directory(path)
        return path

    def _sync_directories(self, path: str) -> None:
        """Fsync the directories after quarantining, destination first, so a crash loses no file."""
        self._filesystem.sync_directory(path)
        self._filesystem.sync_directory(self._directory)

    def _read_metadata(self, directory: str) -> JournalMetadata:
        try:
            return read_metadata(self._filesystem, directory)
        except FileNotFoundError:
            raise CorruptDataError(
                "the file with the Raft term and vote is missing",
                place=f"{directory}/{METADATA_FILE}",
            ) from None

    def _verify_log_and_checkpoints(self, metadata: JournalMetadata) -> None:
        """Verify the checksums of the log and checkpoints, and add problems to `corruption`.

        A problem is fatal if startup needs the data, and repairable if it is in older log entries.
        """
        newest = self._newest_intact_checkpoint(metadata.cluster)
        covered = newest.index if newest is not None else 0
        self._progress("reading the log")
        try:
            recovered = recover(self._filesystem, self._directory, metadata, covered)
            self._check_log_matches_checkpoint(recovered, newest)
        except CorruptDataError as error:
            self._is_log_corrupt = True
            self.corruption.fatal.append(str(error))
            return
        try:
            recover(self._filesystem, self._directory, metadata)
        except CorruptDataError as error:
            self._is_log_corrupt = True
            self.corruption.repairable.append(str(error))

    def _check_log_matches_checkpoint(
        self, recovered: RecoveredJournal, newest: Checkpoint | None
    ) -> None:
        """Raise CorruptDataError if the log and checkpoint conflict, like ``crowd.storage.data_directory``."""
        first = recovered.segment_table.first_index if recovered.segment_table.segments else 1
        last = recovered.segment_table.last_index if recovered.segment_table.segments else 0
        if newest is None:
            if first > 1:
                raise CorruptDataError(
                    f"the log starts at index {first}, but there is no intact checkpoint",
                    place=self._directory,
                )
        elif newest.installed and not (
            first <= newest.index <= last and recovered.terms.term_at(newest.index) == newest.term
        ):
            raise CorruptDataError(
                f"the checkpoint at index {newest.index} of term {newest.term} matches no entry in the log from "
                f"{first} to {last}",
                place=self._directory,
            )

    def _newest_intact_checkpoint(self, cluster: str) -> Checkpoint | None:
        """Return the newest intact checkpoint, and record the corrupt ones in `corruption`."""
        intact = []
        for name in self._list_files():
            match = FILE_NAME_PATTERN.fullmatch(name)
            if match is None:
                continue
            try:
                checkpoint = self._verify_checkpoint(f"{self._directory}/{name}", cluster)
            except CorruptDataError as error:
                self.corruption.repairable.append(str(error))
                continue
            received = match[2] == RECEIVED_SUFFIX
            intact.append(msgspec.structs.replace(checkpoint, installed=not received))
        return max(intact, key=lambda checkpoint: checkpoint.index, default=None)

    def _verify_checkpoint(self, path: str, cluster: str) -> Checkpoint:
        verifier = CheckpointVerifier(path, cluster, keep_contents=self.is_single_node_cluster)
        with closing(self._filesystem.open(path)) as file:
            offset = 0
            while data := file.read(CHUNK_BYTES, offset):
                if offset % PROGRESS_BYTES == 0:
                    self._progress(f"reading {path}: {offset >> 20} of {file.size() >> 20} MiB")
                verifier.feed(data)
                offset += len(data)
        checkpoint = verifier.finish()
        if self.is_single_node_cluster:
            self._checkpoints[checkpoint.index] = IntactCheckpoint(
                checkpoint.index, checkpoint.term, verifier.bodies[1:]
            )
        return checkpoint

    def _read_node_name_and_voters(self) -> _NodeNameAndVoters:
        """Return this node's name and the voters, from its metadata or its configuration.

        After an interrupted repair without a configuration, they come from the metadata in the
        newest quarantine folder. Raises CrowdError if no source has them.
        """
        membership = self._read_voters_from_metadata(self._directory)
        if membership is None and self._target.voters is not None:
            membership = self._target.node, self._target.voters
        if membership is None:
            folders = [name for name in self._list_files() if QUARANTINE_FOLDER.fullmatch(name)]
            if folders:
                membership = self._read_voters_from_metadata(f"{self._directory}/{folders[-1]}")
        if membership is None:
            raise CrowdError(
                f"{self._directory}: cannot determine the cluster's members from the data; pass --config "
                "FILE, the node's configuration file, instead of the directory"
            )
        return membership

    def _read_voters_from_metadata(self, directory: str) -> _NodeNameAndVoters | None:
        try:
            metadata = self._read_metadata(directory)
            raft_config = decode_raft_config(metadata.cluster, metadata.encoded_raft_config)
        except CorruptDataError, MalformedError:
            return None  # corrupt metadata cannot be trusted for membership either
        return metadata.node, raft_config.voters
