"""The PostgreSQL sender against a real server."""

from __future__ import annotations

import itertools
import json
import os
import random
import shutil
import signal
import time
from pathlib import Path
from threading import Thread

import pytest

from crowd.config.loader import from_text
from crowd.config.policy_types import DEPTH_MAX
from crowd.credentials.secrets import READ_EVERY_S
from crowd.delivery.destinations import postgresql, postgresql_errors, postgresql_insert
from crowd.delivery.destinations.asyncio_bridge import asyncio_loop_for
from crowd.delivery.scheduling.outcome import (
    CONFIRMED,
    AttemptFailure,
    FinalRejection,
    Outcome,
    has_one_response_for_whole_batch,
    outcome_of,
)
from crowd.http.client.failure import FailureKind
from crowd.model.message import Message
from crowd.peers.certificates import create_cluster_ca, create_node_certificate
from tests.integration.destinations.postgresql import PostgreSQLServer
from tests.unit.delivery.destinations.postgresql_harness import (
    BODY,
    CREATE_TABLE,
    PostgreSQLHarness,
)

pytestmark = pytest.mark.processes

ATTRIBUTES = {
    "crowd-method": "POST",
    "crowd-target": "/leads",
    "crowd-accepted-at": "1970-01-01T00:00:00.000001Z",
}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    if lack := PostgreSQLServer.lack():
        pytest.skip(lack)
    made = PostgreSQLServer(tmp_path_factory.mktemp("server"))
    try:
        made.start()
        yield made
    finally:
        made.close()


@pytest.fixture
def harness(reactor, server):
    made = PostgreSQLHarness(reactor, server)
    reactor.getThreadPool().start()  # for name resolution
    yield made
    for sender in made.senders:
        sender.abort()
    made.until(lambda: made.connections() == 0)
    reactor.getThreadPool().stop()


# --- Stored rows ---


@pytest.mark.parametrize("kind", ["bytea", "text", "varchar(99)", "json", "jsonb"])
def test_message_is_stored_for_each_supported_body_type(harness, kind):
    harness.make(kind)
    sender = harness.sender('order = "json:/shop"\npass_headers = ["content-type", "x-none"]')
    assert harness.attempt(sender) is CONFIRMED
    ((found, position, key, headers, body),) = harness.rows("id, position, key, headers, body")
    assert (found, position, key) == ("0123abcd-0000000000000001", 1, "Zoë")
    assert json.loads(headers) == {"content-type": "application/json", **ATTRIBUTES}
    assert (body if kind == "bytea" else body.encode()) == BODY


def test_documented_sql_and_configuration_work(harness):
    page = (Path(__file__).parents[4] / "docs/deliver/postgresql.md").read_text("utf-8")
    (consumer,) = from_text(page.split("```toml\n")[1].split("```")[0], "file").consumers
    assert consumer.url.startswith("postgresql://")
    harness.server.query("DROP TABLE IF EXISTS leads")
    for statement in page.split("```sql\n")[1].split("```")[0].split(";")[:-1]:
        harness.server.query(statement)
    generated = page.split("are generated: `")[1].split("`")[0]
    harness.server.query(f"ALTER TABLE leads ADD {generated}")
    assert harness.attempt(harness.sender()) is CONFIRMED
    assert harness.rows("shop") == [("Zoë",)]


def test_header_bytes_are_stored_as_text(harness):
    harness.make()
    (_, metadata) = harness.items(BODY)[0]
    headers = (b"X-Name", "Zoë".encode()), (b"X-Name", b"Zo\xeb")
    message = Message(b"POST", b"/leads", headers, BODY, 1, b"192.0.2.1", b"http")
    sender = harness.sender('pass_headers = ["x-name"]')
    assert harness.wait(sender.attempt(message, metadata)) is CONFIRMED
    assert json.loads(harness.rows("headers")[0][0]) == {"x-name": "Zoë, Zoë", **ATTRIBUTES}


def test_jsonb_stores_json_at_and_beyond_its_limits(harness):
    harness.make("jsonb")
    nested = b"[" * DEPTH_MAX + b"]" * DEPTH_MAX
    bodies = b"1e-16383", b"9e131071", b"1e-16384", b"1e131072", rb'{"\u0000":"\ud800"}', nested
    assert harness.attempt_batch(harness.sender(), *bodies) == [CONFIRMED] * len(bodies)
    types = [name for (name,) in harness.rows("jsonb_typeof(body)")]
    assert types == ["number", "number", "string", "string", "object", "array"]


