"""Waiting for a consumer's response, in an in-process cluster of three members."""

from __future__ import annotations

import random

import msgspec
import pytest

from crowd.config.loader import from_text
from crowd.model.command import (
    ApplyConfig,
    MarkMessagesDelivered,
    RecordConsumerRejections,
    UpgradeLogFormat,
)
from crowd.model.message import ConsumerId, Position
from crowd.peers.wire import (
    INLINE_BODY_BYTES_MAX,
    LEGACY_BODY_BYTES_MAX,
    DeliveryResultNotice,
    ResponseBodyChunk,
    SubscribeToDelivery,
)
from crowd.producers import ingress
from crowd.waiting.registry import DRAIN_S, WAITS_MAX, WaitingClientRegistry
from crowd.waiting.table import WaiterTable, WaitingClientResult
from crowd.waiting.transfer import ConsumerResponseReassembler
from tests.unit.replica.cluster import LEADS, REST_API, Cluster

DONE = WaitingClientResult("delivered", 201, ((b"X-A", b"b"),), b"made")
FIRST = ConsumerId(1)


@pytest.fixture
def cluster():
    made = Cluster().start().run(4)
    made.awaited = {name: WaiterTable() for name in made.names}
    made.waits = {
        name: WaitingClientRegistry(made.clock, made.engines[name], made.awaited[name])
        for name in made.names
    }
    return made


def wait(cluster, name, position, within_s=2.0, of=FIRST):
    results = []
    cluster.waits[name].wait_for_delivery_result(Position(position), of, within_s).addCallback(
        results.append
    )
    return results


def end(cluster, position, result=DONE):
    cluster.awaited[cluster.leader].notify_waiters_without_commit(
        FIRST, Position(position), result, cluster.clock.seconds()
    )


def test_leader_and_followers_receive_the_same_result(cluster):
    cluster.fill(1)
    results = [wait(cluster, name, 1) for name in cluster.names]
    cluster.run(0.1)
    assert results == [[], [], []]
    end(cluster, 1)
    cluster.run(0.1)
    assert results == [[DONE]] * 3
    assert [waits.in_flight for waits in cluster.waits.values()] == [0, 0, 0]
    assert [waits.counters.delivered for waits in cluster.waits.values()] == [1, 1, 1]


def test_follower_that_waits_after_delivery_still_gets_the_result(cluster):
    """The leader may already have the consumer's response when the follower applies the entry."""
    cluster.fill(1)
    end(cluster, 1)
    results = wait(cluster, cluster.followers[0], 1)
    cluster.run(0.1)
    assert results == [DONE]


def test_long_response_is_sent_only_to_members_that_support_it(cluster):
    """A 0.1.0 node would close the peer connection on receiving it."""
    cluster.fill(1)
    end(
        cluster,
        1,
        long := WaitingClientResult("delivered", 200, (), bytes(LEGACY_BODY_BYTES_MAX + 1)),
    )
    new, old = cluster.followers
    cluster.engines[cluster.leader].formats.record_peer_format(old, 1)
    results = [wait(cluster, name, 1) for name in (new, old)]
    cluster.run(0.1)
    assert results[0] == [long]
    assert [(each.state, each.status) for each in results[1]] == [("delivered", 502)]


def test_large_responses_reach_a_follower_in_parts(cluster):
    cluster.fill(2)
    bodies = [random.Random(seed).randbytes(INLINE_BODY_BYTES_MAX + seed) for seed in (1, 700_001)]
    results_sent = [WaitingClientResult("delivered", 200, DONE.headers, body) for body in bodies]
    results = [wait(cluster, cluster.followers[0], position) for position in (1, 2)]
    cluster.run(0.1)
    for position, result in enumerate(results_sent, 1):
        end(cluster, position, result)
    cluster.run(0.5)
    assert results == [[result] for result in results_sent]
    assert cluster.waits[cluster.leader]._sender.queued_bytes == 0


