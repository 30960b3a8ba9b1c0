"""Guards hold for a real Express application behind HAProxy and three nodes, with a real issuer.

Clients choose their address by binding to one in 127.0.0.0/8.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import tomllib
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest
import requests

from tests.integration.cluster import Nodes, eventually, free_ports
from tests.integration.openid import (
    AUDIENCE,
    PACKAGES,
    OpenIdProvider,
    install_package,
    install_provider,
)

INSIDER, OUTSIDER = "127.0.0.9", "127.0.9.9"
CONFIGURATION = """
node.trusted_proxies = ["127.0.0.1"]

[[route]]
path = "/contact"

[[route]]
path = "/internal"
allow_from = ["127.0.0.0/24"]  # includes the balancer

[[route]]
path = "/shops/<shop>/orders"
jwt.issuer = "{issuer}"
jwt.audience = "{audience}"
jwt.scopes = ["orders:write"]
jwt.claim_to_headers.scope = "Crowd-Claim-Scope"

[[route]]
path = "/<path:rest>"
store = false
upstream = "{api}"

[[consumer]]
name = "api"
url = "{api}"
exclude = {{ "path:shop" = "closed" }}
"""
HAPROXY = """
defaults
    mode http
    option forwardfor
    timeout connect 60s
    timeout client 60s
    timeout server 60s
listen front
    bind 127.0.0.1:{port}
"""


def start(stack, command, port, **options):
    process = stack.enter_context(subprocess.Popen(command, **options))
    stack.callback(process.kill)

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    eventually(command[0], is_listening)


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    if not shutil.which("haproxy"):
        pytest.skip("needs haproxy")
    if reason := install_provider() or install_package("express", "5.3.0"):
        pytest.skip(reason)
    directory, port = tmp_path_factory.mktemp("shop"), free_ports(1) + 5
    with ExitStack() as stack:
        provider = OpenIdProvider(directory, port, token_s=600)
        stack.callback(provider.stop)
        provider.start_with_new_key()
        script, api = Path(__file__).with_name("express_shop.cjs"), f"http://127.0.0.1:{port + 1}"
        environment = os.environ | {"NODE_PATH": str(PACKAGES / "node_modules")}
        start(stack, ["node", str(script), str(port + 1)], port + 1, env=environment)
        text = CONFIGURATION.format(issuer=provider.issuer, audience=AUDIENCE, api=api)
        nodes = stack.enter_context(closing(Nodes(directory, extra=tomllib.loads(text))))
        servers = [
            f"    server {name} {urlsplit(each.http).netloc}\n"
            for name, each in nodes.nodes.items()
        ]
        (file := directory / "haproxy.cfg").write_text(
            HAPROXY.format(port=port + 2) + "".join(servers)
        )
        start(stack, ["haproxy", "-db", "-f", str(file)], port + 2)

        def calls(handler):
            found = requests.get(f"{api}/calls", timeout=60).json()
            return [each for each in found if each.pop("handler") == handler]

        def send(line, headers=(), client=OUTSIDER, port=port + 2):
            with closing(HTTPConnection("127.0.0.1", port, 60, (client, 0))) as connection:
                connection.request(*line.split(), b"{}", dict(headers))
                return connection.getresponse().status

        for name in nodes.nodes:  # until each node has the routes
            eventually(name, lambda name=name: nodes.post(name, path="/contact")[0] == 200)
        yield SimpleNamespace(send=send, calls=calls, provider=provider)


def test_allow_from_covers_every_method_spelling_and_connection_header(shop):
    lines = [
        "GET /internal",
        "POST /internal",
        "PROPFIND /internal/",
        "GET /INTERNAL",
        "POST /Internal/",
    ]
    for line in lines:
        assert shop.send(line) == 403, line
        assert shop.send(line, {"Connection": "X-Forwarded-For"}) == 403, line
        assert shop.send(line, {"X-Forwarded-For": INSIDER}) == 403, line
    for line in lines:
        assert shop.send(line, {"Connection": "X-Forwarded-For"}, INSIDER) == 200, line
    eventually("the insider's requests", lambda: len(shop.calls("internal")) >= len(lines))
    assert shop.calls("internal") == [{"client": INSIDER}] * len(lines)


def test_only_a_token_with_the_scope_places_orders_under_any_spelling(shop):
    reader, writer = (
        {
            "Authorization": f"Bearer {shop.provider.sign_in(user, scope)}",
            "Crowd-Claim-Scope": "admin",
        }
        for user, scope in (("bob", "orders:read"), ("alice", "orders:write"))
    )
    paths = ["/shops/1/orders", "/shops/1/orders/", "/SHOPS/1/Orders"]
    for path in paths:
        assert (shop.send(f"POST {path}"), shop.send(f"POST {path}", reader)) == (401, 403), path
    assert shop.send("POST /shops/a%2Fb/orders") == 400  # Express reads the shop "a/b"
    for shop_name in ("closed", "1"):
        for path in paths:
            assert shop.send(f"POST {path.replace('1', shop_name)}", writer) == 200, path
    eventually("the orders", lambda: len(shop.calls("orders")) >= len(paths))
    order = {"user": "alice", "scope": "orders:write", "client": OUTSIDER}
    assert shop.calls("orders") == [order] * len(paths)


def test_form_with_a_session_id_in_its_action_is_stored(shop):
    assert shop.send("POST /contact;jsessionid=1A2B") == 200
    eventually("the form", lambda: {"client": OUTSIDER} in shop.calls("contact"))
