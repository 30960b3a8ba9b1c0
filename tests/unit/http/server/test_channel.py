"""Behaviour of a producer's HTTP connection: parsing, pipelining, timeouts and backpressure."""

from __future__ import annotations

import gzip
from typing import TYPE_CHECKING

from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure

from crowd.http.server.channel import DRAIN_IDLE_S
from crowd.model.message import HTTP_1_0_MARK
from crowd.producers.router import KleinRouter

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

REFERENCE_REQUEST = (
    b"POST /leads HTTP/1.1\r\nHost: crowd.test\r\nContent-Type: application/json\r\n"
    b"Accept: application/json\r\nContent-Length: 57\r\n\r\n"
    b'{"message":"this is a lead message", "shop": "a23m07b23"}'
)


def test_reference_request_gets_exact_reference_response(server):
    """I1: the response is not sent before the message is accepted."""
    producer = server.connect()
    producer.send(REFERENCE_REQUEST)
    server.turn()
    assert producer.pop_written() == b""
    server.message_log.accept_all()
    assert producer.pop_written() == (
        b"HTTP/1.1 200 OK\r\n"
        b"Content-Type: application/json;charset=UTF-8\r\n"
        b"Vary: Accept-Encoding\r\n"
        b"Content-Length: 16\r\n"
        b"Crowd-Message-Id: 0123abcd-0000000000000001\r\n"
        b"Date: Wed, 23 Jul 2025 00:00:00 GMT\r\n"
        b"Connection: keep-alive\r\n"
        b"\r\n"
        b'{"status": "OK"}'
    )
    assert not producer.is_ending


def test_response_is_gzipped_if_producer_accepts_gzip(server, post):
    producer = server.connect()
    producer.send(post(b"/leads", b"x", b"Accept-Encoding: br, gzip"))
    producer.send(post(b"/leads", b"x", b"Accept-Encoding: gzip;q=0"))
    server.message_log.accept_all()
    server.turn()
    compressed, plain = producer.responses
    assert compressed.fields[b"content-encoding"] == b"gzip"
    assert gzip.decompress(compressed.body) == plain.body == b'{"status": "OK"}'
    assert b"content-encoding" not in plain.fields


def test_fragmented_request_yields_same_message(server):
    whole, bytewise = server.connect(), server.connect()
    whole.send(REFERENCE_REQUEST)
    for place in range(len(REFERENCE_REQUEST)):
        bytewise.send(REFERENCE_REQUEST[place : place + 1])
    server.message_log.accept_all()
    assert whole.statuses == bytewise.statuses == [200]
    first, second = server.message_log.messages
    assert first == second


def test_pipelined_requests_are_answered_in_order(server, post):
    """Responses that complete out of order are sent in request order, in one write."""
    producer = server.connect()
    producer.send(post(b"/leads", b"1") + post(b"/nowhere") + post(b"/leads", b"2"))
    server.message_log.accept_one(1)
    server.turn()
    assert producer.statuses == []
    before = producer.transport.writes
    server.message_log.accept_one(0)
    server.turn()
    assert producer.statuses == [200, 404, 200]
    assert [a.fields.get(b"crowd-message-id", b"")[-1:] for a in producer.responses] == [
        b"1", b"", b"2",
    ]  # fmt: skip
    assert producer.transport.writes == before + 1


def test_connection_close_header_is_honoured(server, post):
    producer = server.connect()
    producer.send(post(b"/leads", b"x", b"Connection: close") + post(b"/leads", b"late"))
    server.message_log.accept_all()
    assert producer.responses[0].fields[b"connection"] == b"close"
    assert producer.transport.disconnecting
    assert len(server.message_log.submitted) == 1


def test_http_1_0_closes_unless_keep_alive_is_requested(server):
    """HTTP/1.0 requests need no Host header."""
    once, more = server.connect(), server.connect()
    once.send(b"POST /leads HTTP/1.0\r\nContent-Length: 1\r\n\r\nx")
    more.send(b"POST /leads HTTP/1.0\r\nConnection: keep-alive\r\nContent-Length: 1\r\n\r\nx")
    server.message_log.accept_all()
    assert (once.statuses, once.is_ending) == ([200], True)
    assert (more.statuses, more.is_ending) == ([200], False)
    assert more.responses[0].fields[b"connection"] == b"keep-alive"


def test_absolute_target_authority_becomes_host_header(server):
    """Without a Host header, the authority is used for `node.hosts` and sent to consumers."""
    producer = server.connect()
    server.producers.set_router(KleinRouter(server.producer_api.app, (b"a.test",)))
    producer.send(b"POST http://a.test/leads HTTP/1.0\r\nX-A: b\r\n\r\n")
    server.message_log.accept_all()
    (message,) = server.message_log.messages
    assert message.target == b"/leads"
    assert message.headers == ((b"Host", b"a.test"), (b"X-A", b"b"), HTTP_1_0_MARK)
    assert producer.statuses == [200]