def test_member_of_the_previous_release_gets_502_for_a_large_response(cluster):
    cluster.fill(1)
    end(cluster, 1, WaitingClientResult("delivered", 200, (), bytes(INLINE_BODY_BYTES_MAX + 1)))
    cluster.engines[cluster.leader].formats.record_peer_format(cluster.followers[0], 2)
    results = wait(cluster, cluster.followers[0], 1)
    cluster.run(0.1)
    assert [(each.state, each.status) for each in results] == [("delivered", 502)]


@pytest.mark.parametrize("fails_over", [False, True])
def test_dead_letter_whose_response_is_lost_gets_502(cluster, fails_over):
    """The state comes from the next leader, or from the local ledger when the wait ends."""
    cluster.fill(1)
    results = wait(cluster, cluster.followers[0], 1, within_s=8.0)
    cluster.run(0.3).make_letters(1).run(0.3)
    if fails_over:
        cluster.crash(cluster.leader)
    cluster.run(5 if fails_over else 8)
    assert [(each.state, each.status) for each in results] == [("dead", 502)]


def test_part_that_is_out_of_sequence_completes_no_response():
    receiver = ConsumerResponseReassembler()
    first, last = (ResponseBodyChunk(1, 1, "delivered", 200, (), b"ab", 4, at) for at in (0, 2))
    assert receiver.reassemble("a", last) is None
    assert receiver.reassemble("a", first) is None
    assert receiver.reassemble("b", last) is None
    assert receiver.reassemble("a", last).body == b"abab"


def test_wait_times_out_and_ignores_a_late_result(cluster):
    cluster.fill(1)
    results = wait(cluster, cluster.followers[0], 1, within_s=1.0)
    cluster.run(0.9)
    assert results == []
    cluster.run(0.2)
    assert results == [None]
    assert cluster.waits[cluster.followers[0]].counters.late == 1
    end(cluster, 1)
    cluster.run(0.1)
    assert results == [None]


def test_wait_for_a_settled_message_returns_immediately(cluster):
    cluster.fill(1)
    cluster.engines[cluster.leader].try_propose(
        MarkMessagesDelivered(consumer=FIRST, ranges=((1, 1),))
    )
    cluster.run(0.5)
    results = wait(cluster, cluster.followers[0], 1)
    cluster.run(0.1)
    assert results == [WaitingClientResult("delivered")]


def test_a_message_that_the_leader_has_not_applied_yet_is_waited_for(cluster):
    """A follower can apply an entry before its leader does."""
    results = wait(cluster, cluster.followers[0], 1)
    cluster.run(0.1)
    assert results == []
    cluster.fill(1)
    end(cluster, 1)
    cluster.run(0.1)
    assert results == [DONE]


def test_wait_for_an_unknown_consumer_returns_immediately(cluster):
    cluster.fill(1)
    results = wait(cluster, cluster.leader, 1, of=ConsumerId(9))
    assert results == [None]


@pytest.mark.parametrize("leads", [True, False])
def test_wait_ignores_results_of_other_consumers(cluster, leads):
    """An idempotency key may be reused after another consumer has become first in the file."""
    second = msgspec.structs.replace(REST_API, name="second")
    cluster.engines[cluster.leader].try_propose(
        ApplyConfig("a", b"g" * 32, (LEADS,), (REST_API, second))
    )
    cluster.run(0.1)
    cluster.fill(1)
    name = cluster.leader if leads else cluster.followers[0]
    results = [wait(cluster, name, 1), wait(cluster, name, 1, of=ConsumerId(2))]
    cluster.run(0.1)
    end(cluster, 1)
    cluster.run(0.1)
    assert results == [[DONE], []]


