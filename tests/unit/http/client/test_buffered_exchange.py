"""HTTP connection pool for deliveries, on in-memory transports and a fake clock."""

from __future__ import annotations

from copy import copy

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectError, ConnectionDone, ConnectionLost
from twisted.internet.task import Clock
from twisted.python.failure import Failure
from twisted.web.client import readBody

from crowd.http.client.buffered_exchange import (
    ERROR_BODY_BYTES_MAX,
    RESPONSE_BYTES_MAX,
    BufferedExchange,
)
from crowd.http.client.endpoint import CONNECT_TIMEOUT_S
from crowd.http.client.pool import CONNECTION_AGE_MAX_S, IDLE_S, IMMEDIATE_WRITES_MAX, Pool
from crowd.model.errors import AttemptFailedError

REQUEST = BufferedExchange(b"POST / HTTP/1.1\r\nContent-Length: 2\r\n\r\n", b"ab")
WIRE = REQUEST.head + REQUEST.body
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


class Transport:
    """An in-memory connection, seen from the consumer's side."""

    def __init__(self):
        self.protocol = None
        self.written = b""
        self.aborted = False

    def writeSequence(self, parts):  # noqa: N802
        self.written += b"".join(parts)

    def setTcpNoDelay(self, enabled):  # noqa: N802
        pass

    def abortConnection(self):  # noqa: N802
        self.aborted = True

    loseConnection = abortConnection  # noqa: N815  the tests treat both alike

    def answer(self, data):
        self.protocol.dataReceived(data)

    def lose(self, error=None):
        self.protocol.connectionLost(Failure(error or ConnectionDone()))


class Eager(Transport):
    """Transport that supports direct writes and accepts at most `takes` bytes of each."""

    def __init__(self, takes):
        super().__init__()
        self.takes = takes
        self.at_once = b""

    def writeSomeData(self, data):  # noqa: N802
        if isinstance(self.takes, Exception):
            return self.takes
        taken = data[: self.takes]
        self.at_once += taken
        return len(taken)

    def write(self, data):
        self.written += data


class Endpoint:
    """Endpoint whose connection attempts the test completes manually."""

    authority = "api.example:8080"

    def __init__(self, make=Transport):
        self.make = make
        self.asked = []
        self.transports = []
        self.cancelled = 0

    def connect(self, factory):
        def cancel(_):
            self.cancelled += 1

        connecting = Deferred(cancel)
        self.asked.append((factory, connecting))
        return connecting

    def succeed(self):
        factory, connecting = self.asked.pop(0)
        transport = self.make()
        transport.protocol = factory.buildProtocol(None)
        transport.protocol.transport = transport
        self.transports.append(transport)
        transport.protocol.connectionMade()
        connecting.callback(transport.protocol)
        return transport

    def fail(self):
        self.asked.pop(0)[1].errback(Failure(ConnectError()))


class Rig:
    """A pool over an in-memory endpoint."""

    def __init__(
        self,
        *,
        timeout_s=15.0,
        may_send=lambda: True,
        secure=False,
        make=Transport,
        concurrency_max=32,
    ):
        self.clock = Clock()
        self.endpoint = Endpoint(make)
        self.spent = []
        self.pool = Pool(
            self.clock, self.endpoint, timeout_s, secure=secure, may_send=may_send,
            record_time=self.spent.append, concurrency_max=concurrency_max,
        )  # fmt: skip
        self.results = []

    def request(self, prepared=REQUEST):
        asked = self.pool.request(b"POST", b"http://h/", None, copy(prepared))
        asked.addBoth(self.results.append)
        return asked

    def pass_s(self, seconds):
        self.clock.pump([0.1] * round(seconds * 10))

    @property
    def kinds(self):
        """The status code or failure kind of each result so far."""
        return [
            result.value.kind
            if isinstance(result, Failure) and isinstance(result.value, AttemptFailedError)
            else getattr(result, "code", result)
            for result in self.results
        ]


