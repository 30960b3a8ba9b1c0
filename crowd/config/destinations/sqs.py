"""Configuration of a queue on Amazon SQS or a compatible service: ``sqs://REGION/ACCOUNT/QUEUE``."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.config import options, value_types
from crowd.config.destinations.destination import (
    DestinationType,
    FeatureNameOrEmpty,
    check_url_uses_tls,
)
from crowd.config.value_type import parser_from_predicate

if TYPE_CHECKING:
    from crowd.config.settings import ConsumerSettings
    from crowd.config.table_reader import TableReader

PASSED_HEADERS_MAX: Final = 5
"""Maximum producer headers forwarded besides Content-Type. SQS allows 10 attributes per message,
and crowd needs 4, one of which can hold any others.
"""

_URL: Final = re.compile(
    r"sqs://([a-z0-9-]+)/([0-9]{12})/([A-Za-z0-9_-]{1,75}\.fifo|[A-Za-z0-9_-]{1,80})\Z"
)
_ATTRIBUTE: Final = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9_.-]*\Z")


class SQSQueueAddress(msgspec.Struct, frozen=True):
    """An SQS queue. Requests go to the service at ``endpoint`` and name the queue by its ``url``."""

    region: str
    endpoint: str
    url: str
    is_fifo: bool


def parse_sqs_queue(consumer: ConsumerSettings) -> SQSQueueAddress:
    """Return a consumer's queue. Raises ValueError if its URL is not a valid SQS URL."""
    match = _URL.match(consumer.url)
    if match is None:
        raise ValueError(f"found the URL {consumer.url}; expected one such as {SQS.example_url}")
    region, account, name = match.groups()
    endpoint = consumer.sqs.endpoint or f"https://sqs.{region}.amazonaws.com"
    return SQSQueueAddress(region, endpoint, f"{endpoint}/{account}/{name}", name.endswith(".fifo"))


def uses_credential_chain(consumer: ConsumerSettings) -> bool:
    """Return whether a consumer has no access key of its own, and so uses the node's AWS role."""
    return consumer.auth.password is None


def _feature_needing_log_format_3(consumer: ConsumerSettings) -> FeatureNameOrEmpty:
    return "the AWS credential chain" if uses_credential_chain(consumer) else ""


def _check_consumer_table(table: TableReader, consumer: ConsumerSettings) -> None:
    if consumer.sqs.session_token and not table.has("auth"):
        table.subtable("sqs").add_problem("session_token", "no value, because auth is not set")
    if consumer.order != "none" and not consumer.url.endswith(".fifo"):
        table.add_problem("order", '"none", because only ".fifo" queues preserve order')
    if consumer.format == "cloudevents-binary":
        expected = '"request" or "cloudevents-structured", because SQS allows only 10 attributes'
        table.add_problem("format", expected)
    passed = {name.lower() for name in consumer.forward_headers or ()} - {"content-type"}
    if len(passed) > PASSED_HEADERS_MAX or not all(map(_ATTRIBUTE.match, passed)):
        expected = f"at most {PASSED_HEADERS_MAX} names besides Content-Type, using only letters, digits, -, _ and ."
        table.add_problem(
            "pass_headers" if table.has("pass_headers") else "forward_headers", expected
        )
    if consumer.tls.has_files:
        check_url_uses_tls(table.subtable("sqs"), "endpoint", consumer.sqs.endpoint or "")


options.CONSUMER.add_option("sqs.endpoint", value_types.URL, None, """
    [SQS](../deliver/sqs.md) endpoint to use instead of `https://sqs.REGION.amazonaws.com`, such as a VPC endpoint,
    a China region or an SQS-compatible service.""")  # fmt: skip
options.CONSUMER.add_option("sqs.session_token", value_types.SECRET, None, """
    Reference to the session token of temporary AWS credentials.""")  # fmt: skip

SQS: Final = DestinationType(
    "Amazon SQS", ("sqs",), "sqs://eu-central-1/123456789012/leads.fifo", parser_from_predicate(_URL.match),
    "sqs", _check_consumer_table, "botocore", "aws",
    uses_credential_chain, _feature_needing_log_format_3,
    deduplicates=lambda consumer: parse_sqs_queue(consumer).is_fifo,
)  # fmt: skip
