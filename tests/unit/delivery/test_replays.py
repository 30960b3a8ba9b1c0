"""Delivery of replays alongside the live messages of their consumer."""

from __future__ import annotations

import pytest

from crowd.config.replays import build_replay_consumer
from crowd.delivery.dispatcher import TIME_SLICE_S
from crowd.model.command import UpgradeLogFormat
from crowd.model.definition import BatchLimits
from tests.unit.delivery.rig import DOWN, OK, Cluster, Node, consumer
from tests.unit.delivery.test_dispatcher import Worked


def test_new_messages_have_priority_over_a_replay():
    """An overloaded leader makes first deliveries before repeated ones."""
    crm = consumer("crm", concurrency=10_000)
    cluster = Cluster(crm)
    clock = cluster.clock = Worked(look_s=TIME_SLICE_S / 50)
    cluster.append(UpgradeLogFormat(2))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(*[b"old"] * 1_000)
    node.pass_s(2)
    assert not cluster.ledger.pending_message_count(1)
    node.attempts.clear()

    def begin():
        with cluster.one_turn():
            cluster.define(build_replay_consumer(crm, "crm.replay-1", (), "100000/s", 1, 500))
            cluster.accept(*[b"new"] * 1_000)

    clock.callLater(0, begin)
    node.pass_s(1)
    names = [name for name, _, _ in node.attempts]
    assert names[:1_000].count("crm") > 900
    assert names.count("crm.replay-1") == 500


def test_open_breaker_of_a_replay_raises_no_alert():
    """An outage is reported for the live consumer instead."""
    crm = consumer("crm")
    cluster = Cluster(crm)
    cluster.append(UpgradeLogFormat(2))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(*[b"x"] * 30)
    node.pass_s(1)
    node.respond = lambda *_: DOWN
    cluster.define(build_replay_consumer(crm, "crm.replay-1", (), "100/s", 1, 30))
    node.pass_s(30)
    crm_progress, replay_progress = node.dispatcher.progress_of_consumers()
    assert (crm_progress.held, crm_progress.troubles, replay_progress.troubles) == ("", {}, {})
    assert replay_progress.breaker != "closed"
    assert replay_progress.held


@pytest.mark.parametrize("batch", [None, BatchLimits("ndjson", 3)])
def test_replay_is_flagged_and_live_delivery_continues(batch):
    crm = consumer("crm", batch=batch)
    cluster = Cluster(crm)
    cluster.append(UpgradeLogFormat(2))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(*[b"%d" % number for number in range(1, 21)])
    node.pass_s(1)
    node.attempts.clear()
    cluster.define(build_replay_consumer(crm, "crm.replay-1", (), "5/s", 6, 15))
    node.pass_s(0.5)
    cluster.accept(b"new")
    node.pass_s(0.2)
    assert [(n.position, n.replay) for name, _, n in node.attempts if name == "crm"] == [
        (21, False)
    ]
    assert cluster.ledger.consumers[2].backlog > 0
    node.pass_s(5)
    again = [(n.position, n.replay) for name, _, n in node.attempts if name == "crm.replay-1"]
    assert sorted(again) == [(position, True) for position in range(6, 16)]
    assert cluster.ledger.consumers[2].backlog == 0
    live, replayed = (node.dispatcher.pipeline(number).stats.delays for number in (1, 2))
    assert (sum(live.counts), sum(replayed.counts)) == (21, 0), (
        "how old they are says nothing of the delay"
    )