def complete_exchange(rig):
    """Complete one exchange on a new connection and return its idle transport."""
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(OK)
    return transport


def test_request_bytes_are_sent_unchanged():
    rig = Rig()
    transport = complete_exchange(rig)
    assert transport.written == WIRE
    assert rig.kinds == [200]


def test_connection_past_max_age_is_closed_after_its_exchange():
    """Under steady traffic a connection never idles out, but its DNS record may change."""
    rig = Rig()
    transport = complete_exchange(rig)
    for _ in range(round(CONNECTION_AGE_MAX_S) - 1):
        rig.pass_s(1)
        rig.request()
        assert not transport.aborted
        transport.answer(OK)
    rig.request()
    rig.pass_s(2)
    assert not transport.aborted
    transport.answer(OK)
    assert transport.aborted
    complete_exchange(rig)
    assert len(rig.endpoint.transports) == 2
    assert set(rig.kinds) == {200}


def test_keep_alive_connection_is_reused():
    rig = Rig()
    transport = complete_exchange(rig)
    rig.request()
    transport.answer(OK)
    assert transport.written == WIRE * 2
    assert rig.kinds == [200, 200]
    assert len(rig.endpoint.transports) == 1


def test_request_is_written_immediately_when_few_are_in_flight():
    """Beyond `AT_ONCE_MAX` in flight, writes are batched until the next reactor iteration."""
    rig = Rig(make=lambda: Eager(10_000))
    for _ in range(IMMEDIATE_WRITES_MAX + 2):
        rig.request()
    transports = [rig.endpoint.succeed() for _ in range(IMMEDIATE_WRITES_MAX + 2)]
    for transport in transports:
        transport.answer(OK)
        transport.at_once = b""
    for _ in transports:
        rig.request()
    assert [transport.at_once for transport in transports].count(WIRE) == IMMEDIATE_WRITES_MAX
    rig.clock.advance(0)
    assert [transport.at_once for transport in transports] == [WIRE] * len(transports)


def test_deferred_write_moves_to_new_connection_if_old_one_closes():
    """The request is sent once, and nothing is written to the old connection."""
    rig = Rig(make=lambda: Eager(10_000))
    for _ in range(IMMEDIATE_WRITES_MAX + 1):
        rig.request()
    transports = [rig.endpoint.succeed() for _ in range(IMMEDIATE_WRITES_MAX + 1)]
    for transport in transports:
        transport.answer(OK)
        transport.at_once = b""
    for _ in transports:
        rig.request()
    (last,) = (transport for transport in transports if not transport.at_once)
    last.lose()
    new = rig.endpoint.succeed()
    rig.clock.advance(0)
    assert (last.at_once, new.at_once) == (b"", WIRE)
    new.answer(OK)
    assert rig.results[-1].code == 200


def test_response_before_request_is_written_is_discarded():
    """The connection is aborted and the request uses a new one, so no message is lost."""
    rig = Rig(make=lambda: Eager(10_000))
    for _ in range(IMMEDIATE_WRITES_MAX + 1):
        rig.request()
    transports = [rig.endpoint.succeed() for _ in range(IMMEDIATE_WRITES_MAX + 1)]
    for transport in transports:
        transport.answer(OK)
        transport.at_once = b""
    before = len(rig.results)
    for _ in transports:
        rig.request()
    (last,) = (transport for transport in transports if not transport.at_once)
    last.answer(OK)
    assert last.aborted
    assert len(rig.results) == before
    assert rig.endpoint.succeed().at_once == WIRE


def test_deferred_write_is_not_sent_after_lease_is_lost():
    """The lease is checked immediately before the bytes are written."""
    may_send = [True]
    rig = Rig(make=lambda: Eager(10_000), may_send=lambda: may_send[0])
    for _ in range(IMMEDIATE_WRITES_MAX + 1):
        rig.request()
    transports = [rig.endpoint.succeed() for _ in range(IMMEDIATE_WRITES_MAX + 1)]
    for transport in transports:
        transport.answer(OK)
        transport.at_once = b""
    for _ in transports:
        rig.request()
    may_send[0] = False
    rig.clock.advance(0)
    assert [transport.at_once for transport in transports].count(WIRE) == IMMEDIATE_WRITES_MAX
    assert rig.kinds[-1] == "fenced"


