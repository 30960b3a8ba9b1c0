"""Delivery of replays alongside the live messages of their consumer."""

from __future__ import annotations

import pytest

from crowd.config.replays import new_replay
from crowd.delivery.dispatcher import SLICE_S
from crowd.model.command import RaiseFormat
from crowd.model.definition import BatchBounds
from tests.unit.delivery.rig import DOWN, OK, Cluster, Node, consumer
from tests.unit.delivery.test_dispatcher import Worked


def test_where_time_is_short_new_messages_have_it_and_a_replay_what_is_left():
    """An overloaded leader makes first deliveries before repeated ones."""
    crm = consumer("crm", concurrency=10_000)
    cluster = Cluster(crm)
    clock = cluster.clock = Worked(look_s=SLICE_S / 50)
    cluster.append(RaiseFormat(2))
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    cluster.accept(*[b"old"] * 1_000)
    node.pass_s(2)
    assert not cluster.ledger.backlog(1)
    node.attempts.clear()

    def begin():
        with cluster.one_turn():
            cluster.define(new_replay(crm, "crm.replay-1", (), "100000/s", 1, 500))
            cluster.accept(*[b"new"] * 1_000)

    clock.callLater(0, begin)
    node.pass_s(1)
    names = [name for name, _, _ in node.attempts]
    assert names[:1_000].count("crm") > 900
    assert names.count("crm.replay-1") == 500


def test_nobody_is_woken_for_a_replay_that_is_held():
    """An outage is reported for the live consumer instead."""
    crm = consumer("crm")
    cluster = Cluster(crm)
    cluster.append(RaiseFormat(2))
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    cluster.accept(*[b"x"] * 30)
    node.pass_s(1)
    node.answer = lambda *_: DOWN
    cluster.define(new_replay(crm, "crm.replay-1", (), "100/s", 1, 30))
    node.pass_s(30)
    crm_told, replay_told = node.dispatcher.progress()
    assert (crm_told.held, crm_told.troubles, replay_told.troubles) == ("", {}, {})
    assert replay_told.breaker != "closed"
    assert replay_told.held


@pytest.mark.parametrize("batch", [None, BatchBounds("ndjson", 3)])
def test_a_replay_says_so_and_the_live_stream_goes_on_beside_it(batch):
    crm = consumer("crm", batch=batch)
    cluster = Cluster(crm)
    cluster.append(RaiseFormat(2))
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    cluster.accept(*[b"%d" % number for number in range(1, 21)])
    node.pass_s(1)
    node.attempts.clear()
    cluster.define(new_replay(crm, "crm.replay-1", (), "5/s", 6, 15))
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
    live, replayed = (node.dispatcher.lane(number).times.delays for number in (1, 2))
    assert (sum(live.counts), sum(replayed.counts)) == (21, 0), (
        "how old they are says nothing of the delay"
    )
