"""Runs each row of the table in `crowd.waiting`, from a client's request to the ledger.

Three real engines, dispatchers and HTTP servers run in virtual time. Only the senders are fakes.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ConnectionLost
from twisted.python.failure import Failure

import crowd.waiting
from crowd.config.loader import from_text
from crowd.delivery.dispatcher import Dispatcher
from crowd.delivery.scheduling.outcome import AttemptFailure, ConsumerResponse
from crowd.delivery.scheduling.redirect import Redirect, RedirectMeaning
from crowd.delivery.waiting_hooks import TOO_LARGE
from crowd.http.client.failure import FailureKind
from crowd.http.server.listener import HTTPChannelFactory
from crowd.model.command import PauseOrResumeConsumer
from crowd.model.message import Position
from crowd.node.engine_adapters import LocalMessageLog
from crowd.producers.ingress import RequestHandlerDependencies, RouterBuilder, per_process_limits
from crowd.producers.proxy.upstream import UpstreamRegistry
from crowd.waiting.client import ConsumerResponseRelay
from crowd.waiting.policy import waiting_hooks
from crowd.waiting.registry import DRAIN_S, RELEASE_TIMEOUT_S, WaitingClientRegistry
from crowd.waiting.table import WaiterTable
from tests.unit.producers.conftest import Producer
from tests.unit.replica.cluster import Cluster

WAIT_S = 3
API_BODY = b"from the API"
CONFIGURATION = """
[node]
directory = "/data"

[[route]]
path = "/orders"
wait = "{wait_s} s"
{route}

[[consumer]]
name = "api"
url = "http://127.0.0.1:8080"
{consumer}
"""
HEADERS = {"upstream": b"", "prefer": b"Prefer: wait=9\r\n", "conditional": b'If-Match: "1"\r\n'}
UNDELIVERABLE = AttemptFailure(FailureKind.UNDELIVERABLE, "invalid")
NOT_IDEMPOTENT = "idempotent = false"
BATCH = 'batch = { format = "ndjson", count = 2, linger = "10 ms" }'
AUDIT = '[[consumer]]\nname = "audit"\nurl = "http://127.0.0.1:8081"'


class Row(NamedTuple):
    wait: str
    result: str
    client_gets: str
    state: str
    log_records: str


def table_rows():
    lines = [line for line in crowd.waiting.__doc__.splitlines() if line.startswith("|")]
    return [Row(*map(str.strip, line.strip("|").split("|"))) for line in lines[2:]]


class FakeSender:
    """Returns `results` in turn and repeats the last. A Deferred is returned as it is."""

    def __init__(self, results):
        self._results = list(results)

    def attempt(self, message, metadata):
        result = self._results.pop(0) if len(self._results) > 1 else self._results[0]
        return result if isinstance(result, Deferred) else succeed(result)

    def attempt_batch(self, items):
        return self.attempt(*items[0]).addCallback(lambda result: [result] * len(items))

    def close(self):
        pass

    def abort(self):
        for result in self._results:
            if isinstance(result, Deferred) and not result.called:
                result.callback(AttemptFailure(FailureKind.STOPPED, "stopping"))


class Site:
    """A cluster in front of an API that returns `results`. Clients connect to a follower."""

    def __init__(self, wait, *results, route="", consumer="", wait_s=WAIT_S, first_format=None):
        route += '\nresponse_from = "upstream"' if wait == "upstream" else ""
        text = CONFIGURATION.format(wait_s=wait_s, route=route, consumer=consumer)
        self._configuration = configuration = from_text(text, "/")
        self._headers = HEADERS[wait]
        self._senders = {"api": FakeSender(results), "audit": FakeSender([ConsumerResponse(200)])}
        self.cluster = cluster = Cluster(first_format=first_format)
        cluster.definitions = configuration.routes, configuration.consumers
        cluster.start().run(4)
        self.leader, self.follower = cluster.engines[cluster.leader], cluster.followers[0]
        self.registries, self.dispatchers = {}, {}
        self._servers = {
            name: self._serve(name, engine) for name, engine in cluster.engines.items()
        }
        cluster.run(1)

    def _serve(self, name, engine):
        clock, waiters, configuration = self.cluster.clock, WaiterTable(), self._configuration
        dispatcher = Dispatcher(
            clock, self.cluster.rng, engine.ledger, engine, lambda each: self._senders[each.name],
            waiting_hooks(waiters), lambda: False, self.cluster.fatal.append,
        )  # fmt: skip
        engine.applied_hooks.append(dispatcher.on_entries_applied)
        if engine is self.leader:
            dispatcher.start_delivering()
        registry = WaitingClientRegistry(clock, engine, waiters)
        registry.configure(configuration)
        self.registries[name], self.dispatchers[name] = registry, dispatcher
        log = LocalMessageLog(engine)
        backend = RequestHandlerDependencies(log, log, partial(ConsumerResponseRelay, registry))
        routes = RouterBuilder(backend, UpstreamRegistry(clock, 1, b"node"))
        router = routes.build_router(configuration)
        return HTTPChannelFactory(clock, router, per_process_limits(configuration), lambda: 0)

    def post(self, run_s=0.3, node=None, *, waits=True, headers=b"Host: shop.test"):
        """Send the write from a new client. A second call is a retry with the same key."""
        self.client = Producer(self._servers[node or self.follower].buildProtocol(None))
        self.client.send(
            b"POST /orders HTTP/1.1\r\n%b\r\nIdempotency-Key: 1\r\n%b"
            b"Content-Length: 3\r\n\r\npen" % (headers, self._headers if waits else b"")
        )
        self.cluster.run(run_s)
        return self

    def disconnect(self):
        self.client.channel.connectionLost(Failure(ConnectionLost()))
        self.cluster.run(0.1)

    def observe(self):
        """Return the table's last three columns, once every wait has ended."""
        cluster = self.cluster
        until_s = cluster.clock.seconds() + WAIT_S + RELEASE_TIMEOUT_S
        cluster.run_until(lambda: self.client.responses or cluster.clock.seconds() > until_s)
        cluster.run(0.5)
        assert not cluster.fatal
        ledger, position = self.leader.ledger, Position(1)
        assert ledger.last_position == position
        logged = ledger.final_outcome(ledger.consumer_id("api"), position) or "pending"
        answers = self.client.responses
        self.post(node=cluster.leader)
        is_key_freed = ledger.last_position > position
        if logged == "rejected":
            assert is_key_freed
        elif is_key_freed:
            logged += ", key freed"
        if not answers:
            return "nothing", "", logged
        (answer,) = answers
        source = "API's" if answer.body == API_BODY else "crowd's"
        return f"{source} {answer.status}", answer.fields[b"crowd-state"].decode(), logged