@pytest.mark.parametrize("leads", [True, False])
def test_disconnected_producer_releases_its_wait_slot(cluster, leads):
    """Slots are freed at once, on its node and the leader. Other waits for the message remain."""
    cluster.fill(1)
    name = cluster.leader if leads else cluster.followers[0]
    waits, awaited = cluster.waits[name], cluster.awaited[cluster.leader]
    waiting = [waits.wait_for_delivery_result(Position(1), FIRST, 60.0) for _ in range(2)]
    results = [[], []]
    for ended, received in zip(waiting, results, strict=True):
        ended.addCallback(received.append)
    cluster.run(0.1)
    waits.cancel_delivery_wait(Position(1), FIRST, waiting[0])
    waits.cancel_delivery_wait(Position(1), FIRST, waiting[0])
    cluster.run(0.1)
    assert (waits.in_flight, awaited.waiter_count) == (1, 1)
    waits.cancel_delivery_wait(Position(1), FIRST, waiting[1])
    cluster.run(0.1)
    assert (waits.in_flight, awaited.waiter_count) == (0, 0)
    assert (results, waits.counters.gone) == ([[], []], 2)
    waits.cancel_delivery_wait(Position(7), FIRST, waiting[0])


def test_wait_continues_with_the_next_leader(cluster):
    cluster.fill(1)
    results = [wait(cluster, name, 1, within_s=60.0) for name in cluster.followers]
    cluster.crash(cluster.leader)
    cluster.run(5)
    assert results == [[], []]
    end(cluster, 1)
    cluster.run(0.1)
    assert results == [[DONE], [DONE]]


@pytest.mark.parametrize("fails_over", [True, False])
@pytest.mark.parametrize(
    ("outcome", "expected"),
    [
        (MarkMessagesDelivered(FIRST, ((1, 1),)), ("delivered", 502)),
        (RecordConsumerRejections(FIRST, (1,), False), ("rejected", 0)),
    ],
)
def test_client_whose_response_is_lost_learns_the_outcome(cluster, outcome, expected, fails_over):
    """The outcome comes from the next leader, or from the local ledger when the wait ends.

    The client never gets crowd's own 200.
    """
    cluster.fill(1)
    leader = cluster.engines[cluster.leader]
    leader.try_propose(UpgradeLogFormat(3))
    results = wait(cluster, cluster.followers[0], 1, within_s=8.0)
    cluster.run(0.3)
    leader.try_propose(outcome)
    cluster.run(0.3)
    if fails_over:
        cluster.crash(cluster.leader)
    cluster.run(5 if fails_over else 8)
    assert [(each.state, each.status) for each in results] == [expected]


def test_stopping_node_still_returns_responses_that_arrive_soon(cluster):
    cluster.fill(2)
    results = [wait(cluster, cluster.leader, position, within_s=60.0) for position in (1, 2)]
    cluster.waits[cluster.leader].start_graceful_shutdown()
    end(cluster, 1)
    cluster.run(DRAIN_S + 0.1)
    assert results == [[DONE], [None]]


@pytest.mark.parametrize("version", [3, 4])
def test_follower_responds_unknown_only_to_an_older_peer(cluster, version):
    one, two = cluster.followers
    cluster.engines[two].formats.record_peer_format(one, version)
    cluster.engines[two].peers.on_peer_message(one, SubscribeToDelivery(1, 1, 1000))
    answers = [
        m for _, to, m in cluster.wires.sent if isinstance(m, DeliveryResultNotice) and to == one
    ]
    assert answers == [DeliveryResultNotice(1, 1, "unknown", 0, (), b"")] * (version == 3)


def test_i7_waits_are_bounded(cluster):
    cluster.fill(1)
    follower = cluster.followers[0]
    results = [wait(cluster, follower, 1) for _ in range(WAITS_MAX + 1)]
    assert results == [[]] * WAITS_MAX + [[None]]
    end(cluster, 1)
    cluster.run(0.1)
    assert results[:-1] == [[DONE]] * WAITS_MAX


def test_closing_ends_all_waits_and_rejects_new_ones(cluster):
    cluster.fill(1)
    results = wait(cluster, cluster.leader, 1)
    cluster.waits[cluster.leader].close()
    assert results == [None]
    assert wait(cluster, cluster.leader, 1) == [None]


