"""Removing a client CA ends the open connections of its certificates, and no others."""

from __future__ import annotations

import ssl
from contextlib import ExitStack, closing
from http.client import HTTPSConnection
from pathlib import Path

import pytest

from tests.integration.cluster import eventually
from tests.integration.single_node import Authority, Single, in_own_thread


def is_accepted(connection):
    try:
        connection.request("POST", "/leads", b"{}")
        with connection.getresponse() as response:
            return bool(response.read()) and response.status == 200
    except OSError:
        return False


@pytest.mark.parametrize("workers", [0, 1])
def test_reload_closes_only_revoked_connections(tmp_path, workers):
    kept, removed = Authority(tmp_path, "kept"), Authority(tmp_path, "removed")
    certificate, key = kept.issue("server", "127.0.0.1")
    bundle = tmp_path / "bundle.pem"
    bundle.write_bytes(Path(kept.file).read_bytes() + Path(removed.file).read_bytes())
    settings = f"""
        workers = {workers}
        listen = "tls:127.0.0.1:PORT"
        tls.certificate = "{certificate}"
        tls.private_key = "{key}"
        tls.client_ca_file = "{bundle}"
        tls.client_certificate = "ask"
    """
    with closing(Single(tmp_path, settings)) as node, ExitStack() as stack:

        def connect(authority):
            context = ssl.create_default_context(cafile=kept.file)
            if authority:
                context.load_cert_chain(*authority.issue("client"))
            connection = HTTPSConnection("127.0.0.1", node.port, timeout=30, context=context)
            assert is_accepted(connection)
            connection.auto_open = False
            return stack.enter_context(closing(connection))

        revoked, *others = map(connect, (removed, kept, None))
        bundle.write_bytes(Path(kept.file).read_bytes())
        node.reload()
        eventually("a closed connection", lambda: not in_own_thread(is_accepted, revoked))
        assert [is_accepted(each) for each in others] == [True, True]
