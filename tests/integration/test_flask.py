"""An unmodified Flask consumer receives the same requests through crowd as it does directly."""

from __future__ import annotations

import json
import socket
import threading
from datetime import UTC, datetime

import pytest
from flask import Flask, request, url_for
from standardwebhooks import Webhook, WebhookVerificationError
from werkzeug.middleware.proxy_fix import ProxyFix
from werkzeug.serving import make_server

from tests.integration.applications import Recorder
from tests.integration.cluster import Nodes, eventually

SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
ADDED = {
    b"crowd-message-id", b"crowd-position", b"crowd-attempt", b"crowd-accepted-at",
    b"x-forwarded-for", b"x-forwarded-host", b"x-forwarded-proto", b"forwarded", b"via",
    b"x-crowd-trace", b"crowd-definition",
}  # fmt: skip


def make_app(seen):
    """Return an ordinary application whose views record their requests in `seen`."""
    app = Flask("orders")

    @app.route("/hooks", methods=["POST"])
    def hooks():
        try:
            event = Webhook(SECRET).verify(request.get_data(), dict(request.headers))
        except WebhookVerificationError:
            seen.append("a bad signature")
            return "", 400
        seen.append(event)
        return "", 204

    @app.route("/", defaults={"path": ""}, methods=["POST", "PUT", "PATCH", "DELETE"])
    @app.route("/<path:path>", methods=["POST", "PUT", "PATCH", "DELETE"])
    def anything(path):
        seen.append(
            {
                "method": request.method,
                "path": path,
                "query": request.query_string,
                "arguments": request.args.to_dict(flat=False),
                "form": request.form.to_dict(flat=False),
                "files": {name: file.read() for name, file in request.files.items()},
                "cookies": dict(request.cookies),
                "type": request.content_type,
                "json": request.get_json(silent=True),
                "user": request.authorization and request.authorization.username,
                "body": request.get_data(),
            }
        )
        return {"took": path}, 201

    @app.route("/moved", methods=["POST"])
    def moved():
        seen.append((url_for("anything", path="home", _external=True), request.remote_addr))
        return "", 204

    app.wsgi_app = ProxyFix(app.wsgi_app, x_for=1, x_proto=1, x_host=1, x_port=1, x_prefix=1)
    return app


class Deployment:
    """The application behind a recorder, and one node in front of it."""

    def __init__(self, directory):
        self.seen = []
        self._server = make_server("127.0.0.1", 0, make_app(self.seen), threaded=True)
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        self.recorder = Recorder(self._server.port)
        self.nodes = Nodes(directory, size=1, upstream=f"http://127.0.0.1:{self.recorder.port}")
        (node,) = self.nodes.nodes.values()
        self.crowd_port = int(node.http.rpartition(":")[2])

    def close(self):
        self.nodes.close()
        self.recorder.close()
        self._server.shutdown()
        self._server.server_close()

    def post(self, port, raw):
        """Send raw bytes and return the response status."""
        with socket.create_connection(("127.0.0.1", port), 60) as producer:
            producer.sendall(raw)
            return int(producer.recv(65_536).split()[1])

    def send_direct_and_proxied(self, raw):
        """Return the raw request and the application's view of it, sent directly and via crowd."""
        found = []
        # A conditional request waits for the application's response.
        accepted = 201 if b"If-Match" in raw else 200
        for port, status in ((self.recorder.port, None), (self.crowd_port, accepted)):
            count, views = len(self.recorder.requests), len(self.seen)
            got = self.post(port, raw.replace(b"HOST", b"127.0.0.1:%d" % port))
            assert status in (None, got)
            eventually("a request", lambda count=count: len(self.recorder.requests) > count)
            assert len(self.recorder.requests) == count + 1
            assert len(self.seen) == views + 1
            found.append((self.recorder.requests[-1], self.seen[-1]))
        return found


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    made = Deployment(tmp_path_factory.mktemp("flask"))
    yield made
    made.close()


def strip_added_headers(raw, port):
    """Check Host, then return the raw request without it and without the headers crowd adds."""
    head, _, body = raw.partition(b"\r\n\r\n")
    lines = head.split(b"\r\n")
    names = [line.partition(b":")[0].lower() for line in lines]
    assert lines[names.index(b"host")] == b"Host: 127.0.0.1:%d" % port
    kept = [
        line
        for line, name in zip(lines, names, strict=True)
        if name != b"host" and name not in ADDED
    ]
    return b"\r\n".join(kept) + b"\r\n\r\n" + body


def raw(line, headers, body=b""):
    """Build a raw request."""
    head = [line + b" HTTP/1.1", b"Host: HOST", *headers]
    if body:
        head.append(b"Content-Length: %d" % len(body))
    return b"\r\n".join(head) + b"\r\n\r\n" + body


FORM = (
    b'--x1\r\nContent-Disposition: form-data; name="who"\r\n\r\nJos\xc3\xa9\r\n'
    b'--x1\r\nContent-Disposition: form-data; name="photo"; filename="a.bin"\r\n'
    b"Content-Type: application/octet-stream\r\n\r\n" + bytes(range(256)) + b"\r\n--x1--\r\n"
)


