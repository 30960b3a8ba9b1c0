"""Real nodes report bad input with a clear error and keep serving."""

import os
import re
import socket
import ssl
import subprocess
import sys
from pathlib import Path

import pytest

import crowd
from crowd.config.loader import load_file
from tests.integration.cluster import Nodes, eventually, free_ports, replace_ports

ROOT = str(Path(crowd.__file__).parents[1])


def twistd(directory, text):
    """Run a node with this configuration until it exits; return (status, output)."""
    file = directory / "node.toml"
    file.write_text(text)
    program = Path(sys.executable).with_name("twistd")
    result = subprocess.run(
        [sys.executable, str(program), "-n", "--pidfile=", "crowd", "--config", str(file)],
        capture_output=True, text=True, timeout=60, cwd=directory, check=False,
        env=os.environ | {"PYTHONPATH": ROOT},
    )  # fmt: skip
    return result.returncode, result.stdout + result.stderr


def node_text(directory, name="single"):
    port = free_ports(1)
    return f"""
        [node]
        name = "{name}"
        directory = "{directory}"
        http = ["tcp:{port}:interface=127.0.0.1"]
        admin = "tcp:{port + 2}:interface=127.0.0.1"
        [[route]]
        path = "/<path:rest>"
        [[consumer]]
        name = "api"
        url = "http://127.0.0.1:9"
    """


def test_invalid_config_reports_each_error_without_traceback(tmp_path):
    text = """
        [node]
        name = "A b"
        http = ["tcp:notaport"]
        [limits]
        body = "1 GiB"
        speed = 5
        [[route]]
        path = "leads"
        [[consumer]]
        name = "api"
        url = "ftp://127.0.0.1"
    """
    status, output = twistd(tmp_path, text)
    assert status == 1
    assert "Traceback" not in output
    for key in ("node.name", "node.http", "limits.body", "limits.speed", "path", "url"):
        assert re.search(rf"node\.toml: .*{re.escape(key)}.*: found .*; expected ", output), output


@pytest.mark.long
def test_a_directory_in_use_or_of_another_node_is_refused(tmp_path):
    nodes = Nodes(tmp_path, size=1, upstream="http://127.0.0.1:9")
    try:
        node = nodes.nodes["a"]
        configuration = load_file(node.config)
        text = Path(node.config).read_text()
        port = free_ports(1)
        text = replace_ports(text, {nodes.plan.port: port, nodes.plan.port + 2: port + 2})
        status, output = twistd(tmp_path / "nodes", text)
        assert status == 1
        assert f"in use by process {node.pid}" in output
        assert "Traceback" not in output
        assert nodes.post("a")[0] == 200
        (tmp_path / "nodes" / "node.toml").unlink()
        nodes.term("a")
        status, output = twistd(tmp_path, node_text(configuration.node.directory, "other"))
        assert status == 1
        assert re.search(r"found the journal of node 'a' .*; expected node 'other'", output)
        assert "Traceback" not in output
        nodes.up()
        assert nodes.post("a")[0] == 200
    finally:
        nodes.close()


def test_unauthenticated_peer_connections_are_rejected_and_logged(cluster):
    """Garbage, TLS without a certificate and a 4 GiB frame length are rejected and logged."""
    assert cluster.post("a")[0] == 200
    host, _, port = cluster.nodes["a"].peer.rpartition(":")
    with socket.create_connection((host, int(port)), 60) as client:
        client.sendall(b"\xff\xff\xff\xff" + b"x" * 1000)
        client.settimeout(60)
        assert client.recv(1000) is not None
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with socket.create_connection((host, int(port)), 60) as plain:
        try:
            with context.wrap_socket(plain) as client:
                client.sendall(b"\xff\xff\xff\xff" + b"x" * 1000)
                assert client.recv(1000) == b""
        except ssl.SSLError, ConnectionError:
            pass  # rejected during or just after the handshake
    eventually(
        "two log lines",
        lambda: cluster.log("a").count("no connection to an unknown peer") >= 2,
    )
    for name in cluster.nodes:
        assert cluster.post(name)[0] == 200
    cluster.same_ledgers()
