"""The PostgreSQL sender against a real server."""

from __future__ import annotations

import itertools
import json
import os
import shutil
import signal
import time
from pathlib import Path
from threading import Thread

import pytest

from crowd.config.file import from_text
from crowd.delivery.planning.outcome import CONFIRMED, Failed, Outcome, is_shared, outcome_of
from crowd.delivery.queues import postgresql
from crowd.delivery.queues.guest import guest_of
from crowd.delivery.secrets import READ_EVERY_S
from crowd.http.client.failure import FailureKind
from crowd.model.message import Message
from crowd.raft.certificates import make_authority, make_node
from tests.integration.destinations.postgresql import PostgreSQLServer
from tests.unit.delivery.queues.desk import BODY, Desk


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
def desk(reactor, server):
    made = Desk(reactor, server)
    reactor.getThreadPool().start()  # for name resolution
    yield made
    for courier in made.couriers:
        courier.abort()
    made.until(lambda: made.connections() == 0)
    reactor.getThreadPool().stop()


# --- Stored rows ---


@pytest.mark.parametrize("kind", ["bytea", "text", "varchar(99)", "json", "jsonb"])
def test_a_message_is_a_row_whatever_of_these_the_body_is(desk, kind):
    desk.make(kind)
    courier = desk.courier('order = "json:/shop"\npass_headers = ["content-type", "x-none"]')
    assert desk.attempt(courier) is CONFIRMED
    ((found, position, key, headers, body),) = desk.rows("id, position, key, headers, body")
    assert (found, position, key) == ("0123abcd-0000000000000001", 1, '"Zoë"')
    assert json.loads(headers) == {"content-type": "application/json"}
    assert (body if kind == "bytea" else body.encode()) == BODY


def test_what_the_page_has_to_paste_works(desk):
    page = (Path(__file__).parents[4] / "docs/how-to/postgresql.md").read_text("utf-8")
    (consumer,) = from_text(page.split("```toml\n")[1].split("```")[0], "file").consumers
    assert consumer.url.startswith("postgresql://")
    desk.server.query("DROP TABLE IF EXISTS leads")
    for statement in page.split("```sql\n")[1].split("```")[0].split(";")[:-1]:
        desk.server.query(statement)
    generated = page.split("are generated: `")[1].split("`")[0]
    desk.server.query(f"ALTER TABLE leads ADD {generated}")
    assert desk.attempt(desk.courier()) is CONFIRMED
    assert desk.rows("shop") == [("Zoë",)]


def test_a_header_is_text_whatever_its_octets_are(desk):
    desk.make()
    (_, naming) = desk.items(BODY)[0]
    headers = (b"X-Name", "Zoë".encode()), (b"X-Name", b"Zo\xeb")
    message = Message(b"POST", b"/leads", headers, BODY, 1, b"192.0.2.1", b"http")
    courier = desk.courier('pass_headers = ["x-name"]')
    assert desk.wait(courier.attempt(message, naming)) is CONFIRMED
    assert json.loads(desk.rows("headers")[0][0]) == {"x-name": "Zoë, Zoë"}


def test_a_second_copy_is_dropped_and_so_is_a_replay(desk):
    desk.make()
    courier = desk.courier()
    for replay in (False, False, True):
        assert desk.attempt(courier, replay=replay) is CONFIRMED
    assert desk.attempt_batch(courier, BODY, b"2", b"3") == [CONFIRMED] * 3
    assert len(desk.rows()) == 3
    desk.server.query("DELETE FROM leads")
    assert desk.attempt(courier, replay=True) is CONFIRMED
    assert len(desk.rows()) == 1


def test_what_a_standby_may_lack_is_not_confirmed(desk):
    """The first attempt times out waiting for the standby, but leaves its row on the primary."""
    desk.make()
    courier = desk.courier('timeout = "500 ms"')
    try:
        desk.server.query("ALTER SYSTEM SET synchronous_standby_names = 'none_is_there'")
        desk.server.query("SELECT pg_reload_conf()")
        kinds = [desk.attempt(courier).kind for _ in range(3)]
        assert kinds == [FailureKind.TIMEOUT] * 3
        assert len(desk.rows()) == 1
    finally:
        desk.server.query("ALTER SYSTEM RESET synchronous_standby_names")
        desk.server.query("SELECT pg_reload_conf()")
    assert desk.attempt(courier) is CONFIRMED
    assert len(desk.rows()) == 1


