"""Crash recovery of the checkpoint store, with power loss at every I/O step."""

from __future__ import annotations

import contextlib
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crowd.storage.checkpoints import Checkpoint
from tests.unit.storage.checkpoints.rig import DIRECTORY, Rig, loaded
from tests.unit.storage.journal.fakes import FaultyFileSystem, PowerCutError


def source(index: int, files: dict) -> tuple[Checkpoint, bytes]:
    if index not in files:
        other = Rig()
        taken = other.take(index)
        files[index] = (taken, other.file(taken))
    return files[index]


class Scenario:
    """Runs checkpoint operations and tracks the indices that were reported durable."""

    def __init__(self, system: FaultyFileSystem, files: dict) -> None:
        self.rig = Rig(system=system)
        self.files = files
        self.newest = self.base = -1
        self.promise()

    def promise(self) -> None:
        store = self.rig.store
        if store.newest is not None:
            self.newest = max(self.newest, store.newest.index)
        if store.base is not None:
            self.base = max(self.base, store.base.index)

    def run(self) -> None:
        """Run pending jobs one at a time, recording the durable indices after each."""
        while self.rig.writer.waiting:
            self.rig.writer.work()
            self.promise()

    def do(self, operation: tuple[str, int]) -> None:
        kind, number = operation
        store = self.rig.store
        newest = store.newest.index if store.newest else 0
        if kind == "take":
            if not store.is_writing:
                self.rig.begin(newest + number)
        elif kind == "release":
            store.allow_compaction_to(min(newest, number * 4))
        elif kind == "receive":
            checkpoint, data = source(newest + 5 * number, self.files)
            incoming = store.start_receiving(checkpoint.digest, len(data))
            for offset in range(0, len(data), 128):
                incoming.add_chunk(offset, data[offset : offset + 128], lambda _: None)
                self.run()
            incoming.finish(self.install if number % 2 else lambda _: None)
        elif kind == "work":
            for _ in range(number):
                if self.rig.writer.waiting:
                    self.rig.writer.work()
                    self.promise()
            return
        if number % 3:
            self.run()

    def install(self, received: object) -> None:
        store = self.rig.store
        assert isinstance(received, Checkpoint)
        if store.newest is None or store.newest.index < received.index:
            self.received = received.index
            store.adopt_received_checkpoint(received)

    def check(self) -> None:
        """Restart; assert that durable checkpoints survived and all listed ones are intact."""
        store = self.rig.open()
        assert not store.corruption_reports
        assert len(store.checkpoints) <= 3
        listed = list(store.checkpoints)
        if store.received is not None:
            assert not listed or store.received.index > listed[-1].index
            listed.append(store.received)
        for checkpoint in listed:
            assert store.load(checkpoint) == loaded(checkpoint.index)
        newest = listed[-1].index if listed else -1
        assert newest >= self.newest
        # If the rename of an installed checkpoint was not durable, it reappears as `received`. The
        # log starts there, so it becomes the base checkpoint when the engine installs it again.
        base = store.base.index if store.base else -1
        assert base >= self.base or (store.received is not None and newest >= self.base)
        self.rig.writer.finish()
        names = [name for name in self.rig.names if not name.endswith(".install")]
        assert len(names) == len(store.checkpoints)
        assert not [name for name in names if name.endswith(".part")]


OPERATIONS = st.lists(
    st.tuples(st.sampled_from(["take", "take", "release", "receive", "work"]), st.integers(1, 6)),
    min_size=1,
    max_size=8,
)


@settings(deadline=None, max_examples=150)
@given(OPERATIONS, st.integers(0, 400), st.integers(0, 1 << 30))
def test_durable_checkpoints_survive_power_loss(operations, steps, seed):
    system = FaultyFileSystem()
    scenario = Scenario(system, {})
    for left in (steps % 97, steps % 41):
        system.steps_left = left
        with contextlib.suppress(PowerCutError):
            for operation in operations:
                scenario.do(operation)
        system.crash(random.Random(seed))
        scenario.check()
        scenario.newest = scenario.base = -1
        scenario.promise()


SCRIPT = [
    ("take", 4), ("take", 4), ("release", 1), ("take", 2), ("release", 2), ("take", 1),
    ("receive", 2), ("receive", 1), ("take", 2), ("release", 40),
]  # fmt: skip


def test_power_loss_at_each_step_loses_nothing():
    """One script covers all operations; each step is interrupted with four random seeds."""
    files: dict = {}
    for steps in range(1000):
        for seed in range(4):
            system = FaultyFileSystem()
            scenario = Scenario(system, files)
            system.steps_left = steps
            try:
                for operation in SCRIPT:
                    scenario.do(operation)
                scenario.run()
            except PowerCutError:
                pass
            else:
                assert steps > 50
                return
            system.crash(random.Random(1000 * seed + steps))
            scenario.check()
    pytest.fail("it never came to an end")


def test_process_kill_at_each_step_loses_nothing():
    """The page cache survives a kill, and the restart syncs pending directory changes."""
    for steps in range(60):
        system = FaultyFileSystem()
        scenario = Scenario(system, {})
        system.steps_left = steps
        with contextlib.suppress(PowerCutError):
            for operation in SCRIPT[:5]:
                scenario.do(operation)
            scenario.run()
        system.kill()
        scenario.check()
        system.crash(random.Random(steps))
        found = scenario.rig.indices
        scenario.rig.open()
        assert scenario.rig.indices == found
        assert scenario.rig.store.newest is None or system.list_directory(DIRECTORY)
