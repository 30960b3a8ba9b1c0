"""A connection's two independent deadlines: receiving a request and sending a response."""

from __future__ import annotations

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


def asked(door, data):
    """Send `data` on a new connection; return the client and the upstream's side."""
    reader = door.connect()
    reader.send(data)
    return reader, door.endpoint.succeed()


def test_partial_request_times_out_behind_streaming_response(door, half):
    """The request keeps its normal deadline, and the earlier response is not truncated."""
    rest, within_s = half
    reader, upstream = asked(door, GET + rest)
    upstream.says(ANSWER + b"a")
    door.wait(within_s - 2)
    upstream.says(b"b")
    door.wait(1)
    upstream.says(b"c")
    door.wait(2)
    reader.send(b"y")
    upstream.says(b"def")
    door.turn()
    assert reader.statuses == [200, 408]
    assert reader.answers[0].body == b"abcdef"
    assert reader.is_ending


def test_partial_request_times_out_behind_late_response(door, half):
    rest, within_s = half
    reader, upstream = asked(door, GET + rest)
    door.wait(within_s - 1)
    upstream.says(ANSWER + b"abcde")
    door.wait(2)
    upstream.says(b"f")
    door.turn()
    assert reader.statuses == [200, 408]


def test_write_pauses_do_not_extend_request_deadline(door):
    rest, within_s = PARTIAL_REQUESTS["head"]
    reader, upstream = asked(door, GET + rest)
    upstream.says(ANSWER + b"abc")
    for _ in range(within_s):
        reader.channel.pauseProducing()
        reader.channel.resumeProducing()
        door.clock.advance(0.9)
    door.wait(2)
    upstream.says(b"def")
    door.turn()
    assert reader.statuses == [200, 408]


def test_client_that_does_not_read_is_aborted_despite_partial_request(door, half):
    """Neither a partial request nor its rejection extends the write deadline."""
    rest, _ = half
    reader, upstream = asked(door, GET + rest)
    upstream.says(ANSWER + b"abc")
    reader.channel.pauseProducing()
    door.wait(UNREAD_S - 1)
    assert not reader.transport.aborted
    door.wait(2)
    assert reader.transport.aborted


def test_write_deadline_applies_while_request_body_is_pending(door):
    """The body deadline is 60 s, but the write deadline is 30 s."""
    reader, upstream = asked(door, GET)
    upstream.says(ANSWER + b"abc")
    reader.send(PARTIAL_REQUESTS["body"][0])
    reader.channel.pauseProducing()
    door.wait(UNREAD_S + 1)
    assert reader.transport.aborted
    assert reader.statuses == []


def test_long_response_does_not_shorten_next_request_deadline(door):
    reader, upstream = asked(door, GET)
    upstream.says(ANSWER + b"a")
    for piece in (b"b", b"c"):
        door.wait(50)
        upstream.says(piece)
    door.wait(15)
    reader.send(PARTIAL_REQUESTS["body"][0])
    door.wait(30)
    upstream.says(b"d")
    door.wait(25)
    reader.send(b"x" * 8)
    upstream.says(b"ef")
    door.message_log.answer_all()
    door.turn()
    assert reader.statuses == [200, 200]


def test_half_close_within_request_still_answers_earlier_request(door, post):
    producer = door.connect()
    producer.send(post(b"/leads", b"x") + PARTIAL_REQUESTS["head"][0])
    producer.channel.readConnectionLost()
    door.wait(30)
    assert not producer.transport.aborted
    door.message_log.answer_all()
    assert producer.statuses == [200]


@pytest.mark.parametrize("rest", [rest for rest, _ in PARTIAL_REQUESTS.values()])
def test_connection_paused_for_budget_gets_503_not_408(make_door, post, rest):
    door = make_door(in_flight_bytes_max=5_000, body_bytes_max=2_000)
    holder, waiter = door.connect(), door.connect()
    holder.send(post(b"/leads", bytes(1_500)))
    waiter.send(post(b"/leads", bytes(1_500)) + rest)
    assert waiter.is_paused
    door.wait(100)
    assert not waiter.is_ending
    door.wait(25)
    holder.channel.connectionLost(Failure(ConnectionDone()))
    door.message_log.answer_all()
    door.turn()
    assert waiter.statuses == [200, 503]


def test_request_deadline_starts_when_reading_resumes(make_door, post):
    door = make_door(in_flight_bytes_max=5_000, body_bytes_max=2_000)
    holder, waiter = door.connect(), door.connect()
    holder.send(post(b"/leads", bytes(1_500)))
    waiter.send(post(b"/leads", bytes(1_500)) + PARTIAL_REQUESTS["body"][0])
    waiter.channel.pauseProducing()
    door.message_log.answer_all()
    door.wait(125)
    assert not waiter.transport.aborted
    waiter.channel.resumeProducing()
    door.turn()
    waiter.send(b"x" * 8)
    door.message_log.answer_all()
    assert waiter.statuses == [200, 200]


def test_request_gets_full_timeout_after_waiting_for_budget(make_door, post, half):
    rest, within_s = half
    door = make_door(in_flight_bytes_max=5_000, body_bytes_max=2_000)
    holder, waiter = door.connect(), door.connect()
    holder.send(post(b"/leads", bytes(1_500)))
    waiter.send(post(b"/leads", bytes(1_500)) + rest)
    door.wait(50)
    door.message_log.answer_all()
    door.turn()
    assert not waiter.is_paused
    door.wait(within_s - 1)
    assert waiter.statuses == [200]
    door.wait(2)
    assert waiter.statuses == [200, 408]
