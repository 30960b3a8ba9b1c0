"""Codec between a consumer's settings and its stored definition. Only it knows the stored form.

The definition (`crowd.model.definition`) is frozen, because it is in logs, checkpoints, file hashes
and the admin API. It has the names of the first release, and a list of later options as JSON text.

Invariant: ``encode_consumer(decode_consumer(definition)) == definition`` for whatever a release
has stored. Decoding never fails, because the ledger calls it for every committed definition.

Some fields cannot say "not set", and every release reads their default that way. A setting that
equals such a default is stored as something else, which older members read as intended:

setting                               stored as
``retry.max_duration = "24 h"``       one microsecond more
``breaker.failure_ratio = 0.9``       the next smaller float; no fraction of 50 lies between
``breaker.consecutive_failures = 10`` the field, and also an option
``forward_headers = "Content-Type"``  ``[]``, since an HTTP consumer always receives that header

An absent ``key_format`` means ``"text"`` in a file, but ``"json"`` in the log, as for crowd 0.2.0.
So ``"text"`` needs log format 3, and a record's key changes once, when no older leader is left.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from crowd.config import options, value_types
from crowd.config.aliases import new_value, old_value
from crowd.config.destinations import VOID, destination_of, feature_needing_log_format_3
from crowd.config.schema import FORMAT_WITH_OPTIONS
from crowd.config.selector_uses import consumer_selectors, route_selectors
from crowd.config.settings import (
    DEFAULT_MAX_DURATION_US,
    QUEUE_HEADERS,
    AuthSettings,
    BatchSettings,
    CircuitBreakerSettings,
    ConsumerSettings,
    DeadLetterSettings,
    RetrySettings,
    ServiceSettings,
    StatusRules,
    TlsSettings,
    UnsupportedOption,
    value_of,
    with_value,
)
from crowd.model.command import FILTER_SINCE
from crowd.model.definition import (
    STORED_GET_SINCE,
    BatchLimits,
    BreakerSettings,
    ConsumerDefinition,
    DeadLetterRetention,
    ResponseStatusRules,
    RetryPolicy,
    TlsFiles,
    unix_socket_path,
    url_origin,
)
from crowd.model.selector import NESTED_SELECTORS_SINCE

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.model.definition import RouteDefinition
    from crowd.model.selector import MessageFieldSelector


class StoredOption(NamedTuple):
    """The log format that an option needs, and its stored name if that is not its key."""

    since_format: int
    old_name: str = ""


STORED_OPTIONS: Final = {
    "auth.user": StoredOption(2),
    "auth.password": StoredOption(2),
    "auth.bearer": StoredOption(2),
    "headers": StoredOption(2),
    "keep_host": StoredOption(2),
    "forward_headers": StoredOption(2, "pass_headers"),
    "on_status.success": StoredOption(2, "answers.done"),
    "amqp.queue": StoredOption(2),
    "amqp.exchange": StoredOption(2),
    "amqp.routing_key": StoredOption(2),
    "kafka.topic": StoredOption(2),
    "kafka.mechanism": StoredOption(2),
    "postgresql.table": StoredOption(2),
    "postgresql.tls": StoredOption(2),
    "sqs.endpoint": StoredOption(2),
    "sqs.session_token": StoredOption(2),
    "replay.of": StoredOption(2),
    "replay.through": StoredOption(2),
    "replay.text": StoredOption(2),
    "filter": StoredOption(3, "only"),
    "exclude": StoredOption(3, "unless"),
    "transform": StoredOption(3, "body"),
    "key_format": StoredOption(3),
    "idempotent": StoredOption(3),
    "auth.oauth2.token_url": StoredOption(3),
    "auth.oauth2.client_id": StoredOption(3),
    "auth.oauth2.client_secret": StoredOption(3),
    "auth.oauth2.client_auth": StoredOption(3),
    "auth.oauth2.scopes": StoredOption(3),
    "auth.oauth2.audience": StoredOption(3),
    "kafka.oauth2_extensions": StoredOption(3),
    "auth.oauth2.endpoint_params": StoredOption(4),
    "retry.max_attempts": StoredOption(4),
    "breaker.consecutive_failures": StoredOption(4),
    "elasticsearch.action": StoredOption(4),
    "tls.server_name": StoredOption(4),
    "replay.filtered": StoredOption(4),
    "default_charset": StoredOption(5),
    "work_limit": StoredOption(5),
    "on_redirect.success": StoredOption(5),
    "on_redirect.failure": StoredOption(5),
    "burst_concurrency": StoredOption(5),
    "kafka.timestamp": StoredOption(5),
}
"""By key: the options that have no field in a definition. A row never changes once released."""

_ORIGINS: Final = "origins"
"""Lists the scheme, host and port of each URL, for what older members would get wrong: several
URLs, or a UNIX socket. Their common path may contain a token, and stays in the field of the first.
"""

_URL_LIST_FEATURE: Final = "the list of URLs or the UNIX socket"

_TEXT_KEYS: Final = "key_format", '"text"'
_KEY_FORMAT_NOTE: Final = ' = "text" (the default; set "json" to keep the keys of 0.2.0)'

_UNSET_BREAKER: Final = BreakerSettings()
_EXPLICIT_DEFAULT_RATIO: Final = math.nextafter(_UNSET_BREAKER.ratio, 0)
_EXPLICIT_DEFAULT_DURATION_US: Final = DEFAULT_MAX_DURATION_US + 1


def _name_of(key: str) -> str:
    return STORED_OPTIONS[key].old_name or key


def _key_of(name: str) -> str | None:
    return next(
        (key for key, each in STORED_OPTIONS.items() if name == (each.old_name or key)), None
    )


# --- Decoding ---


def decode_consumer(definition: ConsumerDefinition) -> ConsumerSettings:
    """Return the settings of a stored consumer. An option that is unsupported keeps its default."""
    consumer = _decode_fields(definition)
    for name, text in definition.options:
        try:
            consumer = _with_stored_option(consumer, name, text)
        except ValueError, TypeError:
            unsupported = UnsupportedOption(name, text, _describe_unsupported(name, text))
            consumer = replace(consumer, unsupported=(*consumer.unsupported, unsupported))
    # These options only say how to count. The number is in the field, which older members read.
    if consumer.retry.max_attempts is not None:
        retry = replace(consumer.retry, max_attempts=consumer.retry.attempts, attempts=None)
        consumer = replace(consumer, retry=retry)
    if consumer.breaker.consecutive_failures is not None:
        consumer = with_value(consumer, "breaker.consecutive_failures", definition.breaker.failures)
    if consumer.key_format is None and has_json_record_keys(consumer):
        consumer = replace(consumer, key_format="json")
    return consumer


def _decode_fields(definition: ConsumerDefinition) -> ConsumerSettings:
    retry, breaker, batch = definition.retry, definition.breaker, definition.batch
    answers = definition.answers
    return ConsumerSettings(
        name=definition.name,
        urls=(definition.url,),
        path=definition.path,
        routes=definition.routes,
        concurrency=definition.concurrency,
        rate=definition.rate,
        timeout_us=definition.timeout_us,
        order=definition.order,
        from_=new_value("consumer.from", definition.from_),
        retry=RetrySettings(
            initial_interval_us=retry.first_us,
            multiplier=retry.factor,
            max_interval_us=retry.most_us,
            jitter=retry.jitter,
            schedule_us=retry.schedule_us,
            max_retry_after_us=retry.asked_most_us,
            max_duration_us=_read(
                retry.for_us, DEFAULT_MAX_DURATION_US, _EXPLICIT_DEFAULT_DURATION_US
            ),
            attempts=retry.attempts or None,
        ),
        backlog_bytes=definition.backlog_bytes or None,
        backlog_messages=definition.backlog_messages or None,
        when_full=definition.when_full,
        on_dead_letter=new_value("consumer.on_dead_letter", definition.on_dead),
        adaptive=definition.adaptive,
        on_status=StatusRules(answers.retry, answers.hold, answers.dead),
        breaker=CircuitBreakerSettings(
            consecutive_failures=_read(breaker.failures, _UNSET_BREAKER.failures, None),
            failure_ratio=_read(breaker.ratio, _UNSET_BREAKER.ratio, _EXPLICIT_DEFAULT_RATIO),
            initial_interval_us=breaker.first_us,
            max_interval_us=breaker.most_us,
        ),
        format=definition.form,
        batch=None
        if batch is None
        else BatchSettings(
            new_value("consumer.batch.format", batch.form),
            batch.count,
            batch.bytes_max,
            batch.linger_us,
        ),
        gzip=definition.gzip,
        signing_secrets=definition.secrets,
        tls=_decode_tls(definition.proof),
        egress=definition.reach,
        dead_letter=DeadLetterSettings(definition.dead.for_us, definition.dead.bytes_max),
    )


def _with_stored_option(consumer: ConsumerSettings, name: str, text: str) -> ConsumerSettings:
    """Apply one stored option. Raises ValueError or TypeError if this version lacks support for it."""
    if name == _ORIGINS:
        origins = value_types.ORIGINS.parse(msgspec.json.decode(text))
        return replace(consumer, urls=_urls_at(origins, consumer.url))
    if (key := _key_of(name)) is None:
        raise ValueError(name)
    return with_option(consumer, key, text)


def with_option(consumer: ConsumerSettings, key: str, text: str) -> ConsumerSettings:
    """Return `consumer` with an option's value parsed from JSON. Raises ValueError or TypeError."""
    type_ = options.CONSUMER.option(key).type
    written = msgspec.json.decode(text)
    value = type_.parse(written)
    if key in STORED_OPTIONS and (type_.format(value) != written or _to_json(written) != text):
        consumer = replace(consumer, spellings=consumer.spellings | {key: text})
    return with_value(consumer, key, value)


