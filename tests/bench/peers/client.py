"""HTTP clients on loopback: a closed-loop load generator, and single calls to admin APIs.

The load generator sends an exact number of requests and reads every response, so the counts of a
round can be verified. Requests are built beforehand, which leaves two system calls per request.
"""

from __future__ import annotations

import contextlib
import select
import socket
import time
import urllib.request

import httptools

from tests.bench.peers.processes import BenchmarkError

TIMEOUT_S = 20.0
_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def call(port, path, body=None, headers=()):
    """Return the response body of a GET, or of a POST with `body`. Raise OSError unless 2xx."""
    headers = {"Content-Type": "application/json", **dict(headers)}
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", body, headers)
    with _OPENER.open(request, timeout=TIMEOUT_S) as response:
        return response.read()


class _Connection:
    """A keep-alive connection with at most one request in flight."""

    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._parser = httptools.HttpResponseParser(self)
        self._is_complete = False
        self.sent_s = 0.0

    def send(self, request):
        self._is_complete, self.sent_s = False, time.monotonic()
        self.socket.sendall(request)

    def on_message_complete(self):
        self._is_complete = True

    def receive(self):
        """Read once, and return whether the response is complete."""
        data = self.socket.recv(16384)
        if not data:
            raise BenchmarkError("the server closed a connection")
        self._parser.feed_data(data)
        if self._is_complete and self._parser.get_status_code() != 200:
            raise BenchmarkError(f"a request failed: {data[:600]!r}")
        return self._is_complete


def send_all(port, requests, connections):
    """Send each request once, and return the latencies. Raise unless every response is a 200."""
    unsent, latencies_s, by_fd = iter(requests), [], {}
    with contextlib.ExitStack() as stack:
        poller = stack.enter_context(select.epoll())
        for _ in range(min(connections, len(requests))):
            connection = _Connection(port)
            by_fd[stack.enter_context(connection.socket).fileno()] = connection
            poller.register(connection.socket, select.EPOLLIN)
            connection.send(next(unsent))
        while len(latencies_s) < len(requests):
            events = poller.poll(TIMEOUT_S)
            if not events:
                raise BenchmarkError(f"no response within {TIMEOUT_S:g} s")
            for fd, _ in events:
                connection = by_fd[fd]
                if connection.receive():
                    latencies_s.append(time.monotonic() - connection.sent_s)
                    if request := next(unsent, None):
                        connection.send(request)
    return latencies_s
