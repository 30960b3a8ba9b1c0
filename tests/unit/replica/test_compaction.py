"""Checkpoint scheduling, release and log compaction (I3, I7)."""

import errno

import pytest

from crowd.ledger.relocations import RelocationIndex
from crowd.model.command import AllowCompaction
from crowd.replica.dependencies import DiskSpace
from crowd.storage.checkpoints import Checkpoint
from crowd.storage.compaction import (
    EXTRA_ROUND_INTERVAL_S,
    EXTRA_ROUNDS_MAX,
    IDLE_S,
    NOOP_INTERVAL_S,
    SIZE_FACTOR,
    LogCompactor,
    LogGrowthPerCheckpoint,
)
from tests.unit.ledger.history import row_count
from tests.unit.replica.cluster import FREQUENT_CHECKPOINTS, Cluster


def checkpoint(index, *, last_position=None, log_time_us=0, size_bytes=100):
    return Checkpoint(
        index,
        1,
        index if last_position is None else last_position,
        log_time_us,
        size_bytes,
        b"d" * 32,
    )


class Store:
    """Fake checkpoint store."""

    def __init__(self, *checkpoints):
        self.checkpoints, self.base, self.is_writing, self.taken = checkpoints, None, False, []

    @property
    def newest(self):
        return self.checkpoints[-1] if self.checkpoints else None

    def finalize_checkpoint_if_log_synced(self):
        pass

    def write_checkpoint(self, head, entry, sections, *, is_log_durable, on_written):
        self.taken.append((head.index, is_log_durable))


class State:
    """Fake ledger."""

    def __init__(self):
        self.applied_index, self.compactable_index, self.lowest_delivery_watermark = 100, 0, 0
        self.log_time_us, self.consumers, self.last_position = 1_000_000, {1: None}, 100
        self.compactable_position, self.can_compare_state_digest = 0, True
        self.relocations = RelocationIndex()
        self.position_index = self

    def take_snapshot(self):
        return (b"state",)


class Log:
    """Fake journal."""

    first_index, durable_index = 1, 0

    def entry(self, index):
        return b"\x00command", index, 1


def compaction(*checkpoints, checkpoint_growth=LogGrowthPerCheckpoint(10, 1000), retention_us=0):  # noqa: B008
    return LogCompactor(
        State(), Log(), Store(*checkpoints), interval=checkpoint_growth, retention_us=retention_us
    )


# --- Checkpoint scheduling ---


def test_checkpoint_is_due_after_entry_threshold():
    made = compaction()
    for _ in range(9):
        made.on_entry_applied(1)
    assert not made.is_checkpoint_due
    made.on_entry_applied(1)
    assert made.is_checkpoint_due


def test_checkpoint_is_due_after_byte_threshold():
    made = compaction()
    made.on_entry_applied(999)
    assert not made.is_checkpoint_due
    made.on_entry_applied(1)
    assert made.is_checkpoint_due


