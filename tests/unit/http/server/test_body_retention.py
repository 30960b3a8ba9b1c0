"""I7: a request body stays in memory only while it is counted, until its response is sent."""

from __future__ import annotations

import gc
import tracemalloc
import weakref

import pytest
from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure

from crowd.http.server.limits import PARSE_BYTES_MAX, HTTPServerLimits
from crowd.http.server.request_parser import RequestParser

BODY_BYTES = 900_000
HEAD = b"POST /leads HTTP/1.1\r\nHost: a\r\n"
LENGTH = HEAD + b"Content-Length: %d\r\n\r\n" % BODY_BYTES
CHUNKED = HEAD + b"Transfer-Encoding: chunked\r\n\r\n"
FLUSHING = b"0\r\n\r\n"


@pytest.fixture
def traced():
    """Yield a function that returns the bytes allocated since setup, with the GC disabled."""
    gc.collect()
    gc.disable()
    tracemalloc.start()
    before = tracemalloc.get_traced_memory()[0]
    yield lambda: tracemalloc.get_traced_memory()[0] - before
    tracemalloc.stop()
    gc.enable()


def whole(kind):
    """Return a complete request with the given framing."""
    body = bytes(BODY_BYTES)
    if kind == "length":
        return LENGTH + body
    return CHUNKED + b"%x\r\n%b\r\n" % (len(body), body) + FLUSHING


class Callbacks:
    """A receiver that discards everything."""

    def check_request_head(self, *_, **__):
        return None

    def on_request(self, *_):
        pass

    def on_request_rejected(self, _):
        pass


def feed(request_parser, data):
    for start in range(0, len(data), PARSE_BYTES_MAX):
        request_parser.feed(data[start : start + PARSE_BYTES_MAX])


@pytest.mark.parametrize("kind", ["length", "chunked"])
def test_parser_does_not_retain_body_after_passing_it_on(traced, kind):
    request_parser = RequestParser(HTTPServerLimits(), Callbacks())
    feed(request_parser, whole(kind))
    assert traced() < BODY_BYTES / 4


@pytest.mark.parametrize("kind", ["length", "chunked"])
def test_idle_connection_does_not_retain_body(server, traced, kind):
    producer = server.connect()
    producer.send(whole(kind))
    server.message_log.accept_all()
    server.message_log.submitted.clear()
    assert producer.statuses == [200]
    assert traced() < BODY_BYTES / 4
    assert not producer.is_ending


@pytest.mark.parametrize(
    "data",
    [whole("length"), whole("length")[:-1], whole("chunked")[:-1]],
    ids=["whole", "length", "chunked"],
)
def test_closed_connection_is_freed_without_cycle_collection(server, traced, data):
    """Cycle collections are rare by design (`crowd.node.gc_tuning`)."""
    producer = server.connect()
    producer.send(data)
    server.message_log.accept_all()
    server.message_log.submitted.clear()
    channel = weakref.ref(producer.channel)
    producer.channel.connectionLost(Failure(ConnectionDone()))
    producer.transport.unregisterProducer()
    del producer
    assert channel() is None
    assert traced() < BODY_BYTES / 4


def test_proposed_message_is_in_memory_only_once(server, traced):
    """Only the encoded message is retained, not the received bytes as well."""
    server.connect().send(whole("length"))
    assert len(server.message_log.submitted) == 1
    assert traced() < BODY_BYTES * 1.5


def test_proxied_request_does_not_retain_forwarded_body(server, traced):
    """Its budget is released when the first chunk of the response arrives."""
    reader = server.connect()
    reader.send(whole("length").replace(b"POST /leads", b"GET /api/a", 1))
    upstream = server.endpoint.succeed()
    assert len(upstream.pop_written()) > BODY_BYTES
    upstream.respond(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\na")
    assert server.producers.budget.used == 0
    assert traced() < BODY_BYTES / 2


@pytest.mark.parametrize("answer", [b"", b"a", b"ab"])
def test_finished_proxied_request_leaves_no_reference_cycle(server, traced, answer):
    reader = server.connect()
    reader.send(whole("length").replace(b"POST /leads", b"GET /api/a", 1))
    upstream = server.endpoint.succeed()
    upstream.pop_written()
    if answer:
        upstream.respond(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n" + answer)
    channel = weakref.ref(reader.channel)
    reader.channel.connectionLost(Failure(ConnectionDone()))
    reader.transport.unregisterProducer()
    upstream.lose()
    del reader, upstream
    assert channel() is None
    assert traced() < BODY_BYTES / 2


def test_body_in_tiny_chunks_has_no_per_chunk_memory_overhead(traced):
    request_parser = RequestParser(HTTPServerLimits(), Callbacks())
    feed(request_parser, CHUNKED + b"2\r\nab\r\n" * 50_000)
    assert traced() < 200_000
