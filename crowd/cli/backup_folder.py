"""The catalog of a backup folder: which cluster it belongs to, what can be restored, and what has expired.

A *chain* is a full backup and the incremental backups that continue it without a gap. A cluster's
*lineage* is the cluster and its ancestors, the clusters that it was restored or recovered from.

Invariants:

- A folder accepts backups only from its own cluster or a descendant of it.
- Files of different clusters never form one chain, and clocks never decide between clusters.
- Pruning spares the newest chain and every file from outside the lineage.
- An *incomplete* chain, which lacks pending messages or dead letters, never displaces a complete one.
"""

from __future__ import annotations

from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.cli.backup_file import (
    NAME,
    BackupFile,
    RestoredFromClusters,
    audit_backup_chain,
    is_complete,
    is_intact,
    read_backup_file_metadata,
    read_restore_history,
)
from crowd.cli.formatting import format_time
from crowd.model.errors import CorruptDataError, CrowdError
from crowd.model.units import format_count, parse_duration_us

if TYPE_CHECKING:
    from collections.abc import Container, Sequence
    from pathlib import Path

    from crowd.storage.repair.audit import Audit

DAY_US: Final = 86_400_000_000


class BackupRetentionPolicy(msgspec.Struct, frozen=True):
    """Backup retention policy: keep the last ``count`` chains, or those extended within ``age_us``.

    A chain is a full backup and the incremental backups that follow it.
    """

    count: int = 0
    age_us: int = 0

    @property
    def full_backup_interval_us(self) -> int:
        """Time between full backups, at most a day. Incrementals expire with their full backup."""
        return min(self.age_us or DAY_US, DAY_US)


def parse_retention(text: str) -> BackupRetentionPolicy:
    """Parse a duration such as ``7d``, or a number of full backups. Raises ValueError."""
    with suppress(ValueError):
        if text.isdecimal():
            retention = BackupRetentionPolicy(count=int(text))
        else:
            retention = BackupRetentionPolicy(age_us=parse_duration_us(text))
        if retention.count or retention.age_us:
            return retention
    raise ValueError(
        f"--keep: found {text!r}; expected a duration such as 7d, or a positive number of full backups"
    )


