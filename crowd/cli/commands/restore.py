"""`crowd restore`: create the first node of a new cluster from a backup."""

from __future__ import annotations

import shutil
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from crowd.cli.backup_file import BackupFile, read_frames
from crowd.cli.backup_folder import BackupFolder
from crowd.cli.formatting import format_time
from crowd.cli.offline import (
    NODE_FILE,
    add_members_option,
    bootstrap_cluster_with_new_id,
    chown_files_if_root,
    lock_data_directory,
    new_cluster_peer_addresses,
    open_stopped_node_data,
    print_startup_instructions,
    report_undelivered_counts,
    selection_from_options,
    summarize_restored_state,
)
from crowd.cli.output import print_json, text_printer
from crowd.cli.restored_definitions import record_file_as_baseline, report_definitions
from crowd.config.loader import load_file
from crowd.config.shared_file import NO_SELECTION, NodeSelection
from crowd.model.errors import CrowdError, UsageError
from crowd.storage.checkpoints.files import RECEIVED_SUFFIX
from crowd.storage.cluster_name import rename_in_checkpoints
from crowd.storage.copied_directory import forget_location
from crowd.storage.journal import DiskFileSystem
from crowd.storage.journal.metadata_file import FILE_NAME as METADATA_FILE
from crowd.storage.journal.opening import LOCK_NAME
from crowd.storage.repair.audit import Audit, audit_node, refill_dead_letters

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Iterator, Sequence

    from crowd.cli.arguments import CommandParser
    from crowd.cli.terminal import ExitStatus
    from crowd.storage.journal.interfaces import FileSystem
    from crowd.storage.repair.offline_node import OfflineNode

STAGING_DIRECTORY: Final = "restore.part"
"""Where files are written until complete: a half-restored node would reuse the old cluster's ids.
"""

BATCH_BYTES: Final = 8 << 20
"""Maximum amount of backup data that is buffered in memory per write."""


class _BackupBatch(NamedTuple):
    entries: list[tuple[bytes, int, int]]  # command, index, term
    dead_letters: list[tuple[int, bytes]]  # number, message


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Create the first node of a new cluster from a backup.",
        "crowd restore /srv/crowd-backup /etc/crowd/node.toml",
    )
    add = command.add_argument
    add("folder", metavar="FOLDER", help="the folder that `crowd backup` wrote")
    add("file", metavar="FILE", help="the node's configuration file; the node must be stopped")
    add("--tag", help="the cluster to restore, if the folder holds several")
    add(
        "--partial",
        action="store_true",
        help="restore up to the first missing or corrupt backup file; if no backup has all its pending "
        "messages and dead letters, restore the latest without those",
    )
    command.add_node_options()
    add_members_option(command, "the backup")
    command.add_json_option()
    command.set_defaults(run=run_restore)


def run_restore(options: argparse.Namespace) -> ExitStatus:
    summary = restore_from_backup(
        options.folder,
        options.file,
        text_printer(options),
        cluster_id=options.tag,
        allow_partial=options.partial,
        members_from_config=options.members == "file",
        selection=selection_from_options(options),
    )
    if options.json:
        print_json(summary)
    return 0


