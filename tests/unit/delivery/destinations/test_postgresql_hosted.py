"""What hosted PostgreSQL needs, against a real server: each `sslmode`, partitions and grants."""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path

import msgspec
import pytest

from crowd.delivery.scheduling.outcome import CONFIRMED
from crowd.http.client.failure import FailureKind
from crowd.peers.certificates import create_cluster_ca, create_node_certificate
from tests.integration.destinations.postgresql import PostgreSQLServer
from tests.unit.delivery.destinations.postgresql_harness import PostgreSQLHarness

pytestmark = pytest.mark.processes

RULES = """
hostnossl all only_tls all reject
hostssl all only_plain all reject
hostssl all has_password all scram-sha-256
hostnossl all has_password all reject
host all all all trust
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """Start a server whose certificate is for another name, as Cloud SQL's is."""
    if lack := PostgreSQLServer.lack():
        pytest.skip(lack)
    made = PostgreSQLServer(tmp_path_factory.mktemp("server"))
    authority = create_cluster_ca("inside")
    (made.directory / "ca.pem").write_bytes(authority[0])
    (made.directory / "other.pem").write_bytes(create_cluster_ca("other")[0])
    (made.directory / "password").write_text("wrong")
    try:
        made.start()
        files = (
            *create_node_certificate(*authority, "inside", "server", ["db.example"]),
            RULES.encode(),
        )
        for name, content in zip(("server.crt", "server.key", "pg_hba.conf"), files, strict=True):
            path = Path(made.data) / name
            path.write_bytes(content)
            path.chmod(0o600)
            if os.geteuid() == 0:
                shutil.chown(path, "postgres", "postgres")
        made.query("SELECT pg_reload_conf()")
        for user in ("only_tls", "only_plain", "has_password"):
            made.query(f"CREATE ROLE {user} LOGIN SUPERUSER PASSWORD 'right'")
        yield made
    finally:
        made.close()


@pytest.fixture
def harness(reactor, server):
    made = PostgreSQLHarness(reactor, server)
    yield made
    for sender in made.senders:
        sender.abort()
    made.until(lambda: made.connections() == 0)


def set_tls(harness, value):
    if harness.server.query("SHOW ssl")[0][0] != value:
        harness.server.query(f"ALTER SYSTEM SET ssl = {value}")
        harness.server.query("SELECT pg_reload_conf()")
        harness.until(lambda: harness.server.query("SHOW ssl")[0][0] == value)


def login(harness, user):
    return f'auth = {{ user = "{user}", password = "file:{harness.server.directory}/password" }}\n'


@pytest.mark.parametrize(
    ("server_tls", "mode", "user", "authority", "expected"),
    [
        ("off", "prefer", "crowd", "", "plain"),
        ("off", "require", "crowd", "", "rejected SSL upgrade"),
        ("off", "prefer", "only_tls", "", "no encryption"),
        ("off", "allow", "only_tls", "", "no encryption"),
        ("on", "", "crowd", "", "plain"),
        ("on", "disable", "only_tls", "", "no encryption"),
        ("on", "allow", "crowd", "", "plain"),
        ("on", "allow", "only_tls", "", "tls"),
        ("on", "allow", "has_password", "", "password authentication failed"),
        ("on", "prefer", "crowd", "", "tls"),
        ("on", "prefer", "only_plain", "", "plain"),
        ("on", "prefer", "has_password", "", "password authentication failed"),
        ("on", "prefer", "only_tls", "other", "not signed by a trusted CA"),
        ("on", "require", "crowd", "", "tls"),
        ("on", "require", "only_plain", "", "SSL encryption"),
        ("on", "require", "crowd", "ca", "tls"),
        ("on", "require", "crowd", "other", "not signed by a trusted CA"),
        ("on", "verify-ca", "crowd", "ca", "tls"),
        ("on", "verify-ca", "crowd", "other", "not signed by a trusted CA"),
        ("on", "verify-full", "crowd", "", "not signed by a trusted CA"),
        ("on", "verify-full", "crowd", "ca", "not valid for 127.0.0.1"),
        ("on", "", "crowd", "ca", "not valid for 127.0.0.1"),
    ],
)
def test_sslmode_behaves_as_in_libpq(harness, server_tls, mode, user, authority, expected):
    set_tls(harness, server_tls)
    harness.make()
    more = login(harness, user)
    if authority:
        more += f'tls.authority = "{harness.server.directory}/{authority}.pem"'
    database = f"postgres?sslmode={mode}" if mode else "postgres"
    result = harness.attempt(harness.sender(more, database=database))
    if expected not in {"tls", "plain"}:
        assert expected in result.reason
        return
    assert result is CONFIRMED
    ((is_secure,),) = harness.server.query(
        "SELECT ssl FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE application_name = 'crowd'"
    )
    assert is_secure == (expected == "tls")


