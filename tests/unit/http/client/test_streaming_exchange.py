"""Streaming exchanges with a proxied upstream, on in-memory transports and a fake clock."""

from __future__ import annotations

from copy import copy

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.internet.task import Clock
from twisted.web.client import ResponseDone

from crowd.http.client.endpoint import CONNECT_TIMEOUT_S
from crowd.http.client.pool import AUTH_CONNECTIONS_MAX, IDLE_S, Pool
from crowd.http.client.proxy_headers import HEAD_BYTES_MAX
from crowd.http.client.streaming_exchange import SENT_BYTES_MAX, StreamedResponseExchange
from crowd.model.errors import AttemptFailedError
from tests.unit.http.client.rig import Endpoint

GET = StreamedResponseExchange(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", b"")
HEAD = StreamedResponseExchange(b"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n", b"")
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


class BodyReceiver:
    """Protocol that collects a response body."""

    def __init__(self):
        self.body = b""
        self.end = None
        self.transport = None

    def makeConnection(self, transport):  # noqa: N802
        self.transport = transport

    def dataReceived(self, data):  # noqa: N802
        self.body += data

    def connectionLost(self, reason):  # noqa: N802
        assert self.end is None, "a body ends once"
        error = reason.value
        self.end = error.kind if isinstance(error, AttemptFailedError) else type(error)


class Rig:
    """A pool over an in-memory endpoint."""

    def __init__(self, *, timeout_s=60.0, secure=False):
        self.clock = Clock()
        self.endpoint = Endpoint()
        self.pool = Pool(self.clock, self.endpoint, timeout_s, secure=secure)
        self.results = []

    def ask(self, prepared=GET):
        asked = self.pool.request(b"GET", b"http://h/", None, copy(prepared))
        asked.addCallback(self.results.append)
        asked.addErrback(lambda failure: self.results.append(failure.value))
        return asked

    def asked(self, prepared=GET):
        """Send a request on a new connection and return the upstream's side of it."""
        self.ask(prepared)
        return self.endpoint.succeed()

    def pass_s(self, seconds):
        self.clock.pump([0.1] * round(seconds * 10))

    @property
    def kinds(self):
        return [
            getattr(result, "kind", None) or getattr(result, "code", result)
            for result in self.results
        ]

    def take(self):
        """Start reading the last response's body and return its collector."""
        collector = BodyReceiver()
        self.results[-1].deliverBody(collector)
        return collector


def connection_count(pool):
    return len(pool._open) + len(pool._connecting)


def test_response_is_returned_at_head_and_body_waits_for_reader():
    rig = Rig()
    upstream = rig.asked()
    assert upstream.written == GET.head
    upstream.respond(b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nabc")
    assert rig.kinds == [200]
    assert upstream.paused
    collector = rig.take()
    assert (collector.body, collector.end, upstream.paused) == (b"abc", None, False)
    upstream.respond(b"def")
    assert (collector.body, collector.end) == (b"abcdef", ResponseDone)


def test_reader_can_pause_response_body():
    """Backpressure: while paused, the connection is not read and no timeout runs."""
    rig = Rig(timeout_s=5.0)
    upstream = rig.asked()
    upstream.respond(b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nabc")
    collector = rig.take()
    collector.transport.pauseProducing()
    assert upstream.paused
    rig.pass_s(100)
    assert (collector.end, upstream.aborted) == (None, False)
    collector.transport.resumeProducing()
    assert not upstream.paused
    rig.pass_s(4)
    upstream.respond(b"d")
    rig.pass_s(4)
    assert collector.end is None
    rig.pass_s(2)
    assert (collector.body, collector.end, upstream.aborted) == (b"abcd", "timeout", True)


def test_complete_response_frees_connection_before_body_is_read():
    rig = Rig()
    upstream = rig.asked()
    upstream.respond(OK)
    rig.ask()
    assert upstream.written == GET.head * 2
    assert connection_count(rig.pool) == 1
    collector = rig.take()
    assert (collector.body, collector.end) == (b"ok", ResponseDone)


def test_pool_size_equals_number_of_concurrent_requests():
    rig = Rig()
    first, second = rig.asked(), rig.asked()
    second.respond(OK)
    first.respond(OK)
    for _ in range(5):
        rig.ask()
        (first if first.written.count(b"GET") > second.written.count(b"GET") else second).respond(
            OK
        )
    assert connection_count(rig.pool) == 2
    assert rig.kinds == [200] * 7


@pytest.mark.parametrize(
    ("answer", "status"),
    [
        (b"HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\n", 200),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n", 200),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n", 200),
        (b"HTTP/1.1 304 Not Modified\r\nContent-Length: 9\r\n\r\n", 304),
        (
            b"HTTP/1.1 103 Early Hints\r\nLink: a\r\n\r\nHTTP/1.1 404 No\r\nContent-Length: 5\r\n\r\n",
            404,
        ),
    ],
)
def test_response_to_head_request_ends_after_headers(answer, status):
    """Content-Length is ignored (RFC 9110, 9.3.2), and the connection is reused."""
    rig = Rig()
    upstream = rig.asked(HEAD)
    upstream.respond(answer)
    assert rig.kinds == [status]
    collector = rig.take()
    assert (collector.body, collector.end) == (b"", ResponseDone)
    rig.ask()
    upstream.respond(OK)
    assert rig.kinds == [status, 200]
    assert rig.take().body == b"ok"


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5",
        b"HTTP/1.1 200 OK\r\n\r\n",
    ],
)
def test_body_in_response_to_head_request_closes_connection(answer):
    """Leftover bytes of one response must never become part of another."""
    rig = Rig()
    upstream = rig.asked(HEAD)
    upstream.respond(answer)
    assert rig.kinds == [200]
    assert rig.take().body == b""
    assert upstream.aborted


