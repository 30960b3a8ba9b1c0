"""Routes that return the upstream's response: workers, HTTP/1.0, idempotency keys and failover."""

from __future__ import annotations

import socket
import threading
from http.client import HTTPConnection

import pytest
from flask import Flask, request

from tests.integration.applications import serving
from tests.integration.cluster import Nodes, eventually
from tests.integration.single_node import Single, answer

pytestmark = pytest.mark.smoke

TABLES = """
[[route]]
path = "/orders"
answer = "upstream"
[[consumer]]
name = "shop"
url = "{}"
routes = ["/orders"]
"""


class Shop:
    """Accepts orders. An order with the body "slow" blocks until `unblocked` is set."""

    def __init__(self):
        self.received_bodies, self.unblocked = [], threading.Event()
        self.app = Flask("shop")
        self.app.post("/orders")(self.order)

    def order(self):
        self.received_bodies.append(request.get_data())
        if self.received_bodies[-1] == b"slow":
            self.unblocked.wait(60)
        return (
            "made",
            201,
            [("Set-Cookie", "a=b"), ("Set-Cookie", "c=d"), ("Location", "/orders/1")],
        )


def post(port, body, **headers):
    connection = HTTPConnection("127.0.0.1", port, timeout=60)
    connection.request("POST", "/orders", body, headers)
    received = connection.getresponse()
    received.read()
    connection.close()
    return received


@pytest.mark.parametrize("workers", [0, 2])
def test_clients_receive_upstream_response(tmp_path, workers):
    shop = Shop()
    with serving(shop.app) as address:
        node = Single(
            tmp_path,
            f'http = ["tcp:PORT:interface=127.0.0.1"]\nworkers = {workers}',
            TABLES.format(address),
        )
        try:
            made = post(node.port, b"one")
            assert (made.status, made.headers["Location"]) == (201, "/orders/1")
            assert made.headers.get_all("Set-Cookie") == ["a=b", "c=d"]

            old = socket.create_connection(("127.0.0.1", node.port))
            received = answer(old, b"POST /orders HTTP/1.0\r\nContent-Length: 3\r\n\r\ntwo")
            head, _, body = received.partition(b"\r\n\r\n")
            assert head.split(b"\r\n")[0].endswith(b" 201 Created")
            assert b"\r\nContent-Length: 4\r\n" in head + b"\r\n"
            assert body == b"made"

            key = {"Idempotency-Key": "k"}
            first, again = (post(node.port, b"three", **key) for _ in range(2))
            assert (first.status, again.status) == (201, 201)
            assert again.headers["Idempotent-Replayed"] == "true"
            assert again.headers["Crowd-Message-Id"] == first.headers["Crowd-Message-Id"]
            assert shop.received_bodies == [b"one", b"two", b"three"]
        finally:
            node.close()


def test_client_gets_upstream_response_across_failover(tmp_path):
    """The client keeps waiting, and gets the response to the next leader's attempt."""
    shop = Shop()
    with serving(shop.app) as address:
        route = {"path": "/orders", "answer": "upstream", "wait": "1 min"}
        extra = {"route": [route], "consumer": [{"name": "shop", "url": address}]}
        nodes = Nodes(tmp_path, extra=extra)
        try:
            leader = nodes.leader()
            follower = next(name for name in nodes.nodes if name != leader)
            responses = []
            waiting = threading.Thread(
                target=lambda: responses.append(nodes.post(follower, b"slow", "/orders")),
                daemon=True,
            )
            waiting.start()
            eventually("it is attempted", lambda: shop.received_bodies)
            nodes.kill(leader)
            eventually("it is attempted again", lambda: len(shop.received_bodies) == 2)
            shop.unblocked.set()
            waiting.join(50)
            ((status, headers, body),) = responses
            assert (status, body, headers["Crowd-State"]) == (201, b"made", "delivered")
            assert nodes.post(follower, b"next", "/orders")[0] == 201
        finally:
            shop.unblocked.set()
            nodes.close()
