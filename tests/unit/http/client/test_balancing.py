"""The pool over several instances: choice, failover, recovery, and what may be sent twice."""

from __future__ import annotations

import random
from collections import Counter
from itertools import count, pairwise

import pytest
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.error import ConnectError
from twisted.internet.task import Clock, deferLater
from twisted.logger import capturedLogs, formatEvent
from twisted.python.failure import Failure

from crowd.http.client.balancer import DNS_EXPIRY_S, DNS_REFRESH_S
from crowd.http.client.buffered_exchange import BufferedExchange
from crowd.http.client.dial import ATTEMPT_DELAY_S
from crowd.http.client.duplex import EventStreamExchange, UnstoredRequestExchange
from crowd.http.client.endpoint import CONNECT_TIMEOUT_S, NamedServer
from crowd.http.client.failure import FailureKind, InstanceDownError
from crowd.http.client.instance import (
    FAILING_AVOID_S,
    SERVER_ERRORS_MAX,
    SHARED_ERRORS_MAX,
    SLOW_START_S,
    UNREACHABLE_AVOID_S,
)
from crowd.http.client.pool import WRITE_IDLE_MAX_S, Pool
from crowd.model.errors import AttemptFailedError
from tests.unit.http.client.test_buffered_exchange import Transport

TIMEOUT_S = 8.0
LATENCY_S = 0.05
EVENTS = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"


class Socket(Transport):
    """The server's end of a connection."""

    disconnecting = False
    has_unread_close = False

    def __init__(self, server):
        super().__init__()
        self.server = server
        self.served = 0

    def getHandle(self):  # noqa: N802
        return self

    def recv(self, _size, _flags):
        if not self.has_unread_close:
            raise BlockingIOError
        return b""

    def writeSequence(self, parts):  # noqa: N802
        self.server.receive(self, b"".join(parts))

    def pauseProducing(self): ...  # noqa: N802

    def resumeProducing(self): ...  # noqa: N802


class Server:
    """One instance of a service. `mode` is a status to respond with, or how it fails.

    - "refuse" and "blackhole": no connection is made.
    - "hang" and "crash": it reads a request, and never responds or closes the connection.
    - "reload": it closes a used connection without reading the next request.
    """

    def __init__(self, clock, authority):
        self.clock, self.authority = clock, authority
        self.mode = 200
        self.requests, self.sockets = [], []
        self.dials = 0

    def connect(self, factory):
        self.dials += 1
        connecting = Deferred()

        def finish():
            if connecting.called:
                return
            if self.mode == "refuse":
                connecting.errback(ConnectError(111))
                return
            socket = Socket(self)
            self.sockets.append(socket)
            socket.protocol = factory.buildProtocol(None)
            socket.protocol.makeConnection(socket)
            connecting.callback(socket.protocol)

        if self.mode != "blackhole":
            self.clock.callLater(0, finish)
        return connecting

    def receive(self, socket, request):
        mode = self.mode
        if mode == "refuse" or (mode == "reload" and socket.served):
            self._later(socket, socket.lose)
            return
        socket.served += 1
        self.requests.append(request)
        if mode == "crash":
            self._later(socket, socket.lose)
        elif request.startswith(b"GET /events"):
            self._later(socket, socket.answer, EVENTS)
        elif mode != "hang":
            status = mode if isinstance(mode, int) else 200
            self._later(
                socket, socket.answer, b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % status
            )

    def _later(self, socket, action, *arguments):
        self.clock.callLater(LATENCY_S, lambda: socket.aborted or action(*arguments))