def test_chunked_body_is_stored_without_extensions_or_trailers(server):
    producer = server.connect()
    producer.send(
        b"POST /leads HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nX-A: b\r\n\r\n"
        b"3;ext=1\r\nabc\r\n4\r\n\x00\xff\r\n\r\n0\r\nX-Trailer: 1\r\n\r\n"
    )
    server.message_log.accept_all()
    (message,) = server.message_log.messages
    assert message.body == b"abc\x00\xff\r\n"
    assert message.headers == ((b"Host", b"a"), (b"X-A", b"b"))
    assert producer.statuses == [200]
    assert server.producers.budget.used == 0


def test_100_continue_is_sent_only_if_body_will_be_read(server):
    head = b"Host: a\r\nContent-Length: 3\r\nExpect: 100-Continue\r\n\r\n"
    producer = server.connect()
    producer.send(b"POST /leads HTTP/1.1\r\n" + head)
    assert producer.pop_written() == b"HTTP/1.1 100 Continue\r\n\r\n"
    producer.send(b"abc")
    server.message_log.accept_all()
    assert producer.statuses == [200]
    assert (b"Expect", b"100-Continue") not in server.message_log.messages[0].headers

    for line, status in ((b"POST /nowhere", 404), (b"GET /leads", 405)):
        refused = server.connect()
        refused.send(line + b" HTTP/1.1\r\n" + head)
        assert refused.statuses == [status]
        assert refused.is_ending


def test_100_continue_waits_for_earlier_responses(server, post):
    producer = server.connect()
    producer.send(
        post(b"/leads", b"1") + b"POST /leads HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n"
        b"Expect: 100-continue\r\n\r\n"
    )
    assert producer.pop_written() == b""
    server.message_log.accept_all()
    server.turn()
    data = producer.pop_written()
    assert data.startswith(b"HTTP/1.1 200 OK\r\n")
    assert data.endswith(b"HTTP/1.1 100 Continue\r\n\r\n")


def test_upgrade_header_is_ignored(server):
    """Java's and curl's clients offer HTTP/2 on a first request, even one with a body."""
    producer = server.connect()
    upgrade = (
        b"POST /leads HTTP/1.1\r\nHost: a\r\nConnection: Upgrade, HTTP2-Settings\r\n"
        b"Upgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQAAP__\r\nX-A: b\r\n"
    )
    next_one = b"POST /leads HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nlast"
    producer.send(upgrade + b"Content-Length: 3\r\n\r\nabc" + next_one)
    producer.send(upgrade + b"Transfer-Encoding: chunked\r\n\r\n3\r\nab")
    producer.send(b"c\r\n0\r\n\r\n" + next_one)
    producer.send(upgrade + b"\r\n" + next_one)
    server.message_log.accept_all()
    server.turn()
    assert producer.statuses == [200] * 6
    bodies = [message.body for message in server.message_log.messages]
    assert bodies == [b"abc", b"last", b"abc", b"last", b"", b"last"]
    headers = (b"Host", b"a"), (b"X-A", b"b"), (b"Content-Length", b"3")
    assert server.message_log.messages[0].headers == headers


def test_disconnected_producer_gets_no_response_and_frees_budget(server, post):
    """Its messages are still processed, and count toward the budget until then."""
    producer = server.connect()
    producer.send(post(b"/leads", b"x") + post(b"/leads", b"x"))
    assert server.producers.budget.used > 0
    producer.channel.connectionLost(Failure(ConnectionDone()))
    assert server.producers.connection_count == 0
    assert server.producers.budget.used > 0, "the messages are still held"
    server.message_log.accept_all()
    server.turn()
    assert producer.pop_written() == b""
    assert server.producers.budget.used == 0


def test_half_closed_connection_closes_once_after_all_responses(server, post):
    """The responses are written in the same reactor iteration that detects the end of input."""
    for rest in (b"", b"POST /leads HTTP/1.1\r\n"):
        producer = server.connect()
        producer.send(post(b"/leads", b"x") + post(b"/leads", b"y") + rest)
        producer.channel.readConnectionLost()
        server.message_log.accept_all()
        assert not producer.is_ending
        server.turn()
        assert producer.statuses == [200, 200]
        assert producer.transport.disconnecting


def test_half_closed_connection_gets_its_response(server, post):
    producer, idle = server.connect(), server.connect()
    producer.send(post(b"/leads", b"x"))
    producer.channel.readConnectionLost()
    idle.channel.readConnectionLost()
    assert idle.transport.disconnecting
    assert not producer.is_ending
    server.message_log.accept_all()
    assert producer.responses[0].fields[b"connection"] == b"close"
    assert producer.transport.disconnecting


