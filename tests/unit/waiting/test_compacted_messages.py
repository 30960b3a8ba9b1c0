"""A wait or an attempt that outlasts its message's log entry does not stop the consumer."""

from __future__ import annotations

from twisted.internet.defer import Deferred

from crowd.model.command import AllowCompaction, PauseOrResumeConsumer, SkipMessages
from crowd.model.message import ConsumerId, Position
from tests.unit.waiting.test_results_table import Site, response

API, FIRST = ConsumerId(1), Position(1)


def with_compacted_attempt():
    attempt = Deferred()
    site = Site("upstream", attempt, response(200), wait_s=30)
    cluster, ledger = site.cluster, site.leader.ledger
    ledger.position_index._chunk_rows = 8
    site.post()
    for _ in range(40):
        cluster.post(cluster.leader)
        cluster.run(0.05)
    assert site.leader.try_propose(SkipMessages(API, ledger.last_position))
    cluster.run(0.1)
    assert site.leader.try_propose(AllowCompaction(ledger.applied_index))
    cluster.run(0.1)
    ledger.compact_position_index(ledger.compactable_index)
    assert ledger.position_index.first > FIRST
    return site, attempt, site.dispatchers[cluster.leader]


def test_attempt_fails_after_the_compaction():
    site, attempt, dispatcher = with_compacted_attempt()
    attempt.callback(response(500))
    site.cluster.run(0.1)
    assert not dispatcher.failures


def test_client_waits_for_a_paused_consumer_after_the_compaction():
    site, attempt, dispatcher = with_compacted_attempt()
    attempt.callback(response(200))
    assert site.leader.try_propose(PauseOrResumeConsumer(API, "pause"))
    site.cluster.run(0.1)
    assert not dispatcher.awaited.should_ack_early(API, FIRST)
    assert not dispatcher.failures
