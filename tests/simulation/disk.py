"""Simulated disk and journal I/O thread.

The real journal runs on these unchanged. `SimulatedFileSystem` extends the unit tests'
`FaultyFileSystem` (torn writes; any subset of unsynced writes and renames is lost) with a full disk
and crash points. `SimulatedWriter` replaces the thread: a job takes simulated time and has its
effect at the end, or partly if the process dies first.

`DurableLog` tracks the disk's entries for the checks, independently of crowd. A batch is added once
its write has returned *and* the file's data and directory entry are synced.
"""

from __future__ import annotations

import errno
import os
from collections import deque

from crowd.storage.journal.format import RecordKind
from crowd.storage.journal.metadata_file import FILE_NAME, read_both_metadata_copies
from tests.unit.storage.journal.fakes import FaultyFile, FaultyFileSystem, PowerCutError

DIRECTORY = "/node"
FREE_BYTES = 64 << 30
TOTAL_BYTES = 128 << 30
SHORT_BYTES = 1 << 30
"""Below the node's free space reserve, but far from full."""
HANG_POLL_S = 0.05
SUFFIX = ".segment"


class Trap:
    """Crash point: kills the process at the n-th write operation of `kind` (None: any)."""

    def __init__(self, kind, count, power):
        self.kind = kind
        self.count = count
        self.power = power


class InvalidResult:
    """An invalid value that replaces the I/O thread's result."""


