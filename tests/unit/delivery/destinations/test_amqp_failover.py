"""Failover between the hosts of an AMQP URL, against a scripted in-memory broker."""

from __future__ import annotations

import pytest

pytest.importorskip("pika")

from pika import spec
from twisted.internet.error import ConnectionLost, ConnectionRefusedError  # noqa: A004
from twisted.python.failure import Failure

from crowd.delivery.destinations.amqp import NACKED_CONNECTION_AGE_MAX_S
from crowd.delivery.destinations.sender import CONNECTION_AGE_MAX_S
from crowd.http.client.endpoint import CONNECT_TIMEOUT_S
from crowd.model.command import ApplyConfig
from crowd.model.definition import EgressRules
from crowd.replica.format_version import required_log_format
from tests.unit.delivery.destinations.test_amqp import Harness, kinds
from tests.unit.delivery.rig import consumer

URL = "amqp://127.0.0.1,127.0.0.2:5673,127.0.0.3/shop"


def hosts(harness):
    return [int(host[-1]) for host, *_ in harness.reactor.tcpClients]


def refuse_connection(harness):
    factory = harness.reactor.tcpClients[-1][2]
    factory.clientConnectionFailed(None, Failure(ConnectionRefusedError()))


def test_one_attempt_tries_each_host_and_later_ones_keep_the_host_that_works():
    harness = Harness(url=URL)
    first, second = harness.attempt(b"1"), harness.attempt(b"2")
    refuse_connection(harness)
    silent = harness.broker()
    harness.reactor.advance(CONNECT_TIMEOUT_S)
    assert silent.is_disconnected
    silent.protocol.connectionLost(Failure(ConnectionLost()))
    broker = harness.broker().open()
    assert broker.published() == [b"1", b"2"]
    broker.send_method(spec.Basic.Ack(2, multiple=True))
    assert kinds(first + second) == ["ok", "ok"]
    harness.reactor.advance(CONNECTION_AGE_MAX_S)
    harness.attempt()
    assert hosts(harness) == [1, 2, 3, 3]


@pytest.mark.parametrize("kind", ["broken", "timeout"])
def test_unconfirmed_message_fails_and_its_retry_uses_the_next_host(kind):
    harness = Harness(url=URL)
    results = harness.attempt()
    broker = harness.broker().open()
    if kind == "broken":
        broker.protocol.connectionLost(Failure(ConnectionLost()))
    else:
        harness.reactor.advance(10)
    assert (kinds(results), hosts(harness)) == ([kind], [1])
    harness.attempt()
    assert hosts(harness) == [1, 2]


def test_connection_that_nacks_is_soon_replaced():
    """RabbitMQ keeps nacking on a channel that was opened during a queue's leader election."""
    harness = Harness(url=URL)
    harness.attempt()
    harness.broker().open().send_method(spec.Basic.Nack(1))
    harness.attempt()
    assert hosts(harness) == [1]
    harness.reactor.advance(NACKED_CONNECTION_AGE_MAX_S)
    harness.attempt()
    assert hosts(harness) == [1, 2]


def test_failure_of_every_host_reports_each_error():
    harness = Harness(url=URL, reach=EgressRules(deny=("127.0.0.1/32",)))
    results = harness.attempt()
    broker = harness.broker()
    broker.accept_login()
    broker.send_method(spec.Connection.Close(530, "NOT_ALLOWED - no vhost", 0, 0), 0)
    broker.protocol.connectionLost(Failure(ConnectionLost()))
    refuse_connection(harness)
    assert (kinds(results), hosts(harness)) == (["misplaced"], [2, 3])
    reasons = results[0].reason.split("; ")
    assert reasons[0] == "127.0.0.2:5673: NOT_ALLOWED - no vhost"
    assert "blocked by egress.deny" in reasons[1]
    assert reasons[2].startswith("127.0.0.3:5672: ")


def test_abort_during_failover_tries_no_further_host():
    harness = Harness(url=URL)
    results = harness.attempt()
    refuse_connection(harness)
    harness.sender.abort()
    assert (kinds(results), hosts(harness)) == (["stopped"], [1, 2])
    assert not harness.reactor.getDelayedCalls()


def test_nothing_is_published_if_leadership_ends_during_failover():
    harness = Harness(url=URL)
    results = harness.attempt()
    refuse_connection(harness)
    harness.is_leader = False
    assert harness.broker().open().published() == []
    assert kinds(results) == ["fenced"]


@pytest.mark.parametrize(("url", "version"), [(URL, 3), ("amqp://a/b,c", 2)])
def test_several_hosts_require_log_format_3(url, version):
    define = ApplyConfig("a", bytes(32), (), (consumer("c", url=url),), None)
    assert required_log_format(define)[0] == version