def restore_from_backup(
    backup_folder: str,
    config_file: str,
    report: Callable[[str], None],
    *,
    cluster_id: str | None = None,
    allow_partial: bool = False,
    members_from_config: bool = False,
    selection: NodeSelection = NO_SELECTION,
) -> dict[str, Any]:
    """Create a node's data directory from a backup; return a summary. Raises CrowdError.

    `cluster_id` and `allow_partial` are as in `select_backup_chain`, and `members_from_config` is
    as in `select_member_addresses`.
    """
    configuration = load_file(config_file, selection)
    directory = Path(configuration.node.directory)
    report(f"Data directory: {directory}")
    _require_no_node_data(directory)
    catalog = BackupFolder(Path(backup_folder))
    chain = select_backup_chain(catalog, cluster_id, allow_partial=allow_partial)
    header = chain[-1].header
    peers = configuration.cluster.peers if configuration.cluster is not None else {}
    # A node without a [cluster] table names its cluster after itself, until it is grown.
    was_grown = header.cluster == header.node and header.node in peers
    if header.cluster != configuration.cluster_name and not was_grown:
        raise CrowdError(
            f"{config_file}: found cluster.name {configuration.cluster_name!r}; expected {header.cluster!r}, as in the backup"
        )
    for path in sorted(catalog.corrupt):
        report(f"WARNING: {path} is corrupt and is not used")
    skipped = catalog.incomplete if catalog.is_chain_complete(chain) else {}
    for path, lacking in sorted(skipped.items()):
        report(
            f"WARNING: skipped {path} and any increments of it, because it lacks {lacking.summary}. "
            "To restore it without them, copy it to another folder and pass --partial"
        )
    missing = catalog.last_log_index(header.tag) - chain[-1].last_index
    if missing:
        report(f"WARNING: this restore is partial: the last {missing:,} log entries are left out")
    if header.current is False:
        report(f"WARNING: the last backup came from node {header.node} while it had no quorum")
    with _staging_directory(directory) as part:
        write_checkpoint(chain[0], DiskFileSystem(), str(part))
        old_names = {chain[0].header.cluster} - {configuration.cluster_name}
        rename_in_checkpoints(DiskFileSystem(), str(part), old_names, configuration.cluster_name)
        with open_stopped_node_data(configuration, part) as node:
            entries = write_backup_chain_to_node(chain, node, report, catalog.audit(chain))
            state = node.replay_log()
            audit = audit_node(node, state)
            members = new_cluster_peer_addresses(
                configuration, state, members_from_config=members_from_config
            )
            new_tag = bootstrap_cluster_with_new_id(node, state, members, audit, configuration)
            record_file_as_baseline(configuration, state.ledger, part)
    report(f"Restored cluster {header.tag} as of {format_time(header.recovery_point_us)}.")
    summary = summarize_restored_state(state, audit)
    report_undelivered_counts(summary, report)
    if audit.has_losses:
        report(f"WARNING: the backup lacks {audit.summary}. The new cluster drops them.")
    summary |= report_definitions(configuration, state.ledger, report)
    print_startup_instructions(configuration, members, new_tag, report)
    return summary | {
        "data_dir": str(directory),
        "entries": entries,
        "missing_entries": missing,
        "skipped": [str(path) for path in sorted(skipped)],
        "members": members,
        "tag": new_tag,
    }


def select_backup_chain(
    folder: BackupFolder, cluster_id: str | None, *, allow_partial: bool = False
) -> list[BackupFile]:
    """Return the verified files to restore: those of `cluster_id`, or of the latest cluster.

    A complete chain is preferred to a longer one that lacks messages. Raises CrowdError if the
    cluster is ambiguous, or, unless `allow_partial`, if files are missing or corrupt, or no chain
    is complete.
    """
    tags = sorted({file.header.tag for file in folder.files})
    candidates = (
        folder.unsuperseded_cluster_ids
        if cluster_id is None
        else [each for each in tags if each == cluster_id]
    )
    if tags and len(candidates) != 1:
        problem = (
            "holds backups of unrelated clusters"
            if cluster_id is None
            else f"has no cluster {cluster_id}"
        )
        choices = "".join(
            f"\n  --tag {folder.summarize_cluster_backups(each)}" for each in candidates or tags
        )
        raise CrowdError(f"{folder.path} {problem}. Choose the one to restore:{choices}")
    chain = folder.longest_intact_backup_chain(candidates[0]) if candidates else []
    corrupt = "".join(f"; {path} is corrupt" for path in sorted(folder.corrupt))
    if not chain:
        raise CrowdError(f"{folder.path} holds no intact full backup (full-*.crowd){corrupt}")
    last = chain[-1]
    if not allow_partial and (
        last.last_index < folder.last_log_index(last.header.tag) or folder.unreadable
    ):
        raise CrowdError(
            f"{folder.path}: backups after entry {last.last_index} are missing or unreadable{corrupt}. "
            f"Put the backup files back, or pass --partial to restore the state as of {format_time(last.header.recovery_point_us)}"
        )
    if complete := folder.longest_complete_backup_chain(last.header.tag):
        return complete
    if not allow_partial:
        older = ", choose an earlier cluster with --tag" if len(tags) > 1 else ""
        raise CrowdError(
            f"{folder.path} holds no complete backup: {chain[0].path.name} lacks {folder.audit(chain).summary}. "
            f"Its node may have been catching up. Use another backup or a surviving node{older}, or "
            "pass --partial to drop what is missing"
        )
    return chain


