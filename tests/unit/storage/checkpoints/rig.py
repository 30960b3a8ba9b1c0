"""Test harness for a checkpoint store on a fault-injecting file system."""

from __future__ import annotations

import hashlib

from crowd.storage.checkpoints import (
    Checkpoint,
    CheckpointContents,
    CheckpointStore,
    LastIncludedEntry,
)
from tests.unit.storage.journal.fakes import FaultyFileSystem, ManualWriter

DIRECTORY = "/node"


def content(index: int) -> tuple[LastIncludedEntry, tuple[bytes, int, int], tuple[bytes, ...]]:
    """Return deterministic checkpoint content for `index`."""
    seed = hashlib.sha256(b"%d" % index).digest()
    head = LastIncludedEntry(index, 1 + index // 10, 3 * index, 1_000_000 + index)
    sections = (seed * 3, b"", seed[: index % 32])
    return head, (b"command %d" % index + seed, index, head.term), sections


def loaded(index: int) -> CheckpointContents:
    _, entry, sections = content(index)
    return CheckpointContents(entry, sections)


class Rig:
    """One node's checkpoint store; `open` restarts it from the disk's contents."""

    def __init__(self, *, chunk_bytes: int = 64, system: FaultyFileSystem | None = None) -> None:
        self.system = system or FaultyFileSystem()
        self.system.make_directory(DIRECTORY)
        self.chunk_bytes = chunk_bytes
        self.durable_index = 1 << 40
        self.open()

    def open(self, *, cluster: str = "leads") -> CheckpointStore:
        self.writer = ManualWriter()
        self.fatal: list[Exception] = []
        self.done: list[object] = []
        self.store = CheckpointStore(
            DIRECTORY,
            cluster=cluster,
            filesystem=self.system,
            background=self.writer,
            chunk_bytes=self.chunk_bytes,
        )
        self.store.on_fatal = self.fatal.append
        return self.store

    def kill_and_open(self) -> CheckpointStore:
        self.system.kill()
        return self.open()

    def begin(self, index: int) -> None:
        """Start writing a checkpoint; the result is appended to `done`."""
        head, entry, sections = content(index)
        self.store.write_checkpoint(
            head,
            entry,
            sections,
            is_log_durable=lambda: self.durable_index >= index,
            on_written=self.done.append,
        )

    def take(self, index: int) -> Checkpoint:
        self.begin(index)
        self.writer.finish()
        taken = self.done.pop()
        assert isinstance(taken, Checkpoint), taken
        return taken

    def release(self, index: int) -> None:
        self.store.allow_compaction_to(index)
        self.writer.finish()

    @property
    def indices(self) -> list[int]:
        return [checkpoint.index for checkpoint in self.store.checkpoints]

    @property
    def base(self) -> int | None:
        return self.store.base.index if self.store.base else None

    @property
    def names(self) -> list[str]:
        return self.system.list_directory(DIRECTORY)

    def inode(self, name: str):
        return self.system.inodes[f"{DIRECTORY}/{name}"]

    def damage(self, name: str, offset: int, data: bytes) -> None:
        """Overwrite bytes on disk to simulate corruption."""
        inode = self.inode(name)
        inode.disk[:] = inode.seen
        inode.disk[offset : offset + len(data)] = data
        inode.seen[:] = inode.disk
        inode.changes.clear()

    def flip(self, name: str, bit: int) -> None:
        """Flip one bit on disk."""
        self.damage(name, bit // 8, bytes([self.inode(name).seen[bit // 8] ^ 1 << bit % 8]))

    def file(self, checkpoint: Checkpoint) -> bytes:
        """Return the checkpoint's bytes as a snapshot sender reads them."""
        self.store.pin(checkpoint)
        data = self.store.read(checkpoint, 0, checkpoint.size_bytes)
        self.store.unpin(checkpoint)
        return data

    def receive(self, digest: bytes, data: bytes, *, chunk_bytes: int = 64) -> list[object]:
        """Receive `data` as checkpoint `digest` and return the results that `finish` reported."""
        incoming = self.store.start_receiving(digest, len(data))
        for offset in range(0, len(data), chunk_bytes):
            incoming.add_chunk(offset, data[offset : offset + chunk_bytes], lambda _: None)
            self.writer.finish()
        results: list[object] = []
        incoming.finish(results.append)
        self.writer.finish()
        return results
