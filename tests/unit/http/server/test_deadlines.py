"""A connection's two independent deadlines: receiving a request and sending a response."""

from __future__ import annotations

import select
import socket
import sys
from contextlib import suppress

import pytest
from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure

GET = b"GET /api/a HTTP/1.1\r\nHost: a\r\n\r\n"
PARTIAL_REQUESTS = {
    "head": (b"POST /le", 10),
    "body": (b"POST /leads HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\nx", 60),
}
ANSWER = b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\n"
UNREAD_S = 30


@pytest.fixture(params=PARTIAL_REQUESTS)
def half(request):
    """Return a partial request and the timeout for its remainder, in seconds."""
    return PARTIAL_REQUESTS[request.param]


def asked(server, data):
    """Send `data` on a new connection; return the client and the upstream's side."""
    reader = server.connect()
    reader.send(data)
    return reader, server.endpoint.succeed()


def test_partial_request_times_out_behind_streaming_response(server, half):
    """The request keeps its normal deadline, and the earlier response is not truncated."""
    rest, within_s = half
    reader, upstream = asked(server, GET + rest)
    upstream.respond(ANSWER + b"a")
    server.wait(within_s - 2)
    upstream.respond(b"b")
    server.wait(1)
    upstream.respond(b"c")
    server.wait(2)
    reader.send(b"y")
    upstream.respond(b"def")
    server.turn()
    assert reader.statuses == [200, 408]
    assert reader.responses[0].body == b"abcdef"
    assert reader.is_ending


def test_partial_request_times_out_behind_late_response(server, half):
    rest, within_s = half
    reader, upstream = asked(server, GET + rest)
    server.wait(within_s - 1)
    upstream.respond(ANSWER + b"abcde")
    server.wait(2)
    upstream.respond(b"f")
    server.turn()
    assert reader.statuses == [200, 408]


def test_write_pauses_do_not_extend_request_deadline(server):
    rest, within_s = PARTIAL_REQUESTS["head"]
    reader, upstream = asked(server, GET + rest)
    upstream.respond(ANSWER + b"abc")
    for _ in range(within_s):
        reader.channel.pauseProducing()
        reader.channel.resumeProducing()
        server.clock.advance(0.9)
    server.wait(2)
    upstream.respond(b"def")
    server.turn()
    assert reader.statuses == [200, 408]


def test_client_that_does_not_read_is_aborted_despite_partial_request(server, half):
    """Neither a partial request nor its rejection extends the write deadline."""
    rest, _ = half
    reader, upstream = asked(server, GET + rest)
    upstream.respond(ANSWER + b"abc")
    reader.channel.pauseProducing()
    server.wait(UNREAD_S - 1)
    assert not reader.transport.aborted
    server.wait(2)
    assert reader.transport.aborted


def test_write_deadline_applies_while_request_body_is_pending(server):
    """The body deadline is 60 s, but the write deadline is 30 s."""
    reader, upstream = asked(server, GET)
    upstream.respond(ANSWER + b"abc")
    reader.send(PARTIAL_REQUESTS["body"][0])
    reader.channel.pauseProducing()
    server.wait(UNREAD_S + 1)
    assert reader.transport.aborted
    assert reader.statuses == []


def test_long_response_does_not_shorten_next_request_deadline(server):
    reader, upstream = asked(server, GET)
    upstream.respond(ANSWER + b"a")
    for piece in (b"b", b"c"):
        server.wait(50)
        upstream.respond(piece)
    server.wait(15)
    reader.send(PARTIAL_REQUESTS["body"][0])
    server.wait(30)
    upstream.respond(b"d")
    server.wait(25)
    reader.send(b"x" * 8)
    upstream.respond(b"ef")
    server.message_log.accept_all()
    server.turn()
    assert reader.statuses == [200, 200]


