# ruff: noqa: N802 - Twisted's names
"""Pass-through routes: real configuration, router, channel and pool between two fake sockets."""

from __future__ import annotations

import hashlib
import random
from functools import partial

import h11
import pytest
from twisted.internet.error import ConnectionLost
from twisted.internet.task import Clock

from crowd.config.loader import from_text
from crowd.http.long_lived import GOING_AWAY
from crowd.http.server.limits import PARSE_BYTES_MAX, HTTPServerLimits
from crowd.http.server.listener import HTTPChannelFactory
from crowd.producers.ingress import RequestHandlerDependencies, RouterBuilder
from crowd.producers.proxy.pass_through_slots import (
    ConnectionLimitKind,
    PassThroughConnectionLimiter,
)
from crowd.producers.proxy.upstream import UpstreamRegistry
from crowd.waiting.client import ConsumerResponseRelay
from tests.unit.http.client.rig import Endpoint, UpstreamSide
from tests.unit.producers.conftest import FakeMessageLog, FakeStatuses, FakeWaits, Producer

CONFIGURATION = """
[[route]]
path = "/leads"
{stored}
[[route]]
path = "/<path:rest>"
store = false
upstream = "http://api.test"
keep_host = true
{passed}
"""
KEY = f'key = [{{ name = "shop", sha256 = ["{hashlib.sha256(b"k" * 40).hexdigest()}"] }}]'
AUTHORIZED = b"Authorization: Bearer " + b"k" * 40
CORS = 'cors = { origins = ["https://shop.test"], credentials = true }'
ORIGIN = b"Origin: https://shop.test"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
CHUNKED = b"Transfer-Encoding: chunked"
EXPECT = b"Expect: 100-continue"
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
UPGRADE = (b"Connection: keep-alive, Upgrade", b"Upgrade: WebSocket")
SWITCH = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
EVENTS = (
    b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream; charset=utf-8\r\n%b\r\n\r\n" % CHUNKED
)
LARGE = 4 * PARSE_BYTES_MAX


def head(method=b"POST", target=b"/login", *headers, length=None, version=b"1.1"):
    sized = [] if length is None else [b"Content-Length: %d" % length]
    first = b"%b %b HTTP/%b" % (method, target, version)
    return b"\r\n".join([first, b"Host: shop.test", *headers, *sized, b"", b""])


def chunk(data):
    return b"%x\r\n%b\r\n" % (len(data), data)


class ApiSocket(UpstreamSide):
    """The API's end of a connection, with a write buffer that a test can fill."""

    producer = None
    closed = False
    unread = b""  # in the socket when a write fails

    def write(self, data):
        self.written += data

    def registerProducer(self, producer, streaming):
        assert streaming
        assert self.producer is None
        self.producer = producer

    def unregisterProducer(self):
        self.producer = None

    def loseConnection(self):
        self.closed = True

    def doRead(self):
        if self.unread:
            self.protocol.dataReceived(self.unread)

    def lose(self, error=None):
        if self.producer is not None:
            self.producer.stopProducing()
        super().lose(error)


class Proxy:
    """One process's ingress in front of a fake API."""

    def __init__(self, passed="", stored="", *, requests=4, streams=2, **limits):
        self.clock, self.log, self.endpoint = Clock(), FakeMessageLog(), Endpoint()
        self.slots = PassThroughConnectionLimiter(requests, streams)
        behind = RequestHandlerDependencies(
            self.log, FakeStatuses(), partial(ConsumerResponseRelay, FakeWaits())
        )
        self.upstreams = UpstreamRegistry(
            self.clock,
            1,
            b"node",
            lambda *_: self.endpoint,
            spool_storage=self.make_spool_storage(),
        )
        routes = self.routes = RouterBuilder(behind, self.upstreams, self.slots)
        configuration = from_text(CONFIGURATION.format(passed=passed, stored=stored), "test")
        self.server = HTTPChannelFactory(
            self.clock, routes.build_router(configuration), HTTPServerLimits(**limits), lambda: 0.0
        )
        self.server.start()

    def make_spool_storage(self):
        """Return None, so that every body is streamed. `test_buffering` overrides this."""

    def send(self, data):
        client = Producer(self.server.buildProtocol(None))
        client.send(data)
        self.turn()
        return client

    def accept(self):
        factory, connecting = self.endpoint.connecting_to.pop(0)
        api = ApiSocket()
        api.protocol = factory.buildProtocol(None)
        api.protocol.makeConnection(api)
        connecting.callback(api.protocol)
        self.turn()
        return api

    def open(self, data):
        return self.send(data), self.accept()

    def websocket(self):
        client, api = self.open(head(b"GET", b"/ws", *UPGRADE))
        api.respond(SWITCH)
        client.pop_written()
        api.pop_written()
        return client, api

    def turn(self):
        self.clock.advance(0)

    def wait(self, seconds):
        self.clock.pump([0.5] * int(seconds * 2))

    @property
    def is_idle(self):
        return not (self.server.budget.used or any(map(self.slots.in_use, ConnectionLimitKind)))


