"""Local storage of dead letter payloads.

The ledger holds each letter's metadata and hash; this package holds the message bytes.
``crowd.raft.letters.letters`` is the entry point. ``crowd.raft.letters.store`` buffers writes,
``crowd.raft.letters.audit`` finds missing payloads, ``crowd.raft.letters.fetching`` fetches them
from peers, and ``crowd.raft.letters.sqlite`` implements the file. See
docs/internals/decisions/0011-letters.md for the rationale.
"""

from crowd.raft.letters.letters import NodeLetters
from crowd.raft.letters.sqlite import FILE_NAME, SqliteLetterBackend
from crowd.raft.letters.store import PENDING_BYTES_MAX, LetterStore

__all__ = ["FILE_NAME", "PENDING_BYTES_MAX", "LetterStore", "NodeLetters", "SqliteLetterBackend"]