def test_repeated_response_is_parsed_consistently():
    """Also when it is fragmented, arrives on another connection or has trailing bytes."""
    rig = Rig()
    first = complete_exchange(rig)
    for pieces in ([OK], [OK[:20], OK[20:]], [OK]):
        rig.request()
        for excerpt in pieces:
            first.answer(excerpt)
    rig.request()
    rig.request()
    second = rig.endpoint.succeed()
    second.answer(OK)
    first.answer(OK.replace(b"200", b"500"))
    rig.request()
    first.answer(OK + b"more")
    assert rig.kinds == [200] * 5 + [500, 200]
    assert (first.aborted, second.aborted) == (True, False)


@pytest.mark.parametrize("takes", [0, 5, ConnectionDone()])
def test_partial_direct_write_continues_through_buffer_in_order(takes):
    """Later writes use the buffer too; a write error recurs there and is reported."""
    rig = Rig(make=lambda: Eager(takes))
    transport = complete_exchange(rig)
    rig.request()
    transport.answer(OK)
    taken = transport.at_once
    assert len(taken) == (takes if isinstance(takes, int) else 0)
    assert transport.written == WIRE[len(taken) :] + WIRE


def test_concurrent_exchanges_use_separate_connections():
    """Requests are not pipelined, so a slow response delays no other."""
    rig = Rig()
    rig.request()
    rig.request()
    first, second = rig.endpoint.succeed(), rig.endpoint.succeed()
    second.answer(OK)
    assert rig.kinds == [200]
    first.answer(OK)
    assert rig.kinds == [200, 200]


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
        b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n",
        b"HTTP/1.0 200 OK\r\nConnection: keep-alive\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        OK + b"HTTP/1.1 200 Unasked\r\n\r\n",
        OK + b"garbage",
    ],
)
def test_unsafe_connection_is_not_reused(answer):
    """Leftover bytes of one exchange must never become another's response."""
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(answer)
    assert rig.kinds == [200]
    assert transport.aborted
    rig.request()
    assert len(rig.endpoint.asked) == 1


def test_request_with_connection_close_closes_connection():
    """The connection closes regardless of the consumer's response."""
    rig = Rig()
    last = BufferedExchange(b"POST / HTTP/1.1\r\nConnection: close\r\n\r\n", b"")
    rig.pool.request(b"POST", b"http://h/", None, last).addCallback(rig.results.append)
    transport = rig.endpoint.succeed()
    transport.answer(OK)
    assert transport.aborted


def test_unsolicited_bytes_close_idle_connection():
    rig = Rig()
    transport = complete_exchange(rig)
    transport.answer(OK)
    assert transport.aborted


def test_interim_responses_are_skipped():
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early\r\nRetry-After: 9\r\n\r\n")
    assert rig.kinds == []
    transport.answer(b"HTTP/1.1 201 Made\r\nContent-Length: 0\r\n\r\n")
    assert rig.kinds == [201]
    assert rig.results[0].headers.getRawHeaders(b"retry-after") is None


def test_interim_content_length_does_not_apply_to_final_response():
    """A response without its own length ends when the connection closes."""
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(b"HTTP/1.1 103 Early\r\nContent-Length: 0\r\n\r\nHTTP/1.1 200 OK\r\n\r\nsome")
    transport.lose()
    assert rig.kinds == [200]