class BackupFolder:
    """Catalog of the backup files in a folder, as of when it was opened.

    ``corrupt`` holds the files that were found corrupt so far.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.files: list[BackupFile] = []
        self.corrupt: set[Path] = set()
        self.incomplete: dict[Path, Audit] = {}
        """The files that `longest_complete_backup_chain` skipped, with what they lack."""
        self._intact: set[Path] = set()
        self._audits: dict[tuple[Path, Path], Audit] = {}  # by a chain's first and last file
        for each in sorted(path.iterdir()) if path.is_dir() else ():
            if NAME.fullmatch(each.name):
                try:
                    self.files.append(read_backup_file_metadata(each))
                except CorruptDataError:
                    self.corrupt.add(each)
        self.unreadable = sorted(self.corrupt)
        """Files whose header is corrupt, so that their cluster is unknown."""

    def add_verified_file(self, file: BackupFile, audit: Audit | None) -> None:
        """Add a new file, with the `audit` of a full backup if it is known."""
        self.files.append(file)
        if audit is not None:
            self._audits[file.path, file.path] = audit
        self._intact.add(file.path)
        vars(self).pop("unsuperseded_cluster_ids", None)

    def files_of_cluster(self, cluster_id: str) -> list[BackupFile]:
        """Return a cluster's backup files by last log index; on a tie, full ones last."""
        files = [file for file in self.files if file.header.tag == cluster_id]
        return sorted(files, key=lambda f: (f.last_index, f.is_full, f.header.taken_us))

    def last_log_index(self, cluster_id: str) -> int:
        """Return the highest log index in a cluster's backup files, or 0 if there are none."""
        return max((file.last_index for file in self.files_of_cluster(cluster_id)), default=0)

    @cached_property
    def unsuperseded_cluster_ids(self) -> list[str]:
        """The IDs of the folder's clusters, except those from which another of them was restored.

        There is at most one, unless release 0.2.0 wrote backups of unrelated clusters here.
        """
        tags = {file.header.tag for file in self.files}
        newest = set(tags)
        for cluster_id in sorted(tags, key=self.last_log_index, reverse=True):
            if cluster_id in newest and len(newest) > 1:
                newest -= self._restore_history_of(cluster_id).keys()
        return sorted(newest)

    def _restore_history_of(self, cluster_id: str) -> RestoredFromClusters:
        files = self.files_of_cluster(cluster_id)
        for file in files:
            if file.header.ancestors is not None:
                return file.header.ancestors
        scanned = (read_restore_history(file.path, file.header) for file in files if file.is_full)
        return next(filter(None, scanned), {})

    def summarize_cluster_backups(self, cluster_id: str) -> str:
        """Format a cluster's ID, message count and last backup time."""
        header = self.files_of_cluster(cluster_id)[-1].header
        messages = format_count(header.messages, "message")
        return f"{cluster_id} ({messages} accepted, last backup {format_time(header.taken_us)})"

    def require_same_or_restored_cluster(
        self, cluster_id: str, restored_from: RestoredFromClusters
    ) -> None:
        """Raise CrowdError unless a cluster made this folder's backups, or was restored from them."""
        newest = self.unsuperseded_cluster_ids
        if not newest or {cluster_id, *restored_from} & set(newest):
            return
        owners = " and ".join(map(self.summarize_cluster_backups, newest))
        raise CrowdError(
            f"{self.path} holds backups of cluster {owners}, but the node belongs to cluster {cluster_id}, which "
            "was not restored from it. Nothing was written. If the nodes lost their data, stop them and run "
            "`crowd restore`; to back up a different cluster, use another folder"
        )

    def longest_intact_backup_chain(
        self, cluster_id: str, excluded: Container[Path] = ()
    ) -> list[BackupFile]:
        """Return the intact full and incremental backups that reach furthest in a cluster's log.

        Reads all of the cluster's files.
        """
        while True:
            files = [f for f in self.files_of_cluster(cluster_id) if f.path not in self.corrupt]
            chain = _longest_backup_chain([f for f in files if f.path not in excluded])
            if all(self.verify_file(file.path) for file in chain):
                return chain

    def longest_complete_backup_chain(self, cluster_id: str) -> list[BackupFile]:
        """Return the longest intact chain that has every message that is pending at its end."""
        while chain := self.longest_intact_backup_chain(cluster_id, self.incomplete):
            if self.is_chain_complete(chain):
                break
            # Only a full backup can omit a message, but any file can hold a blanked one.
            audit = self.audit(chain)
            self.incomplete[chain[-1 if audit.is_only_blanked else 0].path] = audit
        return chain

    def is_chain_complete(self, chain: Sequence[BackupFile]) -> bool:
        return is_complete(self.audit(chain), chain[-1].header)

    def audit(self, chain: Sequence[BackupFile]) -> Audit:
        """Return what an intact chain lacks, as `audit_backup_chain` does. The result is cached."""
        key = chain[0].path, chain[-1].path
        if key not in self._audits:
            self._audits[key] = audit_backup_chain(chain)
        return self._audits[key]

    def verify_file(self, path: Path) -> bool:
        """Return whether a file's checksum is valid. The result is cached."""
        if path not in self._intact and path not in self.corrupt:
            (self._intact if is_intact(path) else self.corrupt).add(path)
        return path in self._intact

    def expired_backup_files(
        self,
        newest_chain: Sequence[BackupFile],
        restored_from: RestoredFromClusters,
        retention: BackupRetentionPolicy,
        now_us: int,
    ) -> list[Path]:
        """Return the files of a cluster and its predecessors that `retention` no longer keeps.

        `newest_chain`, the newest full backup and its incremental ones, is always kept.
        """
        lineage = [
            *sorted(restored_from, key=restored_from.__getitem__),
            newest_chain[0].header.tag,
        ]
        groups: list[list[BackupFile]] = [[]]  # older chains, oldest first
        protected = {file.path for file in newest_chain}
        for file in (file for cluster_id in lineage for file in self.files_of_cluster(cluster_id)):
            if file.path not in protected:
                if file.is_full:
                    groups.append([])
                groups[-1].append(file)
        groups = [group for group in groups if group]
        if retention.count:
            usable = [g for g in groups if g[0].is_full and g[0].path not in self.corrupt]
            if len(usable) >= retention.count > 1:  # only then is there a choice
                usable = [g for g in usable if not self._is_known_incomplete(g)]
            kept = usable[::-1][: retention.count - 1]
            cutoff_us = min(group[0].header.taken_us for group in (*kept, newest_chain))
        else:
            cutoff_us = now_us - retention.age_us
            kept = [g for g in groups if any(file.header.taken_us >= cutoff_us for file in g)]
        # Newest first: an interrupted run leaves shorter chains, never chains with a gap.
        paths = [file.path for group in groups if group not in kept for file in reversed(group)]
        return paths + [p for p in self.unreadable if p.stat().st_mtime_ns // 1_000 < cutoff_us]

    def _is_known_incomplete(self, group: Sequence[BackupFile]) -> bool:
        """Audit an older full backup and its increments, unless their node was up to date."""
        chain = _longest_backup_chain(group)
        if chain[-1].header.current or not all(self.verify_file(file.path) for file in chain):
            return False
        return not self.is_chain_complete(chain)


def _longest_backup_chain(files: Sequence[BackupFile]) -> list[BackupFile]:
    """Return the backup chain with the highest last index; of equal ones, the newest.

    `files` must be in log order.
    """
    # 0.2.0 wrote incremental files without entries; they continue nothing.
    following = {f.first_index: f for f in files if not f.is_full and f.first_index <= f.last_index}
    longest: list[BackupFile] = []
    for full in (file for file in files if file.is_full):
        chain = [full]
        while (file := following.get(chain[-1].last_index + 1)) is not None:
            chain.append(file)
        if not longest or chain[-1].last_index >= longest[-1].last_index:
            longest = chain
    return longest
