"""Idempotent inserts into a PostgreSQL table over one connection.

Invariant: a record is confirmed only if its row is in a logged table and the commit has reached any
synchronous standby. A migration can change the table at any time, so each transaction checks again that
it is logged, and that its body has the type for which the row was encoded.

The SQLSTATE does not show whether the table or the row is at fault: a missing grant and a row-level
policy both give 42501. So after a rejection the table is inspected again. If an INSERT can be
planned, the error belongs to these rows, and the scheduler compares it with other messages' results.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import asyncpg

from crowd.delivery.destinations.postgresql_errors import classify_error
from crowd.delivery.destinations.postgresql_row import (
    OPTIONAL_COLUMNS,
    REQUIRED_COLUMNS,
    to_transactions,
)
from crowd.delivery.destinations.sender import FENCED
from crowd.delivery.scheduling.outcome import CONFIRMED, AttemptFailure
from crowd.http.client.failure import FailureKind
from crowd.model.disclosure import ErrorText, own_text
from crowd.model.errors import AttemptFailedError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.delivery.destinations.asyncio_bridge import ReactorDrivenLoop
    from crowd.delivery.destinations.record import QueueRecord
    from crowd.delivery.scheduling.outcome import AttemptResult

CLOSE_TIMEOUT_S: Final = 1.0
"""Time allowed for the server to cancel a connection's work when it is closed."""

_DURABLE_COMMIT: Final = """
    CASE WHEN current_setting('synchronous_commit') IN ('off', 'local', 'remote_write')
    THEN set_config('synchronous_commit', 'on', true) END"""
"""Makes the commit wait for the disks of the server and of its synchronous standbys."""

_INSERT: Final = "INSERT INTO {} ({}) VALUES ({}) ON CONFLICT ({}) DO NOTHING"

_UNIQUE_KEYS: Final = """
    SELECT array_agg(attname::text ORDER BY attname) FROM pg_index
    JOIN pg_attribute ON attrelid = indrelid AND attnum = ANY(indkey[:indnkeyatts - 1])
    WHERE indrelid = $1::regclass AND indisunique AND indisvalid AND indpred IS NULL AND indexprs IS NULL
    GROUP BY indexrelid"""

_PARTITIONED_KEY: Final = ["crowd_accepted_at", "id"]
"""A unique key of a partitioned table must include the partition column. The time of acceptance is
the same in every attempt, so this key detects the same duplicates as the id alone; now() would not.
"""

_WAIT_FOR_STANDBY: Final = f"SELECT pg_logical_emit_message(true, 'crowd', ''), {_DURABLE_COMMIT}"
"""Writes a few bytes of WAL, so that the commit waits until a synchronous standby, if there is one,
has all earlier writes.
"""

_COLUMNS: Final = """
    SELECT attname, typname, atthasdef OR attidentity <> '' AS has_default
    FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid WHERE attrelid = $1::regclass AND attnum > 0"""

_UNLOGGED_TABLE: Final = """
    WITH RECURSIVE tree (id) AS (
        SELECT $1::regclass::oid UNION SELECT part FROM tree, LATERAL (
            SELECT inhrelid FROM pg_inherits WHERE inhparent = id
            UNION ALL SELECT refobjid FROM pg_rewrite JOIN pg_depend ON objid = pg_rewrite.oid
            WHERE ev_class = id AND ev_type = '1'
            AND classid = 'pg_rewrite'::regclass AND refclassid = 'pg_class'::regclass
        ) AS parts (part)
    ) SELECT id::regclass::text FROM tree
    WHERE (SELECT relpersistence FROM pg_class WHERE oid = id) = 'u' LIMIT 1"""
"""Finds the table, one of its partitions or a table of its view, if that is unlogged."""

_IS_ONE_LOGGED_TABLE: Final = """
    SELECT relpersistence = 'p' AND relkind = 'r' AND NOT relhassubclass
    FROM pg_class WHERE oid = E'{}'::regclass"""
"""Spares the usual table the round trip and the planning of `_UNLOGGED_TABLE` after each commit."""

_STRING_ESCAPES: Final = str.maketrans({"'": "''", "\\": "\\\\"})

