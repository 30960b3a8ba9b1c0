"""The action "retry now", requested on any of three in-process members."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from crowd.admin.api.retry import RetryApi
from crowd.admin.ops.retry import RetryAdmin, RetryResult
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.model.command import PauseOrResumeConsumer
from crowd.model.definition import RetryPolicy
from tests.unit.admin.port import AUTH, BEARER, JSON, admin_site, http_client, problem
from tests.unit.admin.test_leader_queries import MESSAGE, Member
from tests.unit.replica.cluster import LEADS, REST_API, Cluster

HOUR_US = 3600 * 10**6
SLOW = replace(REST_API, retry=RetryPolicy(HOUR_US, 2.0, HOUR_US, 100 * HOUR_US, jitter=0.0))


@pytest.fixture
def cluster():
    made = Cluster()
    made.definitions = (LEADS,), (SLOW,)
    made.start()
    made.members = {name: Member(made, name) for name in made.names}
    made.admins = {
        name: RetryAdmin(made.clock, made.engines[name], member.dispatcher, member.queries)
        for name, member in made.members.items()
    }
    return made.run(4)


def fail_messages(cluster, count, response):
    leader = cluster.members[cluster.leader]
    leader.respond = lambda *_: response
    cluster.fill(count, MESSAGE).run(3)
    leader.attempts.clear()


def retry(cluster, name, position=0, seconds=0.2):
    """Request a retry on a node; return the result and the positions that were attempted."""
    results, attempts = [], cluster.members[cluster.leader].attempts
    attempts.clear()
    cluster.admins[name].retry_now(1, position).addCallback(results.append)
    cluster.run(seconds)
    return *results, [metadata.position for _, _, metadata in attempts]


def test_any_node_retries_one_message_or_all(cluster):
    fail_messages(cluster, 3, ConsumerResponse(500))
    assert retry(cluster, cluster.followers[0], 2) == (RetryResult(1), [2])
    cluster.members[cluster.leader].respond = lambda *_: ConsumerResponse(200)
    result, attempted = retry(cluster, cluster.leader)
    assert (result, sorted(attempted)) == (RetryResult(3), [1, 2, 3])
    assert "not pending" in retry(cluster, cluster.leader, 2)[0].refusal


def test_open_breaker_is_probed_once_despite_retry_after(cluster):
    fail_messages(cluster, 10, ConsumerResponse(503, 60.0))
    leader = cluster.members[cluster.leader]
    leader.respond = None
    result, attempted = retry(cluster, cluster.followers[0])
    assert (result.probing, attempted) == (True, [1])
    assert leader.dispatcher.pipeline(1).scheduler.breaker.state == "probing"


def test_paused_consumer_and_message_in_flight_are_refused_with_the_reason(cluster):
    cluster.fill(1, MESSAGE).run(0.2)
    assert "in flight" in retry(cluster, cluster.leader, 1)[0].refusal
    cluster.engines[cluster.leader].try_propose(PauseOrResumeConsumer(1, "pause"))
    cluster.run(0.2)
    assert "crowd consumer resume" in retry(cluster, cluster.followers[0])[0].refusal


def test_older_leader_is_not_sent_the_request(cluster):
    follower = cluster.followers[0]
    cluster.engines[follower].formats._peer_formats[cluster.leader] = 3
    assert "older version" in retry(cluster, follower)[0].refusal


@pytest.mark.parametrize(
    ("headers", "body", "expected"),
    [
        ([JSON], '{"consumer": "rest-api"}', (401, "no-token")),
        ([JSON, BEARER], '{"consumer": "other"}', (404, "unknown-consumer")),
        ([JSON, BEARER], '{"consumer": "rest-api", "id": ""}', (400, "bad-change")),
        ([JSON, BEARER], '{"consumer": "rest-api", "id": "00000000-0000000000000001"}', (404, "unknown-message")),
        ([JSON, BEARER], '{"consumer": "rest-api", "id": "TAG-0000000000000009"}', (409, "change-refused")),
    ],
)  # fmt: skip
def test_invalid_request_is_rejected(cluster, headers, body, expected):
    ledger = cluster.engines[cluster.leader].ledger
    request = http_client(admin_site(RetryApi(ledger, cluster.admins[cluster.leader], AUTH)))
    body = body.replace("TAG", ledger.ids.tag).encode()
    assert problem(request("/api/retry", "POST", headers=headers, body=body))[:2] == expected