def response(status, **fields):
    return ConsumerResponse(status, headers_and_body=((), API_BODY), **fields)


def plain(*results, consumer=""):
    return lambda wait: Site(wait, *results, consumer=consumer).post()


def never_responds(consumer=""):
    return lambda wait: Site(wait, Deferred(), consumer=consumer).post()


def rejected_after_a_200(wait):
    site = Site(wait, attempt := Deferred()).post(WAIT_S + 0.5)
    assert site.client.statuses == [200]
    site.post()
    attempt.callback(response(422))
    return site


def rejected_after_another_delivery(wait):
    site = Site(wait, attempt := Deferred(), consumer=AUDIT).post()
    site.disconnect()
    ledger = site.leader.ledger
    site.cluster.run_until(lambda: ledger.is_settled(ledger.consumer_id("audit"), Position(1)))
    site.post()
    attempt.callback(response(422))
    return site


def rejected_with_an_old_member(wait):
    site = Site(wait, response(422), first_format=2)
    site.leader.formats.record_peer_format(site.cluster.followers[1], 2)
    return site.post()


def after_the_client_left(status):
    def run(wait):
        site = Site(wait, attempt := Deferred(), response(status)).post()
        site.disconnect()
        attempt.callback(response(status))
        return site

    return run


def rejected_after_the_wait(consumer=""):
    def run(wait):
        site = Site(wait, attempt := Deferred(), response(422), consumer=consumer)
        site.post(WAIT_S + 0.5)
        attempt.callback(response(422))
        return site

    return run


def responds_while_the_node_stops(wait):
    site = Site(wait, attempt := Deferred(), wait_s=30).post()
    site.registries[site.follower].start_graceful_shutdown()
    site.cluster.run(DRAIN_S - 1)
    attempt.callback(response(201))
    return site


def stored_while_the_node_stops(wait):
    site = Site(wait, response(201))
    site.registries[site.follower].start_graceful_shutdown()
    return site.post()


def node_stops(consumer=""):
    def run(wait):
        site = Site(wait, Deferred(), consumer=consumer, wait_s=30).post()
        site.registries[site.follower].start_graceful_shutdown()
        site.cluster.run(DRAIN_S)
        return site

    return run


def leader_stops(wait):
    site = Site(wait, Deferred(), consumer=NOT_IDEMPOTENT, wait_s=30).post()
    site.dispatchers[site.cluster.leader].stopService()
    return site


def next_leader_responds(wait):
    site = Site(wait, Deferred(), response(201), wait_s=30).post()
    cluster, old = site.cluster, site.cluster.leader
    stopped = site.dispatchers[old].stopService()
    cluster.run_until(lambda: stopped.called)
    cluster.run(0.1)
    cluster.crash(old)
    cluster.run(4)
    site.leader = cluster.engines[cluster.leader]
    site.dispatchers[cluster.leader].start_delivering()
    return site


