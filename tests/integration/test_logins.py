"""NTLM, which authenticates connections, through a real node with curl as the client."""

from __future__ import annotations

import shutil
import subprocess
import threading
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.integration.single_node import Single

# MS-NLMP 2.2.1.2: a challenge with no target name and the Unicode and NTLM flags.
CHALLENGE = "TlRMTVNTUAACAAAAAAAAADAAAAABAggAASNFZ4mrze8AAAAAAAAAAAAAAAAwAAAA"


class Intranet(BaseHTTPRequestHandler):
    """Responds with the authenticated user's name. There is one instance per connection."""

    protocol_version = "HTTP/1.1"
    user, is_challenged = "nobody", False

    def do_GET(self):
        scheme, _, token = self.headers.get("Authorization", "").partition(" ")
        # An AUTHENTICATE message in reply to the challenge.
        if self.is_challenged and token.startswith("TlRMTVNTUAAD"):
            self.user = "ann"
        self.is_challenged = scheme == "NTLM" and self.user == "nobody"
        self.send_response(401 if self.user == "nobody" else 200)
        if self.user == "nobody":
            self.send_header(
                "WWW-Authenticate", f"NTLM {CHALLENGE}" if self.is_challenged else "NTLM"
            )
        self.send_header("Content-Length", str(len(self.user)))
        self.end_headers()
        self.wfile.write(self.user.encode())

    def log_message(self, format, *args):  # noqa: A002  http.server's name
        """Suppress request logging."""


@pytest.fixture
def intranet():
    server = ThreadingHTTPServer(("127.0.0.1", 0), Intranet)
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}"
    server.shutdown()
    thread.join()
    server.server_close()


def read(connection):
    connection.request("GET", "/me")
    response = connection.getresponse()
    return response.status, response.read()


def test_ntlm_login_is_not_shared_with_other_clients(tmp_path, intranet):
    """The login works as it would directly. Other clients stay anonymous before and after."""
    program = shutil.which("curl")
    if program is None or " NTLM" not in subprocess.check_output([program, "-V"], text=True):
        pytest.skip("no curl with NTLM is installed")
    node = Single(
        tmp_path,
        'http = ["tcp:PORT:interface=127.0.0.1"]',
        f'[[route]]\npath = "/me"\nreads = "proxy"\nupstream = "{intranet}"',
    )
    try:
        others = HTTPConnection("127.0.0.1", node.port, timeout=60)
        assert read(others) == (401, b"nobody")
        url = f"http://127.0.0.1:{node.port}/me"
        command = [program, "-sS", "--noproxy", "*", "--ntlm", "-u", "ann:secret", url, url]
        assert subprocess.check_output(command, timeout=60) == b"annann"
        for _ in range(5):
            assert read(others) == (401, b"nobody")
        others.close()
    finally:
        node.close()
