"""Helpers that serve a WSGI application in a thread and record the raw requests it receives."""

from __future__ import annotations

import socket
import threading
from contextlib import contextmanager, suppress

from werkzeug.serving import make_server


@contextmanager
def serving(application, port=0):
    """Serve a WSGI application on 127.0.0.1 and yield its URL. Port 0 selects a free port."""
    server = make_server("127.0.0.1", port, application, threaded=True)
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.port}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


class Recorder:
    """TCP relay in front of a server that records the bytes each client connection sends."""

    def __init__(self, port):
        self._upstream_port = port
        self._listening = socket.create_server(("127.0.0.1", 0))
        self.port = self._listening.getsockname()[1]
        self.accepted, self.requests = 0, []
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        while True:
            try:
                connection, _ = self._listening.accept()
            except OSError:
                return
            self.accepted += 1
            threading.Thread(target=self._relay, args=(connection,), daemon=True).start()

    def _relay(self, connection):
        received = bytearray()
        with connection, socket.create_connection(("127.0.0.1", self._upstream_port)) as server:

            def forward_to_server():
                with suppress(OSError):  # the client may reset once it has its response
                    while data := connection.recv(65_536):
                        received.extend(data)
                        server.sendall(data)
                    server.shutdown(socket.SHUT_WR)

            reading = threading.Thread(target=forward_to_server, daemon=True)
            reading.start()
            with suppress(OSError):
                while data := server.recv(65_536):
                    connection.sendall(data)
                connection.shutdown(socket.SHUT_RDWR)
            reading.join(60)
            self.requests.append(bytes(received))

    def close(self):
        self._listening.shutdown(socket.SHUT_RDWR)
        self._listening.close()
