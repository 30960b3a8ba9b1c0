"""Producer ports of a real node that use the PROXY protocol or a UNIX socket."""

from __future__ import annotations

import socket
import ssl
import stat

import pytest

from tests.integration.single_node import BINARY, LINE, POST, Authority, Single, answer


@pytest.fixture
def start(tmp_path):
    nodes = []

    def run(node, tables=""):
        nodes.append(Single(tmp_path, node, tables))
        return nodes[-1]

    yield run
    for node in nodes:
        node.close()


def tcp(port):
    return socket.create_connection(("127.0.0.1", port), 60)


def test_proxy_protocol_port_requires_valid_header(tmp_path, start):
    """Both versions are accepted. A connection without a valid header gets no response."""
    authority = Authority(tmp_path, "ours")
    files = authority.issue("door", "127.0.0.1")
    node = start(
        """
        http = [
            "haproxy:tcp:PORT:interface=127.0.0.1",
            "haproxy:tls:tcp:NEXT:interface=127.0.0.1",
        ]
        balancers = ["127.0.0.1/32"]
        """,
        f'[node.tls]\ncertificate = "{files[0]}"\nprivate_key = "{files[1]}"',
    )
    for header in (LINE, BINARY):
        assert answer(tcp(node.port), header + POST).startswith(b"HTTP/1.1 200 ")
    assert answer(tcp(node.port), POST) == b""
    assert answer(tcp(node.port), b"\r\n" + LINE + POST) == b""
    assert "crowd_http_connections_refused_total 2.0" in node.page("/metrics")[1]

    plain = tcp(node.port + 1)
    plain.sendall(LINE)
    trust = ssl.create_default_context(cafile=authority.file)
    secured = trust.wrap_socket(plain, server_hostname="127.0.0.1")
    assert answer(secured, POST).startswith(b"HTTP/1.1 200 ")


def test_proxy_protocol_from_unlisted_address_is_rejected(start):
    node = start('http = ["haproxy:tcp:PORT:interface=127.0.0.1"]\nbalancers = ["10.0.0.0/8"]')
    assert answer(tcp(node.port), LINE + POST) == b""


def test_stale_unix_socket_is_replaced_on_restart(tmp_path, start):
    """The socket has the configured mode and is removed on shutdown."""
    path = tmp_path / "crowd.sock"
    node = start(
        f'http = ["unix:{path}:mode=660", "haproxy:unix:{path}2:mode=600"]\nbalancers = ["10.0.0.0/8"]'
    )

    def post(name=str(path), data=POST):
        connected = socket.socket(socket.AF_UNIX)
        connected.connect(name)
        return answer(connected, data)

    assert stat.S_IMODE(path.stat().st_mode) == 0o660
    assert post().startswith(b"HTTP/1.1 200 ")
    assert post(f"{path}2", LINE + POST).startswith(b"HTTP/1.1 200 ")
    assert post(f"{path}2") == b""
    node.kill()
    assert path.exists(), "kill -9 leaves a stale socket"
    node.start()
    assert post().startswith(b"HTTP/1.1 200 ")
    node.close()
    assert not path.exists()


@pytest.mark.parametrize("workers", [0, 1])
def test_no_port_opens_if_a_later_one_is_in_use(start, workers):
    """The exit would reset a connection in the first port's queue, which a proxy cannot retry."""
    node = start(f'listen = ["127.0.0.1:PORT", "127.0.0.1:NEXT"]\nworkers = {workers}')
    node.close()
    first_run = node.log()
    with socket.create_server(("127.0.0.1", node.port + 1)), pytest.raises(AssertionError):
        node.start()
    second_run = node.log().removeprefix(first_run)
    assert node.process.returncode == 1
    assert "node.listen: cannot listen on" in second_run
    assert f"starting on {node.port}" in first_run
    assert f"starting on {node.port}" not in second_run
