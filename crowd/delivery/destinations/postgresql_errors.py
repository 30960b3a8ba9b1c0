"""Conversion of PostgreSQL errors to delivery failures, by SQLSTATE (PostgreSQL manual, appendix A)."""

from __future__ import annotations

import os
import re
import ssl
from typing import Final

import asyncpg

from crowd.delivery.destinations.sender import error_to_failure
from crowd.delivery.scheduling.outcome import AttemptFailure, FinalRejection
from crowd.http.client.failure import FailureKind
from crowd.model.disclosure import ErrorText, describe_exception, own_text
from crowd.model.errors import AttemptFailedError, SecretUnreadableError
from crowd.sockets.tls import describe_verify_error

_KIND_BY_SQLSTATE: Final = {
    "09": FailureKind.REFUSED,  # triggered action exception
    "0A": FailureKind.MISPLACED,  # feature not supported by this table
    "21": FailureKind.REFUSED,
    "22": FailureKind.REFUSED,  # invalid data for the column
    "2200H": FailureKind.MISPLACED,  # sequence exhausted
    "23": FailureKind.REFUSED,  # constraint violation, other than a duplicate `id`
    "25006": FailureKind.CONNECT,  # read-only: a standby, or a primary that became one
    "28": FailureKind.MISPLACED,  # login
    "38": FailureKind.REFUSED,  # a trigger in another language
    "39": FailureKind.REFUSED,
    "3D": FailureKind.MISPLACED,  # database does not exist
    "3F": FailureKind.MISPLACED,  # schema does not exist
    "40": FailureKind.BUSY,  # deadlock
    "42": FailureKind.MISPLACED,  # missing table, column or privilege
    "44": FailureKind.REFUSED,  # a view's CHECK OPTION
    "53": FailureKind.BUSY,  # disk, memory or connections used up
    "54": FailureKind.REFUSED,  # too large, mostly for an index
    "55": FailureKind.BUSY,  # locked
    "57": FailureKind.CONNECT,  # starting up, or shutting down
    "57014": FailureKind.TIMEOUT,  # the server's statement timeout
    "P0": FailureKind.REFUSED,  # RAISE in a trigger
}
"""Failure kinds by SQLSTATE or its two-character class. Anything else is `BROKEN`."""


_POOLER_ERRORS: Final = {
    "authentication failed|does not exist|no such (user|database)|SSL required": FailureKind.MISPLACED,
    "no more connections allowed": FailureKind.BUSY,
    "query_wait_timeout|server login|cannot connect to server|is disabled|starting up|shutting down": FailureKind.CONNECT,
}
"""Failure kinds by PgBouncer's error text, since it uses one class 08 SQLSTATE for everything."""


_TLS_REQUIRED: Final = re.compile("no encryption$|SSL off$|^SSL (is |connection is )?required")
"""Matches the errors with which PostgreSQL and PgBouncer reject a connection without TLS."""

_TOO_LARGE: Final = re.compile("index row (size|requires) |row is too big|string (is )?too long")
"""Matches the errors of SQLSTATE 54000 that concern one row. Others, such as the stop before a
transaction ID wraparound, concern every row.
"""

_PARAMETER_CONTEXT: Final = re.compile(r"^unnamed portal parameter \$", re.MULTILINE)

_SQLSTATE: Final = re.compile("[0-9A-Z]{5}")

_READ_ONLY: Final = "the server is read-only"

_ADVICE_BY_SQLSTATE: Final = {
    "25006": _READ_ONLY,
    "42P10": "the table needs PRIMARY KEY (id), or (id, crowd_accepted_at) if it is partitioned by time",
}


def classify_error(error: Exception) -> AttemptFailure:
    """Convert an exception to a delivery failure.

    Of a server's error, only the SQLSTATE is public, because the text may quote the row. The DETAIL
    is omitted: it repeats the whole row.
    """
    if isinstance(error, asyncpg.ConnectionDoesNotExistError) and isinstance(
        error.__cause__, asyncpg.PostgresError | ssl.SSLError
    ):
        return classify_error(error.__cause__)  # the last error before the disconnect
    if isinstance(error, asyncpg.PostgresError):
        return _classify_server_error(error)
    if isinstance(error, AttemptFailedError) and error.kind == FailureKind.REFUSED:
        return FinalRejection(FailureKind.REFUSED, own_text(error.detail))  # from `to_table_row`
    if isinstance(error, AttemptFailedError | SecretUnreadableError):
        return error_to_failure(error)
    if isinstance(error, ssl.SSLError):
        return AttemptFailure(FailureKind.TLS, own_text(_describe_tls_error(error)))
    kind, reason = (
        FailureKind.BROKEN,
        ErrorText(str(error), public=describe_exception(error).public),
    )
    if isinstance(error, asyncpg.TargetServerAttributeNotMatched):
        kind, reason = FailureKind.CONNECT, own_text(_READ_ONLY)
    elif isinstance(error, OSError):  # asyncio's own text is meant for developers
        kind, reason = (
            FailureKind.CONNECT,
            own_text(os.strerror(error.errno)) if error.errno else reason,
        )
    return AttemptFailure(kind, reason)


def _classify_server_error(error: asyncpg.PostgresError) -> AttemptFailure:
    sqlstate, reason = error.sqlstate or "", error.args[0]
    kind = _KIND_BY_SQLSTATE.get(sqlstate) or _KIND_BY_SQLSTATE.get(
        sqlstate[:2], FailureKind.BROKEN
    )
    if sqlstate.startswith("08"):
        matches = (each for pattern, each in _POOLER_ERRORS.items() if re.search(pattern, reason))
        kind = next(matches, kind)
    advice = ""
    if _TLS_REQUIRED.search(reason):
        advice = "; the server requires TLS: set postgresql.tls, or sslmode in url"
    elif sqlstate in _ADVICE_BY_SQLSTATE:
        advice = f"; {_ADVICE_BY_SQLSTATE[sqlstate]}"
    # asyncpg has a class for each condition in appendix A. A trigger may raise any other code.
    code = f"SQLSTATE {sqlstate}" if _SQLSTATE.fullmatch(sqlstate) else "invalid SQLSTATE"
    public = f"{code} ({type(error).__name__}){advice}"
    failure_type = FinalRejection if _can_never_store_row(error) else AttemptFailure
    return failure_type(kind, ErrorText(f"{reason}{advice} ({sqlstate})", public=public))


def _can_never_store_row(error: asyncpg.PostgresError) -> bool:
    if error.sqlstate == "22P02":
        # Invalid JSON in a parameter. A trigger's failed cast, which may concern every row, has
        # another context.
        return bool(_PARAMETER_CONTEXT.search(error.context or ""))
    if error.sqlstate == "54001":
        # A recursive trigger or function also exhausts the stack, but for every row. Its context
        # has a line for each call, while that of deeply nested JSON names at most the parameter.
        return "\n" not in (error.context or "")
    return error.sqlstate == "54000" and bool(_TOO_LARGE.match(error.args[0]))


def _describe_tls_error(error: ssl.SSLError) -> str:
    """Describe a TLS error in the same terms as for HTTP consumers (docs/deliver/authentication.md)."""
    if not isinstance(error, ssl.SSLCertVerificationError):
        return (error.reason or str(error)).lower().replace("_", " ")
    if mismatch := re.search("not valid for '(.*)'", error.verify_message):
        return f"the certificate is not valid for {mismatch[1]}"
    return describe_verify_error(error.verify_code, 0)