@pytest.mark.parametrize(
    "head",
    [
        b"HTTP/1.1 204 None\r\n\r\n",
        b"HTTP/1.1 304 Not Modified\r\nETag: x\r\nContent-Length: 5\r\n\r\n",
        b"HTTP/1.1 301 Moved\r\nLocation: /b\r\nContent-Length: 0\r\n\r\n",
    ],
)
def test_bodiless_response_completes_and_connection_is_reused(head):
    rig = Rig()
    upstream = rig.asked()
    upstream.respond(head)
    assert (rig.take().end, upstream.paused, upstream.aborted) == (ResponseDone, False, False)
    rig.ask()
    assert upstream.written == GET.head * 2


def test_interim_responses_and_trailers_are_dropped():
    rig = Rig()
    upstream = rig.asked()
    upstream.respond(b"HTTP/1.1 100 Continue\r\nX: 1\r\nContent-Length: 0\r\n\r\n" + CHUNKED)
    upstream_fields = rig.results[0].head.headers
    collector = rig.take()
    upstream.respond(b"3;ext=1\r\nabc\r\n0\r\nX-Trailer: 1\r\n\r\n")
    assert (collector.body, collector.end) == (b"abc", ResponseDone)
    assert upstream_fields == [(b"Via", b"1.1 crowd")]
    assert not upstream.aborted


@pytest.mark.parametrize("size", [SENT_BYTES_MAX, SENT_BYTES_MAX + 1])
def test_connection_is_not_reused_after_large_request(size):
    """An early response (413) would leave the next request waiting behind the unsent bytes."""
    rig = Rig()
    upstream = rig.asked(StreamedResponseExchange(GET.head, b"x" * (size - len(GET.head))))
    upstream.respond(OK)
    assert rig.take().body == b"ok"
    assert upstream.aborted == (size > SENT_BYTES_MAX)
    assert connection_count(rig.pool) == (size <= SENT_BYTES_MAX)


@pytest.mark.parametrize("tail", [b"garbage", OK])
def test_bytes_after_response_close_connection(tail):
    rig = Rig()
    upstream = rig.asked()
    upstream.respond(OK + tail)
    assert rig.kinds == [200]
    assert rig.take().body == b"ok"
    assert upstream.aborted


@pytest.mark.parametrize(
    ("head", "body"),
    [
        (b"200 Fine\r\nETag: x\r\nContent-Length: 2", b"ok"),
        (b"304 Fine\r\nETag: x\r\nContent-Length: 2", b""),
        (b"204 Fine\r\nETag: x", b""),
        (b"200 Fine\r\nETag: x\r\nTransfer-Encoding: chunked", b"2\r\nok\r\n0\r\n\r\n"),
    ],
)
@pytest.mark.parametrize(
    "tail", [b"!", b"HTTP/1.1 200 Evil\r\nContent-Length: 4\r\nX: y\r\n\r\nevil"]
)
def test_bytes_after_response_do_not_alter_it(head, body, tail):
    rig = Rig()
    upstream = rig.asked()
    upstream.respond(b"HTTP/1.1 " + head + b"\r\n\r\n" + body + tail)
    answer = rig.results[0].head
    assert (answer.phrase, (b"ETag", b"x") in answer.headers) == (b"Fine", True)
    assert b"X" not in [name for name, _ in answer.headers]
    collector = rig.take()
    assert (collector.body, collector.end) == (b"ok" if body else b"", ResponseDone)
    assert upstream.aborted


