"""Breaker bypass: one client's failures do not affect others, and outages still shield the API."""

from __future__ import annotations

import pytest

from crowd.delivery.scheduling.outcome import AttemptFailure, Outcome
from crowd.http.client.failure import FailureKind
from crowd.model.command import PauseOrResumeConsumer
from crowd.model.message import (
    ISSUER_HEADER,
    RESPONSE_MARK,
    SUBJECT_HEADER,
    Position,
    make_waiting_client_header,
)
from crowd.waiting.breaker_bypass import CLIENTS_FOR_OUTAGE, CircuitBreakerBypassPolicy
from tests.unit.delivery.front import API, BUFFERED, Front, response
from tests.unit.delivery.rig import DOWN

TIMEOUT = AttemptFailure(FailureKind.TIMEOUT, "no response")
FAILURES = {
    "429": response(429, retry_after_s=60.0),
    "500": response(500),
    "503": response(503),
    "timeout": TIMEOUT,
}


def failing_for_ada(failure, **definition):
    def respond(body):
        if body.startswith(b"ada"):
            return failure, 0.02
        return response(401 if body == b"wrong" else 200), 0.02

    return Front(respond, **definition)


@pytest.mark.parametrize("order", ["none", "header:Authorization"])
@pytest.mark.parametrize("failure", FAILURES.values(), ids=FAILURES)
def test_other_clients_get_the_apis_response_while_one_keeps_failing(failure, order):
    front = failing_for_ada(failure, order=order)
    front.pass_s(2)
    for _ in range(5):
        for _ in range(300):
            front.post(b"ada", user=b"ada")
        front.pass_s(3)
        assert front.call(b"wrong", user=b"cy") == ("rejected", 401)
        assert front.call(b"bob", user=b"bob") == ("delivered", 200)
        assert front.call(b"bob", user=b"bob", own=False) == ("delivered", 200)


def test_verified_users_behind_one_address_are_separate_clients():
    front = failing_for_ada(FAILURES["500"])

    def post(name):
        user = (ISSUER_HEADER, b"https://login.example"), (SUBJECT_HEADER, name)
        front.store(name, *user, RESPONSE_MARK, make_waiting_client_header(API))
        return front.wait(Position(front.ledger.last_position))

    front.pass_s(2)
    for _ in range(5):
        for _ in range(300):
            post(b"ada")
        front.pass_s(3)
        result = post(b"bob")
        front.pass_s(0.2)
        assert result == [("delivered", 200)]


@pytest.mark.parametrize("status", ["429", "500"])
def test_anonymous_clients_behind_one_address_get_the_apis_response(status):
    front = failing_for_ada(FAILURES[status])
    for _ in range(40):
        assert front.call(b"ada") == BUFFERED
    assert front.breaker != "closed"
    front.pass_s(1)
    assert front.call(b"bob") == ("delivered", 200)


@pytest.mark.parametrize(
    ("failure", "most"), [(DOWN, 30), (TIMEOUT, 30), (response(503), 45), (response(500), 260)]
)
def test_api_that_fails_for_everybody_is_shielded(failure, most):
    """A thousand clients in ten seconds. Each gets crowd's 200 at once."""
    front = Front(lambda _: (failure, 0.005))
    results = []
    for number in range(1000):
        results.append(front.post(b"x", user=b"%d" % number))
        front.pass_s(0.01, step=0.005)
    front.pass_s(0.1)
    assert results == [[BUFFERED]] * 1000
    assert len(front.received) < most


def test_bypass_keeps_the_concurrency_and_the_rate():
    front = failing_for_ada(response(500), concurrency=2, rate="10/s", adaptive=False)
    for _ in range(12):
        front.call(b"ada", user=b"ada")
    assert front.breaker != "closed"
    front.respond = lambda _: (response(401), 0.5)
    before = len(front.received)
    results = [front.post(b"x", user=b"%d" % number) for number in range(8)]
    for _ in range(300):
        front.pass_s(0.01)
        assert front.node.dispatcher.progress_of_consumers()[0].in_flight <= 2
    assert results == [[("rejected", 401)]] * 8
    starts = front.node.started_s[before:]
    assert min(b - a for a, b in zip(starts, starts[1:], strict=False)) > 0.09  # noqa: RUF007


def test_paused_consumer_is_not_bypassed():
    front = failing_for_ada(response(500))
    for _ in range(12):
        front.call(b"ada", user=b"ada")
    front.cluster.append(PauseOrResumeConsumer(API, "pause"))
    assert front.call(b"bob", user=b"bob") == BUFFERED
    assert b"bob" not in front.received


def test_response_in_flight_is_returned_although_the_breaker_opens_meanwhile():
    front = Front(lambda body: (response(201), 2.0) if body == b"slow" else DOWN)
    slow = front.post(b"slow")
    for _ in range(12):
        front.post(b"x")
    front.pass_s(1)
    assert front.breaker != "closed"
    front.pass_s(1.2)
    assert slow == [("delivered", 201)]


@pytest.mark.parametrize("failure", [DOWN, TIMEOUT, response(502), response(503), response(500)])
@pytest.mark.parametrize("outage_s", [10, 30])
def test_backlog_is_delivered_oldest_first_soon_after_an_outage(failure, outage_s):
    delivered = []

    def respond(body):
        if front.cluster.clock.seconds() < outage_s:
            return failure, 0.002
        delivered.append(int(body))
        return response(204), 0.002

    front = Front(respond)
    count = round(outage_s * 1.25 * 5) + 8
    for number in range(count):
        front.store(b"%d" % number)
        front.pass_s(0.2, step=0.004)
    assert delivered == list(range(count))


def test_new_message_does_not_overtake_the_backlog_of_a_short_outage():
    """Too few attempts have failed to open the breaker."""
    front = Front(lambda _: DOWN)
    front.store(b"old")
    front.pass_s(20)
    assert front.breaker == "closed"
    front.respond, before = lambda _: response(204), len(front.received)
    front.store(b"new")
    front.pass_s(0.05)
    assert front.received[before:] == [b"old", b"new"]


@pytest.mark.parametrize("failure", FAILURES.values(), ids=FAILURES)
def test_oldest_messages_that_always_fail_do_not_block_the_rest_forever(failure):
    front = failing_for_ada(failure)
    for _ in range(20):
        front.store(b"ada")
    front.store(b"bob")
    front.pass_s(600, step=0.05)
    assert b"bob" in front.received


@pytest.mark.parametrize(
    ("kind", "is_outage"),
    [(FailureKind.REFUSED, False), (FailureKind.DENIED, False), (FailureKind.BUSY, True)],
)
def test_rows_that_a_table_rejects_are_not_an_outage(kind, is_outage):
    bypass = CircuitBreakerBypassPolicy()
    for client in range(CLIENTS_FOR_OUTAGE):
        bypass.record_failure(b"%d" % client, AttemptFailure(kind, "no"), Outcome.RETRY, 0.0)
    assert bypass.may_bypass_breaker(b"other", 0.0, is_breaker_open=True) != is_outage
