"""Rotation of peer certificates, the CA and admin tokens in a running cluster."""

from __future__ import annotations

import hmac
import os
import signal
import socket
import ssl
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest
from cryptography import x509

from crowd.cli import main
from crowd.peers.certificates import create_cluster_ca, create_node_certificate
from tests.integration.cluster import Nodes, eventually, free_ports

RELOADED = "peer certificate reloaded"


@pytest.fixture
def nodes(tmp_path):
    port = free_ports(1) + 5
    made = Nodes(tmp_path, upstream=f"http://127.0.0.1:{port}")
    made.sink(port)
    yield made
    made.close()


def reload(nodes, *names, until=RELOADED):
    """Send SIGHUP to the named nodes and wait until each logs `until`."""
    before = {name: nodes.log(name).count(until) for name in names}
    for name in names:
        os.kill(nodes.nodes[name].pid, signal.SIGHUP)
    for name in names:
        eventually(f"{name} reloads", lambda name=name: nodes.log(name).count(until) > before[name])


def served_serial(nodes, name, files):
    """Connect to the peer port of `name` as node a; return its certificate's serial number."""
    host, port = nodes.nodes[name].peer.split(":")
    context = ssl.create_default_context(cafile=files / "authority.pem")
    context.load_cert_chain(files / "a.pem", files / "a.key")
    context.check_hostname = False
    with (
        socket.create_connection((host, int(port)), 60) as plain,
        context.wrap_socket(plain) as peer,
    ):
        return int(peer.getpeercert()["serialNumber"], 16)


@pytest.mark.alone  # other clusters could delay a heartbeat, which causes an election too
def test_certificate_rotation_under_load_causes_no_election(nodes):
    """The CA changes too: nodes first trust both CAs, then switch to certificates of the new one."""
    files, names = nodes.directory / "nodes", tuple(nodes.nodes)
    leader, term = nodes.leader(), nodes.status()["term"]
    load = nodes.load(rate=100, seconds=8)
    nodes.answered(50)
    old, (new, new_key) = (files / "authority.pem").read_bytes(), create_cluster_ca("crowd")
    (files / "authority.pem").write_bytes(old + new)
    reload(nodes, *names)
    for name in names:
        certificate, key = create_node_certificate(new, new_key, "crowd", name)
        (files / f"{name}.pem").write_bytes(certificate)
        (files / f"{name}.key").write_bytes(key)
    reload(nodes, *names)
    (files / "authority.pem").write_bytes(new)
    reload(nodes, *names)
    for name in names:
        certificate = x509.load_pem_x509_certificate((files / f"{name}.pem").read_bytes())
        assert served_serial(nodes, name, files) == certificate.serial_number

    (files / f"{leader}.key").write_bytes(new_key)
    reload(nodes, leader, until="the key does not match cluster.certificate")
    report = nodes.finish(load)
    assert report["succeeded"] == report["requests"] > 500
    assert (nodes.leader(), nodes.status()["term"]) == (leader, term)
    follower = next(name for name in names if name != leader)
    nodes.term(follower)
    nodes.up()
    assert (nodes.leader(), nodes.status()["term"]) == (leader, term), (
        "the restarted follower rejoins"
    )


def test_deleted_token_is_regenerated_and_old_token_is_rejected(nodes):
    file = nodes.directory / "nodes/a/token"
    old = file.read_text().strip()

    def status(token):
        parts = urlsplit(nodes.nodes["a"].admin)
        connection = HTTPConnection(parts.hostname, parts.port, timeout=60)
        connection.request("GET", "/api/dead", headers={"Authorization": f"Bearer {token}"})
        return connection.getresponse().status

    assert status(old) == 200
    file.write_text("junk")
    reload(nodes, "a", until="failed to reload the admin token, keeping the current one")
    assert status(old) == 200
    file.unlink()
    reload(nodes, "a", until="admin token rotated")
    assert (status(old), status(file.read_text().strip())) == (401, 200)


def test_reload_command_warns_of_each_invalid_credential(nodes, capsys):
    command = ["reload", str(nodes.nodes["a"].pid)]
    for name in ("a/token", "a.pem"):
        file = nodes.directory / "nodes" / name
        valid = file.read_text()
        for text in ("junk", valid):
            file.write_text(text)
            assert main(command) == 0
            assert ("previous one stays in use" in capsys.readouterr().err) == (text != valid)
            main(["status", "--admin", nodes.nodes["a"].admin])
            assert ("failed to reload a token" in capsys.readouterr().out) == (text != valid)


def test_secret_is_revoked_although_the_file_is_rejected(tmp_path, request):
    secret, old, new = tmp_path / "secret", b"o" * 32, b"n" * 32
    secret.write_bytes(old)
    route = {"path": "/leads", "signature": {"type": "github", "secrets": [f"file:{secret}"]}}
    nodes = Nodes(tmp_path, size=1, extra={"route": [route]})
    request.addfinalizer(nodes.close)

    def status(key):
        headers = {"X-Hub-Signature-256": f"sha256={hmac.new(key, b'{}', 'sha256').hexdigest()}"}
        return nodes.post("a", b"{}", headers=headers)[0]

    assert (status(old), status(new)) == (200, 403)
    secret.write_bytes(new)
    file = tmp_path / "nodes/a.toml"
    valid = file.read_text()
    request.addfinalizer(lambda: file.write_text(valid))  # stopping the node reads it
    file.write_text("not TOML")
    assert main(["reload", str(nodes.nodes["a"].pid)]) == 1
    assert (status(old), status(new)) == (403, 200)


@pytest.mark.parametrize(
    ("scheme", "text"), [("github", "abc\n"), ("standard", "whsec_YWJjZGVmZ2hp")]
)
def test_short_signature_secret_is_reported(tmp_path, request, capsys, scheme, text):
    (secret := tmp_path / "secret").write_text(text)
    route = {"path": "/leads", "signature": {"type": scheme, "secrets": [f"file:{secret}"]}}
    nodes = Nodes(tmp_path, size=1, extra={"route": [route]})
    request.addfinalizer(nodes.close)
    eventually("a warning", lambda: f"{secret} is shorter than 12 bytes" in nodes.log("a"))
    for rest in ("", "A" * 12):
        secret.write_text(text.strip() + rest)
        for command in (["reload", nodes.nodes["a"].pid], ["check", tmp_path / "nodes/a.toml"]):
            assert main(list(map(str, command))) == 0
            assert ("signature secret" in capsys.readouterr().err) == (not rest)


def test_peer_of_a_removed_ca_is_disconnected_until_it_is_renewed(nodes):
    """Node b accepts one of its two connections, and dials the other."""
    files, (new, new_key) = nodes.directory / "nodes", create_cluster_ca("crowd")
    authorities = files / "authority.pem"
    authorities.write_bytes(authorities.read_bytes() + new)
    reload(nodes, "a", "b", "c")
    for name in nodes.nodes:
        certificate, key = create_node_certificate(new, new_key, "crowd", name)
        (files / f"{name}.pem").write_bytes(certificate)
        (files / f"{name}.key").write_bytes(key)
    reload(nodes, "a", "c")
    authorities.write_bytes(new)
    (files / "c.key").write_text("")  # this must not preserve the CA
    reload(nodes, "a", "c", until="a cluster CA was removed")
    assert nodes.post("b")[0] in {503, 504}
    eventually("the others serve", lambda: nodes.post("a")[0] == 200)
    reload(nodes, "b")
    eventually("b rejoins", lambda: nodes.post("b")[0] == 200)
