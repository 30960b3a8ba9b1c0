"""A few old pending messages do not pin the log: real engines and journals on fake disks."""

from __future__ import annotations

import pytest

from crowd.admin.backlog_age import BacklogAgeCalculator
from crowd.model.command import (
    EraseMessages,
    IdempotentOperatorCommand,
    MarkMessagesDelivered,
    RelocateMessages,
    UpgradeLogFormat,
)
from crowd.model.message import BulkMessageEncoder, Message, decode_message
from crowd.replica.dependencies import DiskSpace
from crowd.replica.relocation import HEADROOM_BYTES, MEASUREMENT_TTL_S
from crowd.storage.journal.metadata_file import read_both_metadata_copies
from crowd.storage.repair.salvage_plan import CorruptLogSalvager, IntactCheckpoint
from tests.unit.replica.cluster import FREQUENT_CHECKPOINTS, Cluster

FIRST, SECOND = b"the first straggler", b"the second straggler"


def started(size=3, *, log_format=3, **more):
    """Return a cluster in which positions 1 and 2 are pending."""
    settings = {"checkpoint_growth": FREQUENT_CHECKPOINTS, "first_format": 1, **more}
    cluster = Cluster(size, **settings).start().run(4)
    assert cluster.engines[cluster.leader].try_propose(UpgradeLogFormat(log_format))
    return cluster.fill(1, FIRST).fill(1, SECOND)


def traffic(cluster, rounds):
    """Accept and deliver other messages."""
    for _ in range(rounds):
        cluster.fill(12)
        leader = cluster.engines[cluster.leader]
        assert leader.try_propose(MarkMessagesDelivered(1, ((3, leader.ledger.last_position),)))
        cluster.run(1.2)
    return cluster


def pending(engine):
    runs = map(engine.ledger.log_span_containing, engine.ledger.pending_positions(1, 0, 10))
    return [engine.reader.read_message(run.index, run.offset) for run in runs]


def is_in_log(engine, text):
    return any(text in command for command, _, _ in engine.journal[:])


def test_the_log_stays_small_behind_pending_messages():
    cluster = traffic(started(), 40).converge()
    for engine in cluster.engines.values():
        assert len(engine.journal) < 150
        assert engine.journal.first_index > 400
        assert pending(engine) == [FIRST, SECOND]
        assert BacklogAgeCalculator(engine).backlog_age_s_by_consumer()["rest-api"] > 48


def test_copies_survive_a_power_cut_and_reach_a_node_with_an_empty_disk():
    cluster = traffic(started(), 8)
    cluster.crash(*cluster.names)
    cluster.start().run(5)
    replaced = cluster.followers[0]
    cluster.crash(replaced)
    cluster.wipe(replaced)
    traffic(cluster.start(replaced).run(5), 4).converge()
    for engine in cluster.engines.values():
        assert engine.ledger.compactable_position > 2
        assert pending(engine) == [FIRST, SECOND]


def test_a_backlog_that_fills_the_log_is_not_copied():
    cluster = started().fill(60).run(3)
    assert not cluster.engines[cluster.leader].ledger.relocations.started_index


def test_nothing_is_copied_while_retention_keeps_the_log_anyway():
    cluster = traffic(started(retention_us=3600 * 10**6), 6)
    assert not cluster.engines[cluster.leader].ledger.relocations.started_index


def test_the_format_is_raised_only_when_space_is_needed_and_all_members_support_it():
    cluster = traffic(started(log_format=2), 6)
    ledger = cluster.engines[cluster.leader].ledger
    assert (ledger.format, ledger.compactable_position) == (2, 0)
    absent = cluster.followers[0]
    cluster.crash(absent)
    cluster.space = DiskSpace(6 << 30, 200 << 30)  # less than twice the reserve
    traffic(cluster, 3)
    assert (ledger.format, ledger.compactable_position) == (2, 0)
    traffic(cluster.start(absent).run(3), 4)
    assert ledger.format == 3
    assert ledger.compactable_position > 2


def obstacles(cluster):
    found = (engine.housekeeper.relocator.obstacle for engine in cluster.engines.values())
    return [each for each in found if each is not None]


def test_absent_member_is_reported_as_an_obstacle_until_it_returns():
    cluster = traffic(started(log_format=2), 6)
    assert obstacles(cluster) == [], "the log is too small to need a higher format"
    absent = cluster.followers[0]
    cluster.crash(absent)
    cluster.space = DiskSpace(6 << 30, 200 << 30)
    (obstacle,) = obstacles(traffic(cluster, 3))
    assert obstacle.consumers == "rest-api"
    assert "requires log format 3" in obstacle.why
    assert obstacles(traffic(cluster.start(absent).run(3), 4)) == []


