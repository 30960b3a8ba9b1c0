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

from crowd.http.client.delivery import ANSWER_BYTES_MAX, PIECE_BYTES_MAX, Delivery
from crowd.http.client.endpoint import CONNECT_S
from crowd.http.client.pool import AGE_S, AT_ONCE_MAX, IDLE_S, Pool
from crowd.model.errors import AttemptFailedError

REQUEST = Delivery(b"POST / HTTP/1.1\r\nContent-Length: 2\r\n\r\n", b"ab")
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
        self, *, timeout_s=15.0, may_send=lambda: True, secure=False, make=Transport, at_once_max=32
    ):
        self.clock = Clock()
        self.endpoint = Endpoint(make)
        self.spent = []
        self.pool = Pool(
            self.clock, self.endpoint, timeout_s, secure=secure, may_send=may_send,
            spent=self.spent.append, at_once_max=at_once_max,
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


def exchanged(rig):
    """Complete one exchange on a new connection and return its idle transport."""
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(OK)
    return transport


def test_the_bytes_are_sent_as_they_are():
    rig = Rig()
    transport = exchanged(rig)
    assert transport.written == WIRE
    assert rig.kinds == [200]


def test_an_old_connection_is_given_up_after_its_exchange():
    """Under steady traffic a connection never idles out, but its DNS record may change."""
    rig = Rig()
    transport = exchanged(rig)
    for _ in range(round(AGE_S) - 1):
        rig.pass_s(1)
        rig.request()
        assert not transport.aborted
        transport.answer(OK)
    rig.request()
    rig.pass_s(2)
    assert not transport.aborted
    transport.answer(OK)
    assert transport.aborted
    exchanged(rig)
    assert len(rig.endpoint.transports) == 2
    assert set(rig.kinds) == {200}


def test_a_connection_is_used_again():
    rig = Rig()
    transport = exchanged(rig)
    rig.request()
    transport.answer(OK)
    assert transport.written == WIRE * 2
    assert rig.kinds == [200, 200]
    assert len(rig.endpoint.transports) == 1


def test_while_few_are_under_way_a_request_is_written_at_once():
    """Beyond `AT_ONCE_MAX` in flight, writes are batched until the next reactor iteration."""
    rig = Rig(make=lambda: Eager(10_000))
    for _ in range(AT_ONCE_MAX + 2):
        rig.request()
    transports = [rig.endpoint.succeed() for _ in range(AT_ONCE_MAX + 2)]
    for transport in transports:
        transport.answer(OK)
        transport.at_once = b""
    for _ in transports:
        rig.request()
    assert [transport.at_once for transport in transports].count(WIRE) == AT_ONCE_MAX
    rig.clock.advance(0)
    assert [transport.at_once for transport in transports] == [WIRE] * len(transports)


def test_a_request_whose_connection_ends_before_its_turn_goes_on_a_new_one():
    """The request is sent once, and nothing is written to the old connection."""
    rig = Rig(make=lambda: Eager(10_000))
    for _ in range(AT_ONCE_MAX + 1):
        rig.request()
    transports = [rig.endpoint.succeed() for _ in range(AT_ONCE_MAX + 1)]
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


def test_an_answer_that_comes_before_its_request_was_sent_is_none():
    """The connection is aborted and the request uses a new one, so no message is lost."""
    rig = Rig(make=lambda: Eager(10_000))
    for _ in range(AT_ONCE_MAX + 1):
        rig.request()
    transports = [rig.endpoint.succeed() for _ in range(AT_ONCE_MAX + 1)]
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


def test_a_request_that_waits_for_its_turn_is_not_sent_once_this_node_may_not_lead():
    """The lease is checked immediately before the bytes are written."""
    may_send = [True]
    rig = Rig(make=lambda: Eager(10_000), may_send=lambda: may_send[0])
    for _ in range(AT_ONCE_MAX + 1):
        rig.request()
    transports = [rig.endpoint.succeed() for _ in range(AT_ONCE_MAX + 1)]
    for transport in transports:
        transport.answer(OK)
        transport.at_once = b""
    for _ in transports:
        rig.request()
    may_send[0] = False
    rig.clock.advance(0)
    assert [transport.at_once for transport in transports].count(WIRE) == AT_ONCE_MAX
    assert rig.kinds[-1] == "fenced"


def test_an_answer_like_the_last_one_means_the_same():
    """Also when it is fragmented, arrives on another connection or has trailing bytes."""
    rig = Rig()
    first = exchanged(rig)
    for pieces in ([OK], [OK[:20], OK[20:]], [OK]):
        rig.request()
        for piece in pieces:
            first.answer(piece)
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
def test_what_cannot_be_written_at_once_goes_through_the_buffer_in_its_order(takes):
    """Later writes use the buffer too; a write error recurs there and is reported."""
    rig = Rig(make=lambda: Eager(takes))
    transport = exchanged(rig)
    rig.request()
    transport.answer(OK)
    taken = transport.at_once
    assert len(taken) == (takes if isinstance(takes, int) else 0)
    assert transport.written == WIRE[len(taken) :] + WIRE


def test_exchanges_at_once_have_a_connection_each():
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
def test_a_connection_that_cannot_be_trusted_is_not_used_again(answer):
    """Leftover bytes of one exchange must never become another's response."""
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(answer)
    assert rig.kinds == [200]
    assert transport.aborted
    rig.request()
    assert len(rig.endpoint.asked) == 1


def test_a_request_can_be_its_connections_last():
    """The connection closes regardless of the consumer's response."""
    rig = Rig()
    last = Delivery(b"POST / HTTP/1.1\r\nConnection: close\r\n\r\n", b"")
    rig.pool.request(b"POST", b"http://h/", None, last).addCallback(rig.results.append)
    transport = rig.endpoint.succeed()
    transport.answer(OK)
    assert transport.aborted


def test_bytes_that_nobody_asked_for_end_an_idle_connection():
    rig = Rig()
    transport = exchanged(rig)
    transport.answer(OK)
    assert transport.aborted


def test_interim_answers_are_passed_over():
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early\r\nRetry-After: 9\r\n\r\n")
    assert rig.kinds == []
    transport.answer(b"HTTP/1.1 201 Made\r\nContent-Length: 0\r\n\r\n")
    assert rig.kinds == [201]
    assert rig.results[0].headers.getRawHeaders(b"retry-after") is None


def test_an_interim_answers_length_is_not_the_answers():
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
def test_what_follows_an_answers_head_says_nothing_of_when(body):
    """Trailers (RFC 9110, 6.5.1) and a surplus response are ignored."""
    answer = told(Rig(), b"HTTP/1.1 503 No\r\nRetry-After: 7\r\n" + body)
    assert answer.headers.getRawHeaders(b"retry-after") == [b"7"]


def test_an_answer_byte_by_byte():
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    for n in range(len(OK)):
        assert rig.kinds == []
        transport.answer(OK[n : n + 1])
    assert rig.kinds == [200]


def test_a_body_that_ends_with_the_connection():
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
def test_without_a_whole_head_there_is_no_answer(answer, error):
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
        b"HTTP/1.1 200 OK\nX: " + b"y" * ANSWER_BYTES_MAX,
        b"HTTP/1.1 101 Switching\r\nUpgrade: x\r\nConnection: upgrade\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nX: " + b"y" * ANSWER_BYTES_MAX,
        b"HTTP/1.1 104 Odd\r\nContent-Length: 3\r\n\r\nabc" + OK,
        b"HTTP/1.1 199 Odd\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n" + OK,
        b"HTTP/1.1 099 Odd\r\n\r\n" + OK,
    ],
)
def test_what_is_no_answer(answer):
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
def test_an_answers_head_counts_however_its_body_ends(rest, status, error):
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(b"HTTP/1.1 %d x\r\n" % status + rest)
    assert rig.kinds == []
    transport.lose(error)
    assert rig.kinds == [status]
    assert len(rig.endpoint.asked) == 0


