"""A stalled disk, whose I/O neither completes nor fails, affects only its own node."""

from __future__ import annotations

import pytest
from twisted.internet.defer import Deferred

from crowd.model.errors import StorageFailedError
from crowd.peers.wire import AppendEntries, FetchEntry
from crowd.raft.consensus import DEFERRED_MAX
from crowd.replica.backpressure import PENDING_BYTES_MAX
from crowd.replica.delivery_lease import NEW_LEADER_WAIT_S
from crowd.replica.housekeeper import SlowDiskDetector
from tests.unit.replica.cluster import Cluster
from tests.unit.replica.single_node import Member


def test_leader_with_stalled_disk_steps_down_within_two_seconds(cluster):
    before = cluster.leader
    cluster.slow.add(before)
    outcomes = cluster.post(cluster.followers[0])
    cluster.run_until(lambda: not cluster.engines[before].raft.is_leader, 2)
    cluster.run_until(lambda: outcomes, 2.5)
    assert isinstance(outcomes[0], int)
    cluster.run(NEW_LEADER_WAIT_S)
    assert cluster.leader not in {None, before}
    cluster.fill(5)
    cluster.slow.clear()
    cluster.converge()


def test_idle_leader_with_stalled_disk_steps_down_at_next_message(cluster):
    before = cluster.leader
    cluster.slow.add(before)
    cluster.run(20)
    outcomes = cluster.post(before)
    cluster.run(4)
    assert isinstance(outcomes[0], int)


def test_leader_stays_when_all_disks_are_stalled(cluster):
    """No other node would do better, and an election also needs the disks."""
    before, term = cluster.leader, cluster.engines[cluster.leader].raft.term
    cluster.slow.update(cluster.names)
    outcomes = cluster.post(before)
    cluster.run(4)
    cluster.slow.clear()
    cluster.run(0.3)
    assert isinstance(outcomes[0], int)
    assert cluster.engines[before].raft.term == term


def test_leader_stays_when_one_follower_is_also_stalled():
    """The one healthy node of three is not a majority."""
    cluster = Cluster().start().run(4)
    before = cluster.leader
    cluster.slow.update([before, cluster.followers[0]])
    cluster.post(before)
    cluster.run(6)
    assert cluster.engines[before].raft.is_leader


def test_slow_disk_that_makes_progress_is_not_stalled():
    lag = SlowDiskDetector()
    assert not any(lag.should_step_down(durable, durable + 5) for durable in range(20))
    assert [lag.should_step_down(19, 24) for _ in range(3)] == [False, True, True]
    assert not lag.should_step_down(19, 19)


def test_node_with_stalled_disk_reports_it_and_does_not_campaign(cluster):
    stalled = cluster.followers[0]
    engine = cluster.engines[stalled]
    cluster.slow.add(stalled)
    cluster.fill(1).run(1.6)
    assert engine.journal.disk.is_stalled
    assert engine.journal.disk.stall_description.startswith("the disk has not responded for ")
    assert not engine.can_campaign()
    cluster.slow.clear()
    cluster.run(0.1)
    assert not engine.journal.disk.is_stalled
    assert not engine.journal.disk.stall_description
    assert engine.can_campaign()


def test_resumed_process_does_not_report_disk_as_stalled(cluster):
    """The suspension counts as one check, however long it lasted."""
    one = cluster.followers[0]
    cluster.slow.add(one)
    cluster.fill(1)
    cluster.clock.advance(30)
    assert not cluster.engines[one].journal.disk.is_stalled


def test_busy_disk_with_short_jobs_is_not_stalled(cluster):
    for _ in range(40):
        cluster.fill(1).run(0.1)
    assert not any(engine.journal.disk.is_stalled for engine in cluster.engines.values())


def test_i7_stalled_follower_limits_pending_bytes_across_reconnections(cluster):
    """The leader sends another window of entries on each new connection."""
    stalled, leader = cluster.followers[0], cluster.leader
    journal = cluster.journals[stalled]
    cluster.slow.add(stalled)
    most = 0
    for _ in range(8):
        for _ in range(12):
            cluster.post(leader, bytes(1 << 20))
            cluster.run(0.05)
        cluster.wires.disconnect(stalled, leader, "a new link")
        cluster.run(0.5)
        most = max(most, journal.unwritten_bytes)
    assert PENDING_BYTES_MAX <= most <= PENDING_BYTES_MAX + (2 << 20)
    sent = len(cluster.wires.sent)
    cluster.run(2)
    entries = [
        message for _, name, message in cluster.wires.sent[sent:]
        if name == stalled and isinstance(message, AppendEntries) and message.entries
    ]  # fmt: skip
    assert not entries, "what it has no room for is not sent again and again"
    cluster.slow.clear()
    cluster.converge()
    assert journal.last_index == cluster.journals[leader].last_index


def test_i7_responses_waiting_for_durable_term_are_limited():
    member = Member()
    for sent_us in range(1, 3 * DEFERRED_MAX):
        member.append(sent_us=sent_us)
    assert len(member.raft._deferred) <= DEFERRED_MAX


@pytest.mark.parametrize("seed", range(3))
def test_rotating_disk_stalls_lose_no_acknowledged_message(seed):
    cluster = Cluster(seed=seed).start().run(4)
    outcomes = []
    for _ in range(4):
        stalled = cluster.rng.choice(cluster.names)
        cluster.slow = {stalled}
        for _ in range(20):
            outcomes.append(cluster.post(cluster.rng.choice(cluster.names)))
            cluster.run(0.2)
        cluster.slow = set()
        cluster.run(1)
    cluster.converge()
    positions = [outcome for [outcome] in outcomes if isinstance(outcome, int)]
    assert len(positions) == len(set(positions)) > 60
    assert all(engine.ledger.last_position >= max(positions) for engine in cluster.engines.values())


def test_node_with_stalled_disk_does_not_fetch_repairs(cluster):
    cluster.fill(30)
    stalled = cluster.followers[0]
    engine = cluster.engines[stalled]
    cluster.slow.add(stalled)
    cluster.fill(1).run(2)
    engine.repairs._requested_s[5] = float("-inf")
    sent = len(cluster.wires.sent)
    cluster.run(5)
    fetchers = [
        name for name, _, message in cluster.wires.sent[sent:] if isinstance(message, FetchEntry)
    ]
    assert stalled not in fetchers
    cluster.slow.clear()
    cluster.converge()
    assert not engine.repairs.corrupt_entry_count


def test_stop_fails_instead_of_waiting_for_stalled_disk(cluster):
    stalled = cluster.followers[0]
    cluster.slow.add(stalled)
    cluster.fill(1).run(2)
    ended = []
    Deferred.fromCoroutine(cluster.engines[stalled].stop()).addErrback(ended.append)
    cluster.run(6)
    ended[0].trap(StorageFailedError)
    assert "has not responded" in ended[0].getErrorMessage()
    assert not cluster.disks[stalled]._held, "the directory is free"