def test_commits_are_on_disk_also_where_the_server_would_not_wait_for_it(desk):
    desk.make()
    desk.note_commits()
    desk.server.query("ALTER ROLE crowd SET synchronous_commit = off")
    try:
        assert desk.attempt(desk.courier()) is CONFIRMED
    finally:
        desk.server.query("ALTER ROLE crowd RESET synchronous_commit")
    assert desk.commits() == {"on"}


# --- Failure classification ---


@pytest.mark.parametrize(
    ("change", "body", "words"),
    [
        ("ALTER body TYPE jsonb USING NULL", b"no JSON", "json"),
        ("ALTER body TYPE jsonb USING NULL", rb'"\u0000"', "Unicode"),
        ("ALTER body TYPE text USING NULL", b"\0", "0x00"),
        ("ALTER body TYPE text USING NULL", b"\xff", "no UTF-8"),
        ("ALTER body TYPE varchar(3) USING NULL", b"four", "too long"),
        ("ADD CHECK (octet_length(body) < 3)", b"four", "check constraint"),
        ("ADD UNIQUE (body)", b"2", "unique constraint"),
        ("ADD UNIQUE (body)", os.urandom(9_000), "index"),
        ("ADD other bytea NOT NULL GENERATED ALWAYS AS (nullif(body, '1')) STORED", b"1", "not-null"),
    ],
)  # fmt: skip
def test_what_never_fits_is_refused_and_holds_up_nothing_else(desk, change, body, words):
    desk.make()
    desk.server.query(f"ALTER TABLE leads {change}")
    courier = desk.courier()
    desk.attempt(courier, b"2", first=2)
    answer = desk.attempt(courier, body)
    assert answer.kind is FailureKind.REFUSED
    assert words in answer.words
    assert desk.connections() == 1, "the connection is as good as before"


def test_one_that_never_fits_spoils_its_batch_for_all_alike(desk):
    desk.make("jsonb")
    answers = desk.attempt_batch(desk.courier(), b"1", b"{", b"3")
    assert is_shared(answers)
    assert answers[0].kind is FailureKind.REFUSED
    assert desk.rows() == []


def test_a_trigger_may_refuse_a_message(desk):
    desk.make()
    desk.server.query("""
        CREATE OR REPLACE FUNCTION no() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN RAISE EXCEPTION 'no such shop'; END $$""")
    desk.server.query("CREATE TRIGGER no BEFORE INSERT ON leads FOR EACH ROW EXECUTE FUNCTION no()")
    answer = desk.attempt(desk.courier())
    assert answer == Failed(FailureKind.REFUSED, "no such shop (P0001)")


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ("RENAME TO others", 'relation "leads" does not exist'),
        ("RENAME key TO other", 'column "key" of relation "leads" does not exist'),
        ("DROP CONSTRAINT leads_pkey", "no unique or exclusion constraint"),
        ("ADD other text NOT NULL", "column other of leads is required and has no default"),
        ("ALTER position TYPE int", "column position of leads is int4; expected int8"),
        ("ALTER body TYPE xml USING NULL", "expected bytea or json or jsonb or text or varchar"),
    ],
)
def test_a_table_that_is_not_as_it_should_be_holds_the_consumer(desk, change, words):
    desk.make()
    desk.server.query("DROP TABLE IF EXISTS others")
    desk.server.query(f"ALTER TABLE leads {change}")
    courier = desk.courier()
    answer = desk.attempt(courier)
    assert answer.kind is FailureKind.MISPLACED
    assert words in answer.words
    desk.make()
    assert desk.attempt(courier) is CONFIRMED


def test_a_table_may_change_under_a_connection(desk):
    desk.make()
    courier = desk.courier()
    assert desk.attempt(courier) is CONFIRMED
    for kind in ("text", "jsonb", "bytea"):
        desk.make(kind)
        answers = [desk.attempt(courier) for _ in range(2)]
        assert answers[-1] is CONFIRMED, answers
        assert answers[0] is CONFIRMED or answers[0].kind is FailureKind.MISPLACED


def test_what_a_column_refused_it_takes_as_soon_as_its_type_is_right(desk):
    desk.make("jsonb")
    courier = desk.courier()
    for kind, body in (("text", b"no JSON"), ("bytea", b"\xff")):
        assert desk.attempt(courier, body).kind is FailureKind.REFUSED
        desk.server.query(f"ALTER TABLE leads ALTER body TYPE {kind} USING NULL")
        assert desk.attempt(courier, body) is CONFIRMED
        desk.server.query("DELETE FROM leads")