def test_lack_of_disk_space_for_the_copies_is_reported_as_an_obstacle():
    cluster = started(size=1)
    cluster.space = DiskSpace(HEADROOM_BYTES, 1 << 30)
    leader = cluster.engines["a"]
    leader.backpressure._limits = leader.limits._replace(free_bytes_min=1)
    (obstacle,) = obstacles(traffic(cluster, 6))
    assert "no space" in obstacle.why
    cluster.space = DiskSpace(100 << 30, 200 << 30)
    assert obstacles(traffic(cluster, 4)) == []
    assert leader.ledger.compactable_position > 2


def test_a_full_disk_is_freed_although_no_message_is_accepted():
    cluster = traffic(started(log_format=2), 6)
    cluster.space = DiskSpace(1 << 30, 200 << 30)
    cluster.run(120, step=0.05)
    for engine in cluster.engines.values():
        assert engine.ledger.compactable_position == engine.ledger.last_position
        assert engine.store.base.last_position == engine.ledger.last_position
        assert pending(engine) == [FIRST, SECOND]
    idle_index = cluster.engines[cluster.leader].ledger.applied_index
    cluster.run(180, step=0.05)
    settled_index = cluster.engines[cluster.leader].ledger.applied_index
    cluster.run(60, step=0.05)
    assert idle_index <= settled_index == cluster.engines[cluster.leader].ledger.applied_index


def test_erasure_removes_the_copies():
    cluster = traffic(started(), 8)
    assert cluster.engines[cluster.leader].try_propose(
        IdempotentOperatorCommand(bytes(16), EraseMessages((1,)))
    )
    for engine in cluster.converge().engines.values():
        assert not is_in_log(engine, FIRST)
        assert pending(engine) == [SECOND]


@pytest.mark.parametrize("rounds", [0, 8], ids=["original in the log", "original released"])
def test_erasure_removes_a_copy_that_was_in_flight(rounds):
    cluster = traffic(started(), rounds)
    leader = cluster.engines[cluster.leader]
    assert leader.try_propose(IdempotentOperatorCommand(bytes(16), EraseMessages((1,))))
    assert leader.try_propose(RelocateMessages(0, 2, (1, 2), (0, 0), (FIRST, SECOND)))
    for engine in cluster.run(1).fill(1).converge().engines.values():
        assert not is_in_log(engine, FIRST)
        assert pending(engine)[0] == SECOND


def salvage(cluster, text):
    """Stop a single node, corrupt the newest entry that contains `text`, and run `crowd repair`."""
    engine, disk = cluster.engines["a"], cluster.disks["a"]
    checkpoints = [
        IntactCheckpoint(each.index, each.term, engine.store.load(each).sections)
        for each in engine.store.checkpoints
    ]
    cluster.crash("a")
    segments = sorted(name for name in disk.inodes if name.endswith(".segment"))
    inode = next(disk.inodes[name] for name in segments[::-1] if text in disk.inodes[name].disk)
    at = inode.disk.rindex(text)
    inode.disk[at] = inode.seen[at] = 0
    repair = CorruptLogSalvager(
        disk, "/a", max(read_both_metadata_copies(disk.open("/a/memory")))[1], checkpoints
    )
    losses = repair.assess_losses()
    repair.rewrite_without_lost_entries(lambda *_: None)
    return losses


def relocated_alone():
    """Return a single node whose newest checkpoint covers its last copies and a delivered marker."""
    cluster = traffic(started(1), 8)
    engine = cluster.engines["a"]
    cluster.fill(1, b"a delivered marker").fill(25).run(2)  # too much is pending to relocate again
    assert engine.try_propose(MarkMessagesDelivered(1, ((3, engine.ledger.last_position - 25),)))
    return cluster.run(2)


def test_repair_keeps_relocated_messages():
    cluster = relocated_alone()
    assert not salvage(cluster, b"a delivered marker").undelivered_messages
    assert pending(cluster.start().run(3).engines["a"])[:2] == [FIRST, SECOND]
    assert not cluster.fatal


