"""Producers and recipients for a cluster whose routes change. Both run in this process.

Each request has a unique number in its body, because a forwarded request gets no message id.
"""

from __future__ import annotations

import itertools
import json
import random
import threading
import time
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from tests.faults.deployments import PATHS, TYPES

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

TIMEOUT_S = 20.0


class Recipients(ThreadingHTTPServer):
    """Every consumer and the upstream. The first segment of the path is the recipient's name."""

    request_queue_size = 256

    def __init__(self, host: str, port: int) -> None:
        super().__init__((host, port), _Handler)
        self.url = f"http://{host}:{port}"
        self.received: list[tuple[str, int]] = []
        """The recipient and request number of every delivery."""
        self.unavailable: set[str] = set()
        """The recipients that respond with 503, so that they get a backlog."""
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore the connections that a killed node resets."""

    def close(self) -> None:
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Recipients

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        name = self.path.split("/")[1]
        is_available = name not in self.server.unavailable
        if is_available:
            self.server.received.append((name, json.loads(body)["number"]))
        self.send_response(200 if is_available else 503)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: Any) -> None:
        pass


class Producers:
    """One thread per node. Each response is logged in the format that `tests.checker` reads."""

    def __init__(self, urls: Mapping[str, str], log: Path) -> None:
        self._urls, self.log = urls, log
        self._file = log.open("w", encoding="utf-8")
        self._numbers, self._lock = itertools.count(), threading.Lock()
        self._stopped = threading.Event()
        self._threads: list[threading.Thread] = []

    def start(self, rate: float, seed: float, paths_of: Callable[[str], Sequence[str]]) -> None:
        """Send `rate` requests per second, mostly to the paths that `paths_of` a node returns."""

        def run(node: str) -> None:
            rng = random.Random(f"{seed}:{node}")
            while not self._stopped.wait(len(self._urls) / rate):
                paths = paths_of(node) if rng.random() < 0.9 else PATHS
                self.post(node, rng.choice(paths), rng.choice(TYPES))

        self._threads = [threading.Thread(target=run, args=(n,), daemon=True) for n in self._urls]
        for thread in self._threads:
            thread.start()

    def post(self, node: str, path: str, message_type: str) -> int:
        """Send and log one request; return its status, or 0 without a response. Thread-safe."""
        with self._lock:
            number = next(self._numbers)
        body = json.dumps({"number": number, "type": message_type})
        connection = HTTPConnection(urlsplit(self._urls[node]).netloc, timeout=TIMEOUT_S)
        begun = time.time()
        try:
            connection.request("POST", path, body.encode(), {"Content-Type": "application/json"})
            response = connection.getresponse()
            response.read()
            status, message_id = response.status, response.getheader("Crowd-Message-Id")
        except OSError, HTTPException:
            status, message_id = 0, None
        finally:
            connection.close()
        ended = time.time()
        line = {
            "time": ended, "latency": ended - begun, "status": status, "id": message_id,
            "is_stored": message_id is not None, "number": number, "node": node, "path": path,
            "type": message_type,
        }  # fmt: skip
        with self._lock:
            print(json.dumps(line), file=self._file, flush=True)
        return status

    def close(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()
        self._file.close()