_ROW_TYPE: Final = "SELECT reltype::regtype::text FROM pg_class WHERE oid = $1::regclass"

_DISCARDED: Final = AttemptFailure(
    FailureKind.REFUSED,
    own_text("the row is not in the table after its INSERT; a trigger may have returned NULL"),
)


class PostgreSQLSession:
    """An authenticated connection and the table's column types as seen through it.

    `is_pooled` means that it goes through a pooler such as PgBouncer, which may run each transaction
    on a different server connection. A named prepared statement could then be missing, or be
    another client's and insert into the wrong table. So each INSERT is prepared unnamed, in the
    transaction that executes it.
    """

    def __init__(
        self,
        connection: Any,
        login: tuple[str, str],
        table: str,
        loop: ReactorDrivenLoop,
        *,
        is_pooled: bool,
    ) -> None:
        self._connection = connection
        self._is_pooled = is_pooled
        self._table = table
        self._quoted = ".".join(f'"{part}"' for part in table.split("."))
        self.login = login
        self._loop = loop
        self.created_s = loop.time()
        self._insert: Any = None
        self._prepare_count = 0  # counter for statement names
        self._column_types: dict[str, str] = {}  # of the columns that are written
        self._unique_key, self._row_type = "id", ""
        self._unfilled_columns: set[str] = set()  # other columns without a default
        self._standby_warning = ""
        connection.add_log_listener(self._on_server_notice)

    @property
    def is_closed(self) -> bool:
        return bool(self._connection.is_closed())

    async def insert(
        self, records: Sequence[QueueRecord], holds_leader_lease: Callable[[], bool]
    ) -> list[AttemptResult]:
        """Insert the records, and return a result for each, or raise."""
        if not self._column_types:
            await self._inspect_table()
        try:
            return await self._execute_insert(records, holds_leader_lease)
        except (asyncpg.PostgresError, AttemptFailedError) as error:
            if classify_error(error).kind not in {FailureKind.REFUSED, FailureKind.MISPLACED}:
                raise
            before = self._column_types, self._unique_key, self._row_type
            await self._inspect_table()
            if isinstance(error, asyncpg.InvalidCachedStatementError):
                self._insert = None
            elif (self._column_types, self._unique_key, self._row_type) == before:
                return [self._classify_rejection(error)] * len(records)
        return await self.insert(records, holds_leader_lease)  # the columns have changed

    async def _inspect_table(self) -> None:
        """Read the table's columns. Raises if no row can be inserted durably."""
        found = await self._connection.fetch(_COLUMNS, self._quoted)
        types = {name: type_name for name, type_name, _ in found}
        written = REQUIRED_COLUMNS | {
            name: allowed for name, allowed in OPTIONAL_COLUMNS.items() if name in types
        }
        keys = [names for (names,) in await self._connection.fetch(_UNIQUE_KEYS, self._quoted)]
        is_partitioned = _PARTITIONED_KEY in keys and ["id"] not in keys
        key = ", ".join(_PARTITIONED_KEY) if is_partitioned else "id"
        # EXPLAIN checks columns, privileges and the unique index, but runs no trigger.
        nulls = ", ".join(["NULL"] * len(written))
        insert = _INSERT.format(self._quoted, ", ".join(written), nulls, key)
        await self._connection.execute(f"EXPLAIN {insert}")
        for name, allowed in written.items():
            if types[name] not in allowed:
                reason = f"column {name} of {self._table} has type {types[name]}; expected {' or '.join(sorted(allowed))}"
                raise AttemptFailedError(FailureKind.MISPLACED, reason)
        await self._require_logged_table()
        row_type = await self._connection.fetchval(_ROW_TYPE, self._quoted)
        shape = {name: types[name] for name in written}, key, row_type
        if shape != (self._column_types, self._unique_key, self._row_type):
            (self._column_types, self._unique_key, self._row_type), self._insert = shape, None
        without_default = {name for name, _, has_default in found if not has_default}
        self._unfilled_columns = without_default - written.keys()

    async def _require_logged_table(self) -> None:
        if name := await self._connection.fetchval(_UNLOGGED_TABLE, self._quoted):
            reason = f"{name} is UNLOGGED, so a crash or failover would empty it; run ALTER TABLE {name} SET LOGGED"
            raise AttemptFailedError(FailureKind.MISPLACED, reason)

    def _classify_rejection(self, error: Exception) -> AttemptFailure:
        """Classify a failed INSERT into a table that passed inspection.

        REFUSED blames the rows' content. DENIED means that other rows may fail too, because of a
        policy, a missing partition or a missing default.
        """
        failure = classify_error(error)
        if (
            isinstance(error, asyncpg.NotNullViolationError)
            and error.column_name in self._unfilled_columns
        ):
            reason = f"column {error.column_name} of {self._table} is NOT NULL without a default, and crowd does not write it; add a default"
            return AttemptFailure(FailureKind.DENIED, own_text(reason))
        lacks_partition = (
            isinstance(error, asyncpg.CheckViolationError) and not error.constraint_name
        )
        if lacks_partition or failure.kind is FailureKind.MISPLACED:
            return AttemptFailure(FailureKind.DENIED, failure.reason)
        return failure

    async def _prepare_insert(self) -> None:
        """Prepare the INSERT. This starts a transaction, which lasts until a statement is executed."""
        self._prepare_count += 1
        columns = self._column_types
        parameters = ", ".join(f"${number}" for number in range(1, len(columns) + 1))
        insert = _INSERT.format(self._quoted, ", ".join(columns), parameters, self._unique_key)
        is_logged = _IS_ONE_LOGGED_TABLE.format(self._quoted.translate(_STRING_ESCAPES))
        # The server rejects a prepared statement whose result type has changed. Without this NULL,
        # it would convert a bytea body to hexadecimal text.
        body_type = f"(NULL::{self._row_type}).body"
        prepared = await self._connection.prepare(
            f"{insert} RETURNING $1, ({is_logged}), {body_type}, {_DURABLE_COMMIT}",
            name="" if self._is_pooled else f"crowd_{self._prepare_count}",
        )
        if prepared.get_attributes()[2].type.name != columns["body"]:
            reason = f"column body of {self._table} has changed its type"
            raise AttemptFailedError(FailureKind.MISPLACED, reason)
        self._insert = prepared

    async def _execute_insert(
        self, records: Sequence[QueueRecord], holds_leader_lease: Callable[[], bool]
    ) -> list[AttemptResult]:
        inserted = []
        await self._loop.pause_after_long_work()
        for rows in to_transactions(records, self._column_types):
            if rows:
                if self._is_pooled or self._insert is None:
                    await self._prepare_insert()
                await self._loop.pause_after_long_work()  # asyncpg encodes the rows in one step
                if not holds_leader_lease():  # it may expire during a pause
                    raise AttemptFailedError(FENCED.kind, FENCED.reason)
                inserted += await self._insert.fetchmany(rows)
            if len(inserted) < len(records):
                await self._loop.pause_after_long_work()
        if not (inserted and all(row[1] for row in inserted)):
            await self._require_logged_table()
        missing: set[str] = set()
        if len(inserted) < len(records):
            missing = {record.id for record in records} - {row[0] for row in inserted}
            existing = await self._connection.fetch(
                f"SELECT id FROM {self._quoted} WHERE id = ANY($1::text[])",  # noqa: S608  a quoted name
                list(missing),
            )
            missing -= {row[0] for row in existing}
            if existing:
                # The attempt that wrote them may have been cut off before the standby had them.
                await self._connection.execute(_WAIT_FOR_STANDBY)
        if self._standby_warning:
            raise AttemptFailedError(FailureKind.BROKEN, self._standby_warning)
        return [_DISCARDED if record.id in missing else CONFIRMED for record in records]

    def _on_server_notice(self, _: Any, notice: Any) -> None:
        """Keep a warning that a commit skipped the synchronous standby, to fail that INSERT."""
        if notice.server_source_function == "SyncRepWaitForLSN":
            public = "the commit may not have reached the synchronous standby"
            self._standby_warning = ErrorText(notice.message, public=public)

    def close_idle_connection(self) -> None:
        self._connection.terminate()

    async def cancel_and_close(self) -> None:
        """Cancel any running statement and close the connection."""
        with suppress(Exception):  # asyncpg then aborts the connection
            await self._connection.close(timeout=CLOSE_TIMEOUT_S)
