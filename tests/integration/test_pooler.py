"""Delivery through PgBouncer stays ordered and duplicate-free when pooler and server are killed."""

from __future__ import annotations

import pytest

from tests.integration.destinations.pgbouncer import LOGIN, PgBouncer
from tests.integration.destinations.postgresql import PostgreSQLServer
from tests.integration.test_destinations import acknowledged, nodes_to, twice, wait_for_messages

RATE, SECONDS, STEP = 60, 2, 30


@pytest.fixture
def pooler(tmp_path):
    if lack := PgBouncer.lack():
        pytest.skip(lack)
    (tmp_path / "server").mkdir()
    server = PostgreSQLServer(tmp_path / "server")
    try:
        server.start()
        server.query("CREATE ROLE {} LOGIN PASSWORD '{}'".format(*LOGIN))
        made = PgBouncer(tmp_path, server, pool_mode="transaction", server_login_retry=0.2)
        made.start()
        yield made
        made.close()
    finally:
        server.close()


def test_killing_pooler_and_server_under_load_loses_no_message(pooler, tmp_path):
    server = pooler.server
    server.make("leads")
    server.query("GRANT INSERT, SELECT (id) ON leads TO pooled")
    server.query("GRANT USAGE ON SEQUENCE leads_arrival_seq TO pooled")
    secret = tmp_path / "password"
    secret.write_text(f"{LOGIN[1]}\n")
    more = {
        "url": f"postgresql://127.0.0.1:{pooler.port}/postgres",
        "auth": {"user": LOGIN[0], "password": f"file:{secret}"},
        "order": "all",
    }
    nodes = nodes_to(tmp_path / "nodes", server, ("leads", more), size=1)
    try:
        load = nodes.load(rate=RATE, seconds=SECONDS)
        for count, dies in ((1, pooler), (2, server)):
            nodes.answered(count * STEP)
            dies.interrupt()
            nodes.answered((count + 1) * STEP)
            dies.start()
        nodes.finish(load)
        ids = acknowledged(nodes)
        had = wait_for_messages(server, "leads", ids)
        assert len(ids) == RATE * SECONDS
        assert not twice(had)
        assert [one.position for one in had] == sorted(one.position for one in had)
        assert LOGIN[1] not in nodes.log("a")
    finally:
        nodes.close()
