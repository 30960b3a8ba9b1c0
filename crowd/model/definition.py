"""Route and consumer definitions as stored in the log: fields, limits and defaults.

``crowd.config.codec`` converts a consumer's definition to and from the settings that other code
reads. The encoding is specified in docs/internals/log-format.md.

Never add a field here. A new setting goes into `options` and is declared in
``crowd.config.options``.
"""

from __future__ import annotations

import re
from itertools import pairwise
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from crowd.model.idempotency import KEYS_MAX
from crowd.model.struct import (
    INTEGER_MAX,
    NAME_LENGTH_MAX,
    TEXT_LENGTH_MAX,
    Amount,
    CborStruct,
    Counted,
    Name,
    Text,
)
from crowd.model.subscriber import Subscriber
from crowd.model.units import parse_iso_time_us

if TYPE_CHECKING:
    from collections.abc import Iterator

ROUTE_IDS_MAX: Final = 65_535
"""Maximum routes over a cluster's lifetime. The ledger stores a route id in two bytes, and ids are
never reused because a message in flight may still carry one.
"""

ROUTES_MAX: Final = 8_192
"""Maximum routes in a cluster, across all configuration files."""

CONSUMERS_MAX: Final = 1_024
"""Maximum consumers in a cluster. Applying a batch takes one step per consumer."""

FORMAT_1_LIMITS: Final = (1_024, 256)
"""Maximum routes and consumers while the log has format 1, which older nodes can read."""

STORED_GET_SINCE: Final = 3
"""The log format from which a route may store GET requests."""

LIST_ITEMS_MAX: Final = 1_024
"""Maximum methods per route, and maximum routes per consumer."""

SCHEDULE_MAX: Final = 64

SECRETS_MAX: Final = 8
"""Maximum secrets per consumer: the current one, plus others during a rotation."""

NETWORKS_MAX: Final = 64

OPTIONS_MAX: Final = 64
"""Maximum non-default options per definition."""

_LoggedText = Annotated[str, Meta(min_length=1)]
"""Text that releases up to 0.4.0 could log at any length, so it must decode at any length. They
cannot decode it themselves, so `describe_overlong_texts` keeps it out of new entries."""

_Options = Annotated[tuple[tuple[Name, _LoggedText], ...], Meta(max_length=OPTIONS_MAX)]
_Factor = Annotated[float, Meta(ge=1, le=1_000)]
_Share = Annotated[float, Meta(ge=0, le=1)]
_Status = Annotated[str, Meta(pattern="^[3-5]([0-9][0-9]|xx)$", max_length=3)]
_Statuses = Annotated[tuple[_Status, ...], Meta(max_length=303)]
_From = Annotated[str, Meta(min_length=1, max_length=32)]
_Networks = Annotated[tuple[_LoggedText, ...], Meta(max_length=NETWORKS_MAX)]


def _require_sorted_options(options: tuple[tuple[str, str], ...]) -> None:
    """Require ascending names, so that equal options encode to equal bytes.

    Like any ValueError in ``__post_init__``, msgspec reports a failure as a validation error.
    """
    if not all(one < other for (one, _), (other, _) in pairwise(options)):
        raise ValueError("option names are not in ascending order")


def _coerce_to_floats(value: msgspec.Struct, *names: str) -> None:
    """Convert the named integer fields to floats, so that 2 and 2.0 encode to the same bytes."""
    for name in names:
        msgspec.structs.force_setattr(value, name, float(getattr(value, name)))


class TlsFiles(CborStruct, frozen=True):
    """TLS settings for a consumer or upstream: paths of files that exist on every node.

    ``authority`` is the CA bundle, or None for the system's. ``certificate`` and ``private_key``
    are crowd's client credentials.
    """

    authority: Text | None = None
    certificate: Text | None = None
    private_key: Text | None = None


class EgressRules(CborStruct, frozen=True):
    """Egress filter for a consumer or upstream, as CIDR networks such as ``"10.0.0.0/8"``.

    If ``allow`` is set, only its networks are permitted. Otherwise everything outside ``deny`` is.
    """

    allow: _Networks = ()
    deny: _Networks = (
        "169.254.0.0/16",  # link-local, including most clouds' metadata services
        "fe80::/10",
        "fd00:ec2::254/128",  # AWS metadata service
        "fd20:ce::254/128",  # Google Cloud
        "100.100.100.200/32",  # Alibaba Cloud
        "168.63.129.16/32",  # Azure
        "192.0.0.192/32",  # Oracle Cloud
    )


