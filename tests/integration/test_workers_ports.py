"""PROXY protocol ports and UNIX sockets shared by a node's workers."""

from __future__ import annotations

import json
import os
import signal
import socket
import stat
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.integration.cluster import eventually
from tests.integration.single_node import BINARY, LINE, POST, Single, answer

CLIENT = "198.51.100.9"
"""The client address in `LINE` and `BINARY`."""
RARE = POST.replace(b"/leads", b"/rare")


class Api(BaseHTTPRequestHandler):
    """Accepts every request and records its target and client address."""

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.received.append((self.path, self.headers["X-Forwarded-For"]))
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        """Suppress request logging."""


@pytest.fixture(scope="module")
def api():
    server = ThreadingHTTPServer(("127.0.0.1", 0), Api)
    server.daemon_threads = True
    server.received = []
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield server
    server.shutdown()
    server.server_close()


def started(directory, api, ports):
    """Start a node with two workers that listen on `ports`."""
    return Single(
        directory,
        f'workers = 2\nbalancers = ["127.0.0.1/32"]\nhttp = {json.dumps(ports)}',
        f"""
        [[route]]
        path = "/rare"
        [route.rate]
        limit = "1/h"
        by = "address"
        [[consumer]]
        name = "seen"
        url = "http://127.0.0.1:{api.server_address[1]}"
        """,
    )


@pytest.fixture(scope="module")
def balanced(tmp_path_factory, api):
    """One node with a PROXY protocol port."""
    directory = tmp_path_factory.mktemp("balanced")
    node = started(directory, api, ["haproxy:tcp:PORT:interface=127.0.0.1"])
    yield node
    node.close()


def wait_for_workers(node):
    """Wait until both workers are ready; return their PIDs."""

    def ready():
        found = json.loads(node.page("/api/status")[1])["workers"]
        return [each["pid"] for each in found] if all(each["ready"] for each in found) else None

    return eventually("both workers", ready)


@contextmanager
def stopped(pid):
    """Suspend one worker, so that the other accepts all new connections."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def tcp(node, source="127.0.0.1"):
    return socket.create_connection(("127.0.0.1", node.port), 20, (source, 0))


def unix(path):
    connected = socket.socket(socket.AF_UNIX)
    connected.settimeout(60)
    connected.connect(str(path))
    return connected


def status(connected, data):
    """Send `data` and return the response status."""
    return int(answer(connected, data).split(b" ")[1])


def named(name):
    """Return a request with `name` in its query string, to identify it at the consumer."""
    return POST.replace(b"/leads", b"/leads?" + name.encode())


def seen(api, *names):
    """Wait until the named requests are delivered; return the set of their client addresses."""
    targets = {f"/leads?{name}" for name in names}
    return eventually(
        "deliveries",
        lambda: (
            targets <= dict(api.received).keys()
            and {client for target, client in api.received if target in targets}
        ),
    )


def test_each_worker_reads_client_address_from_proxy_protocol(api, balanced):
    """Both versions work. A missing header or an untrusted source is dropped and counted."""
    pids = wait_for_workers(balanced)
    for pid in pids:
        with stopped(pid):
            assert status(tcp(balanced), LINE + named(f"line{pid}")) == 200
            assert status(tcp(balanced), BINARY + named(f"binary{pid}")) == 200
            assert answer(tcp(balanced), POST) == b""
            assert answer(tcp(balanced, "127.0.0.3"), LINE + POST) == b""
    clients = seen(api, *(f"{version}{pid}" for version in ("line", "binary") for pid in pids))
    assert clients == {CLIENT}
    refused = "crowd_http_connections_refused_total 4.0"
    eventually("a count of all four", lambda: refused in balanced.page("/metrics")[1])
    assert wait_for_workers(balanced) == pids


def test_each_worker_rate_limits_by_proxy_protocol_address(balanced):
    """The limit of 1/h applies separately to each worker and each client address."""
    other = LINE.replace(CLIENT.encode(), b"198.51.100.10")
    for pid in wait_for_workers(balanced):
        with stopped(pid):
            assert [status(tcp(balanced), LINE + RARE) for _ in range(3)] == [200, 429, 429]
            assert status(tcp(balanced), other + RARE) == 200


@pytest.mark.long
def test_workers_share_unix_sockets_and_restart_replaces_stale_ones(tmp_path, api):
    """Covers sockets with and without the PROXY protocol, and their removal on shutdown."""
    path, proxied = tmp_path / "crowd.sock", tmp_path / "balanced.sock"
    node = started(tmp_path, api, [f"unix:{path}:mode=660", f"haproxy:unix:{proxied}:mode=600"])
    plain, proxied_names = [], []

    def posts():
        assert stat.S_IMODE(path.stat().st_mode) == 0o660
        assert stat.S_IMODE(proxied.stat().st_mode) == 0o600
        for pid in wait_for_workers(node):
            plain.append(f"plain{pid}")
            proxied_names.append(f"proxied{pid}")
            with stopped(pid):
                assert status(unix(path), named(plain[-1])) == 200
                assert status(unix(proxied), LINE + named(proxied_names[-1])) == 200
                assert answer(unix(proxied), POST) == b""

    try:
        posts()
        node.kill()
        assert path.exists(), "kill -9 leaves a stale socket"
        assert proxied.exists(), "kill -9 leaves a stale socket"
        node.start()
        posts()
        assert seen(api, *proxied_names) == {CLIENT}
        assert seen(api, *plain) == {"unknown"}
    finally:
        node.close()
    assert not path.exists()
    assert not proxied.exists()
    assert "Traceback" not in node.log()
