"""Registry of non-HTTP consumer destinations: message queues and database tables.

This module also checks that a consumer's keys apply to its destination. Each destination has a
module here, a sender in ``crowd.delivery.destinations`` and a page in docs/deliver. See "Add a
destination" in docs/internals/architecture.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec.structs import replace

from crowd.config import options, value_types
from crowd.config.destinations.amqp import AMQP
from crowd.config.destinations.connection_strings import suggest_consumer_url, suggest_sqs_url
from crowd.config.destinations.destination import DestinationType, FeatureNameOrEmpty
from crowd.config.destinations.kafka import KAFKA
from crowd.config.destinations.postgresql import POSTGRESQL
from crowd.config.destinations.sqs import SQS
from crowd.config.settings import value_of
from crowd.config.value_type import ValueType, regex_parser

if TYPE_CHECKING:
    from crowd.config.settings import ConsumerSettings
    from crowd.config.table_reader import TableReader

VOID: Final = DestinationType("nowhere", ("void",), "void:", regex_parser("void:"))
"""Acknowledges and discards messages, to test routes and rates."""

DESTINATIONS: Final = (AMQP, KAFKA, POSTGRESQL, SQS, VOID)

_BY_SCHEME: Final = {scheme: each for each in DESTINATIONS for scheme in each.schemes}

_HTTP_ONLY: Final = (
    "path",
    "on_status",
    "on_redirect",
    "gzip",
    "signing_secrets",
    "headers",
    "keep_host",
)


def destination_of(url: str) -> DestinationType | None:
    """Return the type of queue or database that a consumer's URL names; None for HTTP."""
    return _BY_SCHEME.get(url.partition(":")[0])


def is_void(consumer: ConsumerSettings) -> bool:
    return destination_of(consumer.url) is VOID


def keeps_first_copy(consumer: ConsumerSettings) -> bool:
    destination = destination_of(consumer.url)
    return destination is not None and destination.keeps_first_copy


def describe_merging(consumer: ConsumerSettings) -> str:
    """Say that the destination discards a second consumer's copy of a message, or return ""."""
    if keeps_first_copy(consumer):
        return "The table keeps only the first row for each message"
    destination = destination_of(consumer.url)
    if destination is not None and destination.deduplicates(consumer):
        return "The queue keeps only the first copy of each message"
    return ""


def with_default_schema_omitted(consumer: ConsumerSettings) -> ConsumerSettings:
    """Return settings that are equal for "leads" and "public.leads", which are usually one table."""
    if (table := consumer.postgresql.table) is None:
        return consumer
    postgresql = replace(consumer.postgresql, table=table.removeprefix("public."))
    return replace(consumer, postgresql=postgresql)


def _parse_consumer_url(value: Any) -> str | tuple[str, ...]:
    destination = destination_of(value) if isinstance(value, str) else None
    if destination is None:
        return value_types.URL_OR_URLS.parse(value)
    if not value.isascii() or not value.isprintable() or " " in value or "@" in value:
        raise ValueError
    return destination.parse_url(value)


def _is_consumer_url(text: str) -> bool:
    try:
        _parse_consumer_url(text)
    except ValueError:
        return False
    return True


def url_parser_with_suggestion(configured_url: str) -> ValueType[Any]:
    """Return the parser for a consumer's URL; its error suggests how to fix `configured_url`."""
    destination = destination_of(configured_url)
    if destination is None:
        expected = value_types.URL_OR_URLS.expected
    else:
        expected = f'a URL such as "{destination.example_url}", without query or credentials'
    suggestion = None if _is_consumer_url(configured_url) else suggest_consumer_url(configured_url)
    if suggestion is not None and _is_consumer_url(suggestion.url):
        expected = f'a URL such as "{suggestion.url}", {suggestion.advice}'
    return value_types.URL_OR_URLS.replace(expected=expected, parse=_parse_consumer_url)


def error_text_if_library_missing(consumer: ConsumerSettings) -> str:
    """Return an error message if a consumer needs a library that is not installed, otherwise ""."""
    destination = destination_of(consumer.url)
    if destination is None or not destination.needs_library(consumer):
        return ""
    return destination.error_text_if_library_missing


def feature_needing_log_format_3(consumer: ConsumerSettings) -> FeatureNameOrEmpty:
    """Name what a consumer's queue or table uses that nodes before Raft log format 3 cannot handle.

    Returns "" if there is nothing, so that the consumer can be defined in a cluster with such nodes.
    """
    destination = destination_of(consumer.url)
    return "" if destination is None else destination.feature_needing_log_format_3(consumer)


class WarningWithAdvice(NamedTuple):
    warning: str
    advice: str


def sqs_over_http_warning(consumer: ConsumerSettings) -> WarningWithAdvice | None:
    """Return a warning if an HTTP consumer's URL is that of an SQS queue, else None."""
    suggestion = suggest_sqs_url(consumer.url) if consumer.is_http else None
    if suggestion is None:
        return None
    return WarningWithAdvice(
        f"consumer {consumer.name} sends unsigned HTTP requests to an SQS queue, which rejects them",
        f'set url = "{suggestion.url}", {suggestion.advice}',
    )


def check_destination_settings(table: TableReader, consumer: ConsumerSettings) -> None:
    """Report a consumer's settings that its type of destination forbids, or needs and lacks."""
    if not consumer.url:  # already reported; the destination is unknown
        return
    destination = destination_of(consumer.url)
    scheme = consumer.url.partition(":")[0]
    other_tables = {each.table for each in DESTINATIONS if each is not destination}
    foreign = [
        key
        for key, option in options.CONSUMER.options_by_key()
        if key.partition(".")[0] in other_tables
        and value_of(consumer, key) != option.parsed_default
    ]
    queue = suggest_sqs_url(consumer.url) if destination is None else None
    advice = f'; set url = "{queue.url}"' if queue else ""
    for name in foreign:
        subtable, key = table.resolve_dotted_key(name)
        subtable.add_problem(
            key, f"no value, because it does not apply to {scheme}: consumers{advice}"
        )
    if destination is None:
        return
    for name in _HTTP_ONLY:
        if table.has(name):
            table.add_problem(name, "no value, because it applies only to HTTP consumers")
    if table.subtable("auth").has("bearer"):
        table.subtable("auth").add_problem("bearer", "auth.user and auth.password instead")
    destination.check_settings(table, consumer)