class RouteDefinition(CborStruct, frozen=True):
    """A route: which requests are accepted, and how. Identified by ``path``, a Klein URL rule.

    ``reads`` selects whether GET, HEAD and OPTIONS are proxied to ``upstream`` or rejected.
    ``timeout_us`` applies to the upstream's response head and to each chunk of its body.
    ``options`` are declared in ``crowd.config.options``.
    """

    path: Text
    methods: Annotated[tuple[Name, ...], Meta(max_length=LIST_ITEMS_MAX)]
    reads: Literal["proxy", "refuse"]
    upstream: Text | None
    timeout_us: Counted = 60_000_000
    reach: EgressRules = EgressRules()
    proof: TlsFiles = TlsFiles()
    options: _Options = ()

    def __post_init__(self) -> None:
        _require_sorted_options(self.options)


class RetryPolicy(CborStruct, frozen=True):
    """Retry policy of a consumer. Times are in microseconds; ``for_us`` is the total retry period.

    ``attempts`` is the maximum number of attempts, or 0 for no limit. ``jitter`` is the randomized
    fraction of each delay, 1 for full jitter. ``schedule_us`` lists explicit delays and overrides
    ``first_us``, ``factor`` and ``most_us``. ``asked_most_us`` caps a consumer's Retry-After.
    """

    first_us: Amount
    factor: _Factor
    most_us: Amount
    for_us: Amount
    attempts: Amount = 0
    jitter: _Share = 1.0
    schedule_us: Annotated[tuple[Amount, ...], Meta(max_length=SCHEDULE_MAX)] = ()
    asked_most_us: Amount = 3_600_000_000

    def __post_init__(self) -> None:
        _coerce_to_floats(self, "factor", "jitter")


class ResponseStatusRules(CborStruct, frozen=True):
    """Response statuses that cause a retry, open the circuit breaker, or dead-letter the message.

    Each is an exact status (``"404"``) or a class (``"4xx"``); an exact match takes precedence.
    Other statuses follow the defaults in ``crowd.delivery.scheduling.outcome``.
    """

    retry: _Statuses = ()
    hold: _Statuses = ()
    dead: _Statuses = ()


class BreakerSettings(CborStruct, frozen=True):
    """Circuit breaker settings: it opens on consecutive failures or on a high failure ratio.

    ``ratio`` is the fraction of recent attempts that failed. It applies once there have been
    ``failures`` attempts, and a value above 1 disables it. The delay between probes doubles from
    ``first_us`` up to ``most_us``. The defaults of ``failures`` and ``ratio`` mean "not set": see
    ``crowd.config.codec``.
    """

    failures: Counted = 10
    ratio: Annotated[float, Meta(ge=0, le=2)] = 0.9
    first_us: Counted = 1_000_000
    most_us: Counted = 60_000_000

    def __post_init__(self) -> None:
        _coerce_to_floats(self, "ratio")


class BatchLimits(CborStruct, frozen=True):
    """Format and size limits of batched deliveries; a partial batch waits up to ``linger_us``."""

    form: Literal["ndjson", "json", "cloudevents", "bulk"]
    count: Annotated[int, Meta(ge=1, le=10_000)] = 500
    bytes_max: Counted = 1 << 20
    linger_us: Amount = 100_000


class DeadLetterRetention(CborStruct, frozen=True):
    """The maximum age and total size of a consumer's dead letters."""

    for_us: Amount = 30 * 86_400_000_000
    bytes_max: Amount = 1 << 30


_AT_POSITION: Final = re.compile(r"position:([1-9][0-9]{0,18})\Z")


class ConsumerStartPoint(msgspec.Struct, frozen=True, gc=False):
    """Where a new consumer starts in the log; ``value`` is the position or time (µs), if any."""

    at: Literal["now", "beginning", "position", "time"]
    value: int = 0


def parse_consumer_start_point(text: str) -> ConsumerStartPoint:
    """Parse a consumer's ``from`` setting.

    Accepts ``now``, ``beginning``, ``position:123`` (the first message to deliver, 1-based), or a
    time in the format of `crowd.model.units.parse_iso_time_us`. Raises ValueError otherwise.
    """
    if text == "now":
        return ConsumerStartPoint("now")
    if text == "beginning":
        return ConsumerStartPoint("beginning")
    match = _AT_POSITION.match(text)
    if match is None:
        return ConsumerStartPoint("time", parse_iso_time_us(text))
    if int(match[1]) > INTEGER_MAX:
        raise ValueError(f"the position in {text!r} is too large")
    return ConsumerStartPoint("position", int(match[1]))


