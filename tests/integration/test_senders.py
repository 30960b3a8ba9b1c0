"""A node with sender processes: what consumers receive while the children or the node fail."""

from __future__ import annotations

import os
import signal
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.faults.kills import sender_pids
from tests.integration.cluster import Nodes, eventually
from tests.integration.test_workers import is_alive, metric


class Handler(BaseHTTPRequestHandler):
    """Records each body, and responds once the server's `may_respond` is set."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.bodies.append(body)
        self.server.may_respond.wait(60)
        self.send_response(302 if body == b"redirect" else 201)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def api():
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.bodies, server.may_respond = [], threading.Event()
    server.handle_error = lambda *_: None  # a killed sender resets its connections
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield server
    server.may_respond.set()
    server.shutdown()
    server.server_close()


@pytest.fixture
def start(tmp_path, api):
    """Return a function that starts a node with one sender, and returns it and the sender's pid."""
    started = []

    def start_node(route=None, **consumer):
        url = f"http://127.0.0.1:{api.server_port}"
        extra = {
            "node": {"senders": 1},
            "route": [{"path": "/leads", **(route or {})}],
            "consumer": [{"name": "api", "url": url, **consumer}],
        }
        started.append(nodes := Nodes(tmp_path, size=1, extra=extra))
        eventually("the sender", lambda: metric(nodes, "a", "crowd_senders") == 1)
        return nodes, *sender_pids(nodes.nodes["a"].pid)

    yield start_node
    for nodes in started:
        nodes.close()


def dead_letters(nodes):
    return metric(nodes, "a", "crowd_letters")


def test_waiting_client_gets_the_response_and_the_sender_exits_with_its_node(api, start):
    nodes, sender = start({"response_from": "upstream", "upstream": f"http://127.0.0.1:{api.server_port}"})  # fmt: skip
    api.may_respond.set()
    for body in (os.urandom(700_000), b"small"):  # the first exceeds the socket's buffer
        assert nodes.post("a", body)[::2] == (201, body)
    assert nodes.post("a", b"redirect")[0] == 302
    nodes.kill("a")
    eventually("the sender's exit", lambda: not is_alive(sender))


def test_write_that_is_not_idempotent_is_sent_once_across_a_kill_and_a_graceful_stop(api, start):
    nodes, sender = start(idempotent=False)
    nodes.post("a", b"killed")
    eventually("the first request", lambda: api.bodies)
    os.kill(sender, signal.SIGKILL)
    eventually("a dead letter", lambda: dead_letters(nodes) == 1)
    assert "sender 1 exited (signal 9); attempts with an unknown outcome: 1" in nodes.log("a")
    assert metric(nodes, "a", "crowd_sender_restarts_total") == 1

    nodes.post("a", b"drained")
    eventually("the second request", lambda: len(api.bodies) == 2)
    node = nodes.nodes["a"].pid
    (sender,) = sender_pids(node)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):  # as sent to a process group
        os.kill(sender, number)
    os.kill(node, signal.SIGINT)
    eventually("the shutdown", lambda: "shutting down" in nodes.log("a"))
    api.may_respond.set()
    eventually("both exits", lambda: not is_alive(node) and not is_alive(sender))

    nodes.up()
    assert dead_letters(nodes) == 1
    nodes.post("a", b"redirect")
    eventually("the child's log", lambda: "sender 1: consumer api responded 302" in nodes.log("a"))
    assert api.bodies == [b"killed", b"drained", b"redirect"]
