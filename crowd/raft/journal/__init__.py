"""Segmented write-ahead log that stores the Raft log, term and vote (invariant I1).

- ``crowd.raft.journal.journal`` is the interface that the Raft engine uses.
- ``crowd.raft.journal.appender`` writes the files, ``crowd.raft.journal.recovery`` reads them at
  startup, and ``crowd.raft.journal.shape`` defines their format.
- ``crowd.raft.journal.summary`` describes one segment, and ``crowd.raft.journal.sidecar`` stores
  that summary in an index file.
- ``crowd.raft.journal.upkeep`` schedules the scrubbing and repair of sealed segments.
- ``crowd.raft.journal.ports`` declares the file system and I/O thread interfaces.

See docs/internals/journal-format.md for the format and the crash states, and
docs/internals/decisions/0001-segmented-journal.md for the rationale.
"""

from crowd.raft.journal.describe import describe
from crowd.raft.journal.filesystem import DiskFileSystem
from crowd.raft.journal.journal import Journal
from crowd.raft.journal.opening import open_journal
from crowd.raft.journal.scrub import CorruptRange
from crowd.raft.journal.upkeep import ScrubResult
from crowd.raft.journal.writer import ThreadWriter

__all__ = [
    "CorruptRange",
    "DiskFileSystem",
    "Journal",
    "ScrubResult",
    "ThreadWriter",
    "describe",
    "open_journal",
]