@pytest.fixture
def proxy():
    return Proxy()


class TestRouting:
    @pytest.mark.parametrize(
        ("method", "target"),
        [
            (b"POST", b"/login"), (b"PROPFIND", b"/a/b?c"), (b"DELETE", b"/"), (b"GET", b"/"),
            (b"GET", b"/leads"), (b"OPTIONS", b"/leads"), (b"POST", b"/leads/7"), (b"GET", b"//leads"),
        ],
    )  # fmt: skip
    def test_request_reaches_the_api_and_is_not_stored(self, proxy, method, target):
        proxy.log.routes.clear()  # no quorum yet
        client, api = proxy.open(head(method, target, length=2) + b"hi")
        sent = api.pop_written()
        assert sent.startswith(b"%b %b HTTP/1.1\r\nHost: shop.test\r\n" % (method, target))
        assert sent.endswith(b"\r\n\r\nhi")
        api.respond(OK)
        assert (client.statuses, proxy.log.submitted, proxy.is_idle) == ([200], [], True)

    @pytest.mark.parametrize("target", [b"/leads", b"/leads/", b"//leads", b"/%6ceads?a"])
    def test_variants_of_a_stored_path_are_stored(self, proxy, target):
        proxy.send(head(b"POST", target, length=0))
        assert (len(proxy.log.submitted), proxy.endpoint.connecting_to) == (1, [])

    @pytest.mark.parametrize("target", [b"/x/../leads", b"/leads;a", b"/./leads", b"/leads//"])
    def test_ambiguous_path_does_not_bypass_a_stored_route(self, target):
        proxy = Proxy(stored=KEY)
        assert proxy.send(head(b"POST", target, length=0)).statuses[0] in {400, 401}
        assert proxy.endpoint.connecting_to == []

    def test_stored_route_keeps_its_body_limit(self, proxy):
        assert proxy.send(head(b"POST", b"/leads", length=2 << 20)).statuses == [413]

    @pytest.mark.parametrize("method", [b"TRACE", b"trace", b"CONNECT"])
    def test_trace_and_connect_are_rejected(self, proxy, method):
        assert proxy.send(head(method, b"/a")).statuses == [405]

    def test_methods_narrow_the_route(self):
        proxy = Proxy('methods = ["PUT"]')
        assert proxy.send(head(b"POST", b"/a", length=0)).statuses == [405]
        proxy.send(head(b"PUT", b"/a", length=0))
        proxy.send(head(b"GET", b"/a"))
        assert len(proxy.endpoint.connecting_to) == 2

    def test_request_that_waits_for_its_turn_survives_a_reload(self, proxy):
        client, api = proxy.open(head(b"GET", b"/a") + head(b"GET", b"/b"))
        proxy.upstreams.close_unused_upstreams(())
        api.respond(OK)
        proxy.turn()
        assert client.statuses == [200]
        api = proxy.accept()
        api.respond(OK)
        assert (client.statuses, api.aborted) == ([200, 200], True)

    def test_pipelined_requests_are_forwarded_in_order(self, proxy):
        second = head(b"PUT", b"/b", length=LARGE) + b"x" * LARGE
        client, api = proxy.open(head(length=0) + second + head(b"GET", b"/c"))
        assert (api.pop_written().count(b"HTTP/1.1"), proxy.endpoint.connecting_to) == (1, [])
        api.respond(OK)
        proxy.turn()
        api = proxy.accept()
        assert api.pop_written().endswith(b"\r\n\r\n" + b"x" * LARGE)
        assert proxy.endpoint.connecting_to == []
        api.respond(OK)
        proxy.turn()
        proxy.accept().respond(OK)
        assert (client.statuses, proxy.is_idle) == ([200] * 3, True)


