"""The PostgreSQL sender through PgBouncer, which may switch server connections per transaction."""

from __future__ import annotations

import pytest

from crowd.delivery.scheduling.outcome import CONFIRMED, AttemptFailure
from crowd.http.client.failure import FailureKind
from tests.integration.destinations.pgbouncer import LOGIN, PgBouncer
from tests.integration.destinations.postgresql import PostgreSQLServer
from tests.unit.delivery.destinations.postgresql_harness import BODY, PostgreSQLHarness

pytestmark = pytest.mark.processes

AUTH = 'auth = { user = "pooled", password = "env:CROWD_TEST_POOLED" }\n'
MODES = ("session", "transaction", "statement")


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    if lack := PgBouncer.lack():
        pytest.skip(lack)
    made = PostgreSQLServer(tmp_path_factory.mktemp("server"))
    try:
        made.start()
        made.query("CREATE ROLE {} LOGIN PASSWORD '{}'".format(*LOGIN))
        made.query("ALTER ROLE pooled SET synchronous_commit = off")
        yield made
    finally:
        made.close()


@pytest.fixture
def pooled(reactor, server, tmp_path, monkeypatch):
    """Return a function that starts a pooler with given settings and returns a `PostgreSQLHarness` for it."""
    monkeypatch.setenv("CROWD_TEST_POOLED", LOGIN[1])
    reactor.getThreadPool().start()  # for name resolution
    desks = []

    def start(**settings):
        pooler = PgBouncer(tmp_path, server, **settings)
        harness = PostgreSQLHarness(reactor, pooler)
        desks.append(harness)
        pooler.start()
        harness.make()
        server.query("GRANT INSERT, SELECT (id) ON leads TO pooled")
        return harness

    yield start
    for harness in desks:
        for sender in harness.senders:
            sender.abort()
        harness.server.close()
    reactor.getThreadPool().stop()


def confirmed(harness, sender, count, first=1):
    """Send `count` messages concurrently; assert that all are confirmed and stored."""
    in_flight = [sender.attempt(*item) for item in harness.items(*[BODY] * count, first=first)]
    answers = {harness.wait(each) for each in in_flight}
    assert answers == {CONFIRMED}
    there = {name for (name,) in harness.rows()}
    assert {item[1].id for item in harness.items(*[BODY] * count, first=first)} <= there


@pytest.mark.parametrize("mode", MODES)
def test_messages_are_stored_in_every_pool_mode(pooled, mode):
    harness = pooled(pool_mode=mode)
    harness.record_commit_modes()
    sender = harness.sender(AUTH)
    confirmed(harness, sender, 60)
    assert harness.attempt_batch(sender, *[BODY] * 80) == [CONFIRMED] * 80
    assert len(harness.rows()) == 80
    assert harness.commits() == {"on"}, "although the role would not wait for the disk"


def test_stale_prepared_statement_does_not_insert_into_the_wrong_table(pooled, monkeypatch):
    """Prepared statements outlive a process, and the next process reuses their names."""
    harness = pooled(pool_mode="transaction")
    harness.server.query("DROP TABLE IF EXISTS orders")
    harness.server.query("CREATE TABLE orders (LIKE leads INCLUDING ALL)")
    harness.server.query("GRANT INSERT, SELECT (id) ON orders TO pooled")
    for table in ("orders", "leads"):
        monkeypatch.setattr("asyncpg.connection._uid", 0)
        sender = harness.sender(AUTH, table=table)
        waiting = harness.items(*[BODY] * 40)
        while waiting:
            in_flight = [(item, sender.attempt(*item)) for item in waiting]
            waiting = [item for item, answered in in_flight if harness.wait(answered) != CONFIRMED]
        sender.close()
    assert len(harness.rows()) == len(harness.server.query("SELECT id FROM orders")) == 40


def test_rejected_login_or_database_fails_as_misplaced(pooled, monkeypatch):
    harness = pooled()
    answer = harness.attempt(harness.sender(AUTH, database="none"))
    assert answer == AttemptFailure(FailureKind.MISPLACED, 'database "none" does not exist (08P01)')
    monkeypatch.setenv("CROWD_TEST_POOLED", "wrong")
    answer = harness.attempt(harness.sender(AUTH))
    assert answer == AttemptFailure(FailureKind.MISPLACED, "SASL authentication failed (08P01)")


def test_pooler_without_its_server_is_a_connect_failure(pooled):
    """Nothing reaches the server, whether the pooler returns an error or makes clients wait."""
    harness = pooled(pool_mode="transaction", query_wait_timeout=1, server_login_retry=0.2)
    server = harness.server.server
    sender = harness.sender(AUTH)
    assert harness.attempt(sender) is CONFIRMED
    server.interrupt()
    try:
        harness.attempt(sender, first=2)  # may use a connection that is closing
        answers = [harness.attempt(sender, first=number) for number in (2, 3)]
        assert {answer.kind for answer in answers} == {FailureKind.CONNECT}, answers
        harness.server.configure(query_wait_timeout=60)
        short = harness.sender(f'{AUTH}timeout = "500 ms"')
        assert harness.attempt(short, first=2).kind is FailureKind.CONNECT
    finally:
        server.start()
    harness.until(lambda: harness.attempt(sender, first=2) is CONFIRMED)


def test_delivery_resumes_after_pooler_restart(pooled):
    harness = pooled(pool_mode="transaction")
    sender = harness.sender(AUTH)
    confirmed(harness, sender, 10)
    harness.server.interrupt()
    harness.attempt(sender, first=11)  # uses a closed connection
    assert harness.attempt(sender, first=11) == AttemptFailure(
        FailureKind.CONNECT, "Connection refused"
    )
    harness.server.start()
    confirmed(harness, sender, 10, first=11)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("old", ["bytea", "jsonb"])
def test_next_insert_follows_a_change_of_the_body_type(pooled, mode, old):
    harness = pooled(pool_mode=mode)
    harness.server.query("ALTER DEFAULT PRIVILEGES GRANT INSERT, SELECT ON TABLES TO pooled")
    try:
        harness.assert_follows_type_change(old, AUTH)
    finally:
        harness.server.query("ALTER DEFAULT PRIVILEGES REVOKE ALL ON TABLES FROM pooled")
