"""`crowd sink` records each request exactly, however its bytes are split."""

from __future__ import annotations

import hashlib
import json
import random
import socket
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.cli.dev.epoll_loop import READ, EpollLoop
from crowd.cli.dev.sink import (
    HTTPSinkServer,
    RecordingRequestReader,
    RequestReader,
    SinkResponseSettings,
    encode_response,
)

REQUEST = (
    b"POST /a%2fb?x=[1] HTTP/1.1\r\nHost: h\r\nCROWD-Message-ID: t-1\r\nX-a: 1\r\nx-A: 2\r\n"
    b"Content-Length: 5\r\n\r\n\x00\xffabc"
)


class Responses:
    """Callback that collects the results of a request reader."""

    def __init__(self):
        self.records = []
        self.kept = []

    def __call__(self, status, keep_alive, record):
        self.records.append((status, record))
        self.kept.append(keep_alive)


@given(st.lists(st.integers(1, len(REQUEST) * 2), max_size=6))
def test_request_is_parsed_identically_however_it_is_split(cuts):
    responses = Responses()
    reader = RecordingRequestReader(lambda: 200, responses)
    stream = REQUEST * 2
    edges = [0, *sorted(cuts), len(stream)]
    for begin, end in pairwise(edges):
        if begin < end:
            assert reader.try_parse(stream[begin:end])
    assert len(responses.records) == 2
    for status, record in responses.records:
        assert status == record.status == 200
        assert (record.method, record.target, record.id) == ("POST", "/a%2fb?x=[1]", "t-1")
        assert record.headers[2:4] == [("X-a", "1"), ("x-A", "2")]
        assert record.sha256 == hashlib.sha256(b"\x00\xffabc").hexdigest()


def test_without_a_log_requests_are_only_counted():
    responses = Responses()
    reader = RequestReader(lambda: 503, responses)
    assert reader.try_parse(REQUEST + b"GET / HTTP/1.0\r\n\r\n")
    assert responses.records == [(503, None), (503, None)]
    assert responses.kept == [True, False]


@pytest.mark.parametrize(
    "data", [b"nonsense\r\n\r\n", b"GET / HTTP/1.1\r\nX: " + b"a" * (2 << 20) + b"\r\n\r\n"]
)
def test_invalid_request_closes_the_connection(data):
    assert not RecordingRequestReader(lambda: 200, Responses()).try_parse(data)


@given(st.binary())
def test_arbitrary_bytes_never_raise(data):
    assert RecordingRequestReader(lambda: 200, Responses()).try_parse(data) in {True, False}


def test_responses_have_content_length_and_connection_close_when_last():
    assert encode_response(503, keep_alive=True) == (
        b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n"
    )
    assert encode_response(599, keep_alive=False).startswith(b"HTTP/1.1 599 Unknown\r\n")
    assert b"Connection: close" in encode_response(200, keep_alive=False)


def send_to_sink(plan, sent, responses, *, log=None):
    """Send bytes to a real sink, await `responses` responses, and return them with status counts."""
    loop = EpollLoop()
    sink = HTTPSinkServer(loop, plan, log=log, rng=random.Random(1))
    client = socket.create_connection(("127.0.0.1", sink.port))
    client.sendall(sent)
    got = bytearray()

    def ready(_):
        data = client.recv(1 << 16)
        got.extend(data)
        if not data or got.count(b"\r\n\r\n") >= responses:
            loop.stop()

    loop.watch(client.fileno(), READ, ready)
    loop.call_at(loop.now_s() + 10, loop.stop)
    loop.run()
    loop.unwatch(client.fileno())
    client.close()
    sink.close()
    loop.close()
    return bytes(got), sink.statuses


def test_pipelined_requests_are_served_in_order_after_the_delay(tmp_path):
    log = tmp_path / "sink.log"
    plan = SinkResponseSettings(status=202, delay_s=0.01)
    got, statuses = send_to_sink(plan, REQUEST * 3, 3, log=str(log))
    assert got.count(b"HTTP/1.1 202 Accepted") == 3
    assert statuses == {202: 3}
    lines = [json.loads(line) for line in log.read_text().splitlines()]
    assert [line["id"] for line in lines] == ["t-1"] * 3
    assert set(lines[0]) == {"time", "id", "method", "target", "headers", "sha256", "status"}


def test_sink_listens_on_ipv6():
    loop = EpollLoop()
    sink = HTTPSinkServer(loop, SinkResponseSettings(), host="::1")
    socket.create_connection(("::1", sink.port)).close()
    sink.close()
    loop.close()


def test_configured_fraction_of_requests_fails():
    _, statuses = send_to_sink(SinkResponseSettings(fail_ratio=0.5), REQUEST * 40, 40)
    assert statuses[500] + statuses[200] == 40
    assert 5 < statuses[500] < 35
    _, statuses = send_to_sink(
        SinkResponseSettings(fail_ratio=1.0, fail_status=503), REQUEST * 3, 3
    )
    assert statuses == {503: 3}


def test_malformed_request_gets_400_and_the_connection_closes():
    got, _ = send_to_sink(SinkResponseSettings(), b"nonsense\r\n\r\n", 2)
    assert got.startswith(b"HTTP/1.1 400 Bad Request")