def test_duplicates_and_replays_insert_no_second_row(harness):
    harness.make()
    sender = harness.sender()
    for replay in (False, False, True):
        assert harness.attempt(sender, replay=replay) is CONFIRMED
    assert harness.attempt_batch(sender, BODY, b"2", b"3") == [CONFIRMED] * 3
    assert len(harness.rows()) == 3
    harness.server.query("DELETE FROM leads")
    assert harness.attempt(sender, replay=True) is CONFIRMED
    assert len(harness.rows()) == 1


def test_row_is_not_confirmed_until_the_synchronous_standby_has_it(harness):
    """The first attempt times out waiting for the standby, but leaves its row on the primary."""
    harness.make()
    sender = harness.sender('timeout = "500 ms"')
    try:
        harness.server.query("ALTER SYSTEM SET synchronous_standby_names = 'none_is_there'")
        harness.server.query("SELECT pg_reload_conf()")
        kinds = [harness.attempt(sender).kind for _ in range(3)]
        assert kinds == [FailureKind.TIMEOUT] * 3
        assert len(harness.rows()) == 1
    finally:
        harness.server.query("ALTER SYSTEM RESET synchronous_standby_names")
        harness.server.query("SELECT pg_reload_conf()")
    assert harness.attempt(sender) is CONFIRMED
    assert len(harness.rows()) == 1


def test_cancelled_wait_for_the_standby_is_not_a_confirmation(harness):
    harness.make()
    cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    try:
        harness.server.query("ALTER SYSTEM SET synchronous_standby_names = 'absent'")
        harness.server.query("SELECT pg_reload_conf()")
        # The setting takes effect asynchronously, so repeat the insert until one waits.
        sender, results = harness.sender(), []

        def is_wait_cancelled():
            attempt = sender.attempt(*harness.items(BODY)[0]).addCallback(results.append)
            cancelled = []
            harness.until(lambda: cancelled.extend(harness.server.query(cancel)) or attempt.called)
            return cancelled

        harness.until(is_wait_cancelled)
    finally:
        harness.server.query("ALTER SYSTEM RESET synchronous_standby_names")
        harness.server.query("SELECT pg_reload_conf()")
    assert results[-1].kind is FailureKind.BROKEN
    assert "canceling wait for synchronous replication" in results[-1].reason


@pytest.mark.parametrize("mode", ["off", "local", "remote_write", "remote_apply"])
def test_commit_waits_for_the_standby_whatever_the_role_sets(harness, mode):
    harness.make()
    harness.record_commit_modes()
    harness.server.query(f"ALTER ROLE crowd SET synchronous_commit = {mode}")
    try:
        assert harness.attempt(harness.sender()) is CONFIRMED
    finally:
        harness.server.query("ALTER ROLE crowd RESET synchronous_commit")
    assert harness.commits() == {"remote_apply" if mode == "remote_apply" else "on"}


def add_trigger(harness, statements):
    harness.server.query(f"""
        CREATE OR REPLACE FUNCTION screen() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN IF NEW.body = '0' THEN {statements}; END IF; RETURN NEW; END $$""")
    harness.server.query(
        "CREATE TRIGGER screen BEFORE INSERT ON leads FOR EACH ROW EXECUTE FUNCTION screen()"
    )


def test_row_that_a_trigger_discards_is_not_confirmed(harness):
    harness.make()
    add_trigger(harness, "RETURN NULL")
    sender = harness.sender()
    assert harness.attempt(sender, b"1") is CONFIRMED
    duplicate, discarded, new = harness.attempt_batch(sender, b"1", b"0", b"3")
    assert (duplicate, discarded.kind, new) == (CONFIRMED, FailureKind.REFUSED, CONFIRMED)
    assert "trigger" in discarded.reason


def test_row_that_a_trigger_moves_to_a_child_table_is_confirmed(harness):
    harness.make()
    harness.server.query("CREATE TABLE child () INHERITS (leads)")
    try:
        add_trigger(harness, "INSERT INTO child VALUES (NEW.*); RETURN NULL")
        assert harness.attempt(harness.sender(), b"0") is CONFIRMED
        harness.server.query("ALTER TABLE child SET UNLOGGED")
        assert "child is UNLOGGED" in harness.attempt(harness.sender(), b"0", first=2).reason
    finally:
        harness.server.query("DROP TABLE child")


def test_users_own_columns_are_not_overwritten(harness):
    harness.make()
    harness.server.query(
        "ALTER TABLE leads ADD method text DEFAULT 'card', ADD accepted_at timestamptz, ADD crowd_target text"
    )
    assert harness.attempt(harness.sender()) is CONFIRMED
    assert harness.rows("method, accepted_at, crowd_target") == [("card", None, "/leads")]


