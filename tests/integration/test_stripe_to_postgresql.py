"""Follows docs/deliver/stripe-to-postgresql.md with a real node and a real PostgreSQL server."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest
import requests

from tests.integration.cluster import eventually, free_ports
from tests.integration.destinations.postgresql import PostgreSQLServer
from tests.integration.webhook_providers import Delivery, stripe

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/deliver/stripe-to-postgresql.md").read_text("utf-8")
CREATE, CONFIGURATION, COMMANDS, SELECT = re.findall(
    r"^```\w+\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE
)


@pytest.fixture
def database(tmp_path):
    if reason := PostgreSQLServer.lack():
        pytest.skip(reason)
    server = PostgreSQLServer(tmp_path)
    try:
        server.start()
        for statement in CREATE.split(";")[:-1]:
            server.query(statement)
        yield server
    finally:
        server.close()


@pytest.fixture
def url(tmp_path, database):
    """Run the page's commands on free ports, and return the URL of the route."""
    port = free_ports(1)
    http, admin = (f'"tcp:{each}:interface=127.0.0.1"' for each in (port, port + 2))
    text = CONFIGURATION.replace("[node]\n", f"[node]\nhttp = [{http}]\nadmin = {admin}\n")
    (tmp_path / "stripe.toml").write_text(text.replace(":5432/shop", f":{database.port}/postgres"))
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with (tmp_path / "log").open("wb") as log:
        node = subprocess.Popen(
            ["sh", "-ec", COMMANDS.replace("crowd run", "exec crowd run")], cwd=tmp_path,
            env=os.environ | {"PATH": path, "PYTHONPATH": str(ROOT)}, stdout=log, stderr=log,
        )  # fmt: skip

    def is_ready():
        assert node.poll() is None, (tmp_path / "log").read_text("utf-8")
        try:
            return requests.get(f"http://127.0.0.1:{port + 2}/readyz", timeout=60).ok
        except requests.ConnectionError:
            return False

    try:
        eventually("a node that is ready", is_ready)
        yield f"http://127.0.0.1:{port}/hooks/stripe"
    finally:
        node.terminate()
        node.wait(60)


def test_each_invoice_event_becomes_one_row(database, url):
    def send(event, event_type, attempt=0, secret="whsec_..."):
        webhook = stripe(
            Delivery("stripe", secret, event, attempt, int(time.time()) + attempt), event_type
        )
        headers = {"Content-Type": "application/json; charset=utf-8", **webhook.headers}
        return requests.post(url, webhook.body, headers=headers, timeout=60).status_code

    assert len(CONFIGURATION.splitlines()) < 20
    assert send(1, "invoice.paid", secret="whsec_other") == 403
    assert send(1, "invoice.created") == send(2, "customer.created") == 200
    assert send(1, "invoice.created", attempt=1) == send(3, "invoiceitem.created") == 200
    eventually("the first row", lambda: database.query(SELECT))
    assert send(4, "invoice.paid") == send(4, "invoice.paid", attempt=1) == 200
    expected = [("evt_1", "invoice.created"), ("evt_4", "invoice.paid")]
    eventually("the last row", lambda: len(database.query(SELECT)) > 1)
    assert list(map(tuple, database.query(SELECT))) == expected
