"""The documented load balancers pass on no forged header.

nginx and HAProxy also carry WebSockets, event streams and uploads. Their timeouts, and the API's
silences, are divided by `SPEEDUP`.
"""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import threading
import time
from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from crowd.http.server.headers import _PROXY_ONLY_NAMES
from tests.integration.cluster import eventually, free_ports, listens
from tests.integration.single_node import Single
from tests.integration.test_behind_others import caddy, traefik

ROOT = Path(__file__).parents[2]
BLOCKS = (ROOT / "docs/operate/load-balancers.md").read_text("utf-8").split("```")[1::2]
SPEEDUP = 20
SILENCE_S = 35 / SPEEDUP
UPLOAD_BYTES = 20_000_000
FRAME = b"\x81\x02hi"


class API(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    first_event_received = threading.Event()

    def do_GET(self):
        self.close_connection = True
        if self.headers["Upgrade"] == "websocket":
            self.send_head(101, Upgrade="websocket", Connection="Upgrade", **ACCEPT)
            time.sleep(SILENCE_S)
            self.wfile.write(FRAME)
            return
        self.send_head(200, **{"Content-Type": "text/event-stream", "Connection": "close"})
        self.wfile.write(b"data: 1\n\n")
        if self.first_event_received.wait(10):  # a buffering proxy withholds it
            time.sleep(SILENCE_S)
            self.wfile.write(b"data: 2\n\n")

    def do_PUT(self):
        received = " | ".join(map(": ".join, self.headers.items()))
        self.send_head(200, **{"Content-Length": 0, "Received": received})

    def do_POST(self):
        size = len(self.rfile.read(int(self.headers["Content-Length"])))
        time.sleep(SILENCE_S)
        self.send_head(201, **{"Content-Length": 0, "Received": size})

    def send_head(self, status, **headers):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, str(value))
        self.end_headers()

    def log_message(self, *_):
        pass


