"""Fault-injecting file system, and a writer whose jobs the test runs manually.

`FaultyFileSystem` models the page cache separately from the disk. `crash` picks a state that power
loss could leave: each unsynced sector is old, new or garbage, and each unsynced directory change
may or may not have happened. The fake passes the same contract tests as the real file system.
"""

from __future__ import annotations

import errno
import os
import random
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING
from weakref import WeakSet

from crowd.model.errors import DataDirectoryError
from crowd.storage.journal import sectors

if TYPE_CHECKING:
    from collections.abc import Callable

SECTOR_BYTES = 16
"""Much smaller than a real sector, so that a small batch can tear in many places."""


class PowerCutError(BaseException):
    """Simulated power loss. Code under test must not catch it."""


@dataclass
class Inode:
    """A file's cached contents (`seen`), disk contents and unsynced changes."""

    seen: bytearray = field(default_factory=bytearray)
    disk: bytearray = field(default_factory=bytearray)
    changes: list[tuple[str, int, bytes]] = field(default_factory=list)
    bad: set[int] = field(default_factory=set)
    """Blocks that are unreadable until they are completely overwritten."""


def change(content: bytearray, kind: str, number: int, data: bytes) -> None:
    if kind == "truncate":
        content[:] = content[:number].ljust(number, b"\0")
    elif kind == "allocate":
        content.extend(bytes(max(0, number - len(content))))
    else:
        content.extend(bytes(max(0, number - len(content))))
        content[number : number + len(data)] = data


