"""The result of parsing a sequence of requests does not depend on how TCP segments it.

The oracle is the same parser fed byte by byte, which never sees a complete head at once.
"""

from __future__ import annotations

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from twisted.logger import capturedLogs

from crowd.http.server.limits import HTTPServerLimits
from crowd.http.server.problems import BAD_TARGET, problem_reply
from crowd.http.server.request_parser import RequestParser
from tests.unit.http.server.hostile.grammar import CUTS, cut, requests

KEYS = st.sampled_from(
    [b"", b"1", b"2", b'"1"', b'"a b"', b" 1", b"1 ", b"a\tb", b"\xe9", b"a\r\nHost: b", b"a\nb", b"a\x00", b"x" * 300]
)  # fmt: skip
NAMES = st.sampled_from([b"Idempotency-Key", b"idempotency-key", b"X-Idempotency-Key"])
FIELDS = st.sampled_from(
    [b"Host: a.test", b"Content-Type: a/b", b"Connection: keep-alive", b"Connection: close", b"Expect: 100-continue",
     b"Connection: idempotency-key", b"Transfer-Encoding: chunked", b"Upgrade: h2c", b"X-A: Idempotency-Key: 1"]
)  # fmt: skip
LINES = st.sampled_from(
    [b"POST /leads HTTP/1.1"] * 6
    + [b"\r\nPOST /leads HTTP/1.1", b"POST http://b.test/leads HTTP/1.1", b"POST /leads HTTP/1.0", b"CONNECT a:80 HTTP/1.1", b"GET /leads HTTP/1.1"]
)  # fmt: skip


@st.composite
def keyed(draw):
    """Generate a mostly valid request with one or more idempotency keys."""
    key = b"%s:%s%s" % (draw(NAMES), draw(st.sampled_from([b" ", b"", b"\t "])), draw(KEYS))
    lines = [draw(LINES), b"Host: a.test", *draw(st.lists(FIELDS, max_size=2)), key]
    lines += draw(st.lists(FIELDS | st.just(key), max_size=1))
    return b"\r\n".join([*lines, b"Content-Length: 3", b"", b"abc"])


@st.composite
def similar_requests(draw):
    """Generate pipelined requests, each a small variation of the previous one."""
    request = draw(keyed() | keyed() | requests())
    found = [request]
    for _ in range(draw(st.integers(1, 4))):
        how = draw(st.sampled_from(["same", "key", "key", "body", "bytes"]))
        key = draw(KEYS)
        if how == "key":
            start = request.find(b"Key:") + 4
            request = (
                request[:start] + b" " + key + request[max(request.find(b"\r\n", start), start) :]
            )
        elif how == "body":
            request = request[:-3] + b"xyz"
        elif how == "bytes":
            at = draw(st.integers(0, len(request)))
            request = (
                request[:at] + draw(st.binary(max_size=2)) + request[at + draw(st.integers(0, 2)) :]
            )
        found.append(request)
    return b"".join(found)


class RecordingCallbacks:
    """Receiver that records its calls in order and rejects requests to `/no` at the head."""

    def __init__(self):
        self.calls = []

    def check_request_head(self, body_bytes, method, target, fields, *, expects_continue):
        self.calls.append((body_bytes, method, target, fields, expects_continue))
        return problem_reply(BAD_TARGET) if target.startswith(b"/no") else None

    def on_request(self, *request):
        method, target, headers, fields, body, alive = request
        old = self.request_parser.is_http_10
        self.calls.append((method, target, list(headers), fields, body, alive, old))

    def on_request_rejected(self, reply):
        self.calls.append((reply.status, reply.body))


def parsed(pieces, limits=None):
    receiver = RecordingCallbacks()
    receiver.request_parser = request_parser = RequestParser(limits or HTTPServerLimits(), receiver)
    for piece in pieces:
        request_parser.feed(piece)
    return receiver.calls


def bytewise(data):
    return [data[at : at + 1] for at in range(len(data))]


def keys(*values, ahead=b""):
    head = b"POST /leads HTTP/1.1\r\nHost: a.test\r\n%sIdempotency-Key: %s\r\nContent-Length: 3\r\n\r\nabc"
    return b"".join(head % (ahead, value) for value in values)


def twice(*lines, body=b"abc", version=b"1.1"):
    return b"\r\n".join([b"POST /leads HTTP/" + version, b"Host: a.test", *lines, b"", body]) * 2


@pytest.mark.long
@example(data=keys(b"1", b"2", b"2", b"1", b'"c"', b"long" * 20), sizes=[7])
@example(data=keys(b"1", b"2") + keys(b"1", ahead=b"X-A: b\r\n") + keys(b"3"), sizes=[7])
@example(data=twice(b"Transfer-Encoding: chunked", body=b"3\r\nabc\r\n0\r\n\r\n"), sizes=[7])
@example(data=twice(b"Connection: upgrade", b"Upgrade: h2c", b"Content-Length: 3"), sizes=[7])
@example(data=twice(b"Connection: keep-alive", b"Content-Length: 3", version=b"1.0"), sizes=[7])
@example(data=twice(b"Expect: 100-continue", b"Content-Length: 3"), sizes=[7])
@example(data=keys(b"1", b"2\r\nIdempotency-Key: 3", b"4"), sizes=[7])
@example(data=keys(b"1", b"2", ahead=b"X-A: Idempotency-Key: 3\r\n"), sizes=[7])
@example(data=keys(b"1", b"2\r\nContent-Length: 3\r\n\r\nabcGET / HTTP/1.1\r\nA: "), sizes=[7])
@settings(max_examples=400, deadline=None)
@given(data=similar_requests(), sizes=CUTS)
def test_parse_result_does_not_depend_on_segmentation(data, sizes):
    oracle = parsed(bytewise(data))
    assert parsed([data]) == oracle
    assert parsed(cut(data, sizes)) == oracle


@example(data=keys(b"1", b"x" * 300), length=200)
@given(data=similar_requests(), length=st.integers(30, 400))
@settings(deadline=None)
def test_head_size_limit_does_not_depend_on_segmentation(data, length):
    limits = HTTPServerLimits(head_bytes_max=length)
    assert parsed([data], limits) == parsed(bytewise(data), limits)


def test_pipelined_head_can_be_rejected_by_receiver():
    class Rejecting(RecordingCallbacks):
        def check_request_head(self, *head, **expects_continue):
            super().check_request_head(*head, **expects_continue)
            return problem_reply(BAD_TARGET) if len(self.calls) > 2 else None

    receivers = Rejecting(), Rejecting()
    for receiver, pieces in zip(
        receivers, ([keys(b"1", b"2", b"3")], bytewise(keys(b"1", b"2", b"3"))), strict=True
    ):
        receiver.request_parser = request_parser = RequestParser(HTTPServerLimits(), receiver)
        for piece in pieces:
            request_parser.feed(piece)
    assert receivers[0].calls == receivers[1].calls
    assert len(receivers[0].calls) == 4


def test_receiver_exception_is_logged_and_returns_500():
    class Broken(RecordingCallbacks):
        def on_request(self, *request):
            super().on_request(*request)
            if len(self.calls) > 2:
                raise KeyError("a defect")

    receiver = Broken()
    with capturedLogs() as events:
        receiver.request_parser = RequestParser(HTTPServerLimits(), receiver)
        receiver.request_parser.feed(keys(b"1", b"2", b"3"))
    assert receiver.calls[-1][0] == 500
    assert len(receiver.calls) == 5
    assert [repr(event["log_failure"].value) for event in events] == ["KeyError('a defect')"]