class SimulatedFile(FaultyFile):
    """A file on a disk that may be full. Preallocated space stays writable."""

    def write(self, data, offset):
        self._system.need(offset + len(data) - len(self._inode.seen))
        if self._system.refuses and self._system.newest_segment is self._inode:
            self._system.refuses -= 1
            super().write(data[: len(data) // 2], offset)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        super().write(data, offset)

    def allocate(self, size_bytes):
        self._system.need(size_bytes - len(self._inode.seen))
        super().allocate(size_bytes)


class _Stored:
    """Read-only view of a file's durable bytes."""

    def __init__(self, content):
        self._content = content

    def read(self, size_bytes, offset):
        return bytes(self._content[offset : offset + size_bytes])


class SimulatedFileSystem(FaultyFileSystem):
    """A disk that survives process crashes and power cuts."""

    def __init__(self):
        super().__init__()
        self.full = False
        self.short = False
        self.refuses = 0
        """Number of upcoming log writes that fail with ENOSPC after a partial write."""
        self.trap = None
        self.fired_trap = None
        """The crash point that just fired, until the node handles it."""
        self.failed = None
        """The kind of operation that failed permanently since the process started, if any."""
        self.steps = 0

    def step(self, kind):
        if kind == "read":
            return
        self.steps += 1
        if self.steps_left is not None:
            if self.steps_left == 0:
                raise PowerCutError
            self.steps_left -= 1
        trap = self.trap
        if trap is not None and trap.kind in (None, kind):
            trap.count -= 1
            if trap.count <= 0:
                self.trap, self.fired_trap = None, trap
                raise PowerCutError
        queue = self.faults.get(kind)
        if queue:
            error = queue.popleft()
            if error is not None:
                self.failed = kind
                raise error

    def need(self, growth_bytes):
        """Raise ENOSPC if a file would grow on a full disk."""
        if self.full and growth_bytes > 0:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def open(self, path, *, create=False):
        file = super().open(path, create=create)
        return SimulatedFile(self, file._inode)

    def free_bytes(self, path):
        return 0 if self.full else SHORT_BYTES if self.short else FREE_BYTES

    def kill(self):
        super().kill()
        self.trap = self.failed = None

    # --- Inspection -------------------------------------------------------------------------------

    @property
    def newest_segment(self):
        """The inode of the log's last segment, or None."""
        return self.inodes.get(self._newest())

    def _newest(self):
        return max((path for path in self.inodes if path.endswith(SUFFIX)), default=None)

    def is_synced(self):
        """Return whether the newest segment's data and directory entry are durable."""
        newest = self._newest()
        if newest is None:
            return False
        inode = self.inodes[newest]
        return self._on_disk.get(newest) is inode and not any(
            kind == "write" for kind, _, _ in inode.changes
        )

    def votes(self):
        """Return (term, vote) from each intact durable slot of the metadata file."""
        inode = self._on_disk.get(f"{DIRECTORY}/{FILE_NAME}")
        if inode is None:
            return []
        slots = read_both_metadata_copies(_Stored(inode.disk))
        return [(found[1].term, found[1].vote) for found in slots if found is not None]

    def flip(self, path, bit):
        """Flip one bit of a file, both in the page cache and on the disk."""
        inode = self.inodes[path]
        for content in (inode.seen, inode.disk):
            if bit // 8 < len(content):
                content[bit // 8] ^= 1 << bit % 8


class DurableLog:
    """The terms of the durable entries on a disk, by index."""

    def __init__(self):
        self.terms = {}
        self.last = 0
        self.interrupted = []
        """Batches whose write was interrupted, and which may or may not be durable."""

    def append(self, batch):
        cut = batch.truncation
        if cut is not None:
            if cut.kind is RecordKind.RESET:
                self.terms.clear()
                self.last = cut.index - 1
            else:
                for index in range(cut.index + 1, self.last + 1):
                    del self.terms[index]
                self.last = min(self.last, cut.index)
        for _, index, term in batch.entries:
            self.terms[index] = term
            self.last = index

    def possible(self):
        """Yield each possible disk state: without, then with each interrupted batch."""
        yield self
        for batch in self.interrupted:
            other = DurableLog()
            other.terms, other.last = dict(self.terms), self.last
            other.append(batch)
            yield other

    def agrees(self, journal):
        """Return whether a newly opened journal has exactly these entries."""
        if journal.last_index != max(1, self.last):
            return False
        terms = self.terms
        return all(
            journal.term_at(index) == terms.get(index, 0)
            for index in range(journal.first_index, journal.last_index + 1)
        )

    def read(self, journal):
        """Reset to the contents of a newly opened journal."""
        self.last, self.interrupted = journal.last_index, []
        self.terms = {
            index: journal.term_at(index)
            for index in range(journal.first_index, journal.last_index + 1)
        }


class SimulatedWriter:
    """Simulated I/O thread of one process."""

    def __init__(self, world, process, *, rng, of_letters=False):
        self._world = world
        self._process = process
        self._rng = rng
        self._of_letters = of_letters
        self._jobs = deque()
        self._busy = False
        self._closed = False

    def submit(self, job, done):
        if self._closed:
            raise RuntimeError("cannot submit a job: the writer is closed")
        self._jobs.append((job, done))
        if not self._busy:
            self._begin()

    @property
    def is_busy(self):
        return self._busy

    def call_soon(self, call):
        self._process.clock.callLater(0, call)

    def close(self):
        """Run the queued jobs synchronously, as if blocking the reactor."""
        self._closed = True
        while self._jobs:
            job, done = self._jobs.popleft()
            self._process.clock.callFromThread(done, self._do(job))

    def _begin(self):
        self._busy = True
        node = self._process.node
        min_s, max_s = (self._of_letters and node.letters_s) or node.disk_s
        took_s = min_s + self._rng.random() * (max_s - min_s)
        self._world.at(self._process.clock.monotonic_s() + took_s, self._end, owner=self._process)

    def _end(self):
        node = self._process.node
        if node.hangs:  # the job neither returns nor fails
            self._world.after(HANG_POLL_S, self._end, owner=self._process)
            return
        self._busy = False
        if not self._jobs:
            return
        job, done = self._jobs.popleft()
        result = self._do(job)
        if node.corrupts_result and _batch_of(job) is not None:
            node.corrupts_result, result = False, InvalidResult()
            node.disk_failed("report")
        self._world.at(self._world.now, done, result, owner=self._process)
        if self._jobs:
            self._begin()

    def _do(self, job):
        """Run one job. A crash point that fires during it kills the process."""
        process = self._process
        system, durable = process.node.system, process.node.durable
        batch = _batch_of(job)
        try:
            result = job()
        except PowerCutError:
            durable.interrupted += [batch] if batch is not None else []
            process.node.trapped()
        except Exception as error:  # noqa: BLE001  errors are returned as results
            if system.failed is not None:
                durable.interrupted += [batch] if batch is not None else []
                process.node.disk_failed(system.failed)
            return error
        if system.failed is not None:  # fatal, even if the job swallowed the error
            process.node.disk_failed(system.failed)
        if batch is not None and system.is_synced():
            durable.append(batch)
        return result

    def interrupt_job(self, steps):
        """Run only `steps` operations of the current job, because the process is dying."""
        if not self._busy or not self._jobs:
            return
        job, _ = self._jobs[0]
        system, durable = self._process.node.system, self._process.node.durable
        batch = _batch_of(job)
        durable.interrupted += [batch] if batch is not None else []
        system.trap, system.steps_left = None, steps
        try:
            job()
        except PowerCutError, Exception:  # noqa: BLE001  the process is already dead
            pass
        system.steps_left = None


def _batch_of(job):
    """Return the batch that a journal job writes, or None for other jobs."""
    call = getattr(job, "func", None)
    return job.args[0] if getattr(call, "__name__", "") == "append" else None