# The example of RFC 6455, 1.3.
KEY, ACCEPT = "dGhlIHNhbXBsZSBub25jZQ==", {"Sec-WebSocket-Accept": "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with ThreadingHTTPServer(("127.0.0.1", 0), API) as api:
        threading.Thread(target=api.serve_forever, daemon=True).start()
        route = f'path = "/api"\nstore = false\nupstream = "http://127.0.0.1:{api.server_port}"'
        listeners = 'listen = ["127.0.0.1:PORT", "haproxy:127.0.0.1:NEXT"]\nbalancers = ["127.0.0.0/8"]\ntrusted_proxies = ["127.0.0.1"]'
        with closing(
            Single(tmp_path_factory.mktemp("node"), listeners, f"[[route]]\n{route}")
        ) as made:
            yield made
        api.shutdown()


def speed_up(text):
    pattern = r"(timeout (?:client|server)|proxy_(?:read|send)_timeout) (\d+)s"
    return re.sub(pattern, lambda match: f"{match[1]} {int(match[2]) * 1000 // SPEEDUP}ms", text)


def nginx(directory, port, node):
    (block,) = (each for each in BLOCKS if "proxy_pass http://" in each)
    outside, location = block.split("location ")
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    text = f"""
        daemon off; master_process off; pid {directory}/pid; events {{}}
        http {{
            access_log off; {" ".join(f"{kind}_temp_path {directory}/{kind};" for kind in kinds)}
            upstream crowd {{ server 127.0.0.1:{node.port}; }}
            {outside}
            server {{ listen 127.0.0.1:{port}; location {location} }}
        }}"""
    return ["nginx", "-e", "stderr", "-c"], text


def haproxy(text, port, node):
    text = re.sub(r"bind :.*", f"bind 127.0.0.1:{port}", text)
    text = re.sub(r"10\.0\.0\.\d+:2110", f"127.0.0.1:{node.port + 1}", text)
    text = re.sub(r"10\.0\.0\.\d+:21\d4", f"127.0.0.1:{node.port}", text)
    return ["haproxy", "-db", "-f"], re.sub(r"port 21\d6", f"port {node.port + 2}", text)


def command_for(name, directory, port, node):
    """Write the configuration of an example, and return the command that runs it."""
    if arguments := {"Caddy": caddy, "Traefik": traefik}.get(name):
        return [name.lower(), *arguments(directory, node, port)]
    if name == "nginx":
        command, text = nginx(directory, port, node)
    elif name.endswith(".cfg"):
        command, text = haproxy((ROOT / "cluster/haproxy" / name).read_text(), port, node)
    else:
        command, text = haproxy(next(each for each in BLOCKS if "frontend" in each), port, node)
    (directory / "conf").write_text(speed_up(text))
    return [*command, directory / "conf"]


STREAMING = ["nginx", "HAProxy with the PROXY protocol", "one-cluster.cfg"]


@pytest.fixture(params=STREAMING)
def balancer(request, node, tmp_path):
    port = free_ports(1)
    command = command_for(request.param, tmp_path, port, node)
    if shutil.which(command[0]) is None:
        pytest.skip(f"{command[0]} is not installed")

    with subprocess.Popen(command, cwd=tmp_path) as process:
        try:
            eventually("the balancer", lambda: process.poll() is not None or listens(port))
            yield process, port
        finally:
            process.kill()


@pytest.fixture
def port(balancer):
    return balancer[1]


@pytest.mark.parametrize("balancer", [*STREAMING[1:], "several-clusters.cfg"], indirect=True)
def test_reloaded_haproxy_serves_one_more_request_on_an_idle_connection(balancer):
    process, port = balancer
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as client:

        def put():
            client.request("PUT", "/api")
            with client.getresponse() as response:
                return response.status, response.will_close

        assert put() == (200, False)
        process.send_signal(signal.SIGUSR1)  # as its successor does
        eventually("the closed listener", lambda: not listens(port))
        assert put() == (200, True)


@pytest.mark.skipif(shutil.which("haproxy") is None, reason="haproxy is not installed")
@pytest.mark.parametrize("names", [["one-cluster", "https"], ["several-clusters"]])
def test_haproxy_files_cause_no_warning(names, tmp_path):
    texts = ((ROOT / f"cluster/haproxy/{each}.cfg").read_text() for each in names)
    (tmp_path / "conf").write_text("".join(texts))
    assert subprocess.call(["haproxy", "-dW", "-c", "-f", tmp_path / "conf"]) == 0


def test_quiet_websocket_event_stream_and_large_slow_upload_pass(port):
    def connect():
        return closing(HTTPConnection("127.0.0.1", port, timeout=30))

    API.first_event_received.clear()
    with connect() as tunnel, connect() as events, connect() as upload:
        upgrade = {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Version": "13"}
        tunnel.request("GET", "/api", headers=upgrade | {"Sec-WebSocket-Key": KEY})
        switched = tunnel.getresponse()
        assert switched.status == 101
        events.request("GET", "/api")
        stream = events.getresponse()
        assert stream.readline() == b"data: 1\n"
        API.first_event_received.set()
        upload.request("POST", "/api", bytes(UPLOAD_BYTES))
        uploaded = upload.getresponse()
        assert (uploaded.status, uploaded.headers["Received"]) == (201, str(UPLOAD_BYTES))
        assert stream.read() == b"\ndata: 2\n\n"
        assert switched.fp.read(len(FRAME)) == FRAME


def proxy_only_names():
    """Return the headers that crowd accepts only from a trusted proxy."""
    names = []
    for branch in _PROXY_ONLY_NAMES.pattern.decode().removesuffix(r"\Z").split(r"\Z|"):
        start, _, ends = branch.removesuffix(")").partition("(?:")
        names += [start + end for end in ends.split("|")]
    assert all(_PROXY_ONLY_NAMES.match(name.encode()) for name in names)
    return names


@pytest.mark.parametrize(
    "balancer", [*STREAMING, "several-clusters.cfg", "Caddy", "Traefik"], indirect=True
)
def test_api_gets_the_clients_address_and_no_forged_header(port):
    forged = dict.fromkeys(["x-forwarded-for", *proxy_only_names()], "192.0.2.9")
    headers = forged | {"forwarded": "for=192.0.2.9", "Host": "crowd.example"}
    responses = []

    def is_proxied():
        with closing(HTTPConnection("127.0.0.1", port, 30, ("127.0.0.7", 0))) as client:
            client.request("PUT", "/api", headers=headers)
            responses.append(client.getresponse())
        return responses[-1].status == 200

    eventually("the balancer's routes", is_proxied)
    received = responses[-1].headers["Received"].split(" | ")
    assert any("127.0.0.7" in each for each in received)
    assert [each for each in received if "192.0.2.9" in each] == []
