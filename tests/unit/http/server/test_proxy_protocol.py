"""PROXY protocol: header parsing, trusted senders and the resulting client address."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.address import IPv4Address, UNIXAddress

from crowd.http.server.proxy_protocol import (
    SIGNATURE,
    MalformedHeaderError,
    ProxyHeader,
    ProxyProtocolFactory,
    parse_proxy_header,
)
from tests.unit.producers.conftest import ResponseReader, Transport

POST = b"POST /leads HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\nx"
LINE = b"PROXY TCP4 198.51.100.9 192.0.2.1 4711 80\r\n"


def binary(
    command: int = 0x21, family: int = 0x11, body: bytes | None = None, more: bytes = b""
) -> bytes:
    if body is None:
        body = bytes([198, 51, 100, 9, 192, 0, 2, 1]) + (4711).to_bytes(2) + (443).to_bytes(2)
    body += more
    return SIGNATURE + bytes([command, family]) + len(body).to_bytes(2) + body


SOURCE, TARGET = ("198.51.100.9", 4711), ("192.0.2.1", 443)
TLS = b"\x20\x00\x05\x01\x00\x00\x00\x00"
V6 = bytes(range(32)) + (1).to_bytes(2) + (2).to_bytes(2)


@pytest.mark.parametrize(
    ("data", "header"),
    [
        (LINE, ProxyHeader(len(LINE), SOURCE, ("192.0.2.1", 80))),
        (
            b"PROXY TCP6 2001:db8::1 ::1 1 65535\r\n",
            ProxyHeader(36, ("2001:db8::1", 1), ("::1", 65535)),
        ),
        (b"PROXY UNKNOWN\r\n", ProxyHeader(15)),
        (b"PROXY UNKNOWN ffff::1 ffff::2 1 2\r\n", ProxyHeader(35)),
        (binary(), ProxyHeader(28, SOURCE, TARGET)),
        (binary(more=TLS), ProxyHeader(36, SOURCE, TARGET, over_tls=True)),
        (binary(more=b"\x04\x00\x01x" + TLS), ProxyHeader(40, SOURCE, TARGET, over_tls=True)),
        (binary(more=b"\x20\x00\x05\x00\x00\x00\x00\x00"), ProxyHeader(36, SOURCE, TARGET)),
        (binary(0x20, 0x00, b""), ProxyHeader(16)),
        (binary(0x21, 0x00, b""), ProxyHeader(16)),
        (binary(0x21, 0x31, bytes(216)), ProxyHeader(232)),
    ],
)
def test_valid_header_is_parsed(data, header):
    """Trailing bytes are ignored, and every incomplete prefix returns None."""
    assert parse_proxy_header(data + POST) == header
    assert parse_proxy_header(data) == header
    assert all(parse_proxy_header(data[:size]) is None for size in range(len(data)))


def test_v2_header_with_ipv6_addresses_is_parsed():
    header = parse_proxy_header(binary(0x21, 0x21, V6))
    assert header.source == ("1:203:405:607:809:a0b:c0d:e0f", 1)
    assert header.destination[1] == 2


@pytest.mark.parametrize(
    "data",
    [
        POST, b"\r\n\r\nPOST", b"PROXY\r\n", b"proxy TCP4", b"PROXY TCP5 1.2.3.4 1.2.3.4 1 2\r\n",
        b"PROXY TCP4 1.2.3.4 1.2.3.4 1\r\n", b"PROXY TCP4 1.2.3.4 1.2.3.4 1 2 3\r\n",
        b"PROXY TCP4  1.2.3.4 1.2.3.4 1 2\r\n", b"PROXY TCP4 1.2.3.4 1.2.3.4 01 2\r\n",
        b"PROXY TCP4 1.2.3.4 1.2.3.4 1 65536\r\n", b"PROXY TCP4 1.2.3 1.2.3.4 1 2\r\n",
        b"PROXY TCP4 ::1 ::1 1 2\r\n", b"PROXY TCP6 1.2.3.4 1.2.3.4 1 2\r\n",
        b"PROXY TCP4 1.2.3.4 1.2.3.4 1 2\n\r\n", b"PROXY TCP4 " + b"1" * 100, b"PROXY UNKNOWN" + b" x" * 60,
        SIGNATURE + b"\x11\x11\x00\x00", SIGNATURE + b"\x22\x11\x00\x00", SIGNATURE + b"\x21\x11\xff\xff",
        binary(0x21, 0x12), binary(0x21, 0x11, b"short"), binary(0x21, 0x21), binary(more=b"\x20\x00\x09x"),
        binary(more=b"\x20"), b"\x16\x03\x01\x02\x00",
    ],
)  # fmt: skip
def test_malformed_header_is_rejected(data):
    with pytest.raises(MalformedHeaderError):
        parse_proxy_header(data)


@given(
    st.one_of(
        st.binary(max_size=60),
        st.binary(max_size=60).map(lambda tail: SIGNATURE + tail),
        st.binary(max_size=60).map(lambda tail: b"PROXY " + tail),
    )
)
def test_arbitrary_bytes_raise_only_malformed_header_error(data):
    try:
        header = parse_proxy_header(data)
    except MalformedHeaderError:
        return
    assert header is None or header.size <= len(data)


class Balancer:
    """An in-memory connection from a load balancer."""

    def __init__(self, server: Any, address: Any = None) -> None:
        self.factory = ProxyProtocolFactory(
            server.producers,
            ["192.0.2.0/24", "::1/128"],
            server.clock,
            header_s=10.0,
            on_rejected=server.producers.count_rejected_connection,
        )
        self.protocol = self.factory.buildProtocol(address or IPv4Address("TCP", "192.0.2.7", 1))
        self.transport = Transport()
        if self.protocol is not None:
            self.protocol.makeConnection(self.transport)

    @property
    def statuses(self) -> list[int]:
        answers = ResponseReader()
        answers.feed(self.transport.value())
        return [answer.status for answer in answers.all]


@pytest.mark.parametrize("size", [1, 5, 1000])
def test_message_has_client_address_and_scheme_from_proxy_header(server, size):
    balancer = Balancer(server)
    data = binary(more=TLS) + POST
    for at in range(0, len(data), size):
        balancer.protocol.dataReceived(data[at : at + size])
    (message,) = server.message_log.messages
    assert (message.client, message.scheme) == (b"198.51.100.9", b"https")
    server.message_log.accept_all()
    assert balancer.statuses == [200]
    assert balancer.factory.pending == 0


def test_local_command_uses_balancer_address(server):
    balancer = Balancer(server)
    balancer.protocol.dataReceived(binary(0x20, 0x00, b"") + POST)
    assert server.message_log.messages[0].client == b"192.0.2.7"


def test_missing_late_or_untrusted_proxy_header_is_rejected(server):
    plain = Balancer(server)
    plain.protocol.dataReceived(POST)
    plain.protocol.dataReceived(LINE + POST)
    assert plain.transport.aborted
    stranger = Balancer(server, IPv4Address("TCP", "203.0.113.9", 1))
    assert stranger.protocol is None
    silent = Balancer(server)
    silent.protocol.dataReceived(b"PROXY ")
    server.wait(11)
    assert silent.transport.aborted
    assert server.message_log.submitted == []
    assert server.producers.connections_refused == 3
    assert Balancer(server, UNIXAddress(b"/run/crowd")).protocol is not None
    assert Balancer(server, IPv4Address("TCP", "::ffff:192.0.2.8", 1)).protocol is not None


def test_second_proxy_header_gets_400(server):
    balancer = Balancer(server)
    balancer.protocol.dataReceived(LINE + LINE + POST)
    assert balancer.statuses == [400]
    assert server.message_log.submitted == []


def test_connection_close_is_propagated_to_wrapped_protocol(server):
    from twisted.internet.error import ConnectionDone
    from twisted.python.failure import Failure

    before, behind = Balancer(server), Balancer(server)
    before.protocol.readConnectionLost()
    assert before.transport.disconnecting
    behind.protocol.dataReceived(LINE + POST)
    behind.protocol.readConnectionLost()
    server.message_log.accept_all()
    assert behind.transport.disconnecting
    for each in (before, behind):
        each.protocol.connectionLost(Failure(ConnectionDone()))
        assert each.factory.pending == 0
    assert server.producers.connection_count == 0