def _describe_unsupported(name: str, text: str) -> str:
    if (key := _key_of(name)) is not None:
        expected = options.CONSUMER.option(key).type.expected
    elif name == _ORIGINS:
        key, expected = "url", value_types.ORIGINS.expected
    else:
        return f"{name}: this version of crowd does not support this option"
    return f"{key}: found {text}; this version of crowd expects {expected}"


def stored_json(definition: ConsumerDefinition, key: str) -> str:
    """Return an option's JSON text exactly as it is stored, or "" if it is not."""
    return dict(definition.options).get(_name_of(key), "")


def decode_upstream(route: RouteDefinition) -> ServiceSettings:
    """Return how crowd reaches a route's upstream. Its URL is empty if the route has none."""
    url, login = route.upstream or "", options.UPSTREAM_LOGIN
    origins = options.ORIGINS.value_or_default(route)
    return ServiceSettings(
        urls=_urls_at(origins, url) if origins else (url,),
        timeout_us=route.timeout_us,
        keep_host=options.UPSTREAM_KEEP_HOST.value_or_default(route),
        auth=AuthSettings(
            login.user.value_or_default(route),
            login.password.value_or_default(route),
            login.bearer.value_or_default(route),
        ),
        headers=login.headers.value_or_default(route),
        tls=_decode_tls(route.proof, options.UPSTREAM_TLS_SERVER_NAME.value_or_default(route)),
        egress=route.reach,
    )