class TestHeaders:
    @pytest.mark.parametrize("request_bytes", [head(b"GET"), head(b"PUT", b"/a", EXPECT, length=1)])
    def test_via_is_not_added(self, proxy, request_bytes):
        _, api = proxy.open(request_bytes)
        assert b"Via" not in api.pop_written()

    def test_via_of_an_earlier_proxy_is_unchanged(self, proxy):
        _, api = proxy.open(head(b"GET", b"/a", b"Via: 1.1 edge"))
        assert b"\r\nVia: 1.1 edge\r\n" in api.pop_written()

    def test_client_cannot_choose_its_address(self, proxy):
        _, api = proxy.open(head(b"GET", b"/a", b"X-Real-IP: 10.9.9.9"))
        assert b"10.9.9.9" not in api.pop_written()


class TestAdmission:
    @pytest.mark.parametrize(
        "request_bytes",
        [head(b"GET"), head(length=LARGE), head(b"PUT", b"/a", EXPECT, length=1), head(b"GET", b"/ws", *UPGRADE)],
    )  # fmt: skip
    def test_key_is_required_before_anything_is_forwarded(self, request_bytes):
        proxy = Proxy(KEY)
        assert (proxy.send(request_bytes).statuses, proxy.endpoint.connecting_to) == ([401], [])
        assert proxy.is_idle

    def test_key_is_not_forwarded(self):
        _, api = Proxy(KEY).open(head(b"GET", b"/a", AUTHORIZED))
        assert b"Authorization" not in api.pop_written()

    def test_rate_limit_counts_each_request_once(self):
        proxy = Proxy('rate = { limit = "1/h", burst = 2 }')
        statuses = [proxy.send(head(length=LARGE)).statuses for _ in range(3)]
        assert (statuses, len(proxy.endpoint.connecting_to)) == ([[], [], [429]], 2)

    def test_cors_applies_to_preflights_responses_and_websockets(self):
        proxy = Proxy(CORS)
        asks = b"Access-Control-Request-Method: PROPFIND"
        (preflight,) = proxy.send(head(b"OPTIONS", b"/a", ORIGIN, asks)).responses
        assert preflight.fields[b"access-control-allow-methods"] == b"PROPFIND"
        foreign = proxy.send(head(b"GET", b"/ws", b"Origin: https://other.test", *UPGRADE))
        assert (foreign.statuses, proxy.endpoint.connecting_to) == ([403], [])
        client, api = proxy.open(head(b"GET", b"/a", ORIGIN))
        api.respond(OK)
        assert client.responses[0].fields[b"access-control-allow-origin"] == b"https://shop.test"

    def test_preflight_goes_to_the_route_that_would_get_the_request(self):
        proxy = Proxy(stored=CORS)
        asks = b"Access-Control-Request-Method: "
        assert proxy.send(head(b"OPTIONS", b"/leads", ORIGIN, asks + b"POST")).statuses == [204]
        assert b"GET" in proxy.send(head(b"OPTIONS", b"/leads")).responses[0].fields[b"allow"]
        _, api = proxy.open(head(b"OPTIONS", b"/leads", ORIGIN, asks + b"GET"))
        assert api.pop_written().startswith(b"OPTIONS /leads ")


