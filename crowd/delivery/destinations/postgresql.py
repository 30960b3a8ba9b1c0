"""Sender for a PostgreSQL table, with idempotent inserts keyed by message id.

A message is delivered once its INSERT has committed or has found the id already in the table.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import succeed

from crowd.delivery.destinations.asyncio_bridge import asyncio_loop_for, run_as_deferred
from crowd.delivery.destinations.postgresql_connection import PostgreSQLConnector
from crowd.delivery.destinations.postgresql_errors import classify_error
from crowd.delivery.destinations.sender import (
    CONNECTION_AGE_MAX_S,
    FENCED,
    STOPPED,
    DestinationCredentials,
    QueueOrTableSender,
)
from crowd.delivery.scheduling.outcome import AttemptFailure
from crowd.http.client.failure import FailureKind
from crowd.model.disclosure import join_texts, own_text
from crowd.model.errors import MessageProcessingError

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from crowd.config.settings import ConsumerSettings
    from crowd.credentials.signing import Secret
    from crowd.delivery.destinations.postgresql_insert import PostgreSQLSession
    from crowd.delivery.destinations.record import QueueRecord
    from crowd.delivery.formats.batch import BatchItems
    from crowd.delivery.scheduling.outcome import AttemptResult

CONNECTIONS_MAX: Final = 8
"""Maximum connections per consumer. A server allows 100 in total by default, and with group commit
more connections add little throughput. Use `batch` for that instead.
"""

_DEFAULT_LOGIN: Final = ("crowd", "")
"""Login used without `auth`, for servers with trust or certificate authentication."""


class PostgreSQLSender(QueueOrTableSender):
    """Sender that inserts messages into one PostgreSQL table.

    A batch is one transaction, so a row that the server rejects fails all its messages.
    """

    def _configure_destination(self, settings: ConsumerSettings) -> None:
        self._connector = PostgreSQLConnector(self.reactor, settings)
        self._login = DestinationCredentials(settings, self.reactor.seconds)
        self._loop = asyncio_loop_for(self.reactor)
        self._loop.report_time = self.record_reactor_time_s
        self._connection_limit = asyncio.Semaphore(min(settings.concurrency, CONNECTIONS_MAX))
        self._idle: list[PostgreSQLSession] = []
        self._idle_timer: asyncio.TimerHandle | None = None
        self._in_flight: set[Deferred[Any]] = set()
        self._is_closed = False

    def _recent_secrets(self) -> list[Secret]:
        return self._login.recent_secrets()

    def _send_batch(self, items: BatchItems) -> Deferred[list[AttemptResult]]:
        if self._is_closed:
            return succeed([STOPPED] * len(items))
        records = self._encode_batch(items, lambda record: record)
        attempt = run_as_deferred(self._loop, self._insert_batch(records))
        self._in_flight.add(attempt)

        def on_result(result: Any) -> Any:
            self._in_flight.remove(attempt)
            return [result] * len(items) if isinstance(result, AttemptFailure) else result

        return attempt.addBoth(on_result)

    def close(self) -> None:
        self._is_closed = True
        self._close_idle_sessions()

    def abort(self) -> None:
        self.close()
        for attempt in [*self._in_flight]:
            attempt.cancel()

    async def _insert_batch(
        self, records: list[QueueRecord]
    ) -> AttemptFailure | list[AttemptResult]:
        """Insert a batch; return a result per message, or one failure that no message caused."""
        session: PostgreSQLSession | None = None
        result: AttemptFailure | list[AttemptResult]
        if_timed_out = FailureKind.BUSY, "timed out waiting for a free connection"
        try:
            async with asyncio.timeout(self.timeout_s), self._connection_limit:
                if_timed_out = FailureKind.CONNECT, "timed out while connecting"
                session = await self._acquire_session()
                if_timed_out = FailureKind.TIMEOUT, "timed out waiting for the INSERT"
                if self.holds_leader_lease():  # it may expire during a connect or a process pause
                    result = await session.insert(records, self.holds_leader_lease)
                else:
                    result = FENCED
        except MessageProcessingError:  # raised between statements, so the session is intact
            assert session is not None
            self._return_to_pool(session)
            raise
        except asyncio.CancelledError:
            result = STOPPED
        except TimeoutError:
            kind, reason = if_timed_out
            result = AttemptFailure(kind, own_text(reason))
        except Exception as error:  # noqa: BLE001  any error leaves the insert unconfirmed
            result = classify_error(error)
        if session is None:
            if isinstance(result, AttemptFailure) and result.kind is FailureKind.BROKEN:
                # A server that rejects a certificate closes at once, so its TLS alert may be lost.
                advice = "; check the server's log"
                if self._connector.is_secure:
                    advice += "; it may require a different tls.certificate"
                return AttemptFailure(
                    FailureKind.CONNECT, join_texts(result.reason, own_text(advice))
                )
            return result
        if isinstance(result, AttemptFailure) and result is not FENCED:
            run_as_deferred(self._loop, session.cancel_and_close())
            self._close_idle_sessions()  # a problem with one connection usually affects all
        else:
            self._return_to_pool(session)
        return result

    async def _acquire_session(self) -> PostgreSQLSession:
        """Return an idle or new connection that uses the current credentials."""
        login = self._login.user_and_password() or _DEFAULT_LOGIN
        while self._idle:
            session = self._idle.pop()
            is_old = session.created_s <= self._loop.time() - CONNECTION_AGE_MAX_S
            if session.login == login and not (is_old or session.is_closed):
                return session
            session.close_idle_connection()
        return await self._connector.connect(login)

    def _return_to_pool(self, session: PostgreSQLSession) -> None:
        if self._is_closed:
            session.close_idle_connection()
            return
        self._idle.append(session)
        self._schedule_closing_old_sessions()

    def _schedule_closing_old_sessions(self) -> None:
        if self._idle and self._idle_timer is None:
            self._idle_timer = self._loop.call_later(
                CONNECTION_AGE_MAX_S, self._close_expired_sessions
            )

    def _close_expired_sessions(self) -> None:
        self._idle_timer = None
        cutoff_s = self._loop.time() - CONNECTION_AGE_MAX_S
        for session in self._idle:
            if session.created_s <= cutoff_s:
                session.close_idle_connection()
        self._idle = [each for each in self._idle if not each.is_closed]
        self._schedule_closing_old_sessions()

    def _close_idle_sessions(self) -> None:
        while self._idle:
            self._idle.pop().close_idle_connection()