# --- Timeouts -----------------------------------------------------------------------------------


def test_idle_connection_is_closed(make_server, post):
    server = make_server(idle_s=10.0)
    fresh, used = server.connect(), server.connect()
    server.wait(8)
    used.send(post(b"/leads", b"x"))
    server.message_log.accept_all()
    server.wait(4)
    assert fresh.transport.disconnecting
    assert not used.is_ending
    server.wait(8)
    assert used.transport.disconnecting
    assert used.statuses == [200]


def test_slow_head_gets_408_despite_trickling_bytes(make_server):
    server = make_server(head_s=5.0)
    producer = server.connect()
    producer.send(b"POST /leads HTTP/1.1\r\n")
    for _ in range(14):
        server.clock.advance(0.5)
        producer.send(b"a")
    assert producer.statuses == [408]
    assert producer.is_ending
    server.wait(3)
    assert producer.transport.aborted


def test_slow_body_gets_408_despite_trickling_bytes(make_server):
    server = make_server(head_s=5.0, body_s=8.0)
    producer = server.connect()
    producer.send(b"POST /leads HTTP/1.1\r\nHost: a\r\nContent-Length: 100\r\n\r\n")
    for _ in range(12):
        server.clock.advance(0.5)
        producer.send(b"a")
    assert producer.statuses == []
    for _ in range(8):
        server.clock.advance(0.5)
        producer.send(b"a")
    assert producer.statuses == [408]
    assert server.message_log.submitted == []
    producer.channel.connectionLost(Failure(ConnectionDone()))
    assert server.producers.budget.used == 0


def test_body_above_minimum_rate_does_not_time_out(make_server):
    """At 500 bytes per second or more, `body_s` does not apply; a slower body gets 408."""
    server = make_server(body_s=8.0)
    producer = server.connect()
    producer.send(b"POST /leads HTTP/1.1\r\nHost: a\r\nContent-Length: 60000\r\n\r\n")
    for _ in range(120):
        server.clock.advance(0.5)
        producer.send(bytes(500))
    server.message_log.accept_all()
    assert producer.statuses == [200]
    slower = server.connect()
    slower.send(b"POST /leads HTTP/1.1\r\nHost: a\r\nContent-Length: 60000\r\n\r\n")
    for _ in range(40):
        server.clock.advance(0.5)
        slower.send(bytes(500))
    assert slower.statuses == []
    for _ in range(40):
        server.clock.advance(0.5)
        slower.send(bytes(100))
    assert slower.statuses == [408]


def test_response_timeout_aborts_connection(make_server, post):
    server = make_server(response_s=20.0)
    producer = server.connect()
    producer.send(post(b"/leads", b"x"))
    server.wait(19)
    assert not producer.transport.aborted
    server.wait(2)
    assert producer.transport.aborted


def test_date_header_follows_clock(server, post):
    producer = server.connect()
    server.wait(60)
    producer.send(post(b"/nowhere"))
    assert producer.responses[0].fields[b"date"] == b"Wed, 23 Jul 2025 00:01:00 GMT"


# --- Backpressure -------------------------------------------------------------------------------


def test_reading_pauses_at_pipeline_limit(make_server, post):
    """I7: a connection with too many pending requests is paused and loses none of them."""
    server = make_server(pipeline_max=4)
    producer = server.connect()
    body = bytes(16 * 1024)
    producer.send(post(b"/leads", body) * 10)
    assert producer.is_paused
    assert len(server.message_log.submitted) < 10
    for _ in range(10):
        server.message_log.accept_all()
        server.turn()
    assert producer.statuses == [200] * 10
    assert not producer.is_paused
    assert [len(message.body) for message in server.message_log.messages] == [len(body)] * 10


def test_pipeline_limit_applies_within_one_packet(make_server, post):
    server = make_server(pipeline_max=4)
    producer = server.connect()
    producer.send(b"".join(post(b"/leads", b"%d" % number) for number in range(30)))
    assert len(server.message_log.submitted) == 4
    assert producer.is_paused
    for _ in range(30):
        server.message_log.accept_one(server.message_log.accepted_count)
        server.message_log.accepted_count += 1
        server.turn()
        unanswered = len(server.message_log.submitted) - server.message_log.accepted_count
        assert unanswered <= 4
    assert producer.statuses == [200] * 30
    assert [message.body for message in server.message_log.messages] == [
        b"%d" % n for n in range(30)
    ]
    assert not producer.is_paused