@pytest.mark.parametrize(
    "sent",
    [
        raw(
            b"POST /leads?shop=a23m07b23&shop=2",
            (b"User-Agent: curl/8.5.0", b"Accept: */*", b"Content-Type: application/json"),
            b'{"name": "Jos\xc3\xa9", "n": 1.50}',
        ),
        raw(
            b"PUT /caf%C3%A9/a%2fb/c/../d;p=1?q=%20+&&x=[1]|{}&empty=",
            (b"x-lower: 1", b"X-UPPER: 2", b"X-Twice: a", b"Accept-Encoding: br;q=1.0, gzip",
             b"X-Twice: b", b"X-Latin: \xe9\xff", b"X-Empty: ", b"Authorization: Basic dTpw"),
            b"plain",
        ),
        raw(
            b"PATCH /form",
            (b"content-type: application/x-www-form-urlencoded", b'Cookie: a=1; b="2"'),
            b"a=1&a=2&b=%26+%C3%A9",
        ),
        raw(b"POST /upload", (b"Content-Type: multipart/form-data; boundary=x1",), FORM),
        raw(b"POST /gzip", (b"Content-Encoding: gzip", b"Content-Type: x/y"), b"\x1f\x8b\x08\x00"),
        raw(b"POST /large", (b"Content-Type: application/octet-stream",), bytes(range(256)) * 2_000),
        raw(b"POST /empty", (b"Content-Length: 0", b"X-A: b")),
        raw(b"DELETE /orders/7", (b"Content-Length: 0", b'If-Match: "x"')),
    ],
    ids=lambda sent: sent.split(b"?")[0].split()[1].decode(),
)  # fmt: skip
def test_i9_delivered_request_equals_direct_request(deployment, sent):
    """I9: the bytes are equal except for Host and added headers, and the views see the same."""
    (direct, saw_directly), (delivered, saw_delivered) = deployment.send_direct_and_proxied(sent)
    assert strip_added_headers(delivered, deployment.recorder.port) == strip_added_headers(
        direct, deployment.recorder.port
    )
    assert saw_delivered == saw_directly


def test_i9_chunked_body_is_delivered_unchanged(deployment):
    """Framing is hop-by-hop: the same body is delivered with a Content-Length."""
    chunked = b"5\r\nhello\r\n6\r\n world\r\n0\r\n\r\n"
    headers = (b"Content-Type: text/plain", b"Transfer-Encoding: chunked")
    (_, saw_directly), (delivered, saw_delivered) = deployment.send_direct_and_proxied(
        raw(b"POST /chunks", headers) + chunked
    )
    assert saw_delivered == saw_directly
    assert saw_delivered["body"] == b"hello world"
    assert b"\r\nContent-Length: 11\r\n" in delivered


def test_only_documented_headers_are_added(deployment):
    """The added headers follow the producer's own."""
    _, (delivered, _) = deployment.send_direct_and_proxied(
        raw(b"POST /x", (b"X-A: b", b"Content-Length: 0"))
    )
    lines = delivered.partition(b"\r\n\r\n")[0].split(b"\r\n")
    assert lines[2:4] == [b"X-A: b", b"Content-Length: 0"]
    assert {line.partition(b":")[0].lower() for line in lines[4:]} == ADDED


def test_a_producers_own_signature_still_verifies(deployment):
    """Uses a Standard Webhooks signature."""
    body = json.dumps({"type": "lead.created", "data": {"name": "José"}}).encode()
    now = datetime.now(UTC)
    signature = Webhook(SECRET).sign("msg_1", now, body.decode())
    headers = (
        b"Content-Type: application/json", b"webhook-id: msg_1",
        b"webhook-timestamp: %d" % now.timestamp(), b"webhook-signature: " + signature.encode(),
    )  # fmt: skip
    (direct, saw_directly), (delivered, saw_delivered) = deployment.send_direct_and_proxied(
        raw(b"POST /hooks", headers, body)
    )
    assert saw_directly == saw_delivered == json.loads(body)
    assert strip_added_headers(delivered, deployment.recorder.port) == strip_added_headers(
        direct, deployment.recorder.port
    )


def test_forged_forwarded_headers_do_not_reach_application(deployment):
    """The API trusts crowd, so host, scheme, port, prefix and address must be the real ones."""
    forged = (
        b"X-Forwarded-For: 9.9.9.9", b"X_Forwarded_For: 9.9.9.9", b"X-Forwarded-Proto: https",
        b"X-Forwarded-Host: other.example", b"X_Forwarded_Host: other.example",
        b"X-Forwarded-Port: 666", b"X-Forwarded-Prefix: //other.example", b"Content-Length: 0",
    )  # fmt: skip
    views = len(deployment.seen)
    sent = raw(b"POST /moved", forged).replace(b"HOST", b"shop.example")
    assert deployment.post(deployment.crowd_port, sent) == 200
    eventually("a request", lambda: len(deployment.seen) > views)
    assert deployment.seen[views:] == [("http://shop.example/home", "127.0.0.1")]
