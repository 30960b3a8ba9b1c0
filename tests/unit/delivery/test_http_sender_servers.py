"""The HTTP sender against third-party servers: `http.server`, Flask and nginx."""

from __future__ import annotations

import shutil
import socket
import ssl
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import msgspec
import pytest
from flask import Flask, Response, redirect, request, stream_with_context, url_for
from werkzeug.serving import make_server

from crowd.config.codec import decode_consumer
from crowd.delivery.http_sender import HTTPSender
from crowd.delivery.scheduling.outcome import ConsumerResponse, Outcome, outcome_of
from crowd.http.client.request import DeliveryMetadata
from crowd.model.definition import ConsumerDefinition, RetryPolicy, TlsFiles
from crowd.model.message import Message, Position
from crowd.peers.certificates import create_cluster_ca, create_node_certificate

HEADERS = ((b"Host", b"shop.example"), (b"Content-Type", b"application/x-www-form-urlencoded"))
MESSAGE = Message(b"POST", b"/orders", HEADERS, b"sku=17", 1, b"192.0.2.1", b"https")


def attempt(reactor, url, target=b"/orders", *, awaited=False, **fields):
    """Run one attempt and return its result."""
    retry = RetryPolicy(1_000_000, 2.0, 300_000_000, 10**12)
    made = ConsumerDefinition(
        "c", url, None, (), 4, None, 8_000_000, "none", "now", retry, 10**9, "refuse"
    )
    sender = HTTPSender(
        reactor,
        decode_consumer(msgspec.structs.replace(made, **fields)),
        lambda: True,
        lambda _: None,
    )
    metadata = DeliveryMetadata("0123abcd-0000000000000009", Position(9), 1, awaited=awaited)
    answers = []
    sender.attempt(msgspec.structs.replace(MESSAGE, target=target), metadata).addBoth(
        answers.append
    )
    until(reactor, lambda: answers)
    sender.close()
    return answers[0]


def until(reactor, condition):
    """Run the reactor until `condition` is true."""
    end_s = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < end_s, "it did not happen"
        reactor.iterate(0.02)


@pytest.fixture
def serving():
    """Return a function that runs a server in a thread until the test ends."""
    servers = []

    def serve(server):
        servers.append(server)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        return server.server_port

    yield serve
    for server in servers:
        server.shutdown()
        server.server_close()


class Plain(BaseHTTPRequestHandler):
    """Responds like the `http.server` examples: HTTP/1.0 without Content-Length."""

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.got.append(self.path)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"stored")

    def log_message(self, *_):
        pass


@pytest.mark.parametrize("is_awaited", [False, True])
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_stdlib_http10_server_response_is_delivered(reactor, serving, tmp_path, scheme, is_awaited):
    """Over TLS it closes without close_notify, so the body may be truncated."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), Plain)
    server.got = []
    proof = tls_settings_for(server, scheme, tmp_path)
    url = f"{scheme}://127.0.0.1:{serving(server)}"
    answer = attempt(reactor, url, proof=proof, awaited=is_awaited)
    assert answer.status == 200
    assert (answer.headers_and_body is not None) == (is_awaited and scheme == "http")
    assert server.got == ["/orders"]


def tls_settings_for(server, scheme, tmp_path):
    """Enable TLS on `server` for https; return the client's TLS settings."""
    if scheme == "https":
        authority = create_cluster_ca("inside")
        (tmp_path / "ca.pem").write_bytes(authority[0])
        made = create_node_certificate(*authority, "inside", "server", ["127.0.0.1"])
        (tmp_path / "server.pem").write_bytes(b"".join(made))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(tmp_path / "server.pem")
        server.socket = context.wrap_socket(server.socket, server_side=True)
        return TlsFiles(authority=str(tmp_path / "ca.pem"))
    return TlsFiles()


class Steady(Plain):
    """Keeps connections alive and records how each one closes."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def handle(self):
        try:
            super().handle()
        except OSError as error:
            self.server.ends.append(repr(error))
        else:
            self.server.ends.append("in good order")


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_idle_connection_is_closed_without_a_reset(reactor, serving, tmp_path, scheme):
    """A reset would put an error in the server's log every few seconds."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), Steady)
    server.ends = []
    proof = tls_settings_for(server, scheme, tmp_path)
    assert attempt(reactor, f"{scheme}://127.0.0.1:{serving(server)}", proof=proof).status == 200
    until(reactor, lambda: server.ends)
    assert server.ends == ["in good order"]


