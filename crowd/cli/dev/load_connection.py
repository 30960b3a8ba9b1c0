"""One HTTP connection of `crowd load`, with automatic reconnection."""

from __future__ import annotations

import errno
import os
import socket
from typing import Final, Protocol

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from crowd.cli.dev.epoll_loop import READ, WRITE, EpollLoop
from crowd.cli.dev.load_stats import RequestOutcome

_RECONNECT_S: Final = 0.1
"""Reconnection delay; short, so that a restarted node is found promptly."""

_READ_BYTES: Final = 1 << 16


class LoadConnectionCallbacks(Protocol):
    """Callbacks for a load-test connection. They run from the loop, never inside `send`."""

    def on_connection_idle(self, connection: LoadConnection) -> None:
        """Handle a connection that is established and has no request in flight."""

    def on_request_finished(self, connection: LoadConnection, outcome: RequestOutcome) -> None:
        """Handle a response to the request in flight, or that request's failure."""


class LoadConnection:
    """A keep-alive connection to an IP address and port, with at most one request in flight."""

    def __init__(
        self,
        loop: EpollLoop,
        owner: LoadConnectionCallbacks,
        url_index: int,
        address: tuple[str, int],
        *,
        capture_ids: bool,
    ) -> None:
        self._loop = loop
        self._owner = owner
        self.url_index = url_index
        self._address = address
        if capture_ids:  # otherwise llhttp skips the headers, which saves most of the cost
            self.on_header = self._capture_message_id
        self._socket: socket.socket | None = None
        self._unsent = b""
        self._scheduled_at_s = 0.0
        self.busy = False
        self.usable = False
        self.last_error = ""
        """The last connection error; empty while connected, or before the first result."""
        self._closed = False
        self._is_response_complete = False
        self._keeps_alive = False
        self._message_id: str | None = None

    def connect(self) -> None:
        """Start connecting. Failed connections are retried until `close` is called."""
        if self._closed:
            return
        family = socket.AF_INET6 if ":" in self._address[0] else socket.AF_INET
        self._socket = sock = socket.socket(family, socket.SOCK_STREAM)
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        result = sock.connect_ex(self._address)
        if result not in {0, errno.EINPROGRESS}:
            self._on_connection_lost(os.strerror(result))
            return
        self._loop.watch(sock.fileno(), WRITE, self._on_connect_finished)

    def send(self, request: bytes, scheduled_at_s: float) -> None:
        """Send a request scheduled for monotonic time `scheduled_at_s`. The connection must be `usable`."""
        assert self._socket is not None
        self.busy, self.usable, self._scheduled_at_s = True, False, scheduled_at_s
        try:
            sent = self._socket.send(request)
        except BlockingIOError:
            sent = 0
        except ConnectionError:
            return  # the socket becomes readable, and `_on_socket_event` fails the request
        if sent < len(request):
            self._unsent = request[sent:]
            self._loop.watch(self._socket.fileno(), READ | WRITE, self._on_socket_event)

    def check_timeout(self, cutoff_s: float) -> None:
        """Time out the request in flight if it was scheduled before monotonic time `cutoff_s`."""
        if self.busy and self._scheduled_at_s < cutoff_s:
            self._on_connection_lost("no answer in time")

    def close(self) -> None:
        self._closed = True
        self._close_socket()

    def _on_connect_finished(self, _: int) -> None:
        assert self._socket is not None
        failure = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if failure:
            self._on_connection_lost(os.strerror(failure))
            return
        self._parser = HttpResponseParser(self)
        self._loop.watch(self._socket.fileno(), READ, self._on_socket_event)
        self.usable, self.last_error = True, ""
        self._owner.on_connection_idle(self)

    def _on_socket_event(self, events: int) -> None:
        assert self._socket is not None
        try:
            if self._unsent and events & WRITE:
                self._unsent = self._unsent[self._socket.send(self._unsent) :]
                if not self._unsent:
                    self._loop.watch(self._socket.fileno(), READ, self._on_socket_event)
                return
            data = self._socket.recv(_READ_BYTES)
        except BlockingIOError:
            return
        except OSError as error:
            self._on_connection_lost(error.strerror or "connection lost")
            return
        if not data:
            self._on_connection_lost("connection closed")
            return
        try:
            self._parser.feed_data(data)
        except HttpParserError, HttpParserUpgrade:
            self._on_connection_lost("an answer that is not HTTP")
            return
        if self._is_response_complete:
            self._on_response_complete()

    def on_message_complete(self) -> None:
        """Note the end of a response. Called by llhttp, which then forgets its keep-alive flag."""
        self._is_response_complete = True
        self._keeps_alive = self._parser.should_keep_alive()

    def _capture_message_id(self, name: bytes, value: bytes) -> None:
        if len(name) == 16 and name.lower() == b"crowd-message-id":
            self._message_id = value.decode("latin-1")

    def _on_response_complete(self) -> None:
        self._is_response_complete = False
        status = self._parser.get_status_code()
        if status == 100:
            return
        if not self.busy:
            self._on_connection_lost("an answer to no request")
            return
        keep = self._keeps_alive and not self._unsent
        self.busy = False
        now_s = self._loop.now_s()
        outcome = RequestOutcome(
            now_s, now_s - self._scheduled_at_s, status, self._message_id, None
        )
        self._message_id = None
        if not keep:
            self._close_socket()
            self._owner.on_request_finished(self, outcome)
            self.connect()
            return
        self.usable = True
        self._owner.on_request_finished(self, outcome)
        self._owner.on_connection_idle(self)

    def _on_connection_lost(self, reason: str) -> None:
        """Close the connection, fail any request in flight, and schedule a reconnection."""
        was_busy, self.busy = self.busy, False
        self.last_error = reason
        self._close_socket()
        now_s = self._loop.now_s()
        self._loop.call_at(now_s + _RECONNECT_S, self.connect)
        if was_busy:
            self._owner.on_request_finished(
                self, RequestOutcome(now_s, now_s - self._scheduled_at_s, 0, None, reason)
            )

    def _close_socket(self) -> None:
        self.usable = False
        self._is_response_complete = False
        self._unsent = b""
        sock, self._socket = self._socket, None
        if sock is not None:
            self._loop.unwatch(sock.fileno())
            sock.close()
