"""Queries to the leader for delivery progress, in an in-process cluster of three members."""

from __future__ import annotations

import random

import msgspec
import pytest

from crowd.admin.leader_queries import (
    IN_FLIGHT_MAX,
    REFRESH_INTERVAL_S,
    REPLY_TIMEOUT_S,
    STALE_AFTER_S,
    StatusQueryClient,
    StatusQueryResponder,
)
from crowd.admin.ops.why import MessageDeliveryExplainer
from crowd.delivery.dispatcher import Dispatcher
from crowd.model.command import ApplyConfig
from crowd.model.message import Position, message_id
from crowd.peers.wire import AdminStatusQuery, AdminStatusReply
from crowd.waiting.policy import waiting_hooks
from crowd.waiting.table import WaiterTable
from tests.unit.delivery.rig import FakeSender, stored
from tests.unit.replica.cluster import LEADS, REST_API, Cluster

MESSAGE = stored(b"a lead")


class Member:
    """One member's dispatcher and leader queries. Its consumer never responds."""

    def __init__(self, cluster, name):
        engine = cluster.engines[name]
        self.cluster, self.respond, self.attempts, self.started_s = cluster, None, [], []
        self.batches, self.open, self.closed = [], [], []
        self.dispatcher = Dispatcher(
            cluster.clock, random.Random(1), engine.ledger, engine,
            lambda definition: FakeSender(self, definition), waiting_hooks(WaiterTable()),
            lambda: False, cluster.fatal.append,
        )  # fmt: skip
        engine.applied_hooks.append(self.dispatcher.on_entries_applied)
        lead, step_down = self.dispatcher.start_delivering, self.dispatcher.stop_delivering
        engine.leading_hooks.append(lambda leads: lead() if leads else step_down())
        self.queries = StatusQueryClient(
            cluster.clock, engine, self.dispatcher.progress_of_consumers
        )
        self.why = MessageDeliveryExplainer(cluster.clock, engine, self.dispatcher, self.queries)
        self.node_report = dict
        self.rejected = []
        StatusQueryResponder(
            cluster.clock, engine, self.queries.delivery_progress, self.why.explain_delivery_locally,
            lambda: self.node_report(),  # noqa: PLW0108  tests replace it
            lambda: self.rejected,
        )  # fmt: skip


@pytest.fixture
def cluster():
    made = Cluster().start()
    made.members = {name: Member(made, name) for name in made.names}
    return made.run(4)


def progress_on(cluster, name, seconds=0.1):
    """Refresh and return the delivery progress that a node reports for its only consumer."""
    results = []
    queries = cluster.members[name].queries
    queries.refresh_delivery_progress().addCallback(
        lambda _: results.extend(queries.delivery_progress())
    )
    cluster.run(seconds)
    (found,) = results
    return found


def explain(cluster, name, position, seconds=0.1):
    replies = []
    text = message_id(cluster.engines[name].ledger.tag, Position(position))
    cluster.members[name].why.explain(text).addCallback(replies.append)
    cluster.run(seconds)
    (found,) = replies
    return found


def sent_queries(cluster):
    return [
        message for _, _, message in cluster.wires.sent if isinstance(message, AdminStatusQuery)
    ]


def test_every_node_reports_the_leaders_delivery_progress(cluster):
    cluster.fill(1, MESSAGE).run(0.2)
    for name in cluster.names:
        found = progress_on(cluster, name)
        assert (found.in_flight, found.attempts, found.leader) == (1, 1, cluster.leader)
        assert found.age_s < 0.2


def test_data_loss_on_a_majority_is_reported_with_recovery_advice(cluster):
    """No leader can be elected again, so waiting would not help."""
    survivor, *others = cluster.names
    cluster.crash(*cluster.names)
    cluster.wipe(others[0])
    cluster.start(survivor, *others)
    cluster.run(4)
    assert cluster.leader, "the cluster survives one empty node"
    cluster.crash(*cluster.names)
    for name in others:
        cluster.wipe(name)
    cluster.start(survivor, *others)
    cluster.run(4)
    for name in cluster.names:
        unavailable = Member(cluster, name).queries.leader_unavailable_reason
        assert f"{' and '.join(others)} restarted without their data" in unavailable.why
        assert "`crowd recover`" in unavailable.do


def test_leader_is_queried_at_most_once_a_second(cluster):
    follower = cluster.followers[0]
    results = [cluster.members[follower].queries.refresh_delivery_progress() for _ in range(5)]
    cluster.run(0.1)
    assert all(each.called for each in results)
    progress_on(cluster, follower)
    assert len(sent_queries(cluster)) == 1
    cluster.run(REFRESH_INTERVAL_S)
    progress_on(cluster, follower)
    assert len(sent_queries(cluster)) == 2


def test_new_consumer_is_unknown_until_the_leaders_next_report(cluster):
    follower = cluster.followers[0]
    progress_on(cluster, follower)
    second = msgspec.structs.replace(REST_API, name="second")
    cluster.engines[cluster.leader].try_propose(
        ApplyConfig("a", b"g" * 32, (LEADS,), (REST_API, second))
    )
    cluster.run(0.2)
    queries = cluster.members[follower].queries
    first, new = queries.delivery_progress()
    assert (first.troubles, list(new.troubles)) == ({}, ["unknown"])
    assert new.troubles["unknown"].endswith("has not reported on this consumer yet")
    cluster.run(REFRESH_INTERVAL_S)
    queries.refresh_delivery_progress()
    cluster.run(0.1)
    assert [each.troubles for each in queries.delivery_progress()] == [{}, {}]