def _decode_tls(files: TlsFiles, server_name: str | None = None) -> TlsSettings:
    return TlsSettings(files.authority, files.certificate, files.private_key, server_name)


def _urls_at(origins: Sequence[str], first_url: str) -> tuple[str, ...]:
    path = first_url.removeprefix(url_origin(first_url)).removeprefix(":")
    return tuple(
        f"{origin}:{path}" if path and unix_socket_path(origin) else origin + path
        for origin in origins
    )


def _read(stored: Any, default: Any, explicit_default: Any) -> Any:
    """Read a field whose `default` means "not set", and which stores that value differently."""
    if stored == default:
        return None
    return default if stored == explicit_default else stored


# --- Encoding ---


def encode_consumer(consumer: ConsumerSettings) -> ConsumerDefinition:
    """Return the definition that stores `consumer`, in the oldest log format that can."""
    retry, breaker, batch = consumer.retry, consumer.breaker, consumer.batch
    rules, tls = consumer.on_status, consumer.tls
    stored = {_name_of(key): text for key, text in _stored_options(consumer).items()}
    stored |= encode_origins(consumer.urls)
    stored |= {each.name: each.json for each in consumer.unsupported}
    return ConsumerDefinition(
        name=consumer.name,
        url=consumer.url,
        path=consumer.path,
        routes=consumer.routes,
        concurrency=consumer.concurrency,
        rate=consumer.rate,
        timeout_us=consumer.timeout_us,
        order=consumer.order,
        from_=old_value("consumer.from", consumer.from_),
        retry=RetryPolicy(
            first_us=retry.initial_interval_us,
            factor=retry.multiplier,
            most_us=retry.max_interval_us,
            for_us=_write(
                retry.max_duration_us, DEFAULT_MAX_DURATION_US, _EXPLICIT_DEFAULT_DURATION_US
            ),
            attempts=retry.max_attempts or retry.attempts or 0,
            jitter=retry.jitter,
            schedule_us=retry.schedule_us,
            asked_most_us=retry.max_retry_after_us,
        ),
        backlog_bytes=consumer.backlog_bytes or 0,
        backlog_messages=consumer.backlog_messages or 0,
        when_full=consumer.when_full,
        on_dead=old_value("consumer.on_dead_letter", consumer.on_dead_letter),
        adaptive=consumer.adaptive,
        answers=ResponseStatusRules(rules.retry, rules.open_breaker, rules.dead_letter),
        breaker=BreakerSettings(
            failures=breaker.consecutive_failures or _UNSET_BREAKER.failures,
            ratio=_write(breaker.failure_ratio, _UNSET_BREAKER.ratio, _EXPLICIT_DEFAULT_RATIO),
            first_us=breaker.initial_interval_us,
            most_us=breaker.max_interval_us,
        ),
        form=consumer.format,
        batch=None
        if batch is None
        else BatchLimits(
            old_value("consumer.batch.format", batch.format),
            batch.count,
            batch.bytes,
            batch.linger_us,
        ),
        gzip=consumer.gzip,
        secrets=consumer.signing_secrets,
        proof=TlsFiles(tls.ca_file, tls.certificate, tls.private_key),
        reach=consumer.egress,
        dead=DeadLetterRetention(consumer.dead_letter.max_age_us, consumer.dead_letter.max_bytes),
        options=tuple(sorted(stored.items())),
    )


