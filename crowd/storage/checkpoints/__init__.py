"""Checkpoints: durable ledger snapshots for fast restarts, log compaction and follower catch-up.

Format and crash states: docs/internals/checkpoint-format.md. Rationale:
docs/internals/decisions/0008-checkpoints.md.
"""

from crowd.storage.checkpoints.format import Checkpoint, LastIncludedEntry
from crowd.storage.checkpoints.receiver import CheckpointReceiver
from crowd.storage.checkpoints.store import CHUNK_BYTES, CheckpointContents, CheckpointStore

__all__ = [
    "CHUNK_BYTES",
    "Checkpoint",
    "CheckpointContents",
    "CheckpointReceiver",
    "CheckpointStore",
    "LastIncludedEntry",
]
