"""Storage of the consumer options that replace an option whose meaning has an exception.

Each is stored as its predecessor wherever that means the same, so older members accept it:

- ``forward_headers`` is ``pass_headers``. An HTTP consumer ignores the latter's default,
  ``["Content-Type"]``, but always receives that header, so ``[]`` is stored instead.
- ``breaker.failure_ratio`` is ``breaker.ratio``, whose default of 0.9 disables the check. The next
  smaller float is stored instead; no fraction of 50 attempts lies between the two.
- ``breaker.consecutive_failures`` is ``breaker.failures``, whose default of 10 counts only distinct
  messages. Only that value is also stored as an option, which needs log format 4.
- ``retry.max_attempts`` sets ``retry.attempts``. It counts more responses than that key, so it is
  always stored as an option too.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from crowd.config import options
from crowd.config.destinations import destination_of
from crowd.model.definition import BreakerSettings

if TYPE_CHECKING:
    from crowd.config.table_reader import TableReader
    from crowd.model.definition import ConsumerDefinition

PREDECESSORS: Final = {
    options.FORWARD_HEADERS.key: "pass_headers",
    options.MAX_ATTEMPTS.key: "retry.attempts",
    options.CONSECUTIVE_FAILURES.key: "breaker.failures",
    options.FAILURE_RATIO.key: "breaker.ratio",
}

_DEFAULT_BREAKER: Final = BreakerSettings()


def with_successors_stored(table: TableReader, consumer: ConsumerDefinition) -> ConsumerDefinition:
    """Return `consumer` as it is replicated. Warn where a predecessor does not do what it says."""
    for new, old in PREDECESSORS.items():
        subtable, old_name = table.resolve_dotted_key(old)
        if subtable.has(old_name) and subtable.has(new.rpartition(".")[2]):
            subtable.add_problem(old_name, f"no value, because {new} replaces it")
    _warn_about_predecessors(table, consumer)
    stored, breaker, retry = dict(consumer.options), consumer.breaker, consumer.retry
    if (headers := options.FORWARD_HEADERS.value_or_default(consumer)) is not None:
        del stored[options.FORWARD_HEADERS.name]
        if _has_wildcard(headers):
            expected = "each header's full name, because wildcards are not supported; without this key, an HTTP consumer receives all headers"
            table.add_problem(options.FORWARD_HEADERS.key, expected)
        if list(headers) != options.PASS_HEADERS.default:
            stored[options.PASS_HEADERS.name] = msgspec.json.encode(headers).decode()
        elif destination_of(consumer.url) is None:
            stored[options.PASS_HEADERS.name] = "[]"
    if (ratio := options.FAILURE_RATIO.value_or_default(consumer)) is not None:
        del stored[options.FAILURE_RATIO.name]
        is_default = ratio == _DEFAULT_BREAKER.ratio
        breaker = replace(breaker, ratio=math.nextafter(ratio, 0) if is_default else ratio)
    if (failures := options.CONSECUTIVE_FAILURES.value_or_default(consumer)) is not None:
        breaker = replace(breaker, failures=failures)
        if failures != _DEFAULT_BREAKER.failures:
            del stored[options.CONSECUTIVE_FAILURES.name]
    if (attempts := options.MAX_ATTEMPTS.value_or_default(consumer)) is not None:
        retry = replace(retry, attempts=attempts)
    return replace(consumer, breaker=breaker, retry=retry, options=tuple(sorted(stored.items())))


def with_successors_restored(consumer: ConsumerDefinition) -> ConsumerDefinition:
    """Undo `with_successors_stored`, for display. A predecessor without an equivalent remains."""
    stored, breaker, retry = dict(consumer.options), consumer.breaker, consumer.retry
    passed_headers = options.PASS_HEADERS.value_or_default(consumer)
    if options.PASS_HEADERS.name in stored and not _has_wildcard(passed_headers):
        stored[options.FORWARD_HEADERS.name] = stored.pop(options.PASS_HEADERS.name)
    if breaker.ratio != _DEFAULT_BREAKER.ratio and breaker.ratio <= 1:
        stored[options.FAILURE_RATIO.name] = f"{breaker.ratio:.12g}"  # hides the smaller float
        breaker = replace(breaker, ratio=_DEFAULT_BREAKER.ratio)
    if breaker.failures != _DEFAULT_BREAKER.failures:
        stored[options.CONSECUTIVE_FAILURES.name] = str(breaker.failures)
        breaker = replace(breaker, failures=_DEFAULT_BREAKER.failures)
    if options.MAX_ATTEMPTS.name in stored:
        retry = replace(retry, attempts=0)
    return replace(consumer, breaker=breaker, retry=retry, options=tuple(sorted(stored.items())))


def _has_wildcard(header_names: tuple[str, ...]) -> bool:
    """HTTP allows ``*`` in a header's name, but in a configuration it is meant as a pattern."""
    return any("*" in name for name in header_names)


def _warn_about_predecessors(table: TableReader, consumer: ConsumerDefinition) -> None:
    if _has_wildcard(options.PASS_HEADERS.value_or_default(consumer)):
        table.warn(
            "pass_headers", "contains *, which is not a wildcard; list each header's full name"
        )
    is_http = destination_of(consumer.url) is None
    if is_http and options.PASS_HEADERS.name not in dict(consumer.options):
        table.warn_no_effect(
            "pass_headers",
            "it has its default value, with which an HTTP consumer receives all headers, including "
            "Cookie and Authorization; to send only Content-Type, use forward_headers instead",
        )
    breaker = table.subtable("breaker")
    if consumer.breaker.ratio == _DEFAULT_BREAKER.ratio:
        breaker.warn_no_effect("ratio", "0.9 disables the check; use breaker.failure_ratio instead")
    if consumer.breaker.failures == _DEFAULT_BREAKER.failures and breaker.has("failures"):
        breaker.warn(
            "failures",
            "= 10 counts each message only once, unlike any other value; "
            "use breaker.consecutive_failures to count every failed attempt",
        )
    if consumer.retry.attempts:
        table.subtable("retry").warn(
            "attempts",
            "does not count redirects, 401, 403, 404, 405, 407, 421 or most temporary errors, so a "
            "message can be attempted far more often; use retry.max_attempts to count every response",
        )
