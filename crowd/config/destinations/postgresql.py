"""Configuration of a PostgreSQL table that stores each message exactly once."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import unquote, urlsplit

from crowd.config import value_types
from crowd.config.destinations.destination import DestinationType
from crowd.config.options import CONSUMER
from crowd.config.value_type import regex_type

if TYPE_CHECKING:
    from crowd.config.settings import ConsumerSettings
    from crowd.config.table_reader import TableReader

PORT: Final = 5432

_TABLE: Final = regex_type(
    'the name of a table such as "leads" or "sales.leads"',
    # PostgreSQL limits identifiers to 63 bytes. Dots and quotes within them are not supported here.
    r'[^."\x00-\x1f]{1,63}(\.[^."\x00-\x1f]{1,63})?',
)

CONSUMER.add_option("postgresql.table", _TABLE, None, """
    [PostgreSQL table](../deliver/postgresql.md) to insert into. Include the schema unless it is in the
    user's `search_path`. The name is case-sensitive.""")  # fmt: skip
CONSUMER.add_option("postgresql.tls", value_types.FLAG, False, """
    Whether to require TLS and verify the server, like `?sslmode=verify-full` in `url`. This is implied if any
    [`tls`](#consumertlsca_file) file is set and `url` has no [`sslmode`](../deliver/postgresql.md#tls).""")  # fmt: skip

_SSL_MODE: Final = re.compile("sslmode=(disable|allow|prefer|require|verify-ca|verify-full)")


class DatabaseAddress(NamedTuple):
    host: str
    port: int
    database: str


def parse_database_url(url: str) -> DatabaseAddress:
    """Parse a ``postgresql://`` URL. Raises ValueError if it is invalid."""
    parts = urlsplit(url)
    database = unquote(parts.path[1:], errors="strict")
    if not parts.hostname or "," in parts.netloc or parts.port == 0 or "#" in url:
        raise ValueError("the PostgreSQL URL must have exactly one host")
    if "?" in url and not _SSL_MODE.fullmatch(parts.query):
        raise ValueError("the PostgreSQL URL must have no parameter other than a valid sslmode")
    if parts.path.count("/") != 1 or not database or "\0" in database:
        raise ValueError("the URL's path must be one database name; write a slash in it as %2F")
    parts.hostname.encode("idna")  # raises UnicodeError, a ValueError, for an invalid name
    return DatabaseAddress(parts.hostname, parts.port or PORT, database)


def ssl_mode(consumer: ConsumerSettings) -> str:
    """Return libpq's `sslmode` for a consumer. Unlike libpq's, the default is never "prefer"."""
    if match := _SSL_MODE.fullmatch(consumer.url.partition("?")[2]):
        return match[1]
    return "verify-full" if consumer.postgresql.tls or consumer.tls.has_files else "disable"


def _normalize_url(text: str) -> str:
    parse_database_url(text)
    return "postgresql:" + text.partition(":")[2]


def _check_consumer_table(table: TableReader, consumer: ConsumerSettings) -> None:
    if consumer.postgresql.table is None and not table.subtable("postgresql").has("table"):
        table.subtable("postgresql").add_problem("table", _TABLE.expected)
    mode = ssl_mode(consumer)
    if consumer.postgresql.tls and mode != "verify-full":
        table.subtable("postgresql").add_problem("tls", f"no value, because url has sslmode={mode}")
    if mode == "disable" and consumer.tls.has_files:
        table.add_problem("tls", "no value, because url has sslmode=disable")
    if mode != "disable" and not consumer.postgresql.tls:
        table.subtable("postgresql").warn_no_effect("tls", f"tls or url implies sslmode={mode}")
    if mode == "verify-ca" and consumer.tls.ca_file is None:
        expected = "the server's CA, because with the system's CAs sslmode=verify-ca would accept anyone's certificate"
        table.subtable("tls").add_problem("ca_file", expected)


POSTGRESQL: Final = DestinationType(
    "PostgreSQL", ("postgresql", "postgres"), "postgresql://db.example:5432/shop", _normalize_url,
    "postgresql", _check_consumer_table, "asyncpg", "postgresql",
    feature_needing_log_format_3=lambda consumer: "the sslmode" if "?" in consumer.url else "",
    keeps_first_copy=True,
)  # fmt: skip
