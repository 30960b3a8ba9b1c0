"""`crowd why` on a follower, for each reason why a message is not delivered."""

import json
import re
import socket
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from crowd.cli import main
from tests.integration.cluster import Nodes, eventually

STATUSES = {"/wait": 503, "/key": 500, "/login": 401, "/dead": 422}


class Api(BaseHTTPRequestHandler):
    """Responds with the status in `STATUSES` for the path, or 200."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        answer = b'{"error": "no e-mail \\u001b[2J"}'
        self.send_response(STATUSES.get(self.path, 200))
        if self.path == "/wait":
            self.send_header("Retry-After", "60")
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, *_):
        """Suppress request logging."""


@pytest.fixture(scope="module")
def server():
    server = ThreadingHTTPServer(("127.0.0.1", 0), Api)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield server
    server.shutdown()
    server.server_close()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, server):
    """Return three nodes with one route per reason. Every route except /nobody has a consumer."""
    url = f"http://127.0.0.1:{server.server_address[1]}"
    names = ("held", "wait", "key", "paused", "login", "dead", "slow", "nobody", "well")
    consumers = {
        name: {"name": name, "url": url, "routes": [f"/{name}"]}
        for name in names
        if name != "nobody"
    }
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))  # bound but not listening: connections are refused
        consumers["held"] |= {
            "url": f"http://127.0.0.1:{nobody.getsockname()[1]}",
            "breaker": {"failures": 2, "first": "20 s"},
        }
        consumers["key"] |= {"order": "header:X-Lead", "retry": {"first": "30 s"}}
        consumers["dead"] |= {"answers": {"dead": ["422"]}}
        consumers["slow"] |= {"rate": "1/s"}
        routes = [{"path": f"/{name}", "methods": ["POST"]} for name in names]
        extra = {"route": routes, "consumer": list(consumers.values())}
        made = Nodes(tmp_path_factory.mktemp("why"), extra=extra)
        yield made
        made.close()


def follower(cluster):
    leader = cluster.leader()
    return next(name for name in cluster.nodes if name != leader)


def admin_options(cluster, name):
    token = cluster.directory / "nodes" / name / "token"
    return ["--admin", cluster.nodes[name].admin, "--token-file", str(token)]


def crowd(capsys, *arguments, status=0):
    capsys.readouterr()
    found = main([*arguments])
    out, err = capsys.readouterr()
    assert found == status, (out, err)
    return err if status else out  # the consumer thread may write to the other stream


def post(cluster, path, **headers):
    fields = {"Content-Type": "application/json", **headers}
    status, response_headers, _ = cluster.post(follower(cluster), path=path, headers=fields)
    assert status == 200
    return response_headers["Crowd-Message-Id"]


def without_numbers(text):
    return re.sub("[0-9]+", "#", text)


def wait_for_reason(cluster, capsys, message, reason):
    """Wait until a follower gives `reason` in JSON and text; return the consumer's JSON entry."""
    options = admin_options(cluster, follower(cluster))

    def poll():
        found = json.loads(crowd(capsys, "why", message, "--json", *options))
        (consumer,) = found["consumers"]
        output = crowd(capsys, "why", message, *options)
        assert "\x1b" not in output
        # Between the two commands the breaker may open, and times and counts advance.
        is_same = without_numbers(consumer["why"]) in without_numbers(output)
        text_matches = is_same and consumer["do"] in output
        return consumer if text_matches and consumer["reason"] == reason else None

    return eventually(f"reason {reason}", poll, 20)


def test_why_reports_open_breaker(cluster, capsys):
    messages = [post(cluster, "/held") for _ in range(3)]
    consumer = wait_for_reason(cluster, capsys, messages[-1], "held")
    assert "refused" in consumer["why"]
    assert "Check that held is running" in consumer["do"]
    assert consumer["next_us"] > time.time() * 1e6


def test_why_reports_consumer_retry_after(cluster, capsys):
    consumer = wait_for_reason(cluster, capsys, post(cluster, "/wait"), "asked_to_wait")
    assert "answered 503, Retry-After 60 s" in consumer["why"]
    assert "No action is needed" in consumer["do"]
    assert consumer["next_us"] > (time.time() + 30) * 1e6
    (last,) = consumer["last"]
    assert (last["status"], consumer["attempts"]) == (503, 1)


def test_why_reports_earlier_message_with_same_key(cluster, capsys):
    first = post(cluster, "/key", **{"X-Lead": "7"})
    wait_for_reason(cluster, capsys, first, "fails")
    behind = post(cluster, "/key", **{"X-Lead": "7"})
    consumer = wait_for_reason(cluster, capsys, behind, "key")
    assert first in consumer["why"]
    assert f"crowd why {first}" in consumer["do"]


