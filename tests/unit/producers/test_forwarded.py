"""Forwarding headers: consumers and upstreams receive only values from trusted sources."""

from __future__ import annotations

import pytest
from twisted.internet.address import IPv6Address
from twisted.logger import formatEvent, globalLogPublisher

from crowd.http.server.trusted_proxies import TrustedProxies
from crowd.model.message import EVENT_MARK

CLAIMS = (
    b"X-Forwarded-Host: other.example",
    b"x-forwarded-PROTO: https",
    b"X-Forwarded-Port: 666",
    b"X-Forwarded-Prefix: //other.example",
    b"X-Forwarded-Scheme: https",
    b"X-Forwarded-Ssl: on",
    b"X-Real-IP: 198.51.100.1",
    b"SCRIPT_NAME: /other.example",
    b"Forwarded: for=198.51.100.1;host=other.example",
)
PLAIN = (b"X-Forwarded-For: 198.51.100.1", b"Via: 1.0 fred", b"X-Forwarded-User: me", b"X-A: b")
TWINS = (
    b"X_Forwarded_For: 9.9.9.9",
    b"x-forwarded_host: other.example",
    b"X_FORWARDED-PROTO: https",
    b"X.Forwarded.For: 9.9.9.9",
    b"X_Real_IP: 9.9.9.9",
    b"x-real_ip: 9.9.9.9",
)


def lines_of(fields):
    return [b"%b: %b" % field for field in fields]


@pytest.mark.parametrize("networks", [None, ("10.0.0.0/8", "unix")])
def test_forwarded_host_and_scheme_from_untrusted_peer_are_dropped(make_server, post, networks):
    """APIs build links and redirects from them. X-Forwarded-For, Via and the rest are kept."""
    proxies = networks and TrustedProxies(networks, "X-Forwarded-For")
    server = make_server(proxies=proxies)
    producer = server.connect()
    for _ in range(2):  # the second request uses the header cache
        producer.send(post(b"/leads", b"x", *CLAIMS, *PLAIN))
    for message in server.message_log.messages:
        assert lines_of(message.headers) == [b"Host: crowd.test", *PLAIN, b"Content-Length: 1"]
        assert message.client == b"192.0.2.7"
    reader = server.connect()
    reader.send(b"\r\n".join([b"GET /api/a HTTP/1.1", b"Host: crowd.test", *CLAIMS, b"", b""]))
    lines = server.endpoint.succeed().pop_written().split(b"\r\n")
    assert b"X-Forwarded-Host: crowd.test" in lines
    assert b"Forwarded: for=192.0.2.7;host=crowd.test;proto=http" in lines
    assert not [line for line in lines if b"other.example" in line]


def test_forwarding_headers_from_trusted_proxy_are_kept(make_server, post):
    server = make_server(proxies=TrustedProxies(("192.0.2.0/24",), "X-Forwarded-For"))
    server.connect().send(post(b"/leads", b"x", *CLAIMS, *PLAIN))
    (message,) = server.message_log.messages
    expected = [b"Host: crowd.test", *CLAIMS, *PLAIN, b"Content-Length: 1"]
    assert lines_of(message.headers) == expected
    assert (message.client, message.scheme) == (b"198.51.100.1", b"https")


def test_lookalike_forwarding_headers_are_dropped(make_server, post):
    """CGI-like servers treat X_Forwarded_For as X-Forwarded-For (RFC 3875, 4.1.18)."""
    server = make_server(proxies=TrustedProxies(("192.0.2.0/24",), "X-Forwarded-For"))
    server.connect().send(post(b"/leads", b"x", *TWINS, b"X_Forward: a", b"My_X_Forwarded_For: b"))
    (message,) = server.message_log.messages
    assert lines_of(message.headers) == [
        b"Host: crowd.test", b"X_Forward: a", b"My_X_Forwarded_For: b", b"Content-Length: 1",
    ]  # fmt: skip


def test_ipv4_mapped_client_address_is_stored_as_ipv4(server, post):
    producer = server.connect()
    producer.transport.peerAddr = IPv6Address("TCP", "::ffff:192.0.2.9", 4711)
    producer.transport.unregisterProducer()
    producer.channel.connectionMade()
    producer.send(post(b"/leads", b"x"))
    assert server.message_log.messages[0].client == b"192.0.2.9"


def test_http_version_is_preserved_for_via_header(server):
    for version in (b"1.0", b"1.1"):
        server.connect().send(
            b"POST /leads HTTP/%b\r\nHost: a\r\nContent-Length: 1\r\n\r\nx" % version
        )
    old, new = server.message_log.messages
    assert old.headers == (*new.headers, (b"Crowd-Version", b"1.0"))
    server.connect().send(b"GET /api/a HTTP/1.0\r\nHost: a\r\n\r\n")
    assert b"\r\nVia: 1.0 crowd\r\n" in server.endpoint.succeed().pop_written()


@pytest.mark.parametrize(
    ("field", "is_event"),
    [
        (b"CE-SpecVersion: 1.0", True),
        (b"Content-Type: Application/CloudEvents+JSON; charset=utf-8", True),
        (b"Content-Type: application/json", False),
    ],
)
def test_cloudevent_request_is_marked(server, post, field, is_event):
    """The mark lets CloudEvents delivery formats keep the event's identity."""
    server.connect().send(post(b"/leads", b"{}", field))
    assert (EVENT_MARK in server.message_log.messages[0].headers) is is_event


def test_untrusted_proxy_is_logged_once(server, post):
    """This tells an operator whose proxy terminates TLS why the API sees the http scheme."""
    lines = []
    globalLogPublisher.addObserver(lines.append)
    try:
        for _ in range(3):
            server.connect().send(post(b"/leads", b"x", CLAIMS[0]))
    finally:
        globalLogPublisher.removeObserver(lines.append)
    (message_text,) = [formatEvent(line) for line in lines if "peer" in line]
    assert "192.0.2.7" in message_text
    assert "node.trusted_proxies" in message_text
