"""The cluster's shared admin token: its sources, the node's check, and the command line's choice."""

from __future__ import annotations

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from twisted.web.test.requesthelper import DummyRequest

from crowd.admin.auth import AdminAuth
from crowd.admin.shared_token import read_shared_token
from crowd.cli import main
from crowd.cli.admin_client import AdminEndpoint, AdminResponseError, discover_endpoints
from crowd.config.loader import from_text
from crowd.model.errors import ConfigurationError

OWN = "5e" * 32
SHARED = "q+7/Zx" * 7 + "a="


@pytest.fixture(autouse=True)
def _clean_environment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("CROWD_ADMIN", raising=False)
    monkeypatch.delenv("CROWD_TOKEN_FILE", raising=False)


def accepts(auth, token):
    request = DummyRequest([b""])
    request.requestHeaders.setRawHeaders(b"Authorization", [f"Bearer {token}"])
    return auth.is_authenticated(request)


def test_node_accepts_the_shared_token_beside_its_own():
    auth = AdminAuth(OWN)
    assert [accepts(auth, each) for each in (OWN, SHARED, "")] == [True, False, False]
    assert auth.rotate_shared_token(SHARED)
    assert [accepts(auth, each) for each in (OWN, SHARED, "")] == [True, True, False]
    assert auth.rotate_shared_token("x" * 32)
    assert [accepts(auth, each) for each in (OWN, SHARED)] == [True, False]


@pytest.mark.parametrize(
    ("written", "loaded"),
    [("file:t", "file:/etc/crowd/t"), ("file:/run/t", "file:/run/t"), ("env:T", "env:T")],
)
def test_relative_path_is_resolved_against_the_files_directory(written, loaded):
    text = f'node.admin_token = "{written}"'
    assert from_text(text, "f", "/etc/crowd").node.admin_token == loaded


@pytest.mark.parametrize("written", [OWN, "file:", ""])
def test_literal_token_is_rejected_without_printing_it(written):
    with pytest.raises(ConfigurationError, match=r"node\.admin_token") as raised:
        from_text(f'node.admin_token = "{written}"', "f")
    assert OWN not in str(raised.value)


@pytest.mark.parametrize("value", [None, "", "hunter2", "hunter2 " * 8, "hunter2é" * 8])
def test_missing_or_weak_token_is_an_error_that_does_not_reveal_it(value):
    with pytest.raises(ConfigurationError, match="env:T: cannot load the token") as raised:
        read_shared_token("env:T", lambda _: value)
    assert "hunter2" not in str(raised.value)


def test_commands_use_the_generated_token_for_every_node():
    assert main(["init", "x", "--single-file"]) == 0
    file = Path("x/admin.token")
    assert file.stat().st_mode & 0o777 == 0o600
    tokens = [each.read_token() for each in discover_endpoints(None, "x", None)]
    assert tokens == [file.read_text().strip()] * 3


def test_token_file_of_the_flag_or_the_environment_replaces_a_missing_shared_token(monkeypatch):
    assert main(["init", "x", "--single-file"]) == 0
    Path("x/admin.token").unlink()
    with pytest.raises(ConfigurationError, match=r"admin\.token: cannot load"):
        discover_endpoints(None, "x", None)[0].read_token()
    Path("t").write_text(f"{SHARED}\n")
    assert {each.read_token() for each in discover_endpoints(None, "x", "t")} == {SHARED}
    monkeypatch.setenv("CROWD_TOKEN_FILE", "t")
    assert {each.read_token() for each in discover_endpoints(None, "x", None)} == {SHARED}


class OlderNode(BaseHTTPRequestHandler):
    """Accepts only its own token, and echoes the request's body."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200 if self.headers["Authorization"] == f"Bearer {OWN}" else 401)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def test_command_falls_back_to_the_own_token_of_a_node_that_rejects_the_shared_one(monkeypatch):
    monkeypatch.setenv("T", SHARED)
    with HTTPServer(("127.0.0.1", 0), OlderNode) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        endpoint = AdminEndpoint(url, Path("own"), shared_token="env:T")
        with pytest.raises(AdminResponseError, match="401"):
            endpoint.request("POST", "/", {"n": 1}, token=endpoint.read_token())
        Path("own").write_text(OWN)
        assert endpoint.request("POST", "/", {"n": 1}, token=endpoint.read_token()) == {"n": 1}
        server.shutdown()


@pytest.mark.parametrize(
    ("version", "error"), [("0.2.0", "c runs an older version of crowd"), ("0.4.0", ": 401$")]
)
def test_rejection_of_the_shared_token_names_an_outdated_node(version, error):
    class Node(OlderNode):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b'{"name": "c", "version": "%s"}' % version.encode())

    with HTTPServer(("127.0.0.1", 0), Node) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        endpoint = AdminEndpoint(f"http://127.0.0.1:{server.server_port}", None, None, "env:T")
        with pytest.raises(AdminResponseError, match=error):
            endpoint.request("POST", "/", {"n": 1}, token=SHARED)
        server.shutdown()