class ConsumerDefinition(CborStruct, Subscriber, frozen=True):
    """A consumer: where messages are delivered, and how. Identified by ``name``.

    - ``routes`` lists route paths; empty means all routes.
    - ``from_`` is a new consumer's starting point, in the format of `parse_consumer_start_point`.
    - ``rate`` and ``order`` use the configuration syntax; see ``crowd.config.value_types``.
    - ``path`` replaces the request target of each message, unless it is None.
    - ``on_dead`` is ``hold`` if a dead letter blocks later messages with its ordering key.
    - ``secrets`` are references (``"file:/path"`` or ``"env:NAME"``), never the values.
    - ``options`` are declared in ``crowd.config.options``.
    """

    name: Name
    url: Text
    path: _LoggedText | None
    routes: Annotated[tuple[Text, ...], Meta(max_length=LIST_ITEMS_MAX)]
    concurrency: Counted
    rate: Name | None
    timeout_us: Counted
    order: Name
    from_: _From
    retry: RetryPolicy
    backlog_bytes: Amount
    when_full: Literal["refuse", "skip"]
    on_dead: Literal["release", "hold"] = "release"
    adaptive: bool = True
    answers: ResponseStatusRules = ResponseStatusRules()
    breaker: BreakerSettings = BreakerSettings()
    form: Literal["request", "cloudevents-binary", "cloudevents-structured"] = "request"
    batch: BatchLimits | None = None
    gzip: bool = False
    secrets: Annotated[tuple[Text, ...], Meta(max_length=SECRETS_MAX)] = ()
    proof: TlsFiles = TlsFiles()
    reach: EgressRules = EgressRules()
    dead: DeadLetterRetention = DeadLetterRetention()
    backlog_messages: Amount = 20_000_000
    options: _Options = ()

    def __post_init__(self) -> None:
        parse_consumer_start_point(self.from_)
        _require_sorted_options(self.options)


_SOCKET_URL: Final = re.compile(r"https?://unix:(/[^:]*)")


def unix_socket_path(url: str) -> str | None:
    """Return the socket of a URL in nginx's form ``http://unix:/run/app.sock:/path``, else None."""
    match = _SOCKET_URL.match(url)
    return None if match is None else match[1]


def url_origin(url: str) -> str:
    """Return the scheme, host and port of `url`, without the path, which may contain a token."""
    if socket_url := _SOCKET_URL.match(url):
        return socket_url[0]
    scheme, separator, rest = url.partition("://")
    return scheme + separator + rest.partition("/")[0]


def describe_overlong_texts(definition: RouteDefinition | ConsumerDefinition) -> Iterator[str]:
    """Describe each text of a definition that is too long for a new log entry."""
    texts = [(name, text, TEXT_LENGTH_MAX, " as JSON") for name, text in definition.options]
    for key, networks in (("allow", definition.reach.allow), ("deny", definition.reach.deny)):
        texts += [(f"egress.{key}", each, NAME_LENGTH_MAX, "") for each in networks]
    if isinstance(definition, ConsumerDefinition):
        table = f"consumer[{definition.name}]"
        texts.append(("path", definition.path or "", TEXT_LENGTH_MAX, " after percent-encoding"))
    else:
        table = f"route[{definition.path}]"
    for key, text, length_max, form in texts:
        if len(text) > length_max:
            found = f"{len(text):,} characters{form}"
            yield f"{table}.{key}: found {found}; expected at most {length_max:,}"


def definition_as_cbor_values(definition: RouteDefinition | ConsumerDefinition) -> list[Any]:
    """Return a definition's fields as CBOR-encodable values, omitting empty options.

    A definition without options thus encodes exactly as it did before options were introduced.
    """
    fields: list[Any] = list(msgspec.to_builtins(definition, builtin_types=(bytes,)))
    return fields if definition.options else fields[:-1]


class IdempotencyKeyLimits(CborStruct, frozen=True):
    """Minimum retention time and maximum number of idempotency keys; 0 keys disables them."""

    window_us: Counted = 86_400_000_000
    count_max: Annotated[int, Meta(ge=0, le=KEYS_MAX)] = 500_000