def test_http_1_0_body_without_length_ends_at_connection_close():
    rig = Rig()
    upstream = rig.asked()
    upstream.respond(b"HTTP/1.0 200 OK\r\n\r\nsome")
    collector = rig.take()
    upstream.respond(b" more")
    upstream.lose()
    assert (collector.body, collector.end) == (b"some more", ResponseDone)


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nsome", ConnectionDone()),
        (CHUNKED + b"4\r\nsome", ConnectionDone()),
        (b"HTTP/1.1 200 OK\r\n\r\nsome", ConnectionLost()),
    ],
)
def test_truncated_body_is_reported_as_broken(answer, error):
    rig = Rig()
    upstream = rig.asked()
    upstream.respond(answer)
    collector = rig.take()
    upstream.lose(error)
    assert (collector.body, collector.end) == (b"some", "broken")


@pytest.mark.parametrize("before", [b"", b"HTTP/1.1 200 OK\r\nContent-Le"])
def test_close_before_complete_head_is_reported_as_broken(before):
    rig = Rig()
    upstream = rig.asked()
    if before:
        upstream.respond(before)
    upstream.lose()
    assert rig.kinds == ["broken"]


@pytest.mark.parametrize(
    ("answer", "kind"),
    [
        (b"SSH-2.0-OpenSSH_9.2\r\n", "malformed"),
        (b"HTTP/1.1 200 OK\r\nA B: c\r\n\r\n", "malformed"),
        (b"HTTP/1.1 200 OK\r\nA: b\r\n folded\r\n\r\n", "malformed"),
        (b"HTTP/2.0 200 OK\r\n\r\n", "malformed"),
        (b"HTTP/1.1 101 Switching\r\nUpgrade: x\r\nConnection: upgrade\r\n\r\n", "malformed"),
        (
            b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
            "malformed",
        ),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n", "malformed"),
        (b"HTTP/1.1 104 Odd\r\nContent-Length: 3\r\n\r\nabc" + OK, "malformed"),
        (b"HTTP/1.1 103 Odd\r\nContent-Length: 3\r\n\r\n", "malformed"),
        (
            b"HTTP/1.1 199 Odd\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n" + OK,
            "malformed",
        ),
        (b"HTTP/1.1 100 Odd\r\ntransfer-encoding: chunked\r\n\r\n" + OK, "malformed"),
        (b"HTTP/1.1 104 Odd\r\nTransfer-Encoding: 0\r\n\r\nabc", "malformed"),
        (b"HTTP/1.1 099 Odd\r\n\r\n", "malformed"),
        (b"HTTP/1.1 099 Odd\r\n\r\n" + OK, "malformed"),
        (b"HTTP/1.1 200 OK\r\nX: " + b"y" * HEAD_BYTES_MAX, "large"),
        (b"HTTP/1.1 103 Early\r\n\r\n" * 4_000, "large"),
    ],
)
def test_invalid_response_fails_and_closes_connection(answer, kind):
    rig = Rig()
    upstream = rig.asked()
    upstream.respond(answer)
    assert rig.kinds == [kind]
    assert upstream.aborted


def test_invalid_chunk_aborts_body():
    rig = Rig()
    upstream = rig.asked()
    upstream.respond(CHUNKED + b"3\r\nabc\r\n")
    collector = rig.take()
    upstream.respond(b"no number\r\n")
    assert (collector.body, collector.end, upstream.aborted) == (b"abc", "malformed", True)


def test_trickling_bytes_do_not_extend_head_deadline():
    rig = Rig(timeout_s=10.0)
    upstream = rig.asked()
    for byte in b"HTTP/1.1 200 OK\r\nX-Very: long head":
        rig.pass_s(0.5)
        if rig.kinds:
            break
        upstream.respond(bytes([byte]))
    assert rig.kinds == ["timeout"]
    assert 10.0 <= rig.clock.seconds() <= 11.0
    assert upstream.aborted


def test_chunk_extensions_do_not_reset_body_timeout():
    rig = Rig(timeout_s=5.0)
    upstream = rig.asked()
    upstream.respond(CHUNKED)
    collector = rig.take()
    upstream.respond(b"3;")
    for _ in range(80):
        rig.pass_s(0.1)
        if collector.end is None:
            upstream.respond(b"x" * 100)
    assert (collector.end, upstream.aborted) == ("timeout", True)


