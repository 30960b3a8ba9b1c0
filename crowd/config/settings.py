"""What a consumer's options mean: frozen, typed values under the manual's names.

A field has the name of its key, followed by its unit if it has one: ``retry.max_interval`` is
``retry.max_interval_us``. None means "not set". `crowd.config.options` declares and describes the
keys, and `crowd.config.codec` converts settings to and from the definitions in the log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec
from msgspec.structs import replace

from crowd.model.definition import EgressRules, url_origin
from crowd.model.header_classes import is_event_attribute
from crowd.model.message_filter import MessageFilter
from crowd.model.redirect_location import NO_LOCATION
from crowd.model.subscriber import Subscriber
from crowd.model.url_scheme import is_http_url

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.config.value_types import BodyTemplate
    from crowd.model.message_filter import AnyOfConditionSets


DEFAULT_MAX_DURATION_US: Final = 86_400_000_000
"""How long a message that fails while others succeed is retried, if no limit is set."""

QUEUE_HEADERS: Final = ("Content-Type",)
"""The request headers that a queue or table receives if ``forward_headers`` is not set."""

_FIELD_SUFFIXES: Final = ("", "_us", "_bytes", "_", "s")  # as in `from_` and `urls`


class OAuth2Settings(msgspec.Struct, frozen=True):
    """An OAuth 2.0 client, if ``token_url`` is set."""

    token_url: str | None = None
    client_id: str | None = None
    client_secret: str | None = None
    client_auth: Literal["basic", "body"] = "basic"
    scopes: tuple[str, ...] = ()
    audience: str | None = None
    endpoint_params: dict[str, str] = {}


class AuthSettings(msgspec.Struct, frozen=True):
    """The credentials that crowd sends. Secrets are references, never values."""

    user: str | None = None
    password: str | None = None
    bearer: str | None = None
    oauth2: OAuth2Settings = msgspec.field(default_factory=OAuth2Settings)


class TlsSettings(msgspec.Struct, frozen=True):
    ca_file: str | None = None
    certificate: str | None = None
    private_key: str | None = None
    server_name: str | None = None

    @property
    def has_files(self) -> bool:
        return (self.ca_file, self.certificate, self.private_key) != (None, None, None)


class RetrySettings(msgspec.Struct, frozen=True):
    """``attempts`` is the superseded limit, which counts fewer responses than ``max_attempts``."""

    initial_interval_us: int
    multiplier: float
    max_interval_us: int
    jitter: float
    schedule_us: tuple[int, ...]
    max_retry_after_us: int
    max_duration_us: int | None = None
    max_attempts: int | None = None
    attempts: int | None = None


class StatusRules(msgspec.Struct, frozen=True):
    """Outcomes by response status, each an exact one (``"404"``) or a class (``"4xx"``)."""

    retry: tuple[str, ...] = ()
    open_breaker: tuple[str, ...] = ()
    dead_letter: tuple[str, ...] = ()
    success: tuple[str, ...] = ()

    def list_with(self, status: int) -> str | None:
        """Return the name of the list that decides about `status`, if any; "404" overrides "4xx"."""
        for text in (str(status), f"{status // 100}xx"):
            for name in self.__struct_fields__:
                if text in getattr(self, name):
                    return name
        return None


class RedirectRules(msgspec.Struct, frozen=True):
    """Meanings of a 302 or 303 by its location, as patterns of `crowd.model.redirect_location`."""

    success: tuple[str, ...] = ()
    failure: tuple[str, ...] = ()

    @property
    def success_patterns(self) -> list[str]:
        """Without any, crowd guesses which redirects mean success, and keeps a copy."""
        return [each for each in self.success if each != NO_LOCATION]


class CircuitBreakerSettings(msgspec.Struct, frozen=True):
    """A ``failure_ratio`` above 1 comes from the superseded key, and is never reached."""

    consecutive_failures: int | None = None
    failure_ratio: float | None = None
    initial_interval_us: int = 1_000_000
    max_interval_us: int = 60_000_000


class BatchSettings(msgspec.Struct, frozen=True):
    format: Literal["ndjson", "json", "cloudevents", "elasticsearch"]
    count: int = 500
    bytes: int = 1 << 20
    linger_us: int = 100_000


class DeadLetterSettings(msgspec.Struct, frozen=True):
    max_age_us: int
    max_bytes: int


class ElasticsearchSettings(msgspec.Struct, frozen=True):
    action: Literal["index", "create"] | None = None


class AmqpSettings(msgspec.Struct, frozen=True):
    queue: str | None = None
    exchange: str | None = None
    routing_key: str | None = None


class KafkaSettings(msgspec.Struct, frozen=True):
    topic: str | None = None
    mechanism: str = "PLAIN"
    oauth2_extensions: dict[str, str] = {}
    timestamp: Literal["delivery", "acceptance"] = "delivery"


class PostgresqlSettings(msgspec.Struct, frozen=True):
    table: str | None = None
    tls: bool = False


class SqsSettings(msgspec.Struct, frozen=True):
    endpoint: str | None = None
    session_token: str | None = None


class ReplaySettings(msgspec.Struct, frozen=True):
    """What a replay redelivers (`crowd.config.replays`). No file can set these.

    - ``of``: the consumer that it delivers for, or None if this is an ordinary consumer.
    - ``through``: the position of its last message; None for the last one before its definition.
    - ``text``: what a message's body must contain (`crowd.model.body_search`).
    - ``filtered``: whether it covers only the messages that the consumer's filter excluded.
    """

    of: str | None = None
    through: int | None = None
    text: str | None = None
    filtered: bool | None = None


class UnsupportedOption(msgspec.Struct, frozen=True):
    """A stored option whose name or value this version does not know, and an error that says so."""

    name: str
    json: str
    error: str


class ServiceSettings(msgspec.Struct, frozen=True, kw_only=True):
    """How crowd connects and authenticates to a consumer, or to a route's upstream."""

    urls: tuple[str, ...]
    timeout_us: int
    path: str | None = None
    keep_host: bool = False
    auth: AuthSettings = msgspec.field(default_factory=AuthSettings)
    headers: tuple[tuple[str, str], ...] = ()
    tls: TlsSettings = TlsSettings()
    egress: EgressRules = EgressRules()

    @property
    def url(self) -> str:
        """The first URL. Any others have the same scheme and path."""
        return self.urls[0]

    @property
    def origins(self) -> tuple[str, ...]:
        """The URLs without their path, which makes them safe to show."""
        return tuple(map(url_origin, self.urls))