def test_node_without_leader_reports_the_last_known_progress(cluster):
    follower, other = cluster.followers
    progress_on(cluster, follower)
    cluster.crash(cluster.leader, other)
    cluster.run(STALE_AFTER_S)
    found = progress_on(cluster, follower)
    assert "has no leader" in found.troubles["unknown"]
    assert "s ago its state was: delivering" in found.troubles["unknown"]
    assert found.age_s > STALE_AFTER_S


def test_node_without_any_leader_report_names_disconnected_peers(cluster):
    follower, other = cluster.followers
    cluster.crash(cluster.leader, other)
    cluster.run(5)
    found = progress_on(cluster, follower)
    gone = " and ".join(name for name in cluster.names if name != follower)
    assert found.troubles["unknown"].endswith(f"{follower} cannot reach {gone}")


def test_leader_on_older_version_is_not_queried(cluster):
    """An unknown message type would make the older leader close the connection."""
    cluster.fill(1, MESSAGE).run(0.2)
    follower, leader = cluster.followers[0], cluster.leader
    cluster.engines[follower].formats.record_peer_format(leader, 1)
    found = progress_on(cluster, follower)
    assert "older crowd" in found.troubles["unknown"]
    (consumer,) = explain(cluster, follower, 1)["consumers"]
    assert consumer["reason"] == "leader_silent"
    assert f"Query {leader} directly" in consumer["do"]
    assert sent_queries(cluster) == []


def test_leader_query_times_out_after_a_second(cluster, monkeypatch):
    follower = cluster.followers[0]
    monkeypatch.setattr(cluster.engines[cluster.leader].peers, "status_hooks", [])
    found = progress_on(cluster, follower, REPLY_TIMEOUT_S + 0.1)
    assert "is not responding" in found.troubles["unknown"]


def test_undecodable_leader_response_leaves_progress_unknown(cluster, monkeypatch):
    follower, leader = cluster.followers[0], cluster.leader
    replies = AdminStatusReply(1, b'[{"consumer": "one"}]')
    answer = lambda name, message: cluster.engines[leader].peers.send(name, replies)  # noqa: E731
    monkeypatch.setattr(cluster.engines[leader].peers, "status_hooks", [answer])
    assert "unknown" in progress_on(cluster, follower).troubles


def test_follower_sends_an_empty_response_to_a_query(cluster):
    one, two = cluster.followers
    cluster.engines[two].peers.on_peer_message(one, AdminStatusQuery(7, 0))
    cluster.run(0.1)
    assert [
        m for _, to, m in cluster.wires.sent if isinstance(m, AdminStatusReply) and to == one
    ] == [AdminStatusReply(7, b"")]


def test_i7_pending_leader_queries_are_limited(cluster):
    cluster.fill(1, MESSAGE).run(0.2)
    follower, replies = cluster.followers[0], []
    name = message_id(cluster.engines[follower].ledger.tag, Position(1))
    for _ in range(IN_FLIGHT_MAX + 1):
        cluster.members[follower].why.explain(name).addCallback(replies.append)
    assert [found["told_by"] for found in replies] == [follower], "explained locally"
    cluster.run(0.2)
    assert {found["told_by"] for found in replies[1:]} == {cluster.leader}


# --- Explaining one message -----------------------------------------------------------------------


def test_follower_returns_the_leaders_explanation_of_a_message(cluster):
    cluster.fill(1, MESSAGE).run(0.2)
    for name in cluster.names:
        found = explain(cluster, name, 1)
        (consumer,) = found["consumers"]
        assert (found["told_by"], consumer["reason"]) == (cluster.leader, "under_way")


def test_dead_letter_is_explained_after_log_compaction(cluster):
    cluster.make_new_letters(1, MESSAGE)
    cluster.settle()
    for engine in cluster.engines.values():
        engine.ledger.position_index.drop_log_entries_below(10**6)
    found = explain(cluster, cluster.followers[0], 1)
    (consumer,) = found["consumers"]
    assert (found["state"], consumer["reason"], consumer["letter"]) == ("dead", "dead", 1)
    assert consumer["last"][0]["status"] == 400


def test_unknown_delivered_malformed_and_foreign_ids_are_distinguished(cluster):
    cluster.fill(1, MESSAGE).settle()
    follower = cluster.followers[0]
    assert explain(cluster, follower, 99)["state"] == "unknown"
    assert explain(cluster, follower, 1)["state"] == "delivered"
    for text, expected in (
        ("lead-7", "invalid message ID"),
        ("f" * 8 + "-" + "0" * 16, "another cluster"),
    ):
        replies = []
        cluster.members[follower].why.explain(text).addCallback(replies.append)
        assert expected in replies[0]["why"]
        assert "Crowd-Message-Id" in replies[0]["do"]


def test_node_before_bootstrap_reports_that_it_has_no_log():
    cluster = Cluster().start("a")
    replies = []
    Member(cluster, "a").why.explain("0123abcd-0000000000000001").addCallback(replies.append)
    assert "has not received the cluster's log yet" in replies[0]["why"]