def test_a_connection_is_used_for_a_while_only(desk, monkeypatch):
    """Otherwise a column that used to be jsonb would keep losing the bodies' whitespace."""
    monkeypatch.setattr(postgresql, "AGE_S", 0.5)
    desk.make("jsonb")
    courier = desk.courier()
    assert desk.attempt(courier) is CONFIRMED
    desk.server.query("ALTER TABLE leads ALTER body TYPE text")
    numbers = itertools.count(2)

    def arrives_as_it_is():
        assert desk.attempt(courier, b'{"a":  1}', first=next(numbers)) is CONFIRMED
        return desk.rows("body")[-1] == ('{"a":  1}',)

    desk.until(arrives_as_it_is)


def test_a_database_or_a_right_that_is_missing_holds_the_consumer(desk, monkeypatch):
    desk.make()
    answer = desk.attempt(desk.courier(database="none"))
    assert answer == Failed(FailureKind.MISPLACED, 'database "none" does not exist (3D000)')
    desk.server.query("DROP ROLE IF EXISTS reader")
    desk.server.query("CREATE ROLE reader LOGIN")
    monkeypatch.setenv("CROWD_TEST_ANY", "any")
    courier = desk.courier('auth = { user = "reader", password = "env:CROWD_TEST_ANY" }')
    answer = desk.attempt(courier)
    assert answer == Failed(FailureKind.MISPLACED, "permission denied for table leads (42501)")


def test_a_server_that_takes_nothing_now_is_tried_again(desk):
    desk.make()
    courier = desk.courier()
    desk.server.query("ALTER ROLE crowd SET default_transaction_read_only = on")
    try:
        answer = desk.attempt(courier)
    finally:
        desk.server.query("ALTER ROLE crowd RESET default_transaction_read_only")
    assert answer == Failed(FailureKind.CONNECT, "the server is read-only (25006)")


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
def test_what_other_states_mean(state, kind):
    error = postgresql.asyncpg.PostgresError.new({"C": state, "M": "words", "D": "the row"})
    assert postgresql.failed(error) == Failed(kind, f"words ({state})")


# --- Authentication, TLS and egress ---


@pytest.fixture
def guarded(desk, tmp_path):
    """Require a password for user ``asked``; return the file that contains it."""
    desk.make()
    rules = Path(desk.server.data) / "pg_hba.conf"
    before = rules.read_text()
    desk.server.query("DROP ROLE IF EXISTS asked")
    desk.server.query("CREATE ROLE asked LOGIN PASSWORD 'old'")
    desk.server.query("GRANT INSERT, SELECT (id) ON leads TO asked")
    rules.write_text(f"host all asked all scram-sha-256\n{before}")
    desk.server.query("SELECT pg_reload_conf()")
    secret = tmp_path / "password"
    secret.write_text("old\n")
    yield secret
    rules.write_text(before)
    desk.server.query("SELECT pg_reload_conf()")


def test_a_login_is_refused_until_its_secret_is_right(desk, guarded, monkeypatch):
    seconds = [0.0]
    monkeypatch.setattr(desk.reactor, "seconds", lambda: seconds[0] + time.monotonic())
    courier = desk.courier(f'auth = {{ user = "asked", password = "file:{guarded}" }}')
    assert desk.attempt(courier) is CONFIRMED
    desk.server.query("ALTER ROLE asked PASSWORD 'new'")
    guarded.write_text("wrong\n")
    seconds[0] += READ_EVERY_S
    answer = desk.attempt(courier)
    assert answer.kind is FailureKind.MISPLACED
    assert answer.words == 'password authentication failed for user "asked" (28P01)'
    guarded.write_text("new\n")
    seconds[0] += READ_EVERY_S
    assert desk.attempt(courier) is CONFIRMED
    guarded.unlink()
    seconds[0] += READ_EVERY_S
    assert desk.attempt(courier).kind is FailureKind.UNSIGNED


def test_nothing_is_read_that_the_client_would_look_for(desk, guarded, monkeypatch):
    home = guarded.parent
    (home / ".pgpass").write_text("*:*:*:*:old\n")
    (home / ".pgpass").chmod(0o600)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("PGPASSWORD", "old")
    monkeypatch.setenv("PGSSLMODE", "verify-full")
    monkeypatch.setenv("PGSERVICE", "other")
    monkeypatch.setenv("PGTARGETSESSIONATTRS", "standby")
    monkeypatch.setenv("PGUSER", "asked")
    assert desk.attempt(desk.courier()) is CONFIRMED
    monkeypatch.setattr(postgresql, "_NOBODY", ("asked", ""))
    assert desk.attempt(desk.courier()).kind is FailureKind.MISPLACED