# --- Failure classification ---


@pytest.mark.parametrize(
    ("change", "body", "expected"),
    [
        ("ALTER body TYPE jsonb USING NULL", b"no JSON", "json"),
        ("ALTER body TYPE text USING NULL", b"\0", "NUL"),
        ("ALTER body TYPE text USING NULL", b"\xff", "not valid UTF-8"),
        ("ALTER body TYPE varchar(3) USING NULL", b"four", "too long"),
        ("ADD CHECK (octet_length(body) < 3)", b"four", "check constraint"),
        ("ADD UNIQUE (body)", b"2", "unique constraint"),
        ("ADD UNIQUE (body)", os.urandom(9_000), "index"),
        ("ADD other bytea NOT NULL GENERATED ALWAYS AS (nullif(body, '1')) STORED", b"1", "not-null"),
    ],
)  # fmt: skip
def test_invalid_row_is_rejected_and_connection_stays_usable(harness, change, body, expected):
    harness.make()
    harness.server.query(f"ALTER TABLE leads {change}")
    sender = harness.sender()
    harness.attempt(sender, b"2", first=2)
    answer = harness.attempt(sender, body)
    assert answer.kind is FailureKind.REFUSED
    assert expected in answer.reason
    assert harness.connections() == 1, "the connection is as good as before"


@pytest.mark.parametrize(
    ("column", "body"),
    [
        ("text", b"a\0b"),
        ("text", b"\xff"),
        ("json", b'"ab\0"'),
        ("jsonb", b"[%b]" % b",".join([b"1e-99999"] * 100_000)),
        ("jsonb", b"[" * 100_000 + b"]" * 100_000),
    ],
    ids=["NUL", "binary", "NUL in JSON", "work limit", "depth"],
)
def test_body_that_never_fits_its_column_is_rejected_finally(harness, column, body):
    harness.make(column)
    sender = harness.sender()
    assert outcome_of(harness.attempt(sender, body)) is Outcome.DEAD
    results = harness.attempt_batch(sender, b"1", body, b"3")
    assert has_one_response_for_whole_batch(results), "so that the others are not dead-lettered"
    assert type(results[0]) is FinalRejection
    harness.server.query("ALTER TABLE leads ALTER body TYPE bytea USING NULL")
    assert harness.attempt(sender, body) is CONFIRMED


def test_invalid_json_is_final_unless_a_trigger_made_it(harness):
    harness.make("jsonb")
    assert outcome_of(harness.attempt(harness.sender(), b'{"v": NaN}')) is Outcome.DEAD
    add_trigger(harness, "PERFORM NEW.id::jsonb; RETURN NEW")
    result = harness.attempt(harness.sender(), b"0")
    assert ("22P02" in result.reason, outcome_of(result)) == (True, Outcome.RETRY)


def test_recursive_trigger_is_not_blamed_on_the_message(harness):
    harness.make("jsonb")
    add_trigger(harness, "INSERT INTO leads VALUES (NEW.*); RETURN NEW")
    result = harness.attempt(harness.sender(), b"0")
    assert "54001" in result.reason
    assert outcome_of(result) is Outcome.RETRY


def test_one_invalid_row_fails_the_whole_batch(harness):
    harness.make("jsonb")
    answers = harness.attempt_batch(harness.sender(), b"1", b"{", b"3")
    assert has_one_response_for_whole_batch(answers)
    assert answers[0].kind is FailureKind.REFUSED
    assert harness.rows() == []


def test_trigger_can_reject_a_message(harness):
    harness.make()
    harness.server.query("""
        CREATE OR REPLACE FUNCTION no() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN RAISE EXCEPTION 'no such shop'; END $$""")
    harness.server.query(
        "CREATE TRIGGER no BEFORE INSERT ON leads FOR EACH ROW EXECUTE FUNCTION no()"
    )
    answer = harness.attempt(harness.sender())
    assert answer == AttemptFailure(FailureKind.REFUSED, "no such shop (P0001)")


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("RENAME TO others", 'relation "leads" does not exist'),
        ("RENAME key TO other", 'column "key" of relation "leads" does not exist'),
        ("DROP CONSTRAINT leads_pkey", "no unique or exclusion constraint"),
        ("SET UNLOGGED", "run ALTER TABLE leads SET LOGGED"),
        ("ADD crowd_accepted_at text", "has type text; expected timestamptz"),
        ("ALTER position TYPE int", "column position of leads has type int4; expected int8"),
        ("ALTER body TYPE xml USING NULL", "expected bytea or json or jsonb or text or varchar"),
    ],
)
def test_wrong_table_schema_fails_as_misplaced(harness, change, expected):
    harness.make()
    harness.server.query("DROP TABLE IF EXISTS others")
    harness.server.query(f"ALTER TABLE leads {change}")
    sender = harness.sender()
    answer = harness.attempt(sender)
    assert answer.kind is FailureKind.MISPLACED
    assert expected in answer.reason
    harness.make()
    assert harness.attempt(sender) is CONFIRMED


