"""Follows docs/receive/signed-in-users.md with three nodes, workers and a real OpenID provider.

Two users order while the API is down. Their tokens expire, the signing key rotates and the leader
is killed. The test is short; this runs it with tokens of 30 s and an outage of two minutes:

    python -m tests.integration.test_signed_in_users
"""

from __future__ import annotations

import json
import re
import tempfile
import threading
import time
import tomllib
from collections import Counter
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import requests
from joserfc import jwt
from joserfc.errors import JoseError
from joserfc.jwk import KeySet

from crowd.cli import main
from tests.integration.cluster import Nodes, eventually, free_ports
from tests.integration.openid import AUDIENCE, CLIENT_SECRET, OpenIdProvider, install_provider

PAGE = (Path(__file__).parents[2] / "docs/receive/signed-in-users.md").read_text("utf-8")
(CONFIGURATION,) = re.findall(r"^```toml\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE)


class OrdersApi(BaseHTTPRequestHandler):
    """Accepts only a current token of crowd's own, and records the user of each order."""

    def do_POST(self):
        order = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        token, status = self.headers["Authorization"].removeprefix("Bearer "), 201
        try:
            claims = jwt.decode(token, KeySet(self.server.provider.keys)).claims
            expected = {"aud": {"value": AUDIENCE}, "client_id": {"value": "crowd"}}
            jwt.JWTClaimsRegistry(**expected).validate(claims)
        except JoseError:
            status = 401
        else:
            user = map(self.headers.get_all, ("Crowd-Issuer", "Crowd-Subject", "Crowd-Claim-Scope"))
            # Like most APIs, it treats a key that a token has already used as a retry.
            if (key := self.headers["Idempotency-Key"]) not in self.server.keys:
                self.server.keys.add(key)
                self.server.orders[self.headers["Crowd-Message-Id"]] = order["item"], *user
        self.send_response(status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


class User:
    """A client that signs in again after 401, and tries the next node after any other failure."""

    def __init__(self, name, provider, nodes):
        self.name, self.provider, self.nodes = name, provider, nodes
        self.tokens = [provider.sign_in(name)]
        self.problems = Counter()
        self.orders = {}
        self._attempts = 0

    def post(self, node, number, token=None):
        headers = {
            "Authorization": f"Bearer {token or self.tokens[-1]}",
            "Idempotency-Key": f"order-{number}",  # both users have the same keys
            "Crowd-Subject": "mallory",
            "Crowd-Claim-Scope": "admin",
        }
        body = {"item": f"{self.name} {number}"}
        return requests.post(f"{node.http}/orders", json=body, headers=headers, timeout=60)

    def order(self, number):
        response = eventually("an accepted order", lambda: self._try_order(number))
        user = [self.provider.issuer], [self.name], ["orders:write"]
        self.orders[response.headers["Crowd-Message-Id"]] = f"{self.name} {number}", *user
        return response

    def _try_order(self, number):
        self._attempts += 1
        try:
            response = self.post([*self.nodes.nodes.values()][self._attempts % 3], number)
        except requests.ConnectionError:
            return None
        if not response.ok:
            self.problems[response.json()["type"].rpartition("/")[2]] += 1
        if response.status_code == 401:
            self.tokens.append(self.provider.sign_in(self.name))
        return response if response.ok else None


def start_cluster(directory, provider, api_port):
    (directory / "secret").write_text(CLIENT_SECRET)
    text = CONFIGURATION.replace("https://login.example", provider.issuer)
    text = text.replace("https://orders.internal", f"http://127.0.0.1:{api_port}")
    extra = tomllib.loads(text.replace("env:CROWD_CLIENT_SECRET", f"file:{directory}/secret"))
    extra["route"][0]["jwt"]["leeway"] = "0 s"
    extra["consumer"][0] |= {name: {"max_interval": "1 s"} for name in ("retry", "breaker")}
    return Nodes(directory, extra=extra | {"node": {"workers": 1}})


def order_during_outage(users, provider, nodes, outage_s):
    """Keep ordering, with a key rotation and a failover on the way. Return the killed node."""
    number, killed = 0, None
    for phase in ("start", "rotation", "failover"):
        if phase == "rotation":
            provider.start_with_new_key()
            for user in users:
                user.tokens.append(provider.sign_in(user.name))
        elif phase == "failover":
            nodes.kill(killed := nodes.leader())
        end_s = time.monotonic() + outage_s / 3
        while time.monotonic() < end_s:
            number += 1
            for user in users:
                user.order(number)
            time.sleep(0.25)
    return killed


def run_scenario(directory, token_s, outage_s):
    with ExitStack() as stack:
        port = free_ports(1)
        provider = OpenIdProvider(directory, port + 6, token_s)
        stack.callback(provider.stop)
        provider.start_with_new_key()
        nodes = start_cluster(directory, provider, port + 5)
        stack.callback(nodes.close)
        alice, bob = users = [User(name, provider, nodes) for name in ("alice", "bob")]
        killed = order_during_outage(users, provider, nodes, outage_s)

        # The first order's token has expired. With a new one, its retry is a duplicate.
        survivor = next(node for name, node in nodes.nodes.items() if name != killed)
        assert alice.post(survivor, 1, alice.tokens[0]).json()["type"].endswith("/expired-token")
        assert alice.order(1).headers["Idempotent-Replayed"] == "true"
        read_only = alice.post(survivor, 0, provider.sign_in("alice", "orders:read"))
        assert read_only.status_code == 403
        assert 'error="insufficient_scope"' in read_only.headers["WWW-Authenticate"]
        assert not (alice.problems + bob.problems)["invalid-token"]

        api = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", port + 5), OrdersApi))
        api.provider, api.orders, api.keys = provider, {}, set()
        threading.Thread(target=api.serve_forever, daemon=True).start()
        stack.callback(api.shutdown)
        expected = alice.orders | bob.orders
        eventually("every order", lambda: len(api.orders) >= len(expected))
        assert api.orders == expected
        assert len({item for item, *_ in expected.values()}) == len(expected)

        for segment in directory.rglob("*.segment"):
            with segment.open("rb") as file:
                stored = file.read(4 << 20)  # the rest is preallocated
            assert not any(token.encode() in stored for token in alice.tokens + bob.tokens)

        check_restart_without_provider(alice, provider, nodes, killed)
        return len(expected), alice.problems + bob.problems


def check_restart_without_provider(user, provider, nodes, stopped):
    # Signed here, because the provider's tokens would expire during the restart.
    claims = {"iss": provider.issuer, "aud": AUDIENCE, "sub": user.name, "exp": time.time() + 600}
    key = provider.keys[0]
    token = jwt.encode({"alg": "RS256", "kid": key.kid}, claims | {"scope": "orders:write"}, key)
    provider.stop()
    nodes.start()

    def is_accepted():
        try:
            response = user.post(nodes.nodes[stopped], 0, token)
        except requests.ConnectionError:
            return False
        assert "token" not in response.text
        return response.ok

    eventually("an order verified with the cached keys", is_accepted)
    eventually("a warning", lambda: "verified with the cached keys" in nodes.log(stopped))


def test_every_order_arrives_under_its_user(tmp_path):
    if reason := install_provider():
        pytest.skip(reason)
    run_scenario(tmp_path, token_s=4, outage_s=9)


def test_reload_revokes_a_withdrawn_key(tmp_path, request):
    if reason := install_provider():
        pytest.skip(reason)
    port = free_ports(1)
    provider = OpenIdProvider(tmp_path, port + 6, token_s=600)
    request.addfinalizer(provider.stop)
    provider.start_with_new_key()
    nodes = start_cluster(tmp_path, provider, port + 5)
    request.addfinalizer(nodes.close)
    user, node = User("alice", provider, nodes), nodes.nodes["a"]
    eventually("an accepted order", lambda: user.post(node, 1).ok)
    provider.keys.clear()
    provider.start_with_new_key()
    assert main(["reload", str(node.pid)]) == 0
    eventually("a rejection", lambda: user.post(node, 2).status_code == 401)


if __name__ == "__main__":
    if lack := install_provider():
        raise SystemExit(lack)
    with tempfile.TemporaryDirectory() as temporary:
        count, problems = run_scenario(Path(temporary), token_s=30, outage_s=120)
    print(f"{count} orders arrived under the right user; retried after: {dict(problems)}")
