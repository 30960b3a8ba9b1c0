"""Conversion of a producer's request into a stored message."""

from __future__ import annotations

import json

import pytest

from crowd.model.errors import (
    BacklogFullError,
    DrainingError,
    NoQuorumError,
    OutcomeUnknownError,
    RefusedError,
)


def test_request_is_stored_unchanged(server):
    """I9: method, target, end-to-end headers in their order and case, and body."""
    body = bytes(range(256))
    producer = server.connect()
    producer.send(
        b'PUT /leads?a=%2f&b=[1]|{}" HTTP/1.1\r\n'
        b"hOST: a.test:80\r\n"
        b"X-Two: 1\r\n"
        b"x-one:\t caf\xc3\xa9 \xff \r\n"
        b"X-Two: 2\r\n"
        b"Empty:\r\n"
        b"Cookie: a=b; c=d\r\n"
        b"Content-Length: 256\r\n"
        b"Authorization: Bearer x\r\n"
        b"Webhook-Id: theirs\r\n"
        b"\r\n" + body
    )
    ((route, _, _),) = server.message_log.submitted
    (message,) = server.message_log.messages
    assert route == 1
    assert message.method == b"PUT"
    assert message.target == b'/leads?a=%2f&b=[1]|{}"'
    assert message.headers == (
        (b"hOST", b"a.test:80"),
        (b"X-Two", b"1"),
        (b"x-one", b"caf\xc3\xa9 \xff"),
        (b"X-Two", b"2"),
        (b"Empty", b""),
        (b"Cookie", b"a=b; c=d"),
        (b"Content-Length", b"256"),
        (b"Authorization", b"Bearer x"),
        (b"Webhook-Id", b"theirs"),
    )
    assert message.body == body
    assert message.received_us == 1_753_228_800_000_000
    assert message.client == b"192.0.2.7"
    assert message.scheme == b"http"


@pytest.mark.parametrize(
    ("ways", "status"),
    [
        (["1.1 crowd, 2.0 Caddy, 1.1 crowd", "1.1 crowd"], 200),  # chained clusters
        (["1.1 crowd, 1.0 crowd", "2.0 Caddy, 1.1 Crowd ,1.1 crowd"], 508),
        (["1.1 crowded, 1.1 crowd.example, 1.1 crowd:80, 1.1 a.crowd"], 200),  # other proxies
    ],
)
def test_delivery_loop_is_rejected_with_508(server, post, ways, status):
    """If a consumer's URL leads back to crowd, each message would otherwise create another."""
    producer = server.connect()
    producer.send(post(b"/leads", b"x", *(b"Via: " + way.encode() for way in ways)))
    server.message_log.accept_all()
    (answer,) = producer.responses
    assert answer.status == status


def test_hop_by_hop_and_crowd_headers_are_not_stored(server, post):
    producer = server.connect()
    producer.send(
        post(
            b"/leads", b"x", b"Connection: keep-alive, X-Hop", b"X-Hop: 1", b"Keep-Alive: 5",
            b"TE: trailers", b"Upgrade: h2c", b"Proxy-Connection: x", b"Trailer: X-T",
            b"Proxy-Authorization: x", b"crowd-position: 1", b"Crowd-Message-Id: forged", b"X-A: b",
            b"CROWD_ATTEMPT: 9", b"Crowd-Replay:", b"cRoWd.Message-ID: x",
        )
    )  # fmt: skip
    assert server.message_log.messages[0].headers == (
        (b"Host", b"crowd.test"), (b"X-A", b"b"), (b"Content-Length", b"1"),
    )  # fmt: skip


def test_absolute_target_is_stored_as_path_and_host(server):
    """RFC 9112, 3.2.2: the target's authority overrides Host."""
    producer = server.connect()
    producer.send(b"POST http://b.test:81/leads?x=1 HTTP/1.1\r\nHost: a.test\r\n\r\n")
    (message,) = server.message_log.messages
    assert message.target == b"/leads?x=1"
    assert message.headers == ((b"Host", b"b.test:81"),)


def test_path_is_matched_decoded_and_stored_encoded(server, post):
    producer = server.connect()
    producer.send(post(b"/any/%66oo%2Fbar/../x") + post(b"/l%65ads/") + post(b"/any/%ff"))
    assert [route for route, _, _ in server.message_log.submitted] == [2, 1, 2]
    targets = [message.target for message in server.message_log.messages]
    assert targets == [b"/any/%66oo%2Fbar/../x", b"/l%65ads/", b"/any/%ff"]


@pytest.mark.parametrize(
    ("error", "name"),
    [
        (NoQuorumError("test reason", retry_after_s=3), "no-quorum"),
        (BacklogFullError("test reason", retry_after_s=3), "backlog-full"),
        (DrainingError("test reason", retry_after_s=3), "draining"),
        (RefusedError("test reason", retry_after_s=3), "not-stored"),
        (OutcomeUnknownError("test reason", retry_after_s=3), "outcome-unknown"),
    ],
)
def test_error_response_states_whether_message_was_stored(server, post, error, name):
    """Only an unknown outcome is reported as unknown; every error has Retry-After."""
    producer = server.connect()
    producer.send(post(b"/leads", b"x"))
    server.message_log.submitted[0][2].errback(error)
    (answer,) = producer.responses
    assert answer.status == 503
    assert answer.fields[b"retry-after"] == b"3"
    assert answer.fields[b"content-type"] == b"application/problem+json"
    problem = json.loads(answer.body)
    assert problem["type"] == f"/problems/{name}"
    assert problem["status"] == 503
    assert problem["detail"] == "test reason"
    assert ("Not stored" in problem["title"] or "not stored" in problem["title"]) == (
        name != "outcome-unknown"
    )
    assert not producer.is_ending


def test_route_missing_from_ledger_gets_no_quorum(server, post):
    """A node that has just started knows its configured routes before the cluster does."""
    server.message_log.routes.clear()
    producer = server.connect()
    producer.send(post(b"/leads", b"x"))
    assert json.loads(producer.responses[0].body)["type"] == "/problems/no-quorum"
    assert server.message_log.submitted == []


def test_catch_all_route_matches_its_own_root(server, post):
    """``/<path:rest>`` also matches ``/``, because it is used to front a whole API."""
    producer = server.connect()
    producer.send(post(b"/any/"))
    producer.send(post(b"/any/deep/er"))
    server.turn()
    assert [route for route, _, _ in server.message_log.submitted] == [2, 2]
