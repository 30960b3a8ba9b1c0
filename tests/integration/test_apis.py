"""Typical APIs behind nginx with basic authentication, accessed through a real node."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from http.client import HTTPConnection

import pytest
from flask import Flask, request

from crowd.cli import main
from tests.integration.applications import serving
from tests.integration.cluster import eventually, free_ports
from tests.integration.single_node import Single

NGINX = """
daemon off; master_process off; pid {0}/pid; error_log {0}/errors;
events {{}}
http {{
    access_log off; client_body_temp_path {0}/a; proxy_temp_path {0}/b; fastcgi_temp_path {0}/c;
    uwsgi_temp_path {0}/d; scgi_temp_path {0}/e;
    server {{
        listen 127.0.0.1:{1};
        auth_basic "search"; auth_basic_user_file {0}/users;
        location / {{ proxy_pass {2}; proxy_set_header Host $http_host; }}
    }}
}}
"""


def make_app(received):
    """Return an API that records requests in `received` and accepts Elasticsearch bulk requests."""
    app = Flask("api")

    @app.post("/_bulk")
    def bulk():
        lines = request.get_data().splitlines()
        received.extend(json.loads(line) for line in lines[1::2])
        return {"errors": False, "items": []}

    @app.post("/orders")
    def order():
        received.append(request.host)
        return "stored"

    @app.put("/orders/<number>")
    def once(number):
        known = number in received
        received.append(number)
        return ("already exists", 409) if known else ("stored", 201)

    @app.patch("/orders/<number>")
    def change(number):
        """Accept changes once `received` contains "open". The first change of each order is slow."""
        step = request.get_json()["step"]
        if "open" not in received:
            return "closed", 422
        received.append((number, step, "begins"))
        time.sleep(0.1 if step == 0 else 0.01)
        received.append((number, step, "ends"))
        return "changed"

    @app.get("/<path:path>")
    def read(path):
        return {"path": path, "host": request.host, "user": request.authorization.username}

    return app


@pytest.fixture
def api(tmp_path):
    """Return the URL of an API behind nginx, and the list of what it received."""
    program = shutil.which("nginx", path="/usr/sbin:/usr/local/sbin:/usr/bin:/usr/local/bin")
    if program is None:
        pytest.skip("nginx is not installed")
    received = []
    folder, port = tmp_path / "nginx", free_ports(3) + 25
    folder.mkdir()
    (folder / "users").write_text("elastic:{PLAIN}changeme\n")
    with serving(make_app(received)) as address:
        (folder / "conf").write_text(NGINX.format(folder, port, address))
        command = [program, "-c", str(folder / "conf"), "-e", str(folder / "errors")]
        process = subprocess.Popen(command)
        try:
            eventually("nginx", (folder / "pid").exists)
            yield f"http://127.0.0.1:{port}", received
        finally:
            process.terminate()
            process.wait(60)


def send_request(node, method, path, body=None, host="crowd.example"):
    connection = HTTPConnection("127.0.0.1", node.port, timeout=60)
    connection.request(method, path, body, {"Host": host, "Content-Type": "application/json"})
    response = connection.getresponse()
    found = response.status, json.loads(response.read())
    connection.close()
    return found


def test_bulk_delivery_and_reads_use_configured_basic_auth(api, tmp_path):
    """The bulk endpoint receives the messages, and proxied reads need no password."""
    url, received = api
    secret = tmp_path / "password"
    secret.write_text("changeme\n")
    login = f'auth = {{ user = "elastic", password = "file:{secret}" }}'
    node = Single(
        tmp_path, 'http = ["tcp:PORT:interface=127.0.0.1"]',
        f"""
        [[route]]
        path = "/<path:rest>"
        reads = "proxy"
        upstream = "{url}"
        upstream_{login}
        [[consumer]]
        name = "search"
        url = "{url}"
        batch.form = "bulk"
        {login}
        """,
    )  # fmt: skip
    try:
        assert send_request(node, "POST", "/orders", '{"n":1}')[0] == 200
        eventually("a document", lambda: received == [{"n": 1}])
        status, seen = send_request(node, "GET", "/orders")
        assert (status, seen["user"]) == (200, "elastic")
        pages = [node.page(path)[1] for path in ("/api/status", "/api/consumers", "/readyz")]
        assert not any("changeme" in text for text in (*pages, node.log()))
    finally:
        node.close()


def test_keep_host_preserves_tenant_host_for_writes_and_reads(api, tmp_path, monkeypatch):
    """Both stored writes and proxied reads keep the client's Host header."""
    url, received = api
    monkeypatch.setenv("SHOPS", "Basic ZWxhc3RpYzpjaGFuZ2VtZQ==")
    node = Single(
        tmp_path, 'http = ["tcp:PORT:interface=127.0.0.1"]',
        f"""
        [[route]]
        path = "/<path:rest>"
        reads = "proxy"
        upstream = "{url}"
        upstream_headers.Authorization = "env:SHOPS"
        keep_host = true
        [[consumer]]
        name = "shops"
        url = "{url}"
        headers.Authorization = "env:SHOPS"
        keep_host = true
        """,
    )  # fmt: skip
    try:
        for shop in ("shop-a.example", "shop-b.example:8080"):
            assert send_request(node, "POST", "/orders", "{}", shop)[0] == 200
            eventually("an order", lambda shop=shop: received[-1:] == [shop])
            assert send_request(node, "GET", "/orders", host=shop)[1]["host"] == shop
    finally:
        node.close()