@pytest.mark.parametrize(
    ("statements", "expected"),
    [
        ("INSERT INTO missing VALUES (1)", 'relation "missing" does not exist'),
        ("RAISE insufficient_privilege", "42501"),
        ("NEW.shop = NULL", "column shop of leads is NOT NULL without a default"),
    ],
)
def test_schema_error_that_depends_on_the_row_is_denied(harness, statements, expected):
    harness.make()
    harness.server.query("ALTER TABLE leads ADD shop text NOT NULL")
    add_trigger(harness, f"{statements}; ELSE NEW.shop = 'a'")
    sender = harness.sender()
    answer = harness.attempt(sender, b"0")
    assert (answer.kind, expected in answer.reason) == (FailureKind.DENIED, True)
    assert harness.attempt(sender, b"1") is CONFIRMED


def test_missing_partition_is_denied_until_it_is_created(harness):
    harness.server.query("DROP TABLE IF EXISTS leads")
    harness.server.query(CREATE_TABLE.format("leads", "jsonb") + " PARTITION BY RANGE (id)")
    sender = harness.sender()
    answer = harness.attempt(sender)
    assert (answer.kind, "no partition" in answer.reason) == (FailureKind.DENIED, True)
    harness.server.query("CREATE TABLE leads_rest PARTITION OF leads DEFAULT")
    assert harness.attempt(sender) is CONFIRMED


def test_row_level_policy_denies_only_its_rows(harness, monkeypatch):
    harness.make("jsonb")
    for statement in (
        "CREATE ROLE limited LOGIN",
        "GRANT INSERT, SELECT (id) ON leads TO limited",
        "ALTER TABLE leads ENABLE ROW LEVEL SECURITY",
        "CREATE POLICY open ON leads USING (true) WITH CHECK (body <> '0')",
    ):
        harness.server.query(statement)
    monkeypatch.setenv("CROWD_TEST_ANY", "any")
    sender = harness.sender('auth = { user = "limited", password = "env:CROWD_TEST_ANY" }')
    answer = harness.attempt(sender, b"0")
    assert (answer.kind, "row-level security" in answer.reason) == (FailureKind.DENIED, True)
    assert [harness.attempt(sender, b"1") for _ in range(2)] == [CONFIRMED] * 2
    assert harness.connections() == 1
    harness.server.query("REVOKE INSERT ON leads FROM limited")
    assert harness.attempt(sender, b"1").kind is FailureKind.MISPLACED


def test_unconvertible_body_late_in_a_large_batch_commits_nothing(harness):
    harness.make("text")
    sender = harness.sender()
    answers = harness.attempt_batch(sender, *[b"x" * 100_000] * 8, b"\xff")
    assert {answer.kind for answer in answers} == {FailureKind.REFUSED}
    assert harness.rows() == []
    assert harness.attempt(sender) is CONFIRMED


@pytest.mark.parametrize("size_bytes", [4_000, 20_000])
def test_row_that_is_too_large_for_an_index_is_final(harness, size_bytes):
    harness.make()
    harness.server.query("CREATE INDEX ON leads (body)")
    result = harness.attempt(harness.sender(), random.Random(1).randbytes(size_bytes))
    assert (type(result), result.kind) == (FinalRejection, FailureKind.REFUSED)


def test_table_can_be_recreated_under_an_open_connection(harness):
    harness.make()
    sender = harness.sender()
    assert harness.attempt(sender) is CONFIRMED
    for kind in ("text", "jsonb", "bytea"):
        harness.make(kind)
        answers = [harness.attempt(sender) for _ in range(2)]
        assert answers[-1] is CONFIRMED, answers
        assert answers[0] is CONFIRMED or answers[0].kind is FailureKind.MISPLACED