def test_repair_reports_the_messages_of_a_corrupt_copy():
    cluster = relocated_alone()
    assert [each.position for each in salvage(cluster, FIRST).undelivered_messages] == [1, 2]
    assert cluster.start().run(3).engines["a"].ledger.delivery_watermark(1) > 2
    assert not cluster.fatal


BULK_COUNT, COOKIE_BYTES = 200, 1_000
COPIES_BYTES = BULK_COUNT * COOKIE_BYTES
"""The least that the copies of `bulk_backlog` take. The ledger counts 400 bytes."""


def bulk_backlog(size=1):
    """Return a cluster with a pending bulk request whose headers are much larger than its bodies."""
    cluster = Cluster(size, checkpoint_growth=FREQUENT_CHECKPOINTS).start().run(4)
    leader = cluster.engines[cluster.leader]
    leader.backpressure._limits = leader.limits._replace(free_bytes_min=1)
    request = Message(b"POST", b"/", ((b"Cookie", b"c" * COOKIE_BYTES),), b"", 1, b"::1", b"http")
    messages = BulkMessageEncoder(request).encode_shared([b"1"] * BULK_COUNT)
    leader.proposer.accept_bulk_request(1, messages)
    cluster.run_until(lambda: leader.ledger.last_position == BULK_COUNT)
    return cluster


def bulk_traffic(cluster, size_bytes):
    """Accept and deliver `size_bytes` of other messages, and return the first entry of each pass."""
    passes = set()
    for _ in range(size_bytes // 50_000):
        leader = cluster.fill(10, b"y" * 5_000).engines[cluster.leader]
        delivered = BULK_COUNT + 1, leader.ledger.last_position
        assert leader.try_propose(MarkMessagesDelivered(1, (delivered,)))
        cluster.run(1.2)
        passes.add(leader.ledger.relocations.started_index)
    return passes - {0}


@pytest.mark.parametrize("size", [1, 3])
def test_a_bulk_request_is_relocated_only_when_the_log_is_four_times_its_copies(size):
    cluster = bulk_backlog(size)
    assert not bulk_traffic(cluster, 4 * COPIES_BYTES)
    assert obstacles(cluster) == []
    first = bulk_traffic(cluster, 2 * COPIES_BYTES)
    assert first
    if size > 1:  # the next leader has only the copies to measure
        old = cluster.leader
        cluster.crash(old)
        cluster.run(5).start(old).run(5)
    # Releasing a log takes two passes, because the first is for its oldest checkpoint.
    assert 0 < len(bulk_traffic(cluster, 8 * COPIES_BYTES) - first) <= 2 * 8 // 4
    for engine in cluster.converge().engines.values():
        assert engine.ledger.compactable_position > BULK_COUNT
        assert decode_message(pending(engine)[0]).body == b"1"


def test_copies_are_measured_in_several_steps_before_any_is_written(monkeypatch):
    monkeypatch.setattr("crowd.replica.relocation.COPIED_BYTES_MAX", 3 * COOKIE_BYTES)
    cluster = bulk_backlog()
    assert not bulk_traffic(cluster, 4 * COPIES_BYTES)
    assert bulk_traffic(cluster, 2 * COPIES_BYTES)


def test_copies_of_a_bulk_request_must_fit_on_the_disk():
    cluster = bulk_backlog()
    cluster.space = DiskSpace(HEADROOM_BYTES + COPIES_BYTES, 1 << 30)
    assert not bulk_traffic(cluster, 6 * COPIES_BYTES)
    (obstacle,) = obstacles(cluster)
    assert "no space" in obstacle.why


def test_a_bulk_request_that_pins_the_log_of_a_full_disk_is_reported():
    cluster = bulk_backlog()
    bulk_traffic(cluster, COPIES_BYTES)
    leader = cluster.engines["a"]
    leader.backpressure._limits = leader.limits
    cluster.space = DiskSpace(1 << 30, 200 << 30)
    (obstacle,) = obstacles(cluster.run(2 * MEASUREMENT_TTL_S, step=0.05))
    assert "headers" in obstacle.why
    assert not leader.ledger.relocations.started_index


def test_the_rest_of_a_partly_delivered_bulk_request_is_relocated():
    cluster = bulk_backlog()
    assert not bulk_traffic(cluster, 2 * COPIES_BYTES)
    leader = cluster.engines["a"]
    assert leader.try_propose(MarkMessagesDelivered(1, ((3, BULK_COUNT),)))
    cluster.run(MEASUREMENT_TTL_S + 2, step=0.05)
    assert len(leader.ledger.relocations) == 2