def _blocks(offset: int, size_bytes: int) -> set[int]:
    size = sectors.BLOCK_BYTES
    return (
        set(range(offset // size, -(-(offset + size_bytes) // size))) if size_bytes > 0 else set()
    )


class FaultyFile:
    def __init__(self, system: FaultyFileSystem, inode: Inode) -> None:
        self._system = system
        self._inode = inode
        self.closed = False
        system.open_files.add(self)

    @property
    def is_removed(self) -> bool:
        """Whether the file is unlinked, so that closing it frees its space."""
        return all(inode is not self._inode for inode in self._system.inodes.values())

    def is_still_at_path(self, path: str) -> bool:
        return self._system.inodes.get(path) is self._inode

    def read(self, size_bytes: int, offset: int) -> bytes:
        self._system.step("read")
        if self._inode.bad & _blocks(offset, min(size_bytes, self.size() - offset)):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return bytes(self._inode.seen[offset : offset + size_bytes])

    def write(self, data: bytes, offset: int) -> None:
        if self._inode.bad:  # a partial block write must read the block first
            end = offset + len(data)
            first, last = -(-offset // sectors.BLOCK_BYTES), end // sectors.BLOCK_BYTES
            complete = set(range(first, last))
            if end >= self.size():
                complete |= {last} if offset <= last * sectors.BLOCK_BYTES else set()
            if self._inode.bad & (_blocks(offset, len(data)) - complete):
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            self._inode.bad -= complete
        self._change("write", offset, data)

    def allocate(self, size_bytes: int) -> None:
        self._change("allocate", size_bytes, b"")

    def truncate(self, size_bytes: int) -> None:
        self._change("truncate", size_bytes, b"")

    def sync(self) -> None:
        try:
            self._system.step("sync")
        except OSError:
            # As on Linux: the pages stay cached, marked clean, and never reach the disk.
            self._inode.changes.clear()
            raise
        for kind, number, data in self._inode.changes:
            change(self._inode.disk, kind, number, data)
        self._inode.changes.clear()

    def drop_page_cache(self) -> None:
        if not self._inode.changes:
            self._inode.seen[:] = self._inode.disk

    def size(self) -> int:
        return len(self._inode.seen)

    def close(self) -> None:
        assert not self.closed
        self.closed = True
        self._system.open_files.discard(self)

    def _change(self, kind: str, number: int, data: bytes) -> None:
        inode = self._inode
        try:
            self._system.step(kind)
        except OSError, PowerCutError:
            if kind == "write":  # partial write
                part = data[: len(data) // 2]
                change(inode.seen, kind, number, part)
                inode.changes.append((kind, number, part))
            raise
        change(inode.seen, kind, number, data)
        inode.changes.append((kind, number, data))


class FaultyLock:
    def __init__(self, held: set[str], path: str) -> None:
        self._held = held
        self._path = path

    def close(self) -> None:
        self._held.remove(self._path)


class FaultyFileSystem:
    """In-memory file system with fault injection."""

    def __init__(self) -> None:
        self.inodes: dict[str, Inode] = {}
        self.open_files: WeakSet[FaultyFile] = WeakSet()
        self._on_disk: dict[str, Inode] = {}
        self._name_changes: list[tuple[str, str, str, Inode | None]] = []
        self.directories: set[str] = set()
        self._held: set[str] = set()
        self.log: list[str] = []
        self.letters: dict = {}
        """Committed rows of the letter table on this disk."""
        self.letters_damaged = False
        """Whether the letter table is unreadable."""
        self.steps_left: int | None = None
        """I/O steps until power loss, or None for no power loss."""
        self.faults: dict[str, deque[OSError | None]] = {}
        """For each type of step, the errors that its next calls raise (None succeeds)."""

    def fail(self, kind: str, code: int, *, after: int = 0, times: int = 1) -> None:
        """Make `times` steps of this type fail with errno `code`, after `after` successes."""
        self.faults[kind] = deque([None] * after + [OSError(code, os.strerror(code))] * times)

    def step(self, kind: str) -> None:
        self.log.append(kind)
        if self.steps_left is not None and kind != "read":  # reads change no state
            if self.steps_left == 0:
                raise PowerCutError
            self.steps_left -= 1
        queue = self.faults.get(kind)
        if queue:
            error = queue.popleft()
            if error is not None:
                raise error

    def make_directory(self, path: str) -> None:
        self.directories.add(path)

    def list_directory(self, path: str) -> list[str]:
        prefix = path + "/"
        names = (name.removeprefix(prefix) for name in self.inodes if name.startswith(prefix))
        return sorted(name for name in names if "/" not in name)

    def open(self, path: str, *, create: bool = False) -> FaultyFile:
        if create:
            self.step("create")
            inode = self.inodes[path] = Inode()
            self._name_changes.append(("create", path, "", inode))
        return FaultyFile(self, self._find(path))

    def rename(self, old: str, new: str) -> None:
        self.step("rename")
        self._find(old)
        inode = self.inodes[new] = self.inodes.pop(old)
        self._name_changes.append(("rename", old, new, inode))

    def remove(self, path: str) -> None:
        self.step("remove")
        self._find(path)
        del self.inodes[path]
        self._name_changes.append(("remove", path, "", None))

    def sync_directory(self, path: str) -> None:
        self.step("sync_directory")
        self._settle_names(lambda: True)

    def lock(self, path: str) -> FaultyLock:
        if path in self._held:
            raise DataDirectoryError(
                f"{path}: the data directory is in use by process {os.getpid()}"
            )
        self._held.add(path)
        return FaultyLock(self._held, path)

    def free_bytes(self, path: str) -> int:
        return 1 << 40

    def _find(self, path: str) -> Inode:
        if path not in self.inodes:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return self.inodes[path]

    # --- Test controls ---

    def kill(self) -> None:
        """Simulate a process kill: the page cache keeps everything that was written."""
        self._held.clear()
        self.steps_left = None
        self.faults.clear()

    def damage(self, path: str, offset: int, data: bytes) -> None:
        """Overwrite bytes on disk to simulate corruption; also flushes unsynced writes."""
        inode = self.inodes[path]
        inode.disk[:] = inode.seen
        inode.disk[offset : offset + len(data)] = data
        inode.seen[:] = inode.disk
        inode.changes.clear()

    def spoil(self, path: str, offset: int) -> None:
        """Make the block at `offset` unreadable."""
        self.inodes[path].bad.add(offset // sectors.BLOCK_BYTES)

    def flip(self, path: str, bit: int) -> None:
        """Flip one bit on disk."""
        before = self.inodes[path].seen[bit // 8]
        self.damage(path, bit // 8, bytes([before ^ 1 << bit % 8]))

    def crash(self, rng: random.Random) -> None:
        """Simulate power loss, choosing at random which unsynced changes survive."""
        self.kill()
        likely = rng.choice([0.0, 0.5, 1.0])
        self._settle_names(lambda: rng.random() < likely)
        self.inodes = dict(self._on_disk)
        for inode in self.inodes.values():
            self._tear(inode, rng)

    def _settle_names(self, happens: Callable[[], bool]) -> None:
        """Persist each pending directory change independently, if `happens()` is true."""
        names = self._on_disk
        for kind, path, new, inode in self._name_changes:
            if not happens():
                continue
            if kind == "create":
                assert inode is not None
                names[path] = inode
            elif kind == "rename":
                assert inode is not None
                names.pop(path, None)
                names[new] = inode
            else:
                names.pop(path, None)
        self._name_changes.clear()

    def _tear(self, inode: Inode, rng: random.Random) -> None:
        outcome = rng.choice(["none", "all", "some", "some"])
        for kind, number, data in inode.changes:
            if outcome == "none" or (outcome == "some" and kind != "write" and rng.random() < 0.5):
                continue
            if outcome == "all" or kind != "write":
                change(inode.disk, kind, number, data)
                continue
            start = 0
            while start < len(data):  # one aligned sector at a time
                end = min(len(data), start + SECTOR_BYTES - (number + start) % SECTOR_BYTES)
                chunk = data[start:end]
                state = rng.choice(["old", "new", "new", "garbage"])
                if state != "old":
                    change(
                        inode.disk,
                        "write",
                        number + start,
                        chunk if state == "new" else rng.randbytes(len(chunk)),
                    )
                start = end
        inode.changes.clear()
        inode.seen[:] = inode.disk


class ManualWriter:
    """An `IoExecutor` without a thread: the test runs the jobs."""

    def __init__(self) -> None:
        self._soon: deque = deque()
        self._jobs: deque = deque()
        self.closed = False

    def submit(self, job, done) -> None:
        if self.closed:
            raise RuntimeError("cannot submit a job: the I/O thread is closed")
        self._jobs.append((job, done))

    def call_soon(self, call) -> None:
        self._soon.append(call)

    def close(self) -> None:
        self.closed = True
        self.finish()

    @property
    def busy(self) -> bool:
        """Whether any job or call is pending."""
        return bool(self._soon or self._jobs)

    @property
    def waiting(self) -> int:
        """Number of jobs submitted but not started."""
        return len(self._jobs)

    def turn(self) -> None:
        """Run the calls scheduled for the next reactor turn."""
        for _ in range(len(self._soon)):
            self._soon.popleft()()

    def work(self) -> None:
        """Run one job and report its result."""
        self.report(*self.do())

    def do(self):
        """Run one job and return the arguments for a later `report`."""
        job, done = self._jobs.popleft()
        try:
            return done, job()
        except Exception as error:  # noqa: BLE001  reported as the job's result
            return done, error

    def report(self, done, result) -> None:
        done(result)

    def finish(self) -> None:
        """Run calls and jobs until none are pending."""
        while self._soon or self._jobs:
            self.turn()
            if self._jobs:
                self.work()
