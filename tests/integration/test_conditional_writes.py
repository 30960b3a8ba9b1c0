"""Optimistic locking with ETags through a real node, against a Flask application."""

from __future__ import annotations

from http.client import HTTPConnection

import pytest
from flask import Flask, request

from tests.integration.applications import serving
from tests.integration.single_node import Single

TABLES = """
[[route]]
path = "/items/1"
[[route]]
path = "/down"
wait = "1 s"
[[consumer]]
name = "shop"
url = "{}"
routes = ["/items/1"]
"""


def put(port, path, condition):
    connection = HTTPConnection("127.0.0.1", port, timeout=60)
    connection.request("PUT", path, "x", dict([condition]))
    response = connection.getresponse()
    response.read()
    connection.close()
    return response


@pytest.mark.parametrize("workers", [0, 2])
def test_conditional_write_returns_upstream_status(tmp_path, workers):
    """The client gets the application's own 412 and 204, and never a 200 while it is down."""
    app, versions = Flask("shop"), ["v1"]

    @app.route("/items/1", methods=["PUT"])
    def item():
        if not request.if_match.contains(versions[-1]):
            return "changed", 412
        versions.append(f"v{len(versions) + 1}")
        return "", 204, {"ETag": f'"{versions[-1]}"'}

    with serving(app) as address:
        node = Single(
            tmp_path,
            f'http = ["tcp:PORT:interface=127.0.0.1"]\nworkers = {workers}',
            TABLES.format(address),
        )
        try:
            done = put(node.port, "/items/1", ("If-Match", '"v1"'))
            assert (done.status, done.headers["ETag"]) == (204, '"v2"')
            assert put(node.port, "/items/1", ("If-Match", '"v1"')).status == 412
            assert versions == ["v1", "v2"]
            undecided = put(node.port, "/down", ("If-None-Match", "*"))
            assert undecided.status == 202
            connection = HTTPConnection("127.0.0.1", node.port, timeout=60)
            connection.request("GET", undecided.headers["Location"])
            assert b'"state": "' in connection.getresponse().read()
            connection.close()
        finally:
            node.close()