def test_why_reports_paused_consumer(cluster, capsys):
    crowd(capsys, "consumer", "pause", "paused", *admin_options(cluster, follower(cluster)))
    consumer = wait_for_reason(cluster, capsys, post(cluster, "/paused"), "paused")
    assert "crowd consumer resume paused" in consumer["do"]


def test_why_reports_rejected_credentials(cluster, capsys):
    consumer = wait_for_reason(cluster, capsys, post(cluster, "/login"), "credentials")
    assert "answered 401" in consumer["why"]
    assert "`auth`" in consumer["do"]


def test_why_reports_dead_letter(cluster, capsys):
    consumer = wait_for_reason(cluster, capsys, post(cluster, "/dead"), "dead")
    assert "rejected it: HTTP 422" in consumer["why"]
    assert f"crowd dlq replay {consumer['letter']}" in consumer["do"]
    assert "no e-mail" in consumer["last"][-1]["said"]


def test_why_reports_backlog(cluster, capsys):
    messages = [post(cluster, "/slow") for _ in range(20)]
    consumer = wait_for_reason(cluster, capsys, messages[-1], "backlog")
    assert "ahead of it" in consumer["why"]
    assert "`rate`" in consumer["do"]


def test_why_reports_route_without_consumer(cluster, capsys):
    message = post(cluster, "/nobody")
    output = crowd(capsys, "why", message, *admin_options(cluster, follower(cluster)))
    assert "have been subscribed to route /nobody" in output
    assert "crowd consumer apply" in output


def test_why_explains_unknown_id(cluster, capsys):
    message = post(cluster, "/well")
    options = admin_options(cluster, follower(cluster))
    far = message[:9] + "00000000000fffff"
    for unknown, reason in (
        (far, "this message does not exist"),
        ("deadbeef" + message[8:], "another cluster"),
        ("lead-7", "invalid message ID"),
    ):
        output = crowd(capsys, "why", unknown, *options, status=1)
        assert reason in output
        assert "Crowd-Message-Id" in output


def test_why_reports_delivered_message(cluster, capsys):
    """The output has the time, the consumer's response and the node that accepted the message."""
    node = follower(cluster)
    status, fields, _ = cluster.post(node, path="/well?from=\x7f".replace("\x7f", "%7F"))
    assert status == 200
    message = fields["Crowd-Message-Id"]
    consumer = wait_for_reason(cluster, capsys, message, "delivered")
    assert consumer["last"][-1]["status"] == 200
    found = json.loads(crowd(capsys, "why", message, "--json", *admin_options(cluster, node)))
    assert found["accepted"]["by"] == node
    assert found["accepted"]["target"] == "/well?from=%7F"
    assert abs(found["accepted"]["at_us"] / 1e6 - time.time()) < 60
    open_to_all = json.loads(
        crowd(capsys, "why", message, "--json", "--admin", cluster.nodes[node].admin)
    )
    assert "target" not in open_to_all["accepted"], "request data requires the token"


def test_every_node_reports_same_consumer_health(cluster, capsys):
    """Covers `crowd consumer list` and the status data behind the dashboard."""
    for _ in range(3):
        post(cluster, "/held")

    def states():
        return [
            {one["name"]: one["delivery"]["troubles"].keys() for one in node["consumers"]}
            for node in cluster.status()["nodes"]
        ]

    eventually("a held consumer on all nodes", lambda: all("held" in s["held"] for s in states()))
    assert len({str(state) for state in states()}) == 1
    for name in cluster.nodes:
        lines = crowd(capsys, "consumer", "list", *admin_options(cluster, name)).splitlines()
        assert any(
            line.startswith("held") and "circuit breaker open for" in line for line in lines
        ), lines


def test_why_reports_lost_quorum(cluster, capsys):
    """Must run last, because it kills two of the three nodes."""
    message = post(cluster, "/paused")
    waits = post(cluster, "/wait")
    cluster.same_ledgers()
    alone, *others = cluster.nodes
    cluster.kill(*others)
    options = admin_options(cluster, alone)

    def poll():
        found = json.loads(crowd(capsys, "why", waits, "--json", *options))
        return found["consumers"][0] if found["leader"] is None else None

    consumer = eventually("no leader", poll)
    assert consumer["reason"] == "no_majority"
    # The node may respond between the ends of the two connections.
    eventually("both absent nodes", lambda: " and ".join(others) in poll()["why"])
    assert "Start" in consumer["do"]
    listed = crowd(capsys, "consumer", "list", *options)
    assert "the cluster has no leader" in listed
    assert message in crowd(capsys, "why", message, *options)