def guide_statements(heading):
    """Return the statements of the first SQL example after a heading of the guide."""
    page = (Path(__file__).parents[4] / "docs/deliver/postgresql.md").read_text("utf-8")
    example = page.partition(f"# {heading}\n")[2].partition("```sql\n")[2].partition("```")[0]
    statements = re.sub("--.*", "", example).replace("TO crowd", "TO writer").split(";")[:-1]
    assert statements
    return statements


@pytest.fixture
def writer(harness):
    """Return a sender whose user has no privileges yet, and a database without the table."""
    harness.server.query("DROP TABLE IF EXISTS leads")
    harness.server.query("DROP ROLE IF EXISTS writer")
    harness.server.query("CREATE ROLE writer LOGIN")
    return harness.sender(login(harness, "writer"))


def test_partitioned_table_of_the_guide_stores_each_message_once(harness, writer):
    for statement in guide_statements("Partition by time"):
        harness.server.query(statement)
    february_us = 1_801_440_000_000_000  # 2027-02-01
    items = [
        (msgspec.structs.replace(message, received_us=february_us + offset_us), metadata)
        for (message, metadata), offset_us in zip(harness.items(b"1", b"2"), (-1, 0), strict=True)
    ]
    assert harness.wait(writer.attempt(*items[0])) is CONFIRMED
    assert "no partition" in harness.wait(writer.attempt(*items[1])).reason
    harness.server.query("CREATE TABLE leads_rest PARTITION OF leads DEFAULT")
    for sender in (writer, writer, harness.sender(login(harness, "writer"))):
        assert harness.wait(sender.attempt_batch(items)) == [CONFIRMED] * 2
    assert harness.rows("tableoid::regclass::text") == [("leads_2027_01",), ("leads_rest",)]


def test_table_partitioned_by_insertion_time_is_refused_because_it_cannot_deduplicate(
    harness, writer
):
    harness.server.query("""
        CREATE TABLE leads (id text, position bigint, key text, headers jsonb, body bytea,
            received_at timestamptz DEFAULT now(), PRIMARY KEY (id, received_at)
        ) PARTITION BY RANGE (received_at)""")
    harness.server.query("CREATE TABLE leads_rest PARTITION OF leads DEFAULT")
    harness.server.query("GRANT ALL ON leads TO writer")
    failure = harness.attempt(writer)
    assert failure.kind is FailureKind.MISPLACED
    assert "(id, crowd_accepted_at) if it is partitioned" in failure.reason
    assert harness.rows() == []


@pytest.mark.parametrize("omitted", [None, 0, 1, 2])
def test_each_grant_of_the_guide_is_needed_and_together_they_suffice(harness, writer, omitted):
    for statement in guide_statements("Deliver to PostgreSQL"):
        harness.server.query(statement)
    harness.server.query("ALTER TABLE leads ADD number bigserial, ENABLE ROW LEVEL SECURITY")
    harness.server.query("ALTER TABLE leads ADD other bigint GENERATED ALWAYS AS IDENTITY")
    for index, statement in enumerate(guide_statements("Row-level security and serial columns")):
        if index != omitted:
            harness.server.query(statement)
    if omitted is None:
        assert [harness.attempt(writer), harness.attempt(writer)] == [CONFIRMED] * 2
        assert len(harness.rows()) == 1
    else:
        assert ("row-level security", "sequence")[omitted == 2] in harness.attempt(writer).reason
