"""Overload: slow heads, slow bodies, slow readers and too many connections, over real sockets."""

from __future__ import annotations

import socket
import time
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from twisted.internet import defer, endpoints, reactor, threads
from twisted.logger import globalLogPublisher
from twisted.trial.unittest import TestCase

from crowd.http.server.limits import HTTPServerLimits
from crowd.http.server.listener import (
    IDLE_WHEN_FULL_S,
    REACTOR_LAG_MAX_S,
    ConnectionLimit,
    HTTPChannelFactory,
    ProducerListener,
)
from crowd.model.definition import RouteDefinition
from crowd.model.message import MessageIdCodec, Position, RouteId
from crowd.producers.api import ProducerAPI
from crowd.producers.router import KleinRouter

POST = b"POST /leads HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\nx"


class SlowMessageLog:
    """Fake log that accepts each message after `wait_s`."""

    message_id_codec = MessageIdCodec("0123abcd")

    def __init__(self, wait_s: float) -> None:
        self.stored = 0
        self._wait_s = wait_s

    def route_id(self, _: str) -> RouteId:
        return RouteId(1)

    def accept(self, _: RouteId, __: bytes, *___: object) -> defer.Deferred[Position]:
        self.stored += 1
        accepted: defer.Deferred[Position] = defer.Deferred()
        reactor.callLater(self._wait_s, accepted.callback, Position(self.stored))
        return accepted


def read_all(connected: socket.socket) -> bytes:
    found = b""
    try:
        while piece := connected.recv(65536):
            found += piece
    except ConnectionError:
        pass
    return found


def dribble(port: int, head: bytes) -> tuple[bytes, float]:
    """Send `head`, then one byte every 0.1 s; return the response and the elapsed seconds."""
    began = time.monotonic()
    with socket.create_connection(("127.0.0.1", port)) as slow:
        slow.sendall(head)
        slow.settimeout(0.1)
        while True:
            try:
                first = slow.recv(65536)
            except TimeoutError:
                slow.sendall(b"a")
                continue
            except ConnectionError:
                first = b""
            slow.settimeout(None)
            return first + read_all(slow), time.monotonic() - began


def never_read(port: int) -> None:
    """Send requests without reading responses until the server closes the connection."""
    slow = socket.socket()
    slow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    slow.connect(("127.0.0.1", port))
    slow.settimeout(1.0)
    with slow:
        while True:
            try:
                slow.sendall(POST * 200)
            except TimeoutError:
                continue  # backpressure: the server has stopped reading
            except ConnectionError:
                return