class Service:
    """A pool over `size` servers. With `named`, they are the addresses of one host name."""

    def __init__(self, size=3, *, named=False, **pool_options):
        self.clock = Clock()
        self.servers = [Server(self.clock, f"10.0.0.{n}:80") for n in range(1, size + 1)]
        self.dns = self.servers[:]
        self.lookups = 0
        servers = NamedServer("api:80", self._resolve) if named else self.servers
        self.pool = Pool(self.clock, servers, TIMEOUT_S, secure=False, **pool_options)
        self.results = []
        self._numbers = count()

    def _resolve(self):
        self.lookups += 1
        if isinstance(self.dns, Deferred):
            return self.dns
        error = AttemptFailedError(FailureKind.CONNECT, "api: DNS lookup failed")
        return succeed(self.dns) if self.dns else fail(error)

    def send(self, method=b"GET", *, delivery=False, is_retry=False):
        head = b"%b /%d HTTP/1.1\r\nHost: first\r\n\r\n" % (method, next(self._numbers))
        exchange = (BufferedExchange if delivery else UnstoredRequestExchange)(head, b"")
        if delivery:
            exchange.is_repeatable, exchange.is_retry = method != b"POST", is_retry
        return self.pool.request(method, b"", None, exchange).addBoth(self.results.append)

    def call(self, method=b"GET", **options):
        """Send a request, and return its status or kind of failure."""
        done = self.send(method, **options)
        while not done.called:
            self.clock.advance(LATENCY_S)
        return outcome(self.results[-1])

    def open_stream(self):
        self.pool.send(EventStreamExchange(b"GET /events HTTP/1.1\r\nHost: first\r\n\r\n", b""))
        self.wait(3 * LATENCY_S)

    def wait(self, seconds):
        self.clock.pump([LATENCY_S] * round(seconds / LATENCY_S))

    @property
    def counts(self):
        return [len(server.requests) for server in self.servers]

    @property
    def in_flight(self):
        return [status.in_flight for status in self.pool.balancer.statuses()]

    def spread(self, requests):
        """Send `requests` in rounds of six; return how many each server received."""
        before = self.counts
        for _ in range(requests // 6):
            for _ in range(6):
                self.send()
            self.wait(3 * LATENCY_S)
        return [now - then for then, now in zip(before, self.counts, strict=True)]

    @property
    def states(self):
        return [status.state for status in self.pool.balancer.statuses()]


def outcome(result):
    return result.value.kind if isinstance(result, Failure) else result.code


# --- Choice ---


@pytest.mark.parametrize("named", [False, True])
def test_idle_instances_take_turns(named):
    service = Service(named=named)
    assert [service.call() for _ in range(9)] == [200] * 9
    assert service.counts == [3, 3, 3]
    assert [server.dials for server in service.servers] == [1, 1, 1]


def test_instance_with_fewest_requests_in_flight_is_chosen():
    service = Service()
    service.servers[0].mode = "hang"
    service.send()
    assert [service.call() for _ in range(20)] == [200] * 20
    assert service.counts == [1, 10, 10]
    assert [each.in_flight for each in service.pool.balancer.statuses()] == [1, 0, 0]


def service_with_streams_on_two_of_three_instances():
    service = Service()
    service.servers[2].mode = "refuse"
    for _ in range(20):
        service.open_stream()
    service.servers[2].mode = 200
    service.wait(UNREACHABLE_AVOID_S[1])
    service.spread(6)
    service.wait(SLOW_START_S)
    assert service.in_flight == [10, 10, 0]
    return service


def test_open_streams_are_no_load_for_other_requests():
    assert service_with_streams_on_two_of_three_instances().spread(30) == [10, 10, 10]


def test_new_stream_goes_to_the_instance_with_fewest_streams():
    service = service_with_streams_on_two_of_three_instances()
    for _ in range(10):
        service.open_stream()
        service.call()
    assert service.in_flight == [10, 10, 10]


@pytest.mark.parametrize("end", ["complete", "lost"])
def test_ended_stream_does_not_hide_later_load(end):
    service = Service(2)
    service.open_stream()
    (socket,) = service.servers[0].sockets
    socket.answer(b"0\r\n\r\n") if end == "complete" else socket.lose()
    service.servers[0].mode = "hang"
    for _ in range(6):
        service.send()
        service.wait(3 * LATENCY_S)
    assert service.in_flight == [1, 0]


def test_each_listed_server_gets_its_own_host_header():
    service = Service(2, host_headers=[b"first", b"second:81"])
    service.servers[0].mode = "crash"
    assert service.call() == 200
    assert [server.requests for server in service.servers] == [
        [b"GET /0 HTTP/1.1\r\nHost: first\r\n\r\n"],
        [b"GET /0 HTTP/1.1\r\nHost: second:81\r\n\r\n"],
    ]


# --- Failover ---


@pytest.mark.parametrize("mode", ["refuse", "blackhole"])
@pytest.mark.parametrize("method", [b"GET", b"POST"])
def test_unsent_request_moves_to_the_next_instance(method, mode):
    service = Service()
    service.servers[0].mode = service.servers[1].mode = mode
    assert service.call(method) == 200
    assert service.clock.seconds() < 3 * ATTEMPT_DELAY_S
    assert service.counts == [0, 0, 1]
    assert service.states == ["down", "down", "up"]


def test_error_names_each_instance_when_all_fail():
    service = Service(2)
    service.servers[0].mode, service.servers[1].mode = "refuse", "blackhole"
    assert service.call() == "connect"
    assert service.clock.seconds() <= CONNECT_TIMEOUT_S + 1
    error = service.results[0].value
    assert error.detail == "10.0.0.1:80: Connection refused; 10.0.0.2:80: connection timed out"
    assert not isinstance(error, InstanceDownError)


def test_instances_that_are_down_are_tried_if_no_other_is_left():
    service = Service()
    for server, mode in zip(service.servers, ["hang", "refuse", "refuse"], strict=True):
        server.mode = mode
    service.call()
    service.servers[2].mode = 200
    assert service.call(b"POST") == 200
    assert service.counts == [1, 0, 1]


@pytest.mark.parametrize("mode", ["hang", "crash"])
@pytest.mark.parametrize("method", [b"GET", b"HEAD", b"OPTIONS"])
def test_safe_request_is_resent_to_another_instance(method, mode):
    service = Service()
    service.servers[0].mode = mode
    assert service.call(method) == 200
    assert service.counts == [1, 1, 0]


@pytest.mark.parametrize(("mode", "kind"), [("hang", "timeout"), ("crash", "broken")])
def test_request_that_harms_instances_is_resent_only_once(mode, kind):
    service = Service()
    for server in service.servers:
        server.mode = mode
    assert service.call() == kind
    assert service.counts == [1, 1, 0]


@pytest.mark.parametrize(("mode", "kind"), [("hang", "timeout"), ("crash", "broken")])
@pytest.mark.parametrize("method", [b"POST", b"PATCH", b"PUT", b"DELETE"])
def test_unrepeatable_request_is_never_resent(method, mode, kind):
    service = Service()
    service.servers[0].mode = mode
    assert service.call(method) == kind
    assert service.counts == [1, 0, 0]
    assert isinstance(service.results[0].value, InstanceDownError)


def test_failed_resend_still_reports_that_the_request_may_have_arrived():
    service = Service(2)
    service.servers[0].mode, service.servers[1].mode = "hang", "refuse"
    assert service.call() == "timeout"


def test_delivery_attempt_ends_at_its_timeout():
    """Ordering and the leader's lease rely on that limit. The scheduler retries."""
    service = Service()
    service.servers[0].mode = "hang"
    assert service.call(b"PUT", delivery=True) == "timeout"
    assert service.clock.seconds() <= TIMEOUT_S + 1
    assert service.call(b"PUT", delivery=True) == 200


@pytest.mark.parametrize("mode", ["refuse", "crash"])
def test_lease_is_checked_again_on_the_next_instance(mode):
    service = Service(2, may_send=lambda: not service.servers[1].dials)
    service.servers[0].mode = mode
    assert service.call(b"PUT", delivery=True) == "fenced"
    assert service.counts[1] == 0


def test_cancelling_stops_every_connection_attempt():
    service = Service()
    for server in service.servers:
        server.mode = "blackhole"
    request = service.send()
    service.wait(1.5 * ATTEMPT_DELAY_S)
    request.cancel()
    service.wait(TIMEOUT_S)
    assert [server.dials for server in service.servers] == [1, 1, 0]
    assert [each.in_flight for each in service.pool.balancer.statuses()] == [0, 0, 0]
    assert service.states == ["unknown"] * 3


# --- Deploys ---


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("delivery", [False, True])
def test_closing_connections_fail_no_request(size, delivery):
    service = Service(size)
    for server in service.servers:
        server.mode = "reload"
    methods = [b"GET", b"POST", b"GET", b"GET", b"POST", b"POST", b"PUT"] * 3
    assert [service.call(each, delivery=delivery) for each in methods] == [200] * len(methods)
    assert sum(service.counts) == len(methods)
    assert service.states == ["up"] * size


def test_unrepeatable_request_has_its_own_connection_and_asks_to_close_it():
    service = Service(1)
    server = service.servers[0]
    assert [service.call(each) for each in (b"GET", b"POST", b"GET")] == [200] * 3
    assert [(each.served, each.aborted) for each in server.sockets] == [(2, False), (1, True)]
    assert server.requests[1] == b"POST /1 HTTP/1.1\r\nHost: first\r\nConnection: close\r\n\r\n"


def test_keepalive_writes_share_a_recent_connection_with_reads():
    service = Service(1, keepalive=True)
    server = service.servers[0]
    assert [service.call(each) for each in (b"POST", b"GET", b"PUT", b"POST")] == [200] * 4
    assert [(each.served, each.aborted) for each in server.sockets] == [(4, False)]
    assert not any(b"Connection" in each for each in server.requests)


def test_keepalive_write_replaces_a_connection_that_was_idle_for_longer():
    service = Service(1, keepalive=True)
    for _ in range(3):
        assert service.call(b"POST") == 200
        service.wait(WRITE_IDLE_MAX_S + LATENCY_S)
    assert [each.aborted for each in service.servers[0].sockets] == [True, True, False]


@pytest.mark.parametrize("sign", ["has_unread_close", "disconnecting"])
def test_keepalive_write_is_not_sent_on_a_connection_that_is_known_to_be_closed(sign):
    service = Service(1, keepalive=True)
    service.call(b"POST")
    setattr(service.servers[0].sockets[0], sign, True)
    assert service.call(b"POST") == 200
    assert [each.served for each in service.servers[0].sockets] == [1, 1]


@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize(("mode", "kind"), [("hang", "timeout"), ("crash", "broken")])
@pytest.mark.parametrize("method", [b"POST", b"PATCH", b"PUT", b"DELETE"])
def test_write_on_a_reused_connection_is_never_resent(method, mode, kind, size):
    service = Service(size, keepalive=True)
    for _ in range(size):
        service.send(method)
    service.wait(2 * LATENCY_S)
    service.servers[0].mode = mode
    assert service.call(method) == kind
    assert (sum(service.counts), service.servers[0].dials) == (size + 1, 1)
    assert ("`keepalive = false`" in service.results[-1].value.detail) == (mode == "crash")


# --- Avoidance and recovery ---


def test_hung_instance_gets_one_probe_at_growing_intervals():
    service = Service(2)
    hung, probes_s = service.servers[0], [0.0]
    hung.mode = "hang"
    service.call()
    while service.clock.seconds() < 600:
        before = len(hung.requests)
        service.send()
        service.wait(1)
        probes_s += [service.clock.seconds()] * (len(hung.requests) - before)
    pauses_s = [b - a - TIMEOUT_S for a, b in pairwise(probes_s)]
    assert pauses_s == sorted(pauses_s, key=round)
    assert (pauses_s[0], pauses_s[-1]) == pytest.approx(FAILING_AVOID_S, abs=2)
    assert {outcome(each) for each in service.results} == {200}


def test_recovered_instance_gets_its_share_gradually():
    service = Service(2)
    service.servers[0].mode = "refuse"
    service.call()
    service.servers[0].mode = 200
    service.wait(UNREACHABLE_AVOID_S[0])
    service.call()
    assert service.states == ["recovering", "up"]
    shares = []
    for _ in range(3):
        before = service.counts[0]
        for _ in range(20):
            service.send()
        service.wait(SLOW_START_S / 2)
        shares.append(service.counts[0] - before)
    assert shares[0] <= 2 < shares[1] < shares[2] == 10
    assert service.states == ["up", "up"]


def test_instance_that_responds_only_with_server_errors_is_avoided():
    service = Service(2)
    service.servers[0].mode = 503
    assert Counter(service.call() for _ in range(30))[503] == SERVER_ERRORS_MAX
    assert service.pool.balancer.statuses()[0].last_error == "responded 503"


@pytest.mark.parametrize(("size", "avoided_max"), [(2, 1), (3, 1), (5, 1), (6, 2)])
def test_broken_endpoint_removes_at_most_a_third_of_the_instances(size, avoided_max):
    for errors in range(5 * size):
        service = Service(size)
        for server in service.servers:
            server.mode = 500
        for _ in range(errors):
            service.call()
        for server in service.servers:
            server.mode = 200
        assert service.spread(24).count(0) <= avoided_max, errors


def test_endpoint_that_fails_a_fifth_of_the_requests_removes_no_instance():
    service, rng = Service(2), random.Random(1)
    for _ in range(1_000):
        status = 500 if rng.random() < 0.2 else 200
        for server in service.servers:
            server.mode = status
        service.call()
    assert service.counts == [500, 500]


def test_broken_instance_is_avoided_although_an_endpoint_is_broken_too():
    service = Service(2)
    broken, working = service.servers
    broken.mode = 503
    statuses = Counter()
    for number in range(100):
        working.mode = 500 if number % 3 == 0 else 200
        statuses[service.call()] += 1
    assert SERVER_ERRORS_MAX <= statuses[503] <= SHARED_ERRORS_MAX


def test_unreachable_instances_do_not_raise_the_limit_on_removals():
    service = Service(6)
    for server, mode in zip(service.servers, [500, "refuse"] * 3, strict=True):
        server.mode = mode
    for _ in range(9):
        service.call()
    for server in service.servers[::2]:
        server.mode = 200
    assert service.spread(12)[::2].count(0) == 1


def test_instance_that_fails_later_takes_the_place_of_the_removed_one():
    """In a rolling deploy, each instance responds 503 in turn."""
    service = Service(2)
    for restarting, other in (service.servers, service.servers[::-1]):
        restarting.mode, other.mode = 503, 200
        assert Counter(service.call() for _ in range(20))[503] == SERVER_ERRORS_MAX


def test_failing_instance_beyond_the_limit_is_still_reported_as_down():
    service = Service()
    service.servers[0].mode = service.servers[1].mode = 500
    service.spread(30)
    assert service.states == ["down", "down", "up"]


@pytest.mark.parametrize("mode", ["hang", "crash"])
def test_instance_with_server_errors_is_preferred_to_one_that_does_not_respond(mode):
    service = Service(2)
    silent, working = service.servers
    silent.mode, working.mode = mode, 500
    service.call(b"POST")
    assert [service.call(b"POST") for _ in range(10)] == [500] * 10
    assert service.states == ["down", "down"]
    working.mode = 200
    assert service.call(b"POST") == 200
    assert service.counts == [1, 11]


def test_safe_request_is_resent_to_an_instance_with_server_errors():
    service = Service(2)
    service.servers[0].mode = 500
    assert service.call() == 500
    service.servers[0].mode, service.servers[1].mode = 200, "hang"
    assert service.call() == 200


@pytest.mark.parametrize("mode", ["hang", "crash"])
def test_error_and_log_name_the_instance_that_failed(mode):
    service = Service(name="consumer api")
    service.call()
    service.servers[1].mode = mode
    with capturedLogs() as events:
        service.call(b"POST")
    assert service.results[-1].value.address == "10.0.0.2:80"
    assert formatEvent(events[0]).startswith("consumer api: 10.0.0.2:80 is down")


def test_state_is_unknown_until_an_instance_has_been_used():
    service = Service(2)
    service.call()
    assert service.states == ["up", "unknown"]


def test_one_slow_request_does_not_mark_a_responsive_instance_as_down():
    service = Service(2)
    service.servers[0].mode = "hang"
    service.send(b"POST")
    service.wait(1)
    service.servers[0].mode = 200
    for _ in range(4):
        service.send()
    service.wait(TIMEOUT_S)
    assert outcome(service.results[-1]) == "timeout"
    assert not isinstance(service.results[-1].value, InstanceDownError)
    assert service.states == ["up", "up"]


def test_failure_is_not_isolated_once_every_instance_has_failed():
    service = Service()
    for server in service.servers:
        server.mode = "hang"
    for _ in range(8):
        service.call(b"POST")
    isolated = [isinstance(each.value, InstanceDownError) for each in service.results]
    assert isolated == [True, True] + [False] * 6


# --- Host names ---


def test_ip_version_on_which_the_service_does_not_listen_is_unused_not_down():
    service = Service(2, named=True)
    service.servers[0].authority, service.servers[0].mode = "[::1]:80", "refuse"
    assert [service.call(b"POST") for _ in range(5)] == [200] * 5
    assert service.servers[0].dials == 1
    assert service.states == ["unused", "up"]


def test_addresses_are_refreshed_without_losing_their_health():
    service = Service(named=True)
    service.dns = service.servers[:2]
    service.servers[0].mode = "hang"
    assert service.call() == 200
    service.dns = [service.servers[0], service.servers[2]]
    service.wait(DNS_REFRESH_S - TIMEOUT_S)
    assert [service.call() for _ in range(4)] == [200] * 4
    assert (service.counts, service.lookups) == ([1, 1, 4], 2)


def test_name_is_resolved_again_when_all_its_addresses_refuse():
    service = Service(2, named=True)
    service.dns = service.servers[:1]
    service.call(b"POST")
    service.dns, service.servers[0].mode = service.servers[1:], "refuse"
    assert service.call(b"POST") == 200


@pytest.mark.parametrize("hangs", [False, True])
def test_addresses_outlive_a_dns_failure_only_briefly(hangs):
    service = Service(1, named=True)
    service.call()
    service.dns = Deferred() if hangs else []
    service.wait(DNS_EXPIRY_S - 1)
    assert service.call() == 200
    service.wait(1)
    assert service.call() == "connect"
    if not hangs:
        (status,) = service.pool.balancer.statuses()
        assert (status.address, status.state) == ("api:80", "down")
        assert status.last_error == service.results[-1].value.detail == "api: DNS lookup failed"


def test_hung_instance_is_not_chosen_because_its_name_resolves_first():
    service = Service(2)
    hung, healthy = service.servers
    names = [
        NamedServer("a:80", lambda: succeed([hung])),
        NamedServer("b:80", lambda: deferLater(service.clock, LATENCY_S, lambda: [healthy])),
    ]
    service.pool = Pool(service.clock, names, TIMEOUT_S, secure=False)
    hung.mode = "hang"
    for _ in range(2):  # until it is avoided for longer than the addresses are cached
        assert service.call() == 200
        service.wait(DNS_EXPIRY_S)
    assert service.call(b"POST") == 200


# --- Random faults ---


@pytest.mark.parametrize("keepalive", [False, True])
@pytest.mark.parametrize("seed", range(12))
def test_random_faults_never_repeat_a_post_or_leak_a_connection(seed, keepalive):
    rng = random.Random(seed)
    service = Service(
        rng.randint(1, 4),
        named=seed % 2 == 0,
        concurrency_max=rng.choice([4, 500]),
        keepalive=keepalive,
    )
    modes = [200, 200, 200, 500, "refuse", "blackhole", "hang", "crash", "reload"]
    requests = []
    for _ in range(300):
        if rng.random() < 0.1:
            rng.choice(service.servers).mode = rng.choice(modes)
        if rng.random() < 0.03:
            service.dns = rng.sample(service.servers, rng.randint(0, len(service.servers)))
        requests.append(service.send(rng.choice([b"GET", b"POST"]), delivery=rng.random() < 0.5))
        if rng.random() < 0.05:
            rng.choice(requests[-10:]).cancel()
        service.wait(rng.choice([0, 0, 0.05, 1]))
    while len(service.results) < len(requests):
        assert service.clock.getDelayedCalls(), "a request never ended"
        service.clock.advance(0.5)
    received = Counter(
        request.partition(b" HTTP")[0] for server in service.servers for request in server.requests
    )
    assert all(times <= (1 if line.startswith(b"POST") else 2) for line, times in received.items())
    service.wait(TIMEOUT_S)
    assert not service.clock.getDelayedCalls()
    assert not any(each.in_flight for each in service.pool.balancer.statuses())


@pytest.mark.parametrize("mode", [503, "hang"])
def test_retry_is_no_probe_while_another_instance_is_healthy(mode):
    service = Service(2)
    service.servers[0].mode = mode
    for _ in range(2 * SERVER_ERRORS_MAX):
        service.call(b"POST", delivery=True)
    for _ in range(3):
        service.clock.advance(FAILING_AVOID_S[1])
        assert service.call(b"POST", delivery=True, is_retry=True) == 200
    assert service.call(b"POST", delivery=True) != 200  # a new message is still a probe


def test_retries_find_a_recovered_instance_once_the_other_fails():
    service = Service(2)
    service.servers[0].mode = 503
    for _ in range(2 * SERVER_ERRORS_MAX):
        service.call(delivery=True)
    service.servers[0].mode, service.servers[1].mode = 200, 503
    service.clock.advance(FAILING_AVOID_S[1])
    assert [service.call(delivery=True, is_retry=True) for _ in range(2)] == [503, 200]
