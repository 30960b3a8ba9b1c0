"""Writes on connections of their own resume a verified TLS session, against a real server."""

from __future__ import annotations

import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from crowd.http.client.duplex import UnstoredRequestExchange
from crowd.http.client.tls import RELOAD_CHECK_S
from crowd.http.client.tls_sessions import SESSION_AGE_MAX_S
from crowd.model.definition import RouteDefinition, TlsFiles
from crowd.model.errors import AttemptFailedError
from crowd.peers.certificates import create_cluster_ca, create_node_certificate
from crowd.producers.proxy.upstream import UpstreamRegistry
from tests.unit.delivery.conftest import reactor  # noqa: F401  a fixture
from tests.unit.delivery.test_http_sender_servers import MESSAGE, until


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.resumed.append(self.connection.session_reused)
        self.server.clients.append(self.connection.getpeercert(binary_form=True))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


class API(HTTPServer):
    """An HTTPS server that requires a client certificate, and the upstream that calls it."""

    hangs_up = 0
    """How many further connections are closed in place of a handshake."""

    def __init__(self, reactor, directory, version):  # noqa: F811
        super().__init__(("127.0.0.1", 0), Handler)
        self.resumed, self.clients, self.skipped_s = [], [], 0.0
        self._reactor, self._directory, self._version = reactor, directory, version
        self._authority = create_cluster_ca("inside")
        (directory / "ca.pem").write_bytes(self._authority[0])
        self.restart()
        client = str(self.issue("client", "127.0.0.1"))
        reactor.seconds = lambda: time.monotonic() + self.skipped_s
        self.upstream = UpstreamRegistry(reactor, 9, b"node").get_or_create(
            RouteDefinition(
                "/a", (), "proxy", f"https://127.0.0.1:{self.server_port}",
                proof=TlsFiles(str(directory / "ca.pem"), client, client),
            )
        )  # fmt: skip

    def issue(self, name, address):
        path = self._directory / f"{name}.pem"
        pair = create_node_certificate(*self._authority, "inside", name, [address])
        path.write_bytes(b"".join(pair))
        return path

    def replace_authority(self):
        """Move the server, the client and their common CA file to a new CA."""
        self._authority = create_cluster_ca("inside")
        (self._directory / "ca.pem").write_bytes(self._authority[0])
        self.issue("client", "127.0.0.1")
        self.restart()

    def restart(self, address="127.0.0.1"):
        """Forget all sessions, and present a certificate for `address`."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.maximum_version, context.verify_mode = self._version, ssl.CERT_REQUIRED
        context.load_verify_locations(self._directory / "ca.pem")
        context.load_cert_chain(self.issue("server", address))
        self._context = context

    def get_request(self):
        sock, address = super().get_request()
        if self.hangs_up:
            self.hangs_up -= 1
            sock.close()
            raise ConnectionAbortedError
        return self._context.wrap_socket(sock, server_side=True), address

    def write(self):
        """Send one unrepeatable request; return its status or error."""
        results = []
        sent = self.upstream.send_request(MESSAGE, [b"node"], None, b"", UnstoredRequestExchange)
        sent.addCallbacks(lambda response: response.code, lambda failure: failure.value)
        sent.addBoth(results.append)
        until(self._reactor, lambda: results)
        self._reactor.iterate(0)  # the connection closes
        return results[0]


@pytest.fixture(params=[ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=["1.2", "1.3"])
def api(request, reactor, tmp_path):  # noqa: F811
    server = API(reactor, tmp_path, request.param)
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    assert server.write() == 204
    yield server
    server.shutdown()
    server.server_close()


def test_later_connections_resume_the_session_and_keep_the_client_identity(api):
    assert (api.write(), api.write()) == (204, 204)
    assert api.resumed == [False, True, True]
    assert len(set(api.clients)) == 1


def test_resuming_does_not_extend_the_life_of_a_session(api):
    for _ in range(2):
        api.skipped_s += SESSION_AGE_MAX_S * 0.6
        assert api.write() == 204
    assert api.resumed == [False, True, False]


def test_server_that_lacks_the_session_is_verified_again(api):
    api.restart("192.0.2.1")
    error = api.write()
    assert isinstance(error, AttemptFailedError)
    assert "not valid for 127.0.0.1" in error.detail
    api.restart()
    assert (api.write(), api.write()) == (204, 204)
    assert api.resumed == [False, False, True]


def test_reloaded_client_certificate_ends_the_session(api):
    api.skipped_s += RELOAD_CHECK_S - 10
    assert api.write() == 204
    api.issue("client", "127.0.0.1")
    api.skipped_s += 10
    assert api.write() == 204
    assert api.resumed == [False, False, False]
    assert api.clients[2] != api.clients[1]


def test_replaced_files_are_read_as_soon_as_a_handshake_fails(api):
    api.replace_authority()
    assert isinstance(api.write(), AttemptFailedError)
    assert api.write() == 204


def test_failed_resumption_is_followed_by_a_full_handshake(api):
    api.hangs_up = 1
    assert (api.write(), api.write()) == (204, 204)
    assert api.resumed == [False, False, False]
    assert api.upstream.pool.balancer.only_instance.failures == 0


def test_handshake_is_repeated_only_once(api):
    api.hangs_up = 3
    assert isinstance(api.write(), AttemptFailedError)
    assert api.hangs_up == 1