def test_rejected_body_is_accepted_after_column_type_changes(harness):
    harness.make("jsonb")
    sender = harness.sender()
    for kind, body in (("text", b"no JSON"), ("bytea", b"\xff")):
        assert harness.attempt(sender, body).kind is FailureKind.REFUSED
        harness.server.query(f"ALTER TABLE leads ALTER body TYPE {kind} USING NULL")
        assert harness.attempt(sender, body) is CONFIRMED
        harness.server.query("DELETE FROM leads")


def test_connection_is_replaced_after_its_maximum_age(harness, monkeypatch):
    """Otherwise a new optional column would stay empty."""
    monkeypatch.setattr(postgresql, "CONNECTION_AGE_MAX_S", 0.5)
    harness.make("jsonb")
    sender = harness.sender()
    assert harness.attempt(sender) is CONFIRMED
    harness.server.query("ALTER TABLE leads ADD crowd_method text")
    numbers = itertools.count(2)

    def fills_the_column():
        assert harness.attempt(sender, first=next(numbers)) is CONFIRMED
        return harness.rows("crowd_method")[-1] == ("POST",)

    harness.until(fills_the_column)


@pytest.mark.parametrize("old", ["bytea", "jsonb", "varchar(99)"])
def test_next_insert_follows_a_change_of_the_body_type(harness, old):
    harness.assert_follows_type_change(old)


@pytest.mark.parametrize("is_duplicate", [False, True])
@pytest.mark.parametrize(
    "migration",
    [
        ["ALTER TABLE leads SET UNLOGGED"],
        ["CREATE UNLOGGED TABLE child () INHERITS (leads)"],
        [
            "ALTER TABLE leads RENAME TO others",
            "CREATE UNLOGGED TABLE leads (LIKE others INCLUDING ALL)",
        ],
        [
            "ALTER TABLE leads RENAME TO others",
            "ALTER TABLE others SET UNLOGGED",
            "CREATE VIEW leads AS SELECT * FROM others",
        ],
    ],
    ids=["altered", "child", "replaced", "view"],
)
def test_no_insert_is_confirmed_once_the_table_is_unlogged(harness, migration, is_duplicate):
    harness.make()
    harness.server.query("DROP TABLE IF EXISTS others")
    sender = harness.sender()
    assert harness.attempt(sender) is CONFIRMED
    try:
        for statement in migration:
            harness.server.query(statement)
        bodies = [b"1"] if is_duplicate else [b"1", b"2"]
        assert all("is UNLOGGED" in x.reason for x in harness.attempt_batch(sender, *bodies))
    finally:
        harness.server.query("DROP TABLE IF EXISTS child, others CASCADE")


def test_new_row_is_not_confirmed_in_a_table_that_became_unlogged(harness):
    harness.make()
    sender = harness.sender()
    assert harness.attempt(sender) is CONFIRMED
    harness.server.query("ALTER TABLE leads SET UNLOGGED")
    assert "is UNLOGGED" in harness.attempt(sender, first=2).reason
    harness.server.query("ALTER TABLE leads SET LOGGED")
    assert harness.attempt(sender, first=2) is CONFIRMED


@pytest.mark.parametrize("name", ["line", r"Odd's \ name"])
def test_table_may_have_the_name_of_a_type_or_need_quotes(harness, name):
    harness.server.query(CREATE_TABLE.format(f'"{name}"', "jsonb"))
    assert harness.attempt(harness.sender(table=name.replace("\\", "\\\\"))) is CONFIRMED


def test_missing_database_or_privilege_fails_as_misplaced(harness, monkeypatch):
    harness.make()
    answer = harness.attempt(harness.sender(database="none"))
    assert answer == AttemptFailure(FailureKind.MISPLACED, 'database "none" does not exist (3D000)')
    harness.server.query("DROP ROLE IF EXISTS reader")
    harness.server.query("CREATE ROLE reader LOGIN")
    monkeypatch.setenv("CROWD_TEST_ANY", "any")
    sender = harness.sender('auth = { user = "reader", password = "env:CROWD_TEST_ANY" }')
    answer = harness.attempt(sender)
    assert answer == AttemptFailure(
        FailureKind.MISPLACED, "permission denied for table leads (42501)"
    )


def test_read_only_server_is_a_connect_failure(harness):
    harness.make()
    sender = harness.sender()
    harness.server.query("ALTER ROLE crowd SET default_transaction_read_only = on")
    try:
        answer = harness.attempt(sender)
    finally:
        harness.server.query("ALTER ROLE crowd RESET default_transaction_read_only")
    assert answer == AttemptFailure(
        FailureKind.CONNECT,
        "cannot execute INSERT in a read-only transaction; the server is read-only (25006)",
    )