def test_checkpoint_waits_for_log_growth_proportional_to_its_size():
    made = compaction(checkpoint(50, size_bytes=5000))
    for _ in range(SIZE_FACTOR * 5000 // 100 - 1):
        made.on_entry_applied(100)
        assert not made.is_checkpoint_due
    made.on_entry_applied(100)
    assert made.is_checkpoint_due


def test_without_base_checkpoints_are_due_immediately_until_two_exist():
    """A corrupt base is replaced quickly, but a large ledger is not rewritten endlessly."""
    for count, due in ((0, True), (1, True), (2, False), (3, False)):
        made = compaction(*(checkpoint(20 + n, size_bytes=5000) for n in range(count)))
        made._ledger.compactable_index = 10
        assert not made.is_checkpoint_due
        made.on_entry_applied(1)
        assert made.is_checkpoint_due is due


def test_one_checkpoint_is_written_at_a_time_and_counters_reset():
    made = compaction()
    made.on_entry_applied(1000)
    made._store.is_writing = True
    made.checkpoint_if_due()
    assert made._store.taken == []
    made._store.is_writing = False
    made.checkpoint_if_due()
    made.checkpoint_if_due()
    ((index, durable),) = made._store.taken
    assert index == 100
    assert not durable()
    made._journal.durable_index = 100
    assert durable()


# --- Release ---


def test_i3_messages_needed_by_consumer_are_not_released():
    made = compaction(
        checkpoint(10, last_position=20),
        checkpoint(30, last_position=40),
        checkpoint(90, last_position=95),
    )
    for watermark, floor in ((0, None), (19, None), (20, 10), (39, 10), (40, 30), (95, 30)):
        made._ledger.lowest_delivery_watermark = watermark
        assert made.next_command() == (floor and AllowCompaction(index=floor))


def test_i3_nothing_is_released_within_retention_period():
    made = compaction(
        checkpoint(10, log_time_us=100), checkpoint(30, log_time_us=200), checkpoint(90),
        retention_us=1000,
    )  # fmt: skip
    made._ledger.lowest_delivery_watermark = 100
    for now_us, floor in ((1099, None), (1100, 10), (1199, 10), (1200, 30)):
        made._ledger.log_time_us = now_us
        assert made.next_command() == (floor and AllowCompaction(index=floor))


def test_retention_is_also_limited_by_bytes():
    """The first limit reached applies, but messages that a consumer needs are always kept."""
    made = compaction(
        checkpoint(10, last_position=20),
        checkpoint(30, last_position=40),
        checkpoint(90, last_position=95),
        retention_us=10**7,
    )
    made.retention_bytes = 700
    made._ledger.position_index.bytes_after = lambda position: 10 * (100 - position)
    made._ledger.lowest_delivery_watermark = 100
    assert made.next_command() == AllowCompaction(index=10)
    made.retention_bytes = 600
    assert made.next_command() == AllowCompaction(index=30)
    made._ledger.lowest_delivery_watermark = 19
    assert made.next_command() is None


def test_released_index_is_not_proposed_again():
    made = compaction(checkpoint(10), checkpoint(30), checkpoint(90))
    made._ledger.lowest_delivery_watermark = 100
    made._ledger.compactable_index = 30
    assert made.next_command() is None


def test_i3_without_a_consumer_everything_is_kept():
    made = compaction(checkpoint(10), checkpoint(90))
    made._ledger.consumers = {}
    made._ledger.lowest_delivery_watermark = 100
    assert made.next_command() is None


def test_newest_checkpoint_is_not_released():
    """If it is corrupt, an older checkpoint and the log can rebuild the same ledger."""
    made = compaction(checkpoint(10))
    made._ledger.lowest_delivery_watermark = 100
    assert made.next_command() is None


# --- In a cluster ---------------------------------------------------------------------------------


@pytest.fixture
def cluster():
    return Cluster(checkpoint_growth=FREQUENT_CHECKPOINTS).start().run(4)


def test_log_is_compacted_up_to_base_checkpoint_on_every_node(cluster):
    cluster.compact()
    for engine in cluster.engines.values():
        floor = engine.store.base.index
        assert 1 < engine.journal.first_index <= floor <= engine.ledger.compactable_index
    cluster.converge()


def test_i3_unsettled_messages_prevent_compaction(cluster):
    cluster.fill(60).run(3)
    for engine in cluster.engines.values():
        assert engine.store.newest
        assert engine.journal.first_index == 1
    cluster.compact()


def test_i3_needed_messages_are_readable_after_compaction(cluster):
    cluster.compact()
    last_position = cluster.engines["a"].ledger.last_position
    cluster.fill(30, b"needed" * 100).run(3)
    for engine in cluster.engines.values():
        assert engine.journal.first_index > 1
        for position in range(last_position + 1, engine.ledger.last_position + 1):
            place = engine.ledger.locate_message(position)
            assert engine.reader.read_messages(place.index)[place.offset] == b"needed" * 100


def test_retention_keeps_settled_messages():
    cluster = (
        Cluster(checkpoint_growth=FREQUENT_CHECKPOINTS, retention_us=60_000_000).start().run(4)
    )
    cluster.fill(30).settle().fill(30).settle().run(2)
    assert {journal.first_index for journal in cluster.journals.values()} == {1}
    # The first checkpoint then becomes the base; a newer one must also outlive the retention.
    cluster.run(60).fill(12).settle().run(60).compact()


def test_i7_log_and_ledger_size_are_independent_of_message_count(cluster):
    cluster.compact()
    for _ in range(8):
        cluster.fill(25).settle().run(1.5)
    for name, engine in cluster.engines.items():
        assert len(engine.journal) < 80
        assert row_count(engine.ledger.position_index) < 5000
        files = cluster.disks[name].list_directory(f"/{name}")
        assert sum(file.endswith(".segment") for file in files) <= 4
        assert sum(file.endswith((".floor", ".checkpoint")) for file in files) <= 3


def test_i5_checkpoint_timing_does_not_affect_ledger_digest():
    cluster = Cluster()
    for name, pace in (
        ("a", FREQUENT_CHECKPOINTS),
        ("b", LogGrowthPerCheckpoint(17, 1 << 20)),
        ("c", LogGrowthPerCheckpoint()),
    ):
        cluster.checkpoint_growth = pace
        cluster.start(name)
    cluster.run(4).fill(70).converge()
    taken = [{one.index for one in e.store.checkpoints} for e in cluster.engines.values()]
    assert taken[0] != taken[1] != taken[2] != taken[0]


def test_checkpoint_waits_until_log_is_durable(cluster):
    """A restart must never find a ledger that is ahead of its log."""
    slow = cluster.followers[0]
    engine = cluster.engines[slow]
    cluster.fill(30).run(1)
    before = engine.store.newest
    cluster.slow.add(slow)
    cluster.fill(40)
    for _ in range(50):
        cluster.run(0.01)
        cluster.writers[slow][1].finish()  # run background jobs only; log writes stay blocked
    assert engine.ledger.applied_index > engine.journal.durable_index
    assert engine.store.is_writing
    assert engine.store.newest == before
    cluster.slow.clear()
    cluster.run(1)
    assert engine.store.newest.index > before.index
    cluster.converge()


# --- Low disk space ---


def test_low_disk_forces_checkpoints_until_every_node_can_compact():
    """The leader's first release may precede a follower's checkpoint in index or in time."""
    made = compaction(checkpoint(90, last_position=100), checkpoint(95, last_position=100))
    ledger, store = made._ledger, made._store
    ledger.lowest_delivery_watermark = ledger.last_position

    def is_owed(now_s, *, is_disk_low=True):
        made.force_if_disk_low(now_s, is_disk_low=is_disk_low)
        made._grown_entries, made._last_noop_s = 1, now_s - NOOP_INTERVAL_S
        due = made.is_checkpoint_due
        made._grown_entries = 0
        assert (made.noop_if_due() is not None) is due
        return due

    assert not is_owed(0.0), "a message has just come"
    assert is_owed(IDLE_S)
    assert not is_owed(IDLE_S, is_disk_low=False)
    store.base, ledger.compactable_index = checkpoint(90, last_position=99), 90
    assert is_owed(6.0)
    store.base = checkpoint(90, last_position=100)
    assert is_owed(7.0), "others may have theirs at an entry up to this one"
    ledger.compactable_index = 100
    assert not is_owed(8.0)
    for number in range(1, EXTRA_ROUNDS_MAX + 2):
        ledger.applied_index = 100 + number
        now_s = 7.0 + number * EXTRA_ROUND_INTERVAL_S
        assert not is_owed(now_s - 1.0)
        assert is_owed(now_s) is (number <= EXTRA_ROUNDS_MAX)
        ledger.compactable_index = ledger.applied_index
        assert not is_owed(now_s + 1.0)


SHORT = DiskSpace(1 << 20, 200 << 30)


def short_cluster(**more):
    """Return a cluster that is low on disk space, with logs too small for normal compaction."""
    cluster = Cluster(**more).start().run(4)
    cluster.fill(60).run(1)
    cluster.space = SHORT
    return cluster


def is_cut(engine):
    """Return whether everything is released and the released segments are removed."""
    ledger = engine.ledger
    return (
        ledger.compactable_position == ledger.last_position
        and engine.journal.first_index > ledger.compactable_index - 20
    )


@pytest.mark.long
def test_i7_low_disk_compacts_log_once_all_messages_are_settled():
    """Messages are rejected, so the log does not grow and nothing else would trigger compaction."""
    cluster = short_cluster()
    cluster.run(30)
    assert {journal.first_index for journal in cluster.journals.values()} == {1}
    cluster.settle().run(30)
    for engine in cluster.engines.values():
        assert is_cut(engine)
        assert engine.store.base.last_position == engine.ledger.last_position
    last_index = cluster.run(90).journals["a"].last_index
    cluster.run(120)
    assert cluster.journals["a"].last_index == last_index, "and then it is quiet"
    cluster.converge()


@pytest.mark.long
def test_i7_low_disk_compaction_resumes_after_restart():
    cluster = short_cluster()
    cluster.settle().crash("a", "b", "c")
    cluster.start().run(40)
    assert all(map(is_cut, cluster.engines.values()))
    last_index = cluster.run(90).journals["a"].last_index
    cluster.run(120)
    assert cluster.journals["a"].last_index == last_index


@pytest.mark.long
def test_low_disk_compaction_respects_retention():
    """Log time advances only with entries, so one is appended periodically."""
    cluster = short_cluster(retention_us=60_000_000)
    cluster.settle().run(40)
    assert {journal.first_index for journal in cluster.journals.values()} == {1}
    assert cluster.journals["a"].last_index < 60 + 30
    cluster.run(120)
    assert all(map(is_cut, cluster.engines.values()))


def test_idle_log_is_not_checkpointed_when_disk_has_space():
    cluster = short_cluster()
    cluster.space = DiskSpace(100 << 30, 200 << 30)
    last_index = cluster.settle().run(1).journals["a"].last_index
    cluster.run(60)
    assert cluster.journals["a"].last_index == last_index
    assert not any(engine.store.checkpoints for engine in cluster.engines.values())


def test_low_disk_forces_no_checkpoints_while_messages_arrive():
    cluster = short_cluster().settle()
    for _ in range(20):
        cluster.space = DiskSpace(100 << 30, 200 << 30)
        cluster.run(1).fill(1)
        cluster.space = SHORT
        cluster.run(1).settle()
    assert not any(engine.store.checkpoints for engine in cluster.engines.values())


@pytest.mark.parametrize("size", [1, 3])
def test_i7_completely_full_disk_is_compacted_to_newest_checkpoint(size):
    """No further checkpoint fits, so there is no other way to free space, even after a restart."""
    cluster = Cluster(size=size, checkpoint_growth=FREQUENT_CHECKPOINTS).start().run(4)
    cluster.fill(60).run(1)
    cluster.space = DiskSpace(0, 200 << 30)
    cluster.crash(*cluster.names)
    for disk in cluster.disks.values():
        disk.fail("allocate", errno.ENOSPC, times=5000)
    cluster.start().run(5).settle().run(40)
    for engine in cluster.engines.values():
        newest = engine.store.newest
        assert engine.store.base == newest
        assert engine.journal.first_index > newest.index - 30 > 20
    for disk in cluster.disks.values():
        disk.faults.clear()  # compaction has freed space
    cluster.run(60)
    for engine in cluster.engines.values():
        assert len(engine.store.checkpoints) > 1
        assert engine.ledger.compactable_position == engine.ledger.last_position
