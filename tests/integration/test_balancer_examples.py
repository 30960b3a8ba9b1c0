"""The documented nginx and HAProxy configurations carry WebSockets, event streams and uploads.

Their timeouts, and the API's silences, are divided by `SPEEDUP`.
"""

from __future__ import annotations

import re
import shutil
import socket
import subprocess
import threading
import time
from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.integration.cluster import eventually, free_ports
from tests.integration.single_node import Single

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
        names = [
            name for name in self.headers if re.search("forwarded|real-ip", name, re.IGNORECASE)
        ]
        received = " ".join(value for name in names for value in self.headers.get_all(name))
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


@pytest.fixture(params=["nginx", "HAProxy with the PROXY protocol", "one-cluster.cfg"])
def port(request, node, tmp_path):
    port = free_ports(1)
    if request.param == "nginx":
        command, text = nginx(tmp_path, port, node)
    elif request.param.endswith(".cfg"):
        command, text = haproxy((ROOT / "cluster/haproxy" / request.param).read_text(), port, node)
    else:
        command, text = haproxy(next(each for each in BLOCKS if "frontend" in each), port, node)
    if shutil.which(command[0]) is None:
        pytest.skip(f"{command[0]} is not installed")
    (tmp_path / "conf").write_text(speed_up(text))

    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([*command, tmp_path / "conf"]) as balancer:
        try:
            eventually("the balancer", lambda: balancer.poll() is not None or listens())
            yield port
        finally:
            balancer.kill()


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


@pytest.mark.parametrize("port", ["one-cluster.cfg"], indirect=True)
def test_api_gets_the_clients_address_and_no_forged_header(port):
    names = (
        "X-Forwarded-For",
        "X-Real-IP",
        "X-Forwarded-Host",
        "X-Forwarded-Prefix",
        "SCRIPT_NAME",
    )
    forged = dict.fromkeys(names, "192.0.2.9") | {"Forwarded": "for=192.0.2.9"}
    with closing(HTTPConnection("127.0.0.1", port, 30, ("127.0.0.7", 0))) as client:
        client.request("PUT", "/api", headers=forged)
        received = client.getresponse().headers["Received"]
    assert "127.0.0.7" in received
    assert "192.0.2.9" not in received