class TestFailures:
    def test_unreachable_api_is_502(self, proxy):
        client = proxy.send(head(length=LARGE) + b"x" * 100)
        proxy.endpoint.fail()
        assert (client.statuses, proxy.is_idle) == ([502], True)

    def test_slow_api_is_504(self, proxy):
        client, api = proxy.open(head(length=0))
        proxy.wait(61)
        assert (client.statuses, api.aborted, proxy.is_idle) == ([504], True, True)

    @pytest.mark.parametrize("method", [b"POST", b"PUT", b"PATCH", b"DELETE"])
    def test_write_gets_a_new_connection_and_is_never_sent_twice(self, proxy, method):
        client, idle = proxy.open(head(b"GET"))
        idle.respond(OK)
        client.send(head(method, length=0))
        assert idle.pop_written().count(b"HTTP/1.1") == 1
        proxy.accept().lose()
        assert (client.statuses, proxy.endpoint.connecting_to) == ([200, 502], [])

    def test_read_is_resent_if_the_api_was_closing_its_connection(self, proxy):
        client, api = proxy.open(head(b"GET"))
        api.respond(OK)
        client.send(head(b"GET"))
        assert api.pop_written().count(b"HTTP/1.1") == 2
        api.lose()
        proxy.accept().respond(OK)
        assert client.statuses == [200, 200]