def test_half_close_within_request_still_answers_earlier_request(server, post):
    producer = server.connect()
    producer.send(post(b"/leads", b"x") + PARTIAL_REQUESTS["head"][0])
    producer.channel.readConnectionLost()
    server.wait(30)
    assert not producer.transport.aborted
    server.message_log.accept_all()
    assert producer.statuses == [200]


@pytest.mark.parametrize("rest", [rest for rest, _ in PARTIAL_REQUESTS.values()])
def test_connection_paused_for_budget_gets_503_not_408(make_server, post, rest):
    server = make_server(in_flight_bytes_max=5_000, body_bytes_max=2_000)
    holder, waiter = server.connect(), server.connect()
    holder.send(post(b"/leads", bytes(1_500)))
    waiter.send(post(b"/leads", bytes(1_500)) + rest)
    assert waiter.is_paused
    server.wait(100)
    assert not waiter.is_ending
    server.wait(25)
    holder.channel.connectionLost(Failure(ConnectionDone()))
    server.message_log.accept_all()
    server.turn()
    assert waiter.statuses == [200, 503]


def test_request_deadline_starts_when_reading_resumes(make_server, post):
    server = make_server(in_flight_bytes_max=5_000, body_bytes_max=2_000)
    holder, waiter = server.connect(), server.connect()
    holder.send(post(b"/leads", bytes(1_500)))
    waiter.send(post(b"/leads", bytes(1_500)) + PARTIAL_REQUESTS["body"][0])
    waiter.channel.pauseProducing()
    server.message_log.accept_all()
    server.wait(125)
    assert not waiter.transport.aborted
    waiter.channel.resumeProducing()
    server.turn()
    waiter.send(b"x" * 8)
    server.message_log.accept_all()
    assert waiter.statuses == [200, 200]


def test_request_gets_full_timeout_after_waiting_for_budget(make_server, post, half):
    rest, within_s = half
    server = make_server(in_flight_bytes_max=5_000, body_bytes_max=2_000)
    holder, waiter = server.connect(), server.connect()
    holder.send(post(b"/leads", bytes(1_500)))
    waiter.send(post(b"/leads", bytes(1_500)) + rest)
    server.wait(50)
    server.message_log.accept_all()
    server.turn()
    assert not waiter.is_paused
    server.wait(within_s - 1)
    assert waiter.statuses == [200]
    server.wait(2)
    assert waiter.statuses == [200, 408]


class FullSocket:
    """A loopback connection whose sender has filled the kernel's buffers."""

    def __init__(self):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.receiver = socket.socket()
            self.receiver.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32 << 10)
            self.receiver.connect(listener.getsockname())
            self.sender, _ = listener.accept()
        self.sender.setblocking(False)
        self._fill()

    def _fill(self):
        with suppress(BlockingIOError):
            while True:
                self.sender.send(bytes(1 << 16))

    def read_some(self):
        self._fill()
        for _ in range(8):
            self.receiver.recv(1 << 16, socket.MSG_WAITALL)
        poller = select.poll()  # unlike select(), it accepts descriptors above 1,023
        poller.register(self.receiver, select.POLLIN)
        poller.poll()


@pytest.fixture
def full_socket():
    if sys.platform != "linux":
        pytest.skip("only Linux counts acknowledged bytes")
    full = FullSocket()
    with full.sender, full.receiver:
        yield full


@pytest.mark.parametrize("is_last_write", [False, True])
def test_slow_client_is_reset_only_after_it_stops_reading(server, full_socket, is_last_write):
    """The transport reports no progress in either case, not even while it is closing."""
    reader, upstream = asked(server, GET[:-2] + b"Connection: close\r\n\r\n")
    reader.transport.socket = full_socket.sender
    upstream.respond(ANSWER + b"abc")
    if is_last_write:
        upstream.respond(b"def")
    else:
        reader.channel.pauseProducing()
    for _ in range(5):
        full_socket.read_some()
        server.wait(55)
    assert not reader.transport.aborted
    server.wait(95)
    assert reader.transport.aborted