@pytest.mark.parametrize(
    "body",
    [
        b"Content-Length: 2\r\n\r\nnoHTTP/1.1 503 No\r\nRetry-After: 99\r\nContent-Length: 0\r\n\r\n",
        b"Transfer-Encoding: chunked\r\n\r\n2\r\nno\r\n0\r\nRetry-After: 99\r\n\r\n",
    ],
)
def test_retry_after_is_read_only_from_response_head(body):
    """Trailers (RFC 9110, 6.5.1) and a surplus response are ignored."""
    answer = response_to(Rig(), b"HTTP/1.1 503 No\r\nRetry-After: 7\r\n" + body)
    assert answer.headers.getRawHeaders(b"retry-after") == [b"7"]


def test_response_is_parsed_byte_by_byte():
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    for n in range(len(OK)):
        assert rig.kinds == []
        transport.answer(OK[n : n + 1])
    assert rig.kinds == [200]


def test_http_1_0_body_without_length_ends_at_connection_close():
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(b"HTTP/1.0 200 OK\r\n\r\nsome")
    assert rig.kinds == []
    transport.lose()
    assert rig.kinds == [200]


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (b"", ConnectionDone()),
        (b"HTTP/1.1 200 OK\r\nContent-Le", ConnectionDone()),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n", ConnectionDone()),
        (b"HTTP/1.1 200 OK\nContent-Length: 0\n", ConnectionDone()),
        (b"HTTP/1.1 100 Continue\r\n\r\n", ConnectionDone()),
    ],
)
def test_incomplete_response_head_fails_as_broken(answer, error):
    """The status alone is not used, because the missing headers could change its meaning."""
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    if answer:
        transport.answer(answer)
    transport.lose(error)
    assert rig.kinds == ["broken"]


@pytest.mark.parametrize(
    "answer",
    [
        b"SSH-2.0-OpenSSH_9.2\r\n",
        b"\x15\x03\x01\x00\x02\x02\x46",
        b"HTTP/1.1  200 OK\r\n\r\n",
        b"HTTP/1.1 200 OK\nX: " + b"y" * RESPONSE_BYTES_MAX,
        b"HTTP/1.1 101 Switching\r\nUpgrade: x\r\nConnection: upgrade\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nX: " + b"y" * RESPONSE_BYTES_MAX,
        b"HTTP/1.1 104 Odd\r\nContent-Length: 3\r\n\r\nabc" + OK,
        b"HTTP/1.1 199 Odd\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n" + OK,
        b"HTTP/1.1 099 Odd\r\n\r\n" + OK,
    ],
)
def test_malformed_response_fails_and_closes_connection(answer):
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(answer)
    assert rig.kinds == ["malformed"]
    assert transport.aborted


CUT = [
    b"Content-Length: 9\r\n\r\nsome",
    b"Content-Length: 9\r\n\r\n",
    b"Transfer-Encoding: chunked\r\n\r\n4\r\nsome",
    b"\r\nsome",
]
"""Response bytes after the status line, each with an incomplete body."""


@pytest.mark.parametrize("error", [ConnectionDone(), ConnectionLost()])
@pytest.mark.parametrize("status", [200, 303, 404, 503])
@pytest.mark.parametrize("rest", CUT)
def test_status_counts_even_if_body_is_truncated(rest, status, error):
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(b"HTTP/1.1 %d x\r\n" % status + rest)
    assert rig.kinds == []
    transport.lose(error)
    assert rig.kinds == [status]
    assert len(rig.endpoint.asked) == 0


def test_broken_framing_after_head_keeps_status_and_closes_connection():
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\nzz\r\n")
    assert rig.kinds == [200]
    assert transport.aborted


@pytest.mark.parametrize("status", [200, 303])
def test_slow_body_does_not_delay_result(status):
    """The result comes within one sweep; the body is drained, as the consumer may still work."""
    rig = Rig(timeout_s=10.0)
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(b"HTTP/1.1 %d x\r\nTransfer-Encoding: chunked\r\n\r\n" % status)
    rig.pass_s(1)
    assert rig.kinds == [status]
    for _ in range(8):
        transport.answer(b"2\r\nok\r\n")
        rig.pass_s(1)
        assert not transport.aborted
    rig.pass_s(2)
    assert transport.aborted
    transport.lose()
    assert rig.kinds == [status]