class TestOverload(TestCase):
    async def _listen(self, wait_s: float = 0.0, **limits: Any) -> int:
        self.message_log = SlowMessageLog(wait_s)
        routes = (RouteDefinition("/leads", ("POST",), "refuse", None),)
        router = KleinRouter(ProducerAPI(self.message_log, routes, lambda: 0).app)
        self.producers = HTTPChannelFactory(
            reactor, router, HTTPServerLimits(**limits), lambda: 0.0
        )
        endpoint = endpoints.TCP4ServerEndpoint(reactor, 0, backlog=200, interface="127.0.0.1")
        listener = ProducerListener(reactor, [endpoint], self.producers, drain_s=1.0)
        listener.startService()
        self.addCleanup(listener.stopService)
        (port,) = await listener.listening
        found: int = port.getHost().port
        return found

    def test_slow_head_and_slow_body_get_408(self) -> defer.Deferred[None]:
        """Both get 408 at their deadline, even while bytes trickle in."""

        async def run() -> None:
            port = await self._listen(head_s=0.5, body_s=1.0, linger_s=0.5)
            heads = (
                b"POST /leads HTTP/1.1\r\nHost: a\r\nA: ",
                b"POST /leads HTTP/1.1\r\nHost: a\r\nContent-Length: 999\r\n\r\n",
                POST + b"POST /leads HTTP/1.1\r\n",
            )
            waiting = [threads.deferToThread(dribble, port, head) for head in heads]
            found = await defer.gatherResults(waiting)
            for answer, after_s in found:
                assert b"HTTP/1.1 408 " in answer
                assert after_s > 0.4
            assert self.message_log.stored == 1

        return defer.ensureDeferred(run())

    def test_client_that_never_reads_is_disconnected(self) -> defer.Deferred[None]:
        """The server stops reading, closes the connection and releases its budget."""

        async def run() -> None:
            port = await self._listen(idle_s=1.0, response_s=2.0, linger_s=0.5)
            await threads.deferToThread(never_read, port)
            assert self.producers.budget.used == 0

        return defer.ensureDeferred(run())

    def test_connections_beyond_limit_wait_in_backlog(self) -> defer.Deferred[None]:
        """Connections are not accepted while the node is full, and are served afterwards."""

        def connect(port: int) -> socket.socket:
            return socket.create_connection(("127.0.0.1", port), 30)

        def post(one: socket.socket) -> bytes:
            with one:
                one.sendall(POST.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"))
                return read_all(one)

        async def turns(count: int) -> None:
            for _ in range(count):
                turn: defer.Deferred[None] = defer.Deferred()
                reactor.callLater(0, turn.callback, None)
                await turn

        async def run() -> None:
            port = await self._listen(connections_max=10)
            first = [await threads.deferToThread(connect, port) for _ in range(10)]
            while self.producers.connection_count < 10:
                await turns(1)
            assert not self.producers.connection_limit.is_accepting
            others = [threads.deferToThread(lambda: post(connect(port))) for _ in range(8)]
            await turns(200)
            assert self.producers.connection_count == 10
            assert self.message_log.stored == 0
            for one in first:
                assert (await threads.deferToThread(post, one)).startswith(b"HTTP/1.1 200 ")
            for answer in await defer.gatherResults(others):
                assert answer.startswith(b"HTTP/1.1 200 ")
            assert self.producers.connections_refused == 0
            assert self.message_log.stored == 18

        return defer.ensureDeferred(run())


def test_accepting_pauses_while_reactor_lags(make_server, post):
    """Existing connections are still served."""
    server = make_server()
    changes: list[bool] = []
    server.producers.connection_limit.on_change = lambda: changes.append(
        server.producers.connection_limit.is_accepting
    )
    producer = server.connect()
    server.wait(3)
    assert changes == []
    server.clock.advance(0.5 + REACTOR_LAG_MAX_S + 0.1)
    assert changes == [False]
    producer.send(post(b"/leads", b"x"))
    server.message_log.accept_all()
    assert producer.statuses == [200]
    server.clock.advance(0.5)
    assert changes == [False, True]
    assert server.producers.connection_limit.pauses == 1


def test_idle_connections_close_early_at_connection_limit(make_server, post):
    server = make_server(connections_max=20)
    idle = [server.connect() for _ in range(19)]
    busy = server.connect()
    busy.send(post(b"/leads", b"x"))
    assert not server.producers.connection_limit.is_accepting
    server.wait(IDLE_WHEN_FULL_S + 1)
    assert all(one.is_ending for one in idle)
    assert not busy.is_ending


class FewDescriptors:
    """Fake file descriptor monitor with a fixed limit."""

    def __init__(self, most):
        self.most = most
        self.used = 0

    def should_pause_accepting(self):
        return self.used >= self.most

    def may_resume_accepting(self):
        return self.used < self.most


def test_accepting_pauses_while_file_descriptors_are_low(make_server):
    """Idle connections are closed early, and the condition is logged only once."""
    few = FewDescriptors(3)
    server = make_server()
    server.producers.descriptors = few
    lines = []
    globalLogPublisher.addObserver(lines.append)
    try:
        for _ in range(2):
            idle = []
            for _ in range(3):
                few.used += 1
                idle.append(server.connect())
            assert not server.producers.connection_limit.is_accepting
            server.wait(IDLE_WHEN_FULL_S + 1)
            assert all(one.is_ending for one in idle)
            few.used = 0
            server.wait(1)
            assert server.producers.connection_limit.is_accepting
    finally:
        globalLogPublisher.removeObserver(lines.append)
    assert len([line for line in lines if "descriptors" in str(line.get("log_format"))]) == 1


@given(st.integers(1, 500), st.lists(st.one_of(st.integers(0, 600), st.floats(0, 3)), max_size=40))
def test_connection_limit_matches_model(most, seen):
    """Accepting pauses from the limit until the count drops enough, and while the reactor lags."""
    connection_limit = ConnectionLimit(most)
    assert connection_limit.is_accepting
    changes = []
    connection_limit.on_change = lambda: changes.append(connection_limit.is_accepting)
    pauses = 0
    full = late = False
    for each in seen:
        before = connection_limit.is_accepting
        changes.clear()
        if isinstance(each, int):
            connection_limit.record_connection_count(each)
            full = each >= most or (full and connection_limit.is_full)
            assert connection_limit.is_full == full
        else:
            connection_limit.record_reactor_lag(each)
            late = each > REACTOR_LAG_MAX_S
        assert connection_limit.is_accepting == (not (full or late))
        assert changes == ([] if before == connection_limit.is_accepting else [not before])
        pauses += before and not connection_limit.is_accepting
    assert connection_limit.pauses == pauses
    connection_limit.record_reactor_lag(0.0)
    connection_limit.record_connection_count(0)
    assert connection_limit.is_accepting