def shop(stored, received=None):
    """Return a typical Flask shop application."""
    app = Flask("shop")

    @app.post("/orders")
    def order():
        stored.append(request.form["sku"])
        return redirect(url_for("thanks", _external="absolute" in request.args))

    @app.get("/thanks")
    def thanks():
        return "Thank you"

    @app.post("/account/orders")
    def account():
        return redirect("/login?next=/account/orders")

    @app.post("/import")
    def work():
        def lines():
            yield "reading\n"
            received.wait(20)
            yield "storing\n"
            stored.append(request.form["sku"])
            yield "done\n"

        return Response(stream_with_context(lines()), mimetype="text/plain")

    return app


@pytest.mark.parametrize(
    ("target", "leads_to", "is_done"),
    [
        (b"/orders", "/thanks", True),
        (b"/orders?absolute", "/thanks", True),
        (b"/account/orders", "/login", False),
    ],
)
def test_flask_redirects_are_classified(reactor, serving, target, leads_to, is_done):
    """The thank-you page means that the order is stored; the login page means it is not."""
    stored = []
    url = f"http://127.0.0.1:{serving(make_server('127.0.0.1', 0, shop(stored), threaded=True))}"
    answer = attempt(reactor, url, target)
    assert (answer.status, answer.redirect.url, not answer.redirect.reason) == (
        302,
        url + leads_to,
        is_done,
    )
    assert stored == (["17"] if is_done else [])


def test_connection_stays_open_while_the_response_streams(reactor, serving):
    """The message counts as delivered at once, but the server's work must not be cut off."""
    stored, received = [], threading.Event()
    server = make_server("127.0.0.1", 0, shop(stored, received), threaded=True)
    assert attempt(reactor, f"http://127.0.0.1:{serving(server)}", b"/import") == ConsumerResponse(
        200
    )
    assert stored == []
    received.set()
    until(reactor, lambda: stored)


NGINX = """
daemon off; pid {0}/pid; error_log {0}/errors;
events {{}}
http {{
    access_log off; client_body_temp_path {0}/a; proxy_temp_path {0}/b; fastcgi_temp_path {0}/c;
    uwsgi_temp_path {0}/d; scgi_temp_path {0}/e;
    server {{
        listen 127.0.0.1:{1};
        location /stored {{ return 200 stored; }}
        location /thanks {{ return 303 /welcome; }}
        location /tls {{ return 302 https://$host$request_uri; }}
        location /moved {{ return 301 /there; }}
        location /cut {{ proxy_pass http://127.0.0.1:{2}; }}
    }}
}}
"""


@pytest.fixture
def nginx(tmp_path):
    """Start nginx and return its URL; the upstream behind /cut truncates its responses."""
    program = shutil.which("nginx", path="/usr/sbin:/usr/local/sbin:/usr/bin:/usr/local/bin")
    if program is None:
        pytest.skip("nginx is not installed")
    application = socket.create_server(("127.0.0.1", 0))

    def break_off():
        while True:
            try:
                connection, _ = application.accept()
            except OSError:
                return
            with connection:
                connection.recv(65_536)
                connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nstored")

    threading.Thread(target=break_off, daemon=True).start()
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    configuration = tmp_path / "nginx.conf"
    configuration.write_text(NGINX.format(tmp_path, port, application.getsockname()[1]))
    running = subprocess.Popen([program, "-p", tmp_path, "-e", "errors", "-c", configuration])
    end_s = time.monotonic() + 20
    while socket.socket().connect_ex(("127.0.0.1", port)):
        assert running.poll() is None, "nginx did not start"
        assert time.monotonic() < end_s, "nginx does not listen"
        time.sleep(0.02)
    yield f"http://127.0.0.1:{port}"
    running.terminate()
    running.wait()
    application.shutdown(socket.SHUT_RDWR)
    application.close()


@pytest.mark.parametrize(
    ("target", "status", "is_delivered"),
    [
        (b"/stored", 200, True),
        (b"/cut", 200, True),
        (b"/thanks", 303, True),
        (b"/tls", 302, False),
        (b"/moved", 301, False),
    ],
)
def test_nginx_responses_are_classified(reactor, nginx, target, status, is_delivered):
    """The 302 to https is not a delivery, although it leads to the same host."""
    answer = attempt(reactor, nginx, target)
    assert answer.status == status
    assert (outcome_of(answer) is Outcome.DELIVERED) == is_delivered
