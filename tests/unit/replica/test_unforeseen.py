"""An unexpected exception in a disk, peer or timer callback stops the node with its reason."""

from __future__ import annotations

import pytest

from crowd.model.errors import FatalError, StorageFailedError
from crowd.storage.checkpoints.writer import CheckpointWriter
from crowd.storage.dead_letters.store import DeadLetterStore
from crowd.storage.journal.hard_state import HardState
from crowd.storage.journal.journal import JournalCounters
from crowd.storage.journal.maintenance import SegmentMaintenance
from tests.unit.replica.cluster import FREQUENT_CHECKPOINTS, Cluster


def post(cluster):
    for _ in range(30):
        cluster.post(cluster.names[0], b"m" * 500)
        cluster.run(0.05)


def depose(cluster):
    cluster.wires.partition(cluster.leader)


def make_letters(cluster):
    cluster.make_letters(1)


@pytest.mark.parametrize(
    ("kind", "name", "trigger"),
    [
        (JournalCounters, "count_batch", post),
        (HardState, "_on_term_and_vote_written", depose),
        (DeadLetterStore, "_mark_write_durable", make_letters),
        (CheckpointWriter, "_on_file_written", post),
        (SegmentMaintenance, "_on_index_file_written", post),
    ],
)
def test_i8_unexpected_error_in_disk_callback_is_fatal(monkeypatch, kind, name, trigger):
    """Otherwise the node would report itself ready while accepting nothing."""
    cluster = (
        Cluster(checkpoint_growth=FREQUENT_CHECKPOINTS, segment_bytes=1 << 12)
        .start()
        .run(4)
        .fill(8)
    )
    own, broken = getattr(kind, name), []

    def once(self, *given):
        if not broken:
            broken.append(self)
            raise MemoryError("once")
        return own(self, *given)

    monkeypatch.setattr(kind, name, once)
    trigger(cluster)
    cluster.run_until(lambda: cluster.fatal, 5)
    (error,) = cluster.fatal
    assert isinstance(error, FatalError)
    assert not isinstance(error, StorageFailedError), "the disk did nothing wrong"
    assert "MemoryError" in str(error)


def test_unexpected_error_on_peer_connection_is_fatal(cluster):
    one = cluster.engines[cluster.followers[0]]
    one.membership.try_adopt_config_from_handshake = None
    cluster.wires.disconnect(*cluster.names[:2], "forced reconnect")
    cluster.wires.disconnect(*cluster.names[1:], "forced reconnect")
    cluster.run(0.1)
    assert ["Raft engine: TypeError" in str(error) for error in cluster.fatal] == [True]


def test_unexpected_error_in_proposer_timer_is_fatal(cluster):
    """Otherwise its producers would wait forever."""
    one = cluster.followers[0]
    cluster.engines[one].proposer._send = None
    cluster.post(one)
    cluster.run(0.1)
    assert ["Raft engine: TypeError" in str(error) for error in cluster.fatal] == [True]
