"""TLS for producers on a real node: server certificates, client certificates and renewal."""

from __future__ import annotations

import shutil
import socket
import ssl
import subprocess
from http.client import HTTPSConnection

import pytest

from tests.integration.cluster import eventually
from tests.integration.single_node import Authority, Single, in_own_thread

TLS = """
    [node.tls]
    certificate = "{0}"
    private_key = "{1}"
"""


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path, "ours")


@pytest.fixture
def start(tmp_path):
    nodes = []

    def run(files, more="", workers=0):
        lines = f'http = ["tls:tcp:PORT:interface=127.0.0.1"]\nworkers = {workers}'
        nodes.append(Single(tmp_path, lines, TLS.format(*files) + more))
        return nodes[-1]

    yield run
    for node in nodes:
        node.close()


def context(authority, *client_files):
    made = ssl.create_default_context(cafile=authority.file)
    if client_files:
        made.load_cert_chain(*client_files)
    return made


def connect(node, trust):
    connection = HTTPSConnection("127.0.0.1", node.port, timeout=60, context=trust)
    connection.connect()
    return connection


def post(connection):
    connection.request("POST", "/leads", b"{}")
    answer = connection.getresponse()
    answer.read()
    return answer.status


def served_serial(node, trust):
    """Return the serial number of the certificate presented to a new connection."""
    connection = connect(node, trust)
    serial = connection.sock.getpeercert()["serialNumber"]
    connection.close()
    return serial


def test_a_renewed_certificate_is_used_and_a_bad_one_is_not(tmp_path, authority, start):
    """After SIGHUP, open connections continue and new ones get the new certificate."""
    certificate, key = authority.issue("door", "127.0.0.1")
    node = start((certificate, key))
    trust = context(authority)
    kept = connect(node, trust)
    assert post(kept) == 200
    first = kept.sock.getpeercert()["serialNumber"]
    assert "ok  certificate: expires in 29 days" in node.page("/readyz")[1]

    authority.issue("door", "127.0.0.1", days=7)
    node.reload()
    assert post(kept) == 200, "open connections keep working"
    second = served_serial(node, trust)
    assert second != first
    assert "ok  certificate: WARNING: expires in 6 days" in node.page("/readyz")[1]
    assert "crowd_http_certificate_end_seconds 1." in node.page("/metrics")[1]

    (tmp_path / "door.pem").write_text("junk")
    node.reload()
    assert "found no certificate" in node.log()
    assert served_serial(node, trust) == second
    authority.issue("other", "127.0.0.1")
    shutil.copy(tmp_path / "other.pem", tmp_path / "door.pem")
    node.reload()
    assert "the key does not match the certificate" in node.log()
    authority.issue("door", "127.0.0.1", days=-1)
    node.reload()
    assert "the certificate has expired" in node.log()
    assert served_serial(node, trust) == second
    assert post(kept) == 200
    assert "Traceback" not in node.log()


def test_client_certificate_from_configured_ca_is_required(tmp_path, authority, start):
    """A missing certificate, one from another CA and an expired one are all rejected."""
    clients = Authority(tmp_path, "clients")
    node = start(authority.issue("door", "127.0.0.1"), f'client_authority = "{clients.file}"')
    good = context(authority, *clients.issue("shop-7", "shop-7.test", "spiffe://a.test/shop"))
    connection = connect(node, good)
    assert post(connection) == 200

    def post_with(files):
        return post(connect(node, context(authority, *files)))

    for files in (
        (),
        authority.issue("stranger", "shop-7.test"),
        clients.issue("late", "shop-7.test", days=-1),
    ):
        with pytest.raises((ssl.SSLError, ConnectionError)):
            in_own_thread(post_with, files)
    assert post(connection) == 200


