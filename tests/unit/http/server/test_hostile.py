# ruff: noqa: N802 - Twisted's names
"""Malformed and hostile requests, over real sockets and in memory.

Each case is sent in one write and byte by byte, with the same outcome. The message log is compared
with the responses: every stored message got exactly one 2xx, and no rejected request is stored.
"""

from __future__ import annotations

from collections import deque
from typing import Any

import pytest
from twisted.internet import defer, endpoints, protocol, reactor
from twisted.trial.unittest import TestCase

from crowd.http.server.limits import HTTPServerLimits
from crowd.http.server.listener import HTTPChannelFactory
from crowd.model.definition import RouteDefinition
from crowd.model.message import MessageIdCodec, Position, RouteId, decode_message
from crowd.producers.api import ProducerAPI
from crowd.producers.router import KleinRouter
from tests.unit.http.server.hostile.case import NEXT, Case
from tests.unit.http.server.hostile.table import THEMES
from tests.unit.producers.conftest import ResponseReader

SENTINEL = NEXT.replace(b"next", b"last")
CONCURRENCY = 40
BYTEWISE_MAX = 2_000
"""Longer cases test size limits and are sent in 97-byte fragments instead."""

CASES = [case for cases in THEMES.values() for case in cases]
ROUTES = (
    RouteDefinition("/leads", ("POST", "PUT"), "refuse", None),
    RouteDefinition("/any/<path:rest>", ("POST",), "refuse", None),
)


def pieces(case: Case, *, whole: bool) -> list[bytes]:
    """Return a case's fragments, plus a sentinel request if the connection should stay open."""
    data = case.data
    if whole:
        cut = [data]
    else:
        size = 1 if len(data) <= BYTEWISE_MAX else 97
        cut = [data[at : at + size] for at in range(0, len(data), size)]
    return cut if case.closes or case.waits else [*cut, SENTINEL]


def expected(case: Case) -> tuple[list[int], list[bytes]]:
    """Return the expected statuses and stored bodies, including the sentinel's."""
    more = not (case.closes or case.waits)
    return [*case.answers, *([200] * more)], [*case.stored, *([b"last"] * more)]


def test_case_table_is_consistent():
    names = [f"{theme}: {case.name}" for theme, cases in THEMES.items() for case in cases]
    assert len(set(names)) == len(names) >= 260
    for case in CASES:
        assert len(case.stored) == case.answers.count(200)


@pytest.mark.parametrize(
    "whole", [True, pytest.param(False, marks=pytest.mark.long)], ids=["whole", "bytewise"]
)
@pytest.mark.parametrize("theme", THEMES)
def test_hostile_cases_in_memory(make_server, theme, whole):
    """The cases run against the channel alone; bytes after a rejection are ignored."""
    for case in THEMES[theme]:
        server = make_server()
        producer = server.connect()
        for piece in pieces(case, whole=whole):
            producer.send(piece)
            if not producer.transport.disconnecting:
                server.message_log.accept_all()
                server.turn()
        if case.closes:
            producer.send(SENTINEL)
        server.message_log.accept_all()
        server.turn()
        statuses = [status for status in producer.statuses if status != 100]
        bodies = [message.body for message in server.message_log.messages]
        assert (statuses, bodies) == expected(case), case.name
        assert producer.is_ending == case.closes, case.name
        if case.closes:
            assert producer.responses[-1].fields[b"connection"] == b"close", case.name


class HostileMessageLog:
    """Fake log that records each body and accepts it in the next reactor iteration."""

    message_id_codec = MessageIdCodec("0123abcd")
    log_format_version = 1
    closed_paths = frozenset()

    def __init__(self) -> None:
        self.stored: list[bytes] = []

    def route_id(self, _: str) -> RouteId:
        return RouteId(1)

    def accept(
        self, _: RouteId, stored: bytes, digests: bytes, received_s: float
    ) -> defer.Deferred[Position]:
        self.stored.append(decode_message(stored).body)
        accepted: defer.Deferred[Position] = defer.Deferred()
        reactor.callLater(0, accepted.callback, Position(len(self.stored)))
        return accepted


class Client(protocol.Protocol):
    """Client that sends one fragment per reactor iteration and reads until the server closes."""

    def __init__(self, sent: list[bytes], *, hangs_up: bool) -> None:
        self._pieces = deque(sent)
        self._hangs_up = hangs_up
        self.answers = ResponseReader()
        self.done: defer.Deferred[None] = defer.Deferred()

    def connectionMade(self) -> None:
        self.transport.setTcpNoDelay(True)
        self._send()

    def _send(self) -> None:
        if self._pieces and self.transport.connected:
            self.transport.write(self._pieces.popleft())
            reactor.callLater(0, self._send)
        elif self._hangs_up:
            self.transport.loseWriteConnection()

    def dataReceived(self, data: bytes) -> None:
        self.answers.feed(data)

    def connectionLost(self, reason: Any = None) -> None:
        if not self.done.called:
            self.done.callback(None)


class TestOverSockets(TestCase):
    """Runs the cases concurrently, each on its own listening port."""

    async def _converse(self, case: Case, *, whole: bool) -> tuple[list[int], list[bytes]]:
        message_log = HostileMessageLog()
        router = KleinRouter(ProducerAPI(message_log, ROUTES, lambda: 0).app)
        producers = HTTPChannelFactory(reactor, router, HTTPServerLimits(), lambda: 0.0)
        port = await endpoints.TCP4ServerEndpoint(reactor, 0, interface="127.0.0.1").listen(
            producers
        )
        client = Client(pieces(case, whole=whole), hangs_up=not case.closes)
        there = endpoints.TCP4ClientEndpoint(reactor, "127.0.0.1", port.getHost().port)
        await endpoints.connectProtocol(there, client)
        await client.done
        await port.stopListening()
        statuses = [answer.status for answer in client.answers.all if answer.status != 100]
        return statuses, message_log.stored

    async def _theme(self, theme: str, *, whole: bool) -> None:
        waiting, wrong = deque(THEMES[theme]), []

        async def work() -> None:
            while waiting:
                case = waiting.popleft()
                found = await self._converse(case, whole=whole)
                if found != expected(case):
                    wrong.append((case.name, "expected", expected(case), "found", found))

        await defer.gatherResults([defer.ensureDeferred(work()) for _ in range(CONCURRENCY)])
        assert not wrong, wrong


def _both(theme: str, *, whole: bool) -> Any:
    def test(self: TestOverSockets) -> defer.Deferred[None]:
        return defer.ensureDeferred(self._theme(theme, whole=whole))

    return test


for _theme in THEMES:
    setattr(TestOverSockets, f"test_{_theme}_whole", _both(_theme, whole=True))
    setattr(TestOverSockets, f"test_{_theme}_byte_by_byte", _both(_theme, whole=False))
