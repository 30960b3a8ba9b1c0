"""Idempotency keys last for their full window of log time after downtime and elections."""

from __future__ import annotations

import pytest

from crowd.model.command import ApplyConfig
from crowd.model.definition import IdempotencyKeyLimits
from crowd.model.idempotency import DIGESTS_BYTES, DuplicateOfStoredMessage
from crowd.peers.wire import VoteGranted
from crowd.raft.consensus import LEADER_FALLBACK_S
from crowd.raft.interfaces import Role
from tests.unit.replica.cluster import LEADS, REST_API, Cluster

KEY = bytes(range(DIGESTS_BYTES))
WINDOW_S = 60


@pytest.fixture
def cluster():
    cluster = Cluster().start().run(3)
    bounds = IdempotencyKeyLimits(WINDOW_S * 1_000_000, 100_000)
    define = ApplyConfig("a", b"g" * 32, (LEADS,), (REST_API,), bounds)
    cluster.engines["a"].housekeeper.propose_until(
        "keys", lambda ledger: ledger.config_hash_by_node.get("a") == b"g" * 32, lambda: define
    )
    return cluster.run(1)


def post(cluster):
    outcomes = []
    leader = cluster.engines[cluster.leader]
    leader.proposer.accept_message(1, b"order 4711", KEY).addBoth(outcomes.append)
    cluster.run(0.1)
    return outcomes[0]


def is_remembered_for_its_window(cluster):
    first = post(cluster)
    cluster.fill(WINDOW_S + 10)  # one second per entry would exceed the window
    again = post(cluster)
    cluster.run(WINDOW_S * 2, 0.1)
    cluster.fill(1)
    cluster.fill(1)
    return again == DuplicateOfStoredMessage(first) and not isinstance(
        post(cluster), DuplicateOfStoredMessage
    )


def test_key_window_is_correct_after_days_of_downtime(cluster):
    post(cluster)
    cluster.crash("a", "b", "c")
    cluster.clock.advance(3 * 86_400)
    cluster.start().run(3)
    assert not isinstance(post(cluster), DuplicateOfStoredMessage), "that was three days ago"
    cluster.run(WINDOW_S * 2, 0.1)
    assert is_remembered_for_its_window(cluster)


@pytest.mark.long
def test_key_window_is_correct_after_idle_hour_and_failover(cluster):
    cluster.run(3_600, 0.1)
    leader = cluster.leader
    cluster.crash(leader)
    cluster.run(3)
    cluster.start(leader).run(1)
    assert is_remembered_for_its_window(cluster)


def test_late_vote_does_not_leave_log_time_behind(cluster):
    """Two of three nodes restart after an outage, and the candidate is suspended for a minute."""
    cluster.crash("a", "b", "c")
    cluster.clock.advance(3_600)
    cluster.start("a", "b")
    cluster.wires.sent.clear()
    cluster.run_until(lambda: any(type(sent[2]) is VoteGranted for sent in cluster.wires.sent))
    candidate = cluster.wires.sent[-1][1]
    assert cluster.engines[candidate].raft.role is Role.CANDIDATE
    cluster.clock.advance(60)
    cluster.run(3)
    leader = cluster.engines[cluster.leader]
    behind_us = leader.wall_us() - leader.current_log_timestamp_us()
    assert behind_us <= LEADER_FALLBACK_S * 1e6