def test_draining_body_is_not_parsed_as_next_response():
    """The next exchange uses another connection; the first is reused once its body ends."""
    rig = Rig()
    rig.request()
    first = rig.endpoint.succeed()
    first.answer(b"HTTP/1.1 200 OK\r\nContent-Length: 60\r\n\r\n")
    rig.pass_s(1)
    rig.request()
    second = rig.endpoint.succeed()
    first.answer((b"HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n" + b" " * 60)[:60])
    assert rig.kinds == [200]
    second.answer(OK)
    assert rig.kinds == [200, 200]
    rig.request()
    rig.request()
    assert first.written == second.written == WIRE * 2


def test_draining_responses_count_toward_concurrency():
    """With `concurrency` 2, a third request is queued until one response body ends."""
    rig = Rig(timeout_s=10.0, concurrency_max=2)
    for _ in range(2):
        rig.request()
        rig.endpoint.succeed().answer(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n")
    rig.pass_s(1)
    assert rig.kinds == [200, 200]
    abandoned = rig.request()
    rig.request()
    rig.request()
    abandoned.cancel()
    assert rig.endpoint.asked == []
    first, second = rig.endpoint.transports
    first.answer(b"ok")
    assert first.written == WIRE * 2
    assert second.written == WIRE
    rig.pass_s(9.5)  # past the second request's deadline, but not the queued request's
    assert second.aborted
    assert len(rig.kinds) == 3
    third = rig.endpoint.succeed()
    for transport in (first, third):
        transport.answer(OK)
    assert rig.kinds[3:] == [200, 200]


def test_abort_fails_request_queued_behind_draining_response():
    """No timer remains, and a request that already has a status keeps it."""
    rig = Rig(concurrency_max=1)
    rig.request()
    rig.endpoint.succeed().answer(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n")
    rig.pass_s(1)
    rig.request()
    rig.pool.abort()
    assert rig.kinds == [200, "stopped"]
    assert rig.clock.getDelayedCalls() == []


def test_close_still_sends_request_queued_behind_draining_response():
    """Redefining a consumer closes its pool; queued requests use the old definition."""
    rig = Rig(concurrency_max=1)
    rig.request()
    first = rig.endpoint.succeed()
    first.answer(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n")
    rig.pass_s(1)
    rig.request()
    rig.pool.close()
    first.answer(b"ok")
    rig.endpoint.succeed().answer(OK)
    assert rig.kinds == [200, 200]


def test_abort_after_response_head_keeps_status():
    rig = Rig()
    rig.request()
    rig.endpoint.succeed().answer(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n")
    rig.pool.abort()
    assert rig.kinds == [200]


def test_early_response_does_not_truncate_request():
    """The unsent remainder is still written, before any other request."""
    rig = Rig(make=lambda: Eager(5))
    transport = complete_exchange(rig)
    rig.request()
    transport.answer(OK)
    assert rig.kinds == [200, 200]
    assert transport.at_once + transport.written[len(WIRE) :] == WIRE


BODY_REQUIRED = BufferedExchange(REQUEST.head, REQUEST.body, 1_000)
AWAITED = BufferedExchange(REQUEST.head, REQUEST.body, 1_000, awaited=True)


@pytest.mark.parametrize("rest", CUT)
@pytest.mark.parametrize("end", ["lost", "silent"])
def test_required_body_must_be_complete(rest, end):
    """A partial 200 body for a bulk request is unusable; a 503 counts regardless of its body."""
    rig = Rig(timeout_s=5.0)
    for status in (200, 503):
        rig.request(BODY_REQUIRED)
        transport = rig.endpoint.succeed()
        transport.answer(b"HTTP/1.1 %d x\r\n" % status + rest)
        rig.pass_s(3)
        assert len(rig.kinds) == (status == 503)
        if end == "lost":
            transport.lose(ConnectionLost())
        rig.pass_s(3)
    assert rig.kinds == ["broken" if end == "lost" else "timeout", 503]


@pytest.mark.parametrize("end", ["complete", "lost", "silent"])
def test_awaited_response_includes_body_if_it_arrives_in_time(end):
    """The status is returned in every case."""
    rig = Rig(timeout_s=5.0)
    rig.request(AWAITED)
    transport = rig.endpoint.succeed()
    transport.answer(b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nsto")
    rig.pass_s(4)
    assert rig.kinds == []
    if end == "complete":
        transport.answer(b"red")
    elif end == "lost":
        transport.lose(ConnectionLost())
    rig.pass_s(2)
    assert rig.kinds == [200]
    assert rig.results[0].is_complete == (end == "complete")


LENIENT_HEADS = [
    b"HTTP/1.1 200 OK\r\nX: a\r\n b\r\nContent-Length: 2\r\n\r\nok",
    b"HTTP/1.1 200 OK\r\nX : a\r\nContent-Length: 2\r\n\r\nok",
    b"HTTP/1.1 200 OK\nContent-Length: 2\n\nok",
    b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 2\r\n\r\nok",
    b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
    b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\nContent-Length: 2\n\nok",
    b"HTTP/1.1 103 Early\nLink: x\n\nHTTP/1.1 200 OK\nContent-Length: 2\n\nok",
]  # fmt: skip


@pytest.mark.parametrize("answer", LENIENT_HEADS)
@pytest.mark.parametrize("step", [1, 7, 1_000])
@pytest.mark.parametrize("prepared", [REQUEST, BODY_REQUIRED, AWAITED])
def test_nonconforming_head_is_accepted_but_connection_is_not_reused(answer, step, prepared):
    """Other HTTP clients accept these heads too."""
    rig = Rig()
    rig.request(prepared)
    transport = rig.endpoint.succeed()
    for n in range(0, len(answer), step):
        assert rig.kinds == []
        transport.answer(answer[n : n + step])
    assert rig.kinds == [200]
    assert transport.aborted
    assert rig.results[0].body == (b"ok" if prepared.body_max else b"")


def test_oversized_body_is_cut_off():
    """I7: at most 64 KiB of a response is read; its status still counts."""
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(b"HTTP/1.1 200 OK\r\nContent-Length: 99999999\r\n\r\n")
    transport.answer(bytes(RESPONSE_BYTES_MAX))
    assert rig.kinds == [200]
    assert transport.aborted


def response_to(rig, answer, body_max=0):
    """Run one exchange with the given response bytes and return its result."""
    asked = BufferedExchange(REQUEST.head, REQUEST.body, body_max)
    rig.pool.request(b"POST", b"http://h/", None, asked).addBoth(rig.results.append)
    transport = rig.endpoint.succeed()
    for n in range(0, len(answer), 1_000):
        transport.answer(answer[n : n + 1_000])
    return rig.results[-1]


def test_body_of_2xx_response_is_discarded():
    answer = response_to(Rig(), OK)
    assert (answer.body, answer.is_complete, answer.length) == (b"", False, 0)


@pytest.mark.parametrize(
    ("body", "excerpt", "is_complete"),
    [
        (b"Content-Length: 0\r\n\r\n", b"", True),
        (b"Content-Length: 5\r\n\r\nwhy\r\n", b"why\r\n", True),
        (b"Transfer-Encoding: chunked\r\n\r\n2\r\nwh\r\n1\r\ny\r\n0\r\n\r\n", b"why", True),
        (b"Content-Length: 1024\r\n\r\n" + b"x" * 1_024, b"x" * ERROR_BODY_BYTES_MAX, True),
        (b"Content-Length: 9000\r\n\r\n" + b"xy" * 4_500, b"xy" * 512, False),
        (b"Content-Length: 2\r\n\r\nnoHTTP/1.1 400 No\r\nContent-Length: 2\r\n\r\nxx", b"no", True),
    ],
)
@pytest.mark.parametrize("status", [b"302 Go", b"400 No", b"503 No"])
def test_start_of_error_response_body_is_kept(status, body, excerpt, is_complete):
    """A dead letter can show the first 1,024 bytes of the consumer's response."""
    answer = response_to(Rig(), b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 " + status + b"\r\n" + body)
    assert (answer.body, answer.is_complete) == (excerpt, is_complete)
    assert answer.length == len(excerpt)


@pytest.mark.parametrize("size", [0, 5, 100_000, 1 << 20])
def test_required_body_is_kept_in_full(size):
    """A response that reports on each item is needed in full, regardless of its status."""
    body = b"y" * size
    answer = response_to(
        Rig(), b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size + body, 1 << 20
    )
    assert (answer.code, answer.body, answer.is_complete) == (200, body, True)


@pytest.mark.parametrize("size", [(1 << 17) + 1, 1 << 20])
def test_required_body_is_truncated_at_body_max(size):
    """I7: the first `body_max` bytes are kept, and the body is marked incomplete."""
    body = b"y" * size
    answer = response_to(
        Rig(), b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size + body, 1 << 17
    )
    assert (answer.code, answer.body, answer.is_complete) == (200, body[: 1 << 17], False)


def test_kept_body_is_readable_with_read_body():
    answer = response_to(Rig(), b"HTTP/1.1 400 No\r\nContent-Length: 3\r\n\r\nwhy")
    read = []
    readBody(answer).addCallback(read.append)
    assert read == [b"why"]


def test_response_body_does_not_leak_into_next_exchange():
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(b"HTTP/1.1 400 No\r\nContent-Length: 3\r\n\r\nwhy")
    for answer, body in ((OK, b""), (b"HTTP/1.1 409 No\r\nContent-Length: 2\r\n\r\nno", b"no")):
        rig.request()
        transport.answer(answer)
        assert rig.results[-1].body == body


def test_trickling_bytes_do_not_extend_attempt_deadline():
    rig = Rig(timeout_s=10.0)
    rig.request()
    transport = rig.endpoint.succeed()
    for byte in OK[:-1]:
        rig.pass_s(0.3)
        if rig.kinds:
            break
        transport.answer(bytes([byte]))
    assert rig.kinds == ["timeout"]
    assert 10.0 <= rig.clock.seconds() <= 11.0
    assert transport.aborted


def test_connect_timeout_is_separate_from_attempt_timeout():
    """An unresponsive host blocks an attempt for five seconds, not for its full timeout."""
    rig = Rig(timeout_s=60.0)
    rig.request()
    rig.pass_s(CONNECT_TIMEOUT_S + 1)
    assert rig.kinds == ["connect"]
    assert rig.endpoint.cancelled == 1


def test_refused_connection_fails_immediately():
    rig = Rig()
    rig.request()
    rig.endpoint.fail()
    assert rig.kinds == ["connect"]


def test_idle_connection_is_closed_after_idle_timeout():
    """The timeout is four seconds, so that crowd closes before the consumer does."""
    rig = Rig()
    transport = complete_exchange(rig)
    rig.pass_s(IDLE_S + 1)
    assert transport.aborted
    transport.lose()
    rig.request()
    assert len(rig.endpoint.asked) == 1


def test_no_timer_runs_without_a_connection():
    rig = Rig()
    complete_exchange(rig).lose()
    rig.pass_s(2)
    assert rig.clock.getDelayedCalls() == []


def test_stale_connection_is_replaced_once():
    """A consumer closing an idle connection must not cause a failed attempt and a backoff."""
    rig = Rig()
    first = complete_exchange(rig)
    rig.request()
    first.lose()
    assert rig.kinds == [200]
    second = rig.endpoint.succeed()
    assert second.written == WIRE
    second.lose()
    assert rig.kinds == [200, "broken"]


def test_request_is_not_resent_after_partial_response():
    """The request may have taken effect, so the scheduler retries it and counts the attempt."""
    rig = Rig()
    first = complete_exchange(rig)
    rig.request()
    first.answer(b"HTTP/1.1 200")
    first.lose()
    assert rig.kinds == [200, "broken"]
    assert rig.endpoint.asked == []


def test_nothing_is_sent_if_lease_is_lost_while_connecting():
    rig = Rig(may_send=lambda: False)
    rig.request()
    transport = rig.endpoint.succeed()
    assert transport.written == b""
    assert transport.aborted
    assert rig.kinds == ["fenced"]


def test_request_is_sent_only_after_tls_handshake():
    rig = Rig(secure=True)
    rig.request()
    transport = rig.endpoint.succeed()
    assert transport.written == b""
    transport.protocol.handshakeCompleted()
    assert transport.written == WIRE
    transport.answer(OK)
    assert rig.kinds == [200]


@pytest.mark.parametrize("end", ["lost", "silent"])
def test_failed_tls_handshake_is_reported_as_tls_failure(end):
    rig = Rig(secure=True)
    rig.request()
    transport = rig.endpoint.succeed()
    if end == "lost":
        transport.lose(ConnectionLost())
    else:
        rig.pass_s(CONNECT_TIMEOUT_S + 1)
    assert rig.kinds == ["tls"]
    assert transport.written == b""


def test_close_lets_in_flight_exchanges_finish():
    """A consumer that is redefined sees no broken connection."""
    rig = Rig()
    idle = complete_exchange(rig)
    rig.request()
    rig.request()
    busy = rig.endpoint.succeed()
    idle.answer(OK)
    rig.pool.close()
    assert idle.aborted
    assert not busy.aborted
    busy.answer(OK)
    assert rig.kinds == [200, 200, 200]
    assert busy.aborted
    rig.request()
    assert rig.kinds[-1] == "stopped"


def test_abort_leaves_no_connection_or_timer():
    rig = Rig()
    rig.request()
    rig.request()
    transport = rig.endpoint.succeed()
    rig.pool.abort()
    assert rig.kinds == ["stopped", "stopped"]
    assert transport.aborted
    assert rig.endpoint.cancelled == 1
    assert rig.clock.getDelayedCalls() == []


@pytest.mark.parametrize("connected", [True, False])
def test_cancel_aborts_exchange(connected):
    rig = Rig()
    asked = rig.request()
    transport = rig.endpoint.succeed() if connected else None
    asked.cancel()
    assert rig.kinds == ["stopped"] if connected else len(rig.results) == 1
    if transport is not None:
        assert transport.aborted
    else:
        assert rig.endpoint.cancelled == 1


def test_pool_rejects_request_that_is_not_an_exchange():
    """A request built by treq would differ from the one that the producer sent."""
    with pytest.raises(TypeError, match="Exchange"):
        Rig().pool.request(b"GET", b"http://h/", None, None)


PIECES = st.sampled_from(
    [OK, OK[:20], b"HTTP/1.1 ", b"100 Continue\r\n", b"\r\n", b"0\r\n\r\n", b"Content-Length: 5\r\n",
     b"Transfer-Encoding: chunked\r\n", b"HTTP/1.1 204 No\r\n\r\n"]
)  # fmt: skip


@given(st.lists(st.binary(max_size=30) | PIECES, max_size=12), st.booleans())
def test_arbitrary_response_bytes_yield_exactly_one_result(pieces, lose):
    rig = Rig(timeout_s=2.0)
    rig.request()
    transport = rig.endpoint.succeed()
    for excerpt in pieces:
        if not transport.aborted and excerpt:
            transport.answer(excerpt)
    if lose or transport.aborted:
        transport.lose()
    rig.pass_s(3)
    assert len(rig.results) == 1
    assert rig.kinds[0] in {"malformed", "broken", "timeout"} or 200 <= rig.kinds[0] <= 999