def write_checkpoint(full_backup: BackupFile, filesystem: FileSystem, directory: str) -> None:
    """Write a full backup's checkpoint, if any, as a file that the node installs at startup."""
    if full_backup.first_index <= 2:  # it has the whole log
        return
    path = f"{directory}/{full_backup.first_index - 1:016d}{RECEIVED_SUFFIX}"
    with closing(filesystem.open(path, create=True)) as file:
        contents, offset = read_frames(full_backup.path), 0
        next(contents)  # the header
        for kind, *fields in contents:
            if kind != "checkpoint":
                break
            file.write(fields[1], offset)
            offset += len(fields[1])
        file.sync()  # the log that is written next is useless without it
    filesystem.sync_directory(directory)


def write_backup_chain_to_node(
    chain: Sequence[BackupFile], node: OfflineNode, report: Callable[[str], None], audit: Audit
) -> int:
    """Write the backups' log entries and dead letters to an empty node; return the entry count.

    `audit` is that of the chain.
    """
    count = 0
    for file in chain:
        report(f"{file.path.name}: entries up to {file.last_index}")
        for entries, letters in _read_backup_in_batches(file):
            node.store_dead_letters(letters)
            node.append_entries(refill_dead_letters(each, audit, node) for each in entries)
            count += len(entries)
    node.mark_whole_log_committed()
    return count


def _read_backup_in_batches(file: BackupFile) -> Iterator[_BackupBatch]:
    """Yield a file's log entries and dead letters, `BATCH_BYTES` at a time. Raises CorruptDataError."""
    batch, size_bytes = _BackupBatch([], []), 0
    for kind, *fields in read_frames(file.path):
        if kind == "entry":
            index, term, command = fields
            batch.entries.append((command, index, term))
            size_bytes += len(command)
        elif kind == "letter":
            batch.dead_letters.append((fields[0], fields[1]))
            size_bytes += len(fields[1])
        if size_bytes >= BATCH_BYTES:
            yield batch
            batch, size_bytes = _BackupBatch([], []), 0
    yield batch


def _require_no_node_data(directory: Path) -> None:
    names = (path.name for path in directory.iterdir()) if directory.is_dir() else ()
    if any(map(NODE_FILE.fullmatch, names)):
        raise UsageError(
            f"{directory} already contains node data. Stop the node and move the data elsewhere first"
        )


@contextmanager
def _staging_directory(directory: Path) -> Iterator[Path]:
    """Yield a staging directory, and on success move its files into `directory`, durably.

    The directory stays locked, so that a supervisor cannot start an empty node there meanwhile.
    """
    disk, part = DiskFileSystem(), directory / STAGING_DIRECTORY
    disk.make_directory(str(directory))
    with ExitStack() as stack:
        stack.callback(lock_data_directory(directory).close)
        _require_no_node_data(directory)
        stack.callback(_remove_unused_lock_file, directory)
        shutil.rmtree(part, ignore_errors=True)
        stack.callback(shutil.rmtree, part, ignore_errors=True)
        disk.make_directory(str(part))
        yield part
        forget_location(directory)
        for path in part.iterdir():
            if path.name not in {METADATA_FILE, LOCK_NAME}:
                path.replace(directory / path.name)
        # The metadata file comes last: a node refuses to start on a log without it.
        disk.sync_directory(str(directory))
        (part / METADATA_FILE).replace(directory / METADATA_FILE)
        chown_files_if_root(directory, directory)
        disk.sync_directory(str(directory))


def _remove_unused_lock_file(directory: Path) -> None:
    if not (directory / METADATA_FILE).exists():
        (directory / LOCK_NAME).unlink(missing_ok=True)
