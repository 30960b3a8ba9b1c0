"""A TCP relay that can delay a client's request, as a congested network or a proxy does."""

from __future__ import annotations

import socket
import socketserver
import threading
from contextlib import suppress


class DelayingRelay(socketserver.ThreadingTCPServer):
    """Forwards connections, but withholds the first request with `marker` until `release` is set.

    That request still arrives if its client has disconnected. `has_response` is set afterwards.
    """

    allow_reuse_address = daemon_threads = True

    def __init__(self, port, target_port, marker):
        super().__init__(("127.0.0.1", port), _Handler)
        self.target_port, self.marker = target_port, marker
        self.release, self.has_response = threading.Event(), threading.Event()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def close(self):
        self.release.set()
        self.shutdown()
        self.server_close()


class _Handler(socketserver.BaseRequestHandler):
    is_released = False

    def handle(self):
        relay = self.server
        target = ("127.0.0.1", relay.target_port)
        with suppress(OSError), socket.create_connection(target) as broker:
            threading.Thread(target=self._forward_responses, args=(broker,), daemon=True).start()
            while data := self.request.recv(1 << 16):
                if relay.marker is not None and relay.marker in data:
                    relay.marker = None
                    relay.release.wait()
                    self.is_released = True
                broker.sendall(data)
                if self.is_released:
                    relay.has_response.wait(60)

    def _forward_responses(self, broker):
        with suppress(OSError):
            while data := broker.recv(1 << 16):
                if self.is_released:
                    self.server.has_response.set()
                self.request.sendall(data)
