"""Test harness for a journal on a fault-injecting file system."""

from __future__ import annotations

import errno
import itertools

import pytest

from crowd.storage.journal import Journal, open_journal
from tests.unit.storage.journal.fakes import FaultyFileSystem, ManualWriter, PowerCutError

DIRECTORY = "/node"


class Rig:
    """One node's journal; `open` restarts it from the disk's contents."""

    def __init__(
        self, *, segment_bytes: int = 1 << 12, cache_bytes: int = 1 << 12, reserve: bool = True
    ) -> None:
        self.system = FaultyFileSystem()
        self.segment_bytes = segment_bytes
        self.cache_bytes = cache_bytes
        self._numbers = itertools.count(1)
        if not reserve:  # the first allocation is for the first segment
            self.system.fail("allocate", errno.ENOSPC, after=1)
        self.open()

    def open(
        self, *, cluster: str = "leads", node: str = "a", checkpoint_index: int = 0
    ) -> Journal:
        self.writer = ManualWriter()
        self.background = ManualWriter()
        self.reported: list[int] = []
        self.fatal: list[Exception] = []
        self.journal = open_journal(
            DIRECTORY,
            cluster=cluster,
            node=node,
            filesystem=self.system,
            writer=self.writer,
            background=self.background,
            checkpoint_index=lambda: checkpoint_index,
            segment_bytes=self.segment_bytes,
            cache_bytes=self.cache_bytes,
            monotonic_s=lambda: 0.0,
            random_bytes=lambda size: next(self._numbers).to_bytes(size, "big"),
        )
        self.journal.on_durable = lambda: self.reported.append(self.journal.durable_index)
        self.journal.on_fatal = self.fatal.append
        return self.journal

    def kill_and_open(self, *, checkpoint_index: int = 0) -> Journal:
        self.system.kill()
        return self.open(checkpoint_index=checkpoint_index)

    def add(self, *commands: bytes, term: int = 1) -> None:
        for command in commands:
            self.journal.add(command, self.journal.last_index + 1, term)

    def write(self) -> None:
        """Write and sync all buffered entries."""
        self.writer.finish()

    def settle(self) -> None:
        """Run all pending jobs, including background jobs."""
        while self.writer.busy or self.background.busy:
            self.writer.finish()
            self.background.finish()

    def start(self) -> None:
        """Submit the write of the buffered entries without running it."""
        self.writer.turn()

    @property
    def log(self) -> list[tuple[bytes, int, int]]:
        return list(self.journal[:])

    def segments(self) -> list[str]:
        return [name for name in self.system.list_directory(DIRECTORY) if name.endswith(".segment")]

    def indexes(self) -> list[str]:
        return [name for name in self.system.list_directory(DIRECTORY) if name.endswith(".index")]

    def inode(self, name: str):
        return self.system.inodes[f"{DIRECTORY}/{name}"]

    def damage(self, name: str, offset: int, data: bytes) -> None:
        """Overwrite bytes on disk to simulate corruption."""
        self.system.damage(f"{DIRECTORY}/{name}", offset, data)

    def flip(self, name: str, bit: int) -> None:
        """Flip one bit on disk."""
        self.system.flip(f"{DIRECTORY}/{name}", bit)

    def cut_off(self) -> None:
        """Stop the process after the buffered entries are written but before they are synced."""
        self.start()
        self.system.steps_left = 1
        with pytest.raises(PowerCutError):
            self.writer.work()
        self.system.kill()