def _stored_options(consumer: ConsumerSettings) -> dict[str, str]:
    """Return, by key, the JSON text of each option that must be stored.

    Defaults are omitted, so that a new option changes no log entry or file hash.
    """
    stored = {}
    for key in STORED_OPTIONS:
        option, value = options.CONSUMER.option(key), value_of(consumer, key)
        is_default = value is None or value == option.parsed_default
        if key == "key_format":
            is_default = value != "text"
        elif key == "breaker.consecutive_failures":
            is_default = value != _UNSET_BREAKER.failures  # the field can hold any other value
        elif key == "forward_headers" and value == QUEUE_HEADERS:
            value, is_default = (), destination_of(consumer.url) is not None
        if not is_default:
            stored[key] = consumer.spellings.get(key) or _to_json(option.type.format(value))
    return stored


def encode_origins(urls: Sequence[str]) -> dict[str, str]:
    """Return the stored option, if any, that a consumer's or upstream's `urls` need."""
    if len(urls) == 1 and not unix_socket_path(urls[0]):
        return {}
    return {_ORIGINS: _to_json([url_origin(url) for url in urls])}


def _write(value: Any, default: Any, explicit_default: Any) -> Any:
    """Return what `_read` reads as `value`."""
    if value is None:
        return default
    return explicit_default if value == default else value


def _to_json(value: Any) -> str:
    return msgspec.json.encode(value, order="deterministic").decode()


def has_json_record_keys(consumer: ConsumerSettings) -> bool:
    """Return whether ``key_format`` applies: a JSON value becomes the key in a queue or table."""
    is_json = consumer.order.startswith(("json:", "form-json:"))
    return is_json and destination_of(consumer.url) not in (None, VOID)


def with_legacy_key_quoting(definition: ConsumerDefinition) -> ConsumerDefinition:
    """Return what crowd 0.2.0, which has no ``key_format``, stores for the same table."""
    stored = tuple(each for each in definition.options if each != _TEXT_KEYS)
    return replace(definition, options=stored)


# --- Format gates ---


def features_by_log_format(definition: ConsumerDefinition) -> Iterator[tuple[int, str]]:
    """Yield the log format and a description of each feature that format 1 cannot hold."""
    consumer = decode_consumer(definition)
    # Not `is_http`: the gate must equal that of earlier releases, which is case-sensitive.
    if not consumer.url.startswith(("http://", "https://")):
        yield 2, "the URL scheme"
    elif consumer.forward_headers is not None:
        # 0.2.0 knows this option, but would still send every header to an HTTP consumer.
        yield 3, "option forward_headers"
    if "_" in consumer.name:
        yield value_types.UNDERSCORE_SINCE, "the underscore in the name"
    if feature := feature_needing_log_format_3(consumer):
        yield 3, feature
    if consumer.order.startswith(("query:", "form:", "path:", "producer")):
        yield FILTER_SINCE, f'order = "{consumer.order}"'
    yield from _selector_features(selector for _, selector in consumer_selectors(consumer))
    for name, _ in definition.options:
        if name == _ORIGINS:
            yield options.ORIGINS.since_format, _URL_LIST_FEATURE
        elif (key := _key_of(name)) is None:
            yield FORMAT_WITH_OPTIONS, f"option {name}"
        else:
            value = value_of(consumer, key)
            for_value = (
                0 if value is None else options.CONSUMER.option(key).type.since_format(value)
            )
            note = _KEY_FORMAT_NOTE if key == "key_format" else ""  # its default is stored
            yield max(STORED_OPTIONS[key].since_format, for_value), f"option {key}{note}"


def route_features_by_log_format(route: RouteDefinition) -> Iterator[tuple[int, str]]:
    """Like `features_by_log_format`, for a route."""
    if "GET" in route.methods:
        yield STORED_GET_SINCE, "method GET"
    for key, since in options.ROUTE.min_log_format_per_config_key(route).items():
        yield since, _URL_LIST_FEATURE if key == _ORIGINS else f"option {key}"
    yield from _selector_features(route_selectors(route))


def _selector_features(selectors: Iterable[MessageFieldSelector]) -> Iterator[tuple[int, str]]:
    for selector in selectors:
        if selector.has_wildcard or selector.source == "form-json":
            yield NESTED_SELECTORS_SINCE, f"the selector {selector}"