def dead_before_the_duplicate(wait):
    site = Site(wait, ConsumerResponse(422), consumer="on_status.dead_letter = [422]")
    assert site.post(waits=False).client.statuses == [200]
    return site.post()


def leader_unreachable(wait):
    site = Site(wait, Deferred()).post()
    site.cluster.wires.partition(site.follower)
    return site


SCENARIOS = {
    **{str(status): plain(response(status)) for status in (201, 412, 422, 429, 500)},
    "303 after a write": plain(response(303, redirect=Redirect(RedirectMeaning.PROBABLE_SUCCESS))),
    "201, too large to keep": plain(ConsumerResponse(201, unavailable_reason=TOO_LARGE)),
    "422, too large to keep": plain(ConsumerResponse(422, unavailable_reason=TOO_LARGE)),
    "201, to a batch": plain(ConsumerResponse(201), consumer=BATCH),
    "422, to a batch": plain(ConsumerResponse(422), consumer=BATCH),
    "422, before this duplicate came": dead_before_the_duplicate,
    "422, the write had got a 200": rejected_after_a_200,
    "422, another consumer has it": rejected_after_another_delivery,
    "422, a member is too old": rejected_with_an_old_member,
    "422, the client has left": after_the_client_left(422),
    "429, the client has left": after_the_client_left(429),
    "422, after a 200": rejected_after_the_wait(),
    "422, after a 504": rejected_after_the_wait(NOT_IDEMPOTENT),
    "201, while the node stops": responds_while_the_node_stops,
    "201, stored while the node stops": stored_while_the_node_stops,
    "201, from the next leader": next_leader_responds,
    "none, node stops": node_stops(),
    "none, node stops, not idempotent": node_stops(NOT_IDEMPOTENT),
    "none, leader stops, not idempotent": leader_stops,
    "500, and 201 to a retry": plain(response(500), response(201)),
    "500, not idempotent": plain(response(500), consumer=NOT_IDEMPOTENT),
    "timeout, not idempotent": plain(
        AttemptFailure(FailureKind.TIMEOUT, "slow"), consumer=NOT_IDEMPOTENT
    ),
    "no connection": plain(AttemptFailure(FailureKind.CONNECT, "refused")),
    "cannot be sent": plain(UNDELIVERABLE),
    "cannot be sent, in a batch": plain(UNDELIVERABLE, consumer=BATCH),
    "none in time": never_responds(),
    "none in time, not idempotent": never_responds(NOT_IDEMPOTENT),
    "none in time, leader unreachable": leader_unreachable,
    "none, the filter excludes it": never_responds('filter = { "header:X-Shop" = "a" }'),
}


@pytest.mark.parametrize("row", table_rows(), ids=lambda row: f"{row.wait}: {row.result}")
def test_client_and_log_get_what_the_table_says(row):
    site = SCENARIOS[row.result](row.wait)
    assert site.observe() == (row.client_gets, row.state, row.log_records)


@pytest.mark.parametrize("reason", ["slow", "s" * 5000], ids=["short", "long"])
def test_dead_letter_says_that_the_write_may_have_been_processed(reason):
    site = Site("upstream", AttemptFailure(FailureKind.TIMEOUT, reason), consumer=NOT_IDEMPOTENT)
    site.post(1.0)
    (letter,) = site.leader.ledger.dead_letters.values()
    assert letter.detail.startswith("timeout: s")
    assert "may have been processed" in letter.detail


def test_every_scenario_has_a_row():
    assert {row.result for row in table_rows()} == SCENARIOS.keys()


@pytest.mark.parametrize("wait", HEADERS)
@pytest.mark.parametrize("has_left", [False, True])
def test_401_for_crowds_own_credentials_is_retried(wait, has_left):
    site = Site(wait, attempt := Deferred(), response(201)).post()
    if has_left:
        site.disconnect()
        site.cluster.run(3.5)
    attempt.callback(ConsumerResponse(401, rejects_own_credentials=True))
    site.cluster.run(10)
    ledger = site.leader.ledger
    assert not ledger.dead_letters
    assert ledger.final_outcome(ledger.consumer_id("api"), Position(1)) == "delivered"


@pytest.mark.parametrize("delay_s", [0.0, 0.4, 0.8])
def test_rejection_after_a_pause_in_a_quiet_cluster_is_retried(delay_s):
    """The client got its 200 long ago, although no later message has shown that time has passed."""
    site = Site("prefer", response(404), response(201))
    ledger = site.leader.ledger
    api = ledger.consumer_id("api")
    site.leader.try_propose(PauseOrResumeConsumer(api, "pause"))
    site.cluster.run(0.1 + delay_s)
    assert site.post(WAIT_S + 10).client.statuses == [200]
    site.leader.try_propose(PauseOrResumeConsumer(api, "resume"))
    site.cluster.run(10)
    assert not ledger.dead_letters
    assert ledger.final_outcome(api, Position(1)) == "delivered"