def test_409_configured_as_done_counts_as_delivered(api, tmp_path, monkeypatch):
    """A 409 counts as delivered and does not block the next order."""
    url, received = api
    monkeypatch.setenv("SHOPS", "Basic ZWxhc3RpYzpjaGFuZ2VtZQ==")
    node = Single(
        tmp_path, 'http = ["tcp:PORT:interface=127.0.0.1"]',
        f"""
        [[route]]
        path = "/orders/<number>"
        methods = ["PUT"]
        [[consumer]]
        name = "shop"
        url = "{url}"
        headers.Authorization = "env:SHOPS"
        order = "all"
        answers.done = ["409"]
        """,
    )  # fmt: skip
    try:
        for number in ("7", "7", "8"):
            assert send_request(node, "PUT", f"/orders/{number}", "{}")[0] == 200
        eventually("three orders", lambda: received == ["7", "7", "8"])

        def delivered():
            (shop,) = [
                consumer for consumer in json.loads(node.page("/api/status")[1])["consumers"]
                if consumer["name"] == "shop"
            ]  # fmt: skip
            return shop["delivery"]["delivered"] == 3 and not shop["backlog"]

        eventually("all of them delivered", delivered)
    finally:
        node.close()


def test_dead_letters_are_replayed_in_key_order(api, tmp_path, monkeypatch):
    """Letters of one key are replayed one at a time, even after an earlier replay failed."""
    url, received = api
    monkeypatch.setenv("SHOPS", "Basic ZWxhc3RpYzpjaGFuZ2VtZQ==")
    node = Single(
        tmp_path, 'http = ["tcp:PORT:interface=127.0.0.1"]',
        f"""
        [[route]]
        path = "/orders/<number>"
        methods = ["PATCH"]
        [[consumer]]
        name = "shop"
        url = "{url}"
        headers.Authorization = "env:SHOPS"
        order = "path"
        answers.dead = ["422"]
        """,
    )  # fmt: skip
    admin_flags = (
        "--admin",
        f"http://127.0.0.1:{node.port + 2}",
        "--token-file",
        str(tmp_path / "data/token"),
    )

    def dead(count):
        consumers = json.loads(node.page("/api/status")[1])["consumers"]
        (shop,) = [consumer for consumer in consumers if consumer["name"] == "shop"]
        return shop["letters"]["dead"] == count and not shop["letters"]["replay"]

    try:
        for step in range(5):
            for number in ("7", "8"):
                body = json.dumps({"step": step})
                assert send_request(node, "PATCH", f"/orders/{number}", body)[0] == 200
        eventually("letters", lambda: dead(10))
        assert main(["dead", "replay", "1", *admin_flags]) == 0
        eventually("the first one to be dead again", lambda: dead(10))
        received.append("open")
        assert main(["dead", "replay", "--consumer", "shop", "--all", *admin_flags]) == 0
        eventually("no letters", lambda: dead(0))
    finally:
        node.close()
    for number in ("7", "8"):
        steps = [each[1:] for each in received[1:] if each[0] == number]
        assert steps == [(step, what) for step in range(5) for what in ("begins", "ends")]
