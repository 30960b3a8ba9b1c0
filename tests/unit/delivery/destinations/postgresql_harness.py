"""Test harness for the PostgreSQL sender."""

from __future__ import annotations

import time

from crowd.config.codec import decode_consumer
from crowd.config.loader import from_text
from crowd.delivery.scheduling.outcome import CONFIRMED
from crowd.delivery.sender_factory import create_sender
from crowd.http.client.request import DeliveryMetadata
from crowd.model.message import Message, Position

HEADERS = ((b"Content-Type", b"application/json"), (b"Authorization", b"Bearer secret"))
BODY = '{"shop": "Zoë"}'.encode()
CREATE_TABLE = """CREATE TABLE {} (id text PRIMARY KEY, position bigint, key text, headers jsonb, body {},
    received_at timestamptz DEFAULT now())"""


_RECORD_COMMIT_MODES = (
    "DROP TABLE IF EXISTS commits",
    "CREATE TABLE commits (how text)",
    """CREATE OR REPLACE FUNCTION note_commit() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
        BEGIN INSERT INTO commits VALUES (current_setting('synchronous_commit')); RETURN NULL; END $$""",
    """CREATE CONSTRAINT TRIGGER note AFTER INSERT ON leads DEFERRABLE INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION note_commit()""",
)


class PostgreSQLHarness:
    """Builds senders for the table `leads` and runs delivery attempts against it."""

    def __init__(self, reactor, server):
        self.reactor, self.server = reactor, server
        self.may_send = True
        self.senders = []

    def make(self, body="bytea"):
        """Drop and recreate the table."""
        self.server.query("DROP TABLE IF EXISTS leads")
        self.server.query(CREATE_TABLE.format("leads", body))

    def record_commit_modes(self):
        """Install a trigger that records `synchronous_commit` for each inserted row."""
        for statement in _RECORD_COMMIT_MODES:
            self.server.query(statement)

    def commits(self):
        """Return the distinct values recorded by `record_commit_modes`."""
        return {how for (how,) in self.server.query("SELECT how FROM commits")}

    def sender(self, more="", *, host="127.0.0.1", database="postgres", table="leads"):
        url = f"postgresql://{host}:{self.server.port}/{database}"
        text = f'[[consumer]]\nname = "a"\nurl = "{url}"\npostgresql.table = "{table}"\n{more}'
        (consumer,) = from_text(text, "file").consumers
        sender = create_sender(
            self.reactor, decode_consumer(consumer), lambda: self.may_send, lambda _: None
        )
        self.senders.append(sender)
        return sender

    def items(self, *bodies, first=1, replay=False):
        return [
            (
                Message(b"POST", b"/leads", HEADERS, body, 1, b"192.0.2.1", b"http"),
                DeliveryMetadata(f"0123abcd-{number:016d}", Position(number), 1, replay=replay),
            )
            for number, body in enumerate(bodies, first)
        ]

    def attempt(self, sender, body=BODY, **metadata):
        (item,) = self.items(body, **metadata)
        return self.wait(sender.attempt(*item))

    def attempt_batch(self, sender, *bodies):
        return self.wait(sender.attempt_batch(self.items(*bodies)))

    def assert_follows_type_change(self, old, more=""):
        """The server would convert a value of the `old` type to text, without an error."""
        self.make(old)
        sender = self.sender(more)
        assert self.attempt(sender, b"1") is CONFIRMED
        self.server.query("ALTER TABLE leads ALTER body TYPE text")
        assert self.attempt(sender, b'{"a":  1e-99999}', first=2) is CONFIRMED
        assert self.rows("body")[-1] == ('{"a":  1e-99999}',)

    def wait(self, deferred, seconds=20):
        found = []
        deferred.addBoth(found.append)
        self.until(lambda: found, seconds)
        return found[0]

    def until(self, condition, seconds=20):
        deadline_s = time.monotonic() + seconds
        while not condition():
            assert time.monotonic() < deadline_s, "timed out"
            self.reactor.iterate(0.02)

    def rows(self, columns="id"):
        return [tuple(row) for row in self.server.query(f"SELECT {columns} FROM leads ORDER BY id")]

    def connections(self):
        (row,) = self.server.query(
            "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'crowd'"
        )
        return row[0]