class ConsumerSettings(ServiceSettings, Subscriber, frozen=True, kw_only=True):
    """A consumer: which messages it receives, where, and how.

    ``key_format`` is None where it does not apply, and only a replay has no backlog limits.
    Two fields are not options:

    - ``spellings`` has, by key, the JSON text of each value that its parsed form does not
      determine, such as a filter. The log and the file hash contain that text.
    - ``unsupported`` has what a newer version stored. Such a consumer must not be delivered to.
    """

    name: str
    routes: tuple[str, ...]
    concurrency: int
    rate: str | None
    order: str
    from_: str
    retry: RetrySettings
    backlog_bytes: int | None
    backlog_messages: int | None
    when_full: Literal["refuse", "skip"]
    on_dead_letter: Literal["continue", "block"]
    adaptive: bool
    on_status: StatusRules
    breaker: CircuitBreakerSettings
    format: Literal["request", "cloudevents-binary", "cloudevents-structured"]
    batch: BatchSettings | None
    gzip: bool
    signing_secrets: tuple[str, ...]
    dead_letter: DeadLetterSettings
    filter: AnyOfConditionSets | None = None
    exclude: AnyOfConditionSets | None = None
    forward_headers: tuple[str, ...] | None = None
    transform: Literal["original", "json"] | BodyTemplate = "original"
    default_charset: str | None = None
    work_limit_us: int | None = None
    key_format: Literal["text", "json"] | None = None
    idempotent: bool = True
    burst_concurrency: int = 0
    on_redirect: RedirectRules = RedirectRules()
    elasticsearch: ElasticsearchSettings = ElasticsearchSettings()
    amqp: AmqpSettings = AmqpSettings()
    kafka: KafkaSettings = msgspec.field(default_factory=KafkaSettings)
    postgresql: PostgresqlSettings = PostgresqlSettings()
    sqs: SqsSettings = SqsSettings()
    replay: ReplaySettings = ReplaySettings()
    spellings: dict[str, str] = {}
    unsupported: tuple[UnsupportedOption, ...] = ()

    @property
    def delivery_target(self) -> tuple[frozenset[str], object]:
        """Where messages go: the URLs, and the path, queue, topic or table there."""
        names = self.path, self.amqp, self.kafka.topic, self.postgresql.table, self.sqs.endpoint
        return frozenset(self.urls), names

    @property
    def message_filter(self) -> MessageFilter | None:
        """``filter`` and ``exclude`` together, or None if the consumer receives every message."""
        if not (self.filter or self.exclude):
            return None
        return MessageFilter(self.filter or (), self.exclude or ())

    @property
    def queue_headers(self) -> frozenset[str]:
        """The lowercase names of the request headers that a queue or table receives."""
        names = QUEUE_HEADERS if self.forward_headers is None else self.forward_headers
        return frozenset(map(str.lower, names))

    @property
    def queues_event_attributes(self) -> bool:
        """Whether a queue or table receives all attributes of a CloudEvent.

        Like its content type, they say what the body is. A consumer that lists some gets only those.
        """
        names = self.queue_headers
        is_default = "content-type" in names and not any(
            is_event_attribute(x.encode()) for x in names
        )
        return is_default or self.format != "request"

    @property
    def is_http(self) -> bool:
        return is_http_url(self.url)

    @property
    def gets_unmodified_request(self) -> bool:
        """Whether the consumer gets the client's request as is, so it can respond to it."""
        return self.is_http and self.format == "request" and self.batch is None

    @property
    def is_replay(self) -> bool:
        """Whether this is a temporary consumer that redelivers another's messages."""
        return self.replay.of is not None

    @property
    def dead_letters_block(self) -> bool:
        """Whether a dead letter holds back the later messages of its ordering key."""
        return self.on_dead_letter == "block" and self.order != "none"

    def require_supported(self) -> None:
        """Raise ValueError if a newer version wrote an option that this one cannot apply.

        That happens only between development builds: releases with one log format have the same options.
        """
        if self.unsupported:
            raise ValueError(self.unsupported[0].error)


def default_charsets_of(consumers: Iterable[ConsumerSettings]) -> tuple[str, ...]:
    """Return the character sets in which any of `consumers` may read text without a label."""
    return tuple(sorted({each.default_charset for each in consumers if each.default_charset}))


def value_of(settings: msgspec.Struct, key: str) -> Any:
    """Return the value of a dotted `key` of the file, or None if it or its table is not set."""
    name, _, rest = key.partition(".")
    value = getattr(settings, _field_for(settings, name))
    return value_of(value, rest) if rest and value is not None else value


def with_value[Settings: msgspec.Struct](settings: Settings, key: str, value: Any) -> Settings:
    """Return `settings` with another value for a dotted `key` of the file."""
    name, _, rest = key.partition(".")
    field = _field_for(settings, name)
    return replace(
        settings, **{field: with_value(getattr(settings, field), rest, value) if rest else value}
    )


def _field_for(settings: msgspec.Struct, name: str) -> str:
    for suffix in _FIELD_SUFFIXES:
        if name + suffix in settings.__struct_fields__:
            return name + suffix
    raise AttributeError(f"{type(settings).__name__} has no field for the key {name}")
