# ruff: noqa: N802 - Twisted's names
"""Outgoing TCP connections to an IP address, with little overhead.

A write that must not be repeated opens a connection of its own, so connecting is a hot path.
Twisted's client endpoints add a connector, a wrapping factory and protocol, a name resolution step
and a reactor iteration. Here one transport object connects and then carries the data.
"""

from __future__ import annotations

import errno
import os
import socket
from typing import TYPE_CHECKING, Any

from twisted.internet import error
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import Deferred, fail
from twisted.internet.endpoints import TCP4ClientEndpoint, TCP6ClientEndpoint
from twisted.internet.posixbase import PosixReactorBase
from twisted.internet.tcp import Connection

if TYPE_CHECKING:
    from twisted.python.failure import Failure


def connect_tcp(reactor: Any, ip: str, port: int, factory: Any, timeout_s: float) -> Deferred[Any]:
    """Behave like a client endpoint's ``connect``: fire with the protocol, or a ConnectError."""
    is_ipv6 = ":" in ip
    if not isinstance(reactor, PosixReactorBase):  # it may not poll real sockets
        kind: Any = TCP6ClientEndpoint if is_ipv6 else TCP4ClientEndpoint
        return kind(reactor, ip, port, timeout=timeout_s).connect(factory)  # type: ignore[no-any-return]  # untyped
    try:
        address: Any = (ip, port)
        if "%" in ip:  # an IPv6 zone, which `connect` takes as an interface number
            address = socket.getaddrinfo(ip, port, flags=socket.AI_NUMERICHOST)[0][4]
        sock = socket.socket(socket.AF_INET6 if is_ipv6 else socket.AF_INET)
    except OSError as cause:
        return fail(error.ConnectBindError(cause.errno, cause.strerror))  # type: ignore[no-untyped-call]  # Twisted's
    peer = IPv6Address("TCP", ip, port) if is_ipv6 else IPv4Address("TCP", ip, port)
    return _ClientTransport(reactor, sock, peer).connect(address, factory, timeout_s)


def _connect_error(code: int) -> Any:
    return error.getConnectError((code, os.strerror(code)))  # type: ignore[no-untyped-call]  # Twisted's


class _ClientTransport(Connection):
    """A TCP transport that starts unconnected. Its socket becomes writable once it is connected."""

    _connecting: Deferred[Any] | None = None
    _factory: Any = None

    def __init__(self, reactor: Any, sock: socket.socket, peer: IPv4Address | IPv6Address) -> None:
        no_protocol: Any = None
        super().__init__(sock, no_protocol, reactor)
        self._clock = reactor
        self._peer = peer

    def connect(self, address: Any, factory: Any, timeout_s: float) -> Deferred[Any]:
        code = self.socket.connect_ex(address)
        if code not in {0, errno.EINPROGRESS}:
            self.socket.close()
            return fail(_connect_error(code))
        self._factory = factory
        self._timer = self._clock.callLater(timeout_s, self._time_out)
        self._connecting = Deferred(self._cancel)
        self._clock.addWriter(self)
        return self._connecting

    def doWrite(self) -> Any:
        if self._connecting is None:
            return super().doWrite()  # type: ignore[no-untyped-call]  # Twisted's
        if code := self.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            self._fail(_connect_error(code))
            return None
        factory, connecting = self._factory, self._stop_connecting()
        try:
            self.protocol = factory.buildProtocol(self._peer)
        except Exception:  # noqa: BLE001  passed to the caller
            self.socket.close()
            connecting.errback()
            return None
        self.connected = 1
        self._clock.addReader(self)
        self.protocol.makeConnection(self)
        connecting.callback(self.protocol)
        return None

    def connectionLost(self, reason: Failure) -> None:
        if self._connecting is None:
            super().connectionLost(reason)
            return
        # This is how epoll reports a refusal. Without an error code, the reactor is stopping.
        code = self.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        self._fail(_connect_error(code or errno.ECONNABORTED))

    def _time_out(self) -> None:
        self._fail(error.TimeoutError())  # type: ignore[no-untyped-call]  # Twisted's

    def _cancel(self, _: Deferred[Any]) -> None:
        self._fail(error.ConnectingCancelledError(self._peer))  # type: ignore[no-untyped-call]  # Twisted's

    def _fail(self, cause: Exception) -> None:
        connecting = self._stop_connecting()
        self.socket.close()
        connecting.errback(cause)

    def _stop_connecting(self) -> Deferred[Any]:
        connecting, timer = self._connecting, self._timer
        assert connecting is not None, "connecting ends once"
        self._connecting = self._factory = self._timer = None  # reference cycles
        self._clock.removeWriter(self)
        if timer.active():
            timer.cancel()
        return connecting

    def getPeer(self) -> Any:
        return self._peer

    def getHost(self) -> Any:
        return type(self._peer)("TCP", *self.socket.getsockname()[:2])
