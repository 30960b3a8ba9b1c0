"""`crowd backup`: downloads a full or incremental backup into a folder, verifies it, and prunes old ones.

Invariants:

- A file gets its name only after it is durable and verified, and never replaces another file.
- Pruning and the node's metric follow only a backup that is current and whose whole chain was verified.
- A full backup that lacks pending messages or dead letters is never stored.

A new chain starts when the node has compacted its log past the start of the newest one. A full backup is
then smaller than the chain, because it lacks the messages that were delivered in between.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

import msgspec

from crowd.cli.admin_client import (
    AdminEndpoint,
    AdminResponseError,
    JsonObject,
    endpoints_from_options,
)
from crowd.cli.backup_file import (
    BackupFile,
    BackupHeader,
    RestoredFromClusters,
    audit_backup_chain,
    decode_frame,
    decode_header,
    is_complete,
    is_intact,
    read_backup_file_metadata,
    read_restore_history,
)
from crowd.cli.backup_folder import BackupFolder, BackupRetentionPolicy, parse_retention
from crowd.cli.cluster_status import fetch_statuses
from crowd.cli.formatting import format_time
from crowd.cli.output import CommandOutput, print_output
from crowd.cli.terminal import ExitStatus, ProgressLine, print_error
from crowd.model.errors import CrowdError, UnsupportedFormatError
from crowd.sockets.frames import FrameDecoder, encode_frame
from crowd.storage.journal import DiskFileSystem

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Generator, Iterator, Sequence

    from crowd.cli.arguments import CommandParser
    from crowd.storage.repair.audit import Audit

UNAVAILABLE: Final = 503

_NEWER_FORMAT: Final = "the cluster uses a newer log format; upgrade the crowd command"

_LAST_FRAME_STARTS: Final = (b"\x94\xa3end", b"\x92\xa5error")
"""The msgpack encodings of the two frames that end a stream, up to their first field."""


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Back up a cluster to a folder. The backup is incremental if the folder already has one.",
        "crowd backup /srv/crowd-backup --keep 7d",
    )
    command.add_argument("folder", metavar="FOLDER")
    command.add_argument("--full", action="store_true", help="take a full backup")
    command.add_argument(
        "--keep",
        metavar="LIMIT",
        help="how long to keep backups, such as 7d, or how many full backups to keep "
        "(default: delete nothing)",
    )
    command.add_json_option()
    command.add_connection_options()
    command.set_defaults(run=run_backup)


def run_backup(options: argparse.Namespace) -> ExitStatus:
    keep = None if options.keep is None else parse_retention(options.keep)
    sources = backup_sources_followers_first(endpoints_from_options(options))
    folder = Path(options.folder)
    folder.mkdir(0o750, parents=True, exist_ok=True)  # it holds requests, with their credentials
    with ProgressLine() as progress:
        result = take_backup(
            sources, folder, full=options.full, keep=keep, progress=progress.update
        )
    file, header = result.file, result.header
    size_bytes = file.path.stat().st_size if result.written else 0
    for warning in result.warnings:
        print_error(f"WARNING: {warning}")
    if not result.current:
        age_s = max(0, header.taken_us - header.log_time_us) // 1_000_000
        print_error(
            f"the backup is STALE: node {header.node} could not confirm that it has all acknowledged "
            f"messages. Its newest entry is from {format_time(header.log_time_us)}, {age_s:,} s ago"
        )
    lines = [_format_summary(result, size_bytes)]
    if result.pruned:
        lines.append(f"expired files deleted: {len(result.pruned)}")
    elif keep is None and header.is_full:
        lines.append("Backups contain request credentials and never expire unless you pass --keep.")
    value = {
        "file": str(file.path),
        "full": header.is_full,
        "first_index": header.first_index,
        "last_index": file.last_index,
        "bytes": size_bytes,
        "written": result.written,
        "current": result.current,
        "tag": header.tag,
        "node": header.node,
        "newest_us": header.log_time_us,
        "pruned": [str(path) for path in result.pruned],
    }
    return print_output(options, lambda: CommandOutput(value, lines, int(not result.current)))


def _format_summary(result: BackupResult, size_bytes: int) -> str:
    file = result.file
    state = "verified and current" if result.current else "stale"
    if not result.written:
        return f"{file.path.parent}: no new entries after {file.last_index}, {state}"
    kind = "full" if file.is_full else "incremental"
    return f"{file.path}: {kind} backup up to entry {file.last_index}, {size_bytes / 1e6:,.1f} MB, {state}"


class BackupDownloadSource(Protocol):
    """Interface of a node from which backups are downloaded. The methods raise CrowdError."""

    def download(self, query_string: str) -> Generator[bytes]:
        """Yield the response to ``GET /api/backup``. A rejection is an AdminResponseError."""

    def probably_has_all_writes(self, last_index: int) -> bool:
        """Guess if a backup has every acknowledged message. Release 0.2.0 does not report that."""

    def report_backup_verified(self, header: BackupHeader) -> None:
        """Report that the backup with this header is stored and verified."""


@dataclass(frozen=True)
class AdminApiBackupSource:
    """Client that downloads backups through a node's admin API.

    `status` is the node's ``/api/status`` from before the backup.
    """

    endpoint: AdminEndpoint
    status: JsonObject

    def download(self, query_string: str) -> Generator[bytes]:
        token = self.endpoint.read_token()
        yield from self.endpoint.stream_bytes(f"/api/backup?{query_string}", token=token)

    def probably_has_all_writes(self, last_index: int) -> bool:
        """Return whether a backup up to `last_index` probably has every acknowledged message.

        It does if the node was a connected voter and sent all of its committed entries.
        """
        status = self.status
        is_connected = status.get("leader") is not None and status.get("standing") == "voter"
        return is_connected and last_index >= min(status["commit_index"], status["durable_index"])

    def report_backup_verified(self, header: BackupHeader) -> None:
        """Report a verified backup to the node, which updates its last-backup metric."""
        body = {"tag": header.tag, "taken_us": header.taken_us}
        token = self.endpoint.read_token()
        self.endpoint.request("POST", "/api/backup/verified", body, token=token)


def backup_sources_followers_first(
    endpoints: Sequence[AdminEndpoint],
) -> list[BackupDownloadSource]:
    """Return the nodes in the order in which to try them: followers first, to offload the leader."""

    def rank(pair: tuple[AdminEndpoint, JsonObject]) -> tuple[bool, bool, int]:
        node = pair[1]
        is_follower = node.get("role") == "follower" and node["leader"] is not None
        return node.get("leader") is None, not is_follower, -node.get("applied_index", -1)

    nodes = {node["admin"]: node for node in fetch_statuses(endpoints)["nodes"]}
    pairs = sorted(((endpoint, nodes[endpoint.admin]) for endpoint in endpoints), key=rank)
    return [AdminApiBackupSource(*pair) for pair in pairs]


class _DownloadedBackup(NamedTuple):
    header: BackupHeader
    last_index: int
    last_term: int


class BackupResult(msgspec.Struct):
    """The outcome of one `crowd backup` run.

    ``file`` is the last file of the folder's newest backup; ``written`` is true if this run created
    it.

    If ``current`` is false, the node could not prove that it had all acknowledged messages.
    """

    file: BackupFile
    header: BackupHeader
    written: bool
    current: bool
    pruned: list[Path] = msgspec.field(default_factory=list)
    warnings: list[str] = msgspec.field(default_factory=list)


def take_backup(
    sources: Sequence[BackupDownloadSource],
    path: Path,
    *,
    full: bool = False,
    keep: BackupRetentionPolicy | None = None,
    progress: Callable[[str], None] = lambda _: None,
) -> BackupResult:
    """Back up into folder `path` from the first node that has all acknowledged messages.

    If there is no such node, stale data is stored if it is newer than the folder's: it may be the
    last copy. Raises CrowdError if nothing could be stored.
    """
    with _lock_folder(path) as part:
        run = _BackupDownloader(BackupFolder(path), part, keep, progress, full=full)
        errors: list[str] = []
        stale: list[BackupDownloadSource] = []
        result: BackupResult | None = None
        for source in sources:
            try:
                result = run.download_and_store_backup(source, allow_stale=False)
            except CrowdError as error:
                errors.append(str(error))
                if isinstance(error, AdminResponseError) and error.status == UNAVAILABLE:
                    stale.append(source)
            else:
                if result.current:
                    break
        for source in stale if result is None or not result.current else ():
            with suppress(CrowdError):  # its first error is already in `errors`
                result = run.download_and_store_backup(source, allow_stale=True)
        if result is None:
            raise CrowdError("\n".join(dict.fromkeys(errors)))
        result.warnings[:0] = dict.fromkeys(errors)
        return result


@dataclass(frozen=True)
class _BackupDownloader:
    """One run of `crowd backup`, which holds the backup folder's lock."""

    folder: BackupFolder
    temporary_file: Path
    retention: BackupRetentionPolicy | None
    progress: Callable[[str], None]
    full: bool

    def download_and_store_backup(
        self, source: BackupDownloadSource, *, allow_stale: bool
    ) -> BackupResult:
        """Download and store one backup. Raises CrowdError before any file is deleted."""
        folder = self.folder
        suffix = "&stale=allow" if allow_stale else ""
        chain = self._find_backup_chain_to_extend()
        received = None
        if chain:
            query_string = f"after={chain[-1].last_index}&term={chain[-1].last_term}{suffix}"
            received = self._download_and_verify(
                source,
                query_string,
                lambda header: self._is_offered_backup_acceptable(header, chain),
            )
        received = received or self._download_and_verify(
            source, f"after=0&term=0{suffix}", lambda _: True
        )
        assert received is not None
        header, last_index, _ = received
        ancestors = self._read_restore_history(header, chain)
        folder.require_same_or_restored_cluster(header.tag, ancestors)
        if (current := header.current) is None:
            current = source.probably_has_all_writes(last_index)
        if last_index < folder.last_log_index(header.tag):
            raise CrowdError(
                f"node {header.node} has entries up to {last_index}, the newest from "
                f"{format_time(header.log_time_us)}, but {folder.path} already has entries up to "
                f"{folder.last_log_index(header.tag)}. Nothing was written: the node is stale, or was started "
                "from an old copy of its directory"
            )
        warnings = self._warnings_about_other_clusters(header.tag, ancestors)
        has_entries = header.is_full or header.first_index <= last_index
        audit = self._audit_full_backup(received, warnings) if header.is_full else None
        written = has_entries and self._store_unless_duplicate(received, audit)
        chain = folder.longest_intact_backup_chain(header.tag)
        warnings += [f"{path} is corrupt and is not used" for path in sorted(folder.corrupt)]
        result = BackupResult(chain[-1], header, written, current, warnings=warnings)
        if current:
            self._prune(chain, ancestors, result)
        if current and header.current is not None:  # a 0.2.0 node has no such metric
            try:
                source.report_backup_verified(header)
            except CrowdError as error:
                result.warnings.append(f"the node could not record the backup's time: {error}")
        return result

    def _audit_full_backup(self, backup: _DownloadedBackup, warnings: list[str]) -> Audit | None:
        """Audit the temporary file; None if this version cannot. Raises CrowdError if incomplete."""
        header, last_index, last_term = backup
        file = BackupFile(
            self.temporary_file, header, is_full=True, first_index=header.first_index,
            last_index=last_index, last_term=last_term,
        )  # fmt: skip
        self.progress("verifying messages")
        try:
            audit = audit_backup_chain([file])
        except UnsupportedFormatError:
            warnings.append(f"the backup's messages were not verified: {_NEWER_FORMAT}")
            return None
        if not is_complete(audit, header):
            raise CrowdError(
                f"the backup from node {header.node} lacks {audit.summary}, so it was not stored. The node "
                "may still be catching up. If no other node is left, stop it and run `crowd recover --show`"
            )
        if audit.has_losses:
            warnings.append(f"the backup lacks {audit.summary}, blanked by `crowd erase`")
        return audit

    def _prune(
        self, chain: Sequence[BackupFile], ancestors: RestoredFromClusters, result: BackupResult
    ) -> None:
        """Delete the expired files. Raises CrowdError if the newest `chain` cannot replace them."""
        folder, retention = self.folder, self.retention
        if retention is None:
            return
        try:
            expired = folder.expired_backup_files(
                chain, ancestors, retention, result.header.taken_us
            )
            if expired and not folder.is_chain_complete(chain):
                raise CrowdError(
                    f"{chain[0].path} lacks {folder.audit(chain).summary}, so no file was deleted; "
                    "run `crowd backup --full`"
                )
        except UnsupportedFormatError:
            result.warnings.append(f"no file was deleted: {_NEWER_FORMAT}")
            return
        for path in expired:
            path.unlink()
        result.pruned = expired

    def _find_backup_chain_to_extend(self) -> list[BackupFile]:
        """Return the verified backups that the next one can extend; empty if it must be full."""
        folder = self.folder
        if self.full or not folder.files:
            return []
        tag = max(
            folder.unsuperseded_cluster_ids,
            key=lambda t: folder.files_of_cluster(t)[-1].header.taken_us,
        )
        self.progress("verifying earlier backups")
        chain = folder.longest_intact_backup_chain(tag)
        return chain if chain and chain[-1].last_index == folder.last_log_index(tag) else []

    def _is_offered_backup_acceptable(
        self, header: BackupHeader, chain: Sequence[BackupFile]
    ) -> bool:
        """Return whether to finish the download that `header` starts, given the existing `chain`.

        An incremental backup is declined if a new full one is needed.
        """
        if header.is_full:
            return True
        full = chain[0]
        if header.tag != full.header.tag:
            return False  # another cluster has an entry with the same index and term
        if header.floor_index >= full.first_index:
            return False
        age_us = header.taken_us - full.header.taken_us
        return (
            self.retention is None
            or len(chain) == 1
            or age_us < self.retention.full_backup_interval_us
        )

    def _read_restore_history(
        self, header: BackupHeader, chain: Sequence[BackupFile]
    ) -> RestoredFromClusters:
        if header.ancestors is not None:
            return header.ancestors
        if all(file.header.tag == header.tag for file in self.folder.files):
            return {}  # no need to scan a backup from a 0.2.0 node
        if header.is_full:
            return read_restore_history(self.temporary_file, header)
        return read_restore_history(chain[0].path, chain[0].header)

    def _warnings_about_other_clusters(
        self, cluster_id: str, restored_from: RestoredFromClusters
    ) -> list[str]:
        folder, warnings = self.folder, []
        for other in folder.unsuperseded_cluster_ids:
            if other != cluster_id and other not in restored_from:
                warnings.append(
                    f"{folder.path} also holds backups of the unrelated cluster {folder.summarize_cluster_backups(other)}. "
                    "They are never pruned, and `crowd restore` needs --tag; consider a new folder"
                )
            elif other != cluster_id and folder.last_log_index(other) >= restored_from[other] - 1:
                warnings.append(
                    f"{folder.path} holds entries of the previous cluster {other} that are missing from this cluster; "
                    f"to save them, run `crowd restore --tag {other}` elsewhere before they expire"
                )
        return warnings

    def _download_and_verify(
        self,
        source: BackupDownloadSource,
        query_string: str,
        should_keep: Callable[[BackupHeader], bool],
    ) -> _DownloadedBackup | None:
        """Download a backup to the temporary file and verify it; None if `should_keep` declines."""
        decoder, sha256 = FrameDecoder(), hashlib.sha256()
        header: BackupHeader | None = None
        end: list[Any] = []
        self.temporary_file.touch(0o640)
        with (
            self.temporary_file.open("wb") as file,
            closing(source.download(query_string)) as chunks,
        ):
            for chunk in chunks:
                file.write(chunk)
                sha256.update(chunk)
                self.progress(f"{file.tell() / 1e6:,.0f} MB copied")
                for frame in decoder.feed(chunk):
                    if header is None:
                        header = _decode_first_frame(frame)
                        if not should_keep(header):
                            return None
                    elif frame.startswith(_LAST_FRAME_STARTS):
                        end = decode_frame(frame)
                        if end[0] == "error":
                            raise CrowdError(f"node {header.node} aborted the backup: {end[1]}")
            if header is None or not end:
                raise CrowdError("the node aborted the backup; check its log and retry")
            file.write(encode_frame(sha256.digest()))
            file.flush()
            os.fsync(file.fileno())  # make the content durable before the rename
        self.progress("verifying")
        if not is_intact(self.temporary_file):
            raise CrowdError(f"{self.temporary_file} differs from what was written; check the disk")
        return _DownloadedBackup(header, end[1], end[2])

    def _store_unless_duplicate(self, backup: _DownloadedBackup, audit: Audit | None) -> bool:
        """Rename the temporary file into place; return False if the same backup already exists."""
        folder, (header, last_index, last_term) = self.folder, backup
        kind = "full" if header.is_full else "more"
        prefix = f"{kind}-{header.first_index:016d}-{last_index:016d}"
        own = {file.path for file in folder.files_of_cluster(header.tag)}
        digits = 6
        # A corrupt file, or another cluster's, may have the name. Every version reads a longer term.
        while (path := folder.path / f"{prefix}-{last_term:0{digits}d}.crowd").exists():
            if path in own and folder.verify_file(path):
                return False
            digits += 1
        self.temporary_file.rename(path)
        DiskFileSystem().sync_directory(str(folder.path))  # durable before any pruning
        folder.add_verified_file(read_backup_file_metadata(path), audit)
        return True


def _decode_first_frame(frame: bytes) -> BackupHeader:
    if (header := decode_header(frame)) is None:
        raise CrowdError("the node sent an unsupported backup format; upgrade the crowd command")
    return header


@contextmanager
def _lock_folder(folder: Path) -> Iterator[Path]:
    """Lock the folder and yield the path of the temporary file, which is removed afterwards."""
    part, lock = folder / "copy.part", folder / "copy.lock"
    with ExitStack() as stack:
        with suppress(OSError):  # some network file systems have no locks
            stack.callback(DiskFileSystem().lock(str(lock)).close)
            stack.callback(lock.unlink, missing_ok=True)
        try:
            yield part
        except OSError as error:
            raise CrowdError(
                f"{error.filename or folder}: {error.strerror}. Check free space and permissions"
            ) from error
        finally:
            part.unlink(missing_ok=True)