def test_responding_consumer_is_the_first_in_the_file_for_the_route(cluster):
    waits = cluster.waits["a"]
    assert waits.consumer_to_wait_for(1) == FIRST
    tables = (f'[[consumer]]\nname = "{x}"\nurl = "http://{x}"\n' for x in ("nobody", "rest-api"))
    waits.configure(from_text("".join(tables), "node.toml"))
    assert waits.consumer_to_wait_for(1) == FIRST


@pytest.fixture
def upstream(cluster):
    """The cluster with one pending write, on a route whose API can reject it."""
    cluster.engines[cluster.leader].try_propose(UpgradeLogFormat(3))
    cluster.fill(1)
    for waits in cluster.waits.values():
        waits.upstream_routes = (LEADS.path,)
    return cluster


REJECTED = WaitingClientResult("rejected", 402, (), b"no funds")


def start_rejecting(cluster):
    cluster.awaited[cluster.leader].notify_waiters_after_commit(
        FIRST, Position(1), REJECTED, cluster.clock.seconds()
    )


@pytest.mark.parametrize("leads", [True, False])
def test_expired_wait_gets_200_once_the_leader_can_no_longer_reject(upstream, leads):
    name = upstream.leader if leads else upstream.followers[0]
    results = wait(upstream, name, 1, within_s=1.0)
    upstream.run(1.1)
    assert results == [None]
    assert not upstream.awaited[upstream.leader].is_waiting(FIRST, Position(1))
    assert (upstream.waits[name].counters.late, upstream.waits[name].in_flight) == (1, 0)


@pytest.mark.parametrize("leads", [True, False])
def test_wait_that_expires_during_a_slow_commit_gets_the_rejection(upstream, leads):
    results = wait(upstream, upstream.leader if leads else upstream.followers[0], 1, within_s=1.0)
    upstream.run(0.5)
    start_rejecting(upstream)
    upstream.run(1.5)
    assert results == []
    end(upstream, 1, REJECTED)
    upstream.run(0.1)
    assert results == [REJECTED]


@pytest.mark.parametrize("stops", [False, True])
def test_node_that_cannot_reach_a_leader_does_not_acknowledge_a_rejectable_write(upstream, stops):
    name, other = upstream.followers
    results = wait(upstream, name, 1, within_s=60.0 if stops else 1.0)
    upstream.run(0.1)
    upstream.crash(upstream.leader)
    upstream.crash(other)
    if stops:
        upstream.waits[name].start_graceful_shutdown()
    upstream.run(ingress.DRAIN_S - 0.1 if stops else 5)  # before the connection is dropped
    assert [(each.state, each.status) for each in results] == [("unknown", 503)]
    assert upstream.waits[name].in_flight == 0


def test_wait_that_expires_while_its_dead_letter_commits_gets_no_200(upstream):
    results = wait(upstream, upstream.followers[0], 1, within_s=1.0)
    failed = WaitingClientResult("dead", 500, (), b"failed")
    upstream.awaited[upstream.leader].notify_waiters_after_commit(
        FIRST, Position(1), failed, upstream.clock.seconds()
    )
    upstream.run(1.5)
    end(upstream, 1, failed)
    upstream.run(0.1)
    assert results == [failed]


def test_duplicate_of_an_unreadable_message_does_not_get_its_response(upstream):
    """The messages of this cluster cannot be decoded, like erased ones."""
    end(upstream, 1)
    results = []
    waits = upstream.waits[upstream.leader]
    waits.wait_for_delivery_result(Position(1), FIRST, 1.0, bytes(32)).addCallback(results.append)
    assert [(each.state, each.status) for each in results] == [("unknown", 503)]


def test_older_leader_is_not_asked_for_a_release(upstream):
    name = upstream.followers[0]
    upstream.engines[name].formats.record_peer_format(upstream.leader, 3)
    results = wait(upstream, name, 1, within_s=1.0)
    upstream.run(0.5)
    start_rejecting(upstream)
    upstream.run(0.6)
    assert results == [None]
