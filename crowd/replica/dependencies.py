"""The engine's injected dependencies: identity, limits, storage and peer transport."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.peers.wire import SNAPSHOT_CHUNK_BYTES_MAX
from crowd.raft.replication import FlowControlWindow
from crowd.storage.compaction import LogGrowthPerCheckpoint

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from crowd.model.errors import FatalError
    from crowd.peers.transport import PeerListener, PeerTransport
    from crowd.peers.wire import Hello
    from crowd.storage.data_directory import NodeStorage

FORMAT_UPGRADE_LOG_BYTES: Final = 1 << 30
"""Log size from which compacting it justifies a format upgrade, which rules out a downgrade."""


class DiskSpace(NamedTuple):
    free_bytes: int
    total_bytes: int

    @classmethod
    def of_directory(cls, directory: str | int) -> DiskSpace:
        """Measure the file system of a directory, or of any path or descriptor."""
        usage = os.statvfs(directory)
        return cls(usage.f_bavail * usage.f_frsize, usage.f_blocks * usage.f_frsize)


class EngineLimits(NamedTuple):
    """A replica's limits on waiting, backlog size, disk use and log retention (invariant I7)."""

    acknowledge_within_s: float
    """The longest that a producer waits for a result."""
    backlog_bytes: int
    """Limit on undelivered messages, like `backlog_messages`; 0 means no limit."""
    retention_us: int = 0
    """How long a delivered message stays in the log, unless `retention_bytes` follow it first."""
    free_bytes_min: int = 256 << 20
    free_share_min: float = 0.02
    checkpoints: LogGrowthPerCheckpoint = LogGrowthPerCheckpoint()
    window: FlowControlWindow = FlowControlWindow()
    chunk_bytes: int = SNAPSHOT_CHUNK_BYTES_MAX
    """Size of the chunks in which a snapshot is sent to a follower."""
    checkpoints_every: int = 120
    """Log chunks scrubbed per checkpoint chunk, which verifies about one checkpoint per minute."""
    backlog_messages: int = 0
    retention_bytes: int = 0
    """0 means no limit."""

    @property
    def format_upgrade_threshold_bytes(self) -> int:
        """Log size at which an old cluster upgrades its log format in order to free disk space.

        The newer format lets undelivered messages be copied forward, so the log can be compacted.
        """
        return min(self.backlog_bytes or FORMAT_UPGRADE_LOG_BYTES, FORMAT_UPGRADE_LOG_BYTES)

    def reserved_disk_bytes(self, space: DiskSpace) -> int:
        """Return the free space on the data directory's disk below which messages are rejected."""
        return max(self.free_bytes_min, int(space.total_bytes * self.free_share_min))


class NodeIdentity(NamedTuple):
    """This node's name, its cluster's name, and the member addresses from its configuration file.

    `peers` includes this node, or is empty for a single-node cluster.
    Without `may_bootstrap`, a node that has no data only joins a cluster that has.
    """

    node: str
    cluster: str
    peers: Mapping[str, str]
    may_bootstrap: bool = True


class EngineDependencies(NamedTuple):
    """The I/O dependencies that are injected into the Raft engine.

    `open_storage` opens the data directory, and `space` returns the free and total size of its
    disk. `make_transport` creates the peer transport, and is None for a single-node cluster.
    `on_fatal` is called once, when an error forces the node to exit (fail-stop, invariant I8).
    """

    open_storage: Callable[[], NodeStorage]
    make_transport: Callable[[PeerListener, Callable[[], Hello]], PeerTransport] | None
    space: Callable[[], DiskSpace]
    on_fatal: Callable[[FatalError], None]