def test_an_address_that_may_not_be_reached_is_not(desk):
    answer = desk.attempt(desk.courier('reach.deny = ["127.0.0.0/8", "::1"]', host="localhost"))
    assert answer.kind is FailureKind.CONNECT
    assert "127.0.0.1 is in 127.0.0.0/8 of reach.deny" in answer.words
    answer = desk.attempt(desk.courier('reach.allow = ["10.0.0.0/8"]'))
    assert answer.words == "127.0.0.1 is in no network of reach.allow"


@pytest.fixture
def secured(desk, tmp_path):
    """Enable TLS on the server for localhost; return the CA file."""
    desk.make()
    authority = make_authority("inside")
    (tmp_path / "ca.pem").write_bytes(authority[0])
    made = make_node(*authority, "inside", "server", ["localhost"])
    data = Path(desk.server.data)
    for name, content in zip(("server.crt", "server.key"), made, strict=True):
        (data / name).write_bytes(content)
        (data / name).chmod(0o600)
        if os.geteuid() == 0:
            shutil.chown(data / name, "postgres", "postgres")
    desk.server.query("ALTER SYSTEM SET ssl = on")
    desk.server.query("SELECT pg_reload_conf()")
    yield tmp_path / "ca.pem"
    desk.server.query("ALTER SYSTEM RESET ssl")
    desk.server.query("SELECT pg_reload_conf()")


def test_tls_needs_the_right_authority_and_the_right_name(desk, secured, tmp_path):
    courier = desk.courier(f'tls.authority = "{secured}"', host="localhost")
    assert desk.attempt(courier) is CONFIRMED
    ((is_secure,),) = desk.server.query("""
        SELECT ssl FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE application_name = 'crowd'
        """)
    assert is_secure
    by_number = desk.attempt(desk.courier(f'tls.authority = "{secured}"'))
    assert by_number == Failed(FailureKind.TLS, "the certificate is not for 127.0.0.1")
    (tmp_path / "other.pem").write_bytes(make_authority("other")[0])
    for more in (f'tls.authority = "{tmp_path}/other.pem"', "postgresql.tls = true"):
        answer = desk.attempt(desk.courier(more, host="localhost"))
        words = "the certificate is not of an authority that is trusted"
        assert answer == Failed(FailureKind.TLS, words)
    secured.write_bytes((tmp_path / "other.pem").read_bytes())
    answer = desk.attempt(desk.courier(f'tls.authority = "{secured}"', host="localhost"))
    assert answer.kind is FailureKind.TLS, "the file is read again once it has changed"
    answer = desk.attempt(desk.courier(f'tls.authority = "{tmp_path}/none.pem"', host="localhost"))
    assert answer.words == f"tls.authority {tmp_path}/none.pem: No such file or directory"


def test_crowd_can_show_a_certificate(desk, secured, guarded, tmp_path):
    data = Path(desk.server.data)
    (data / "ca.crt").write_bytes(secured.read_bytes())
    (data / "ca.crt").chmod(0o644)
    rules = data / "pg_hba.conf"
    rules.write_text(f"hostssl all asked all trust clientcert=verify-ca\n{rules.read_text()}")
    desk.server.query("ALTER SYSTEM SET ssl_ca_file = 'ca.crt'")
    desk.server.query("SELECT pg_reload_conf()")
    for name in ("server.crt", "server.key"):
        shutil.copyfile(data / name, tmp_path / name)
    login = f'auth = {{ user = "asked", password = "file:{guarded}" }}\ntls.authority = "{secured}"'
    answer = desk.attempt(desk.courier(login, host="localhost"))
    assert (answer.kind, "client certificate" in answer.words) == (FailureKind.MISPLACED, True)
    shown = f"""
        tls.certificate = "{tmp_path}/server.crt"
        tls.private_key = "{tmp_path}/server.key" """
    assert desk.attempt(desk.courier(login + shown, host="localhost")) is CONFIRMED
    certificate, key = make_node(*make_authority("other"), "other", "crowd", ["localhost"])
    (tmp_path / "server.crt").write_bytes(certificate)
    (tmp_path / "server.key").write_bytes(key)
    answer = desk.attempt(desk.courier(login + shown, host="localhost"))
    # The server's alert is lost if it closes the connection before crowd has read it.
    assert (answer.kind, "unknown ca" in answer.words) == (FailureKind.TLS, True) or (
        (answer.kind, "tls.certificate" in answer.words) == (FailureKind.CONNECT, True)
    )


