"""A client that cannot wait for the API gets crowd's 200 only if its write will not be dropped."""

from __future__ import annotations

import pytest
from twisted.internet.defer import Deferred

from crowd.delivery.scheduling.outcome import AttemptFailure
from crowd.http.client.failure import FailureKind
from crowd.model.command import AllowCompaction
from crowd.model.message import ConsumerId, Position
from crowd.waiting.client import HALF_CLOSED_S
from crowd.waiting.registry import WAITS_MAX
from crowd.waiting.table import CACHE_TTL_S
from tests.unit.waiting.test_results_table import NOT_IDEMPOTENT, Site, response

API, FIRST = ConsumerId(1), Position(1)
NO_WAIT = b"Host: shop.test\r\nPrefer: wait=0"


def in_flight():
    attempt = Deferred()
    return Site("upstream", attempt, response(422), wait_s=30), attempt


def fill(site):
    for position in range(1_000, 1_000 + WAITS_MAX):
        site.registries[site.follower].wait_for_delivery_result(Position(position), API, 60)


def at_a_full_node(site):
    fill(site)
    site.post()


def after_a_half_close(site):
    site.post().client.channel.readConnectionLost()
    site.cluster.run(HALF_CLOSED_S + 0.2)


def after_a_half_close_while_storing(site):
    site.cluster.slow.update(site.cluster.names)
    site.post(0.01).client.channel.readConnectionLost()
    site.cluster.run(HALF_CLOSED_S + 0.1)
    site.cluster.slow.clear()
    site.cluster.run(0.5)


def as_a_duplicate_that_does_not_wait(site):
    site.post().disconnect()
    site.post(headers=NO_WAIT)


@pytest.mark.parametrize("acknowledge", [
    at_a_full_node, after_a_half_close, after_a_half_close_while_storing,
    as_a_duplicate_that_does_not_wait,
])  # fmt: skip
def test_acknowledged_write_becomes_a_dead_letter_if_a_retry_sees_its_rejection(acknowledge):
    site, attempt = in_flight()
    acknowledge(site)
    assert site.client.statuses == [200]
    site.post(node=site.cluster.leader)
    attempt.callback(response(422))
    site.cluster.run(0.5)
    assert site.client.statuses == [422]
    assert site.leader.ledger.final_outcome(API, FIRST) == "dead"


def test_rejection_after_a_close_is_not_retried():
    site, attempt = in_flight()
    after_a_half_close(site)
    attempt.callback(response(422))
    site.cluster.run(2)
    assert [letter.attempts for letter in site.leader.ledger.dead_letters.values()] == [1]


def test_half_closed_client_gets_a_rejection_that_is_being_committed():
    site, attempt = in_flight()
    site.post().client.channel.readConnectionLost()
    site.cluster.run(HALF_CLOSED_S - 0.1)
    site.cluster.slow.update(site.cluster.names)
    attempt.callback(response(422))
    site.cluster.run(0.3)
    site.cluster.slow.clear()
    site.cluster.run(0.5)
    assert site.client.statuses == [422]
    assert site.leader.ledger.final_outcome(API, FIRST) == "rejected"


def test_closed_connection_does_not_end_the_wait_of_its_retry():
    site, attempt = in_flight()
    closed = site.post().client
    closed.channel.readConnectionLost()
    site.post(HALF_CLOSED_S + 0.2)
    attempt.callback(response(422))
    site.cluster.run(0.5)
    assert (closed.statuses, site.client.statuses) == ([503], [422])
    assert site.leader.ledger.final_outcome(API, FIRST) == "rejected"


def test_first_request_that_does_not_wait_needs_no_leader_to_release_it():
    site, _ = in_flight()
    site.post(headers=NO_WAIT)
    assert (site.client.statuses, site.registries[site.follower].counters.unknown) == ([200], 0)


def test_late_duplicate_of_a_timed_out_write_gets_an_error_like_the_first_request():
    consumer = f'format = "cloudevents-binary"\n{NOT_IDEMPOTENT}'
    site = Site("prefer", AttemptFailure(FailureKind.TIMEOUT, "slow"), consumer=consumer).post()
    assert site.client.statuses == [504]
    site.cluster.run(CACHE_TTL_S + 1, step=0.05)
    (duplicate,) = site.post().client.responses
    assert (duplicate.status, duplicate.fields[b"crowd-state"]) == (502, b"dead")


@pytest.mark.parametrize(("status", "expected"), [(422, 503), (201, 502)])
def test_outcome_that_was_compacted_during_a_partition_is_not_acknowledged(status, expected):
    site, attempt = in_flight()
    site.post()
    site.cluster.wires.partition(site.follower)
    attempt.callback(response(status))
    site.cluster.run(0.2)
    site.leader.try_propose(AllowCompaction(site.leader.ledger.applied_index))
    site.cluster.run(0.1)
    site.cluster.crash(site.cluster.leader)  # with its copy of the response
    site.cluster.wires.heal()
    site.cluster.run(35, step=0.05)
    assert site.client.statuses == [expected]
