"""Delivery follows a pending message to its relocated copy."""

from __future__ import annotations

import pytest

from crowd.delivery.message_reader import CACHE_BYTES_MAX
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.model.command import AllowCompaction, RelocateMessages
from crowd.model.definition import BatchLimits
from tests.unit.delivery.rig import OK, Cluster, Node, consumer, stored


@pytest.mark.parametrize("batch", [None, BatchLimits("ndjson", 1)], ids=["single", "batches"])
def test_a_retry_reads_the_copy_and_keeps_the_order(batch):
    cluster = Cluster(
        consumer("mailer", routes=("/a",), order="all", batch=batch),
        consumer("shop", routes=("/b",)),
    )
    node, is_up = Node(cluster), False
    node.respond = lambda *_: OK if is_up else ConsumerResponse(503)
    node.dispatcher.start_delivering()
    cluster.accept(b"1", b"2")
    floor = cluster.ledger.applied_index
    node.pass_s(3)
    assert set(node.bodies("mailer")) == {b"1"}
    cluster.accept(b"3" * CACHE_BYTES_MAX, route=2)  # evicts the first entry from the cache
    cluster.append(RelocateMessages(0, 2, (1, 2), (1, 1), (stored(b"1"), stored(b"2"))))
    cluster.append(AllowCompaction(floor))
    del cluster.log[floor]
    node.attempts.clear()
    reads = cluster.reads
    is_up = True
    node.pass_s(120, step=0.1)
    assert not node.fatal
    assert cluster.reads == reads + 1, "only the entry with the copies is read"
    assert node.bodies("mailer") == [b"1", b"2"]