def test_weak_ciphers_are_rejected_and_alpn_selects_http_1_1(authority, start):
    node = start(authority.issue("door", "127.0.0.1"))
    trust = context(authority)
    trust.set_alpn_protocols(["h2", "http/1.1"])
    connection = connect(node, trust)
    assert connection.sock.selected_alpn_protocol() == "http/1.1"
    assert connection.sock.version() == "TLSv1.3"
    with pytest.raises(ssl.SSLCertVerificationError):
        connect(node, ssl.create_default_context())
    older = context(authority)
    older.maximum_version = ssl.TLSVersion.TLSv1_2
    older.set_ciphers("ALL:@SECLEVEL=0")
    old = connect(node, older)
    assert "GCM" in old.sock.cipher()[0] or "CHACHA20" in old.sock.cipher()[0]
    assert post(old) == 200
    weak = context(authority)
    weak.maximum_version = ssl.TLSVersion.TLSv1_2
    weak.set_ciphers("AES128-SHA:ECDHE-ECDSA-AES128-SHA:@SECLEVEL=0")
    with pytest.raises(ssl.SSLError):
        connect(node, weak)
    plain = socket.create_connection(("127.0.0.1", node.port), 60)
    plain.sendall(b"POST /leads HTTP/1.1\r\nHost: a\r\n\r\n")
    assert b"HTTP" not in plain.recv(1000)
    plain.close()


@pytest.mark.parametrize("workers", [0, 1])
def test_stalled_uploads_do_not_block_other_producers(authority, start, workers):
    """Eighty producers each announce 1 MiB, in total over `limits.in_flight`, and send one byte."""
    node = start(authority.issue("door", "127.0.0.1"), workers=workers)
    trust = context(authority)
    slow = [connect(node, trust) for _ in range(80)]
    for each in slow:
        each.putrequest("POST", "/leads")
        each.putheader("Content-Length", str(2**20))
        each.endheaders(b"x")
    other = connect(node, trust)
    other.putrequest("POST", "/leads")
    other.putheader("Content-Length", str(2**20))
    other.endheaders()
    other.send(bytes(2**20))
    assert other.getresponse().status == 200
    for each in slow:
        each.sock.setblocking(False)
        with pytest.raises(ssl.SSLWantReadError):  # neither rejected nor closed
            each.sock.recv(1)
        each.close()


@pytest.mark.skipif(shutil.which("openssl") is None, reason="no openssl on this machine")
def test_openssl_client_verifies_handshake(authority, start):
    """Also checks that a TLS 1.1 handshake fails."""
    node = start(authority.issue("door", "localhost"))
    line = ["openssl", "s_client", "-connect", f"127.0.0.1:{node.port}", "-CAfile", authority.file]
    seen = subprocess.run(
        [*line, "-verify_return_error", "-verify_hostname", "localhost", "-alpn", "h2,http/1.1"],
        input=b"", capture_output=True, timeout=60, check=False,
    )  # fmt: skip
    assert b"Verify return code: 0 (ok)" in seen.stdout
    assert b"ALPN protocol: http/1.1" in seen.stdout
    old = subprocess.run(
        [*line, "-tls1_1"], input=b"", capture_output=True, timeout=60, check=False
    )
    assert b"Cipher is (NONE)" in old.stdout or old.returncode


def test_connection_closes_gracefully_when_its_certificate_expires(tmp_path, authority, start):
    clients = Authority(tmp_path, "clients")
    node = start(authority.issue("door", "127.0.0.1"), f'client_authority = "{clients.file}"')
    lasting, expiring = (
        connect(node, context(authority, *clients.issue("shop", days=days)))
        for days in (1, 10 / 86_400)
    )

    def is_closed():
        assert post(lasting) == post(expiring) == 200
        assert lasting.sock is not None
        return expiring.sock is None

    eventually("Connection: close", is_closed)
    assert "Traceback" not in node.log()


def test_client_may_offer_only_http_10(authority, start):
    trust = context(authority)
    trust.set_alpn_protocols(["http/1.0"])
    assert post(connect(start(authority.issue("door", "127.0.0.1")), trust)) == 200
