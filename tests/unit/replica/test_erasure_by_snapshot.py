"""A member that installs a snapshot never applies the erasures in it, yet keeps no erased text."""

from __future__ import annotations

import errno

import msgspec
import pytest

from crowd.admin.api.erase import has_pending_erasure
from crowd.peers.wire import AppendEntries, AppendResponse
from crowd.raft.interfaces import REGULAR
from crowd.storage.journal.write_buffer import BATCH_BYTES_MAX
from tests.unit.replica.cluster import FREQUENT_CHECKPOINTS
from tests.unit.replica.test_blank_dead_letters import ORDER
from tests.unit.replica.test_erasure import SECRET, begin, erase, files_containing
from tests.unit.replica.test_snapshots import pieces


def erase_while_away():
    """Return a cluster that has released an erasure, and the stopped member that missed it."""
    cluster = begin(checkpoint_growth=FREQUENT_CHECKPOINTS, segment_bytes=1 << 20)
    cluster.make_new_letters(1, SECRET)
    cluster.make_new_letters(1, ORDER)
    away = cluster.followers[0]
    cluster.crash(away)
    leader = erase(cluster, 1).engines[cluster.leader]
    index = leader.ledger.applied_index
    while leader.snapshot_index() <= index:
        cluster.fill(12).settle().run(1.5)
    assert {name for name, _ in files_containing(cluster)} == {away}
    return cluster, away


@pytest.mark.parametrize("crashes", [False, True])
def test_member_that_skips_an_erasure_by_snapshot_deletes_its_old_log(crashes):
    cluster, away = erase_while_away()
    cluster.start(away).run_until(lambda: cluster.engines[away].store.received, step=0.001)
    if crashes:
        cluster.crash(away)
        cluster.start(away)
    engine = cluster.engines[away]
    cluster.run_until(
        lambda: (
            engine.ledger.applied_index >= pieces(cluster)[0].index
            and not has_pending_erasure(engine)
        ),
        step=0.001,
    )
    assert files_containing(cluster) == []
    assert not engine.installer.has_superseded_entries
    cluster.converge().crash(away)
    assert cluster.start(away).converge().read(away, 2) == ORDER


def test_member_without_space_for_a_new_segment_reports_its_old_entries():
    cluster, away = erase_while_away()
    cluster.start(away).run_until(lambda: cluster.engines[away].store.received, step=0.001)
    journal = cluster.journals[away]
    journal._appender.next_segment.has_disk_space = False
    cluster.disks[away].fail("allocate", errno.ENOSPC, times=1000)
    cluster.converge()
    assert {name for name, _ in files_containing(cluster)} == {away}
    assert cluster.engines[away].installer.has_superseded_entries
    cluster.disks[away].fail("allocate", errno.ENOSPC, times=0)
    cluster.crash(away)
    assert cluster.start(away).converge().engines[away].installer.has_superseded_entries


@pytest.mark.parametrize("fits_in_a_batch", [True, False])
def test_matching_log_keeps_only_the_entries_from_the_snapshot_on(fits_in_a_batch):
    """The member has received the entries, but has not learned that they are committed."""
    cluster, away = erase_while_away()
    leader = cluster.engines[cluster.leader]
    cluster.start(away)
    engine, journal = cluster.engines[away], cluster.journals[away]
    for index in range(journal.last_index + 1, leader.journal.last_index + 1):
        journal.add(*leader.journal.entry(index))
    journal.flush()
    if not fits_in_a_batch:
        for _ in range(2):
            journal.add(
                REGULAR + bytes(BATCH_BYTES_MAX // 2), journal.last_index + 1, journal.last_term
            )
    index, last_index = leader.snapshot_index(), journal.last_index
    send = cluster.wires.send

    def hide_progress(one, two, message):
        if two == away and isinstance(message, AppendEntries):
            message = msgspec.structs.replace(message, commit_index=1)
        if one == away and isinstance(message, AppendResponse):
            message = msgspec.structs.replace(message, success=False, reset=True, next_index=2)
        return send(one, two, message)

    cluster.wires.send = hide_progress
    cluster.run_until(lambda: engine.snapshot_index() == index and not has_pending_erasure(engine))
    assert journal.durable_index == last_index
    assert (journal.first_index == index) == fits_in_a_batch
    assert bool(files_containing(cluster)) != fits_in_a_batch
    assert engine.installer.has_superseded_entries != fits_in_a_batch
