"""PostgreSQL destination, using the server installed by Debian, conda-forge or similar."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import asyncpg

from tests.integration.cluster import free_ports
from tests.integration.destinations.destination import Had, Server, code_block
from tests.integration.single_node import Authority


def program(name):
    """Return the path of one of PostgreSQL's programs, or None."""
    installed = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"), reverse=True)
    return shutil.which(name) or next(iter(installed), None)


class PostgreSQLServer(Server):
    """A server with a new database. Its tables reject bodies of 1 MB or more."""

    name = "postgresql"
    drops_known_ids = True
    too_large = json.dumps({"a": "x" * 1_000_000}).encode()
    settings: tuple[str, ...] = ()
    """Additional server settings, such as ``ssl=on``."""

    @staticmethod
    def lack():
        if program("postgres") is None or program("initdb") is None:
            return "PostgreSQL's server is not installed (Debian's postgresql)"
        return None

    def __init__(self, directory):
        super().__init__(directory)
        self.data = None

    def start(self):
        if self.data is None:
            self.port = free_ports(1) + 8
            self.data = tempfile.mkdtemp()  # other users cannot access the test's directory
            if os.geteuid() == 0:  # PostgreSQL refuses to run as root
                shutil.chown(self.data, "postgres", "postgres")
            self._run("initdb", "-D", self.data, "-A", "trust", "-U", "crowd", "--no-sync")
        settings = (
            "listen_addresses=127.0.0.1", f"port={self.port}", "unix_socket_directories=",
            *self.settings,
        )  # fmt: skip
        options = [word for setting in settings for word in ("-c", setting)]
        self.spawn(program("postgres"), "-D", self.data, *options, **self._as_user())
        self.wait_for(self._responds)

    def close(self):
        super().close()
        if self.data is not None:
            shutil.rmtree(self.data)

    def _run(self, name, *arguments):
        with (self.directory / "initdb.log").open("wb") as log:
            subprocess.run(
                [program(name), *arguments], check=True, stdout=log, stderr=log, **self._as_user()
            )

    def _as_user(self):
        user = {"user": "postgres", "group": "postgres", "extra_groups": []}
        return {"cwd": self.data, **(user if os.geteuid() == 0 else {})}

    def _responds(self):
        try:
            return self.query("SELECT true")
        except OSError, asyncpg.PostgresError:
            return False

    def query(self, text):
        """Run a query and return its rows."""

        async def fetch():
            connection = await asyncpg.connect(
                host="127.0.0.1", port=self.port, user="crowd", password="", database="postgres",
                ssl=False, server_settings={"default_transaction_read_only": "off"},
            )  # fmt: skip
            try:
                return await connection.fetch(text)
            finally:
                await connection.close()

        return asyncio.run(fetch())

    def make(self, queue):
        self.query(f"""
            CREATE TABLE "{queue}" (
                id text PRIMARY KEY, position bigint NOT NULL, key text, headers jsonb NOT NULL,
                body bytea NOT NULL CHECK (octet_length(body) < 1000000),
                received_at timestamptz NOT NULL DEFAULT now(), arrival bigserial
            )""")

    def make_with_limits(self, queue):
        """`too_large` only violates a constraint, as any row may, so these exceed other limits."""
        self.make(queue)
        self.query(f'ALTER TABLE "{queue}" DROP body, ADD body jsonb NOT NULL')
        beyond_work_limit = b"[%b]" % b",".join([b"1e-99999"] * 100_000)
        return [b'"ab\0"', b"[" * 100_000 + b"]" * 100_000, beyond_work_limit]

    def consumer(self, queue):
        url = f"postgresql://127.0.0.1:{self.port}/postgres"
        return {"url": url, "postgresql": {"table": queue}}

    def follow_guide(self, page, consumer):
        """The guide's role gets another name, because `crowd` is this server's superuser."""
        authority = Authority(self.directory, "database")
        files = authority.issue("server", "127.0.0.1")
        for source, name in zip(files, ("server.crt", "server.key"), strict=True):
            copy = Path(shutil.copy(source, Path(self.data) / name))
            copy.chmod(0o600)
            shutil.chown(copy, Path(self.data).owner())
        rules = Path(self.data) / "pg_hba.conf"
        rules.write_text(f"hostssl all guide all scram-sha-256\n{rules.read_text()}")
        script = re.search("`(CREATE ROLE .*?)`", page)[1] + ";" + code_block(page, "sql")
        statements = re.sub(r"\bcrowd\b", "guide", script).split(";")[:-1]
        for statement in (
            *statements, "ALTER TABLE leads ADD arrival bigint GENERATED ALWAYS AS IDENTITY",
            "ALTER SYSTEM SET ssl = on", "SELECT pg_reload_conf()",
        ):  # fmt: skip
            self.query(statement)
        (self.directory / "password").write_text("...\n")
        consumer["url"] = f"postgresql://127.0.0.1:{self.port}/postgres"
        consumer["auth"] = {"user": "guide", "password": f"file:{self.directory}/password"}
        consumer["tls"]["ca_file"] = authority.file
        return "leads"

    def had(self, queue):
        rows = self.query(f'SELECT * FROM "{queue}" ORDER BY arrival')
        return [
            Had(row["id"], row["position"], row["key"], row["body"], _attributes(row))
            for row in rows
        ]


def _attributes(row):
    columns = {
        name.replace("_", "-"): value.isoformat() if name == "crowd_accepted_at" else value
        for name, value in row.items()
        if name.startswith("crowd_") and value is not None
    }
    return json.loads(row["headers"]) | columns
