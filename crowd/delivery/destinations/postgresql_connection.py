"""Connections to a PostgreSQL server: address resolution, TLS and login.

asyncpg implements the protocol, and ``crowd.http.client.endpoint`` applies the egress filter.
"""

from __future__ import annotations

import asyncio
import ssl
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import asyncpg

from crowd.config.destinations.postgresql import parse_database_url, ssl_mode
from crowd.delivery.destinations.asyncio_bridge import asyncio_loop_for
from crowd.delivery.destinations.postgresql_insert import PostgreSQLSession
from crowd.http.client.egress_filter import EgressFilter
from crowd.http.client.endpoint import CONNECT_TIMEOUT_S, EgressFilteredEndpoint
from crowd.http.client.failure import FailureKind
from crowd.model.errors import AttemptFailedError

if TYPE_CHECKING:
    from crowd.config.settings import ConsumerSettings, TlsSettings

_IS_OWN_BACKEND: Final = "SELECT true WHERE pg_backend_pid() = {}"
"""Query that detects a connection pooler: statements then run in another backend than the login."""

_TLS_ATTEMPTS: Final = {"disable": (False,), "allow": (False, True), "prefer": (True, False)}
"""Whether successive connection attempts use TLS, by `sslmode`. The other modes require it."""

_REJECTED_BY_HBA: Final = "28000"
"""SQLSTATE of a connection that pg_hba.conf does not allow. A wrong password has another."""


class _FixedHostnameTLSContext(ssl.SSLContext):
    """A TLS context that verifies the name `host`, whichever address is connected to."""

    host: str

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        kwargs["server_hostname"] = self.host
        return super().wrap_bio(*args, **kwargs)


def _tls_file_modification_times(tls_config: TlsSettings) -> tuple[int, ...]:
    """Return the modification time of each TLS file, or 0 if it is missing."""
    files = (tls_config.ca_file, tls_config.certificate, tls_config.private_key)
    paths = [Path(each) for each in files if each is not None]
    return tuple(path.stat().st_mtime_ns if path.exists() else 0 for path in paths)


@lru_cache(64)  # loading the system's CAs takes OpenSSL 70 ms
def build_tls_context(
    host: str, sslmode: str, tls_config: TlsSettings, file_mtimes_ns: tuple[int, ...]
) -> _FixedHostnameTLSContext:
    """Return a cached TLS context for libpq's `sslmode`. `file_mtimes_ns` is only a cache key.

    Raises AttemptFailedError, naming the configuration key, if a file is unusable.
    """
    del file_mtimes_ns
    context = _FixedHostnameTLSContext(ssl.PROTOCOL_TLS_CLIENT)
    context.host = host.removesuffix(".")
    context.check_hostname = sslmode == "verify-full"
    try:
        if tls_config.ca_file is not None:  # as in libpq, a CA is enforced in every mode
            context.load_verify_locations(tls_config.ca_file)
        elif sslmode.startswith("verify"):
            context.load_default_certs()
        else:
            context.verify_mode = ssl.CERT_NONE
    except OSError as error:
        raise _tls_file_error("ca_file", tls_config.ca_file, error) from None
    try:
        if tls_config.certificate is not None:
            context.load_cert_chain(tls_config.certificate, tls_config.private_key, password="")
    except OSError as error:
        raise _tls_file_error("certificate", tls_config.certificate, error) from None
    return context


def _tls_file_error(key: str, path: str | None, error: OSError) -> AttemptFailedError:
    return AttemptFailedError(FailureKind.TLS, f"tls.{key} {path}: {error.strerror or error}")


def _lacks_tls(error: Exception) -> bool:
    return isinstance(error, ConnectionError) and "rejected SSL upgrade" in str(error)


def _may_be_tls_mode_mismatch(error: Exception) -> bool:
    """Return whether a connection that failed with TLS may succeed without it, or the reverse."""
    if isinstance(error, asyncpg.PostgresError):
        return error.sqlstate == _REJECTED_BY_HBA or "SSL required" in str(error)  # PgBouncer
    return isinstance(error, ssl.SSLError) or _lacks_tls(error)


class PostgreSQLConnector:
    def __init__(self, reactor: Any, settings: ConsumerSettings) -> None:
        """Parse the database URL without connecting. Raises ValueError for bad settings."""
        self._host, self._port, self._database = parse_database_url(settings.url)
        self._tls_config = settings.tls
        self._table = settings.postgresql.table or ""
        self._ssl_mode = ssl_mode(settings)
        self.is_secure = self._ssl_mode != "disable"
        egress_filter = EgressFilter(settings.egress)
        self._endpoint = EgressFilteredEndpoint(reactor, self._host, self._port, egress_filter)
        self._loop = asyncio_loop_for(reactor)

    async def connect(self, login: tuple[str, str]) -> PostgreSQLSession:
        """Connect and log in, trying with and without TLS as far as `sslmode` allows."""
        hosts = await self._endpoint.resolve_allowed_addresses().asFuture(self._loop)
        use_tls, *fallback = _TLS_ATTEMPTS.get(self._ssl_mode, (True,))
        try:
            return await self._connect(hosts, login, use_tls=use_tls)
        except (OSError, asyncpg.PostgresError) as error:
            if not fallback or not _may_be_tls_mode_mismatch(error):
                raise
            first_error = error
        try:
            return await self._connect(hosts, login, use_tls=not use_tls)
        except (OSError, asyncpg.PostgresError) as error:
            # Report the attempt over the transport that the server accepts.
            is_misleading = _lacks_tls(error) or (
                use_tls and _may_be_tls_mode_mismatch(error) and not _lacks_tls(first_error)
            )
            raise (first_error if is_misleading else error) from None

    async def _connect(
        self, hosts: list[str], login: tuple[str, str], *, use_tls: bool
    ) -> PostgreSQLSession:
        tls = use_tls and build_tls_context(
            self._host, self._ssl_mode, self._tls_config,
            _tls_file_modification_times(self._tls_config),
        )  # fmt: skip
        # Pass every setting that asyncpg would otherwise read from PG* variables or dotfiles.
        connection = await asyncpg.connect(
            host=hosts,
            port=self._port,
            user=login[0],
            password=login[1],
            database=self._database,
            ssl=tls,
            direct_tls=False,
            # A single read-only host fails the INSERT instead.
            target_session_attrs="read-write" if len(hosts) > 1 else "any",
            statement_cache_size=0,  # avoids named prepared statements
            krbsrvname="postgres",
            gsslib="gssapi",
            server_settings={"application_name": "crowd"},
            timeout=CONNECT_TIMEOUT_S,
            loop=self._loop,
        )
        query = _IS_OWN_BACKEND.format(connection.get_server_pid())
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                is_pooled = await connection.execute(query) != "SELECT 1"
        except TimeoutError:
            connection.terminate()
            reason = "logged in, but the first statement timed out; a connection pooler may have no free server connection"
            raise AttemptFailedError(FailureKind.CONNECT, reason) from None
        except BaseException:
            connection.terminate()
            raise
        return PostgreSQLSession(connection, login, self._table, self._loop, is_pooled=is_pooled)