@pytest.mark.parametrize(
    "before", [b"0\r\nX-Trailer: ", b"3;x=", b"0" * 15, b"0\r\n" + b"A: b\r\n" * 9]
)
def test_trailers_and_chunk_extensions_are_size_limited(before):
    """I7: framing bytes are not read without limit."""
    rig = Rig()
    upstream = rig.asked()
    upstream.respond(CHUNKED + b"5\r\nhello\r\n")
    collector = rig.take()
    upstream.respond(before)
    for _ in range(HEAD_BYTES_MAX // 1_000):
        assert collector.end is None
        upstream.respond(b"0" * 1_000)
    upstream.respond(b"0" * 1_000)
    assert (collector.body, collector.end, upstream.aborted) == (b"hello", "malformed", True)


def test_framing_limit_resets_after_each_chunk():
    rig = Rig()
    upstream = rig.asked()
    upstream.respond(CHUNKED)
    collector = rig.take()
    for _ in range(3):
        upstream.respond(b"1;" + b"x" * (HEAD_BYTES_MAX - 100) + b"\r\na\r\n")
    upstream.respond(b"0\r\nT: " + b"x" * (HEAD_BYTES_MAX - 100))
    assert collector.end is None
    upstream.respond(b"\r\n\r\n")
    assert (collector.body, collector.end, upstream.aborted) == (b"aaa", ResponseDone, False)


def test_connect_timeout_is_separate_from_request_timeout():
    """An unresponsive host blocks a request for five seconds."""
    rig = Rig()
    rig.ask()
    rig.pass_s(CONNECT_TIMEOUT_S + 1)
    assert rig.kinds == ["connect"]
    assert rig.endpoint.cancelled == 1


def test_refused_connection_is_reported_as_connect_failure():
    rig = Rig()
    rig.ask()
    rig.endpoint.fail()
    assert rig.kinds == ["connect"]


def test_tls_handshake_is_subject_to_connect_timeout():
    rig = Rig(secure=True)
    upstream = rig.asked()
    assert upstream.written == b""
    rig.pass_s(CONNECT_TIMEOUT_S + 1)
    assert rig.kinds == ["tls"]
    assert upstream.aborted


def test_request_is_sent_only_after_tls_handshake():
    rig = Rig(secure=True)
    upstream = rig.asked()
    upstream.protocol.handshakeCompleted()
    assert upstream.written == GET.head
    upstream.respond(OK)
    assert rig.kinds == [200]


def test_stale_connection_is_replaced_once():
    """The upstream closed the idle connection, and a read is safe to repeat."""
    rig = Rig()
    first = rig.asked()
    first.respond(OK)
    rig.ask()
    first.lose()
    assert rig.kinds == [200]
    second = rig.endpoint.succeed()
    assert second.written == GET.head
    second.lose()
    assert rig.kinds == [200, "broken"]


def test_request_is_not_resent_after_partial_response():
    """The request may have been expensive for the upstream."""
    rig = Rig()
    first = rig.asked()
    first.respond(OK)
    rig.ask()
    first.respond(b"HTTP/1.1 200")
    first.lose()
    assert rig.kinds == [200, "broken"]
    assert rig.endpoint.connecting_to == []


def test_idle_connection_is_closed_and_leaves_no_timer():
    rig = Rig()
    upstream = rig.asked()
    upstream.respond(OK)
    rig.pass_s(IDLE_S + 1)
    assert upstream.aborted
    assert connection_count(rig.pool) == 0
    rig.pass_s(1)
    assert rig.clock.getDelayedCalls() == []


REFUSED = b"HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: NTLM TlRM\r\nContent-Length: 0\r\n\r\n"


def login_request(reader):
    return StreamedResponseExchange(GET.head, b"", reader)


def test_ntlm_login_uses_dedicated_connection():
    """All steps of the login use one connection, which is neither reused nor shared."""
    rig = Rig()
    shared = rig.asked()
    shared.respond(OK)
    first = rig.asked(login_request("a"))
    first.respond(REFUSED)
    other = rig.asked(login_request("b"))
    rig.ask()
    shared.respond(OK)
    assert (len(shared.pop_written()), len(other.pop_written())) == (
        2 * len(GET.head),
        len(GET.head),
    )
    rig.ask(login_request("a"))
    assert first.pop_written() == 2 * GET.head
    first.respond(OK)
    assert first.aborted
    assert rig.kinds == [200, 401, 200, 200]
    assert not shared.aborted


def test_abandoned_login_connections_are_evicted_or_idle_out():
    """Beyond `LOGINS_MAX`, the oldest are closed first."""
    rig = Rig()
    begun = []
    for number in range(AUTH_CONNECTIONS_MAX + 1):
        begun.append(rig.asked(login_request(number)))
        begun[-1].respond(REFUSED)
    assert [each.aborted for each in begun[:3]] == [True, False, False]
    rig.pass_s(IDLE_S + 1)
    assert all(each.aborted for each in begun)
    assert connection_count(rig.pool) == 0
    rig.pass_s(1)
    assert rig.clock.getDelayedCalls() == []


def test_concurrent_login_steps_of_one_client_keep_one_connection():
    rig = Rig()
    sides = [rig.asked(login_request("a")) for _ in range(2)]
    for side in sides:
        side.respond(REFUSED)
    assert [side.aborted for side in sides] == [False, True]
    rig.pool.abort()
    assert sides[0].aborted


def test_chunked_http_1_0_response_closes_connection():
    """Its framing is unreliable, so later bytes could belong to its body."""
    rig = Rig()
    upstream = rig.asked()
    upstream.respond(
        b"HTTP/1.0 200 OK\r\nConnection: keep-alive\r\nTransfer-Encoding: chunked\r\n\r\n"
    )
    rig.take()
    upstream.respond(b"0\r\n\r\n")
    assert (rig.kinds, upstream.aborted) == ([200], True)


def test_unsolicited_response_closes_connection():
    rig = Rig()
    upstream = rig.asked()
    upstream.respond(OK)
    upstream.respond(OK)
    assert upstream.aborted
    assert connection_count(rig.pool) == 0


@pytest.mark.parametrize("step", ["connecting", "asked", "taking"])
def test_cancelled_request_closes_connection(step):
    rig = Rig()
    asked = rig.ask()
    if step == "connecting":
        asked.cancel()
        assert rig.endpoint.cancelled == 1
        return
    upstream = rig.endpoint.succeed()
    if step == "asked":
        asked.cancel()
    else:
        upstream.respond(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n")
        rig.take().transport.loseConnection()
    assert upstream.aborted
    assert connection_count(rig.pool) == 0
    upstream.lose()


def test_abort_fails_in_flight_and_later_requests():
    rig = Rig()
    first = rig.asked()
    first.respond(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n")
    collector = rig.take()
    second = rig.asked()
    rig.ask()
    rig.pool.abort()
    rig.ask()
    assert collector.end == "stopped"
    assert rig.kinds[1:] == ["stopped"] * 3
    assert first.aborted
    assert second.aborted
    assert rig.clock.getDelayedCalls() == []


ANSWERS = st.sampled_from([
    (b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nabcdef", b"abcdef", ResponseDone),
    (CHUNKED + b"1\r\na\r\n5;x=y\r\nbcdef\r\n0\r\nT: u\r\n\r\n", b"abcdef", ResponseDone),
    (b"HTTP/1.1 100 Go\r\n\r\nHTTP/1.1 404 No\r\nContent-Length: 2\r\n\r\nno", b"no", ResponseDone),
    (CHUNKED + b"3\r\nabc\r\nxyz", b"abc", "malformed"),
])  # fmt: skip


@given(ANSWERS, st.lists(st.integers(1, 9), max_size=80), st.data())
def test_fragmenting_and_pausing_do_not_change_response(answer, cuts, data):
    wire, body, end = answer
    rig = Rig()
    upstream = rig.asked()
    collector = None
    while wire:
        size = cuts.pop() if cuts else len(wire)
        piece, wire = wire[:size], wire[size:]
        upstream.respond(piece)
        if rig.results and collector is None:
            collector = rig.take()
        if collector is not None and collector.end is None and data.draw(st.booleans()):
            collector.transport.pauseProducing()
            assert upstream.paused
            collector.transport.resumeProducing()
        if collector is not None and collector.end is not None:
            break
    assert collector is not None
    assert (collector.body, collector.end) == (body, end)


@given(st.binary(max_size=200), st.sampled_from([b"", b"HTTP/1.1 200 OK\r\n", CHUNKED, OK[:-2]]))
def test_arbitrary_response_bytes_yield_exactly_one_result(junk, before):
    rig = Rig()
    upstream = rig.asked()
    upstream.protocol.dataReceived(before + junk)
    if rig.results and rig.kinds == [200]:
        rig.take()
    upstream.lose()
    assert len(rig.results) == 1
    assert connection_count(rig.pool) == 0