@pytest.mark.parametrize(
    ("state", "kind"),
    [
        ("53300", FailureKind.BUSY),
        ("53100", FailureKind.BUSY),
        ("40P01", FailureKind.BUSY),
        ("55P03", FailureKind.BUSY),
        ("57P01", FailureKind.CONNECT),
        ("57P03", FailureKind.CONNECT),
        ("57014", FailureKind.TIMEOUT),
        ("2200H", FailureKind.MISPLACED),
        ("3F000", FailureKind.MISPLACED),
        ("28P01", FailureKind.MISPLACED),
        ("08003", FailureKind.BROKEN),
        ("XX000", FailureKind.BROKEN),
    ],
)
def test_sqlstate_maps_to_failure_kind(state, kind):
    error = postgresql_errors.asyncpg.PostgresError.new({"C": state, "M": "text", "D": "the row"})
    assert postgresql_errors.classify_error(error) == AttemptFailure(kind, f"text ({state})")


# --- Authentication, TLS and egress ---


@pytest.fixture
def guarded(harness, tmp_path):
    """Require a password for user ``asked``; return the file that contains it."""
    harness.make()
    rules = Path(harness.server.data) / "pg_hba.conf"
    before = rules.read_text()
    harness.server.query("DROP ROLE IF EXISTS asked")
    harness.server.query("CREATE ROLE asked LOGIN PASSWORD 'old'")
    harness.server.query("GRANT INSERT, SELECT (id) ON leads TO asked")
    rules.write_text(f"host all asked all scram-sha-256\n{before}")
    harness.server.query("SELECT pg_reload_conf()")
    secret = tmp_path / "password"
    secret.write_text("old\n")
    yield secret
    rules.write_text(before)
    harness.server.query("SELECT pg_reload_conf()")


def test_login_fails_until_the_password_file_is_correct(harness, guarded, monkeypatch):
    seconds = [0.0]
    monkeypatch.setattr(harness.reactor, "seconds", lambda: seconds[0] + time.monotonic())
    sender = harness.sender(f'auth = {{ user = "asked", password = "file:{guarded}" }}')
    assert harness.attempt(sender) is CONFIRMED
    harness.server.query("ALTER ROLE asked PASSWORD 'new'")
    guarded.write_text("wrong\n")
    seconds[0] += READ_EVERY_S
    answer = harness.attempt(sender)
    assert answer.kind is FailureKind.MISPLACED
    assert answer.reason == 'password authentication failed for user "asked" (28P01)'
    guarded.write_text("new\n")
    seconds[0] += READ_EVERY_S
    assert harness.attempt(sender) is CONFIRMED
    guarded.unlink()
    seconds[0] += READ_EVERY_S
    assert harness.attempt(sender).kind is FailureKind.UNSIGNED


def test_pg_variables_and_pgpass_are_ignored(harness, guarded, monkeypatch):
    home = guarded.parent
    (home / ".pgpass").write_text("*:*:*:*:old\n")
    (home / ".pgpass").chmod(0o600)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("PGPASSWORD", "old")
    monkeypatch.setenv("PGSSLMODE", "verify-full")
    monkeypatch.setenv("PGSERVICE", "other")
    monkeypatch.setenv("PGTARGETSESSIONATTRS", "standby")
    monkeypatch.setenv("PGUSER", "asked")
    assert harness.attempt(harness.sender()) is CONFIRMED
    monkeypatch.setattr(postgresql, "_DEFAULT_LOGIN", ("asked", ""))
    assert harness.attempt(harness.sender()).kind is FailureKind.MISPLACED


def test_denied_address_is_not_connected_to(harness):
    answer = harness.attempt(
        harness.sender('reach.deny = ["127.0.0.0/8", "::1"]', host="localhost")
    )
    assert answer.kind is FailureKind.CONNECT
    assert "127.0.0.1 is blocked by egress.deny (127.0.0.0/8)" in answer.reason
    answer = harness.attempt(harness.sender('reach.allow = ["10.0.0.0/8"]'))
    assert answer.reason == "127.0.0.1 is not allowed by egress.allow"


