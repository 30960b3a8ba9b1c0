"""Canary test: nothing that a producer or a consumer wrote is shown without the admin token.

The admin routes are discovered from the source, so a new route is tested without being listed here.
"""

import importlib
import inspect
import json
import pkgutil
import re
import threading
from base64 import b64encode
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import quote, urlsplit

import pytest

import crowd.admin
from crowd.admin.site import collect_routes
from crowd.cli import main
from tests.integration.cluster import Nodes, eventually

CANARY = "canary7f3a"
PASSWORD, API_KEY, TOKEN = "pa55/w+rd 9Kq", "key-5e1d0c77b2a94f6e8d31", "token-81c6f0aa"
SECRETS = (
    PASSWORD,
    quote(PASSWORD),
    b64encode(f"u:{PASSWORD}".encode()).decode(),
    API_KEY[:8],
    TOKEN,
)
FAILING = ("echo", "bearer", "redirect", "garbage", "no-token", "sqs", "convert")


class Consumer(BaseHTTPRequestHandler):
    """Consumers, a token endpoint, an upstream and a webhook, most of which quote the request."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode("latin-1")
        path = urlsplit(self.path).path
        if path == "/notify":
            self.server.notifications.append(body)
            self.respond(500, CANARY)
        elif path == "/token":
            self.respond(200, json.dumps({"access_token": TOKEN}))
        elif path == "/no-token":
            self.respond(400, json.dumps({"error": CANARY, "error_description": CANARY}))
        elif path == "/redirect":
            self.respond(302, CANARY, Location=f"http://{CANARY}.example/{CANARY}?q={CANARY}")
        elif path in {"/garbage", "/proxied"}:
            self.wfile.write(f"HTTP/1.1 {CANARY}\r\n{CANARY} {CANARY}\r\n\r\n".encode())
            self.close_connection = True
        elif "X-Amz-Target" in self.headers:
            self.respond(403, json.dumps({"__type": CANARY, "message": f"{CANARY} {PASSWORD}"}))
        else:  # The 1,024-byte limit cuts the API key.
            text = f"{body} {self.headers['Authorization']} {PASSWORD} {quote(PASSWORD)}"
            self.respond(422, text.ljust(1_014, ".") + self.headers.get("X-Api-Key", ""))

    def respond(self, status, text, **headers):
        self.send_response(status, CANARY)
        for name, value in {"Content-Length": len(text), "X-Debug": CANARY, **headers}.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(text.encode("latin-1"))

    def log_message(self, *_):
        """Suppress request logging."""


def configuration(url, directory):
    for name, value in (("password", PASSWORD), ("key", API_KEY)):
        (directory / name).write_text(value + "\n")
    password = f"file:{directory}/password"
    login, dead = {"user": "u", "password": password}, {"dead": ["422"]}

    def oauth2(path):
        client = {"client_id": "crowd", "client_secret": password}
        return {"oauth2": {"token_url": f"{url}{path}?key={CANARY}", **client}}

    settings = {
        "echo": {"auth": login, "headers": {"X-Api-Key": f"file:{directory}/key"}, "answers": dead},
        "bearer": {"auth": oauth2("/token"), "answers": dead, "path": f"/hook?key={CANARY}"},
        "redirect": {"answers": {"hold": ["302"]}},
        "garbage": {"breaker": {"failures": 2}},
        "no-token": {"auth": oauth2("/no-token")},
        "sqs": {
            "url": "sqs://eu-west-1/123456789012/leads",
            "sqs": {"endpoint": url},
            "auth": login,
        },
        "convert": {"body": "json"},
    }
    return {
        "route": [
            *({"path": f"/{name}"} for name in FAILING),
            {"path": "/proxied", "store": False, "upstream": url},
        ],
        "consumer": [
            {"name": name, "url": url, "routes": [f"/{name}"], **settings[name]} for name in FAILING
        ],
        "notify": {"url": f"{url}/notify?key={CANARY}"},
    }


def request(url, method, path, token=None, document=None):
    """Return the text of a response, with its headers."""
    connection = HTTPConnection(urlsplit(url).netloc, timeout=30)
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    connection.request(method, path, document and json.dumps(document), headers if token else {})
    response = connection.getresponse()
    text = f"{response.status} {response.getheaders()}\n{response.read().decode('latin-1')}"
    connection.close()
    return text


def admin_routes():
    """Return the method and path pattern of every handler in `crowd.admin`."""
    modules = pkgutil.walk_packages(crowd.admin.__path__, "crowd.admin.")
    members = (
        inspect.getmembers(importlib.import_module(each.name), inspect.isclass) for each in modules
    )
    classes = {
        kind for found in members for _, kind in found if kind.__module__.startswith("crowd.admin")
    }
    return [(method, path) for path, found in collect_routes(classes).items() for method in found]


def crowd_command(cluster, capsys, *arguments):
    """Run a command against a follower, with its token; return the output."""
    name = next(name for name in cluster.nodes if name != cluster.leader())
    token = cluster.directory / "nodes" / name / "token"
    capsys.readouterr()
    assert main([*arguments, "--admin", cluster.nodes[name].admin, "--token-file", str(token)]) == 0
    return capsys.readouterr().out


@pytest.fixture(scope="module")
def server():
    server = ThreadingHTTPServer(("127.0.0.1", 0), Consumer)
    server.daemon_threads, server.notifications = True, []
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield server
    server.shutdown()
    server.server_close()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, server):
    directory = tmp_path_factory.mktemp("private")
    made = Nodes(
        directory, extra=configuration(f"http://127.0.0.1:{server.server_port}", directory)
    )
    yield made
    made.close()


@pytest.fixture(scope="module")
def ids(cluster, server):
    """Return the ID of one message per consumer, once every consumer's failure has been reported."""
    leader, found = cluster.leader(), {}
    headers = {"Content-Type": f"text/plain; charset={CANARY}", "X-Note": CANARY}
    for name in FAILING:
        for _ in range(10):  # enough for a burst of dead letters
            status, fields, _ = cluster.post(
                leader, CANARY.encode(), f"/{name}?q={CANARY}", headers
            )
            assert status == 200
            found.setdefault(name, fields["Crowd-Message-Id"])
    status, _, problem = cluster.post(leader, CANARY.encode(), f"/proxied?q={CANARY}", headers)
    assert (status, CANARY.encode() in problem) == (502, False)
    for line in (*(f"consumer {name}: " for name in FAILING), "failed to send a notification"):
        eventually(f"the log has {line!r}", lambda line=line: line in cluster.log(leader))
    return found