def test_who_comes_without_tls_where_it_is_asked_for_hears_what_to_set(desk, guarded):
    rules = Path(desk.server.data) / "pg_hba.conf"
    rules.write_text(f"hostnossl all asked all reject\n{rules.read_text()}")
    desk.server.query("SELECT pg_reload_conf()")
    courier = desk.courier(f'auth = {{ user = "asked", password = "file:{guarded}" }}')
    answer = desk.attempt(courier)
    assert answer.kind is FailureKind.MISPLACED
    assert "no encryption; expected TLS: set postgresql.tls" in answer.words


def test_who_is_not_there_is_told_plainly(desk, monkeypatch):
    monkeypatch.setattr(desk.server, "port", 9)
    assert desk.attempt(desk.courier()) == Failed(FailureKind.CONNECT, "Connection refused")


def test_a_server_without_tls_gets_nothing_if_it_is_asked_for(desk):
    desk.make()
    answer = desk.attempt(desk.courier("postgresql.tls = true"))
    assert (answer.kind, "rejected SSL" in answer.words) == (FailureKind.CONNECT, True)
    assert desk.rows() == []


# --- Connections ------------------------------------------------------------------------------------


def test_a_server_that_hangs_is_given_up_in_time_and_leaves_nothing_behind(desk):
    desk.make()
    courier = desk.courier('timeout = "500 ms"')
    assert desk.attempt(courier) is CONFIRMED
    (pid,) = desk.server.query("SELECT pid FROM pg_stat_activity WHERE application_name = 'crowd'")[
        0
    ]
    processes = (pid, desk.server.process.pid)
    for process in processes:
        os.kill(process, signal.SIGSTOP)
    try:
        # First on the existing connection, then on a new one.
        for number, kind in ((2, FailureKind.TIMEOUT), (3, FailureKind.CONNECT)):
            began_s = time.monotonic()
            answer = desk.attempt(courier, first=number)
            assert answer.kind is kind
            assert time.monotonic() - began_s < 2
        loop = guest_of(desk.reactor)
        desk.until(lambda: not postgresql.asyncio.all_tasks(loop), postgresql.CLOSE_S + 5)
    finally:
        for process in processes:
            os.kill(process, signal.SIGCONT)
    desk.until(lambda: desk.attempt(courier) is CONFIRMED)


def test_connections_are_few_and_end_when_nothing_needs_them(desk, monkeypatch):
    monkeypatch.setattr(postgresql, "AGE_S", 0.3)
    desk.make()
    courier = desk.courier()
    under_way = [courier.attempt(*item) for item in desk.items(*[BODY] * 40)]
    assert all(desk.wait(each) is CONFIRMED for each in under_way)
    assert 1 < desk.connections() <= postgresql.CONNECTIONS_MAX
    desk.until(lambda: desk.connections() == 0)
    assert desk.attempt(courier, first=99) is CONFIRMED


def test_a_locked_table_gathers_no_connections(desk):
    """The server would keep waiting for departed clients and run out of connections."""
    desk.make()
    courier = desk.courier('timeout = "500 ms"')
    lock = "DO $$ BEGIN LOCK TABLE leads; PERFORM pg_sleep(5); END $$"
    locked = Thread(target=desk.server.query, args=(lock,))
    locked.start()
    desk.until(lambda: desk.attempt(courier) != CONFIRMED)
    assert desk.attempt(courier).kind is FailureKind.TIMEOUT
    desk.until(lambda: desk.connections() == 0)
    assert locked.is_alive()
    locked.join()
    assert desk.attempt(courier) is CONFIRMED


def test_nothing_is_written_once_this_node_may_not_lead(desk):
    desk.make()
    courier = desk.courier()
    desk.may_send = False
    answer = desk.attempt(courier)
    assert answer.kind is FailureKind.FENCED
    assert outcome_of(answer) is Outcome.RETRY
    assert desk.rows() == []
    locks = "SELECT 1 FROM pg_locks WHERE relation = 'leads'::regclass AND pid <> pg_backend_pid()"
    assert desk.server.query(locks) == [], "whoever changes the table now need not wait"


def test_attempts_end_when_they_are_let_or_at_once(desk):
    desk.make()
    courier = desk.courier()
    (item,) = desk.items(BODY)
    under_way = courier.attempt(*item)
    courier.close()
    assert desk.wait(under_way) is CONFIRMED
    desk.until(lambda: desk.connections() == 0)
    courier = desk.courier()
    under_way = courier.attempt(*item)
    desk.reactor.iterate(0)
    courier.abort()
    assert desk.wait(under_way).kind is FailureKind.STOPPED
