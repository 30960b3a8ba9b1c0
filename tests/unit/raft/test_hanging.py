"""A stalled disk, whose I/O neither completes nor fails, affects only its own node."""

from __future__ import annotations

import pytest
from twisted.internet.defer import Deferred

from crowd.model.errors import StorageFailedError
from crowd.raft.engine import LEASE_S
from crowd.raft.guard import HELD_MAX
from crowd.raft.lag import Lag
from crowd.raft.room import PENDING_BYTES_MAX
from crowd.raft.wire import AppendEntries, Fetch
from tests.unit.raft.alone import Member
from tests.unit.raft.cluster import Cluster


def test_a_leader_whose_disk_hangs_makes_way_within_two_seconds_and_the_others_serve(cluster):
    before = cluster.leader
    cluster.slow.add(before)
    heard = cluster.post(cluster.followers[0])
    cluster.run_until(lambda: not cluster.engines[before].raft.is_leader, 2)
    cluster.run_until(lambda: heard, 2.5)
    assert isinstance(heard[0], int)
    cluster.run(LEASE_S)
    assert cluster.leader not in {None, before}
    cluster.fill(5)
    cluster.slow.clear()
    cluster.converge()


def test_a_leader_that_hung_unnoticed_makes_way_at_the_next_message(cluster):
    before = cluster.leader
    cluster.slow.add(before)
    cluster.run(20)
    heard = cluster.post(before)
    cluster.run(4)
    assert isinstance(heard[0], int)


def test_where_all_disks_hang_the_leader_stays(cluster):
    """No other node would do better, and an election also needs the disks."""
    before, term = cluster.leader, cluster.engines[cluster.leader].raft.term
    cluster.slow.update(cluster.names)
    heard = cluster.post(before)
    cluster.run(4)
    cluster.slow.clear()
    cluster.run(0.3)
    assert isinstance(heard[0], int)
    assert cluster.engines[before].raft.term == term


def test_where_one_follower_hangs_too_the_leader_stays():
    """The one healthy node of three is not a majority."""
    cluster = Cluster().start().run(4)
    before = cluster.leader
    cluster.slow.update([before, cluster.followers[0]])
    cluster.post(before)
    cluster.run(6)
    assert cluster.engines[before].raft.is_leader


def test_a_leader_whose_disk_is_slow_and_gets_on_stays():
    lag = Lag()
    assert not any(lag.look(durable, durable + 5) for durable in range(20))
    assert [lag.look(19, 24) for _ in range(3)] == [False, True, True]
    assert not lag.look(19, 19)


def test_a_node_says_that_its_disk_hangs_and_does_not_stand(cluster):
    ill = cluster.followers[0]
    engine = cluster.engines[ill]
    cluster.slow.add(ill)
    cluster.fill(1).run(1.6)
    assert engine.journal.disk.hangs
    assert engine.journal.disk.words.startswith("the disk has not answered for ")
    assert not engine.may_stand()
    cluster.slow.clear()
    cluster.run(0.1)
    assert not engine.journal.disk.hangs
    assert not engine.journal.disk.words
    assert engine.may_stand()


def test_a_process_that_was_stopped_does_not_take_its_disk_for_hanging(cluster):
    """The suspension counts as one check, however long it lasted."""
    one = cluster.followers[0]
    cluster.slow.add(one)
    cluster.fill(1)
    cluster.clock.advance(30)
    assert not cluster.engines[one].journal.disk.hangs


def test_a_disk_that_does_many_short_jobs_does_not_hang(cluster):
    for _ in range(40):
        cluster.fill(1).run(0.1)
    assert not any(engine.journal.disk.hangs for engine in cluster.engines.values())


def test_i7_a_follower_whose_disk_hangs_stays_bounded_over_many_links(cluster):
    """The leader sends another window of entries on each new connection."""
    ill, leader = cluster.followers[0], cluster.leader
    journal = cluster.journals[ill]
    cluster.slow.add(ill)
    most = 0
    for _ in range(8):
        for _ in range(12):
            cluster.post(leader, bytes(1 << 20))
            cluster.run(0.05)
        cluster.wires.disconnect(ill, leader, "a new link")
        cluster.run(0.5)
        most = max(most, journal.pending_bytes)
    assert PENDING_BYTES_MAX <= most <= PENDING_BYTES_MAX + (2 << 20)
    sent = len(cluster.wires.sent)
    cluster.run(2)
    entries = [
        message for _, name, message in cluster.wires.sent[sent:]
        if name == ill and isinstance(message, AppendEntries) and message.entries
    ]  # fmt: skip
    assert not entries, "what it has no room for is not sent again and again"
    cluster.slow.clear()
    cluster.converge()
    assert journal.last_index == cluster.journals[leader].last_index


def test_i7_answers_that_wait_for_a_vote_are_bounded():
    member = Member()
    for stamp in range(1, 3 * HELD_MAX):
        member.append(stamp=stamp)
    assert len(member.raft._held) <= HELD_MAX


@pytest.mark.parametrize("seed", range(3))
def test_what_hangs_comes_back_without_a_loss(seed):
    cluster = Cluster(seed=seed).start().run(4)
    heard = []
    for _ in range(4):
        ill = cluster.chance.choice(cluster.names)
        cluster.slow = {ill}
        for _ in range(20):
            heard.append(cluster.post(cluster.chance.choice(cluster.names)))
            cluster.run(0.2)
        cluster.slow = set()
        cluster.run(1)
    cluster.converge()
    told = [outcome for [outcome] in heard if isinstance(outcome, int)]
    assert len(told) == len(set(told)) > 60
    assert all(engine.ledger.tip >= max(told) for engine in cluster.engines.values())


def test_a_peer_is_not_asked_for_entries_that_a_hanging_disk_cannot_take(cluster):
    cluster.fill(30)
    ill = cluster.followers[0]
    engine = cluster.engines[ill]
    cluster.slow.add(ill)
    cluster.fill(1).run(2)
    engine.repairs._asked_s[5] = float("-inf")
    sent = len(cluster.wires.sent)
    cluster.run(5)
    asked = [name for name, _, message in cluster.wires.sent[sent:] if isinstance(message, Fetch)]
    assert ill not in asked
    cluster.slow.clear()
    cluster.converge()
    assert not engine.repairs.holes


def test_a_node_that_is_stopped_does_not_wait_for_a_disk_that_hangs(cluster):
    ill = cluster.followers[0]
    cluster.slow.add(ill)
    cluster.fill(1).run(2)
    ended = []
    Deferred.fromCoroutine(cluster.engines[ill].stop()).addErrback(ended.append)
    cluster.run(6)
    ended[0].trap(StorageFailedError)
    assert "has not answered" in ended[0].getErrorMessage()
    assert not cluster.disks[ill]._held, "the directory is free"