def leaks(text):
    return [each for each in (CANARY, *SECRETS) if each in text]


def test_no_route_shows_private_text_without_the_token(cluster, ids):
    routes, values = admin_routes(), ("1", *FAILING, *ids.values())
    assert {("GET", "/readyz"), ("GET", "/api/why/<name>"), ("GET", "/metrics")} < {*routes}
    requests = {
        (method, re.sub("<.*?>", value, path)) for method, path in routes for value in values
    }
    for node in cluster.nodes.values():
        for method, path in sorted(requests):
            assert not leaks(request(node.admin, method, path)), f"{method} {path} on {node.name}"
        for message in ids.values():
            status = request(node.http, "GET", f"/.crowd/messages/{message}")
            assert status.startswith("200")
            assert not leaks(status)


@pytest.mark.usefixtures("ids")
def test_neither_the_log_nor_a_notification_has_private_text(cluster, server):
    leader, url = cluster.leader(), f"http://127.0.0.1:{server.server_port}"
    token = (cluster.directory / "nodes" / leader / "token").read_text().strip()
    # Changes of definitions are logged with their values, and rejected ones with their errors.
    for settings, status in (
        ({"url": f"{url}/?key={CANARY}"}, "400"),
        ({"url": url, "path": f"no slash?key={CANARY}"}, "400"),
        ({"url": f"{url}/{CANARY}", "routes": ["/garbage"]}, "202"),
        ({"url": url, "routes": ["/garbage"], "path": f"/garbage?key={CANARY}"}, "202"),
    ):
        table = {"name": "garbage", **settings}
        response = request(cluster.nodes[leader].admin, "POST", "/api/consumers", token, table)
        assert response.startswith(status), response
        change = "; path from" if "path" in table else ": url from"
        if status == "202":
            eventually("the change is logged", lambda change=change: change in cluster.log(leader))
    lines = [line for name in cluster.nodes for line in cluster.log(name).splitlines()]
    assert server.notifications
    assert not [*filter(leaks, [*lines, *server.notifications])]


@pytest.mark.usefixtures("ids")
def test_public_text_has_the_code_and_says_how_to_get_the_rest(cluster):
    ready = request(cluster.nodes[cluster.leader()].admin, "GET", "/readyz")
    assert "misplaced: SQS error with status 403; for details, run `crowd status`" in ready


def test_the_admin_token_gives_the_full_text(cluster, ids, capsys):
    error = f"misplaced: {CANARY}: {CANARY} [redacted]"
    assert error in crowd_command(cluster, capsys, "status")
    assert error in crowd_command(cluster, capsys, "consumer", "show", "sqs")
    assert error in crowd_command(cluster, capsys, "why", ids["sqs"])
    assert f"answered 422: {CANARY}" in crowd_command(cluster, capsys, "why", ids["echo"])
    assert f"to http://{CANARY}.example/" in crowd_command(cluster, capsys, "why", ids["redirect"])
    assert "convert: undeliverable: cannot convert" in crowd_command(
        cluster, capsys, "why", ids["convert"]
    )


@pytest.mark.usefixtures("ids")
def test_echoed_secrets_are_stored_nowhere(cluster, capsys):
    letters = crowd_command(cluster, capsys, "dead", "list", "--json")
    assert f"{CANARY} Basic [redacted] [redacted] [redacted]..." in letters
    assert f"{CANARY} Bearer [redacted] [redacted] [redacted]..." in letters
    for path in (cluster.directory / "nodes").rglob("*"):
        if path.is_file():
            stored = path.read_bytes()
            assert not [each for each in SECRETS if each.encode() in stored], path
