"""A follower behind the leader's compacted log catches up by snapshot, despite failures."""

import pytest

from crowd.peers.wire import AppendEntries, SnapshotAck, SnapshotChunk
from tests.unit.replica.cluster import FREQUENT_CHECKPOINTS, Cluster


@pytest.fixture
def cluster():
    """Three members with checkpoints and compacted logs."""
    return Cluster(checkpoint_growth=FREQUENT_CHECKPOINTS).start().run(4).compact()


def leave_behind(cluster, *, wiped=False):
    """Stop a follower and compact the leader's log past its last entry."""
    away = cluster.followers[0]
    has = cluster.journals[away].last_index
    cluster.crash(away)
    if wiped:
        cluster.wipe(away)
    while cluster.journals[cluster.leader].first_index <= has:
        cluster.fill(12).settle().run(1.5)
    return away


def pieces(cluster):
    return [m for _, _, m in cluster.wires.sent if isinstance(m, SnapshotChunk)]


def hold(cluster, kind, *, after=0):
    """Drop all but the first `after` messages of a type; return the list that collects them."""
    send, passed, lost = cluster.wires.send, [], []

    def holding(one, two, message):
        if isinstance(message, kind):
            (passed if len(passed) < after else lost).append(message)
            if lost:
                return True
        return send(one, two, message)

    cluster.wires.send = holding
    return lost


def release(cluster):
    """Stop dropping messages."""
    del cluster.wires.send


@pytest.mark.parametrize("wiped", [False, True], ids=["with a log", "empty"])
def test_follower_behind_compacted_log_gets_snapshot_then_entries(cluster, wiped):
    away = leave_behind(cluster, wiped=wiped)
    cluster.fill(5)
    cluster.start(away).converge()
    journal = cluster.journals[away]
    assert pieces(cluster)
    assert journal.first_index == pieces(cluster)[0].index
    assert cluster.engines[away].store.base.index == journal.first_index
    assert cluster.engines[away].role == "follower"


def test_follower_within_retained_log_gets_no_snapshot(cluster):
    away = cluster.followers[0]
    cluster.crash(away)
    cluster.fill(30)
    cluster.start(away).converge()
    assert pieces(cluster) == []


def test_follower_accepts_messages_and_restarts_after_snapshot(cluster):
    away = leave_behind(cluster)
    cluster.start(away).converge()
    outcomes = cluster.post(away)
    cluster.run(0.5)
    assert isinstance(outcomes[0], int)
    cluster.crash(away)
    cluster.start(away).converge()


def test_d11_follower_catches_up_after_leader_crash_during_transfer(cluster):
    """The next leader sends its own base checkpoint."""
    away = leave_behind(cluster)
    leader = cluster.leader
    lost = hold(cluster, SnapshotChunk)
    cluster.start(away).run_until(lambda: lost)
    release(cluster)
    cluster.crash(leader)
    cluster.run_until(lambda: cluster.engines[away].raft.applied_index > lost[0].index)
    cluster.start(leader).converge()


@pytest.mark.parametrize("kind", [SnapshotChunk, SnapshotAck])
def test_d11_transfer_restarts_after_disconnection(cluster, kind):
    away = leave_behind(cluster)
    lost = hold(cluster, kind)
    cluster.start(away).run_until(lambda: lost)
    release(cluster)
    cluster.wires.partition(away)
    cluster.run(1)
    cluster.wires.heal()
    cluster.converge()


@pytest.mark.parametrize("kind", [SnapshotChunk, SnapshotAck])
def test_a_lost_message_is_sent_again(cluster, kind):
    away = leave_behind(cluster)
    lost = hold(cluster, kind)
    cluster.start(away).run_until(lambda: lost)
    release(cluster)
    cluster.converge()
    assert cluster.journals[away].first_index > 1


def test_new_leader_sends_snapshot_needed_for_its_first_commit(cluster):
    """One of three members is down, another needs a snapshot, and one chunk is lost."""
    away = leave_behind(cluster)
    leader = cluster.leader
    cluster.crash(*cluster.engines)
    lost = hold(cluster, SnapshotChunk)
    cluster.start(leader, away).run_until(lambda: lost)
    assert not cluster.engines[leader].raft.is_caught_up_leader
    release(cluster)
    cluster.run_until(lambda: cluster.leader == leader)


def test_d5_snapshot_received_before_crash_is_installed_at_startup(cluster):
    away = leave_behind(cluster)
    cluster.start(away)
    engine = cluster.engines[away]
    cluster.run_until(lambda: cluster.engines[away].store.received, step=0.001)
    index = engine.store.received.index
    assert engine.journal.durable_index < index
    cluster.crash(away)
    sent = len(pieces(cluster))
    cluster.start(away)
    assert cluster.engines[away].ledger.applied_index == index
    cluster.converge()
    assert len(pieces(cluster)) == sent


def test_d5_snapshot_becomes_the_base_only_when_the_log_reset_is_durable(cluster):
    away = leave_behind(cluster)
    cluster.start(away)
    engine = cluster.engines[away]
    cluster.run_until(lambda: pieces(cluster), step=0.001)
    index = pieces(cluster)[0].index
    cluster.slow.add(away)
    for _ in range(50):
        cluster.run(0.01)
        cluster.writers[away][1].finish()  # run only background jobs, not the log's writer
    assert engine.journal.durable_index < engine.ledger.applied_index == index
    assert engine.store.base.index < index
    cluster.slow.clear()
    cluster.run_until(lambda: engine.store.base.index >= index)


