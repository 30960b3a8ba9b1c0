"""Local storage of dead letters: messages that were copied out of the log, undelivered.

That includes those still being retried (parked) or redelivered (replaying). The replicated state
(ledger) holds only their metadata and hash; this package holds the bytes, called the payload.
Rationale: docs/internals/decisions/0011-dead-letter-storage.md.
"""

from crowd.storage.dead_letters.payloads import DeadLetterPayloadManager
from crowd.storage.dead_letters.sqlite import FILE_NAME, SqliteDeadLetterBackend
from crowd.storage.dead_letters.store import PENDING_BYTES_MAX, DeadLetterStore

__all__ = [
    "FILE_NAME",
    "PENDING_BYTES_MAX",
    "DeadLetterPayloadManager",
    "DeadLetterStore",
    "SqliteDeadLetterBackend",
]