class TestUploads:
    def test_body_is_not_read_faster_than_the_api_takes_it(self, proxy):
        client = proxy.send(head(length=1 << 40) + b"x" * 10)
        assert client.is_paused
        api = proxy.accept()
        assert b"Content-Length: %d\r\n" % (1 << 40) in api.pop_written()
        assert not client.is_paused
        api.producer.pauseProducing()
        client.send(b"y" * LARGE)
        assert (client.is_paused, api.pop_written(), proxy.server.budget.used) == (True, b"", 0)
        api.producer.resumeProducing()
        proxy.turn()
        assert (client.is_paused, api.pop_written()) == (False, b"y" * LARGE)

    def test_body_is_read_while_the_client_does_not_read_the_response(self, proxy):
        client, api = proxy.open(head(length=LARGE))
        api.respond(b"HTTP/1.1 200 OK\r\n\r\necho")
        client.channel.pauseProducing()
        client.send(b"x" * LARGE)
        assert (api.paused, api.pop_written().count(b"xxxx")) == (True, LARGE // 4)

    def test_upload_continues_while_stored_bodies_fill_the_budget(self):
        proxy = Proxy(in_flight_bytes_max=10)
        proxy.send(head(b"POST", b"/leads", length=100) + b"x" * 100)
        client, api = proxy.open(head(length=LARGE))
        client.send(b"y" * LARGE)
        assert api.pop_written().endswith(b"y" * LARGE)

    def test_slow_upload_outlasts_the_timeout(self):
        proxy = Proxy('timeout = "1 s"')
        client, api = proxy.open(head(b"PUT", b"/a", CHUNKED))
        for _ in range(5):
            proxy.wait(50)
            client.send(chunk(b"x"))
        client.send(chunk(b""))
        api.respond(OK)
        assert (client.statuses, client.is_ending) == ([200], False)

    def test_stalled_client_is_408(self, proxy):
        client, api = proxy.open(head(length=LARGE) + b"x")
        proxy.wait(61)
        assert (client.statuses, api.aborted, proxy.is_idle) == ([408], True, True)

    def test_api_that_stops_reading_is_504(self):
        proxy = Proxy('timeout = "2 min"')
        client, api = proxy.open(head(length=LARGE) + b"x")
        api.producer.pauseProducing()
        proxy.wait(121)
        assert client.statuses == [504]

    @pytest.mark.parametrize("end", ["malformed", "half-closed", "lost"])
    def test_api_never_sees_the_end_of_an_incomplete_body(self, proxy, end):
        client, api = proxy.open(head(b"PUT", b"/a", CHUNKED) + chunk(b"abc"))
        if end == "malformed":
            client.send(b"zz\r\n")
        elif end == "half-closed":
            client.channel.readConnectionLost()
        else:
            client.channel.connectionLost()
        assert api.pop_written().endswith(chunk(b"abc"))
        assert (api.aborted, proxy.is_idle) == (True, True)
        assert client.statuses == ([] if end == "lost" else [400])

    def test_early_rejection_is_relayed_and_the_rest_is_discarded(self, proxy):
        client, api = proxy.open(head(length=1 << 30) + b"x")
        api.producer.pauseProducing()
        api.respond(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n")
        proxy.turn()
        assert (client.statuses, client.responses[0].fields[b"connection"]) == ([413], b"close")
        for _ in range(7):
            client.send(head(b"GET", b"/smuggled"))
            proxy.wait(4)
            assert (client.is_paused, client.transport.disconnecting) == (False, False)
        proxy.wait(3)
        assert (client.transport.disconnecting, proxy.endpoint.connecting_to) == (True, [])
        assert (api.aborted, proxy.is_idle) == (True, True)

    def test_early_rejection_survives_a_failed_write(self, proxy):
        client, api = proxy.open(head(length=LARGE) + b"x")
        api.unread = b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n"
        api.lose(ConnectionLost())
        assert client.statuses == [413]

    def test_api_that_accepts_early_gets_the_whole_body(self, proxy):
        client, api = proxy.open(head(length=LARGE))
        api.respond(OK)
        assert client.statuses == [200]
        client.send(b"x" * LARGE)
        assert api.pop_written().endswith(b"x" * LARGE)
        assert (api.closed, api.aborted, client.is_ending, proxy.is_idle) == (
            True,
            False,
            True,
            True,
        )

    def test_http_1_0_upload(self, proxy):
        client, api = proxy.open(head(length=LARGE, version=b"1.0") + b"x" * LARGE)
        assert api.pop_written().endswith(b"x" * LARGE)
        api.respond(OK)
        assert (client.statuses, client.is_ending) == ([200], True)

    def test_h2c_offer_is_dropped_and_the_body_forwarded(self, proxy):
        offer = (b"Connection: Upgrade, HTTP2-Settings", b"Upgrade: h2c", b"HTTP2-Settings: AA")
        client, api = proxy.open(head(b"POST", b"/a", *offer, length=LARGE) + b"x" * LARGE)
        sent = api.pop_written()
        assert (b"h2c" in sent, sent.endswith(b"\r\n\r\n" + b"x" * LARGE)) == (False, True)
        api.respond(SWITCH)
        assert client.statuses == [502]

    @pytest.mark.parametrize("seed", range(60))
    def test_fuzz_api_receives_exactly_the_requests_that_were_sent(self, seed):
        """Pipelined requests, split anywhere, with random backpressure; h11 parses the output."""
        rng, proxy = random.Random(seed), Proxy()
        bodies, wire = [], b""
        for _ in range(rng.randint(1, 4)):
            sizes = [rng.choice([1, 7, 900, 20_000]) for _ in range(rng.randint(0, 4))]
            parts = [bytes(rng.choices(b"0\r\nPOST /", k=size)) for size in sizes]
            bodies.append(b"".join(parts))
            if rng.random() < 0.5:
                wire += head(b"PUT", b"/a", CHUNKED) + b"".join(map(chunk, [*parts, b""]))
            else:
                wire += head(length=len(bodies[-1])) + bodies[-1]
        client, parsers, received = proxy.send(b""), {}, [b""]
        for _ in range(5_000):
            if wire and not client.is_paused:
                size = rng.choice([1, 5, 300, 9_000, 60_000])
                client.send(wire[:size])
                wire = wire[size:]
            if proxy.endpoint.connecting_to and rng.random() < 0.5:
                parsers[proxy.accept()] = h11.Connection(h11.SERVER)
            for api, parser in parsers.items():
                if api.producer is not None:
                    rng.choice([api.producer.pauseProducing, api.producer.resumeProducing])()
                if api.written:
                    parser.receive_data(api.pop_written())
                while (event := parser.next_event()) is not h11.NEED_DATA:
                    if isinstance(event, h11.Data):
                        received[-1] += event.data
                    elif isinstance(event, h11.EndOfMessage):
                        received.append(b"")
                        parsers[api] = h11.Connection(h11.SERVER)
                        assert parser.trailing_data[0] == b""
                        api.respond(OK)
                        break
            proxy.turn()
            if len(received) > len(bodies):
                break
        assert received[:-1] == bodies
        assert (client.statuses, proxy.is_idle) == ([200] * len(bodies), True)


class TestExpectContinue:
    def test_api_asks_for_the_body(self, proxy):
        client, api = proxy.open(head(b"PUT", b"/a", EXPECT, length=2))
        assert (EXPECT in api.pop_written(), client.pop_written()) == (True, b"")
        api.respond(CONTINUE)
        assert client.pop_written() == CONTINUE
        client.send(b"hi")
        api.respond(OK)
        assert (api.pop_written(), client.statuses, client.is_ending) == (b"hi", [200], False)

    @pytest.mark.parametrize("status", [401, 200])
    def test_api_responds_without_the_body(self, proxy, status):
        client, api = proxy.open(head(b"PUT", b"/a", EXPECT, length=2))
        api.respond(b"HTTP/1.1 %d -\r\nContent-Length: 0\r\n\r\n" % status)
        assert (client.statuses, client.is_ending, proxy.is_idle) == ([status], True, True)

    def test_crowd_asks_once_if_the_api_does_not(self, proxy):
        client, api = proxy.open(head(b"PUT", b"/a", EXPECT, length=2))
        proxy.wait(1)
        assert client.pop_written() == CONTINUE
        api.respond(CONTINUE)
        assert client.pop_written() == b""


class TestWebSockets:
    def test_frames_flow_both_ways_including_those_behind_the_handshake(self, proxy):
        client, api = proxy.open(head(b"GET", b"/ws", *UPGRADE) + b"early")
        sent = api.pop_written()
        assert b"\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n" in sent
        assert sent.endswith(b"\r\n\r\n")
        api.respond(SWITCH + b"\x81\x02hi")
        assert client.pop_written().endswith(b"Connection: Upgrade\r\n\r\n\x81\x02hi")
        proxy.turn()
        client.send(b"GET / HTTP/1.1\r\n\r\n")
        assert api.pop_written() == b"earlyGET / HTTP/1.1\r\n\r\n"

    def test_rejected_handshake_does_not_open_a_tunnel(self, proxy):
        client, api = proxy.open(head(b"GET", b"/ws", *UPGRADE) + head(b"GET", b"/smuggled"))
        api.respond(b"HTTP/1.1 403 No\r\nContent-Length: 0\r\n\r\n")
        proxy.turn()
        assert (client.statuses, client.is_ending, proxy.is_idle) == ([403], True, True)
        assert b"smuggled" not in api.pop_written()

    @pytest.mark.parametrize(
        "response", [SWITCH.replace(b"websocket", b"h2c"), b"HTTP/1.1 101 -\r\n\r\n"]
    )
    def test_switch_to_another_protocol_is_502(self, proxy, response):
        client, api = proxy.open(head(b"GET", b"/ws", *UPGRADE))
        api.respond(response)
        assert client.statuses == [502]

    def test_backpressure_in_each_direction_is_independent(self, proxy):
        client, api = proxy.websocket()
        client.channel.pauseProducing()
        assert (api.paused, client.is_paused) == (True, False)
        client.channel.resumeProducing()
        api.producer.pauseProducing()
        assert (api.paused, client.is_paused) == (False, True)

    @pytest.mark.parametrize("side", ["api", "api-reset", "client", "client-reset"])
    def test_either_side_closes_the_other_without_a_reset(self, proxy, side):
        client, api = proxy.websocket()
        if side.startswith("api"):
            api.lose(ConnectionLost() if side == "api-reset" else None)
            assert client.transport.disconnecting
        else:
            (
                client.channel.readConnectionLost
                if side == "client"
                else client.channel.connectionLost
            )()
            assert api.closed
        assert (client.transport.aborted, api.aborted, proxy.is_idle) == (False, False, True)

    def test_traffic_in_either_direction_resets_the_idle_timeout(self, proxy):
        client, api = proxy.websocket()
        for _ in range(3):
            proxy.wait(50)
            client.send(b"ping")
            proxy.wait(50)
            api.respond(b"\x8a\x00")
        assert (client.is_ending, client.pop_written()) == (False, b"\x8a\x00" * 3)
        proxy.wait(61)
        assert (client.pop_written(), client.transport.disconnecting) == (GOING_AWAY, True)


class TestLimits:
    def test_streams_starve_neither_requests_nor_stored_routes(self, proxy):
        first, _ = proxy.websocket()
        _, api = proxy.open(head(length=0))
        api.respond(EVENTS)
        assert (
            proxy.slots.in_use(ConnectionLimitKind.STREAM),
            proxy.slots.in_use(ConnectionLimitKind.REQUEST),
        ) == (2, 0)
        for stream in (UPGRADE, [b"Accept: text/event-stream"]):
            (full,) = proxy.send(head(b"GET", b"/a", *stream)).responses
            assert (full.status, b"limits.max_streams" in full.body) == (503, True)
        assert [proxy.send(head(length=0)).statuses for _ in range(5)] == [[]] * 4 + [[503]]
        assert proxy.server.budget.used == 0
        lead = proxy.send(head(b"POST", b"/leads", length=0))
        proxy.log.accept_all()
        assert lead.statuses == [200]
        first.channel.connectionLost()
        proxy.endpoint.connecting_to.clear()
        proxy.websocket()

    def test_half_of_the_file_descriptors_stay_free(self):
        slots = PassThroughConnectionLimiter(1_024, 1_024, lambda: 1_024)
        assert sum(map(slots.limit, ConnectionLimitKind)) * 2 == 512
        assert "ulimit -n" in slots.describe_limit(ConnectionLimitKind.STREAM)

    def test_silent_event_stream_frees_its_slot_when_the_client_leaves(self, proxy):
        client, api = proxy.open(head(b"GET"))
        api.respond(EVENTS)
        client.channel.readConnectionLost()
        proxy.wait(4)
        assert client.transport.aborted


class TestShutdown:
    def test_websocket_gets_close_1001_after_the_current_frame(self, proxy):
        client, api = proxy.websocket()
        api.respond(b"\x81\x04ab")
        proxy.slots.close_streams_of_obsolete_routes(())
        api.respond(b"cd\x81\x01e")
        api.respond(b"\x81\x01f")
        assert client.pop_written() == b"\x81\x04abcd" + GOING_AWAY
        client.send(b"close reply")
        assert api.pop_written() == b"close reply"
        proxy.wait(2)
        assert (client.transport.disconnecting, api.closed, proxy.is_idle) == (True, True, True)

    def test_websocket_that_opens_during_shutdown_is_closed_too(self, proxy):
        client, api = proxy.open(head(b"GET", b"/ws", *UPGRADE))
        proxy.slots.close_streams_of_obsolete_routes(())
        api.respond(SWITCH)
        assert client.pop_written().endswith(b"\r\n\r\n" + GOING_AWAY)

    def test_event_stream_of_a_get_ends_after_the_current_event(self, proxy):
        client, api = proxy.open(head(b"GET"))
        api.respond(EVENTS + chunk(b"data: a"))
        proxy.slots.close_streams_of_obsolete_routes(())
        assert client.statuses == []
        api.respond(chunk(b"b\n\n"))
        assert (client.responses[0].body, api.aborted, proxy.is_idle) == (
            b"data: ab\n\n",
            True,
            True,
        )

    def test_unfinished_event_stream_of_a_post_does_not_look_complete(self, proxy):
        client, api = proxy.open(head(length=0))
        api.respond(EVENTS + chunk(b"data: a\n\n"))
        proxy.slots.close_streams_of_obsolete_routes(())
        proxy.wait(7)
        assert not client.is_ending
        proxy.wait(1)
        assert client.pop_written().endswith(chunk(b"data: a\n\n"))
        assert (client.transport.disconnecting, client.transport.aborted) == (True, False)

    def test_upload_in_flight_finishes(self, proxy):
        client, api = proxy.open(head(length=LARGE))
        proxy.slots.close_streams_of_obsolete_routes(())
        proxy.server.drain()
        client.send(b"x" * LARGE)
        api.respond(OK)
        assert (client.statuses, client.is_ending) == ([200], True)