def test_d5_crash_between_log_reset_and_snapshot_rename_completes_install(cluster):
    """The restart finishes the install without waiting for another log write."""
    away = leave_behind(cluster)
    cluster.start(away)
    cluster.run_until(lambda: cluster.engines[away].store.received, step=0.001)
    index = cluster.engines[away].store.received.index
    cluster.slow.add(away)
    while cluster.engines[away].journal.durable_index < index:
        cluster.run(0.001)
        cluster.writers[away][0].finish()  # run only the log's writer, not background jobs
    cluster.crash(away)
    cluster.slow.clear()
    cluster.wires.partition(away)
    cluster.start(away)
    engine = cluster.engines[away]
    assert engine.store.received.index == index
    assert engine.journal.durable_index >= index
    cluster.run(2)  # partitioned, so no new entries are written
    assert engine.store.received is None
    assert engine.store.base.index == index
    cluster.wires.heal()
    cluster.converge()


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.long
def test_d5_follower_converges_after_crash_at_any_transfer_step(seed):
    cluster = Cluster(seed=seed, checkpoint_growth=FREQUENT_CHECKPOINTS).start().run(4).compact()
    away = leave_behind(cluster, wiped=seed % 2 == 0)
    for _ in range(6):
        cluster.start(away)
        for _ in range(cluster.rng.randrange(40)):
            cluster.wires.connect()
            cluster.wires.deliver()
            for name, writers in cluster.writers.items():
                for writer in writers:
                    writer.turn()
                    if name != away:
                        writer.finish()
                    elif writer.waiting and cluster.rng.random() < 0.5:
                        writer.work()
            cluster.clock.advance(0.01)
        assert not cluster.fatal
        cluster.crash(away)
    cluster.start(away).converge()


def test_heartbeats_continue_during_transfer(cluster):
    away = leave_behind(cluster)
    leader, term = cluster.leader, cluster.engines[cluster.leader].raft.term
    lost = hold(cluster, SnapshotChunk)
    cluster.start(away).run(5)
    assert lost
    before = len(cluster.wires.sent)
    cluster.run(1)
    beats = [
        m for one, two, m in cluster.wires.sent[before:]
        if (one, two) == (leader, away) and isinstance(m, AppendEntries)
    ]  # fmt: skip
    assert len(beats) >= 8
    assert (cluster.leader, cluster.engines[leader].raft.term) == (leader, term)
    assert cluster.engines[away].raft.leader == leader
    release(cluster)
    cluster.converge()


def test_i3_base_checkpoint_is_pinned_during_transfer(cluster):
    away = leave_behind(cluster)
    leader = cluster.engines[cluster.leader]
    lost = hold(cluster, SnapshotChunk)
    cluster.start(away).run_until(lambda: lost)
    floor, first = leader.store.base.index, leader.journal.first_index
    for _ in range(2):
        cluster.fill(12).settle(wait=False).run(1)
    assert (leader.store.base.index, leader.journal.first_index) == (floor, first)
    release(cluster)
    cluster.run(5).settle().fill(12).settle().run(3)
    assert leader.store.base.index > floor
    cluster.converge()


def test_d10_snapshot_older_than_applied_index_is_ignored():
    cluster = Cluster(checkpoint_growth=FREQUENT_CHECKPOINTS).start().run(4).compact()
    away = leave_behind(cluster)
    cluster.start(away).converge()
    engine, leader = cluster.engines[away], cluster.engines[cluster.leader]
    old = pieces(cluster)[0]
    before = (engine.journal.first_index, engine.journal.last_index, engine.raft.applied_index)
    again = SnapshotChunk(
        leader.raft.term, old.index, old.index_term, old.digest, old.total, 0, old.data
    )
    cluster.fill(3)
    cluster.wires.sent.clear()
    engine.peers.on_peer_message(cluster.leader, again)
    cluster.run(1)
    assert not [m for _, _, m in cluster.wires.sent if isinstance(m, SnapshotAck)]
    assert engine.journal.first_index == before[0]
    assert engine.raft.applied_index > before[2]
    cluster.converge()


def test_leader_with_corrupt_base_checkpoint_steps_down(cluster):
    away = leave_behind(cluster)
    leader = cluster.leader
    engine, disk = cluster.engines[leader], cluster.disks[leader]
    (path,) = [path for path in disk.inodes if path.endswith(".floor")]
    disk.flip(path, 8 * 150)
    cluster.run_until(lambda: engine.store.base is None, seconds=60)
    cluster.start(away).run(5)
    assert cluster.leader not in {leader, away}
    assert cluster.journals[away].first_index > 1
    cluster.converge()


def test_snapshot_corrupt_on_leader_is_never_installed(cluster):
    """The follower detects it, the leader verifies its copy, and another snapshot is sent."""
    away = leave_behind(cluster)
    disk = cluster.disks[cluster.leader]
    (path,) = [path for path in disk.inodes if path.endswith(".floor")]
    disk.flip(path, 8 * 150)
    cluster.start(away).run(20).converge()
    assert cluster.journals[away].first_index > 1


def test_snapshot_from_non_leader_is_ignored(cluster):
    away = leave_behind(cluster)
    lost = hold(cluster, SnapshotChunk)
    cluster.start(away).run_until(lambda: lost)
    engine, other = cluster.engines[away], next(n for n in cluster.followers if n != away)
    for piece in lost:
        engine.peers.on_peer_message(other, piece)
    cluster.run(0.5)
    assert engine.snapshots._receiver._incoming is None
    release(cluster)
    cluster.converge()