@pytest.fixture
def secured(harness, tmp_path):
    """Enable TLS on the server for localhost; return the CA file."""
    harness.make()
    authority = create_cluster_ca("inside")
    (tmp_path / "ca.pem").write_bytes(authority[0])
    made = create_node_certificate(*authority, "inside", "server", ["localhost"])
    data = Path(harness.server.data)
    for name, content in zip(("server.crt", "server.key"), made, strict=True):
        (data / name).write_bytes(content)
        (data / name).chmod(0o600)
        if os.geteuid() == 0:
            shutil.chown(data / name, "postgres", "postgres")
    harness.server.query("ALTER SYSTEM SET ssl = on")
    harness.server.query("SELECT pg_reload_conf()")
    yield tmp_path / "ca.pem"
    harness.server.query("ALTER SYSTEM RESET ssl")
    harness.server.query("SELECT pg_reload_conf()")


def test_tls_requires_the_right_ca_and_host_name(harness, secured, tmp_path):
    sender = harness.sender(f'tls.authority = "{secured}"', host="localhost")
    assert harness.attempt(sender) is CONFIRMED
    ((is_secure,),) = harness.server.query("""
        SELECT ssl FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE application_name = 'crowd'
        """)
    assert is_secure
    by_number = harness.attempt(harness.sender(f'tls.authority = "{secured}"'))
    assert by_number == AttemptFailure(
        FailureKind.TLS, "the certificate is not valid for 127.0.0.1"
    )
    (tmp_path / "other.pem").write_bytes(create_cluster_ca("other")[0])
    for more in (f'tls.authority = "{tmp_path}/other.pem"', "postgresql.tls = true"):
        answer = harness.attempt(harness.sender(more, host="localhost"))
        expected = "the certificate is not signed by a trusted CA"
        assert answer == AttemptFailure(FailureKind.TLS, expected)
    secured.write_bytes((tmp_path / "other.pem").read_bytes())
    answer = harness.attempt(harness.sender(f'tls.authority = "{secured}"', host="localhost"))
    assert answer.kind is FailureKind.TLS, "the file is read again once it has changed"
    answer = harness.attempt(
        harness.sender(f'tls.authority = "{tmp_path}/none.pem"', host="localhost")
    )
    assert answer.reason == f"tls.ca_file {tmp_path}/none.pem: No such file or directory"


def test_client_certificate_authentication(harness, secured, guarded, tmp_path):
    data = Path(harness.server.data)
    (data / "ca.crt").write_bytes(secured.read_bytes())
    (data / "ca.crt").chmod(0o644)
    rules = data / "pg_hba.conf"
    rules.write_text(f"hostssl all asked all trust clientcert=verify-ca\n{rules.read_text()}")
    harness.server.query("ALTER SYSTEM SET ssl_ca_file = 'ca.crt'")
    harness.server.query("SELECT pg_reload_conf()")
    for name in ("server.crt", "server.key"):
        shutil.copyfile(data / name, tmp_path / name)
    login = f'auth = {{ user = "asked", password = "file:{guarded}" }}\ntls.authority = "{secured}"'
    answer = harness.attempt(harness.sender(login, host="localhost"))
    assert (answer.kind, "client certificate" in answer.reason) == (FailureKind.MISPLACED, True)
    shown = f"""
        tls.certificate = "{tmp_path}/server.crt"
        tls.private_key = "{tmp_path}/server.key" """
    assert harness.attempt(harness.sender(login + shown, host="localhost")) is CONFIRMED
    certificate, key = create_node_certificate(
        *create_cluster_ca("other"), "other", "crowd", ["localhost"]
    )
    (tmp_path / "server.crt").write_bytes(certificate)
    (tmp_path / "server.key").write_bytes(key)
    answer = harness.attempt(harness.sender(login + shown, host="localhost"))
    # The server's alert is lost if it closes the connection before crowd has read it.
    assert (answer.kind, "unknown ca" in answer.reason) == (FailureKind.TLS, True) or (
        (answer.kind, "tls.certificate" in answer.reason) == (FailureKind.CONNECT, True)
    )


def test_server_requiring_tls_yields_a_configuration_hint(harness, guarded):
    rules = Path(harness.server.data) / "pg_hba.conf"
    rules.write_text(f"hostnossl all asked all reject\n{rules.read_text()}")
    harness.server.query("SELECT pg_reload_conf()")
    sender = harness.sender(f'auth = {{ user = "asked", password = "file:{guarded}" }}')
    answer = harness.attempt(sender)
    assert answer.kind is FailureKind.MISPLACED
    assert "no encryption; the server requires TLS: set postgresql.tls" in answer.reason


def test_closed_port_is_reported_as_connection_refused(harness, monkeypatch):
    monkeypatch.setattr(harness.server, "port", 9)
    assert harness.attempt(harness.sender()) == AttemptFailure(
        FailureKind.CONNECT, "Connection refused"
    )


