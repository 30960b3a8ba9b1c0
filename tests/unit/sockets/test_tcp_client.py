"""`connect_tcp` on real sockets: each way in which connecting ends leaves nothing behind."""

from __future__ import annotations

import socket

import pytest
from twisted.internet import error
from twisted.internet.protocol import Factory, Protocol

from crowd.sockets.tcp_client import connect_tcp
from tests.unit.delivery.conftest import reactor  # noqa: F401  a fixture
from tests.unit.delivery.test_http_sender_servers import until

FACTORY = Factory.forProtocol(Protocol)


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0), backlog=0) as sock:
        yield sock


def connect(reactor, port, factory=FACTORY, timeout_s=5.0, then=lambda _: None):  # noqa: F811
    results = []
    connecting = connect_tcp(reactor, "127.0.0.1", port, factory, timeout_s)
    connecting.addErrback(lambda failure: failure.value).addCallback(results.append)
    then(connecting)
    until(reactor, lambda: results)
    assert (reactor.getWriters(), reactor.getDelayedCalls()) == ([], [])
    return results[0]


def test_connection_carries_data_and_closes(reactor, listener):  # noqa: F811
    transport = connect(reactor, listener.getsockname()[1]).transport
    sock, (_, port) = listener.accept()
    assert (transport.getHost().port, transport.getPeer().port) == (port, sock.getsockname()[1])
    transport.write(b"hello")
    transport.loseConnection()
    until(reactor, lambda: transport.disconnected)
    with sock:
        assert (sock.recv(9), sock.recv(9)) == (b"hello", b"")


def test_refusal(reactor):  # noqa: F811
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        result = connect(reactor, not_listening.getsockname()[1])
    assert isinstance(result, error.ConnectionRefusedError)


def test_timeout(reactor, listener):  # noqa: F811
    with socket.create_connection(listener.getsockname()):  # fills the accept queue
        result = connect(reactor, listener.getsockname()[1], timeout_s=0.05)
    assert isinstance(result, error.TimeoutError)


def test_cancellation(reactor, listener):  # noqa: F811
    result = connect(reactor, listener.getsockname()[1], then=lambda pending: pending.cancel())
    assert isinstance(result, error.ConnectingCancelledError)


def test_error_in_the_factory_closes_the_socket(reactor, listener):  # noqa: F811
    result = connect(reactor, listener.getsockname()[1], Factory.forProtocol(lambda: 1 / 0))
    assert isinstance(result, ZeroDivisionError)
    with listener.accept()[0] as sock:
        assert sock.recv(1) == b""
