"""Checkpoints: durable ledger snapshots for fast restarts, compaction and follower catch-up.

The Raft engine uses ``crowd.raft.checkpoints.store``. File I/O is in
``crowd.raft.checkpoints.files``, the format in ``crowd.raft.checkpoints.shape``, and the retention
policy in ``crowd.raft.checkpoints.policy``.

See docs/internals/checkpoint-format.md for the format and the crash states, and
docs/internals/decisions/0008-checkpoints.md for the rationale.
"""

from crowd.raft.checkpoints.incoming import CheckpointReceiver
from crowd.raft.checkpoints.opening import PIECE_BYTES, open_store
from crowd.raft.checkpoints.shape import CapturePoint, Checkpoint
from crowd.raft.checkpoints.store import CheckpointContents, CheckpointStore

__all__ = [
    "PIECE_BYTES",
    "CapturePoint",
    "Checkpoint",
    "CheckpointContents",
    "CheckpointReceiver",
    "CheckpointStore",
    "open_store",
]
