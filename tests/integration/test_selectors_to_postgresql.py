"""Filters, ordering keys and body conversion together, from a real node to a real PostgreSQL server."""

from __future__ import annotations

import gzip
import json
from contextlib import ExitStack
from hashlib import sha256

import pytest
import requests

from crowd.cli import main
from tests.integration.cluster import eventually
from tests.integration.destinations.postgresql import PostgreSQLServer
from tests.integration.single_node import Single

TABLE = """
CREATE TABLE leads (
    id text PRIMARY KEY, position bigint NOT NULL, key text, headers jsonb NOT NULL, body jsonb NOT NULL
)"""
ROUTE = f"""
[[route]]
path = "/shops/<shop>"
key = [
    {{ name = "website", sha256 = ["{sha256(b"website").hexdigest()}"] }},
    {{ name = "test", sha256 = ["{sha256(b"test").hexdigest()}"] }},
]
"""
CONSUMER = """
[[consumer]]
name = "table"
url = "postgresql://127.0.0.1:{port}/postgres"
auth = {{ user = "crowd", password = "file:{directory}/password" }}
postgresql.table = "leads"
batch = {{}}
order = "path:shop"
unless = {{ producer = "test" }}
body = {{ shop = "path:shop", sender = "producer", email = "{email}" }}
"""
GZIP_FORM = {"Content-Type": "application/x-www-form-urlencoded", "Content-Encoding": "gzip"}


@pytest.fixture
def deployment(tmp_path):
    if reason := PostgreSQLServer.lack():
        pytest.skip(reason)
    (tmp_path / "password").write_text("unused")
    with ExitStack() as stack:
        database = PostgreSQLServer(tmp_path)
        stack.callback(database.close)
        database.start()
        database.query(TABLE)
        consumer = CONSUMER.format(port=database.port, directory=tmp_path, email="form:email")
        node = Single(tmp_path, 'http = ["tcp:PORT:interface=127.0.0.1"]', ROUTE + consumer)
        stack.callback(node.close)
        yield node, database


def test_rows_are_built_from_selectors_and_a_wrong_template_can_be_corrected(deployment, tmp_path):
    node, database = deployment

    def post(shop, key, body, headers):
        url = f"http://127.0.0.1:{node.port}/shops/{shop}"
        headers = {"Authorization": f"Bearer {key}", "Crowd-Producer": "forged", **headers}
        assert requests.post(url, body, headers=headers, timeout=60).status_code == 200

    def crowd(*arguments):
        where = ["--admin", f"http://127.0.0.1:{node.port + 2}"]
        assert main([*arguments, *where, "--token-file", str(tmp_path / "data/token")]) == 0

    def rows():
        found = database.query("SELECT key, body FROM leads ORDER BY position")
        return [(key, json.loads(body)) for key, body in found]

    def dashboard_counts():
        consumers = json.loads(node.page("/api/cluster")[1])["consumers"]
        table = next(each for each in consumers if each["name"] == "table")
        return table["backlog"], table["filtered"], table["letters"]["dead"]

    post("k%C3%B6ln", "website", gzip.compress(b"email=zo%C3%AB"), GZIP_FORM)
    post("bonn", "test", gzip.compress(b"email=test"), GZIP_FORM)
    post("ulm", "website", b'{"email": "ann"}', {"Content-Type": "application/json"})
    eventually("one filtered message and one dead letter", lambda: dashboard_counts() == (0, 1, 1))
    assert rows() == [("köln", {"shop": "köln", "sender": "website", "email": "zoë"})]

    corrected = tmp_path / "table.toml"
    corrected.write_text(
        CONSUMER.format(port=database.port, directory=tmp_path, email="json:/email")
    )
    crowd("consumer", "apply", str(corrected))
    crowd("dead", "replay", "1")
    eventually("the replayed row", lambda: len(rows()) == 2)
    assert rows()[1] == ("ulm", {"shop": "ulm", "sender": "website", "email": "ann"})