def test_nothing_is_sent_if_tls_is_required_but_unsupported(harness):
    harness.make()
    answer = harness.attempt(harness.sender("postgresql.tls = true"))
    assert (answer.kind, "rejected SSL" in answer.reason) == (FailureKind.CONNECT, True)
    assert harness.rows() == []


# --- Connections ------------------------------------------------------------------------------------


def test_hung_server_times_out_without_leaking_tasks(harness):
    harness.make()
    sender = harness.sender('timeout = "500 ms"')
    assert harness.attempt(sender) is CONFIRMED
    (pid,) = harness.server.query(
        "SELECT pid FROM pg_stat_activity WHERE application_name = 'crowd'"
    )[0]
    processes = (pid, harness.server.process.pid)
    for process in processes:
        os.kill(process, signal.SIGSTOP)
    try:
        # First on the existing connection, then on a new one.
        for number, kind in ((2, FailureKind.TIMEOUT), (3, FailureKind.CONNECT)):
            began_s = time.monotonic()
            answer = harness.attempt(sender, first=number)
            assert answer.kind is kind
            assert time.monotonic() - began_s < 2
        loop = asyncio_loop_for(harness.reactor)
        harness.until(
            lambda: not postgresql.asyncio.all_tasks(loop), postgresql_insert.CLOSE_TIMEOUT_S + 5
        )
    finally:
        for process in processes:
            os.kill(process, signal.SIGCONT)
    harness.until(lambda: harness.attempt(sender) is CONFIRMED)


def test_connections_are_limited_and_closed_when_idle(harness, monkeypatch):
    monkeypatch.setattr(postgresql, "CONNECTION_AGE_MAX_S", 0.3)
    harness.make()
    sender = harness.sender()
    in_flight = [sender.attempt(*item) for item in harness.items(*[BODY] * 40)]
    assert all(harness.wait(each) is CONFIRMED for each in in_flight)
    assert 1 < harness.connections() <= postgresql.CONNECTIONS_MAX
    harness.until(lambda: harness.connections() == 0)
    assert harness.attempt(sender, first=99) is CONFIRMED


def test_locked_table_does_not_accumulate_connections(harness):
    """The server would keep waiting for departed clients and run out of connections."""
    harness.make()
    sender = harness.sender('timeout = "500 ms"')
    lock = "DO $$ BEGIN LOCK TABLE leads; PERFORM pg_sleep(5); END $$"
    locked = Thread(target=harness.server.query, args=(lock,))
    locked.start()
    harness.until(lambda: harness.attempt(sender) != CONFIRMED)
    assert harness.attempt(sender).kind is FailureKind.TIMEOUT
    harness.until(lambda: harness.connections() == 0)
    assert locked.is_alive()
    locked.join()
    assert harness.attempt(sender) is CONFIRMED


def test_nothing_is_written_if_the_lease_expires_during_the_conversion(harness):
    harness.make()
    sender = harness.sender()
    sender.holds_leader_lease = iter([True, False]).__next__
    assert harness.attempt(sender).kind is FailureKind.FENCED
    assert harness.rows() == []


def test_nothing_is_written_without_a_lease(harness):
    harness.make()
    sender = harness.sender()
    harness.may_send = False
    answer = harness.attempt(sender)
    assert answer.kind is FailureKind.FENCED
    assert outcome_of(answer) is Outcome.RETRY
    assert harness.rows() == []
    locks = "SELECT 1 FROM pg_locks WHERE relation = 'leads'::regclass AND pid <> pg_backend_pid()"
    assert harness.server.query(locks) == [], "no lock may be left on the table"


@pytest.mark.parametrize("stop", ["close", "abort"])
def test_attempt_after_close_is_rejected_without_writing(harness, stop):
    harness.make()
    sender = harness.sender()
    getattr(sender, stop)()
    assert harness.attempt(sender).kind is FailureKind.STOPPED
    assert [one.kind for one in harness.attempt_batch(sender, b"1", b"2")] == [
        FailureKind.STOPPED
    ] * 2
    assert harness.rows() == []


def test_close_drains_attempts_and_abort_fails_them(harness):
    harness.make()
    sender = harness.sender()
    (item,) = harness.items(BODY)
    in_flight = sender.attempt(*item)
    sender.close()
    assert harness.wait(in_flight) is CONFIRMED
    harness.until(lambda: harness.connections() == 0)
    sender = harness.sender()
    in_flight = sender.attempt(*item)
    harness.reactor.iterate(0)
    sender.abort()
    assert harness.wait(in_flight).kind is FailureKind.STOPPED
