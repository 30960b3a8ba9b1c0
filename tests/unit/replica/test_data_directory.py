"""Startup from a data directory: the journal and checkpoints must be consistent."""

import pytest

from crowd.model.errors import CorruptDataError
from tests.unit.replica.cluster import FREQUENT_CHECKPOINTS, Cluster


@pytest.fixture
def cluster():
    """Three members with checkpoints and compacted logs."""
    return Cluster(checkpoint_growth=FREQUENT_CHECKPOINTS).start().run(4).compact().fill(15).run(1)


def files(cluster, name, *suffixes):
    """Return the paths of a member's files with these suffixes, in index order."""
    folder = f"/{name}"
    names = cluster.disks[name].list_directory(folder)
    return [f"{folder}/{file}" for file in names if file.endswith(suffixes)]


def checkpoints(cluster, name):
    return files(cluster, name, ".checkpoint", ".floor")


def applied_since_start(cluster, name):
    """Return a list that collects the indices a member applies from now on."""
    engine, seen = cluster.engines[name], []
    apply = engine.applier.apply_entry
    engine.applier.apply_entry = lambda index, term, command: (
        seen.append(index),
        apply(index, term, command),
    )
    return seen


def test_restart_applies_only_entries_above_checkpoint(cluster):
    name = cluster.followers[0]
    engine = cluster.engines[name]
    newest, last = engine.store.newest.index, engine.raft.applied_index
    assert last - newest > 3
    cluster.crash(name)
    cluster.start(name)
    seen = applied_since_start(cluster, name)
    assert cluster.engines[name].ledger.applied_index == newest
    cluster.run(1)
    assert seen[: last - newest] == list(range(newest + 1, last + 1))
    cluster.converge()


def test_i5_restart_with_and_without_checkpoint_yields_same_ledger():
    cluster = Cluster(checkpoint_growth=FREQUENT_CHECKPOINTS).start().run(4).fill(40).converge()
    with_one, without = cluster.followers
    for name in (with_one, without):
        cluster.crash(name)
    for path in checkpoints(cluster, without):
        cluster.disks[without].remove(path)
    cluster.start(with_one, without)
    assert cluster.engines[with_one].ledger.applied_index > 20
    assert cluster.engines[without].ledger.applied_index == 1
    cluster.converge()


def test_corrupt_newest_checkpoint_falls_back_to_previous(cluster):
    name = cluster.followers[0]
    older, newest = [one.index for one in cluster.engines[name].store.checkpoints][-2:]
    cluster.crash(name)
    cluster.disks[name].flip(checkpoints(cluster, name)[-1], 8 * 100)
    cluster.start(name)
    engine = cluster.engines[name]
    assert engine.ledger.applied_index == older
    assert engine.store.corruption_reports
    cluster.converge()
    assert engine.raft.applied_index > newest


def test_compacted_log_without_intact_checkpoint_prevents_startup(cluster):
    name = cluster.followers[0]
    cluster.crash(name)
    for path in checkpoints(cluster, name):
        cluster.disks[name].flip(path, 8 * 100)
    with pytest.raises(CorruptDataError, match=r"no intact checkpoint.*\.floor, offset"):
        cluster.start(name)
    cluster.converge()


def test_compacted_log_without_any_checkpoint_prevents_startup(cluster):
    name = cluster.followers[0]
    cluster.crash(name)
    for path in checkpoints(cluster, name):
        cluster.disks[name].remove(path)
    with pytest.raises(CorruptDataError, match="no intact checkpoint"):
        cluster.start(name)


def test_complete_log_starts_without_intact_checkpoint():
    cluster = Cluster(checkpoint_growth=FREQUENT_CHECKPOINTS).start().run(4).fill(40)
    name = cluster.followers[0]
    assert cluster.journals[name].first_index == 1
    cluster.crash(name)
    for path in checkpoints(cluster, name):
        cluster.disks[name].flip(path, 8 * 100)
    cluster.start(name).converge()


def test_log_ending_below_checkpoint_prevents_startup():
    """Entries are durable before a checkpoint covers them, so some have been lost."""
    cluster = (
        Cluster(checkpoint_growth=FREQUENT_CHECKPOINTS, segment_bytes=1 << 20)
        .start()
        .run(4)
        .fill(5)
    )
    name = cluster.followers[0]
    (path,) = files(cluster, name, ".segment")
    early = bytes(cluster.disks[name].inodes[path].disk)
    cluster.fill(40).run(1)
    cluster.crash(name)
    cluster.disks[name].damage(path, 0, early)
    with pytest.raises(
        CorruptDataError, match=r"does not contain the checkpoint's entry \(index \d+"
    ):
        cluster.start(name)


def test_failed_startup_unlocks_directory(cluster):
    """`crowd repair` or a later start must be able to open it."""
    name = cluster.followers[0]
    cluster.crash(name)
    paths = checkpoints(cluster, name)
    for path in paths:
        cluster.disks[name].flip(path, 8 * 100)
    with pytest.raises(CorruptDataError):
        cluster.start(name)
    for path in paths:
        cluster.disks[name].flip(path, 8 * 100)
    cluster.start(name).converge()


def test_startup_is_idempotent(cluster):
    name = cluster.followers[0]
    cluster.crash(name)
    found = []
    for _ in range(2):
        cluster.start(name)
        found.append((cluster.digests()[name], cluster.journals[name].last_index))
        cluster.crash(name)
    assert found[0] == found[1]
    cluster.start(name).converge()


def test_all_members_restart_from_their_checkpoints(cluster):
    tip = cluster.engines[cluster.leader].ledger.last_position
    cluster.crash(*cluster.engines)
    cluster.start()
    assert all(engine.ledger.applied_index > 1 for engine in cluster.engines.values())
    cluster.run(4).converge()
    assert cluster.engines[cluster.leader].ledger.last_position == tip
    cluster.fill(3)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.long
def test_cluster_survives_power_loss_during_checkpoints_and_compaction(seed):
    """Checks I1 and I5."""
    cluster = Cluster(seed=seed, checkpoint_growth=FREQUENT_CHECKPOINTS).start().run(4)
    chance = cluster.rng
    for _ in range(12):
        cluster.fill(8).settle().run(chance.choice([0.1, 0.6]))
        victims = chance.sample(sorted(cluster.engines), chance.randrange(1, 4))
        for name in victims:
            cluster.slow.add(name)
        cluster.run(0.05)
        for name in victims:
            for writer in cluster.writers[name]:
                for _ in range(chance.randrange(6)):
                    writer.turn()
                    if writer.waiting:
                        writer.work()
        cluster.crash(*victims)
        cluster.slow.clear()
        cluster.start(*victims).run_until(lambda: cluster.leader)
        cluster.run(1)
        assert not cluster.fatal
    cluster.converge()
