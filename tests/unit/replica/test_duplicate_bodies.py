"""A different event with a known id is counted and logged on every node; a plain retry is not."""

from __future__ import annotations

import gzip

import pytest
from twisted.logger import capturedLogs, formatEvent

from crowd.admin.counters import node_metrics
from crowd.cli.commands.status import format_idempotency_stats
from crowd.model.idempotency import EVENT_REQUEST_DIGEST, pack_idempotency_key
from crowd.model.message import encode_message_fields
from crowd.replica.duplicate_bodies import COMPARED_MAX, READ_BYTES_PER_S
from crowd.replica.status import build_status_document
from tests.unit.replica.cluster import FREQUENT_CHECKPOINTS, Cluster

EVENT = b"e" * 16 + EVENT_REQUEST_DIGEST


@pytest.fixture
def cluster():
    cluster = Cluster(checkpoint_growth=FREQUENT_CHECKPOINTS)
    return cluster.start().run_until(lambda: cluster.leader).run(0.5)


def send(cluster, *bodies, key=EVENT):
    for attempt, body in enumerate(bodies):
        headers = [(b"X-Attempt", b"%d" % attempt)]
        message = encode_message_fields(b"POST", b"/leads", headers, body, attempt, b"", b"http")
        outcomes = []
        cluster.engines[cluster.leader].proposer.accept_message(1, message, key).addBoth(
            outcomes.append
        )
        cluster.run_until(outcomes.__len__)
    cluster.run(0.3)


def test_different_body_is_counted_by_route_and_logged_once(cluster):
    with capturedLogs() as events:
        send(cluster, b"created", b"created", b"paid", b"shipped")
    for engine in cluster.engines.values():
        lines = format_idempotency_stats(build_status_document(engine))
        assert "route /leads: 2 duplicates had a different body" in lines[1]
        metric = 'crowd_idempotency_different_bodies_total{route="/leads"}'
        assert node_metrics(engine, {})[metric] == 2
    original = cluster.engines["a"].ledger.ids.id_for_position(1)
    assert sum(f"ID of message {original}" in line for line in map(formatEvent, events)) == len(
        cluster.engines
    )


def test_identical_retries_and_idempotency_keys_are_not_reported(cluster):
    send(cluster, b"same", b"same")
    send(cluster, b"one", b"other", key=b"k" * 32)
    assert len(format_idempotency_stats(build_status_document(cluster.engines["a"]))) == 1


def test_retry_that_is_compressed_again_is_not_reported(cluster):
    bodies = (b"created", b"created", b"shipped")
    send(cluster, *(gzip.compress(body, mtime=at) for at, body in enumerate(bodies, 1)))
    assert cluster.engines["a"].duplicates.different == {"/leads": 1}


def test_duplicate_of_a_compacted_event_is_reported_as_not_compared(cluster):
    send(cluster, b"created")
    engine = cluster.engines[cluster.leader]
    index = engine.ledger.locate_message(1).index
    while engine.journal.first_index <= index:
        cluster.fill(40).settle()
        cluster.run(2)
    send(cluster, b"paid")
    assert (engine.duplicates.different, engine.duplicates.uncompared) == ({}, {"/leads": 1})


def test_comparisons_for_one_bulk_request_are_limited(cluster):
    engine, count = cluster.engines[cluster.leader], COMPARED_MAX + 5
    keys = b"".join(
        pack_idempotency_key(n, b"%-16d" % n + EVENT_REQUEST_DIGEST) for n in range(count)
    )
    for body in (b"created", b"paid"):
        message = encode_message_fields(b"POST", b"/leads", [], body, 0, b"", b"http")
        engine.proposer.accept_bulk_request(1, [message] * count, keys)
        cluster.run(0.5)
    comparer = engine.duplicates
    assert (comparer.different, comparer.uncompared) == ({"/leads": COMPARED_MAX}, {"/leads": 5})


def test_reading_of_originals_is_limited():
    cluster = Cluster(size=1, segment_bytes=1 << 24)
    cluster.start().run_until(lambda: cluster.leader).run(0.5)
    send(cluster, bytes(READ_BYTES_PER_S // 2), b"a", b"b", b"c")
    comparer = cluster.engines["a"].duplicates
    assert (comparer.different, comparer.uncompared) == ({"/leads": 2}, {"/leads": 1})