def test_broken_framing_after_the_head():
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\nzz\r\n")
    assert rig.kinds == [200]
    assert transport.aborted


@pytest.mark.parametrize("status", [200, 303])
def test_a_body_that_trickles_is_waited_for_by_nobody(status):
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


def test_a_tail_is_not_the_next_answer():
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


def test_a_consumer_that_still_writes_is_busy():
    """With `concurrency` 2, a third request is queued until one response body ends."""
    rig = Rig(timeout_s=10.0, at_once_max=2)
    for _ in range(2):
        rig.request()
        rig.endpoint.succeed().answer(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n")
    rig.pass_s(1)
    assert rig.kinds == [200, 200]
    given_up = rig.request()
    rig.request()
    rig.request()
    given_up.cancel()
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


def test_what_waits_for_a_tail_ends_with_the_pool():
    """No timer remains, and a request that already has a status keeps it."""
    rig = Rig(at_once_max=1)
    rig.request()
    rig.endpoint.succeed().answer(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n")
    rig.pass_s(1)
    rig.request()
    rig.pool.abort()
    assert rig.kinds == [200, "stopped"]
    assert rig.clock.getDelayedCalls() == []


def test_what_waits_for_a_tail_when_a_consumer_is_redefined():
    """Redefining a consumer closes its pool; queued requests use the old definition."""
    rig = Rig(at_once_max=1)
    rig.request()
    first = rig.endpoint.succeed()
    first.answer(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n")
    rig.pass_s(1)
    rig.request()
    rig.pool.close()
    first.answer(b"ok")
    rig.endpoint.succeed().answer(OK)
    assert rig.kinds == [200, 200]


def test_stopping_right_after_a_head():
    rig = Rig()
    rig.request()
    rig.endpoint.succeed().answer(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n")
    rig.pool.abort()
    assert rig.kinds == [200]


def test_an_answer_that_comes_before_the_request_went_out():
    """The unsent remainder is still written, before any other request."""
    rig = Rig(make=lambda: Eager(5))
    transport = exchanged(rig)
    rig.request()
    transport.answer(OK)
    assert rig.kinds == [200, 200]
    assert transport.at_once + transport.written[len(WIRE) :] == WIRE


WANTED = Delivery(REQUEST.head, REQUEST.body, 1_000)
WAITED_FOR = Delivery(REQUEST.head, REQUEST.body, 1_000, awaited=True)


@pytest.mark.parametrize("rest", CUT)
@pytest.mark.parametrize("end", ["lost", "silent"])
def test_a_body_that_says_what_was_done_must_be_whole(rest, end):
    """A partial 200 body for a bulk request is unusable; a 503 counts regardless of its body."""
    rig = Rig(timeout_s=5.0)
    for status in (200, 503):
        rig.request(WANTED)
        transport = rig.endpoint.succeed()
        transport.answer(b"HTTP/1.1 %d x\r\n" % status + rest)
        rig.pass_s(3)
        assert len(rig.kinds) == (status == 503)
        if end == "lost":
            transport.lose(ConnectionLost())
        rig.pass_s(3)
    assert rig.kinds == ["broken" if end == "lost" else "timeout", 503]


@pytest.mark.parametrize("end", ["whole", "lost", "silent"])
def test_who_waits_has_the_body_if_it_comes_in_time(end):
    """The status is returned in every case."""
    rig = Rig(timeout_s=5.0)
    rig.request(WAITED_FOR)
    transport = rig.endpoint.succeed()
    transport.answer(b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nsto")
    rig.pass_s(4)
    assert rig.kinds == []
    if end == "whole":
        transport.answer(b"red")
    elif end == "lost":
        transport.lose(ConnectionLost())
    rig.pass_s(2)
    assert rig.kinds == [200]
    assert rig.results[0].whole == (end == "whole")


ODD = [
    b"HTTP/1.1 200 OK\r\nX: a\r\n b\r\nContent-Length: 2\r\n\r\nok",
    b"HTTP/1.1 200 OK\r\nX : a\r\nContent-Length: 2\r\n\r\nok",
    b"HTTP/1.1 200 OK\nContent-Length: 2\n\nok",
    b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 2\r\n\r\nok",
    b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
    b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\nContent-Length: 2\n\nok",
    b"HTTP/1.1 103 Early\nLink: x\n\nHTTP/1.1 200 OK\nContent-Length: 2\n\nok",
]  # fmt: skip


@pytest.mark.parametrize("answer", ODD)
@pytest.mark.parametrize("step", [1, 7, 1_000])
@pytest.mark.parametrize("prepared", [REQUEST, WANTED, WAITED_FOR])
def test_an_odd_head_is_a_head(answer, step, prepared):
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


def test_an_endless_body_is_cut_off():
    """I7: at most 64 KiB of a response is read; its status still counts."""
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(b"HTTP/1.1 200 OK\r\nContent-Length: 99999999\r\n\r\n")
    transport.answer(bytes(ANSWER_BYTES_MAX))
    assert rig.kinds == [200]
    assert transport.aborted


def told(rig, answer, body_max=0):
    """Run one exchange with the given response bytes and return its result."""
    asked = Delivery(REQUEST.head, REQUEST.body, body_max)
    rig.pool.request(b"POST", b"http://h/", None, asked).addBoth(rig.results.append)
    transport = rig.endpoint.succeed()
    for n in range(0, len(answer), 1_000):
        transport.answer(answer[n : n + 1_000])
    return rig.results[-1]


def test_of_a_good_answer_nothing_is_kept():
    answer = told(Rig(), OK)
    assert (answer.body, answer.whole, answer.length) == (b"", False, 0)


@pytest.mark.parametrize(
    ("body", "piece", "whole"),
    [
        (b"Content-Length: 0\r\n\r\n", b"", True),
        (b"Content-Length: 5\r\n\r\nwhy\r\n", b"why\r\n", True),
        (b"Transfer-Encoding: chunked\r\n\r\n2\r\nwh\r\n1\r\ny\r\n0\r\n\r\n", b"why", True),
        (b"Content-Length: 1024\r\n\r\n" + b"x" * 1_024, b"x" * PIECE_BYTES_MAX, True),
        (b"Content-Length: 9000\r\n\r\n" + b"xy" * 4_500, b"xy" * 512, False),
        (b"Content-Length: 2\r\n\r\nnoHTTP/1.1 400 No\r\nContent-Length: 2\r\n\r\nxx", b"no", True),
    ],
)
@pytest.mark.parametrize("status", [b"302 Go", b"400 No", b"503 No"])
def test_a_piece_of_a_bad_answer_is_kept(status, body, piece, whole):
    """A dead letter can show the first 1,024 bytes of the consumer's response."""
    answer = told(Rig(), b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 " + status + b"\r\n" + body)
    assert (answer.body, answer.whole) == (piece, whole)
    assert answer.length == len(piece)


@pytest.mark.parametrize("size", [0, 5, 100_000, 1 << 20])
def test_a_body_that_is_wanted_is_kept(size):
    """A response that reports on each item is needed in full, regardless of its status."""
    body = b"y" * size
    answer = told(Rig(), b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size + body, 1 << 20)
    assert (answer.code, answer.body, answer.whole) == (200, body, True)


@pytest.mark.parametrize("size", [(1 << 17) + 1, 1 << 20])
def test_a_wanted_body_has_its_bound(size):
    """I7: the first `body_max` bytes are kept, and the body is marked incomplete."""
    body = b"y" * size
    answer = told(Rig(), b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size + body, 1 << 17)
    assert (answer.code, answer.body, answer.whole) == (200, body[: 1 << 17], False)


def test_what_is_kept_is_delivered_as_a_body():
    answer = told(Rig(), b"HTTP/1.1 400 No\r\nContent-Length: 3\r\n\r\nwhy")
    read = []
    readBody(answer).addCallback(read.append)
    assert read == [b"why"]


def test_one_answers_body_is_not_in_the_next():
    rig = Rig()
    rig.request()
    transport = rig.endpoint.succeed()
    transport.answer(b"HTTP/1.1 400 No\r\nContent-Length: 3\r\n\r\nwhy")
    for answer, body in ((OK, b""), (b"HTTP/1.1 409 No\r\nContent-Length: 2\r\n\r\nno", b"no")):
        rig.request()
        transport.answer(answer)
        assert rig.results[-1].body == body


def test_the_whole_attempt_has_one_deadline():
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


def test_connecting_has_its_own_deadline():
    """An unresponsive host blocks an attempt for five seconds, not for its full timeout."""
    rig = Rig(timeout_s=60.0)
    rig.request()
    rig.pass_s(CONNECT_S + 1)
    assert rig.kinds == ["connect"]
    assert rig.endpoint.cancelled == 1


def test_a_refused_connection():
    rig = Rig()
    rig.request()
    rig.endpoint.fail()
    assert rig.kinds == ["connect"]


def test_an_idle_connection_is_closed_before_the_consumer_does():
    """The timeout is four seconds, so that crowd closes before the consumer does."""
    rig = Rig()
    transport = exchanged(rig)
    rig.pass_s(IDLE_S + 1)
    assert transport.aborted
    transport.lose()
    rig.request()
    assert len(rig.endpoint.asked) == 1


def test_no_timer_runs_without_a_connection():
    rig = Rig()
    exchanged(rig).lose()
    rig.pass_s(2)
    assert rig.clock.getDelayedCalls() == []


def test_a_stale_connection_is_replaced_once():
    """A consumer closing an idle connection must not cause a failed attempt and a backoff."""
    rig = Rig()
    first = exchanged(rig)
    rig.request()
    first.lose()
    assert rig.kinds == [200]
    second = rig.endpoint.succeed()
    assert second.written == WIRE
    second.lose()
    assert rig.kinds == [200, "broken"]


def test_a_connection_that_began_to_answer_is_not_replaced():
    """The request may have taken effect, so the scheduler retries it and counts the attempt."""
    rig = Rig()
    first = exchanged(rig)
    rig.request()
    first.answer(b"HTTP/1.1 200")
    first.lose()
    assert rig.kinds == [200, "broken"]
    assert rig.endpoint.asked == []


def test_fenced_while_connecting():
    rig = Rig(may_send=lambda: False)
    rig.request()
    transport = rig.endpoint.succeed()
    assert transport.written == b""
    assert transport.aborted
    assert rig.kinds == ["fenced"]


def test_tls_comes_before_the_request():
    rig = Rig(secure=True)
    rig.request()
    transport = rig.endpoint.succeed()
    assert transport.written == b""
    transport.protocol.handshakeCompleted()
    assert transport.written == WIRE
    transport.answer(OK)
    assert rig.kinds == [200]


@pytest.mark.parametrize("end", ["lost", "silent"])
def test_tls_that_does_not_come_about(end):
    rig = Rig(secure=True)
    rig.request()
    transport = rig.endpoint.succeed()
    if end == "lost":
        transport.lose(ConnectionLost())
    else:
        rig.pass_s(CONNECT_S + 1)
    assert rig.kinds == ["tls"]
    assert transport.written == b""


def test_closing_lets_exchanges_end():
    """A consumer that is redefined sees no broken connection."""
    rig = Rig()
    idle = exchanged(rig)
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


def test_aborting_ends_everything():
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
def test_cancelling_ends_the_exchange(connected):
    rig = Rig()
    asked = rig.request()
    transport = rig.endpoint.succeed() if connected else None
    asked.cancel()
    assert rig.kinds == ["stopped"] if connected else len(rig.results) == 1
    if transport is not None:
        assert transport.aborted
    else:
        assert rig.endpoint.cancelled == 1


def test_only_exchanges_are_carried():
    """A request built by treq would differ from the one that the producer sent."""
    with pytest.raises(TypeError, match="Exchange"):
        Rig().pool.request(b"GET", b"http://h/", None, None)


PIECES = st.sampled_from(
    [OK, OK[:20], b"HTTP/1.1 ", b"100 Continue\r\n", b"\r\n", b"0\r\n\r\n", b"Content-Length: 5\r\n",
     b"Transfer-Encoding: chunked\r\n", b"HTTP/1.1 204 No\r\n\r\n"]
)  # fmt: skip


@given(st.lists(st.binary(max_size=30) | PIECES, max_size=12), st.booleans())
def test_any_bytes_are_an_answer_or_a_failure(pieces, lose):
    rig = Rig(timeout_s=2.0)
    rig.request()
    transport = rig.endpoint.succeed()
    for piece in pieces:
        if not transport.aborted and piece:
            transport.answer(piece)
    if lose or transport.aborted:
        transport.lose()
    rig.pass_s(3)
    assert len(rig.results) == 1
    assert rig.kinds[0] in {"malformed", "broken", "timeout"} or 200 <= rig.kinds[0] <= 999