def test_immediately_answered_requests_do_not_stall_pipeline(make_server, post):
    """Parsing resumes in later reactor iterations, so other connections are served in between."""
    server = make_server(pipeline_max=4)
    producer = server.connect()
    producer.send(post(b"/nowhere") * 10 + post(b"/leads", b"x") + b"POST /le")
    assert producer.statuses == [404] * 4
    for _ in range(3):
        server.turn()
    server.message_log.accept_all()
    server.turn()
    assert producer.statuses == [404] * 10 + [200]
    assert not producer.is_paused
    producer.send(b"ads HTTP/1.1\r\nHost: a\r\n\r\n")
    server.message_log.accept_all()
    assert producer.statuses == [404] * 10 + [200] * 2


def test_requests_beyond_pipeline_limit_are_answered_before_close(make_server, post):
    """Covers both a half-close and Connection: close."""
    server = make_server(pipeline_max=4)
    closed, last = server.connect(), server.connect()
    closed.send(post(b"/leads", b"x") * 10)
    closed.channel.readConnectionLost()
    last.send(post(b"/leads", b"x") * 9 + post(b"/leads", b"x", b"Connection: close") * 2)
    for _ in range(10):
        server.message_log.accept_all()
        server.turn()
    for producer in (closed, last):
        assert producer.statuses == [200] * 10
        assert producer.responses[-1].fields[b"connection"] == b"close"
        assert producer.is_ending


def test_in_flight_bytes_are_limited_across_connections(make_server, post):
    """I7: at `limits.in_flight`, connections pause and later resume in order."""
    server = make_server(in_flight_bytes_max=300_000)
    producers = [server.connect() for _ in range(5)]
    for producer in producers:
        producer.send(post(b"/leads", bytes(100_000)))
    assert [producer.is_paused for producer in producers] == [False, False, True, True, True]
    assert len(server.message_log.submitted) == 3, "one at a time goes on past the bound"
    assert server.producers.budget.used <= 300_000 + 5 * 17 * 1024
    for _ in range(5):
        server.message_log.accept_all()
        server.turn()
    assert [producer.statuses for producer in producers] == [[200]] * 5
    assert not any(producer.is_paused for producer in producers)
    assert server.producers.budget.used == 0


def test_request_waiting_too_long_for_budget_gets_503(make_server, post):
    server = make_server(in_flight_bytes_max=150_000, response_s=30.0, body_s=5.0)
    first, ahead, second = (server.connect() for _ in range(3))
    for each in (first, ahead, second):
        each.send(post(b"/leads", bytes(100_000)))
    server.wait(20)
    assert second.statuses == [], "it is not slow: it waits"
    server.wait(11)
    assert second.statuses == [503]
    assert second.responses[0].fields[b"retry-after"] == b"1"


def test_small_request_over_budget_is_accepted_then_connection_pauses(make_server, post):
    server = make_server(in_flight_bytes_max=5_000)
    first, second = server.connect(), server.connect()
    first.send(post(b"/leads", bytes(3_000)))
    second.send(post(b"/leads", bytes(3_000)))
    assert len(server.message_log.submitted) == 2
    assert not first.is_paused
    assert second.is_paused
    server.message_log.accept_all()
    server.turn()
    assert not second.is_paused
    assert second.statuses == [200]
    assert server.producers.budget.used == 0


def test_reading_pauses_while_producer_does_not_read_responses(server, post):
    producer = server.connect()
    producer.channel.pauseProducing()
    producer.send(post(b"/leads", b"x"))
    assert producer.is_paused
    assert server.message_log.submitted == []
    producer.channel.resumeProducing()
    server.turn()
    assert not producer.is_paused
    assert len(server.message_log.submitted) == 1


# --- Shutdown -----------------------------------------------------------------------------------


def test_drain_completes_in_flight_requests(server, post):
    """On SIGTERM busy connections close after responding, idle ones soon; new ones are refused."""
    idle, late, busy, midway = (server.connect() for _ in range(4))
    busy.send(post(b"/leads", b"x"))
    whole = post(b"/leads", b"abc")
    midway.send(whole[:-1])
    drained: Deferred[None] = server.producers.drain()
    assert not any(one.is_ending for one in (idle, late, busy))
    assert server.producers.buildProtocol(None) is None
    midway.send(whole[-1:] + whole)
    late.send(whole)
    server.message_log.accept_all()
    server.turn()
    assert busy.responses[0].fields[b"connection"] == b"close"
    assert midway.responses[0].fields[b"connection"] == b"close"
    assert late.responses[0].fields[b"connection"] == b"close"
    assert len(server.message_log.submitted) == 3
    server.wait(DRAIN_IDLE_S)
    for producer in (idle, late, busy, midway):
        assert producer.transport.disconnecting
        assert not drained.called
        producer.channel.connectionLost(Failure(ConnectionDone()))
    assert drained.called


def test_connections_beyond_limit_are_refused(make_server):
    server = make_server(connections_max=1, connections_over=1)
    server.connect()
    server.connect()
    assert server.producers.buildProtocol(None) is None
    assert server.producers.connections_refused == 1
